//! Runs with a single fault that lasts for minutes, in some seeds for an hour. Nothing else fails.
//!
//! 1. At first regions are split and moved as in other runs. Then the operator stops, and a fault begins that lasts
//!    until the end of the fault phase (`LongFault`).
//! 2. In most seeds clients write long values. Limits are those of production, or an eighth so that they are reached
//!    soon: logs are truncated to save disk space, and a store that was down catches up by snapshots.
//! 3. Once the other stores have had time to notice, every client operation must finish soon, not counting time lost at
//!    the faulty store. Logs and caches must stay within their budgets.
//!
//! Unlike in production (`hang-exit-timeout`), a store whose disk hangs does not exit.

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
    CACHES_BOUNDED, HEALTH_IS_TRUE, InvariantViolation, LATENCY_BOUNDED, LOGS_BOUNDED, ensure,
};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// When the random operator stops making changes.
const OPERATOR_STOPS_AT: Moment = 25 * SECOND;
/// The earliest start of the fault.
const FAULT_START_MIN: Moment = 30 * SECOND;
/// The fault starts by this time even if a region still has too few voters.
const FAULT_START_MAX: Moment = 45 * SECOND;

/// How long the other stores may take to notice the fault.
const DETECTION_TIME_MAX: Moment = 12 * SECOND;

/// How long the cluster may take to recover from the quick restart of a store.
const RESTART_DETECTION_TIME_MAX: Moment = 5 * SECOND;

/// How long a full partition lasts: well over the minute that the health verdict may take to report it.
const FULL_PARTITION_DURATION: Moment = 90 * SECOND;

/// How long a client operation may take once the fault has been detected.
const LATENCY_MAX: Moment = 2 * SECOND;

/// The interval between checks.
const CHECK_INTERVAL: Moment = SECOND;
/// The number of checks between two store restarts while the scheduler is down.
const CHECKS_PER_RESTART: u64 = 12;

/// One in this many seeds runs for an hour.
const HOUR_SEEDS: u64 = 25;
/// One in this many seeds uses production limits.
const FULL_SIZE_SEEDS: u64 = 8;

/// The single fault of a run. Stores are identified by node number.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LongFault {
    /// A store is down.
    StoreDown(usize),
    /// A store's raft log writes hang.
    DiskHangs(usize),
    /// A store responds to no client's read, and fails its check. Its replicas work.
    ReadsHang(usize),
    /// A store's disk is full or exhausted.
    DiskFull(usize, DiskUsage),
    /// Two stores cannot reach each other, though all others reach both.
    ConnectionBroken(usize, usize),
    /// No store can reach another for [`FULL_PARTITION_DURATION`], though all reach the scheduler.
    FullPartition,
    /// The scheduler is down, and the stores restart one after the other.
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
            1 if seed % 8 == 5 => LongFault::ReadsHang(store),
            1 => LongFault::DiskHangs(store),
            2 if seed % 8 == 6 => LongFault::FullPartition,
            2 => LongFault::ConnectionBroken(store, (store + 1) % stores),
            _ => LongFault::SchedulerDown,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            LongFault::StoreDown(_) => "lasting: store down",
            LongFault::DiskHangs(_) => "lasting: disk hangs",
            LongFault::ReadsHang(_) => "lasting: reads hang",
            LongFault::DiskFull(_, DiskUsage::Exhausted) => "lasting: disk exhausted",
            LongFault::DiskFull(..) => "lasting: disk full",
            LongFault::ConnectionBroken(..) => "lasting: connection broken",
            LongFault::FullPartition => "lasting: full partition",
            LongFault::SchedulerDown => "lasting: scheduler down",
        }
    }

    /// Whether the fault is expected to delay a request to this store.
    fn affects(&self, node: usize, path: RequestPath) -> bool {
        match self {
            LongFault::StoreDown(faulty)
            | LongFault::DiskHangs(faulty)
            | LongFault::ReadsHang(faulty) => node == *faulty,
            // A follower that cannot reach its leader cannot get a read index.
            LongFault::ConnectionBroken(one, other) => {
                path == RequestPath::Replica && [*one, *other].contains(&node)
            }
            LongFault::DiskFull(..) | LongFault::FullPartition | LongFault::SchedulerDown => false,
        }
    }
}

