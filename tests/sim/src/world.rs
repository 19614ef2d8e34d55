//! The simulated world: stores, network, clients, scheduler and faults, moved from one event to the next.
//!
//! A run has three phases. In the *fault phase*, faults come and go. Then everything heals, and each client must
//! soon finish a few operations. Then clients stop, and all replicas must converge (`super::convergence`). Finally the
//! clients' history is checked.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_base::random::Rng;
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::{RaftConfig, RawBoundaries};
use skerry_raftstore::message::counts::MessageCounts;
use skerry_raftstore::message::effects::{AskSplit, RegionReport};
use skerry_raftstore::store::bootstrap;

use super::clients::{Client, ClientProfile, NextAction, REQUEST_TIMEOUT, StoreResponse};
use super::etcd::{EtcdEvent, Tenants};
use super::faults::FaultGenerator;
use super::full_disks::FullDisks;
use super::health::HealthChecker;
use super::invariants::{InvariantViolation, Invariants};
use super::long_faults::{self, LongFaultRun};
use super::message_filters::MessageFilters;
use super::network::Network;
use super::node::Node;
use super::queue::{Event, EventQueue};
use super::scheduler::{CorruptedStore, Scheduler, Step};
use super::script::{ScriptMailbox, ScriptRequestId, ScriptResponse};
use super::send_queues::SendQueues;
use super::targeted_faults::DelayedLink;
use super::trace::{MILLISECOND, Moment, SECOND, Trace};
use super::transactions::Transactions;
use super::{Failure, Settings, Summary};
use crate::checker::{Action, History};
use crate::timeline::hooks;

/// The number of events between checks of all disks.
const EVENTS_PER_DISK_CHECK: u64 = 1_000;
/// The approximate size of a client's key and value.
const PAIR_BYTES: u64 = 16;

/// A store's response, waiting to be delivered.
pub(super) enum PendingResponse {
    /// To a client.
    Client {
        client: usize,
        attempt: u64,
        region: u64,
        is_replica_read: bool,
        response: StoreResponse,
    },
    /// To a script.
    Script { request_id: ScriptRequestId, region: u64, response: ScriptResponse },
    /// To the operator. Holds the name of the counter for the step's outcome.
    Operator(&'static str),
}

/// Responses waiting to be delivered. Shared with the stores' reply callbacks.
pub(super) type ResponseOutbox = Arc<Mutex<Vec<PendingResponse>>>;

/// The whole state of a run. Each module of the simulator adds the methods that handle its events.
pub struct World {
    pub(super) settings: Settings,
    pub(super) now: Moment,
    pub(super) queue: EventQueue,
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    pub(super) filters: MessageFilters,
    pub(super) send_queues: SendQueues,
    pub(super) scheduler: Scheduler,
    pub(super) clients: Vec<Client>,
    pub(super) history: History,
    pub(super) invariants: Invariants,
    pub(super) health: HealthChecker,
    pub(super) trace: Trace,
    pub(super) fault_generator: FaultGenerator,
    pub(super) rng: Rng,
    pub(super) outbox: ResponseOutbox,
    pub(super) script_mailbox: ScriptMailbox,
    pub(super) config: RaftConfig,
    /// The number of events so far. Also the history's logical clock, on which no two events coincide.
    pub(super) steps: u64,
    /// Whether faults are injected and the operator makes random changes.
    pub(super) is_fault_phase: bool,
    /// When a fault last began or ended.
    pub(super) last_fault_at: Moment,
    /// The time and store of the last disk write.
    pub(super) last_write: (Moment, StoreId),
    /// Messages that replicas have sent since the counter was reset.
    pub(super) messages_sent: u64,
    /// All messages that stores have sent since a script last took the counts.
    pub(super) message_counts: MessageCounts,
    /// Whether clients begin operations.
    pub(super) has_active_clients: bool,
    /// How many voters each region must end up with; `None` if a script decides.
    pub(super) expected_voters: Option<usize>,
    /// Until when clients begin only reads.
    pub(super) read_only_until: Moment,
    /// The link on which a targeted fault delays messages.
    pub(super) delayed_link: Option<DelayedLink>,
    /// The long-lasting fault, in runs that have one.
    pub(super) long_fault: Option<LongFaultRun>,
    pub(super) full_disks: FullDisks,
    /// The node, region id and version of each merge that was already considered for a targeted fault.
    pub(super) seen_merges: BTreeSet<(usize, u64, u64)>,
    /// The store that is waiting to be released from corrupted replicas.
    pub(super) corrupted_store: Option<CorruptedStore>,
    /// Clients of transactions, in runs that have them.
    pub(super) transactions: Option<Transactions>,
    /// The etcd tenants, in runs that have them.
    pub(super) tenants: Option<Tenants>,
}

impl World {
    /// Creates the world of a seed and schedules its first events.
    pub fn new(settings: Settings) -> World {
        let seed = settings.seed;
        let config = if settings.long_fault { long_faults::config(seed) } else { config(seed) };
        let replicas = if settings.leases { 3 } else { 1 };
        let mut world = World::with_config(settings, replicas, config);
        world.is_fault_phase = true;
        world.has_active_clients = true;
        world.schedule_initial_events();
        world
    }

