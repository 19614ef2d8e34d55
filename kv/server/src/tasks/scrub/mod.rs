//! The scrubber: a background check that periodically reads all data of the store, and compares it with the other
//! replicas.
//!
//! 1. Reading makes the engines verify their checksums. Corruption ends or restarts the store, as on any other read.
//! 2. Each chunk is compared with one other replica, and on a mismatch with all of them ([`hash`]).
//! 3. A replica that the others outvote counts as corrupted too. Checksums cannot show that: faulty memory or a bug may
//!    have written wrong bytes with the right checksum. A difference without a majority is reported to the scheduler.
//!
//! Each store checks only itself, so none has to trust another's verdict. Hibernating regions are not woken.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::rate::RateLimiter;
use skerry_base::time::{Clock, fatal, now_seconds};
use skerry_client_core::grpc::endpoint;
use skerry_net::DialerExt as _;
use skerry_net::pool::ConnectionPool;
use skerry_proto::metapb::Region;
use skerry_proto::repairpb::repair_client::RepairClient;
use skerry_proto::repairpb::{DigestRequest, DigestResponse, Receiver as StoreIdentity};
use skerry_proto::types::StoreId;
use skerry_raftstore::corruption::raise_alarm;
use skerry_raftstore::snapshot::SLOWDOWN_FACTOR;
use skerry_raftstore::store::repair::VerifiedEntries;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_raftstore::{CorruptionKind, Error, Result};
use slog::{Logger, info, warn};
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::hash::{CONFIRMATION_ROUNDS, HashedChunk};
use crate::config::Config;
use crate::scheduler_client::SchedulerClient;

pub(crate) mod hash;

/// The longest delay before the first pass. A store that restarts more often than the interval must still be checked.
const INITIAL_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// The scrubber's read rate, in bytes per second.
static RATE: RateLimiter = RateLimiter::new(16 << 20);
/// The amount of data that is read and compared at a time.
const CHUNK_BYTES: u64 = 1 << 20;
/// The pause before a mismatch is checked again. It is long enough for a follower to learn of the latest commit.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pairs that expire this soon are not compared, since the clocks of stores differ.
const EXPIRY_MARGIN_SECONDS: u64 = 3_600;

/// The regions in which this store's replica differs from others, while none is outvoted.
pub type InconsistentRegions = Arc<Mutex<BTreeSet<u64>>>;

/// The task that checks a store.
pub struct Scrubber {
    /// The ids of this store and its cluster.
    pub identity: StoreIdentity,
    pub store: StoreHandle,
    pub clock: Arc<dyn Clock>,
    /// The result of the last pass, which is reported to the scheduler.
    pub inconsistent: InconsistentRegions,
    pub scheduler: Arc<SchedulerClient>,
    pub config: watch::Receiver<Config>,
    pub logger: Logger,
}

/// The connections and counts of one pass.
#[derive(Default)]
struct ScrubPass {
    channels: ConnectionPool<StoreId>,
    /// The stores that have failed to respond. They get no more requests in this pass.
    failed_stores: BTreeSet<StoreId>,
    bytes: u64,
    /// The number of chunks that matched another replica.
    compared: u64,
    /// The number of chunks for which the comparison was inconclusive.
    not_compared: u64,
    /// The ids of the regions whose replicas differ without a majority.
    inconsistent: BTreeSet<u64>,
}

impl Scrubber {
    /// Runs until the future is dropped, and starts over whenever the interval changes. An interval of 0 disables it.
    pub async fn run(self) {
        loop {
            let seconds = self.config.borrow().storage.scrub_interval_seconds;
            let has_changed = |config: &Config| config.storage.scrub_interval_seconds != seconds;
            tokio::select! {
                () = self.scrub(Duration::from_secs(seconds.into())), if seconds > 0 => return,
                () = super::wait_for(&self.config, has_changed) => {}
            }
        }
    }

    /// Runs a pass over all regions every `interval`.
    async fn scrub(&self, interval: Duration) {
        let mut pause = interval.min(INITIAL_DELAY_MAX);
        loop {
            sleep(pause).await;
            pause = interval;

            let mut pass = ScrubPass::default();
            for region in self.store.regions() {
                // The clock reads 0 until the cluster's time is known. Without that time, expired pairs that other
                // stores have dropped would be compared.
                if self.clock.wall_ms() == 0 {
                    continue;
                }
                match self.check_region(&region, &mut pass).await {
                    Ok(()) => {}
                    Err(error @ Error::Corrupted { .. }) => {
                        self.store.record_corruption(&error);
                        raise_alarm(&error);
                        fatal(&error.to_string());
                    }
                    Err(error) => warn!(self.logger, "a replica could not be checked";
                        "region" => region.id, "reason" => %error),
                }
            }

            self.inconsistent.lock().clone_from(&pass.inconsistent);
            if !pass.inconsistent.is_empty() {
                warn!(self.logger, "replicas differ, and no majority agrees"; "regions" => ?pass.inconsistent);
                continue;
            }
            info!(self.logger, "the background check has found no corruption"; "bytes" => pass.bytes,
                "chunks compared" => pass.compared, "not compared" => pass.not_compared);
        }
    }

