//! Drives the simulated stores: ticks, actor turns, messages, requests, and the stores' output.
//!
//! Every event at a store ends in [`World::after_store_event`], which sends the store's output, schedules turns for actors that
//! have work, and checks the invariants.

use std::sync::Arc;

use bytes::Bytes;
use protobuf::ProtobufEnum as _;
use raft::eraftpb::MessageType;
use skerry_base::random::Rng;
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::types::{PeerId, RegionId};
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::reply::{Outcome, Refusal};
use skerry_raftstore::message::{
    Command, CommandKind, Consistency, RegionView, RequestContext, WriteReceipt,
};

use super::clients::{Request, RequestPath, StoreResponse};
use super::faults::ActorKind;
use super::invariants::{InvariantViolation, ensure_store_alive};
use super::queue::Event;
use super::scheduler::Step;
use super::snapshots::{TransferResult, transfer_snapshot};
use super::trace::{MILLISECOND, Moment};
use super::world::{PendingResponse, ResponseOutbox, World};
use crate::checker::Action;

/// One in this many turns is late, as on a busy machine.
const LATE_TURN_ONE_IN: u64 = 2_000;

/// The size of a message beyond its raft payload.
const ENVELOPE_BYTES: u64 = 100;

/// Answers to clients that are lost, per thousand.
pub(super) const RESPONSE_LOSS_PER_MILLE: u64 = 3;

