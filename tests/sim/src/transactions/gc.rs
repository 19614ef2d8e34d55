//! Garbage collection in runs with transactions: rounds of the real scheduler, and every store's part in them.
//!
//! 1. A *driver*, like those in big clients, raises the safe point about once a second to a few seconds ago
//!    ([`World::tick_gc`]). The scheduler coordinates the round, and may lose power during it.
//! 2. A few times a second every store reports its progress and gets its next order ([`World::send_gc_report`]). Some of these
//!    messages are lost.
//! 3. The work is done by the production [`GcWorker`], as an ordinary executor task. It asks other leaders for the
//!    status of transactions through [`StatusQueryQueue`], which the world delivers.
//! 4. At the end the safe point rises above everything that clients have done, and no garbage may be left below it.
//!
//! The invariants are in [`Records`](crate::invariants::records::Records): no version is dropped that a read at or
//! above the safe point needs, and no committed transaction is rolled back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::BoxFuture;
use skerry_proto::gcpb::ReportResponse;
use skerry_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, CommitRequest, CommitResponse, Context,
};
use skerry_proto::txn_status::{StatusError, StatusResult, TxnStatusClient};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::{data_range, region_key};
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::message::reply::Refusal;
use skerry_storage::Error as Refused;
use skerry_storage::mvcc::key::split_version;
use skerry_storage::mvcc::{Key, RecordKind, RecordRef};
use skerry_storage::storage::future::{ResultSender, StorageFuture};

use super::TxnEvent;
use super::mailbox::Delivery;
use super::server::{Message, Server, TaskFuture, request_context};
use crate::invariants::InvariantViolation;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The interval of the scheduler's GC tick, and how often per thousand ticks the driver raises the safe point.
const GC_TICK_INTERVAL: Moment = 100 * MILLISECOND;
const RAISE_PER_MILLE: u64 = 80;

/// For how long versions stay, at least and at most.
const GC_LIFETIME_MIN: Moment = 300 * MILLISECOND;
const GC_LIFETIME_MAX: Moment = 4 * SECOND;

/// The percentage of reports, and of orders, that are lost.
const MESSAGE_LOSS_PERCENT: u64 = 6;

/// A store's query about a transaction, with its reply channel.
pub(crate) enum StatusQuery {
    /// The status at its primary key.
    Status(Box<CheckTxnStatusRequest>, ResultSender<CheckTxnStatusResponse>),
    /// Whether its other keys are locked.
    Secondaries(Ts, Vec<Bytes>, ResultSender<(usize, CheckSecondaryLocksResponse)>),
    /// The commit of its primary key.
    Commit(Box<CommitRequest>, ResultSender<CommitResponse>),
}

impl StatusQuery {
    /// The key by which the query is routed.
    fn key(&self) -> Key {
        match self {
            StatusQuery::Status(request, _) => Key::from_user_key(&request.primary_key),
            StatusQuery::Secondaries(_, keys, _) => Key::from_user_key(&keys[0]),
            StatusQuery::Commit(request, _) => Key::from_user_key(&request.keys[0]),
        }
    }

    fn refuse(self, why: &'static str) {
        let refusal = Refused::Refused(Refusal::Busy(why));
        match self {
            StatusQuery::Status(_, reply) => drop(reply.send(Err(refusal))),
            StatusQuery::Secondaries(.., reply) => drop(reply.send(Err(refusal))),
            StatusQuery::Commit(_, reply) => drop(reply.send(Err(refusal))),
        }
    }
}

/// Questions on their way out of a store.
pub(super) struct StatusQueryQueue {
    pending: Mutex<Vec<StatusQuery>>,
}

impl StatusQueryQueue {
    pub(super) fn new() -> Arc<StatusQueryQueue> {
        Arc::new(StatusQueryQueue { pending: Mutex::default() })
    }

    pub(super) fn take(&self) -> Vec<StatusQuery> {
        std::mem::take(&mut self.pending.lock())
    }

    fn push(&self, question: StatusQuery) {
        self.pending.lock().push(question);
    }
}

fn as_status_error(error: Refused) -> StatusError {
    StatusError::Request(Box::new(error))
}

impl TxnStatusClient for StatusQueryQueue {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<CheckTxnStatusResponse>> {
        let (reply, answer) = StorageFuture::channel();
        self.push(StatusQuery::Status(Box::new(request), reply));
        Box::pin(async { answer.await.map_err(as_status_error) })
    }

    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, CheckSecondaryLocksResponse)>> {
        let (reply, answer) = StorageFuture::channel();
        self.push(StatusQuery::Secondaries(start_ts, keys, reply));
        Box::pin(async { answer.await.map_err(as_status_error) })
    }

    fn commit_primary(
        &self,
        request: CommitRequest,
    ) -> BoxFuture<'_, StatusResult<CommitResponse>> {
        let (reply, answer) = StorageFuture::channel();
        self.push(StatusQuery::Commit(Box::new(request), reply));
        Box::pin(async { answer.await.map_err(as_status_error) })
    }
}

