//! Runs with a single fault that lasts for minutes, in some seeds for an hour. Nothing else fails.
//!
//! 1. At first regions are split and moved as in other runs. Then the operator stops, and a fault begins that lasts
//!    until the end of the dangerous phase (`LastingFault`).
//! 2. In most seeds clients write long values. Limits are those of production, or an eighth so that they are reached
//!    soon: logs are truncated to save disk space, and a store that was away catches up by snapshots.
//! 3. Once the other stores have had time to notice, every client operation must finish soon, not counting time lost at
//!    the faulty store. Logs and caches must stay within their budgets.
//!
//! What it does not do: a store whose disk hangs does not exit here, as it would in production (`hang-ticks-max`).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use skerry_base::config::ByteSize;
use skerry_base::random::Rng;
use skerry_proto::metapb::{DiskUsage, Peer};
use skerry_raftstore::config::{RaftConfig, RawBoundaries};

use super::Settings;
use super::clients::{Request, Way};
use super::faults::Part;
use super::invariants::{Broken, CACHES_BOUNDED, LOGS_BOUNDED, SERVED_SOON, hold};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// When the operator stops, and when the fault begins at the earliest and at the latest.
const CALM_FROM: Moment = 25 * SECOND;
const WRONG_FROM: Moment = 30 * SECOND;
const WRONG_BY: Moment = 45 * SECOND;

/// How long the other stores may take to notice the fault.
const NOTICED: Moment = 12 * SECOND;

/// The same after a quick restart of a store.
const NOTICED_RESTART: Moment = 5 * SECOND;

/// How long all stores are cut from each other: well over the minute that the verdict on health may take.
const ALL_CUT: Moment = 90 * SECOND;

/// How long an operation may take then.
const SOON: Moment = 2 * SECOND;

/// The interval between checks, and the number of checks between restarts while the scheduler is away.
const LOOK: Moment = SECOND;
const RESTARTS: u64 = 12;

/// One in this many seeds runs for an hour, and one in this many uses production limits.
const HOUR_SEEDS: u64 = 25;
const FULL_SIZE_SEEDS: u64 = 8;

/// The fault. Stores are identified by number.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LastingFault {
    /// A store is away.
    StoreAway(usize),
    /// A store's raft log writes hang.
    DiskHangs(usize),
    /// A store's disk is full or exhausted.
    DiskFull(usize, DiskUsage),
    /// Two stores do not hear each other, though all others hear both.
    ConnectionBroken(usize, usize),
    /// No store hears another for [`ALL_CUT`], though all reach the scheduler.
    AllCut,
    /// The scheduler is away, and stores restart, one after the other.
    SchedulerAway,
}

impl LastingFault {
    fn new(settings: &Settings) -> LastingFault {
        let Settings { seed, stores, full_disks, .. } = *settings;
        let mut rng = Rng::for_purpose(seed, "lasting");
        let store = rng.index(stores);
        match seed % 4 {
            0 | 2 if full_disks => LastingFault::DiskFull(store, DiskUsage::Full),
            _ if full_disks => LastingFault::DiskFull(store, DiskUsage::Exhausted),
            0 => LastingFault::StoreAway(store),
            1 => LastingFault::DiskHangs(store),
            2 if seed % 8 == 6 => LastingFault::AllCut,
            2 => LastingFault::ConnectionBroken(store, (store + 1) % stores),
            _ => LastingFault::SchedulerAway,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            LastingFault::StoreAway(_) => "lasting: store away",
            LastingFault::DiskHangs(_) => "lasting: disk hangs",
            LastingFault::DiskFull(_, DiskUsage::Exhausted) => "lasting: disk exhausted",
            LastingFault::DiskFull(..) => "lasting: disk full",
            LastingFault::ConnectionBroken(..) => "lasting: connection broken",
            LastingFault::AllCut => "lasting: all stores cut",
            LastingFault::SchedulerAway => "lasting: scheduler away",
        }
    }