impl World {
    pub(super) fn tick(&mut self, node: usize, incarnation: u64) -> Result<(), InvariantViolation> {
        if self.nodes[node].incarnation != incarnation || self.nodes[node].store.is_none() {
            return Ok(());
        }
        let length = self.nodes[node].tick_length(self.config.tick_ms);
        if let Some(until) = self.paused_until(node) {
            // After a pause, threads may wake in any order.
            let wakes = until + self.rng.below(length);
            self.queue.schedule(wakes, Event::Tick { node, incarnation });
            return Ok(());
        }
        self.queue.schedule(self.now + length, Event::Tick { node, incarnation });
        self.nodes[node].advance_clock(self.now);
        if let Some(store) = &mut self.nodes[node].store {
            store.tick();
        }
        self.after_store_event(node)
    }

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
            return Ok(());
        }
        let acting = &mut self.nodes[node];
        if acting.stalled_until[actor] > self.now {
            let event = Event::RunActor { node, incarnation, actor };
            self.queue.schedule(acting.stalled_until[actor], event);
            return Ok(());
        }
        acting.scheduled[actor] = false;
        acting.advance_clock(self.now);
        let store = acting.store.as_mut().expect("looked at above");
        let outcome = store.run_actor(actor);
        if acting.disk().is_failing() {
            // Writes from before the power loss may survive.
            self.check_records(node)?;
            self.check_tenants(node)?;
            self.on_write_failed(node);
            return Ok(());
        }
        ensure_store_alive(&self.nodes[node], outcome)?;
        self.after_store_event(node)
    }

    pub(super) fn deliver(
        &mut self,
        node: usize,
        message: Box<RaftMessage>,
    ) -> Result<(), InvariantViolation> {
        if let Some(until) = self.paused_until(node) {
            self.queue.schedule(until, Event::Deliver { node, message });
            return Ok(());
        }
        self.report_disk_usage(node, message.from_peer.unwrap_or_default().store_id);
        let Some(store) = &mut self.nodes[node].store else { return Ok(()) };
        self.invariants.on_message_delivered(node, &message, self.now);
        self.trace.hash_event(self.now, 1, message.region_id);
        self.trace.hash_bytes(&message.message);
        store.receive(*message);
        self.after_store_event(node)
    }

    pub(super) fn deliver_snapshot(
        &mut self,
        (from, incarnation): (usize, u64),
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
        let is_restless = self.is_operator_active();
        let transfer = if is_open {
            transfer_snapshot(
                self.nodes[from].disk(),
                self.nodes[node].disk(),
                &message,
                is_restless,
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
        let acting = &mut self.nodes[node];
        let Some(store) = &mut acting.store else { return Ok(()) };
        let id = acting.id;
        let steps = self.steps;
        self.trace.log(self.now, format_args!("c{}", request.client), || {
            let action = &request.action;
            let key = request.key.escape_ascii();
            format!("at {steps} asks {id} for {action:?} of {key} by {:?}", request.path)
        });
        let letters = self.outbox.clone();
        let kind = match (&request.action, request.path) {
            (Action::Get, RequestPath::Replica) => {
                read_command(acting, &request, Consistency::Replica, letters)
            }
            (Action::Get, RequestPath::Lease) => {
                if let Some(outcome) = store.handle().reader().read(&context) {
                    self.trace.count("lease read");
                    let outcome = match outcome {
                        Ok(view) => Outcome::Done(view),
                        Err(refusal) => Outcome::Refused(refusal),
                    };
                    queue_response(&letters, &request, read_response(outcome, &request.key));
                    return self.after_store_event(node);
                }
                self.trace.count("lease read not possible");
                let shows = acting.clock_at(self.now);
                let mut shown = self.invariants.statuses(node);
                let has_expired = shown.any(|status| {
                    let is_over = status.lease.is_some_and(|until| until <= shows);
                    status.region.id == request.region.id && status.is_leader && is_over
                });
                if has_expired {
                    self.trace.count("lease expiry");
                }
                read_command(acting, &request, Consistency::Leader, letters)
            }
            (Action::Get, _) => read_command(acting, &request, Consistency::Leader, letters),
            _ => write_command(acting, &request, letters),
        };
        let store = self.nodes[node].store.as_mut().expect("looked at above");
        store.send_command(Command { context, kind });
        self.after_store_event(node)
    }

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
        self.trace.log(self.now, "op", || format!("{id} {name} {}", step.region));
        self.maybe_disrupt_voter_swap(node, &step);
        self.maybe_split_after_add_peer(&step);
        let letters = self.outbox.clone();
        let reply = self.nodes[node].replies.reply(move |outcome: Outcome<_>| {
            let ending = match outcome {
                Outcome::Done(_) => name,
                Outcome::Refused(_) => "operator: refused",
                Outcome::Unknown(_) => "operator: unknown",
            };
            letters.lock().push(PendingResponse::Operator(ending));
        });
        let acting = &mut self.nodes[node];
        let Some(store) = &mut acting.store else { return Ok(()) };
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
        let (digest, writes) = node.disk().write_digest();
        if writes != node.traced_writes {
            node.traced_writes = writes;
            self.last_write = (self.now, node.id);
            self.trace.hash_event(self.now, 3, digest);
        }
        for _ in 0..node.disk().take_no_space_errors() {
            self.trace.count("snapshot without space");
        }
        let Some(store) = &mut node.store else { return Ok(()) };
        let sent = store.take_sent();
        let reports = store.take_reports();
        let split_asks = store.take_split_requests();
        for actor in 0..store.actor_count() {
            if store.has_work(actor) && !node.scheduled[actor] {
                node.scheduled[actor] = true;
                let pause = turn_delay(&mut self.rng, &self.config, actor, node.disk_slowdown);
                let turn = Event::RunActor { node: number, incarnation: node.incarnation, actor };
                self.queue.schedule(self.now + pause, turn);
            }
        }
        self.invariants.check_store(&self.nodes, number, self.now, &mut self.trace)?;
        self.check_records(number)?;
        self.check_tenants(number)?;
        self.wake_executor(number);
        self.wake_etcd(number);
        for message in sent {
            self.invariants.check_sent_message(&self.nodes[number], &message)?;
            self.maybe_disrupt_merge(number, &message);
            self.send(number, message);
        }
        self.respond_to_orphans(number);
        for report in reports {
            self.invariants.check_region_report(&report)?;
            if !self.rng.percent(5) && self.network.reaches_scheduler(number) {
                let arrives = self.now + self.rng.between(200, 20 * MILLISECOND);
                let arrives = arrives + self.report_delay();
                self.queue.schedule(arrives, Event::Report(Box::new(report)));
            }
        }
        for ask in split_asks.into_iter().filter(|_| self.network.reaches_scheduler(number)) {
            let arrives = self.now + self.rng.between(200, 20 * MILLISECOND);
            self.queue.schedule(arrives, Event::SplitRequest(Box::new(ask)));
        }
        self.flush_outbox(number)
    }

    /// Has the scheduler judge the replicas of a store that have lost contact with all their peers.
    fn respond_to_orphans(&mut self, node: usize) {
        let Some(store) = &mut self.nodes[node].store else {
            return;
        };
        let orphans = store.take_orphaned();
        for orphan in orphans.iter().filter(|_| self.network.reaches_scheduler(node)) {
            let own =
                self.invariants.statuses(node).find(|status| status.peer.id == orphan.peer.id);
            if let Some(verdict) =
                own.and_then(|own| self.scheduler.tombstone_for_orphan(orphan, &own.region))
            {
                self.trace.count("orphan told by the scheduler");
                self.queue.schedule(
                    self.now + MILLISECOND,
                    Event::Deliver { node, message: Box::new(verdict) },
                );
            }
        }
    }

    fn send(&mut self, from: usize, mut message: RaftMessage) {
        let Some(to) = self.node_of(message.to_peer.unwrap_or_default().store_id) else { return };
        if peek_message_type(&message.message) == Some(MessageType::MsgSnapshot) {
            let arrives = self.now + self.rng.between(2 * MILLISECOND, 400 * MILLISECOND);
            let incarnation = self.nodes[from].incarnation;
            let message = Box::new(message);
            let event = Event::DeliverSnapshot { from, incarnation, node: to, message };
            return self.queue.schedule(arrives, event);
        }
        self.messages_sent += u64::from(message.region_id > 0);
        if let Some(news) = self.maybe_unknown_message(from, to, &message) {
            let arrives = self.now + MILLISECOND;
            self.queue.schedule(arrives, Event::Deliver { node: to, message: Box::new(news) });
        }
        self.strip_newer_fields(from, to, &mut message);
        let bytes = message.message.len() as u64 + ENVELOPE_BYTES;
        match self.network.send(from, to, bytes, self.now) {
            [None, None] => {
                if self.rng.percent(20)
                    && let Some(store) = &mut self.nodes[from].store
                {
                    let to_peer = PeerId::new(message.to_peer.unwrap_or_default().id);
                    store.handle().report_unreachable(RegionId::new(message.region_id), to_peer);
                }
            }
            ways => {
                let held = self.extra_link_delay(from, to);
                for way in ways.into_iter().flatten() {
                    let message = Box::new(message.clone());
                    self.queue
                        .schedule(self.now + held + way, Event::Deliver { node: to, message });
                }
            }
        }
    }

    fn flush_outbox(&mut self, number: usize) -> Result<(), InvariantViolation> {
        let letters = std::mem::take(&mut *self.outbox.lock());
        for letter in letters {
            match letter {
                PendingResponse::Operator(ending) => self.trace.count(ending),
                PendingResponse::Script { request_id, region, response: told } => {
                    self.deliver_script_response(request_id, region, told)?
                }
                PendingResponse::Client {
                    client,
                    attempt,
                    region,
                    is_replica_read,
                    response: answer,
                } => {
                    if let StoreResponse::Written { index, term, .. } = answer {
                        self.invariants.check_acknowledged_write(region, index, term)?;
                    }
                    let leads = self
                        .invariants
                        .statuses(number)
                        .any(|status| status.region.id == region && status.is_leader);
                    if is_replica_read && !leads && matches!(answer, StoreResponse::Found(_)) {
                        self.trace.count("follower read");
                    }
                    if self.long_fault.is_none() && self.rng.below(1_000) < RESPONSE_LOSS_PER_MILLE
                    {
                        continue;
                    }
                    let arrives = self.now + self.rng.between(100, MILLISECOND);
                    let answer = Box::new(answer);
                    self.queue.schedule(
                        arrives,
                        Event::Response { client, attempt, region, response: answer },
                    );
                }
            }
        }
        Ok(())
    }
}

