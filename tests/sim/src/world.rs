//! The simulated world: stores, network, clients, scheduler and faults, moved from one event to the next.
//!
//! A run has three phases. In the *dangerous* phase faults come and go. Then everything heals, and each client must
//! soon finish a few operations. Then clients stop, and all replicas must converge (`super::settle`). Finally the
//! clients' history is checked.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::{Arc, Mutex};

use skerry_base::config::ByteSize;
use skerry_base::random::Rng;
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::{RaftConfig, RawBoundaries};
use skerry_raftstore::message::effects::{RegionReport, SplitAsk};
use skerry_raftstore::store::bootstrap;

use super::clients::{Answer, Client, Next, PATIENCE, Profile};
use super::etcd::{EtcdEvent, Tenants};
use super::faults::Plan;
use super::full_disks::FullDisks;
use super::health::Health;
use super::invariants::{Broken, Invariants};
use super::lasting::{self, Lasting};
use super::network::Network;
use super::node::Node;
use super::plots::Held;
use super::queue::{Event, Queue};
use super::scheduler::{Healing, Scheduler, Step};
use super::script::{Desk, ScriptResponse, Ticket};
use super::trace::{MILLISECOND, Moment, SECOND, Trace};
use super::transactions::Transactions;
use super::{Failure, Settings, Summary};
use crate::checker::History;

/// The number of events between checks of all disks.
const SWEEP_EVENTS: u64 = 1_000;
/// The approximate size of a client's key and value.
const PAIR_BYTES: u64 = 16;

/// A store's response, waiting to be delivered.
pub(super) enum Letter {
    /// To a client.
    Client { client: usize, attempt: u64, region: u64, is_replica_read: bool, answer: Answer },
    /// To a script.
    Script { ticket: Ticket, region: u64, told: ScriptResponse },
    /// To the operator: how a step ended.
    Operator(&'static str),
}

/// Responses waiting to be delivered. Shared with the stores' reply callbacks.
pub(super) type Letters = Arc<Mutex<Vec<Letter>>>;

pub struct World {
    pub(super) settings: Settings,
    pub(super) now: Moment,
    pub(super) queue: Queue,
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    pub(super) scheduler: Scheduler,
    pub(super) clients: Vec<Client>,
    pub(super) history: History,
    pub(super) invariants: Invariants,
    pub(super) health: Health,
    pub(super) trace: Trace,
    pub(super) plan: Plan,
    pub(super) rng: Rng,
    pub(super) letters: Letters,
    pub(super) desk: Desk,
    pub(super) config: RaftConfig,
    /// The number of events so far. Also the history's logical clock, on which no two events coincide.
    pub(super) steps: u64,
    /// Whether faults are injected and the operator makes random changes.
    pub(super) is_dangerous: bool,
    /// When a fault last began or ended.
    pub(super) troubled_at: Moment,
    /// The time and store of the last disk write.
    pub(super) written_at: (Moment, StoreId),
    /// Messages that replicas have sent since the counter was reset.
    pub(super) said: u64,
    /// Whether clients begin operations.
    pub(super) is_busy: bool,
    /// How many voters each region must end up with; `None` if a script decides.
    pub(super) voters_wanted: Option<usize>,
    /// Until when clients begin only reads.
    pub(super) quiet_until: Moment,
    /// The link on which a plot delays messages.
    pub(super) held: Option<Held>,
    /// The long-lasting fault, in runs that have one.
    pub(super) lasting: Option<Lasting>,
    pub(super) full_disks: FullDisks,
    /// The merges that a plot has seen a store get ready for: its number, the region and the version.
    pub(super) ambushed: BTreeSet<(usize, u64, u64)>,
    /// The store that is waiting to be released from corrupted replicas.
    pub(super) healing: Option<Healing>,
    /// Clients of transactions, in runs that have them.
    pub(super) transactions: Option<Transactions>,
    /// etcd's tenants, likewise.
    pub(super) tenants: Option<Tenants>,
}

impl World {
    /// The world of a seed, before anything has happened.
    pub fn new(settings: Settings) -> World {
        let seed = settings.seed;
        let config = if settings.lasting { lasting::config(seed) } else { config(seed) };
        let mut world = World::of(settings, 1, config);
        world.is_dangerous = true;
        world.is_busy = true;
        world.plan_beginning();
        world
    }