impl World {
    /// Runs every [`GC_TICK_INTERVAL`]: sometimes raises the safe point, and advances the round.
    pub(super) fn tick_gc(&mut self) -> Result<(), InvariantViolation> {
        self.schedule_txn_event(self.now + GC_TICK_INTERVAL, TxnEvent::GcTick);
        if self.scheduler.is_unavailable(self.now) {
            return Ok(());
        }
        if self.is_fault_phase && self.rng.below(1_000) < RAISE_PER_MILLE {
            // Most watches should outlast a fault.
            let times = if self.settings.watches && !self.rng.percent(10) { 6 } else { 1 };
            let life = times * self.rng.between(GC_LIFETIME_MIN, GC_LIFETIME_MAX);
            self.raise_safe_point(life)?;
        }
        self.scheduler.tick_gc(self.now);
        self.publish_safe_point();
        Ok(())
    }

    /// Raises the safe point to `incarnation` ago and returns it; `None` if no timestamp is available.
    pub(super) fn raise_safe_point(
        &mut self,
        life: Moment,
    ) -> Result<Option<Ts>, InvariantViolation> {
        let Some(newest) = self.timestamp()? else { return Ok(None) };
        let reach = newest.physical_ms().saturating_sub(life / MILLISECOND);
        let wanted = if life == 0 { newest } else { Ts::compose(reach, 0) };
        self.scheduler.raise_txn_safe_point(wanted, self.now);
        self.txns().shared.requested_safe_point.update(|it| it.max(wanted));
        self.trace.log(self.now, "driver", || format!("wants the safe point at {wanted}"));
        Ok(Some(wanted))
    }

    /// Makes a store continue its GC work, report its progress and fetch its next order.
    pub(super) fn send_gc_report(&mut self, node: usize) {
        let again = self.now + self.rng.between(GC_TICK_INTERVAL, 3 * GC_TICK_INTERVAL);
        self.schedule_txn_event(again, TxnEvent::GcReport { node });
        let now = self.now;
        let incarnation = self.nodes[node].incarnation;
        if self.paused_until(node).is_some() {
            return;
        }
        self.nodes[node].advance_clock(now);
        let requested_at = self.nodes[node].clock_at(now);
        let shown = self.invariants.statuses(node).filter(|status| status.is_leader);
        let led = shown.map(|status| status.region.clone()).collect();
        let Some(server) = &mut self.nodes[node].server else { return };
        server.start_gc_pass(led);
        let report = server.gc_worker().build_report();
        let is_lost = self.is_fault_phase && self.rng.percent(MESSAGE_LOSS_PERCENT);
        let response = if is_lost || self.scheduler.is_unavailable(now) {
            None
        } else {
            self.scheduler.on_gc_report(report, now)
        };
        let arrives = !self.is_fault_phase || !self.rng.percent(MESSAGE_LOSS_PERCENT);
        match response.filter(|_| arrives) {
            Some(response) => {
                let at = now + self.rng.between(100, 5 * MILLISECOND);
                let response = Box::new(response);
                self.schedule_txn_event(
                    at,
                    TxnEvent::GcResponse { node, incarnation, response, requested_at },
                );
            }
            None => server.gc_worker().on_report_lost(),
        }
        self.publish_safe_point();
        self.wake_executor(node);
    }

    pub(super) fn handle_gc_response(
        &mut self,
        node: usize,
        life: u64,
        order: ReportResponse,
        asked_at: Duration,
    ) {
        if let Some(server) = self.txn_server(node, life) {
            let lease = Duration::from_millis(order.lease_ms);
            server.gc_worker().on_response(order, asked_at, Some(lease));
            self.wake_executor(node);
        }
    }

    /// Passes the scheduler's safe point on to the clients and the invariants.
    fn publish_safe_point(&mut self) {
        let safe_point = self.scheduler.safe_point();
        let txns = self.txns();
        if txns.shared.safe_point.replace(safe_point) < safe_point {
            txns.records.set_safe_point(safe_point);
            self.trace.count("txn: safe point raised");
            self.trace.log(self.now, "scheduler", || format!("safe point {safe_point}"));
        }
    }

    /// A store's question goes to the leader of the region of its key.
    pub(super) fn route_status_query(&mut self, query: StatusQuery) {
        let key = query.key();
        let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
        let found = if self.scheduler.is_unavailable(self.now) {
            None
        } else {
            self.scheduler.look_up(boundary)
        };
        let Some((region, Some(leader))) = found else {
            return query.refuse("the region has no known leader");
        };
        let to = Box::new(request_context(&region, leader));
        let is_inside = |user: &&Bytes| {
            let key = Key::from_user_key(user);
            let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
            region.contains_key(boundary)
        };
        let query = match query {
            StatusQuery::Secondaries(start_ts, keys, reply) => {
                let keys = keys.iter().take_while(is_inside).cloned().collect();
                StatusQuery::Secondaries(start_ts, keys, reply)
            }
            other => other,
        };
        self.trace.count("txn: collection asked about a transaction");
        let at = self.now + self.rng.between(100, 5 * MILLISECOND);
        self.schedule_txn_event(at, TxnEvent::StatusQuery { to, query });
    }

