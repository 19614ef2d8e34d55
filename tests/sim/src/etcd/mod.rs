//! Runs with etcd's tenants: three of them, with clients on every store, under all the faults of other runs.
//!
//! ```text
//!   clients, watchers ──► Etcd, Watches ──► EtcdReplicas ──► Store
//!           │                  └── forwards over the network   │ batches
//!           └── responses, events ──► history ◄────────────────┘
//! ```
//!
//! 1. Each store has a `server`, with batches so small that many revisions take several. Its views and its blocking
//!    work come late. This module polls it, and carries its forwarded requests, which may be lost either way.
//! 2. `clients` and `watchers` send random `requests`. One tenant has a small quota, the others compact by themselves.
//! 3. `history` checks every batch and every response at once, against a `model` of etcd.
//! 4. `faults` adds faults that aim at tenants, and checks that in the end nothing is left to do, or left over.
//!
//! What it does not do: it has no port, so a store without a replica relays no watch. The tenants' records never
//! change, and no tenant is loaded or deleted.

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
use crate::trace::{MILLISECOND, Moment};
use crate::world::World;

mod clients;
mod faults;
mod history;
mod model;
mod requests;
pub(crate) mod server;
mod watchers;

const TENANTS: [TenantId; 3] = [TenantId(1), TenantId(2), TenantId(3)];
/// The percentage of forwarded requests, and of responses, whose connection breaks although the link is good.
const DISCONNECT_PERCENT: u64 = 1;
/// How long it may take a store to notice that.
const DISCONNECT_DELAY_MAX: Moment = 300 * MILLISECOND;

pub(crate) enum EtcdEvent {
    Poll {
        node: usize,
        incarnation: u64,
    },
    /// A timer or a response reaches the task that waits for it, if that still lives.
    Deliver {
        node: usize,
        deliver: Box<dyn FnOnce()>,
    },
    ForwardedRequest {
        from: usize,
        node: usize,
        forwarded: Box<ForwardedRequest>,
    },
    TransferLeader {
        region: u64,
        transferee: Peer,
    },
    /// A request that changes nothing reaches a sequencer at the end of its hang.
    Probe {
        node: usize,
        tenant: TenantId,
    },
    InjectFault,
}

impl std::fmt::Debug for EtcdEvent {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an event of etcd's tenants")
    }
}

pub(crate) struct Tenants {
    shared: Rc<SharedState>,
    config: Config,
    /// As they were created.
    regions: BTreeMap<TenantId, Arc<Region>>,
}

impl Tenants {
    pub(crate) fn new(seed: u64, raft: &RaftConfig) -> Tenants {
        let mut rng = Rng::for_purpose(seed, "tenants");
        let usual = Tenant {
            quota_bytes: QUOTA_BYTES_DEFAULT,
            progress_notify_interval_ms: 300,
            ..Tenant::default()
        };
        let records = [
            Tenant { id: 1, quota_bytes: rng.between(6_000, 16_000), ..usual.clone() },
            Tenant { id: 2, retention_revisions: rng.between(1, 19), ..usual.clone() },
            Tenant { id: 3, retention_ms: rng.between(500, 4_000), ..usual },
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
        let histories = records.map(|record| History::new(record.into()).into());
        let shared =
            Rc::new(SharedState { histories, now: 0.into(), has_active_clients: true.into() });
        Tenants { shared, config, regions: BTreeMap::new() }
    }
}

impl World {
    fn etcd_shared(&self) -> Rc<SharedState> {
        self.tenants.as_ref().expect("only runs with tenants get here").shared.clone()
    }

    fn etcd_server(&self, node: usize) -> &Server {
        self.nodes[node].etcd.as_ref().expect("the store runs")
    }

    fn etcd_client(&mut self, node: usize, tenant: TenantId) -> Client {
        let service = self.etcd_server(node).service.clone();
        Client {
            node,
            tenant,
            service,
            shared: self.etcd_shared(),
            rng: Rng::new(self.rng.next_u64()),
        }
    }

    /// Has a new client send one request, if the store runs.
    fn call_etcd(&mut self, node: usize, tenant: TenantId, request: Request) {
        if self.nodes[node].etcd.is_some() {
            let mut client = self.etcd_client(node, tenant);
            self.etcd_server(node).spawn(async move { client.call(request).await });
            self.wake_etcd(node);
        }
    }

    pub(crate) fn schedule_etcd_event(&mut self, after: Moment, event: EtcdEvent) {
        self.queue.schedule(self.now + after, Event::Etcd(Box::new(event)));
    }

    /// Gives a store that has just started its server and its clients.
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
        if server.has_runnable_tasks() && !std::mem::replace(&mut server.is_poll_scheduled, true) {
            let after = self.rng.between(10, 200);
            let incarnation = self.nodes[node].incarnation;
            self.schedule_etcd_event(after, EtcdEvent::Poll { node, incarnation });
        }
    }