    /// A world with no scheduled events, and the first region on the first `replicas` stores.
    pub(super) fn of(settings: Settings, replicas: usize, config: RaftConfig) -> World {
        let seed = settings.seed;
        // A run must be the same on every machine.
        let mut config = config.for_cores(4);
        if !settings.merges {
            config.measure_bytes_per_second = ByteSize(0);
        } else if !settings.recovers && !seed.is_multiple_of(3) {
            // With so short a log, a store that misses a merge gets it as a snapshot.
            (config.log_gc_ticks, config.log_gc_threshold, config.log_gc_count_max) = (2, 4, 8);
        }
        if settings.etcd {
            // A tenant's snapshot is then built and installed in many steps.
            config.snapshot_table_size = ByteSize(1_000);
        }
        let (scheduler, region) = Scheduler::new(&settings, replicas);
        let ids = scheduler.stores().iter().enumerate();
        let mut nodes: Vec<Node> = ids.map(|(number, id)| Node::new(number, *id)).collect();
        let transactions = settings.transactions.then(|| {
            nodes.iter_mut().for_each(|node| node.serve_transactions(&settings));
            Transactions::new(settings.clients, settings.stores, seed)
        });
        let clients = if settings.transactions { 0 } else { settings.clients };
        let profile = match settings.lasting {
            true => Profile::of_long_seed(seed),
            false => Profile::of_seed(seed),
        };
        let lasting = settings.lasting.then(|| Lasting::new(&settings, clients));
        for node in &nodes[..replicas] {
            let disk = node.disk();
            bootstrap::bootstrap(&*disk.engine(), &*disk.log(), &region)
                .expect("an empty disk takes the first region");
        }
        World {
            now: 0,
            queue: Queue::default(),
            network: Network::new(settings.stores, seed),
            clients: (0..clients).map(|number| Client::new(number, profile, seed)).collect(),
            history: History::default(),
            invariants: Invariants::new(settings.stores),
            health: Health::default(),
            trace: Trace::new(settings.tells),
            plan: Plan::new(settings.stores, seed),
            rng: Rng::for_purpose(seed, "world"),
            letters: Letters::default(),
            desk: Desk::default(),
            tenants: settings.etcd.then(|| Tenants::new(seed, &config)),
            config,
            steps: 0,
            is_dangerous: false,
            troubled_at: 0,
            written_at: (0, StoreId::default()),
            said: 0,
            is_busy: false,
            voters_wanted: Some(3),
            quiet_until: 0,
            held: None,
            ambushed: BTreeSet::new(),
            healing: None,
            lasting,
            full_disks: FullDisks::of_seed(seed),
            transactions,
            nodes,
            scheduler,
            settings,
        }
    }

    fn plan_beginning(&mut self) {
        for node in 0..self.nodes.len() {
            self.queue.plan(0, Event::Start { node });
        }
        for client in 0..self.clients.len() {
            let at = self.rng.between(SECOND, 2 * SECOND);
            self.queue.plan(at, Event::Ask { client });
        }
        self.queue.plan(SECOND, Event::Operate);
        self.queue.plan(SECOND / 2, Event::Beat);
        self.queue.plan(SECOND, Event::Judge);
        if self.settings.governed {
            self.begin_to_govern();
        }
        if self.settings.transactions {
            self.begin_transactions();
        }
        if self.settings.etcd {
            self.plan_etcd_event(SECOND, EtcdEvent::Disturb);
        }
        if self.settings.lasting {
            return self.begin_to_last();
        }
        // Long enough for the first region to have three replicas.
        self.queue.plan(5 * SECOND, Event::Fault);
        if self.settings.full_disks {
            self.queue.plan(5 * SECOND, Event::DiskUsage);
        }
    }

    /// Runs all phases and checks the history.
    pub fn run(mut self) -> Result<Summary, Failure> {
        let outcome = self.live();
        outcome.map_err(|broken| self.failure(&broken))?;
        self.summary()
    }

    /// A failure at this moment.
    pub(super) fn failure(&self, what: &dyn Display) -> Failure {
        Failure { seed: self.settings.seed, at: self.now, what: what.to_string() }
    }

    /// Checks the history and returns the run's statistics.
    pub(super) fn summary(&self) -> Result<Summary, Failure> {
        let checked = self.history.check().map_err(|violation| self.failure(&violation))?;
        let isolated = self.transactions.as_ref().map(Transactions::check).transpose();
        let isolated = isolated.map_err(|broken| self.failure(&broken))?;
        let faults = self.trace.counts().iter().filter(|(name, _)| name.starts_with("fault"));
        Ok(Summary {
            seed: self.settings.seed,
            simulated: self.now,
            steps: self.steps,
            trace: self.trace.value(),
            faults: faults.map(|(_, count)| count).sum(),
            counts: self.trace.counts().clone(),
            checked,
            isolated: isolated.unwrap_or_default(),
        })
    }