    /// Creates a world with no scheduled events, and with the first region on the first `replicas` stores.
    pub(super) fn with_config(settings: Settings, replicas: usize, config: RaftConfig) -> World {
        let seed = settings.seed;
        let config = adapt_config(config, &settings);

        let (scheduler, region) = Scheduler::new(&settings, replicas);
        let ids = scheduler.stores().iter().enumerate();
        let mut nodes: Vec<Node> = ids.map(|(number, id)| Node::new(number, *id)).collect();
        let transactions = if settings.transactions {
            hooks::use_encoded_keys();
            for node in &mut nodes {
                node.serve_transactions(&settings);
            }
            Some(Transactions::new(&settings))
        } else {
            None
        };

        let clients = if settings.transactions { 0 } else { settings.clients };
        let profile = ClientProfile::new(&settings);
        let long_fault = settings.long_fault.then(|| LongFaultRun::new(&settings, clients));

        for node in &nodes[..replicas] {
            let disk = node.disk();
            bootstrap::bootstrap(&*disk.engine(), &*disk.log(), &region)
                .expect("failed to bootstrap the first region");
        }

        World {
            now: 0,
            queue: EventQueue::default(),
            network: Network::new(settings.stores, seed),
            filters: MessageFilters::default(),
            clients: (0..clients).map(|number| Client::new(number, profile, seed)).collect(),
            send_queues: SendQueues::default(),
            history: History::default(),
            invariants: Invariants::new(settings.stores),
            health: HealthChecker::default(),
            trace: Trace::default(),
            fault_generator: FaultGenerator::new(settings.stores, seed),
            rng: Rng::for_purpose(seed, "world"),
            outbox: ResponseOutbox::default(),
            script_mailbox: ScriptMailbox::default(),
            tenants: settings.etcd.then(|| Tenants::new(seed, &config)),
            config,
            steps: 0,
            is_fault_phase: false,
            last_fault_at: 0,
            last_write: (0, StoreId::default()),
            messages_sent: 0,
            message_counts: MessageCounts::default(),
            has_active_clients: false,
            expected_voters: Some(3),
            read_only_until: 0,
            delayed_link: None,
            seen_merges: BTreeSet::new(),
            corrupted_store: None,
            long_fault,
            full_disks: FullDisks::from_seed(seed),
            transactions,
            nodes,
            scheduler,
            settings,
        }
    }

    fn schedule_initial_events(&mut self) {
        for node in 0..self.nodes.len() {
            self.queue.schedule(0, Event::Start { node });
        }
        for client in 0..self.clients.len() {
            let at = self.rng.between(SECOND, 2 * SECOND);
            self.queue.schedule(at, Event::ClientSend { client });
        }

        self.queue.schedule(SECOND, Event::OperatorTick);
        self.queue.schedule(SECOND / 2, Event::StoreHeartbeats);
        self.queue.schedule(SECOND, Event::HealthCheck);

        if self.settings.scheduler_driven {
            self.start_scheduling();
        }
        if self.settings.transactions {
            self.begin_transactions();
        }
        if self.settings.etcd {
            self.schedule_etcd_event(SECOND, EtcdEvent::InjectFault);
        }

        if self.settings.long_fault {
            return self.schedule_long_fault();
        }
        // The delay gives the first region time to grow to three replicas.
        self.queue.schedule(5 * SECOND, Event::Fault);
        if self.settings.full_disks {
            self.queue.schedule(5 * SECOND, Event::DiskUsage);
        }
    }