    fn poll_etcd(&mut self, node: usize, incarnation: u64) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.schedule_etcd_event(until - self.now, EtcdEvent::Poll { node, incarnation });
            return Ok(());
        }
        let shared = self.etcd_shared();
        let polled = &mut self.nodes[node];
        let is_full = if self.settings.full_disks {
            polled.disk_usage >= DiskUsage::Full
        } else {
            polled.disk().is_full()
        };
        polled.advance_clock(self.now);
        shared.now.set(self.now);
        let Some(server) = polled.etcd.as_mut().filter(|_| polled.incarnation == incarnation)
        else {
            return Ok(());
        };
        server.is_poll_scheduled = false;
        server.disk_space.set_local_usage(if is_full {
            DiskUsage::Full
        } else {
            DiskUsage::Enough
        });
        if is_full || server.disk_space.is_any_other_full() {
            for history in shared.histories.iter() {
                history.borrow_mut().disk_full_at = self.now;
            }
        }
        let (effects, verdict) = server.poll(self.is_fault_phase);
        for effect in effects {
            match effect {
                Effect::Spawn(task) => self.etcd_server(node).spawn(task.map(Ok)),
                Effect::Sleep(span, timer) => {
                    let deliver = Box::new(move || drop(timer));
                    self.schedule_etcd_event(span, EtcdEvent::Deliver { node, deliver });
                }
                Effect::Forward(forwarded) => self.forward_etcd_request(node, forwarded),
                Effect::Respond(to, reply, result) => match self.forwarding_delay(node, to) {
                    Some(way) => self.schedule_etcd_reply(to, way, reply, *result),
                    None => self.break_connection(to, reply),
                },
                Effect::Hang(tenant, span) => {
                    self.move_leader_and_back(tenant, span);
                    self.schedule_etcd_event(span - MILLISECOND, EtcdEvent::Probe { node, tenant });
                }
                Effect::Trace(line) => self.trace.log(self.now, self.nodes[node].id, || line),
            }
        }
        verdict?;
        self.after_store_event(node)
    }

    /// Reads what a store has written for its tenants.
    pub(crate) fn check_tenants(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let Some(Tenants { shared, regions, .. }) = &mut self.tenants else { return Ok(()) };
        let node = &mut self.nodes[number];
        let (_, writes) = node.disk().write_digest();
        if node
            .etcd
            .as_mut()
            .is_none_or(|it| std::mem::replace(&mut it.observed_writes, writes) == writes)
        {
            return Ok(());
        }
        let view = node.disk().engine().view();
        for region in self.invariants.statuses(number).map(|status| &status.region) {
            let has_changed = |first: &Arc<Region>| {
                first.id == region.id && first.epoch().version < region.epoch().version
            };
            ensure(!regions.values().any(has_changed), TENANT_STAYS_WHOLE, || region.to_string())?;
            let Some(tenant) = TenantId::from_region(region) else { continue };
            regions.entry(tenant).or_insert_with(|| region.clone());
            let reader = TenantReader::new(view.clone(), tenant).expect("memory is read");
            let applied_index = apply_state(&*view, region.id).applied_index;
            let observed = shared.history(tenant).observe(&reader, applied_index, self.now);
            observed.map_err(|broken| InvariantViolation {
                details: format!("{tenant}: {}", broken.details),
                ..broken
            })?;
        }
        Ok(())
    }

    // ---- Forwarding ---------------------------------------------------------------------------------

    /// Sends a request to the leader that the store's replica knows, or else the scheduler.
    fn forward_etcd_request(&mut self, from: usize, forwarded: Box<ForwardedRequest>) {
        let status = self.etcd_server(from).service.host.status(forwarded.tenant);
        let reported = || Some(self.scheduler.look_up(&forwarded.tenant.start_key())?.1?.store());
        let leader =
            status.and_then(|it| it.leader).or_else(reported).and_then(|it| self.node_of(it.get()));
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
            Some(way) => {
                self.schedule_etcd_event(way, EtcdEvent::ForwardedRequest { from, node, forwarded })
            }
            None => self.break_connection(from, forwarded.reply),
        }
    }

    fn serve_forwarded(&mut self, from: usize, node: usize, forwarded: ForwardedRequest) {
        let ForwardedRequest { tenant, request, allowance, reply } = forwarded;
        let Some(server) = &self.nodes[node].etcd else {
            return self.break_connection(from, reply);
        };
        let service = server.service.clone();
        server.spawn(async move {
            let result = service.etcd.execute_locally(tenant, request, allowance).await;
            service.host.push(Effect::Respond(from, reply, result.into()));
            Ok(())
        });
        self.wake_etcd(node);
    }

    /// Returns how long a message takes, unless it is lost. A connection delivers nothing twice.
    fn forwarding_delay(&mut self, from: usize, to: usize) -> Option<Moment> {
        let [way, _] = self.network.send(from, to, 200, self.now);
        way.filter(|_| !(self.is_fault_phase && self.rng.percent(DISCONNECT_PERCENT)))
    }

    fn break_connection(&mut self, node: usize, reply: Reply) {
        let after = self.rng.below(DISCONNECT_DELAY_MAX);
        self.schedule_etcd_reply(node, after, reply, Err(Error::TIMEOUT));
    }

    fn schedule_etcd_reply(
        &mut self,
        node: usize,
        after: Moment,
        reply: Reply,
        result: skerry_etcd::Result<Response>,
    ) {
        let deliver = Box::new(move || drop(reply.send(result)));
        self.schedule_etcd_event(after, EtcdEvent::Deliver { node, deliver });
    }
}