/// The timing of a client operation in progress.
#[derive(Clone, Copy, Debug)]
struct TimedOperation {
    began: Moment,
    /// The time that earlier attempts lost at the faulty store, which does not count as latency.
    excused: Moment,
    last_attempt_at: Moment,
    /// Whether the time since `last_attempt_at` is also excused.
    is_last_attempt_excused: bool,
    /// Whether it has tried the faulty store as leader. That is excused only once: leadership must have moved by now.
    has_tried_faulty_leader: bool,
}

/// The state of a run with a long fault.
pub(super) struct LongFaultRun {
    fault: LongFault,
    /// When the cluster must have adapted to the fault. [`LATENCY_MAX`] applies to operations that begin later.
    detected_at: Moment,
    /// The operation in progress, by client number.
    operations: Vec<Option<TimedOperation>>,
    /// The number of checks since the fault began.
    checks: u64,
}

impl LongFaultRun {
    pub(super) fn new(settings: &Settings, clients: usize) -> LongFaultRun {
        let fault = LongFault::new(settings);
        let mut detected_at = FAULT_START_MIN + DETECTION_TIME_MAX;
        if fault == LongFault::FullPartition {
            detected_at += FULL_PARTITION_DURATION;
        }
        LongFaultRun { fault, detected_at, operations: vec![None; clients], checks: 0 }
    }

    /// The store whose disk is full, if that is the fault.
    pub(super) fn full_store(&self) -> Option<usize> {
        if let LongFault::DiskFull(node, _) = self.fault { Some(node) } else { None }
    }
}

/// Returns the length of a seed's fault phase.
pub fn fault_duration(seed: u64) -> Moment {
    if seed.is_multiple_of(HOUR_SEEDS) { 3_600 * SECOND } else { 150 * SECOND }
}

/// Returns the size of the longest value that clients write, in bytes.
pub(super) fn value_max(seed: u64) -> u64 {
    if seed.is_multiple_of(HOUR_SEEDS) {
        100
    } else if seed.is_multiple_of(FULL_SIZE_SEEDS) {
        1 << 20
    } else {
        128 << 10
    }
}

/// Returns raft settings with the production limits, or with an eighth of them and tiny caches that fill up quickly.
pub(super) fn config(seed: u64) -> RaftConfig {
    let full_size = RaftConfig {
        workers: 2,
        apply_workers: 1,
        // Unused snapshot files must be gone by the end of the run.
        snapshot_collect_ticks: 50,
        snapshot_keep_ticks: 100,
        // Report often, because one in twenty reports is lost.
        report_ticks: 50,
        // Regions are split at plain letters here.
        raw_boundaries: RawBoundaries::Allow,
        ..RaftConfig::default()
    };
    if seed.is_multiple_of(FULL_SIZE_SEEDS) {
        return full_size;
    }

    let eighth = |size: ByteSize| ByteSize(size.bytes() / 8);
    RaftConfig {
        messages_waiting_size_max: eighth(full_size.messages_waiting_size_max),
        log_waiting_size_max: eighth(full_size.log_waiting_size_max),
        apply_waiting_size_max: eighth(full_size.apply_waiting_size_max),
        entry_cache_size: ByteSize::kib(256),
        entry_caches_size_max: ByteSize::mib(1),
        log_gc_size_max: eighth(full_size.log_gc_size_max),
        ..full_size
    }
}

impl World {
    /// Whether the operator is still making random changes.
    pub(super) fn is_operator_active(&self) -> bool {
        self.is_fault_phase && (self.long_fault.is_none() || self.now < OPERATOR_STOPS_AT)
    }

    /// Whether a store leaves the reads of clients, and the checks of its peers, without a response.
    pub(super) fn do_reads_hang(&self, node: usize) -> bool {
        let has_begun =
            |run: &LongFaultRun| run.fault == LongFault::ReadsHang(node) && run.checks > 0;
        self.is_fault_phase && self.long_fault.as_ref().is_some_and(has_begun)
    }

    /// Schedules the start of the fault.
    pub(super) fn schedule_long_fault(&mut self) {
        self.queue.schedule(FAULT_START_MIN, Event::LongFaultTick);
    }

