//! Garbage collection in runs with transactions: rounds of the real scheduler, and every store's part in them.
//!
//! 1. A *driver*, like those in big clients, raises the safe point about once a second to a few seconds ago
//!    ([`World::drive_collection`]). The scheduler coordinates the round, and may lose power during it.
//! 2. A few times a second every store reports its progress and gets its next order ([`World::confer`]). Some of these
//!    messages are lost.
//! 3. The work is done by the production [`GcWorker`], as an ordinary executor task. It asks other leaders for the
//!    status of transactions through [`Questions`], which the world delivers.
//! 4. At the end the safe point rises above everything that clients have done, and no garbage may be left below it.
//!
//! The invariants are in [`Records`](crate::invariants::records::Records): no version is dropped that a read at or
//! above the safe point needs, and no committed transaction is rolled back.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use skerry_client::locks::TxnStatusClient;
use skerry_client::message::{Request, Response};
use skerry_client::transport::BoxFuture;
use skerry_proto::gcpb::ReportResponse;
use skerry_proto::kvrpcpb::{
    CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
    CheckTxnStatusResponse, CommitRequest, CommitResponse, Context,
};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::{data_range, region_key};
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::message::reply::Refusal;
use skerry_storage::Error as Refused;
use skerry_storage::mvcc::key::split_version;
use skerry_storage::mvcc::{Key, RecordKind, RecordRef};
use skerry_storage::storage::answer::{Answer, Sender};

use super::TxnEvent;
use super::mailbox::Delivery;
use super::server::{Message, Server, TaskFuture, context_of};
use crate::invariants::Broken;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The interval of the scheduler's GC tick, and how often per thousand ticks the driver raises the safe point.
const INTERVAL: Moment = 100 * MILLISECOND;
const RAISES: u64 = 80;

/// For how long versions stay, at least and at most.
const LIFE_MIN: Moment = 300 * MILLISECOND;
const LIFE_MAX: Moment = 4 * SECOND;

/// The percentage of reports, and of orders, that are lost.
const LOST: u64 = 6;

/// A store's query about a transaction, with its reply channel.
pub(crate) enum Question {
    /// The status at its primary key.
    Status(Box<CheckTxnStatusRequest>, Sender<CheckTxnStatusResponse>),
    /// Whether its other keys are locked.
    Secondaries(Ts, Vec<Bytes>, Sender<(usize, CheckSecondaryLocksResponse)>),
    /// The commit of its primary key.
    Commit(Box<CommitRequest>, Sender<CommitResponse>),
}

impl Question {
    /// The key by which the query is routed.
    fn key(&self) -> Key {
        match self {
            Question::Status(request, _) => Key::of(&request.primary_key),
            Question::Secondaries(_, keys, _) => Key::of(&keys[0]),
            Question::Commit(request, _) => Key::of(&request.keys[0]),
        }
    }

    fn refuse(self, why: &'static str) {
        let refusal = Refused::Refused(Refusal::Busy(why));
        match self {
            Question::Status(_, reply) => drop(reply.send(Err(refusal))),
            Question::Secondaries(.., reply) => drop(reply.send(Err(refusal))),
            Question::Commit(_, reply) => drop(reply.send(Err(refusal))),
        }
    }
}

/// Questions on their way out of a store.
pub(super) struct Questions {
    asked: Mutex<Vec<Question>>,
}

impl Questions {
    pub(super) fn new() -> Arc<Questions> {
        Arc::new(Questions { asked: Mutex::default() })
    }

    pub(super) fn take(&self) -> Vec<Question> {
        std::mem::take(&mut self.asked.lock().expect("no holder panics"))
    }

    fn ask(&self, question: Question) {
        self.asked.lock().expect("no holder panics").push(question);
    }
}

/// Converts a store's error to the one that its client would see.
fn as_client_error(error: Refused) -> skerry_client::Error {
    match error {
        Refused::Unknown(reason) => skerry_client::Error::Unknown(reason),
        Refused::Store(_) => skerry_client::Error::Corrupted(error.to_string()),
        _ => skerry_client::Error::Busy(error.to_string()),
    }
}

