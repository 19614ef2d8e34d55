//! Garbage collection in runs with transactions, with the production code of both the scheduler and the stores.
//!
//! 1. A *driver*, like the one in TiDB, raises the safe point about once a second to a few seconds ago
//!    ([`World::tick_gc`]). The scheduler coordinates the round, and may lose power during it.
//! 2. A few times a second, every store reports its progress and gets its next instructions
//!    ([`World::send_gc_report`]). Some of these messages are lost.
//! 3. The work is done by the production `GcWorker`, as an ordinary executor task. It asks other leaders for the
//!    status of transactions through [`StatusQueryQueue`], which the world delivers.
//! 4. At the end the safe point rises above everything that clients have done. Scheduled rounds must remove all deleted
//!    keys below it, and a requested round all other garbage.
//!
//! [`TxnInvariants`](crate::invariants::records::TxnInvariants) checks that no version is dropped that a read at or
//! above the safe point needs, and that no committed transaction is rolled back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_backup::log::LOG_BARRIER;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::BoxFuture;
use skerry_proto::gcpb::ReportResponse;
use skerry_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, CommitRequest, CommitResponse, Context,
};
use skerry_proto::metapb::Region;
use skerry_proto::txn_status::{StatusError, StatusResult, TxnStatusClient};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::{data_range, region_key};
use skerry_raftstore::message::reply::Refusal;
use skerry_storage::Error as StorageError;
use skerry_storage::mvcc::key::split_version;
use skerry_storage::mvcc::{Key, RecordKind, RecordRef};
use skerry_storage::storage::future::{ResultSender, StorageFuture};

use super::TxnEvent;
use super::mailbox::Delivery;
use super::server::{Message, Server, TaskFuture, request_context};
use crate::invariants::InvariantViolation;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The interval of the scheduler's GC tick.
const GC_TICK_INTERVAL: Moment = 100 * MILLISECOND;

/// The share of ticks in which the driver raises the safe point.
const RAISE_PER_MILLE: u64 = 80;

/// The bounds of the random time for which old versions are kept.
const GC_LIFETIME_MIN: Moment = 300 * MILLISECOND;
const GC_LIFETIME_MAX: Moment = 4 * SECOND;

/// The percentage of reports, and of responses to them, that are lost.
const MESSAGE_LOSS_PERCENT: u64 = 6;

/// A store's query about a transaction, with its reply channel.
pub(crate) enum StatusQuery {
    /// Checks the transaction's status at its primary key.
    Status(Box<CheckTxnStatusRequest>, ResultSender<CheckTxnStatusResponse>),
    /// Checks the locks on its secondary keys. The reply includes how many of the keys were checked.
    Secondaries(Ts, Vec<Bytes>, ResultSender<(usize, CheckSecondaryLocksResponse)>),
    /// Commits its primary key.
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

    /// Fails the query with an error after which the store retries.
    fn refuse(self, reason: &'static str) {
        let error = StorageError::Refused(Refusal::Busy(reason));
        match self {
            StatusQuery::Status(_, reply) => {
                let _ = reply.send(Err(error));
            }
            StatusQuery::Secondaries(.., reply) => {
                let _ = reply.send(Err(error));
            }
            StatusQuery::Commit(_, reply) => {
                let _ = reply.send(Err(error));
            }
        }
    }
}

/// Queues a store's outgoing status queries for the world.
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

    fn push(&self, query: StatusQuery) {
        self.pending.lock().push(query);
    }
}

fn as_status_error(error: StorageError) -> StatusError {
    StatusError::Request(Box::new(error))
}

impl TxnStatusClient for StatusQueryQueue {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<CheckTxnStatusResponse>> {
        let (reply, response) = StorageFuture::channel();
        self.push(StatusQuery::Status(Box::new(request), reply));
        Box::pin(async { response.await.map_err(as_status_error) })
    }

    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, CheckSecondaryLocksResponse)>> {
        let (reply, response) = StorageFuture::channel();
        self.push(StatusQuery::Secondaries(start_ts, keys, reply));
        Box::pin(async { response.await.map_err(as_status_error) })
    }

    fn commit_primary(
        &self,
        request: CommitRequest,
    ) -> BoxFuture<'_, StatusResult<CommitResponse>> {
        let (reply, response) = StorageFuture::channel();
        self.push(StatusQuery::Commit(Box::new(request), reply));
        Box::pin(async { response.await.map_err(as_status_error) })
    }
}