    /// Whether the fault is expected to delay a request to this store.
    fn touches(&self, node: usize, way: Way) -> bool {
        match self {
            LastingFault::StoreAway(away) | LastingFault::DiskHangs(away) => node == *away,
            // A follower that does not hear its leader cannot know what it may read.
            LastingFault::ConnectionBroken(one, other) => {
                way == Way::Replica && [*one, *other].contains(&node)
            }
            LastingFault::DiskFull(..) | LastingFault::AllCut | LastingFault::SchedulerAway => {
                false
            }
        }
    }
}

/// An operation of a client that is under way.
#[derive(Clone, Copy, Debug)]
struct Wait {
    began: Moment,
    /// Time lost at the faulty store.
    excused: Moment,
    /// When the last attempt was sent, and whether its wait is excused.
    asked: (Moment, bool),
    /// Whether it has tried the faulty store as leader. That is excused only once: leadership must have moved by now.
    was_led_there: bool,
}

pub(super) struct Lasting {
    wrong: LastingFault,
    /// Operations that begin after this must finish soon.
    noticed_at: Moment,
    waits: Vec<Option<Wait>>,
    looks: u64,
}

impl Lasting {
    pub(super) fn new(settings: &Settings, clients: usize) -> Lasting {
        let wrong = LastingFault::new(settings);
        let noticed_at =
            WRONG_FROM + NOTICED + if wrong == LastingFault::AllCut { ALL_CUT } else { 0 };
        Lasting { wrong, noticed_at, waits: vec![None; clients], looks: 0 }
    }
}

