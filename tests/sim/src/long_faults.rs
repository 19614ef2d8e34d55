//! Runs with a single fault that lasts for minutes, in some seeds for an hour. Nothing else fails.
//!
//! 1. At first regions are split and moved as in other runs. Then the operator stops, and a fault begins that lasts
//!    until the end of the dangerous phase (`LongFault`).
//! 2. In most seeds clients write long values. Limits are those of production, or an eighth so that they are reached
//!    soon: logs are truncated to save disk space, and a store that was away catches up by snapshots.
//! 3. Once the other stores have had time to notice, every client operation must finish soon, not counting time lost at
//!    the faulty store. Logs and caches must stay within their budgets.
//!
//! What it does not do: a store whose disk hangs does not exit here, as it would in production (`hang-exit-timeout`).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use skerry_base::config::ByteSize;
use skerry_base::random::Rng;
use skerry_proto::metapb::{DiskUsage, Peer};
use skerry_raftstore::config::{RaftConfig, RawBoundaries};

use super::Settings;
use super::clients::{Request, RequestPath};
use super::faults::ActorKind;
use super::invariants::{
    CACHES_BOUNDED, InvariantViolation, LATENCY_BOUNDED, LOGS_BOUNDED, ensure,
};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// When the operator stops, and when the fault begins at the earliest and at the latest.
const OPERATOR_STOPS_AT: Moment = 25 * SECOND;
const FAULT_START_MIN: Moment = 30 * SECOND;
const FAULT_START_MAX: Moment = 45 * SECOND;

/// How long the other stores may take to notice the fault.
const DETECTION_TIME_MAX: Moment = 12 * SECOND;

/// The same after a quick restart of a store.
const RESTART_DETECTION_TIME_MAX: Moment = 5 * SECOND;

/// How long all stores are cut from each other: well over the minute that the verdict on health may take.
const FULL_PARTITION_DURATION: Moment = 90 * SECOND;

/// How long an operation may take then.
const LATENCY_MAX: Moment = 2 * SECOND;

/// The interval between checks, and the number of checks between restarts while the scheduler is away.
const CHECK_INTERVAL: Moment = SECOND;
const CHECKS_PER_RESTART: u64 = 12;

/// One in this many seeds runs for an hour, and one in this many uses production limits.
const HOUR_SEEDS: u64 = 25;
const FULL_SIZE_SEEDS: u64 = 8;

/// The fault. Stores are identified by number.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LongFault {
    /// A store is away.
    StoreDown(usize),
    /// A store's raft log writes hang.
    DiskHangs(usize),
    /// A store's disk is full or exhausted.
    DiskFull(usize, DiskUsage),
    /// Two stores do not hear each other, though all others hear both.
    ConnectionBroken(usize, usize),
    /// No store hears another for [`FULL_PARTITION_DURATION`], though all reach the scheduler.
    FullPartition,
    /// The scheduler is away, and stores restart, one after the other.
    SchedulerDown,
}

impl LongFault {
    fn new(settings: &Settings) -> LongFault {
        let Settings { seed, stores, full_disks, .. } = *settings;
        let mut rng = Rng::for_purpose(seed, "lasting");
        let store = rng.index(stores);
        match seed % 4 {
            0 | 2 if full_disks => LongFault::DiskFull(store, DiskUsage::Full),
            _ if full_disks => LongFault::DiskFull(store, DiskUsage::Exhausted),
            0 => LongFault::StoreDown(store),
            1 => LongFault::DiskHangs(store),
            2 if seed % 8 == 6 => LongFault::FullPartition,
            2 => LongFault::ConnectionBroken(store, (store + 1) % stores),
            _ => LongFault::SchedulerDown,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            LongFault::StoreDown(_) => "lasting: store away",
            LongFault::DiskHangs(_) => "lasting: disk hangs",
            LongFault::DiskFull(_, DiskUsage::Exhausted) => "lasting: disk exhausted",
            LongFault::DiskFull(..) => "lasting: disk full",
            LongFault::ConnectionBroken(..) => "lasting: connection broken",
            LongFault::FullPartition => "lasting: all stores cut",
            LongFault::SchedulerDown => "lasting: scheduler away",
        }
    }

    /// Whether the fault is expected to delay a request to this store.
    fn affects(&self, node: usize, way: RequestPath) -> bool {
        match self {
            LongFault::StoreDown(away) | LongFault::DiskHangs(away) => node == *away,
            // A follower that does not hear its leader cannot know what it may read.
            LongFault::ConnectionBroken(one, other) => {
                way == RequestPath::Replica && [*one, *other].contains(&node)
            }
            LongFault::DiskFull(..) | LongFault::FullPartition | LongFault::SchedulerDown => false,
        }
    }
}