    fn live(&mut self) -> Result<(), Broken> {
        self.run_until(self.settings.dangerous)?;
        match self.settings.recovers {
            true => self.lose_majority_and_recover()?,
            false => self.heal()?,
        }
        self.must_progress()?;
        if self.settings.zones {
            self.must_survive_zone_loss()?;
        }
        self.transactions_must_end()?;
        self.tenants_must_settle()?;
        self.must_agree()?;
        match self.settings.watches {
            true => self.watches_must_settle()?,
            false => self.must_rest()?,
        }
        self.read_everything();
        Ok(())
    }

    /// Handles all events scheduled before `end`.
    pub(super) fn run_until(&mut self, end: Moment) -> Result<(), Broken> {
        while let Some((at, event)) = self.queue.next(end) {
            assert!(at >= self.now, "time goes back");
            self.now = at;
            self.steps += 1;
            self.happen(event)?;
            if self.steps.is_multiple_of(SWEEP_EVENTS) {
                self.invariants.sweep(&self.nodes)?;
                self.invariants.sleepers_notice(&self.nodes, self.now)?;
            }
        }
        self.now = end;
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), Broken> {
        match event {
            Event::Tick { node, life } => self.tick(node, life),
            Event::Turn { node, life, actor } => self.turn(node, life, actor),
            Event::Deliver { node, message } => self.deliver(node, message),
            Event::DeliverSnapshot { from, life, node, message } => {
                self.deliver_snapshot((from, life), node, message)
            }
            Event::Request(request) => self.request(*request),
            Event::Step(step) => self.take_step(*step),
            Event::ScriptRequest(scripted, ticket) => self.run_script_request(*scripted, ticket),
            Event::Start { node } => self.start(node),
            Event::Answer { client, attempt, region, answer } => {
                self.answer(client, attempt, region, &answer);
                Ok(())
            }
            Event::Ask { client } => {
                self.ask(client);
                Ok(())
            }
            Event::GiveUp { client, attempt } => {
                self.give_up(client, attempt);
                Ok(())
            }
            Event::Report(report) => self.report(*report),
            Event::Beat => self.beat(),
            Event::Judge => self.judge(),
            Event::Govern => self.govern(),
            Event::SplitAsk(ask) => {
                self.split_ask(&ask);
                Ok(())
            }
            Event::Operate => {
                self.operate();
                Ok(())
            }
            Event::Fault => self.fault(),
            Event::Last => self.last(),
            Event::DiskUsage => self.change_disk_usage(),
            Event::Over(fault) => self.fault_is_over(fault),
            Event::Betray { leader, voter, back } => {
                self.betray(leader, voter, back);
                Ok(())
            }
            Event::Silence { speakers, listeners } => {
                self.silence(&speakers, &listeners);
                Ok(())
            }
            Event::Cut { region } => {
                self.cut_region(region);
                Ok(())
            }
            Event::Reunite => {
                self.network.heal();
                Ok(())
            }
            Event::Transactions(happening) => self.happens(*happening),
            Event::Etcd(event) => self.etcd_happens(*event),
        }
    }

    // ---- Clients ------------------------------------------------------------------------------------

    fn ask(&mut self, client: usize) {
        if !self.is_busy {
            return;
        }
        let scheduler = &self.scheduler;
        let look_up = |key: &[u8]| scheduler.look_up(key);
        let only_reads = self.now < self.quiet_until;
        let asking = &mut self.clients[client];
        let request = asking.ask(&mut self.history, self.steps, only_reads, look_up);
        match request {
            Some(request) => {
                self.client_asks(&request);
                let attempt = request.attempt;
                let arrives = self.now + self.rng.between(100, MILLISECOND);
                self.queue.plan(arrives, Event::Request(Box::new(request)));
                self.queue.plan(self.now + PATIENCE, Event::GiveUp { client, attempt });
            }
            None => self.queue.plan(self.now + 50 * MILLISECOND, Event::Ask { client }),
        }
    }

    fn answer(&mut self, client: usize, attempt: u64, region: u64, answer: &Answer) {
        if self.clients[client].attempt() != attempt {
            return;
        }
        let mixed = match answer {
            Answer::Written { index, .. } => *index,
            Answer::Found(found) => {
                self.trace.mix_bytes(found.as_deref().unwrap_or_default());
                1
            }
            Answer::Refused(_) => 2,
            Answer::Unknown => 3,
        };
        self.trace.mix(self.now, 2, mixed);
        let steps = self.steps;
        self.trace.tell(self.now, format_args!("c{client}"), || {
            format!("at {steps} hears from r{region}: {answer:?}")
        });
        let region = region.into();
        let next = self.clients[client].hear(&mut self.history, self.steps, region, answer);
        self.next_of(client, next);
    }

