//! Runs in which one thing goes wrong and stays wrong: for minutes, in some seeds for an hour. Nothing else fails.
//!
//! 1. At first regions are cut and moved as in other runs. Then the operator comes to rest, and something happens that
//!    does not end before the dangerous time does ([`Wrong`]).
//! 2. In most seeds clients write long values, and limits are those of production, or an eighth of each so that they
//!    are reached soon: logs are cut for the sake of the disk, and what was away is fed by snapshots.
//! 3. Once others have had time to notice, each operation of a client must end soon, but for the time that its client
//!    has lost with the store that is away. Logs and caches must stay within their budgets.
//!
//! What it does not do: the process of a store whose disk hangs does not end here, as it would (`hang-ticks-max`).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use skerry_raftstore::config::{ByteSize, RaftConfig};

use super::chance::Chance;
use super::clients::{Request, Way};
use super::faults::Part;
use super::invariants::{Broken, CACHES_BOUNDED, LOGS_BOUNDED, SERVED_SOON, hold};
use super::queue::Event;
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;

/// When the operator comes to rest, and when something goes wrong.
const CALM_FROM: Moment = 25 * SECOND;
const WRONG_FROM: Moment = 30 * SECOND;

/// How long others may take until they have noticed it.
const NOTICED: Moment = 12 * SECOND;

/// The same after a store that comes back at once was stopped.
const NOTICED_RESTART: Moment = 5 * SECOND;

/// How long an operation may take then.
const SOON: Moment = 2 * SECOND;

/// Between two looks, and between two restarts while the scheduler is away.
const LOOK: Moment = SECOND;
const RESTARTS: u64 = 12;

/// In one of so many seeds it lasts for an hour, and in one of so many limits are those of production.
const HOUR_SEEDS: u64 = 25;
const FULL_SIZE_SEEDS: u64 = 8;

/// What is wrong. Stores are named by number.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Wrong {
    /// A store is away.
    StoreAway(usize),
    /// The raft log of a store takes nothing.
    DiskHangs(usize),
    /// Two stores do not hear each other, though all others hear both.
    LineBroken(usize, usize),
    /// The scheduler is away, and stores restart, one after the other.
    SchedulerAway,
}

impl Wrong {
    fn of_seed(seed: u64, stores: usize) -> Wrong {
        let mut chance = Chance::new(seed, "lasting");
        let store = chance.place(stores);
        match seed % 4 {
            0 => Wrong::StoreAway(store),
            1 => Wrong::DiskHangs(store),
            2 => Wrong::LineBroken(store, (store + 1) % stores),
            _ => Wrong::SchedulerAway,
        }
    }

    fn name(&self) -> &'static str {
        match self {
            Wrong::StoreAway(_) => "lasting: store away",
            Wrong::DiskHangs(_) => "lasting: disk hangs",
            Wrong::LineBroken(..) => "lasting: line broken",
            Wrong::SchedulerAway => "lasting: scheduler away",
        }
    }

    /// Whether a request goes where it must be expected to wait.
    fn touches(&self, node: usize, way: Way) -> bool {
        match self {
            Wrong::StoreAway(away) | Wrong::DiskHangs(away) => node == *away,
            // A follower that does not hear its leader cannot know what it may read.
            Wrong::LineBroken(one, other) => way == Way::Replica && [*one, *other].contains(&node),
            Wrong::SchedulerAway => false,
        }
    }
}

/// An operation of a client that is under way.
#[derive(Clone, Copy, Debug)]
struct Wait {
    began: Moment,
    /// Time that was lost where something is wrong.
    excused: Moment,
    /// Its last attempt: when, and whether it went there and may wait for that.
    asked: (Moment, bool),
    /// It has looked for a leader there. One that still leads there when others must have noticed is no excuse.
    was_led_there: bool,
}

/// See the module.
pub(super) struct Lasting {
    wrong: Wrong,
    /// Operations that have begun later must end soon.
    noticed_at: Moment,
    waits: Vec<Option<Wait>>,
    looks: u64,
}

impl Lasting {
    /// What is going to happen in the run of a seed.
    pub(super) fn of_seed(seed: u64, stores: usize, clients: usize) -> Lasting {
        let wrong = Wrong::of_seed(seed, stores);
        let noticed_at = WRONG_FROM + NOTICED;
        Lasting { wrong, noticed_at, waits: vec![None; clients], looks: 0 }
    }
}

/// How long the run of a seed is dangerous.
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
    /// Whether the operator is restless and things go wrong one after the other.
    pub(super) fn is_restless(&self) -> bool {
        self.is_dangerous && (self.lasting.is_none() || self.now < CALM_FROM)
    }

    /// Something begins to be wrong, soon.
    pub(super) fn begin_to_last(&mut self) {
        self.queue.plan(WRONG_FROM, Event::Last);
    }

    /// Another second of it.
    pub(super) fn last(&mut self) -> Result<(), Broken> {
        let Some(lasting) = self.lasting.as_mut().filter(|_| self.is_dangerous) else {
            return Ok(());
        };
        lasting.looks += 1;
        let (looks, wrong) = (lasting.looks, lasting.wrong.clone());
        self.queue.plan(self.now + LOOK, Event::Last);
        if looks == 1 {
            self.go_wrong(&wrong);
        }
        if wrong == Wrong::SchedulerAway && looks.is_multiple_of(RESTARTS) {
            self.restart_one((looks / RESTARTS) as usize % self.nodes.len());
        }
        self.all_are_served()?;
        // It reads all logs whole. Those of an hour are long, and grow slowly.
        let is_due = !self.settings.seed.is_multiple_of(HOUR_SEEDS) || looks.is_multiple_of(20);
        if is_due { self.budgets_are_kept(&wrong) } else { Ok(()) }
    }

    fn go_wrong(&mut self, wrong: &Wrong) {
        self.trace.count(wrong.name());
        self.trace.tell(self.now, "!", || format!("{wrong:?} from now on"));
        let end = self.settings.dangerous;
        match *wrong {
            Wrong::StoreAway(node) => {
                self.nodes[node].kill();
                self.invariants.stopped(node);
            }
            Wrong::DiskHangs(node) => drop(self.stall(node, Part::LogWriter, end)),
            Wrong::LineBroken(one, other) => {
                self.network.close(one, other);
                self.network.close(other, one);
            }
            Wrong::SchedulerAway => self.scheduler.leave_until(end),
        }
    }

    /// A store ends and comes back soon.
    fn restart_one(&mut self, node: usize) {
        let back = self.now + self.chance.between(100 * MILLISECOND, SECOND);
        self.kill_until(node, back);
        let lasting = self.lasting.as_mut().expect("the caller has looked");
        lasting.noticed_at = back + NOTICED_RESTART;
    }

    /// A client asks.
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

    /// A client has heard something, or waits no longer.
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
                let picture = self.picture();
                format!(
                    "client {client} waits for {lasts} us: {wait:?}; {:?}\n{picture}",
                    lasting.wrong
                )
            })?;
        }
        Ok(())
    }

    fn budgets_are_kept(&self, wrong: &Wrong) -> Result<(), Broken> {
        let config = &self.config;
        // One region after the other gives up what it keeps, and what is on its way to disk and data has to stay.
        let caches_max = 4 * config.entry_caches_size_max.bytes();
        // It is looked at from time to time, and what an unfinished snapshot needs stays.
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
