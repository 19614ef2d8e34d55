//! A world that a script drives: there are no faults and no requests unless the script asks for them.
//!
//! 1. [`World::scripted`] begins with a replica of the first region on every store and all stores running.
//! 2. [`World::send_script_request`] sends a [`ScriptRequest`] to a store, as a client or the scheduler would.
//!    [`World::run_for`] advances time, and [`World::take_script_response`] polls for the response. It may never
//!    arrive: stores lose power, and a few responses are lost.
//! 3. In between, the script partitions and degrades the network and turns power off and on.
//! 4. [`World::finish`] ends all faults and makes the usual final checks: progress, convergence and linearizability.
//!
//! The invariants are checked after every step, as in any other run.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine, WriteBatch};
use skerry_raftstore::message::reply::{Outcome, Refusal, Reply, ReplyTracker};
use skerry_raftstore::message::{
    AdminResult, Command, CommandKind, Consistency, RegionView, RequestContext, WriteReceipt,
};
use skerry_raftstore::peer::PeerStatus;

use super::invariants::InvariantViolation;
use super::network::Network;
use super::queue::Event;
use super::store_events::RESPONSE_LOSS_PER_MILLE;
use super::trace::{MILLISECOND, Moment};
use super::world::{PendingResponse, ResponseOutbox, World};
use super::{Failure, Settings, Summary};

/// A request from a script to one store.
#[derive(Clone, Debug)]
pub struct ScriptRequest {
    pub store: StoreId,
    /// The region, as the script believes it to be.
    pub context: RequestContext,
    pub command: ScriptCommand,
}

/// The operation that a [`ScriptRequest`] performs.
#[derive(Clone, Debug)]
pub enum ScriptCommand {
    /// Writes a batch, whose keys must already be encoded as data keys.
    Write(WriteBatch),
    /// Gets a view of the region's data.
    Read(Consistency),
    /// Changes the region itself, for example its range or its peers.
    Admin(admin_request::Command),
}

/// A store's response to a [`ScriptRequest`].
#[derive(Debug)]
pub enum ScriptResponse {
    /// The write was applied.
    Written(WriteReceipt),
    /// The result of a read.
    View(RegionView),
    /// The region was changed.
    Changed(AdminResult),
    /// The request had no effect.
    Refused(Refusal),
    /// The request may or may not have taken effect.
    Unknown,
}

/// Identifies a request until its response is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScriptRequestId(u64);

/// The number of requests that a script has sent, and the responses that it has not yet taken.
#[derive(Debug, Default)]
pub(super) struct ScriptMailbox {
    sent: u64,
    responses: BTreeMap<ScriptRequestId, ScriptResponse>,
}

impl World {
    /// Creates a world in which every store is running and has a replica of the first region.
    pub fn scripted(settings: Settings, config: RaftConfig) -> Result<World, Failure> {
        let stores = settings.stores;
        let mut world = World::with_config(settings, stores, config);
        world.expected_voters = None;
        for node in 0..stores {
            world.power_on(node)?;
        }
        Ok(world)
    }

    /// Advances the simulated time, handling all events on the way.
    pub fn run_for(&mut self, duration: Moment) -> Result<(), Failure> {
        self.run_until(self.now + duration).map_err(|violation| self.failure(&violation))
    }

    pub fn now(&self) -> Moment {
        self.now
    }

    /// Sends a request, and returns the id with which to poll for its response.
    pub fn send_script_request(&mut self, request: ScriptRequest) -> ScriptRequestId {
        self.script_mailbox.sent += 1;
        let request_id = ScriptRequestId(self.script_mailbox.sent);
        let arrives_at = self.now + self.rng.between(100, MILLISECOND);
        self.queue.schedule(arrives_at, Event::ScriptRequest(Box::new(request), request_id));
        request_id
    }

    /// Takes the response to a request, if it has arrived.
    pub fn take_script_response(&mut self, request_id: ScriptRequestId) -> Option<ScriptResponse> {
        self.script_mailbox.responses.remove(&request_id)
    }

    /// Starts or stops the background clients.
    pub fn set_clients_active(&mut self, is_active: bool) {
        if is_active && !self.has_active_clients {
            for client in 0..self.clients.len() {
                let at = self.now + self.rng.below(50 * MILLISECOND);
                self.queue.schedule(at, Event::ClientSend { client });
            }
        }
        self.has_active_clients = is_active;
    }

    /// Turns a store's power off: it stops at once, and its disk loses what was not synced.
    pub fn power_off(&mut self, node: usize) {
        if self.nodes[node].store.is_some() {
            self.lose_power_now(node);
        }
    }

    /// Turns a store's power on again.
    pub fn power_on(&mut self, node: usize) -> Result<(), Failure> {
        self.start_store(node).map_err(|violation| self.failure(&violation))
    }

    /// Makes a store lose power in mid-turn, after `writes` more writes. It restarts by itself.
    pub fn power_off_at_write(&mut self, node: usize, writes: u64) {
        self.nodes[node].disk().fail_after_writes(writes);
    }

    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// Seeded randomness for the script.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Counts an event of the script, and adds it to the trace.
    pub fn count(&mut self, name: &'static str) {
        self.trace.log(self.now, "!", || name.to_string());
        self.trace.count(name);
    }

    /// Adds a line to the trace.
    pub fn log_event(&self, message: impl FnOnce() -> String) {
        self.trace.log(self.now, "lab", message);
    }