impl World {
    /// Runs every [`GC_TICK_INTERVAL`]: sometimes raises the safe point, and advances the round.
    pub(super) fn tick_gc(&mut self) -> Result<(), InvariantViolation> {
        self.schedule_txn_event(self.now + GC_TICK_INTERVAL, TxnEvent::GcTick);
        if self.scheduler.is_unavailable(self.now) {
            return Ok(());
        }

        if self.is_fault_phase
            && self.rng.below(1_000) < RAISE_PER_MILLE
            && self.count_if_enabled("workload: garbage collection")
        {
            // Runs with watches usually keep versions longer, so that most watches can resume after a fault.
            let factor = if self.settings.watches && !self.rng.percent(10) { 6 } else { 1 };
            let lifetime = factor * self.rng.between(GC_LIFETIME_MIN, GC_LIFETIME_MAX);
            self.raise_safe_point(lifetime)?;
        }

        self.scheduler.tick_gc(self.now);
        self.publish_safe_point();
        Ok(())
    }

    /// Requests a safe point of `lifetime` ago and returns it; `None` if no timestamp is available.
    pub(crate) fn raise_safe_point(
        &mut self,
        lifetime: Moment,
    ) -> Result<Option<Ts>, InvariantViolation> {
        let Some(now_ts) = self.timestamp()? else { return Ok(None) };
        let physical_ms = now_ts.physical_ms().saturating_sub(lifetime / MILLISECOND);
        let safe_point = if lifetime == 0 { now_ts } else { Ts::compose(physical_ms, 0) };

        self.scheduler.raise_txn_safe_point(safe_point, self.now);
        self.txns().shared.requested_safe_point.update(|previous| previous.max(safe_point));
        self.trace.log(self.now, "driver", || format!("requests the safe point {safe_point}"));
        Ok(Some(safe_point))
    }

    /// Makes a store continue its GC work, report its progress and fetch its next instructions.
    pub(super) fn send_gc_report(&mut self, node: usize) {
        let next_report_at = self.now + self.rng.between(GC_TICK_INTERVAL, 3 * GC_TICK_INTERVAL);
        self.schedule_txn_event(next_report_at, TxnEvent::GcReport { node });

        let now = self.now;
        let incarnation = self.nodes[node].incarnation;
        if self.paused_until(node).is_some() {
            return;
        }

        self.nodes[node].advance_clock(now);
        let requested_at = self.nodes[node].clock_at(now);
        let leaders = self.invariants.statuses(node).filter(|status| status.is_leader);
        let led_regions = leaders.map(|status| status.region.clone()).collect();
        let Some(server) = &mut self.nodes[node].server else { return };
        server.start_gc_pass(led_regions);

        let report = server.gc_worker().build_report();
        let is_report_lost = self.is_fault_phase && self.rng.percent(MESSAGE_LOSS_PERCENT);
        let response = if is_report_lost || self.scheduler.is_unavailable(now) {
            None
        } else {
            self.scheduler.on_gc_report(report, now)
        };

        let is_response_lost = self.is_fault_phase && self.rng.percent(MESSAGE_LOSS_PERCENT);
        match response {
            Some(response) if !is_response_lost => {
                let at = now + self.rng.between(100, 5 * MILLISECOND);
                let response = Box::new(response);
                self.schedule_txn_event(
                    at,
                    TxnEvent::GcResponse { node, incarnation, response, requested_at },
                );
            }
            _ => server.gc_worker().on_report_lost(),
        }

        self.publish_safe_point();
        self.wake_executor(node);
    }