impl TxnStatusClient for Questions {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, skerry_client::Result<CheckTxnStatusResponse>> {
        let (reply, answer) = Answer::channel();
        self.ask(Question::Status(Box::new(request), reply));
        Box::pin(async { answer.await.map_err(as_client_error) })
    }

    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, skerry_client::Result<(usize, CheckSecondaryLocksResponse)>> {
        let (reply, answer) = Answer::channel();
        self.ask(Question::Secondaries(start_ts, keys, reply));
        Box::pin(async { answer.await.map_err(as_client_error) })
    }

    fn commit_primary(
        &self,
        request: CommitRequest,
    ) -> BoxFuture<'_, skerry_client::Result<CommitResponse>> {
        let (reply, answer) = Answer::channel();
        self.ask(Question::Commit(Box::new(request), reply));
        Box::pin(async { answer.await.map_err(as_client_error) })
    }
}

impl World {
    /// Runs every [`INTERVAL`]: sometimes raises the safe point, and advances the round.
    pub(super) fn drive_collection(&mut self) -> Result<(), Broken> {
        self.plan_txn_event(self.now + INTERVAL, TxnEvent::Collect);
        if self.scheduler.is_away(self.now) {
            return Ok(());
        }
        if self.is_dangerous && self.rng.below(1_000) < RAISES {
            // Most watches should outlast a fault.
            let times = if self.settings.watches && !self.rng.percent(10) { 6 } else { 1 };
            let life = times * self.rng.between(LIFE_MIN, LIFE_MAX);
            self.raise_safe_point(life)?;
        }
        self.scheduler.tend_collection(self.now);
        self.note_safe_point();
        Ok(())
    }

    /// Raises the safe point to `life` ago and returns it; `None` if no timestamp is available.
    pub(super) fn raise_safe_point(&mut self, life: Moment) -> Result<Option<Ts>, Broken> {
        let Some(newest) = self.timestamp()? else { return Ok(None) };
        let reach = newest.physical_ms().saturating_sub(life / MILLISECOND);
        let wanted = if life == 0 { newest } else { Ts::compose(reach, 0) };
        self.scheduler.raise_txn_safe_point(wanted, self.now);
        self.txns().shared.wanted_safe_point.update(|it| it.max(wanted));
        self.trace.tell(self.now, "driver", || format!("wants the safe point at {wanted}"));
        Ok(Some(wanted))
    }

    /// Makes a store continue its GC work, report its progress and fetch its next order.
    pub(super) fn confer(&mut self, node: usize) {
        let again = self.now + self.rng.between(INTERVAL, 3 * INTERVAL);
        self.plan_txn_event(again, TxnEvent::Confer { node });
        let (now, life) = (self.now, self.nodes[node].life);
        if self.sleeps(node).is_some() {
            return;
        }
        self.nodes[node].move_clock(now);
        let asked_at = self.nodes[node].shows_at(now);
        let shown = self.invariants.shown(node).filter(|status| status.is_leader);
        let led = shown.map(|status| status.region.clone()).collect();
        let Some(server) = &mut self.nodes[node].server else { return };
        server.work(led);
        let report = server.part().report();
        let is_lost = self.is_dangerous && self.rng.percent(LOST);
        let order = match is_lost || self.scheduler.is_away(now) {
            true => None,
            false => self.scheduler.collection_report(report, now),
        };
        let arrives = !self.is_dangerous || !self.rng.percent(LOST);
        match order.filter(|_| arrives) {
            Some(order) => {
                let at = now + self.rng.between(100, 5 * MILLISECOND);
                let order = Box::new(order);
                self.plan_txn_event(at, TxnEvent::Ordered { node, life, order, asked_at });
            }
            None => server.part().on_report_lost(),
        }
        self.note_safe_point();
        self.wake_executor(node);
    }

    pub(super) fn ordered(
        &mut self,
        node: usize,
        life: u64,
        order: ReportResponse,
        asked_at: Duration,
    ) {
        if let Some(server) = self.server_of(node, life) {
            let lease = Duration::from_millis(order.lease_ms);
            server.part().on_response(order, asked_at, Some(lease));
            self.wake_executor(node);
        }
    }

    /// Passes the scheduler's safe point on to the clients and the invariants.
    fn note_safe_point(&mut self) {
        let safe_point = self.scheduler.safe_point();
        let txns = self.txns();
        if txns.shared.safe_point.replace(safe_point) < safe_point {
            txns.records.collected_to(safe_point);
            self.trace.count("txn: safe point raised");
            self.trace.tell(self.now, "scheduler", || format!("safe point {safe_point}"));
        }
    }

