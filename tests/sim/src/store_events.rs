//! Drives the simulated stores: ticks, actor turns, messages, requests, and the stores' output.
//!
//! Every event at a store ends in [`World::after_store_event`], which sends the store's output, schedules turns for
//! actors that have work, and checks the invariants.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::MessageType;
use skerry_base::random::Rng;
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId};
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::counts::peek_message_type;
use skerry_raftstore::message::effects::{AskSplit, RegionReport};
use skerry_raftstore::message::external::CheckRequest;
use skerry_raftstore::message::reply::{Outcome, Refusal};
use skerry_raftstore::message::{
    Command, CommandKind, Consistency, RegionView, RequestContext, WriteReceipt,
};

use super::clients::{Request, RequestPath, StoreResponse};
use super::faults::ActorKind;
use super::invariants::{InvariantViolation, ensure_store_alive};
use super::message_filters::Traffic;
use super::node::Node;
use super::queue::Event;
use super::scheduler::Step;
use super::snapshots::{TransferResult, transfer_snapshot};
use super::trace::{MILLISECOND, Moment};
use super::world::{PendingResponse, ResponseOutbox, World};
use crate::checker::Action;
use crate::timeline::hooks;

/// One in this many turns is late, as on a busy machine.
const LATE_TURN_ONE_IN: u64 = 2_000;

/// The size of a message beyond its raft payload.
pub(super) const ENVELOPE_BYTES: u64 = 100;

/// The percentage of region reports that are lost on their way to the scheduler.
const REPORT_LOSS_PERCENT: u64 = 5;

/// The percentage of lost messages for which the sender learns that the peer is unreachable.
const UNREACHABLE_REPORT_PERCENT: u64 = 20;

/// How many of a thousand responses to clients are lost.
pub(super) const RESPONSE_LOSS_PER_MILLE: u64 = 3;

impl World {
    /// Ticks a store and schedules its next tick.
    pub(super) fn tick(&mut self, node: usize, incarnation: u64) -> Result<(), InvariantViolation> {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].store.is_none() {
            return Ok(());
        }

        let tick_length = self.nodes[node].tick_length(self.config.tick_ms);
        if let Some(until) = self.paused_until(node) {
            // After a pause, threads may wake in any order.
            let wakes_at = until + self.rng.below(tick_length);
            self.queue.schedule(wakes_at, Event::Tick { node, incarnation });
            self.nodes[node].record_postponement(wakes_at);
            return Ok(());
        }

