//! Simulates three etcd tenants, with clients on every store, under all the faults of the other kinds of run.
//!
//! ```text
//!   clients, watchers ──► Etcd, Watches ──► EtcdReplicas ──► Store
//!           │                  └── forwards over the network   │ batches
//!           └── responses, events ──► history ◄────────────────┘
//! ```
//!
//! 1. Each store has a `server`, with batches so small that many revisions need several. Its views and its blocking
//!    work are delayed. This module polls the server and carries its forwarded requests. Both a request and its
//!    response may be lost.
//! 2. `clients` and `watchers` send random `requests`. One tenant has a small quota; the others compact automatically.
//! 3. `history` checks every batch and every response immediately, against a `model` of etcd.
//! 4. `faults` adds faults that target tenants. It also checks that all work finishes, and that no rows are leaked.
//! 5. One tenant has authentication enabled. `permissions` grants and revokes access, and checks it on every store.
//!
//! The simulation has no port, so a store without a replica relays no watch. The tenants' records never
//! change, and no tenant is loaded or deleted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use skerry_base::random::Rng;
use skerry_etcd::host::{Config, Replicas as _};
use skerry_etcd::reader::TenantReader;
use skerry_etcd::{Error, Request, Response, TenantId};
use skerry_proto::etcd::QUOTA_BYTES_DEFAULT;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::metapb::{DiskUsage, Peer, Region};
use skerry_raftstore::config::RaftConfig;

use self::clients::{Client, SharedState};
use self::history::History;
use self::server::{Effect, ForwardedRequest, Reply, Server};
use crate::invariants::{InvariantViolation, TENANT_STAYS_WHOLE, apply_state, ensure};
use crate::queue::Event;
use crate::timeline::{Category, hooks};
use crate::trace::{MILLISECOND, Moment};
use crate::world::World;

mod clients;
mod faults;
mod history;
mod model;
mod permissions;
mod requests;
pub(crate) mod server;
mod watchers;

const TENANTS: [TenantId; 3] = [TenantId(1), TenantId(2), TenantId(3)];
/// The percentage of forwarded requests, and of responses, whose connection breaks although the link is good.
const DISCONNECT_PERCENT: u64 = 1;
/// How long a store may take to notice a broken connection.
const DISCONNECT_DELAY_MAX: Moment = 300 * MILLISECOND;
/// The size that the network assumes for a forwarded request or its response.
const FORWARDED_MESSAGE_BYTES: u64 = 200;

/// An entry of the world's event queue that concerns tenants. `node` and `from` are store indexes.
pub(crate) enum EtcdEvent {
    /// Polls the tasks of a store, unless it has restarted since `incarnation`.
    Poll { node: usize, incarnation: u64 },
    /// A timer or a response reaches the task that waits for it, if the task still exists.
    Deliver { node: usize, deliver: Box<dyn FnOnce()> },
    /// A request that store `from` has forwarded arrives at store `node`.
    ForwardedRequest { from: usize, node: usize, forwarded: Box<ForwardedRequest> },
    /// Moves a tenant's leadership back to the store whose task hangs.
    TransferLeader { region: u64, transferee: Peer },
    /// A request that changes nothing reaches a sequencer at the end of its hang.
    Probe { node: usize, tenant: TenantId },
    /// Creates the tenants or, once they exist, may inject a fault.
    InjectFault,
}

impl std::fmt::Debug for EtcdEvent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("EtcdEvent")
    }
}

/// The part of the world that exists only in runs with tenants.
pub(crate) struct Tenants {
    shared: Rc<SharedState>,
    config: Config,
    /// The region of each tenant, as it was when the tenant was created.
    regions: BTreeMap<TenantId, Arc<Region>>,
}