/// An operation of a client that is under way.
#[derive(Clone, Copy, Debug)]
struct TimedOperation {
    began: Moment,
    /// Time lost at the faulty store.
    excused: Moment,
    /// When the last attempt was sent, and whether its wait is excused.
    last_attempt: (Moment, bool),
    /// Whether it has tried the faulty store as leader. That is excused only once: leadership must have moved by now.
    has_tried_faulty_leader: bool,
}

pub(super) struct LongFaultRun {
    fault: LongFault,
    /// Operations that begin after this must finish soon.
    detected_at: Moment,
    operations: Vec<Option<TimedOperation>>,
    checks: u64,
}

impl LongFaultRun {
    pub(super) fn new(settings: &Settings, clients: usize) -> LongFaultRun {
        let fault = LongFault::new(settings);
        let detected_at = FAULT_START_MIN
            + DETECTION_TIME_MAX
            + if fault == LongFault::FullPartition { FULL_PARTITION_DURATION } else { 0 };
        LongFaultRun { fault, detected_at, operations: vec![None; clients], checks: 0 }
    }
}

/// Returns the length of a seed's dangerous phase.
pub fn fault_duration(seed: u64) -> Moment {
    if seed.is_multiple_of(HOUR_SEEDS) { 3_600 * SECOND } else { 150 * SECOND }
}

/// The longest value that clients write.
pub(super) fn value_max(seed: u64) -> u64 {
    match seed {
        _ if seed.is_multiple_of(HOUR_SEEDS) => 100,
        _ if seed.is_multiple_of(FULL_SIZE_SEEDS) => 1 << 20,
        _ => 128 << 10,
    }
}

/// Limits of production, or an eighth of them; caches are smaller still, so that they are full soon.
pub(super) fn config(seed: u64) -> RaftConfig {
    let usual = RaftConfig {
        workers: 2,
        apply_workers: 1,
        // Soon enough for the end of a run.
        snapshot_collect_ticks: 50,
        snapshot_keep_ticks: 100,
        // One in twenty reports gets lost.
        report_ticks: 50,
        // Regions are split at plain letters here.
        raw_boundaries: RawBoundaries::Allow,
        ..RaftConfig::default()
    };
    if seed.is_multiple_of(FULL_SIZE_SEEDS) {
        return usual;
    }
    let part = |size: ByteSize| ByteSize(size.bytes() / 8);
    RaftConfig {
        messages_waiting_size_max: part(usual.messages_waiting_size_max),
        log_waiting_size_max: part(usual.log_waiting_size_max),
        apply_waiting_size_max: part(usual.apply_waiting_size_max),
        entry_cache_size: ByteSize::kib(256),
        entry_caches_size_max: ByteSize::mib(1),
        log_gc_size_max: part(usual.log_gc_size_max),
        ..usual
    }
}

impl World {
    /// Whether the operator is still making random changes.
    pub(super) fn is_operator_active(&self) -> bool {
        self.is_fault_phase && (self.long_fault.is_none() || self.now < OPERATOR_STOPS_AT)
    }

    /// Schedules the start of the fault.
    pub(super) fn schedule_long_fault(&mut self) {
        self.queue.schedule(FAULT_START_MIN, Event::LongFaultTick);
    }

    /// Runs once a second: starts the fault the first time, and checks latencies and budgets.
    pub(super) fn tick_long_fault(&mut self) -> Result<(), InvariantViolation> {
        let Some(lasting) = self.long_fault.as_mut().filter(|_| self.is_fault_phase) else {
            return Ok(());
        };
        self.queue.schedule(self.now + CHECK_INTERVAL, Event::LongFaultTick);
        if lasting.checks == 0 && self.now < FAULT_START_MAX {
            // The operator's last step may have left a region with two voters, which survives no fault.
            let voters = |peers: &[Peer]| peers.iter().filter(|peer| !peer.is_learner()).count();
            if self.scheduler.regions().iter().any(|record| voters(&record.region.peers) < 3) {
                lasting.detected_at += CHECK_INTERVAL;
                return Ok(());
            }
        }
        lasting.checks += 1;
        let looks = lasting.checks;
        let wrong = lasting.fault.clone();
        if let LongFault::DiskFull(node, _) = wrong
            && self.now >= lasting.detected_at
        {
            self.check_full_store_lags(node)?;
        }
        if looks == 1 {
            self.inject_long_fault(&wrong);
        }
        if wrong == LongFault::SchedulerDown && looks.is_multiple_of(CHECKS_PER_RESTART) {
            self.restart_store((looks / CHECKS_PER_RESTART) as usize % self.nodes.len());
        }
        self.check_latencies()?;
        // The check reads every log in full. In hour-long runs logs are long and grow slowly, so check less often.
        let is_due = !self.settings.seed.is_multiple_of(HOUR_SEEDS) || looks.is_multiple_of(20);
        if is_due { self.check_budgets(&wrong) } else { Ok(()) }
    }

