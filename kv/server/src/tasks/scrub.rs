//! The background check: reads all data of the store once in a while, and compares it with the other replicas.
//!
//! 1. Reading makes the engines verify their checksums. Corruption ends or restarts the store, as on any other read.
//! 2. Each piece is compared with one other replica, and on a mismatch with all of them ([`hash`]).
//! 3. A replica that the others outvote counts as corrupted too. Checksums cannot show that: faulty memory or a bug may
//!    have written wrong bytes with the right checksum. A difference without a majority is reported to the scheduler.
//!
//! Each store checks only itself, so none needs to believe another's verdict. Sleeping regions stay asleep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skerry_base::rate::RateLimit;
use skerry_base::time::{Clock, fatal, now_seconds};
use skerry_client::grpc::endpoint;
use skerry_proto::metapb::Region;
use skerry_proto::repairpb::repair_client::RepairClient;
use skerry_proto::repairpb::{DigestRequest, DigestResponse, Receiver};
use skerry_proto::types::StoreId;
use skerry_raftstore::corruption::raise_alarm;
use skerry_raftstore::snapshot::SLOWDOWN;
use skerry_raftstore::store::threads::StoreHandle;
use skerry_raftstore::{Error, Result};
use slog::{Logger, info, warn};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::hash::{Piece, ROUNDS};
use crate::config::Config;
use crate::scheduler_client::SchedulerClient;
use tokio::sync::watch;

pub(crate) mod hash;

/// A store that is restarted more often than the interval must still be checked.
const FIRST_PAUSE_MAX: Duration = Duration::from_secs(3_600);
static RATE: RateLimit = RateLimit::new(16 << 20);
const PIECE_BYTES: u64 = 1 << 20;
/// Long enough for a follower to learn of the latest commit.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Pairs that expire this soon are not compared, since the clocks of stores differ.
const EXPIRY_MARGIN_SECONDS: u64 = 3_600;

/// The beginning of [`Error::Corrupted`]'s `what` for an outvoted replica. The region's id follows.
pub const OUTVOTED: &str = "the replica of region ";

/// The regions in which this store's replica differs from others, while none is outvoted.
pub type Inconsistent = Arc<Mutex<BTreeSet<u64>>>;

/// The task that checks a store.
pub struct Scrubber {
    pub own: Receiver,
    pub store: StoreHandle,
    pub clock: Arc<dyn Clock>,
    pub inconsistent: Inconsistent,
    pub scheduler: Arc<SchedulerClient>,
    pub config: watch::Receiver<Config>,
    pub logger: Logger,
}

/// The connections and counts of one pass.
#[derive(Default)]
struct Pass {
    /// `None` for a store that has failed to answer. It is not asked again in this pass.
    stores: BTreeMap<StoreId, Option<RepairClient>>,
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
        let mut pause = interval.min(FIRST_PAUSE_MAX);
        loop {
            sleep(std::mem::replace(&mut pause, interval)).await;
            let mut pass = Pass::default();
            // Without the cluster's time, pairs that other stores have dropped would be compared.
            for region in self.store.regions().into_iter().filter(|_| self.clock.wall_ms() > 0) {
                match self.check(&region, &mut pass).await {
                    Ok(()) => {}
                    Err(error @ Error::Corrupted { .. }) => {
                        raise_alarm(&error);
                        fatal(&error.to_string());
                    }
                    Err(error) => warn!(self.logger, "a replica could not be checked";
                        "region" => region.id, "reason" => %error),
                }
            }
            self.inconsistent.lock().expect("no holder panics").clone_from(&pass.inconsistent);
            if !pass.inconsistent.is_empty() {
                warn!(self.logger, "replicas differ, and no majority agrees"; "regions" => ?pass.inconsistent);
                continue;
            }
            info!(self.logger, "the background check has found no corruption"; "bytes" => pass.bytes,
                "pieces compared" => pass.compared, "not compared" => pass.not_compared);
        }
    }

    async fn check(&self, region: &Arc<Region>, pass: &mut Pass) -> Result<()> {
        let (region_id, mut index) = (region.region_id(), 0);
        while let Some((next, bytes)) =
            block_in_place(|| self.store.read_log(region_id, index, PIECE_BYTES))?
        {
            // A busy log never ends.
            let is_end = bytes < PIECE_BYTES;
            index = if is_end { u64::MAX } else { next };
            self.pace(pass, bytes).await;
        }
        for mut request in hash::requests(region, now_seconds(&*self.clock) + EXPIRY_MARGIN_SECONDS)
        {
            while request.start != request.end {
                // The region has changed or left. The next pass gets to its keys.
                let Some(piece) = self.hash(&request, PIECE_BYTES)? else { return Ok(()) };
                let exact = DigestRequest { end: piece.end.clone(), ..request.clone() };
                self.compare(region, &exact, piece.digest, pass).await?;
                self.pace(pass, piece.bytes).await;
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
        pass: &mut Pass,
    ) -> Result<()> {
        let others = region.peers.iter().filter(|peer| peer.store_id != self.own.store_id);
        let mut rounds = Vec::new();
        while rounds.len() < ROUNDS {
            let mut round = vec![own];
            for peer in others.clone() {
                round.extend(self.ask(peer.store(), request, pass).await);
                if round[1..].iter().any(|other| other.hash == own.hash) {
                    pass.compared += 1;
                    return Ok(());
                }
            }
            rounds.push(round);
            let is_suspect = own.applied_index > 0 && hash::differs(&rounds);
            if is_suspect {
                sleep(ROUND_PAUSE).await;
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
        Err(Error::Corrupted { what: format!("{OUTVOTED}{}", region.id), reason })
    }

    fn hash(&self, request: &DigestRequest, bytes_max: u64) -> Result<Option<Piece>> {
        block_in_place(|| hash::hash(&*self.store.stored(), request, bytes_max))
    }

    fn digest(&self, request: &DigestRequest) -> Result<Option<DigestResponse>> {
        block_in_place(|| hash::digest(&*self.store.stored(), request))
    }

    /// Returns `None` if the store does not answer, or has no such replica.
    async fn ask(
        &self,
        store: StoreId,
        request: &DigestRequest,
        pass: &mut Pass,
    ) -> Option<DigestResponse> {
        let known = match pass.stores.insert(store, None) {
            Some(known) => known,
            None => self.connect(store).await,
        };
        let (mut client, receiver) = (known?, Some(Receiver { store_id: store.get(), ..self.own }));
        let asked =
            timeout(ANSWER_TIMEOUT, client.digest(DigestRequest { receiver, ..request.clone() }))
                .await;
        let digest = asked.ok()?.ok()?.into_inner();
        pass.stores.insert(store, Some(client));
        Some(digest).filter(|digest| digest.applied_index > 0)
    }

    async fn connect(&self, store: StoreId) -> Option<RepairClient> {
        let address = self.scheduler.store(store).await.ok()?.address;
        Some(RepairClient::new(self.scheduler.dialer().lazy(&endpoint(&address).ok()?)))
    }

    async fn pace(&self, pass: &mut Pass, bytes: u64) {
        pass.bytes += bytes;
        let slowdown = if self.store.snapshot_rates().is_overloaded() { SLOWDOWN } else { 1 };
        sleep(slowdown * RATE.time_for(bytes)).await;
    }
}