    /// Returns how often the named event has happened so far.
    pub fn event_count(&self, name: &str) -> u64 {
        self.trace.counts().get(name).copied().unwrap_or(0)
    }

    /// Returns the number of stores.
    pub fn stores(&self) -> usize {
        self.nodes.len()
    }

    /// Whether a node's store is running.
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].store.is_some()
    }

    /// Returns the store id of a node.
    pub fn store_id(&self, node: usize) -> StoreId {
        self.nodes[node].id
    }

    /// Returns the node number of a store.
    pub fn store_number(&self, store: StoreId) -> usize {
        self.node_of(store.get()).expect("all stores are known")
    }

    /// Returns the last status of each replica on a store; none while it is off.
    pub fn statuses(&self, node: usize) -> impl Iterator<Item = &PeerStatus> {
        self.invariants.statuses(node)
    }

    /// The data engine of a store. It can be read even while the store is off.
    pub fn engine(&self, node: usize) -> Arc<dyn Engine> {
        self.nodes[node].disk().engine()
    }

    /// The raft log of a store.
    pub fn raft_log(&self, node: usize) -> Arc<dyn LogEngine> {
        self.nodes[node].disk().log()
    }

    /// Returns the scheduler's record of a key's region, and its leader.
    pub fn look_up(&self, key: &[u8]) -> Option<(Region, Option<Peer>)> {
        self.scheduler.look_up(key)
    }

    /// Allocates a learner for a store that has no replica of the region.
    pub fn new_learner(&mut self, store: StoreId) -> Peer {
        self.scheduler.new_learner(store)
    }

    /// Returns the command that splits a region at `keys`; `None` if the scheduler knows a newer region.
    pub fn split_command(
        &mut self,
        region: &Region,
        keys: Vec<Bytes>,
    ) -> Option<admin_request::Command> {
        self.scheduler.split_at(region, keys)
    }

    /// Returns the regions as their leaders see them, in key order.
    pub fn regions(&self) -> Vec<Arc<Region>> {
        self.led_regions()
    }

    /// Heals everything, then checks that clients progress, replicas converge and the history is linearizable.
    pub fn finish(&mut self) -> Result<Summary, Failure> {
        let outcome = self.heal().and_then(|()| {
            self.set_clients_active(true);
            self.must_progress()?;
            self.must_converge()
        });
        outcome.map_err(|violation| self.failure(&violation))?;

        self.read_all_keys();
        self.summary()
    }

    /// Delivers a request to its store.
    pub(super) fn run_script_request(
        &mut self,
        request: ScriptRequest,
        request_id: ScriptRequestId,
    ) -> Result<(), InvariantViolation> {
        let Some(number) = self.node_of(request.store.get()) else { return Ok(()) };
        let ScriptRequest { context, command, .. } = request;
        let region = context.region_id.get();
        self.nodes[number].advance_clock(self.now);
        let node = &mut self.nodes[number];
        let Some(store) = &mut node.store else { return Ok(()) };

        let replies = &node.replies;
        let outbox = &self.outbox;
        let kind = match command {
            ScriptCommand::Write(batch) => {
                let reply = reply(replies, outbox, request_id, region, ScriptResponse::Written);
                CommandKind::Write { batch, reply }
            }
            ScriptCommand::Read(consistency) => {
                let reply = reply(replies, outbox, request_id, region, ScriptResponse::View);
                CommandKind::Read { consistency, reply }
            }
            ScriptCommand::Admin(request) => {
                let reply = reply(replies, outbox, request_id, region, ScriptResponse::Changed);
                CommandKind::Admin { request, reply }
            }
        };
        store.send_command(Command { context, kind });
        self.after_store_event(number)
    }

    /// Puts a response into the script's mailbox, or occasionally drops it.
    pub(super) fn deliver_script_response(
        &mut self,
        request_id: ScriptRequestId,
        region: u64,
        response: ScriptResponse,
    ) -> Result<(), InvariantViolation> {
        if let ScriptResponse::Written(WriteReceipt { index, term, .. }) = &response {
            self.trace.hash_event(self.now, 5, *index);
            self.invariants.check_acknowledged_write(region, *index, term.get())?;
        }

        if self.rng.below(1_000) >= RESPONSE_LOSS_PER_MILLE {
            self.script_mailbox.responses.insert(request_id, response);
        }
        Ok(())
    }
}

/// Returns a reply callback that appends its response to `outbox`. `to_response` wraps a successful result.
fn reply<T: 'static>(
    replies: &Arc<ReplyTracker>,
    outbox: &ResponseOutbox,
    request_id: ScriptRequestId,
    region: u64,
    to_response: fn(T) -> ScriptResponse,
) -> Reply<T> {
    let outbox = outbox.clone();
    replies.reply(move |outcome| {
        let response = match outcome {
            Outcome::Done(value) => to_response(value),
            Outcome::Refused(refusal) => ScriptResponse::Refused(refusal),
            Outcome::Unknown(_) => ScriptResponse::Unknown,
        };
        outbox.lock().push(PendingResponse::Script { request_id, region, response });
    })
}

/// Reads a user key directly from an engine.
pub fn value_in(engine: &dyn Engine, family: ColumnFamily, key: &[u8]) -> Option<Bytes> {
    engine
        .get(family, &skerry_raftstore::engine::keys::data_key(key))
        .expect("in-memory reads succeed")
}