    /// A store's question goes to the leader of the region of its key.
    pub(super) fn carry_question(&mut self, question: Question) {
        let key = question.key();
        let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
        let found = match self.scheduler.is_away(self.now) {
            true => None,
            false => self.scheduler.look_up(boundary),
        };
        let Some((region, Some(leader))) = found else {
            return question.refuse("the region has no known leader");
        };
        let to = Box::new(context_of(&region, leader));
        let is_inside = |user: &&Bytes| {
            let key = Key::of(user);
            let boundary = region_key(key.as_bytes()).expect("keys of users have the data prefix");
            region.contains_key(boundary)
        };
        let question = match question {
            Question::Secondaries(start_ts, keys, reply) => {
                let keys = keys.iter().take_while(is_inside).cloned().collect();
                Question::Secondaries(start_ts, keys, reply)
            }
            other => other,
        };
        self.trace.count("txn: collection asked about a transaction");
        let at = self.now + self.rng.between(100, 5 * MILLISECOND);
        self.plan_txn_event(at, TxnEvent::Inquire { to, question });
    }

    pub(super) fn inquire(&mut self, to: Box<Context>, question: Question) {
        let Some(node) = self.node_of(to.peer.unwrap_or_default().store_id) else { return };
        if let Some(until) = self.sleeps(node) {
            return self.plan_txn_event(until, TxnEvent::Inquire { to, question });
        }
        let life = self.nodes[node].life;
        let Some(server) = &mut self.nodes[node].server else {
            return question.refuse("the store is down");
        };
        let going = answer(server, *to, question);
        let task = server.begin(None, going);
        let deadline = TxnEvent::Deadline { node, life, task };
        self.plan_txn_event(self.now + super::DEADLINE, deadline);
        self.wake_executor(node);
    }

    /// Whether a region that a store leads has a record at or below `safe_point` other than the newest put of its key.
    fn leads_garbage(&self, node: usize, safe_point: Ts) -> bool {
        self.invariants.shown(node).filter(|status| status.is_leader).any(|status| {
            let (start, end) = data_range(&status.region.start_key, &status.region.end_key);
            let view = self.nodes[node].disk().engine().view();
            let mut cursor =
                view.cursor(ColumnFamily::Write, &KeyRange { start, end }).expect("memory is read");
            let (mut is_valid, mut last) = (cursor.seek_to_first(), Vec::new());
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
    pub(super) fn must_collect(&mut self) -> Result<(), Broken> {
        let (mut wanted, mut first) = (None, Ts::MAX);
        let end = self.now + super::trouble::END_MAX;
        while self.now < end {
            if wanted.is_none() {
                if self.settings.backups && !self.scheduler.is_away(self.now) {
                    self.scheduler.set_barrier("backup", Ts::ZERO, 0, self.now);
                    self.scheduler.set_barrier(skerry_backup::log::BARRIER, Ts::ZERO, 0, self.now);
                }
                wanted = self.raise_safe_point(0)?;
            }
            self.run_until(self.now + SECOND / 10)?;
            // A round may miss a region whose leader is changing. The next must not.
            if let Some(finished) =
                wanted.take_if(|wanted| self.scheduler.finished_round() >= *wanted)
            {
                first = first.min(finished);
                if !(0..self.nodes.len()).any(|node| self.leads_garbage(node, first)) {
                    return Ok(());
                }
            }
        }
        let what = format!(
            "garbage collection does not end, or leaves garbage\n{}",
            self.describe_cluster()
        );
        Err(Broken { invariant: "liveness", what })
    }
}

/// Returns the task that answers a question.
fn answer(server: &Server, context: Context, question: Question) -> TaskFuture {
    match question {
        Question::Status(request, reply) => {
            let served = serve(server, context, Request::Status(request));
            Box::pin(async move {
                let response = served.await;
                Box::new(move || drop(reply.send(response))) as Delivery
            })
        }
        Question::Commit(request, reply) => {
            let served = serve(server, context, Request::Commit(request));
            Box::pin(async move {
                let response = served.await;
                Box::new(move || drop(reply.send(response))) as Delivery
            })
        }
        Question::Secondaries(start_ts, keys, reply) => {
            let (count, start_version) = (keys.len(), start_ts.get());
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