impl Tenants {
    /// Derives the settings of the tenants and their servers from `seed`.
    pub(crate) fn new(seed: u64, raft: &RaftConfig) -> Tenants {
        let mut rng = Rng::for_purpose(seed, "tenants");
        let defaults = Tenant {
            quota_bytes: QUOTA_BYTES_DEFAULT,
            progress_notify_interval_ms: 300,
            ..Tenant::default()
        };
        let records = [
            Tenant { id: 1, quota_bytes: rng.between(6_000, 16_000), ..defaults.clone() },
            Tenant { id: 2, retention_revisions: rng.between(1, 19), ..defaults.clone() },
            Tenant { id: 3, retention_ms: rng.between(500, 4_000), ..defaults },
        ];

        let config = Config {
            batch_bytes: 300 << (seed % 3),
            watch_cache_bytes: 19_200 << (seed % 3),
            sort_bytes: 300 << (seed % 3),
            slice_rows: 4 << (seed % 4),
            long_lease_ttl_min: Duration::from_secs(requests::LONG_TTL_SECONDS as u64),
            removal_delay: Duration::from_millis(rng.below(300)),
            ..Config::new(1 << 20, Duration::from_millis(raft.election_ms()))
        };

        let shared = Rc::new(SharedState {
            histories: records.map(|record| RefCell::new(History::new(Arc::new(record)))),
            now: Cell::new(0),
            has_active_clients: Cell::new(true),
            grants: RefCell::default(),
        });
        Tenants { shared, config, regions: BTreeMap::new() }
    }
}

impl World {
    fn etcd_shared(&self) -> Rc<SharedState> {
        self.tenants.as_ref().expect("only runs with tenants get here").shared.clone()
    }

    fn etcd_server(&self, node: usize) -> &Server {
        self.nodes[node].etcd.as_ref().expect("the store is running")
    }

    fn etcd_client(&mut self, node: usize, tenant: TenantId) -> Client {
        Client {
            node,
            tenant,
            service: self.etcd_server(node).service.clone(),
            shared: self.etcd_shared(),
            rng: Rng::new(self.rng.next_u64()),
        }
    }

    /// Sends one request from a new client. Does nothing if the store is down.
    fn call_etcd(&mut self, node: usize, tenant: TenantId, request: Request) {
        if self.nodes[node].etcd.is_some() {
            let mut client = self.etcd_client(node, tenant);
            self.etcd_server(node).spawn(async move { client.call(request).await });
            self.wake_etcd(node);
        }
    }

    pub(crate) fn schedule_etcd_event(&mut self, delay: Moment, event: EtcdEvent) {
        self.queue.schedule(self.now + delay, Event::Etcd(Box::new(event)));
    }

    /// Starts the etcd server and the clients of a store that has just started.
    pub(crate) fn start_etcd(&mut self, node: usize) {
        let Some(Tenants { shared, config, .. }) = &self.tenants else { return };
        let records = TENANTS.map(|tenant| shared.history(tenant).record.clone()).into();
        let rng = Rng::new(self.rng.next_u64());
        self.nodes[node].etcd =
            Some(Server::new(&self.nodes[node], *config, records, rng, &self.settings));

        for tenant in TENANTS {
            let caller = self.etcd_client(node, tenant);
            let watcher = self.etcd_client(node, tenant);
            self.etcd_server(node).spawn(caller.send_requests());
            self.etcd_server(node).spawn(watcher.watch());
        }

        let user = self.etcd_client(node, TENANTS[1]);
        self.etcd_server(node).spawn(user.check_permissions());
    }

    pub(crate) fn handle_etcd_event(&mut self, event: EtcdEvent) -> Result<(), InvariantViolation> {
        match event {
            EtcdEvent::Poll { node, incarnation } => return self.poll_etcd(node, incarnation),
            EtcdEvent::Deliver { node, deliver } => {
                deliver();
                self.wake_etcd(node);
            }
            EtcdEvent::ForwardedRequest { from, node, forwarded } => {
                self.serve_forwarded(from, node, *forwarded)
            }
            EtcdEvent::TransferLeader { region, transferee } => {
                self.transfer_region_leader(region, transferee)
            }
            EtcdEvent::Probe { node, tenant } => {
                self.call_etcd(node, tenant, Request::LeaseLeases(Default::default()))
            }
            EtcdEvent::InjectFault => self.inject_tenant_fault(),
        }
        Ok(())
    }