    pub(super) fn handle_gc_response(
        &mut self,
        node: usize,
        incarnation: u64,
        response: ReportResponse,
        requested_at: Duration,
    ) {
        if let Some(server) = self.txn_server(node, incarnation) {
            let lease = Duration::from_millis(response.lease_ms);
            server.gc_worker().on_response(response, requested_at, Some(lease));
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

    /// Sends a status query to the leader of the region that contains its key.
    pub(super) fn route_status_query(&mut self, query: StatusQuery) {
        let key = query.key();
        let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
        let route = if self.scheduler.is_unavailable(self.now) {
            None
        } else {
            self.scheduler.look_up(boundary)
        };
        let Some((region, Some(leader))) = route else {
            return query.refuse("the region has no known leader");
        };
        let to = Box::new(request_context(&region, leader));

        // One request can check only the keys of one region.
        let is_inside = |user_key: &&Bytes| {
            let key = Key::from_user_key(user_key);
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

    /// Starts a task for a status query that has reached its store.
    pub(super) fn deliver_status_query(&mut self, to: Box<Context>, query: StatusQuery) {
        let Some(node) = self.node_of(to.peer.unwrap_or_default().store_id) else { return };
        if let Some(until) = self.paused_until(node) {
            return self.schedule_txn_event(until, TxnEvent::StatusQuery { to, query });
        }
        let incarnation = self.nodes[node].incarnation;
        let Some(server) = &mut self.nodes[node].server else {
            return query.refuse("the store is down");
        };

        let future = status_query_task(server, *to, query);
        let task = server.spawn(None, future);
        let deadline = TxnEvent::Deadline { node, incarnation, task };
        self.schedule_txn_event(self.now + super::REQUEST_TIMEOUT, deadline);
        self.wake_executor(node);
    }

    /// Returns the kinds of the leaders' records at or below `safe_point`, except for the newest put of each key.
    pub(crate) fn garbage_in_led_regions(&self, safe_point: Ts) -> Vec<RecordKind> {
        let mut garbage = Vec::new();
        for node in 0..self.nodes.len() {
            for status in self.invariants.statuses(node).filter(|status| status.is_leader) {
                garbage.extend(self.garbage_in_replica(node, &status.region, safe_point));
            }
        }
        garbage
    }

    /// Scans one replica for the records that [`World::garbage_in_led_regions`] looks for.
    fn garbage_in_replica(&self, node: usize, region: &Region, safe_point: Ts) -> Vec<RecordKind> {
        let range = data_range(&region.start_key, &region.end_key);
        let view = self.nodes[node].disk().engine().view();
        let mut cursor =
            view.cursor(ColumnFamily::Write, &range).expect("in-memory reads do not fail");

        let mut garbage = Vec::new();
        let mut previous_key = Vec::new();
        let mut is_valid = cursor.seek_to_first();
        while is_valid.expect("in-memory reads do not fail") {
            let (key, ts) = split_version(cursor.key()).expect("record keys have a timestamp");
            if ts <= safe_point {
                let record = RecordRef::decode(cursor.value()).expect("stores write valid values");
                if key == previous_key || record.kind != RecordKind::Put {
                    garbage.push(record.kind);
                }
                previous_key = key.to_vec();
            }
            is_valid = cursor.next();
        }
        garbage
    }

    /// Raises the safe point to now and checks that rounds finish and leave no garbage below it.
    pub(super) fn check_gc_completes(&mut self) -> Result<(), InvariantViolation> {
        let mut target = None;
        let mut first_finished = Ts::MAX;
        let deadline = self.now + super::faults::SETTLE_TIMEOUT;
        while self.now < deadline {
            if target.is_none() {
                // Barriers that backups have left behind would hold the safe point back.
                if self.settings.backups && !self.scheduler.is_unavailable(self.now) {
                    self.scheduler.set_barrier("backup", Ts::ZERO, 0, self.now);
                    self.scheduler.set_barrier(LOG_BARRIER, Ts::ZERO, 0, self.now);
                }
                target = self.raise_safe_point(0)?;
            }
            self.run_until(self.now + SECOND / 10)?;

            // A round may miss a region whose leader is changing. The next must not.
            if let Some(finished) =
                target.take_if(|target| self.scheduler.last_finished_safe_point() >= *target)
            {
                first_finished = first_finished.min(finished);
                let garbage = self.garbage_in_led_regions(first_finished);
                if garbage.is_empty() {
                    return Ok(());
                }

                // Deletes must be collected without a request.
                if !garbage.contains(&RecordKind::Delete) {
                    self.scheduler.request_gc();
                }
            }
        }

        let details = format!(
            "garbage collection did not finish, or left garbage\n{}",
            self.describe_cluster()
        );
        Err(InvariantViolation { invariant: "liveness", details })
    }
}

/// Returns the task that serves a status query.
fn status_query_task(server: &Server, context: Context, query: StatusQuery) -> TaskFuture {
    match query {
        StatusQuery::Status(request, reply) => {
            reply_task(serve(server, context, Request::Status(request)), reply)
        }
        StatusQuery::Commit(request, reply) => {
            reply_task(serve(server, context, Request::Commit(request)), reply)
        }
        StatusQuery::Secondaries(start_ts, keys, reply) => {
            let count = keys.len();
            let request =
                CheckSecondaryLocksRequest { context: None, keys, start_version: start_ts.get() };
            let serving = serve::<CheckSecondaryLocksResponse>(server, context, request.into());
            reply_task(async move { serving.await.map(|response| (count, response)) }, reply)
        }
    }
}

/// Returns a task that awaits `serving`, and whose delivery sends the result to `reply`.
fn reply_task<T: 'static>(
    serving: impl Future<Output = Result<T, StorageError>> + 'static,
    reply: ResultSender<T>,
) -> TaskFuture {
    Box::pin(async move {
        let result = serving.await;
        Box::new(move || {
            let _ = reply.send(result);
        }) as Delivery
    })
}

/// Serves a request once. The GC worker retries after any failure.
fn serve<T: TryFrom<Response>>(
    server: &Server,
    context: Context,
    mut request: Request,
) -> impl Future<Output = Result<T, StorageError>> + use<T> {
    *request.context() = context;
    let serving = server.serve(Message::Plain(request));
    async move {
        if let Ok(mut response) = serving.await
            && response.region_error().is_none()
            && let Ok(response) = T::try_from(response)
        {
            return Ok(response);
        }
        Err(StorageError::from(Refusal::Busy("the region has changed")))
    }
}