    /// Runs once a second: starts the fault the first time, and checks latencies and budgets.
    pub(super) fn tick_long_fault(&mut self) -> Result<(), InvariantViolation> {
        if !self.is_fault_phase {
            return Ok(());
        }

        // The operator's last step may have left a region with two voters, which survives no fault.
        let must_wait = self.now < FAULT_START_MAX && self.any_region_lacks_voters();
        let Some(run) = &mut self.long_fault else { return Ok(()) };
        self.queue.schedule(self.now + CHECK_INTERVAL, Event::LongFaultTick);

        if run.checks == 0 && must_wait {
            run.detected_at += CHECK_INTERVAL;
            return Ok(());
        }

        run.checks += 1;
        let checks = run.checks;
        let fault = run.fault.clone();
        if self.now >= run.detected_at {
            match fault {
                LongFault::DiskFull(node, _) => self.check_full_store_lags(node)?,
                LongFault::ReadsHang(node) => self.check_evicted(node, &fault)?,
                _ => {}
            }
        }

        if checks == 1 {
            self.inject_long_fault(&fault);
        }
        if fault == LongFault::SchedulerDown && checks.is_multiple_of(CHECKS_PER_RESTART) {
            self.restart_store((checks / CHECKS_PER_RESTART) as usize % self.nodes.len());
        }

        self.check_latencies()?;
        // The check reads every log in full. In hour-long runs logs are long and grow slowly, so check less often.
        let is_due = !self.settings.seed.is_multiple_of(HOUR_SEEDS) || checks.is_multiple_of(20);
        if is_due { self.check_budgets(&fault) } else { Ok(()) }
    }

    /// Whether a region has fewer than three voters. The scheduler may have missed a report, so leaders are asked too.
    fn any_region_lacks_voters(&self) -> bool {
        let lacks_voters =
            |peers: &[Peer]| peers.iter().filter(|peer| !peer.is_learner()).count() < 3;
        self.led_regions().iter().any(|region| lacks_voters(&region.peers))
            || self.scheduler.regions().iter().any(|record| lacks_voters(&record.region.peers))
    }

    fn describe_long_fault(&self, fault: &LongFault) -> String {
        let stores = match *fault {
            LongFault::StoreDown(node)
            | LongFault::DiskHangs(node)
            | LongFault::ReadsHang(node)
            | LongFault::DiskFull(node, _) => self.store_names(&[node]),
            LongFault::ConnectionBroken(first, second) => self.store_names(&[first, second]),
            _ => "all stores".to_string(),
        };
        format!("{} ({stores})", fault.name())
    }

    fn inject_long_fault(&mut self, fault: &LongFault) {
        self.trace.count(fault.name());
        self.trace.log(self.now, "!", || self.describe_long_fault(fault));

        let end = self.settings.fault_duration;
        match *fault {
            LongFault::StoreDown(node) => {
                self.nodes[node].kill();
                self.invariants.on_store_stopped(node);
            }
            LongFault::DiskHangs(node) => {
                self.stall(node, ActorKind::LogWriter, end);
            }
            // The fault itself is in `World::do_reads_hang`.
            LongFault::ReadsHang(_) => self.report_links(),
            LongFault::DiskFull(node, usage) => self.nodes[node].set_disk_usage(usage),
            LongFault::ConnectionBroken(one, other) => {
                self.network.close(one, other);
                self.network.close(other, one);
            }
            LongFault::FullPartition => {
                for from in 0..self.nodes.len() {
                    for to in 0..self.nodes.len() {
                        self.network.close(from, to);
                    }
                }
                self.queue.schedule(self.now + FULL_PARTITION_DURATION, Event::HealPartition);
            }
            LongFault::SchedulerDown => self.scheduler.pause_until(end),
        }
    }

    /// Kills a store and restarts it soon.
    fn restart_store(&mut self, node: usize) {
        let restart_at = self.now + self.rng.between(100 * MILLISECOND, SECOND);
        self.kill_until(node, restart_at);
        let run = self.long_fault.as_mut().expect("the run has a long fault");
        run.detected_at = restart_at + RESTART_DETECTION_TIME_MAX;
    }

