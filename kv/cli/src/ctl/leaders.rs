//! Routes the requests of `skerry ctl raw` to region leaders.
//!
//! 1. Looks up the region of a key, or the regions of a range, at the scheduler, and sends the request to each leader
//!    in turn.
//! 2. On a leader change, looks the leader up again and retries for a few seconds. A write may be applied twice.
//! 3. After a failed attempt, probes the region's stores. If too few respond, stops retrying and names the missing
//!    ones.

use std::time::Duration;

use bytes::Bytes;
use skerry_kv::net::SchedulerClient;
use skerry_proto::kvrpcpb::Context;
use skerry_proto::metapb::{Region, Store};
use skerry_proto::region::KeyBounds;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_proto::{errorpb, pdpb};
use skerry_raftstore::time::{Clock, SystemClock};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::REGIONS_MAX;
use super::answering::{do_not_answer, missing_for_a_leader, silent};
use crate::error::{Error, Result};
use crate::raw_space::RawSpace;

/// How long a request is retried: longer than an election takes.
const PATIENCE: Duration = Duration::from_secs(5);
/// Timeout of one attempt. A leader that has lost its quorum does not respond.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Leaders<'a> {
    pub(super) scheduler: &'a SchedulerClient,
    pub(super) space: RawSpace,
}

/// A client for a region's leader, with the request context.
pub(super) struct Target {
    pub(super) store: TikvClient<Channel>,
    pub(super) context: Option<Context>,
    /// The region's end key, in request encoding; empty if unbounded.
    pub(super) end: Bytes,
}

/// Why an attempt failed.
pub(super) enum Miss {
    /// A retry may succeed.
    Now(String),
    /// A retry cannot help.
    Never(Error),
}

pub(super) type Attempt<T> = std::result::Result<T, Miss>;

/// A key range in request encoding; an empty end is unbounded.
pub(super) type Range = (Bytes, Bytes);

impl From<Error> for Miss {
    fn from(error: Error) -> Miss {
        Miss::Never(error)
    }
}

impl From<Status> for Miss {
    fn from(status: Status) -> Miss {
        let reason = format!("its leader does not answer: {}", status.message());
        match status.code() {
            Code::InvalidArgument | Code::Unimplemented | Code::DataLoss => {
                Miss::Never(Error(status.message().to_string()))
            }
            _ => Miss::Now(reason),
        }
    }
}

/// Classifies the errors in a store's response. Most region errors are transient, because regions move.
pub(super) fn checked(region_error: Option<errorpb::Error>, error: &str) -> Attempt<()> {
    match region_error {
        Some(found) if found.raft_entry_too_large.is_some() || found.disk_full.is_some() => {
            Err(Miss::Never(Error(found.message)))
        }
        Some(found) => Err(Miss::Now(found.message)),
        None if error.is_empty() => Ok(()),
        None => Err(Miss::Never(Error(error.to_string()))),
    }
}

impl Leaders<'_> {
    /// Calls `ask` on the leader of the region that contains `key`, with retries.
    pub(super) async fn at<T>(
        &self,
        key: &[u8],
        ask: impl AsyncFn(Target) -> Attempt<T>,
    ) -> Result<T> {
        let began = SystemClock.monotonic();
        loop {
            let found = self.scheduler.region(&self.space.region_key(key)).await?;
            let (region, leader) = (found.region, found.leader);
            let found = pdpb::Region { region, leader, ..Default::default() };
            match self.attempt(&found, &ask).await {
                Ok(answer) => return Ok(answer),
                Err(miss) => self.bear(miss, found.region.as_ref(), began).await?,
            }
        }
    }

    /// Calls `ask` for each region of `range`, in order or in reverse, while it returns true. `ask` gets the whole
    /// remaining range; the store limits it to the region. Returns the number of regions visited.
    pub(super) async fn over(
        &self,
        mut range: Range,
        reverse: bool,
        mut ask: impl AsyncFnMut(Target, Range) -> Attempt<bool>,
    ) -> Result<usize> {
        let (mut asked, mut began) = (0, SystemClock.monotonic());
        let mut regions = self.regions(&range, reverse).await?;
        while let Some(found) = regions.pop() {
            let attempt = self.attempt(&found, async |target| ask(target, range.clone()).await);
            match attempt.await {
                Ok(wants_more) => {
                    asked += 1;
                    began = SystemClock.monotonic();
                    // Shrink the range, so that a retry does not revisit finished regions.
                    let region = found.region.unwrap_or_default();
                    match reverse {
                        true => range.1 = self.space.key_at(&region.start_key),
                        false => range.0 = self.space.key_at(&region.end_key),
                    }
                    if !wants_more {
                        break;
                    }
                }
                Err(miss) => {
                    self.bear(miss, found.region.as_ref(), began).await?;
                    regions = self.regions(&range, reverse).await?;
                }
            }
        }
        Ok(asked)
    }

    /// Returns the regions of a range as a stack: the first to visit comes last.
    async fn regions(&self, (start, end): &Range, reverse: bool) -> Result<Vec<pdpb::Region>> {
        let (low, high) = (self.space.region_key(start), self.space.region_key_of_end(end));
        let range = KeyBounds::new(&low, &high);
        let mut regions = self.scheduler.regions(&low, REGIONS_MAX).await?;
        regions.retain(|found| {
            found.region.as_ref().is_some_and(|region| region.bounds().overlaps(&range))
        });
        if !reverse {
            regions.reverse();
        }
        Ok(regions)
    }

    async fn attempt<T>(
        &self,
        found: &pdpb::Region,
        ask: impl AsyncFnOnce(Target) -> Attempt<T>,
    ) -> Attempt<T> {
        let (Some(region), Some(leader)) = (&found.region, found.leader) else {
            return Err(Miss::Now("no leader has reported".to_string()));
        };
        let stores = self.stores().await?;
        let store = stores.into_iter().find(|store| store.id == leader.store_id);
        let address = store.map(|store| store.address).unwrap_or_default();
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
            let id = leader.store_id;
            Miss::Now(format!("store {id}, its leader's, has no usable address: {error}"))
        })?;
        let context = Some(self.space.context(region, leader));
        let store = TikvClient::new(endpoint.connect_lazy()).max_decoding_message_size(usize::MAX);
        let target = Target { store, context, end: self.space.key_at(&region.end_key) };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, ask(target)).await;
        answer.unwrap_or_else(|_| Err(Miss::Now("its leader does not answer in time".to_string())))
    }

    async fn stores(&self) -> Result<Vec<Store>> {
        Ok(self.scheduler.stores().await?)
    }

    /// Backs off if a retry may succeed; otherwise returns the error.
    async fn bear(&self, miss: Miss, region: Option<&Region>, began: Duration) -> Result<()> {
        let reason = match miss {
            Miss::Never(error) => return Err(error),
            Miss::Now(reason) => reason,
        };
        let name = match region {
            Some(region) => format!("region {}", region.id),
            None => "the region of this key".to_string(),
        };
        if let Some(region) = region {
            let mut stores = self.stores().await?;
            stores.retain(|store| region.peers.iter().any(|peer| peer.store_id == store.id));
            let missing = missing_for_a_leader(region, &silent(&stores).await);
            if !missing.is_empty() {
                let missing = do_not_answer(missing);
                return Err(Error(format!("{name} has no leader: {missing}")));
            }
        }
        if SystemClock.monotonic().saturating_sub(began) >= PATIENCE {
            return Err(Error(format!("{name} cannot be asked now, try again: {reason}")));
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }
}