/// How long an actor waits for its thread, or for its disk.
fn turn_delay(rng: &mut Rng, config: &RaftConfig, actor: usize, disk_slowness: u64) -> Moment {
    let hiccup = match rng.below(LATE_TURN_ONE_IN) {
        0 => rng.between(10 * MILLISECOND, 400 * MILLISECOND),
        _ => 0,
    };
    hiccup
        + match actor_kind(config, actor) {
            ActorKind::Workers => rng.between(10, 300),
            ActorKind::LogWriter => disk_slowness * rng.between(200, 2 * MILLISECOND),
            ActorKind::Appliers => disk_slowness * rng.between(20, 500),
            ActorKind::Store => rng.between(50, 500),
            ActorKind::Background => disk_slowness * rng.between(MILLISECOND, 30 * MILLISECOND),
        }
}

/// Which kind an actor is, by its number.
pub(super) fn actor_kind(config: &RaftConfig, actor: usize) -> ActorKind {
    let workers = config.workers;
    let appliers = config.apply_workers;
    match actor {
        _ if actor < workers => ActorKind::Workers,
        _ if actor == workers => ActorKind::LogWriter,
        _ if actor <= workers + appliers => ActorKind::Appliers,
        _ if actor == workers + appliers + 1 => ActorKind::Store,
        _ => ActorKind::Background,
    }
}