        self.queue.schedule(self.now + tick_length, Event::Tick { node, incarnation });
        self.nodes[node].advance_clock(self.now);
        if let Some(store) = &mut self.nodes[node].store {
            store.tick();
        }
        self.after_store_event(node)
    }

    /// Gives an actor one turn, or postpones the turn if the store is paused or the actor is stalled.
    pub(super) fn run_actor(
        &mut self,
        node: usize,
        incarnation: u64,
        actor: usize,
    ) -> Result<(), InvariantViolation> {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].store.is_none() {
            return Ok(());
        }
        if let Some(until) = self.paused_until(node) {
            self.queue.schedule(until, Event::RunActor { node, incarnation, actor });
            self.nodes[node].record_postponement(until);
            return Ok(());
        }
        let machine = &mut self.nodes[node];
        if machine.stalled_until[actor] > self.now {
            let event = Event::RunActor { node, incarnation, actor };
            self.queue.schedule(machine.stalled_until[actor], event);
            machine.record_postponement(machine.stalled_until[actor]);
            return Ok(());
        }

        machine.scheduled[actor] = false;
        machine.advance_clock(self.now);
        let store = machine.store.as_mut().expect("the store is running");
        let outcome = store.run_actor(actor);

        if machine.disk().is_failing() {
            // Writes from before the failure may survive, so the checkers must see them.
            self.check_records(node)?;
            self.check_tenants(node)?;
            self.on_write_failed(node);
            return Ok(());
        }
        ensure_store_alive(&self.nodes[node], outcome)?;
        self.after_store_event(node)
    }

    /// Delivers a raft message. A paused store receives it after the pause, and a stopped store never does.
    pub(super) fn deliver(
        &mut self,
        node: usize,
        message: Box<RaftMessage>,
    ) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.queue.schedule(until, Event::Deliver { node, message });
            return Ok(());
        }

        self.nodes[node].advance_clock(self.now);
        self.report_disk_usage(node, message.from_peer.unwrap_or_default().store_id);
        let Some(store) = &mut self.nodes[node].store else { return Ok(()) };
        self.invariants.on_message_delivered(node, &message, self.now);
        self.trace.hash_event(self.now, 1, message.region_id);
        self.trace.hash_bytes(&message.message);
        store.receive(*message);
        self.after_store_event(node)
    }

    /// Copies a snapshot's files to `node`, reports the result to the sender, and on success delivers the message.
    /// The sender gets no report if it has restarted since `incarnation`.
    pub(super) fn deliver_snapshot(
        &mut self,
        from: usize,
        incarnation: u64,
        node: usize,
        message: Box<RaftMessage>,
    ) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.queue.schedule(until, Event::DeliverSnapshot { from, incarnation, node, message });
            return Ok(());
        }

        let region_id = RegionId::new(message.region_id);
        let to_peer = PeerId::new(message.to_peer.unwrap_or_default().id);
        let is_open = self.nodes[node].store.is_some() && self.network.is_open(from, node);
        let may_lose_power = self.is_operator_active()
            && self.settings.is_enabled("snapshot torn by a loss of power");
        let transfer = if is_open {
            transfer_snapshot(
                self.nodes[from].disk(),
                self.nodes[node].disk(),
                &message,
                may_lose_power,
                &mut self.rng,
            )
        } else {
            TransferResult::Failed
        };

        self.trace.count(match transfer {
            TransferResult::Arrived | TransferResult::AcceptedCorrupted => "snapshot sent",
            TransferResult::Failed => "snapshot lost",
            TransferResult::Refused => "corrupted snapshot refused",
            TransferResult::PowerLost => "snapshot torn by a loss of power",
        });
        if transfer == TransferResult::PowerLost {
            self.lose_power(node);
        }

        // A receiver that has the files from an earlier message discards the new ones, corrupted or not.
        let arrived =
            matches!(transfer, TransferResult::Arrived | TransferResult::AcceptedCorrupted);
        if self.nodes[from].incarnation == incarnation
            && let Some(sender) = &mut self.nodes[from].store
        {
            sender.handle().report_snapshot_sent(region_id, to_peer, arrived);
            self.after_store_event(from)?;
        }
        if arrived { self.deliver(node, message) } else { Ok(()) }
    }

    /// Returns when a store's pause ends, if it is paused.
    pub(super) fn paused_until(&self, node: usize) -> Option<Moment> {
        let until = self.nodes[node].paused_until;
        (until > self.now).then_some(until)
    }

    // ---- Requests -----------------------------------------------------------------------------------

    /// Handles a client's request as a server would: checks for disk space, then reads locally or sends a command.
    pub(super) fn on_client_request(&mut self, request: Request) -> Result<(), InvariantViolation> {
        let Some(node) = self.node_of(request.store.get()) else { return Ok(()) };
        if let Some(until) = self.paused_until(node) {
            self.queue.schedule(until, Event::Request(Box::new(request)));
            return Ok(());
        }

        let context = RequestContext {
            region_id: request.region.region_id(),
            epoch: request.region.epoch(),
            ..RequestContext::default()
        };
        self.nodes[node].advance_clock(self.now);
        if !self.has_space_for(node, &request)? {
            queue_response(
                &self.outbox,
                &request,
                StoreResponse::Refused(Refusal::Busy("disks are full")),
            );
            return self.after_store_event(node);
        }

        let is_hung = request.action == Action::Get && self.do_reads_hang(node);
        let machine = &mut self.nodes[node];
        let Some(store) = &mut machine.store else { return Ok(()) };
        store.handle().report_client_activity();
        if is_hung {
            return Ok(());
        }

        let id = machine.id;
        hooks::request(format_args!("c{}", request.client), &request.key, || {
            format!("reaches {id} via {:?}", request.path)
        });

        let outbox = self.outbox.clone();
        let kind = match (&request.action, request.path) {
            (Action::Get, RequestPath::Replica) => {
                read_command(machine, &request, Consistency::Replica, outbox)
            }
            (Action::Get, RequestPath::Lease) => {
                if let Some(outcome) = store.handle().reader().read(&context) {
                    self.trace.count("lease read");
                    let outcome = match outcome {
                        Ok(view) => Outcome::Done(view),
                        Err(refusal) => Outcome::Refused(refusal),
                    };
                    queue_response(&outbox, &request, read_response(outcome, &request.key));
                    return self.after_store_event(node);
                }

                self.trace.count("lease read not possible");
                let clock_reading = machine.clock_at(self.now);
                let mut statuses = self.invariants.statuses(node);
                let has_expired = statuses.any(|status| {
                    let is_expired = status.lease.is_some_and(|until| until <= clock_reading);
                    status.region.id == request.region.id && status.is_leader && is_expired
                });
                if has_expired {
                    self.trace.count("lease expiry");
                }
                read_command(machine, &request, Consistency::Leader, outbox)
            }
            (Action::Get, _) => read_command(machine, &request, Consistency::Leader, outbox),
            _ => write_command(machine, &request, outbox),
        };

        let store = self.nodes[node].store.as_mut().expect("the store is running");
        store.send_command(Command { context, kind });
        self.after_store_event(node)
    }

    /// Hands an operator's step to the leader. The step is lost if the store is paused or cut off from the scheduler.
    pub(super) fn on_operator_step(&mut self, step: Step) -> Result<(), InvariantViolation> {
        let Some(node) = self.node_of(step.leader.store_id) else { return Ok(()) };
        if self.paused_until(node).is_some() || !self.network.reaches_scheduler(node) {
            return Ok(());
        }

        let context = RequestContext {
            region_id: step.region.region_id(),
            epoch: step.region.epoch(),
            ..RequestContext::default()
        };
        let name = operator_event_name(&step.command);
        let id = self.nodes[node].id;
        self.trace.log(self.now, "operator", || format!("{id} {name} {}", step.region));
        self.maybe_disrupt_voter_swap(node, &step);
        self.maybe_disrupt_step(node, &step);
        self.maybe_split_after_add_peer(&step);

        let outbox = self.outbox.clone();
        let reply = self.nodes[node].replies.reply(move |outcome: Outcome<_>| {
            let counter = match outcome {
                Outcome::Done(_) => name,
                Outcome::Refused(_) => "operator: refused",
                Outcome::Unknown(_) => "operator: unknown",
            };
            outbox.lock().push(PendingResponse::Operator(counter));
        });

        let machine = &mut self.nodes[node];
        let Some(store) = &mut machine.store else { return Ok(()) };
        store.send_command(Command {
            context,
            kind: CommandKind::Admin { request: step.command, reply },
        });
        self.after_store_event(node)
    }

    // ---- Output -------------------------------------------------------------------------------------

    /// Runs after every event at a store: schedules turns, checks invariants and sends the store's output.
    pub(super) fn after_store_event(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let node = &mut self.nodes[number];
        let writes = node.disk().write_count();
        if writes != node.traced_writes {
            node.traced_writes = writes;
            self.last_write = (self.now, node.id);
            self.trace.hash_event(self.now, 3, node.disk().write_digest());
        }
        for _ in 0..node.disk().take_no_space_errors() {
            self.trace.count("snapshot without space");
        }

        let Some(store) = &mut node.store else { return Ok(()) };
        let changed = store.take_changed_statuses();
        let sent = store.take_sent();
        let reports = store.take_reports();
        let split_requests = store.take_split_requests();
        let check_requests = store.take_check_requests();

        for actor in 0..store.actor_count() {
            if !node.scheduled[actor] && store.has_work(actor) {
                node.scheduled[actor] = true;
                let delay = turn_delay(&mut self.rng, &self.config, actor, node.disk_slowdown);
                let turn = Event::RunActor { node: number, incarnation: node.incarnation, actor };
                self.queue.schedule(self.now + delay, turn);
            }
        }

        // This also refreshes the replica statuses, which the steps below read.
        self.invariants.check_store(&self.nodes, number, changed, self.now, &mut self.trace)?;
        self.invariants.check_former_leaders(&mut self.nodes, self.now)?;
        self.check_in_memory_locks(number)?;
        self.check_records(number)?;
        self.check_tenants(number)?;
        self.wake_executor(number);
        self.wake_etcd(number);

        self.message_counts.record(&sent);
        for message in sent {
            // A message that violates an invariant is never sent, but the timeline must show it.
            self.invariants
                .check_sent_message(&self.nodes[number], &message)
                .inspect_err(|_| hooks::store_message(&message, Some(self.now)))?;
            self.maybe_disrupt_merge(number, &message);
            self.maybe_disrupt_transfer(number, &message);
            self.send(number, message);
        }
        self.check_stores(number, check_requests);
        self.respond_to_orphans(number);
        self.send_to_scheduler(number, reports, split_requests)?;
        self.flush_outbox(number)
    }

    /// Makes the checks that other stores have requested from node `number`. They take no time.
    fn check_stores(&mut self, number: usize, requests: Vec<CheckRequest>) {
        for request in requests {
            let Some(checked) = self.node_of(request.store_id.get()) else { continue };
            let is_reachable = self.nodes[checked].is_active(self.now)
                && self.network.is_open(number, checked)
                && self.network.is_open(checked, number);
            let failure = if is_reachable {
                self.do_reads_hang(checked).then_some("reads hang")
            } else {
                Some("new connections time out")
            };

            if let Some(store) = &self.nodes[number].store {
                store.handle().report_check(request, failure);
            }
        }
    }

    /// Sends the region reports and split requests of node `number`, if it can reach the scheduler.
    fn send_to_scheduler(
        &mut self,
        number: usize,
        reports: Vec<RegionReport>,
        split_requests: Vec<AskSplit>,
    ) -> Result<(), InvariantViolation> {
        let is_reachable = self.network.reaches_scheduler(number);
        for report in reports {
            self.invariants.check_region_report(&report)?;
            if !self.rng.percent(REPORT_LOSS_PERCENT) && is_reachable {
                let network_delay = self.rng.between(200, 20 * MILLISECOND);
                let arrives_at = self.now + network_delay + self.report_delay();
                self.queue.schedule(arrives_at, Event::Report(Box::new(report)));
            }
        }

        if is_reachable {
            for request in split_requests {
                let arrives_at = self.now + self.rng.between(200, 20 * MILLISECOND);
                self.queue.schedule(arrives_at, Event::SplitRequest(Box::new(request)));
            }
        }
        Ok(())
    }

    /// Reports the replicas that have lost contact with all their peers to the scheduler, which responds with a
    /// tombstone message for each one that has been removed.
    fn respond_to_orphans(&mut self, node: usize) {
        let Some(store) = &mut self.nodes[node].store else {
            return;
        };
        let orphans = store.take_orphaned();
        if !self.network.reaches_scheduler(node) {
            return;
        }

        for orphan in &orphans {
            let replica =
                self.invariants.statuses(node).find(|status| status.peer.id == orphan.peer.id);
            if let Some(replica) = replica
                && let Some(tombstone) =
                    self.scheduler.tombstone_for_orphan(orphan, &replica.region)
            {
                self.trace.count("tombstone sent to an orphan");
                self.queue.schedule(
                    self.now + MILLISECOND,
                    Event::Deliver { node, message: Box::new(tombstone) },
                );
            }
        }
    }

    /// Sends a raft message over the simulated network. Snapshots travel separately, and take longer.
    fn send(&mut self, from: usize, message: RaftMessage) {
        let Some(to) = self.node_of(message.to_peer.unwrap_or_default().store_id) else { return };
        if peek_message_type(&message.message) == Some(MessageType::MsgSnapshot) {
            let arrives_at = self.now + self.rng.between(2 * MILLISECOND, 400 * MILLISECOND);
            hooks::store_message(&message, Some(arrives_at));
            let incarnation = self.nodes[from].incarnation;
            let message = Box::new(message);
            let event = Event::DeliverSnapshot { from, incarnation, node: to, message };
            return self.queue.schedule(arrives_at, event);
        }

        self.messages_sent += u64::from(message.region_id > 0);
        let Some(filter_delay) = self.filters.apply(from, to, Traffic::of(&message), self.now)
        else {
            hooks::store_message(&message, None);
            return;
        };
        if let Some(unknown) = self.maybe_unknown_message(&message) {
            let arrives_at = self.now + MILLISECOND;
            self.queue
                .schedule(arrives_at, Event::Deliver { node: to, message: Box::new(unknown) });
        }

        if self.must_queue(from, to, &message) {
            return self.enqueue_data(from, to, message);
        }

        let bytes = message.message.len() as u64 + ENVELOPE_BYTES;
        match self.network.send(from, to, bytes, self.now) {
            [None, None] => {
                hooks::store_message(&message, None);
                if self.rng.percent(UNREACHABLE_REPORT_PERCENT)
                    && let Some(store) = &mut self.nodes[from].store
                {
                    let to_peer = PeerId::new(message.to_peer.unwrap_or_default().id);
                    store.handle().report_unreachable(RegionId::new(message.region_id), to_peer);
                }
            }
            delays => {
                let extra_delay = filter_delay + self.extra_link_delay(from, to);
                let delays = delays.into_iter().flatten();
                // This clones the message only if the network duplicates it.
                let copies = std::iter::repeat_n(Box::new(message), delays.clone().count());
                for (delay, message) in delays.zip(copies) {
                    hooks::store_message(&message, Some(self.now + extra_delay + delay));
                    self.queue.schedule(
                        self.now + extra_delay + delay,
                        Event::Deliver { node: to, message },
                    );
                }
            }
        }
    }

    /// Checks and sends the responses that node `number` has produced.
    fn flush_outbox(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let responses = std::mem::take(&mut *self.outbox.lock());
        for pending in responses {
            match pending {
                PendingResponse::Operator(counter) => self.trace.count(counter),
                PendingResponse::Script { request_id, region, response } => {
                    self.deliver_script_response(request_id, region, response)?
                }
                PendingResponse::Client { client, attempt, region, is_replica_read, response } => {
                    if let StoreResponse::Written { index, term, .. } = response {
                        self.invariants.check_acknowledged_write(region, index, term)?;
                    }

                    let mut statuses = self.invariants.statuses(number);
                    if is_replica_read
                        && matches!(response, StoreResponse::Found(_))
                        && !statuses.any(|status| status.region.id == region && status.is_leader)
                    {
                        self.trace.count("follower read");
                    }

                    // In a run with a long fault nothing else may fail, because latencies are checked.
                    if self.long_fault.is_none() && self.rng.below(1_000) < RESPONSE_LOSS_PER_MILLE
                    {
                        continue;
                    }
                    let arrives_at = self.now + self.rng.between(100, MILLISECOND);
                    let response = Box::new(response);
                    self.queue.schedule(
                        arrives_at,
                        Event::Response { client, attempt, region, response },
                    );
                }
            }
        }
        Ok(())
    }
}