    /// Schedules a poll if a task is runnable.
    pub(crate) fn wake_etcd(&mut self, node: usize) {
        let Some(server) = &mut self.nodes[node].etcd else { return };
        if !server.has_runnable_tasks() || server.is_poll_scheduled {
            return;
        }

        server.is_poll_scheduled = true;
        let delay = self.rng.between(10, 200);
        let incarnation = self.nodes[node].incarnation;
        self.schedule_etcd_event(delay, EtcdEvent::Poll { node, incarnation });
    }

    /// Polls the runnable tasks of a store, and carries out their effects. A paused store is polled when it resumes.
    fn poll_etcd(&mut self, node: usize, incarnation: u64) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.schedule_etcd_event(until - self.now, EtcdEvent::Poll { node, incarnation });
            return Ok(());
        }

        let shared = self.etcd_shared();
        let machine = &mut self.nodes[node];
        let is_full = if self.settings.full_disks {
            machine.disk_usage >= DiskUsage::Full
        } else {
            machine.disk().is_full()
        };
        machine.advance_clock(self.now);
        shared.now.set(self.now);

        if machine.incarnation != incarnation {
            return Ok(());
        }
        let Some(server) = &mut machine.etcd else { return Ok(()) };
        server.is_poll_scheduled = false;

        // A full disk, here or on another store, justifies a NO_SPACE error for the calls in progress.
        let disk_usage = if is_full { DiskUsage::Full } else { DiskUsage::Enough };
        server.disk_space.set_local_usage(disk_usage);
        for history in &shared.histories {
            if is_full {
                history.borrow_mut().disk_full_at = self.now;
            }
            if server.disk_space.is_any_other_full() {
                history.borrow_mut().peer_disk_full_at = self.now;
            }
        }

        // The effects come before a violation is reported, so that the trace includes the failing call.
        let (effects, check_result) = server.poll(self.is_fault_phase);
        for effect in effects {
            self.apply_etcd_effect(node, effect);
        }
        check_result?;
        self.after_store_event(node)
    }

    fn apply_etcd_effect(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Spawn(task) => self.etcd_server(node).spawn(task.map(Ok)),
            Effect::Sleep { duration, timer } => {
                let deliver = Box::new(move || drop(timer));
                self.schedule_etcd_event(duration, EtcdEvent::Deliver { node, deliver });
            }
            Effect::Forward(forwarded) => self.forward_etcd_request(node, forwarded),
            Effect::Respond { to, reply, result } => match self.forwarding_delay(node, to) {
                Some(delay) => self.schedule_etcd_reply(to, delay, reply, *result),
                None => self.break_connection(to, reply),
            },
            Effect::Hang { tenant, duration } => {
                self.move_leader_and_back(tenant, duration);
                self.schedule_etcd_event(duration - MILLISECOND, EtcdEvent::Probe { node, tenant });
            }
            Effect::Trace(line) => {
                hooks::instant(self.now, Category::Client, self.nodes[node].id, || line)
            }
        }
    }

    /// Adds the batches that a store has applied since the last call to the tenants' histories. Also checks that no
    /// tenant's region was split or merged.
    pub(crate) fn check_tenants(&mut self, node_index: usize) -> Result<(), InvariantViolation> {
        let Some(Tenants { shared, regions, .. }) = &mut self.tenants else { return Ok(()) };
        let node = &mut self.nodes[node_index];
        let writes = node.disk().write_count();
        let Some(server) = &mut node.etcd else { return Ok(()) };
        if server.observed_writes == writes {
            return Ok(());
        }
        server.observed_writes = writes;

        let view = node.disk().engine().view();
        for region in self.invariants.statuses(node_index).map(|status| &status.region) {
            let has_changed = |original: &Arc<Region>| {
                original.id == region.id && original.epoch().version < region.epoch().version
            };
            ensure(!regions.values().any(has_changed), TENANT_STAYS_WHOLE, || region.to_string())?;

            let Some(tenant) = TenantId::from_region(region) else { continue };
            regions.entry(tenant).or_insert_with(|| region.clone());
            let reader = TenantReader::new(view.clone(), tenant).expect("in-memory reads succeed");
            let applied_index = apply_state(&*view, region.id).applied_index;
            let result = shared.history(tenant).observe(&reader, applied_index, self.now);
            result.map_err(|violation| InvariantViolation {
                details: format!("{tenant}: {}", violation.details),
                ..violation
            })?;
        }
        Ok(())
    }

    // ---- Forwarding ---------------------------------------------------------------------------------

    /// Whether the tenant's handovers of leases are lost. That shows at the end that long leases do not depend on them.
    fn loses_handovers(&self, tenant: TenantId) -> bool {
        tenant == TENANTS[0] && !self.has_active_clients
    }

    /// Sends a request to the tenant's leader, as known to the store's own replica or else to the scheduler.
    fn forward_etcd_request(&mut self, from: usize, forwarded: Box<ForwardedRequest>) {
        if matches!(forwarded.request, Request::LeaseHandover(_))
            && self.loses_handovers(forwarded.tenant)
        {
            return self.break_connection(from, forwarded.reply);
        }

        let status = self.etcd_server(from).service.host.status(forwarded.tenant);
        let leader_store = status.and_then(|status| status.leader).or_else(|| {
            let (_, leader) = self.scheduler.look_up(&forwarded.tenant.start_key())?;
            Some(leader?.store())
        });
        let leader = leader_store.and_then(|store| self.node_of(store.get()));
        let is_connected =
            |node: &usize| self.nodes[*node].store.is_some() && self.network.is_open(from, *node);
        let Some(node) = leader.filter(is_connected) else {
            return self.schedule_etcd_reply(from, 0, forwarded.reply, Err(Error::REFUSED));
        };

        self.trace.count(if status.is_some() {
            "etcd: forwarded"
        } else {
            "etcd: forwarded without a replica"
        });
        match self.forwarding_delay(from, node) {
            Some(delay) => self
                .schedule_etcd_event(delay, EtcdEvent::ForwardedRequest { from, node, forwarded }),
            None => self.break_connection(from, forwarded.reply),
        }
    }

    /// Executes a forwarded request on store `node`, and sends the response back to store `from`.
    fn serve_forwarded(&mut self, from: usize, node: usize, forwarded: ForwardedRequest) {
        let ForwardedRequest { tenant, credentials, request, allowance, reply } = forwarded;
        let Some(server) = &self.nodes[node].etcd else {
            return self.break_connection(from, reply);
        };

        let service = server.service.clone();
        server.spawn(async move {
            let result =
                service.etcd.execute_locally(tenant, &credentials, request, allowance).await;
            service.host.push(Effect::Respond { to: from, reply, result: Box::new(result) });
            Ok(())
        });
        self.wake_etcd(node);
    }

    /// Returns how long a message takes, or `None` if it is lost.
    fn forwarding_delay(&mut self, from: usize, to: usize) -> Option<Moment> {
        // A connection delivers nothing twice, so the network's duplicate is ignored.
        let [delay, _duplicate] = self.network.send(from, to, FORWARDED_MESSAGE_BYTES, self.now);
        let delay = delay?;
        let is_disconnected = self.is_fault_phase && self.rng.percent(DISCONNECT_PERCENT);
        if is_disconnected { None } else { Some(delay) }
    }

    /// Fails a forwarded request with a timeout, once store `node` notices that its connection has broken.
    fn break_connection(&mut self, node: usize, reply: Reply) {
        let delay = self.rng.below(DISCONNECT_DELAY_MAX);
        self.schedule_etcd_reply(node, delay, reply, Err(Error::TIMEOUT));
    }

    fn schedule_etcd_reply(
        &mut self,
        node: usize,
        delay: Moment,
        reply: Reply,
        result: skerry_etcd::Result<Response>,
    ) {
        let deliver = Box::new(move || {
            // The caller may have timed out or crashed.
            let _ = reply.send(result);
        });
        self.schedule_etcd_event(delay, EtcdEvent::Deliver { node, deliver });
    }
}