    /// Runs all phases and checks the history.
    pub fn run(mut self) -> Result<Summary, Failure> {
        self.run_phases().map_err(|violation| self.failure(&violation))?;
        self.summary()
    }

    /// Creates a failure with the run's seed and the current time.
    pub(super) fn failure(&self, message: &dyn Display) -> Failure {
        Failure { seed: self.settings.seed, at: self.now, message: message.to_string() }
    }

    /// Checks the history and returns the run's statistics.
    pub(super) fn summary(&self) -> Result<Summary, Failure> {
        for name in self.trace.counts().keys() {
            assert!(self.settings.is_enabled(name), "`{name}` occurred although it is disabled");
        }

        let linearizability = self.history.check().map_err(|violation| self.failure(&violation))?;
        let isolation = self.transactions.as_ref().map(Transactions::check).transpose();
        let isolation = isolation.map_err(|violation| self.failure(&violation))?;
        let faults = self.trace.counts().iter().filter(|(name, _)| name.starts_with("fault"));
        Ok(Summary {
            seed: self.settings.seed,
            simulated_time: self.now,
            steps: self.steps,
            trace_hash: self.trace.hash(),
            faults: faults.map(|(_, count)| count).sum(),
            counts: self.trace.counts().clone(),
            linearizability,
            isolation: isolation.unwrap_or_default(),
        })
    }

    fn run_phases(&mut self) -> Result<(), InvariantViolation> {
        if self.settings.leases {
            return self.run_lease_phases();
        }

        self.run_until(self.settings.fault_duration)?;
        if let Some(node) = self.long_fault.as_ref().and_then(LongFaultRun::full_store) {
            self.must_hibernate_beside_full_store(node)?;
        }
        if self.settings.majority_loss {
            self.lose_majority_and_recover()?;
        } else {
            self.heal()?;
        }
        self.must_progress()?;

        if self.settings.zones {
            self.must_survive_zone_loss()?;
        }
        self.check_transactions_finish()?;
        self.check_tenants_settle()?;

        self.must_converge()?;
        if self.settings.watches {
            self.check_watches_settle()?;
        } else {
            self.must_become_idle()?;
        }

        self.read_all_keys();
        Ok(())
    }

    /// Returns whether a fault or workload is enabled in this run, and if so counts one occurrence.
    pub(super) fn count_if_enabled(&mut self, name: &'static str) -> bool {
        let is_enabled = self.settings.is_enabled(name);
        if is_enabled {
            self.trace.count(name);
        }
        is_enabled
    }