    /// Verifies the checksums of a region's raft log, then compares its data with the other replicas.
    async fn check_region(&self, region: &Arc<Region>, pass: &mut ScrubPass) -> Result<()> {
        let region_id = region.region_id();
        let mut index = 0;
        while let Some(VerifiedEntries { next_index, bytes }) =
            block_in_place(|| self.store.verify_log(region_id, index, CHUNK_BYTES))?
        {
            // Stop after the first partial chunk, because a busy log keeps growing.
            let is_end = bytes < CHUNK_BYTES;
            index = if is_end { u64::MAX } else { next_index };
            self.throttle(pass, bytes).await;
        }

        let expiry_min = now_seconds(&*self.clock) + EXPIRY_MARGIN_SECONDS;
        for mut request in hash::digest_requests(region, expiry_min) {
            while request.start != request.end {
                // If the region has changed or left this store, the next pass covers its keys.
                let Some(chunk) = self.hash(&request)? else { return Ok(()) };
                let chunk_request = DigestRequest { end: chunk.end.clone(), ..request.clone() };
                self.compare(region, &chunk_request, chunk.digest, pass).await?;
                self.throttle(pass, chunk.bytes).await;
                request.start = chunk.end;
            }
        }
        Ok(())
    }

    /// Compares the `local` digest of a chunk with the other replicas, and counts the result in `pass`. Fails with a
    /// corruption error if this replica is outvoted.
    async fn compare(
        &self,
        region: &Region,
        request: &DigestRequest,
        mut local: DigestResponse,
        pass: &mut ScrubPass,
    ) -> Result<()> {
        let others = region.peers.iter().filter(|peer| peer.store_id != self.identity.store_id);
        let mut rounds = Vec::new();
        while rounds.len() < CONFIRMATION_ROUNDS {
            let mut round = vec![local];
            for peer in others.clone() {
                let Some(remote) = self.request_digest(peer.store(), request, pass).await else {
                    continue;
                };
                // One matching replica is enough to rule out that this one is outvoted.
                if remote.hash == local.hash {
                    pass.compared += 1;
                    return Ok(());
                }
                round.push(remote);
            }
            rounds.push(round);

            // Another round is useful only while neither lag nor writes explain the difference.
            let is_suspect = local.applied_index > 0 && hash::differs(&rounds);
            if !is_suspect {
                pass.not_compared += 1;
                return Ok(());
            }

            sleep(ROUND_INTERVAL).await;
            let Some(digest) = self.digest(request)? else {
                pass.not_compared += 1;
                return Ok(());
            };
            local = digest;
        }

        if !hash::is_outvoted(&rounds) {
            pass.inconsistent.insert(region.id);
            return Ok(());
        }

        let reason =
            format!("its column family {} differs from that of the other replicas", request.family);
        Err(Error::corrupted(
            CorruptionKind::Outvoted { region_id: region.id },
            format!("the replica of region {}", region.id),
            reason,
        ))
    }

    /// Hashes the first chunk of the requested range on this store.
    fn hash(&self, request: &DigestRequest) -> Result<Option<HashedChunk>> {
        block_in_place(|| hash::hash_chunk(&*self.store.stored_replicas(), request, CHUNK_BYTES))
    }

    /// Hashes the whole requested range on this store.
    fn digest(&self, request: &DigestRequest) -> Result<Option<DigestResponse>> {
        block_in_place(|| hash::digest(&*self.store.stored_replicas(), request))
    }

    /// Requests a digest from another store. Returns `None` if the store does not respond, or has no comparable
    /// replica.
    async fn request_digest(
        &self,
        store: StoreId,
        request: &DigestRequest,
        pass: &mut ScrubPass,
    ) -> Option<DigestResponse> {
        // The store counts as failed until it has responded.
        if !pass.failed_stores.insert(store) {
            return None;
        }

        let mut client = self.client(store, &pass.channels).await.ok()?;
        let receiver = Some(StoreIdentity { store_id: store.get(), ..self.identity });
        let request = DigestRequest { receiver, ..request.clone() };
        let Ok(Ok(response)) = timeout(RESPONSE_TIMEOUT, client.digest(request)).await else {
            return None;
        };
        pass.failed_stores.remove(&store);

        // An applied index of 0 marks a digest that must not be compared.
        let digest = response.into_inner();
        (digest.applied_index > 0).then_some(digest)
    }

    /// Returns a client for `store`, reusing the pass's connection if there is one.
    async fn client(
        &self,
        store: StoreId,
        channels: &ConnectionPool<StoreId>,
    ) -> skerry_client::Result<RepairClient> {
        let lookup = || async move {
            Ok::<_, skerry_client::Error>(self.scheduler.store(store).await?.address)
        };
        let connect = |address: &str| {
            endpoint(address).map(|endpoint| self.scheduler.dialer().connect_lazy(&endpoint))
        };
        let pooled = channels.resolve(store, lookup, connect).await?;
        Ok(RepairClient::new(pooled.connection().clone()))
    }

    /// Counts `bytes` as read, and sleeps to keep to the read rate. The rate is lower while the store is overloaded.
    async fn throttle(&self, pass: &mut ScrubPass, bytes: u64) {
        pass.bytes += bytes;
        let slowdown =
            if self.store.snapshot_rates().is_overloaded() { SLOWDOWN_FACTOR } else { 1 };
        sleep(slowdown * RATE.time_for(bytes)).await;
    }
}
