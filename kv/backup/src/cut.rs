//! Takes a *cut*: views of all regions that show the raw pairs of one moment. `kv/storage/src/raw/cut.rs` has the
//! stores' side, and says why that is consistent.
//!
//! The backup's timestamp is taken while raw writes are held, so both kinds of data are of the same moment.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_base::backoff::Backoff;
use skerry_client::{Client, Error, Result};
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::metapb::Region;
use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::types::StoreId;

use crate::manifest::first_gap_or_overlap;
use crate::range::skip_tenants;

/// Longer than a store waits for its regions. A store that hangs delays the cut by this much, but holds no write.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt, in which an election or a split can end. It doubles, because an attempt may have
/// held writes.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How often in a row the stores may confirm no further region before an attempt is given up.
const STALLS_MAX: usize = 4;
/// The time for range deletions that stores have admitted before a delay.
const DELETION_DRAIN_TIME: Duration = Duration::from_millis(500);

pub(crate) struct Cut {
    pub(crate) id: u64,
    /// The timestamp of the backup.
    pub(crate) ts: u64,
    /// An upper bound on how long raw writes were held.
    pub(crate) write_pause: Duration,
    /// All regions but those of etcd's tenants, in key order, each with the store that has its view.
    pub(crate) regions: Regions,
    /// The stores that take part.
    stores: BTreeSet<StoreId>,
}

/// Makes range deletions wait at the stores, across the cuts of one backup. Only its progress depends on that: a
/// deletion that gets through is noticed as always.
pub(crate) struct DeletionDelay {
    /// A timestamp that no cut has as its id.
    id: u64,
    stores: BTreeSet<StoreId>,
}

impl DeletionDelay {
    /// Delays nothing yet.
    pub(crate) fn new(id: u64) -> DeletionDelay {
        DeletionDelay { id, stores: BTreeSet::new() }
    }

    /// Extends the delay to the stores of `cut`, and gives the deletions in flight time to end.
    pub(crate) async fn begin(&mut self, client: &Client, cut: &Cut) {
        self.stores.extend(&cut.stores);
        self.renew(client).await;
        client.runtime().sleep(DELETION_DRAIN_TIME).await;
    }

    pub(crate) async fn renew(&self, client: &Client) {
        client.broadcast_cut_step(&self.stores, self.id, Step::DelayDeletions).await;
    }

    pub(crate) async fn end(&self, client: &Client) {
        client.broadcast_cut_step(&self.stores, self.id, Step::Release).await;
    }
}

type Regions = Vec<(Region, StoreId)>;

impl Cut {
    /// Tries until the client's timeout. Every region of raw or transactional keys needs a leader.
    pub(crate) async fn take(client: &Client) -> Result<Cut> {
        let options = client.options().with_attempt_timeout(STEP_TIMEOUT);
        let (client, clock) = (&client.with_options(options), client.runtime());
        let end = clock.now() + options.timeout;
        let mut stores = BTreeSet::new();
        let mut backoff = Backoff::exponential(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            match Cut::try_take(client, &mut stores).await {
                Err(Error::Busy(reason)) if clock.now() >= end => {
                    return Err(Error::Busy(
                        reason.with_context("no moment of all regions was found"),
                    ));
                }
                Err(Error::Busy(_)) => clock.sleep(backoff.next_delay()).await,
                result => return result,
            }
        }
    }

    async fn try_take(client: &Client, stores: &mut BTreeSet<StoreId>) -> Result<Cut> {
        let id = client.timestamp().await?.get();
        let taken = async {
            let holders = prepare(client, id, stores).await?;
            let began = client.runtime().now();
            broadcast_step(client, &holders, id, Step::Hold).await.result?;
            let ts = client.timestamp().await?.get();
            let pinned = broadcast_step(client, &holders, id, Step::Pin).await;
            let write_pause = pinned.held_for.unwrap_or(client.runtime().now() - began);
            Ok(Cut {
                id,
                ts,
                write_pause,
                regions: confirm_all(client, id, pinned).await?,
                stores: holders,
            })
        };
        let taken = taken.await;
        if taken.is_err() {
            // Some stores may still hold writes.
            let _ = broadcast_step(client, stores, id, Step::Release).await;
        }
        taken
    }

    /// Returns the store that has the view of the region at `boundary`.
    pub(crate) fn store_at(&self, boundary: &[u8]) -> StoreId {
        self.regions_from(boundary)[0].1
    }