/// Draws how long an actor waits for its thread or its disk before its next turn.
fn turn_delay(rng: &mut Rng, config: &RaftConfig, actor: usize, disk_slowdown: u64) -> Moment {
    let is_late = rng.below(LATE_TURN_ONE_IN) == 0;
    let extra_delay = if is_late { rng.between(10 * MILLISECOND, 400 * MILLISECOND) } else { 0 };

    let usual_delay = match actor_kind(config, actor) {
        ActorKind::Workers => rng.between(10, 300),
        ActorKind::LogWriter => disk_slowdown * rng.between(200, 2 * MILLISECOND),
        ActorKind::Appliers => disk_slowdown * rng.between(20, 500),
        ActorKind::Store => rng.between(50, 500),
        ActorKind::Background => disk_slowdown * rng.between(MILLISECOND, 30 * MILLISECOND),
    };
    usual_delay + extra_delay
}

/// Returns the kind of the actor with this index in its store.
pub(super) fn actor_kind(config: &RaftConfig, actor: usize) -> ActorKind {
    let log_writer = config.workers;
    let store_worker = log_writer + config.apply_workers + 1;

    if actor < log_writer {
        ActorKind::Workers
    } else if actor == log_writer {
        ActorKind::LogWriter
    } else if actor < store_worker {
        ActorKind::Appliers
    } else if actor == store_worker {
        ActorKind::Store
    } else {
        ActorKind::Background
    }
}