    /// Handles all events scheduled before `end`.
    pub(super) fn run_until(&mut self, end: Moment) -> Result<(), InvariantViolation> {
        while let Some((at, event)) = self.queue.pop_before(end) {
            assert!(at >= self.now, "an event was scheduled in the past");
            let name = |node: usize| self.nodes[node].id.to_string();
            hooks::machines(self.now, self.nodes.iter(), &self.network, name);
            hooks::set_time(at);

            self.now = at;
            self.steps += 1;
            self.handle_event(event)?;

            if self.steps.is_multiple_of(EVENTS_PER_DISK_CHECK) {
                self.invariants.check_disks(&self.nodes)?;
                self.invariants.check_hibernating_replicas(&self.nodes, self.now)?;
            }
        }
        self.now = end;
        hooks::set_time(end);
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), InvariantViolation> {
        match event {
            Event::Tick { node, incarnation } => self.tick(node, incarnation),
            Event::RunActor { node, incarnation, actor } => {
                self.run_actor(node, incarnation, actor)
            }
            Event::Deliver { node, message } => self.deliver(node, message),
            Event::DeliverSnapshot { from, incarnation, node, message } => {
                self.deliver_snapshot(from, incarnation, node, message)
            }
            Event::Receipt { from, to, connection_id } => self.on_receipt(from, to, connection_id),
            Event::Request(request) => self.on_client_request(*request),
            Event::Step(step) => self.on_operator_step(*step),
            Event::ScriptRequest(request, request_id) => {
                self.run_script_request(*request, request_id)
            }
            Event::Start { node } => self.start_store(node),
            Event::Response { client, attempt, region, response } => {
                self.on_client_response(client, attempt, region, &response);
                Ok(())
            }
            Event::ClientSend { client } => {
                self.send_client_request(client);
                Ok(())
            }
            Event::ClientTimeout { client, attempt } => {
                self.on_client_timeout(client, attempt);
                Ok(())
            }
            Event::Report(report) => self.on_region_report(*report),
            Event::StoreHeartbeats => self.send_store_heartbeats(),
            Event::HealthCheck => self.check_health(),
            Event::SchedulerTick => self.tick_scheduler(),
            Event::SplitRequest(request) => {
                self.on_split_request(&request);
                Ok(())
            }
            Event::OperatorTick => {
                self.tick_operator();
                Ok(())
            }
            Event::Fault => self.inject_next_fault(),
            Event::LongFaultTick => self.tick_long_fault(),
            Event::DiskUsage => self.change_disk_usage(),
            Event::FaultEnd(fault) => self.end_fault(fault),
            Event::IsolateLeader { leader, voter, restart_at } => {
                self.isolate_leader_and_restart_voter(leader, voter, restart_at);
                Ok(())
            }
            Event::CloseLinks { senders, receivers } => {
                self.close_links(&senders, &receivers);
                Ok(())
            }
            Event::Split { region } => {
                self.force_split(region);
                Ok(())
            }
            Event::HealPartition => {
                self.network.heal_partition();
                Ok(())
            }
            Event::Transactions(event) => self.handle_txn_event(*event),
            Event::Etcd(event) => self.handle_etcd_event(*event),
        }
    }

    // ---- Clients ------------------------------------------------------------------------------------

    /// Sends a client's next attempt. If the client has no route to its key, it tries again later.
    fn send_client_request(&mut self, client: usize) {
        if !self.has_active_clients {
            return;
        }

        let only_reads = self.now < self.read_only_until;
        let look_up = |key: &[u8]| self.scheduler.look_up(key);
        let Some(mut request) =
            self.clients[client].next_request(&mut self.history, self.steps, only_reads, look_up)
        else {
            self.queue.schedule(self.now + 50 * MILLISECOND, Event::ClientSend { client });
            return;
        };

        if request.action == Action::Delete {
            self.trace.count("workload: delete");
        }
        self.maybe_redirect_to_former_leader(&mut request);
        self.record_client_attempt(&request);
        let attempt = request.attempt;
        let arrives_at = self.now + self.rng.between(100, MILLISECOND);
        self.queue.schedule(arrives_at, Event::Request(Box::new(request)));
        self.queue.schedule(self.now + REQUEST_TIMEOUT, Event::ClientTimeout { client, attempt });
    }

    /// Delivers a response to a client, unless the client has moved on to a later attempt.
    fn on_client_response(
        &mut self,
        client: usize,
        attempt: u64,
        region: u64,
        response: &StoreResponse,
    ) {
        if self.clients[client].attempt() != attempt {
            return;
        }

        let fingerprint = match response {
            StoreResponse::Written { index, .. } => *index,
            StoreResponse::Found(value) => {
                self.trace.hash_bytes(value.as_deref().unwrap_or_default());
                1
            }
            StoreResponse::Refused(_) => 2,
            StoreResponse::Unknown => 3,
        };
        self.trace.hash_event(self.now, 2, fingerprint);
        if let StoreResponse::Refused(refusal) = response
            && let Some(key) = self.clients[client].current_key()
        {
            hooks::request(format_args!("c{client}"), key, || format!("refused: {refusal}"));
        }

        let region = region.into();
        let next =
            self.clients[client].on_response(&mut self.history, self.steps, region, response);
        self.schedule_client(client, next);
    }

    fn on_client_timeout(&mut self, client: usize, attempt: u64) {
        if self.clients[client].attempt() == attempt {
            self.trace.count("client timeout");
            let next = self.clients[client].on_timeout(&mut self.history, self.steps);
            self.schedule_client(client, next);
        }
    }

    fn schedule_client(&mut self, client: usize, next: NextAction) {
        self.record_client_progress(client);
        if let NextAction::After(pause) = next {
            self.queue.schedule(self.now + pause, Event::ClientSend { client });
        }
    }