    /// Returns the region at `boundary`, and all after it.
    pub(crate) fn regions_from(&self, boundary: &[u8]) -> &[(Region, StoreId)] {
        let after = self.regions.partition_point(|(region, _)| region.start_key <= boundary);
        &self.regions[after - 1..]
    }

    /// Sends [`Step::Keep`] or [`Step::Release`]. A store that misses it drops its views later by itself.
    pub(crate) async fn send_step(&self, client: &Client, step: Step) {
        let _ = broadcast_step(client, &self.stores, self.id, step).await;
    }
}

/// Prepares the cut, and adds to `stores` those that it learns of on the way. Returns those that have responded.
async fn prepare(
    client: &Client,
    id: u64,
    stores: &mut BTreeSet<StoreId>,
) -> Result<BTreeSet<StoreId>> {
    loop {
        // A store that does not respond may well lead nothing.
        let StepResponses { regions, stores: responding, .. } =
            broadcast_step(client, stores, id, Step::Prepare).await;
        let missing = match find_uncovered_key(&regions) {
            Some(flaw) => Some(client.look_up_region(flaw).await?),
            None => None,
        };
        let seen = regions.iter().map(|(region, _)| region).chain(&missing);
        let known = stores.len();
        stores.extend(seen.flat_map(|region| &region.peers).map(|peer| peer.store()));
        if stores.len() == known {
            return Ok(responding);
        }
    }
}

/// Repeats the last step until the views cover all keys.
async fn confirm_all(client: &Client, id: u64, mut pinned: StepResponses) -> Result<Regions> {
    let mut backoff = Backoff::linear(Duration::ZERO, RETRY_DELAY_MIN);
    let mut stalls = 0;
    let mut most = pinned.regions.len();
    while let Some(flaw) = find_uncovered_key(&pinned.regions) {
        if stalls == STALLS_MAX || pinned.result.is_err() {
            let region = client.look_up_region(flaw).await?.id;
            let cause = pinned.result.err().map_or(String::new(), |error| format!(" ({error})"));
            return Err(Error::Busy(
                format!("region {region} has no leader, or has changed it{cause}").into(),
            ));
        }
        client.runtime().sleep(backoff.next_delay()).await;
        pinned = broadcast_step(client, &pinned.stores, id, Step::Pin).await;
        if pinned.regions.len() > most {
            most = pinned.regions.len();
            stalls = 0;
            backoff.reset();
        } else {
            stalls += 1;
        }
    }
    Ok(pinned.regions)
}

/// The responses of all stores to one step.
struct StepResponses {
    /// In key order. None lies within another.
    regions: Regions,
    /// Those that have taken the step.
    stores: BTreeSet<StoreId>,
    /// The longest hold, if all stores name theirs.
    held_for: Option<Duration>,
    /// The first failure.
    result: Result<()>,
}

/// Sends a step to all `stores` at once.
async fn broadcast_step(
    client: &Client,
    stores: &BTreeSet<StoreId>,
    id: u64,
    step: Step,
) -> StepResponses {
    let responses =
        join_all(stores.iter().map(|store| client.send_cut_step(*store, id, step))).await;
    let mut all = StepResponses {
        regions: Vec::new(),
        stores: BTreeSet::new(),
        held_for: Some(Duration::ZERO),
        result: Ok(()),
    };
    for (store, response) in stores.iter().zip(responses) {
        match response {
            Ok(response) => {
                all.stores.insert(*store);
                all.regions.extend(response.regions.into_iter().map(|region| (region, *store)));
                all.held_for = all
                    .held_for
                    .zip(response.held_micros)
                    .map(|(longest, micros)| longest.max(Duration::from_micros(micros)));
            }
            Err(error) => {
                all.result = all
                    .result
                    .and(Err(Error::Busy(format!("store {}: {error}", store.get()).into())))
            }
        }
    }
    all.regions.retain(|(region, _)| !bounds_without_tenants(region).is_empty());

    // After a move, a split or a merge, several stores may have views of the same keys. Any of them will do.
    all.regions.sort_by(|(one, _), (other, _)| {
        one.start_key.cmp(&other.start_key).then(compare_ends(&other.end_key, &one.end_key))
    });
    all.regions.dedup_by(|(next, _), (kept, _)| compare_ends(&next.end_key, &kept.end_key).is_le());
    all
}

fn find_uncovered_key(regions: &Regions) -> Option<&[u8]> {
    first_gap_or_overlap(regions.iter().map(|(region, _)| bounds_without_tenants(region)))
}

fn bounds_without_tenants(region: &Region) -> KeyBounds<'_> {
    KeyBounds::new(skip_tenants(&region.start_key), skip_tenants(&region.end_key))
}