/// The type of an encoded raft message, without decoding it: field 1 comes first and is left out for 0.
pub(super) fn peek_message_type(message: &[u8]) -> Option<MessageType> {
    match message {
        [0x08, kind, ..] => MessageType::from_i32(i32::from(*kind)),
        _ => None,
    }
}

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

fn queue_response(letters: &ResponseOutbox, request: &Request, response: StoreResponse) {
    letters.lock().push(PendingResponse::Client {
        client: request.client,
        attempt: request.attempt,
        region: request.region.id,
        is_replica_read: request.path == RequestPath::Replica,
        response,
    });
}

fn write_command(
    node: &super::node::Node,
    request: &Request,
    letters: ResponseOutbox,
) -> CommandKind {
    let mut batch = WriteBatch::new();
    let key = data_key(&request.key);
    match &request.action {
        Action::Put(value) => batch.put(ColumnFamily::Raw, key, value.clone()),
        _ => batch.delete(ColumnFamily::Raw, key),
    }
    let request = Arc::new(request.clone());
    let reply = node.replies.reply(move |outcome: Outcome<WriteReceipt>| {
        let answer = match outcome {
            Outcome::Done(WriteReceipt { index, term, .. }) => StoreResponse::Written {
                region_id: request.region.region_id(),
                index,
                term: term.get(),
            },
            Outcome::Refused(refusal) => StoreResponse::Refused(refusal),
            Outcome::Unknown(_) => StoreResponse::Unknown,
        };
        queue_response(&letters, &request, answer);
    });
    CommandKind::Write { batch, reply }
}

fn read_command(
    node: &super::node::Node,
    request: &Request,
    consistency: Consistency,
    letters: ResponseOutbox,
) -> CommandKind {
    let request = request.clone();
    let reply = node.replies.reply(move |outcome: Outcome<RegionView>| {
        let answer = read_response(outcome, &request.key);
        queue_response(&letters, &request, answer);
    });
    CommandKind::Read { consistency, reply }
}

/// Reads a key from a view, or refuses if the key is outside the view's region.
fn read_response(outcome: Outcome<RegionView>, key: &Bytes) -> StoreResponse {
    match outcome {
        Outcome::Done(RegionView { view, region, .. }) => {
            if !region.contains_key(key) {
                return StoreResponse::Refused(Refusal::KeyNotInRegion {
                    key: key.clone(),
                    region,
                });
            }
            StoreResponse::Found(
                view.get(ColumnFamily::Raw, &data_key(key)).expect("memory is read"),
            )
        }
        Outcome::Refused(refusal) => StoreResponse::Refused(refusal),
        Outcome::Unknown(_) => StoreResponse::Unknown,
    }
}