    // ---- The operator -------------------------------------------------------------------------------

    fn tick_operator(&mut self) {
        let pause = self.rng.between(100 * MILLISECOND, 700 * MILLISECOND);
        self.queue.schedule(self.now + pause, Event::OperatorTick);

        if self.scheduler.is_unavailable(self.now) {
            return;
        }
        let is_random = self.is_operator_active();
        let Some(step) = self.scheduler.next_step(is_random, self.now) else { return };
        if !is_random || step.workload().is_none_or(|name| self.count_if_enabled(name)) {
            self.schedule_step(step);
        }
    }

    /// Delivers a region report, and sends the scheduler's next step to the leader.
    fn on_region_report(&mut self, report: RegionReport) -> Result<(), InvariantViolation> {
        if self.scheduler.is_unavailable(self.now) {
            return Ok(());
        }

        let region = report.region.region_id();
        self.scheduler.on_region_report(report, self.now);

        // Without `expected_voters`, a script places the replicas itself.
        let scheduler_decides = self.settings.scheduler_driven || !self.is_operator_active();
        if scheduler_decides
            && self.expected_voters.is_some()
            && let Some(step) = self.scheduler.scheduled_step(region, self.now)
        {
            self.trace.count("step in response to a region report");
            self.schedule_step(step);
        }
        self.scheduler.invariants.take_violation()
    }

    /// Handles a store's request to split a region that has grown.
    fn on_split_request(&mut self, request: &AskSplit) {
        if let Some(step) = self.scheduler.allow_split(request)
            && self.count_if_enabled("split requested by a store")
        {
            self.schedule_step(step);
        }
    }

    /// Sends an operator's step to the region's leader.
    pub(super) fn schedule_step(&mut self, step: Step) {
        let arrives_at = self.now + self.rng.between(100, 2 * MILLISECOND);
        self.queue.schedule(arrives_at, Event::Step(Box::new(step)));
    }

    /// Returns the number of the node with this store id.
    pub(super) fn node_of(&self, store: u64) -> Option<usize> {
        self.nodes.iter().position(|node| node.id.get() == store)
    }

    /// Returns the regions as their leaders see them, in key order.
    pub(super) fn led_regions(&self) -> Vec<Arc<Region>> {
        let statuses = (0..self.nodes.len()).flat_map(|number| self.invariants.statuses(number));
        let mut regions: Vec<_> = statuses
            .filter(|status| status.is_leader)
            .map(|status| status.region.clone())
            .collect();
        regions.sort_by(|a, b| a.start_key.cmp(&b.start_key));
        regions
    }
}

/// Adapts raft settings to the kind of run.
fn adapt_config(config: RaftConfig, settings: &Settings) -> RaftConfig {
    // A run must be the same on every machine.
    let mut config = config.for_cores(4);
    if !settings.merges {
        config.measure_bytes_per_second = ByteSize(0);
    } else if !settings.majority_loss && settings.merges_by_snapshot {
        config.log_gc_ticks = 2;
        config.log_gc_threshold = 4;
        config.log_gc_count_max = 8;
    }
    if settings.etcd {
        // A tenant's snapshot is then built and installed in many steps.
        config.snapshot_table_size = ByteSize(1_000);
    }

    if settings.transactions && settings.seed % 4 == 2 {
        // A store then has memory for two pessimistic locks, and replicates the others.
        config.entry_caches_size_max = ByteSize(2_000);
    }

    for change in &settings.config_changes {
        change(&mut config);
    }
    config
}

/// Draws raft settings that make rare events frequent: short logs, short timeouts, small caches and batches.
fn config(seed: u64) -> RaftConfig {
    let mut rng = Rng::for_purpose(seed, "config");
    let mut small_or_default = |small_max: u64, default: ByteSize| {
        if rng.percent(50) { ByteSize(rng.between(1, small_max)) } else { default }
    };
    let defaults = RaftConfig::default();
    let message_size_max = small_or_default(2_000, defaults.message_size_max);
    let apply_size_max = small_or_default(2_000, defaults.apply_size_max);
    let entry_cache_size = small_or_default(1_000, defaults.entry_cache_size);
    let split_check_size = small_or_default(4_000, defaults.split_check_size);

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
        ..defaults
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