    /// Starts timing a client's attempt, and decides whether the fault excuses its duration.
    pub(super) fn record_client_attempt(&mut self, request: &Request) {
        let node = self.node_of(request.store.get()).expect("all stores are known");
        let Some(run) = &mut self.long_fault else { return };
        let now = self.now;
        let is_affected = run.fault.affects(node, request.path);
        let operation = run.operations[request.client].get_or_insert(TimedOperation {
            began: now,
            excused: 0,
            last_attempt_at: now,
            is_last_attempt_excused: false,
            has_tried_faulty_leader: false,
        });

        operation.excused = operation.excused_until(now);
        operation.last_attempt_at = now;
        operation.is_last_attempt_excused = is_affected && !operation.has_tried_faulty_leader;
        operation.has_tried_faulty_leader |= is_affected && request.path != RequestPath::Replica;
    }

    /// Stops timing a client's operation if it has finished.
    pub(super) fn record_client_progress(&mut self, client: usize) {
        if let Some(run) = &mut self.long_fault
            && self.clients[client].is_idle()
        {
            run.operations[client] = None;
        }
    }

    /// Checks that a store which cannot serve leads no region, and that the cluster is not reported healthy. A store
    /// without replicas has no peers to check it, and no clients.
    fn check_evicted(&self, node: usize, fault: &LongFault) -> Result<(), InvariantViolation> {
        let description =
            || format!("{}\n{}", self.describe_long_fault(fault), self.describe_cluster());
        let leads = self.invariants.statuses(node).any(|status| status.is_leader);
        ensure(!leads, LATENCY_BOUNDED, || format!("it still leads: {}", description()))?;

        // A replica that was removed while its store was down may linger for a minute, and does not count.
        let all_statuses = || (0..self.nodes.len()).flat_map(|node| self.invariants.statuses(node));
        let has_replicas = self.invariants.statuses(node).any(|replica| {
            let mut leaders = all_statuses().filter(|status| status.is_leader);
            leaders.any(|leader| leader.region.peer_by_id(replica.peer.peer_id()).is_some())
        });
        let is_healthy = self.scheduler.health_inputs(self.now).evaluate().healthy;
        ensure(!has_replicas || !is_healthy, HEALTH_IS_TRUE, description)
    }

    /// Checks that no operation in progress has taken longer than [`LATENCY_MAX`].
    fn check_latencies(&self) -> Result<(), InvariantViolation> {
        let run = self.long_fault.as_ref().expect("the run has a long fault");
        for (client, operation) in run.operations.iter().enumerate() {
            let Some(operation) = operation.filter(|operation| operation.began >= run.detected_at)
            else {
                continue;
            };

            let latency = self.now - operation.began - operation.excused_until(self.now);
            ensure(latency <= LATENCY_MAX, LATENCY_BOUNDED, || {
                let cluster = self.describe_cluster();
                format!(
                    "client {client} has waited for {latency} us: {operation:?}; {}\n{cluster}",
                    self.describe_long_fault(&run.fault)
                )
            })?;
        }
        Ok(())
    }

    /// Checks the sizes of the entry caches and raft logs on the stores that the fault does not affect.
    fn check_budgets(&self, fault: &LongFault) -> Result<(), InvariantViolation> {
        let config = &self.config;
        // Regions evict one at a time, and entries that are not yet persisted and applied must stay.
        let caches_max = 4 * config.entry_caches_size_max.bytes();
        // Logs are truncated only periodically, and entries that an unfinished snapshot needs stay.
        let log_max = 2 * config.log_gc_size_max.bytes();

        for node in self.nodes.iter().filter(|node| !fault.affects(node.number, RequestPath::Write))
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
                ensure(bytes <= log_max, LOGS_BOUNDED, || {
                    format!("{}: the log of region {region} has {bytes} bytes", node.id)
                })?;
            }
        }
        Ok(())
    }
}

impl TimedOperation {
    /// Returns the total time lost at the faulty store, including that of the current attempt.
    fn excused_until(&self, now: Moment) -> Moment {
        if self.is_last_attempt_excused {
            self.excused + (now - self.last_attempt_at)
        } else {
            self.excused
        }
    }
}