    pub(super) fn deliver_status_query(&mut self, to: Box<Context>, query: StatusQuery) {
        let Some(node) = self.node_of(to.peer.unwrap_or_default().store_id) else { return };
        if let Some(until) = self.paused_until(node) {
            return self.schedule_txn_event(until, TxnEvent::StatusQuery { to, query });
        }
        let incarnation = self.nodes[node].incarnation;
        let Some(server) = &mut self.nodes[node].server else {
            return query.refuse("the store is down");
        };
        let going = status_query_task(server, *to, query);
        let task = server.spawn(None, going);
        let deadline = TxnEvent::Deadline { node, incarnation, task };
        self.schedule_txn_event(self.now + super::REQUEST_TIMEOUT, deadline);
        self.wake_executor(node);
    }

    /// Whether a region that a store leads has a record at or below `safe_point` other than the newest put of its key.
    fn has_garbage_in_led_regions(&self, node: usize, safe_point: Ts) -> bool {
        self.invariants.statuses(node).filter(|status| status.is_leader).any(|status| {
            let (start, end) = data_range(&status.region.start_key, &status.region.end_key);
            let view = self.nodes[node].disk().engine().view();
            let mut cursor =
                view.cursor(ColumnFamily::Write, &KeyRange { start, end }).expect("memory is read");
            let mut is_valid = cursor.seek_to_first();
            let mut last = Vec::new();
            while is_valid.expect("memory is read") {
                let (key, ts) = split_version(cursor.key()).expect("a store formed it");
                if ts <= safe_point {
                    if key == last
                        || RecordRef::decode(cursor.value()).expect("a store encoded it").kind
                            != RecordKind::Put
                    {
                        return true;
                    }
                    last = key.to_vec();
                }
                is_valid = cursor.next();
            }
            false
        })
    }

    /// Raises the safe point to now and checks that rounds finish and leave no garbage below it.
    pub(super) fn check_gc_completes(&mut self) -> Result<(), InvariantViolation> {
        let mut wanted = None;
        let mut first = Ts::MAX;
        let end = self.now + super::faults::SETTLE_TIMEOUT;
        while self.now < end {
            if wanted.is_none() {
                if self.settings.backups && !self.scheduler.is_unavailable(self.now) {
                    self.scheduler.set_barrier("backup", Ts::ZERO, 0, self.now);
                    self.scheduler.set_barrier(
                        skerry_backup::log::LOG_BARRIER,
                        Ts::ZERO,
                        0,
                        self.now,
                    );
                }
                wanted = self.raise_safe_point(0)?;
            }
            self.run_until(self.now + SECOND / 10)?;
            // A round may miss a region whose leader is changing. The next must not.
            if let Some(finished) =
                wanted.take_if(|wanted| self.scheduler.last_finished_safe_point() >= *wanted)
            {
                first = first.min(finished);
                if !(0..self.nodes.len()).any(|node| self.has_garbage_in_led_regions(node, first)) {
                    return Ok(());
                }
            }
        }
        let details = format!(
            "garbage collection does not end, or leaves garbage\n{}",
            self.describe_cluster()
        );
        Err(InvariantViolation { invariant: "liveness", details })
    }
}

/// Returns the task that answers a question.
fn status_query_task(server: &Server, context: Context, question: StatusQuery) -> TaskFuture {
    match question {
        StatusQuery::Status(request, reply) => {
            let served = serve(server, context, Request::Status(request));
            Box::pin(async move {
                let response = served.await;
                Box::new(move || drop(reply.send(response))) as Delivery
            })
        }
        StatusQuery::Commit(request, reply) => {
            let served = serve(server, context, Request::Commit(request));
            Box::pin(async move {
                let response = served.await;
                Box::new(move || drop(reply.send(response))) as Delivery
            })
        }
        StatusQuery::Secondaries(start_ts, keys, reply) => {
            let count = keys.len();
            let start_version = start_ts.get();
            let request = CheckSecondaryLocksRequest { context: None, keys, start_version };
            let served = serve(server, context, request.into());
            Box::pin(async move {
                let response = served.await.map(|response| (count, response));
                Box::new(move || drop(reply.send(response))) as Delivery
            })
        }
    }
}

/// Serves a request once. The GC worker retries after any failure.
fn serve<T: TryFrom<Response>>(
    server: &Server,
    context: Context,
    mut request: Request,
) -> impl Future<Output = Result<T, Refused>> + use<T> {
    *request.context() = context;
    let serving = server.serve(Message::Plain(request));
    async move {
        let mut response = serving.await.ok();
        let response = response.take_if(|it| it.region_error().is_none());
        let response = response.and_then(|it| it.try_into().ok());
        response.ok_or(Refusal::Busy("the region has changed").into())
    }
}