    fn give_up(&mut self, client: usize, attempt: u64) {
        if self.clients[client].attempt() == attempt {
            self.trace.count("client gives up");
            let next = self.clients[client].give_up(&mut self.history, self.steps);
            self.next_of(client, next);
        }
    }

    fn next_of(&mut self, client: usize, next: Next) {
        self.client_goes_on(client);
        if let Next::After(pause) = next {
            self.queue.plan(self.now + pause, Event::Ask { client });
        }
    }

    // ---- The operator -------------------------------------------------------------------------------

    fn operate(&mut self) {
        let pause = self.rng.between(100 * MILLISECOND, 700 * MILLISECOND);
        self.queue.plan(self.now + pause, Event::Operate);
        if self.scheduler.is_away(self.now) {
            return;
        }
        if let Some(step) = self.scheduler.next_step(self.is_restless(), self.now) {
            self.plan_step(step);
        }
    }

    /// Delivers a region report, and sends the scheduler's next step to the leader.
    fn report(&mut self, report: RegionReport) -> Result<(), Broken> {
        if self.scheduler.is_away(self.now) {
            return Ok(());
        }
        let region = report.region.region_id();
        self.scheduler.report(report, self.now);
        // A script places replicas itself.
        let is_ruled = self.settings.governed || !self.is_restless();
        if is_ruled
            && self.voters_wanted.is_some()
            && let Some(step) = self.scheduler.rule(region, self.now)
        {
            self.trace.count("step by the rule");
            self.plan_step(step);
        }
        self.scheduler.overseer.verdict()
    }

    /// Handles a store's request to split a region that has grown.
    fn split_ask(&mut self, ask: &SplitAsk) {
        if let Some(step) = self.scheduler.allow_split(ask) {
            self.trace.count("split asked for by a store");
            self.plan_step(step);
        }
    }

    pub(super) fn plan_step(&mut self, step: Step) {
        let arrives = self.now + self.rng.between(100, 2 * MILLISECOND);
        self.queue.plan(arrives, Event::Step(Box::new(step)));
    }

    /// Returns the number of the node with this store id.
    pub(super) fn node_of(&self, store: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.id.get() == store)
    }

    /// The regions as their leaders show them, in the order of their keys.
    pub(super) fn led_regions(&self) -> Vec<Arc<Region>> {
        let shown = (0..self.nodes.len()).flat_map(|number| self.invariants.shown(number));
        let mut led: Vec<_> =
            shown.filter(|status| status.is_leader).map(|status| status.region.clone()).collect();
        led.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        led
    }
}

/// Settings that make rare events frequent: short logs, short timeouts, small caches and batches.
fn config(seed: u64) -> RaftConfig {
    let mut rng = Rng::for_purpose(seed, "config");
    let mut size = |small: u64, usual: ByteSize| match rng.percent(50) {
        true => ByteSize(rng.between(1, small)),
        false => usual,
    };
    let usual = RaftConfig::default();
    let message_size_max = size(2_000, usual.message_size_max);
    let apply_size_max = size(2_000, usual.apply_size_max);
    let entry_cache_size = size(1_000, usual.entry_cache_size);
    let split_check_size = size(4_000, usual.split_check_size);
    let config = RaftConfig {
        workers: rng.between(1, 3) as usize,
        apply_workers: rng.between(1, 2) as usize,
        batch_messages_max: rng.between(1, 64) as usize,
        message_size_max,
        inflight_messages_max: rng.between(1, 64) as usize,
        apply_size_max,
        entry_cache_size,
        log_gc_ticks: rng.between(5, 20),
        log_gc_threshold: rng.between(5, 40),
        log_gc_count_max: rng.between(60, 200),
        split_check_size,
        region_keys_max: rng.between(2, 12),
        right_derive: rng.percent(50),
        read_wait_ticks: rng.between(10, 40),
        stale_peer_ticks: 40,
        report_ticks: 20,
        // Clients seldom leave a region alone for longer.
        hibernate_after_ticks: rng.between(1, 4),
        snapshot_collect_ticks: rng.between(5, 30),
        snapshot_keep_ticks: rng.between(10, 60),
        // Regions are split at plain letters here.
        raw_boundaries: RawBoundaries::Allow,
        ..usual
    };
    // Scale the split sizes to the clients' tiny pairs.
    let keys = config.region_keys_max;
    RaftConfig {
        split_keys: keys.div_ceil(2),
        split_size: ByteSize(keys.div_ceil(2) * PAIR_BYTES),
        region_size_max: ByteSize(keys * PAIR_BYTES),
        ingest_size_min: if rng.percent(25) {
            ByteSize(rng.between(1, 60))
        } else {
            config.ingest_size_min
        },
        ..config
    }
}