/// Returns the length of a seed's dangerous phase.
pub fn dangerous(seed: u64) -> Moment {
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
    pub(super) fn is_restless(&self) -> bool {
        self.is_dangerous && (self.lasting.is_none() || self.now < CALM_FROM)
    }

    /// Schedules the start of the fault.
    pub(super) fn begin_to_last(&mut self) {
        self.queue.plan(WRONG_FROM, Event::Last);
    }

    /// Runs once a second: starts the fault the first time, and checks latencies and budgets.
    pub(super) fn last(&mut self) -> Result<(), Broken> {
        let Some(lasting) = self.lasting.as_mut().filter(|_| self.is_dangerous) else {
            return Ok(());
        };
        self.queue.plan(self.now + LOOK, Event::Last);
        if lasting.looks == 0 && self.now < WRONG_BY {
            // The operator's last step may have left a region with two voters, which survives no fault.
            let voters = |peers: &[Peer]| peers.iter().filter(|peer| !peer.is_learner()).count();
            if self.scheduler.regions().iter().any(|record| voters(&record.region.peers) < 3) {
                lasting.noticed_at += LOOK;
                return Ok(());
            }
        }
        lasting.looks += 1;
        let (looks, wrong) = (lasting.looks, lasting.wrong.clone());
        if let LastingFault::DiskFull(node, _) = wrong
            && self.now >= lasting.noticed_at
        {
            self.full_store_lags(node)?;
        }
        if looks == 1 {
            self.go_wrong(&wrong);
        }
        if wrong == LastingFault::SchedulerAway && looks.is_multiple_of(RESTARTS) {
            self.restart_one((looks / RESTARTS) as usize % self.nodes.len());
        }
        self.all_are_served()?;
        // The check reads every log in full. In hour-long runs logs are long and grow slowly, so check less often.
        let is_due = !self.settings.seed.is_multiple_of(HOUR_SEEDS) || looks.is_multiple_of(20);
        if is_due { self.budgets_are_kept(&wrong) } else { Ok(()) }
    }

    fn go_wrong(&mut self, wrong: &LastingFault) {
        self.trace.count(wrong.name());
        self.trace.tell(self.now, "!", || format!("{wrong:?} from now on"));
        let end = self.settings.dangerous;
        match *wrong {
            LastingFault::StoreAway(node) => {
                self.nodes[node].kill();
                self.invariants.stopped(node);
            }
            LastingFault::DiskHangs(node) => drop(self.stall(node, Part::LogWriter, end)),
            LastingFault::DiskFull(node, usage) => self.nodes[node].set_disk_usage(usage),
            LastingFault::ConnectionBroken(one, other) => {
                self.network.close(one, other);
                self.network.close(other, one);
            }
            LastingFault::AllCut => {
                let all = Vec::from_iter(0..self.nodes.len());
                for from in &all {
                    all.iter().for_each(|to| self.network.close(*from, *to));
                }
                self.queue.plan(self.now + ALL_CUT, Event::Reunite);
            }
            LastingFault::SchedulerAway => self.scheduler.leave_until(end),
        }
    }

    /// Kills a store and restarts it soon.
    fn restart_one(&mut self, node: usize) {
        let back = self.now + self.rng.between(100 * MILLISECOND, SECOND);
        self.kill_until(node, back);
        let lasting = self.lasting.as_mut().expect("the caller has looked");
        lasting.noticed_at = back + NOTICED_RESTART;
    }

    /// Records a client's attempt.
    pub(super) fn client_asks(&mut self, request: &Request) {
        let node = self.node_of(request.store.get()).expect("all stores are known");
        let Some(lasting) = &mut self.lasting else { return };
        let (now, is_touched) = (self.now, lasting.wrong.touches(node, request.way));
        let first = Wait { began: now, excused: 0, asked: (now, false), was_led_there: false };
        let wait = lasting.waits[request.client].get_or_insert(first);
        wait.excused = wait.excused_until(now);
        wait.asked = (now, is_touched && !wait.was_led_there);
        wait.was_led_there |= is_touched && request.way != Way::Replica;
    }

    /// Stops timing a client's operation if it has finished.
    pub(super) fn client_goes_on(&mut self, client: usize) {
        if let Some(lasting) = &mut self.lasting
            && self.clients[client].is_idle()
        {
            lasting.waits[client] = None;
        }
    }

    fn all_are_served(&self) -> Result<(), Broken> {
        let lasting = self.lasting.as_ref().expect("the caller has looked");
        for (client, wait) in lasting.waits.iter().enumerate() {
            let Some(wait) = wait.filter(|wait| wait.began >= lasting.noticed_at) else { continue };
            let lasts = self.now - wait.began - wait.excused_until(self.now);
            hold(lasts <= SOON, SERVED_SOON, || {
                let cluster = self.describe_cluster();
                format!(
                    "client {client} waits for {lasts} us: {wait:?}; {:?}\n{cluster}",
                    lasting.wrong
                )
            })?;
        }
        Ok(())
    }

    fn budgets_are_kept(&self, wrong: &LastingFault) -> Result<(), Broken> {
        let config = &self.config;
        // Regions evict one at a time, and entries that are not yet persisted and applied must stay.
        let caches_max = 4 * config.entry_caches_size_max.bytes();
        // Logs are truncated only periodically, and entries that an unfinished snapshot needs stay.
        let log_max = 2 * config.log_gc_size_max.bytes();
        for node in self.nodes.iter().filter(|node| !wrong.touches(node.number, Way::Write)) {
            let Some(store) = &node.store else { continue };
            let cached = store.handle().counters().cached_bytes.load(Ordering::Relaxed);
            hold(cached <= caches_max, CACHES_BOUNDED, || format!("{}: {cached} bytes", node.id))?;
            let regions: BTreeSet<u64> =
                self.invariants.shown(node.number).map(|status| status.region.id).collect();
            for region in regions {
                let bytes = node.disk().log_bytes(region);
                let told = || format!("{}: {bytes} bytes of region {region}", node.id);
                hold(bytes <= log_max, LOGS_BOUNDED, told)?;
            }
        }
        Ok(())
    }
}

impl Wait {
    fn excused_until(&self, now: Moment) -> Moment {
        let (asked, is_touched) = self.asked;
        self.excused + if is_touched { now - asked } else { 0 }
    }
}
