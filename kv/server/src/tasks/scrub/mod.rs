//! The background check: reads all data of the store once in a while, and compares it with the other replicas.
//!
//! 1. Reading makes the engines verify their checksums. Corruption ends or restarts the store, as on any other read.
//! 2. Each piece is compared with one other replica, and on a mismatch with all of them ([`hash`]).
//! 3. A replica that the others outvote counts as corrupted too. Checksums cannot show that: faulty memory or a bug may
//!    have written wrong bytes with the right checksum. A difference without a majority is reported to the scheduler.
//!
//! Each store checks only itself, so none needs to believe another's verdict. Sleeping regions stay asleep.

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
use skerry_proto::repairpb::{DigestRequest, DigestResponse, Receiver};
use skerry_proto::types::StoreId;
use skerry_raftstore::corruption::raise_alarm;
use skerry_raftstore::snapshot::SLOWDOWN_FACTOR;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_raftstore::{CorruptionKind, Error, Result};
use slog::{Logger, info, warn};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::hash::{CONFIRMATION_ROUNDS, HashedChunk};
use crate::config::Config;
use crate::scheduler_client::SchedulerClient;
use tokio::sync::watch;

pub(crate) mod hash;

/// A store that is restarted more often than the interval must still be checked.
const INITIAL_DELAY_MAX: Duration = Duration::from_secs(3_600);
static RATE: RateLimiter = RateLimiter::new(16 << 20);
const CHUNK_BYTES: u64 = 1 << 20;
/// Long enough for a follower to learn of the latest commit.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pairs that expire this soon are not compared, since the clocks of stores differ.
const EXPIRY_MARGIN_SECONDS: u64 = 3_600;

/// The regions in which this store's replica differs from others, while none is outvoted.
pub type InconsistentRegions = Arc<Mutex<BTreeSet<u64>>>;

/// The task that checks a store.
pub struct Scrubber {
    pub identity: Receiver,
    pub store: StoreHandle,
    pub clock: Arc<dyn Clock>,
    pub inconsistent: InconsistentRegions,
    pub scheduler: Arc<SchedulerClient>,
    pub config: watch::Receiver<Config>,
    pub logger: Logger,
}

/// The connections and counts of one pass.
#[derive(Default)]
struct ScrubPass {
    channels: ConnectionPool<StoreId>,
    /// The stores that have failed to respond. They are not asked again in this pass.
    failed_stores: BTreeSet<StoreId>,
    bytes: u64,
    compared: u64,
    not_compared: u64,
    inconsistent: BTreeSet<u64>,
}

impl Scrubber {
    /// Runs until the future is dropped.
    pub async fn run(self) {
        let interval = |it: &Config| Duration::from_secs(it.storage.scrub_interval_seconds.into());
        super::with_interval(&self.config, interval, |interval| self.scrub(interval)).await;
    }

    async fn scrub(&self, interval: Duration) {
        let mut pause = interval.min(INITIAL_DELAY_MAX);
        loop {
            sleep(std::mem::replace(&mut pause, interval)).await;
            let mut pass = ScrubPass::default();
            // Without the cluster's time, pairs that other stores have dropped would be compared.
            for region in self.store.regions().into_iter().filter(|_| self.clock.wall_ms() > 0) {
                match self.check_region(&region, &mut pass).await {
                    Ok(()) => {}
                    Err(error @ Error::Corrupted { .. }) => {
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
                "pieces compared" => pass.compared, "not compared" => pass.not_compared);
        }
    }

    async fn check_region(&self, region: &Arc<Region>, pass: &mut ScrubPass) -> Result<()> {
        let region_id = region.region_id();
        let mut index = 0;
        while let Some((next, bytes)) =
            block_in_place(|| self.store.verify_log(region_id, index, CHUNK_BYTES))?
        {
            // A busy log never ends.
            let is_end = bytes < CHUNK_BYTES;
            index = if is_end { u64::MAX } else { next };
            self.throttle(pass, bytes).await;
        }
        for mut request in
            hash::digest_requests(region, now_seconds(&*self.clock) + EXPIRY_MARGIN_SECONDS)
        {
            while request.start != request.end {
                // The region has changed or left. The next pass gets to its keys.
                let Some(piece) = self.hash(&request, CHUNK_BYTES)? else { return Ok(()) };
                let exact = DigestRequest { end: piece.end.clone(), ..request.clone() };
                self.compare(region, &exact, piece.digest, pass).await?;
                self.throttle(pass, piece.bytes).await;
                request.start = piece.end;
            }
        }
        Ok(())
    }

    /// Step 2. Fails if this replica is outvoted.
    async fn compare(
        &self,
        region: &Region,
        request: &DigestRequest,
        mut own: DigestResponse,
        pass: &mut ScrubPass,
    ) -> Result<()> {
        let others = region.peers.iter().filter(|peer| peer.store_id != self.identity.store_id);
        let mut rounds = Vec::new();
        while rounds.len() < CONFIRMATION_ROUNDS {
            let mut round = vec![own];
            for peer in others.clone() {
                round.extend(self.request_digest(peer.store(), request, pass).await);
                if round[1..].iter().any(|other| other.hash == own.hash) {
                    pass.compared += 1;
                    return Ok(());
                }
            }
            rounds.push(round);
            let is_suspect = own.applied_index > 0 && hash::differs(&rounds);
            if is_suspect {
                sleep(ROUND_INTERVAL).await;
            }
            let Some(digest) = (if is_suspect { self.digest(request)? } else { None }) else {
                pass.not_compared += 1;
                return Ok(());
            };
            own = digest;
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

    fn hash(&self, request: &DigestRequest, bytes_max: u64) -> Result<Option<HashedChunk>> {
        block_in_place(|| hash::hash_chunk(&*self.store.stored_replicas(), request, bytes_max))
    }

    fn digest(&self, request: &DigestRequest) -> Result<Option<DigestResponse>> {
        block_in_place(|| hash::digest(&*self.store.stored_replicas(), request))
    }

    /// Returns `None` if the store does not answer, or has no such replica.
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
        let receiver = Some(Receiver { store_id: store.get(), ..self.identity });
        let asked =
            timeout(RESPONSE_TIMEOUT, client.digest(DigestRequest { receiver, ..request.clone() }))
                .await;
        let digest = asked.ok()?.ok()?.into_inner();
        pass.failed_stores.remove(&store);
        Some(digest).filter(|digest| digest.applied_index > 0)
    }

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

    async fn throttle(&self, pass: &mut ScrubPass, bytes: u64) {
        pass.bytes += bytes;
        let slowdown =
            if self.store.snapshot_rates().is_overloaded() { SLOWDOWN_FACTOR } else { 1 };
        sleep(slowdown * RATE.time_for(bytes)).await;
    }
}