    fn inject_long_fault(&mut self, wrong: &LongFault) {
        self.trace.count(wrong.name());
        self.trace.log(self.now, "!", || format!("{wrong:?} from now on"));
        let end = self.settings.fault_duration;
        match *wrong {
            LongFault::StoreDown(node) => {
                self.nodes[node].kill();
                self.invariants.on_store_stopped(node);
            }
            LongFault::DiskHangs(node) => drop(self.stall(node, ActorKind::LogWriter, end)),
            LongFault::DiskFull(node, usage) => self.nodes[node].set_disk_usage(usage),
            LongFault::ConnectionBroken(one, other) => {
                self.network.close(one, other);
                self.network.close(other, one);
            }
            LongFault::FullPartition => {
                let all: Vec<_> = (0..self.nodes.len()).collect();
                for from in &all {
                    for to in all.iter() {
                        self.network.close(*from, *to);
                    }
                }
                self.queue.schedule(self.now + FULL_PARTITION_DURATION, Event::HealPartition);
            }
            LongFault::SchedulerDown => self.scheduler.pause_until(end),
        }
    }

    /// Kills a store and restarts it soon.
    fn restart_store(&mut self, node: usize) {
        let back = self.now + self.rng.between(100 * MILLISECOND, SECOND);
        self.kill_until(node, back);
        let lasting = self.long_fault.as_mut().expect("the caller has looked");
        lasting.detected_at = back + RESTART_DETECTION_TIME_MAX;
    }

    /// Records a client's attempt.
    pub(super) fn record_client_attempt(&mut self, request: &Request) {
        let node = self.node_of(request.store.get()).expect("all stores are known");
        let Some(lasting) = &mut self.long_fault else { return };
        let now = self.now;
        let is_touched = lasting.fault.affects(node, request.path);
        let first = TimedOperation {
            began: now,
            excused: 0,
            last_attempt: (now, false),
            has_tried_faulty_leader: false,
        };
        let wait = lasting.operations[request.client].get_or_insert(first);
        wait.excused = wait.excused_until(now);
        wait.last_attempt = (now, is_touched && !wait.has_tried_faulty_leader);
        wait.has_tried_faulty_leader |= is_touched && request.path != RequestPath::Replica;
    }

    /// Stops timing a client's operation if it has finished.
    pub(super) fn record_client_progress(&mut self, client: usize) {
        if let Some(lasting) = &mut self.long_fault
            && self.clients[client].is_idle()
        {
            lasting.operations[client] = None;
        }
    }

    fn check_latencies(&self) -> Result<(), InvariantViolation> {
        let lasting = self.long_fault.as_ref().expect("the caller has looked");
        for (client, wait) in lasting.operations.iter().enumerate() {
            let Some(wait) = wait.filter(|wait| wait.began >= lasting.detected_at) else {
                continue;
            };
            let lasts = self.now - wait.began - wait.excused_until(self.now);
            ensure(lasts <= LATENCY_MAX, LATENCY_BOUNDED, || {
                let cluster = self.describe_cluster();
                format!(
                    "client {client} waits for {lasts} us: {wait:?}; {:?}\n{cluster}",
                    lasting.fault
                )
            })?;
        }
        Ok(())
    }

    fn check_budgets(&self, wrong: &LongFault) -> Result<(), InvariantViolation> {
        let config = &self.config;
        // Regions evict one at a time, and entries that are not yet persisted and applied must stay.
        let caches_max = 4 * config.entry_caches_size_max.bytes();
        // Logs are truncated only periodically, and entries that an unfinished snapshot needs stay.
        let log_max = 2 * config.log_gc_size_max.bytes();
        for node in self.nodes.iter().filter(|node| !wrong.affects(node.number, RequestPath::Write))
        {
            let Some(store) = &node.store else { continue };
            let cached = store.handle().counters().cached_bytes.load(Ordering::Relaxed);
            ensure(cached <= caches_max, CACHES_BOUNDED, || {
                format!("{}: {cached} bytes", node.id)
            })?;
            let regions: BTreeSet<u64> =
                self.invariants.statuses(node.number).map(|status| status.region.id).collect();
            for region in regions {
                let bytes = node.disk().log_bytes(region);
                let told = || format!("{}: {bytes} bytes of region {region}", node.id);
                ensure(bytes <= log_max, LOGS_BOUNDED, told)?;
            }
        }
        Ok(())
    }
}

impl TimedOperation {
    fn excused_until(&self, now: Moment) -> Moment {
        let (asked, is_touched) = self.last_attempt;
        self.excused + if is_touched { now - asked } else { 0 }
    }
}