/// Returns the name of the counter for a successful operator step.
fn operator_event_name(command: &admin_request::Command) -> &'static str {
    match command {
        admin_request::Command::CompactLog(_) => "operator: compact",
        admin_request::Command::TransferLeader(_) => "operator: transfer",
        admin_request::Command::Splits(_) => "operator: split",
        admin_request::Command::Merge(_) => "operator: merge",
        admin_request::Command::ChangePeerV2(change) => match change.changes.len() {
            0 => "operator: leave joint",
            1 => "operator: change of one peer",
            _ => "operator: change of several peers",
        },
    }
}

fn queue_response(outbox: &ResponseOutbox, request: &Request, response: StoreResponse) {
    outbox.lock().push(PendingResponse::Client {
        client: request.client,
        attempt: request.attempt,
        region: request.region.id,
        is_replica_read: request.path == RequestPath::Replica,
        response,
    });
}

/// Builds the command for a client's put or delete. Its response goes to `outbox`.
fn write_command(node: &Node, request: &Request, outbox: ResponseOutbox) -> CommandKind {
    let mut batch = WriteBatch::new();
    let key = data_key(&request.key);
    match &request.action {
        Action::Put(value) => batch.put(ColumnFamily::Raw, key, value.clone()),
        _ => batch.delete(ColumnFamily::Raw, key),
    }

    let request = Arc::new(request.clone());
    let reply = node.replies.reply(move |outcome: Outcome<WriteReceipt>| {
        let response = match outcome {
            Outcome::Done(WriteReceipt { index, term, .. }) => StoreResponse::Written {
                region_id: request.region.region_id(),
                index,
                term: term.get(),
            },
            Outcome::Refused(refusal) => StoreResponse::Refused(refusal),
            Outcome::Unknown(_) => StoreResponse::Unknown,
        };
        queue_response(&outbox, &request, response);
    });
    CommandKind::Write { batch, reply }
}

/// Builds the command for a client's read. Its response goes to `outbox`.
fn read_command(
    node: &Node,
    request: &Request,
    consistency: Consistency,
    outbox: ResponseOutbox,
) -> CommandKind {
    let request = request.clone();
    let reply = node.replies.reply(move |outcome: Outcome<RegionView>| {
        let response = read_response(outcome, &request.key);
        queue_response(&outbox, &request, response);
    });
    CommandKind::Read { consistency, reply }
}

/// Reads a key from a view, or refuses if the key is outside the view's region.
fn read_response(outcome: Outcome<RegionView>, key: &Bytes) -> StoreResponse {
    match outcome {
        Outcome::Done(RegionView { data: view, region, .. }) => {
            if !region.contains_key(key) {
                return StoreResponse::Refused(Refusal::KeyNotInRegion {
                    key: key.clone(),
                    region,
                });
            }
            StoreResponse::Found(
                view.get(ColumnFamily::Raw, &data_key(key)).expect("in-memory reads succeed"),
            )
        }
        Outcome::Refused(refusal) => StoreResponse::Refused(refusal),
        Outcome::Unknown(_) => StoreResponse::Unknown,
    }
}
