//! [`Storage`] over replicated regions: converts requests to raftstore commands, and their outcomes to results.
//!
//! # Reads
//!
//! 1. A leader with a valid lease serves reads entirely on the caller's thread: point reads directly from the engine,
//!    others from a view.
//! 2. Otherwise the read goes to the region's worker, which uses its lease or confirms leadership with the other
//!    replicas, and responds from its own thread.
//! 3. A `replica_read` goes to the local replica's worker, which asks the leader for a read index. A transactional read
//!    includes its timestamp, so that the leader can ensure that the read misses no commit below it.
//!
//! # Writes
//!
//! The region's worker proposes a write, and responds once it is applied here, which is after a majority has synced it.
//! The permit is released just before the response.
//!
//! **Invariant.** Each outcome of raftstore keeps its meaning: *done*, *refused* (certainly not done) or
//! *unknown*, which alone becomes [`Error::Unknown`].
//!
//! What it does not do: it never retries; clients follow redirects themselves.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::{self, Command, CommandContext, CommandKind, Consistency};
use skerry_raftstore::registry::LocalReader;
use skerry_raftstore::reply::{self, Outcome, Refusal};
use skerry_raftstore::store::threads::StoreHandle;

use super::permits::{Permit, Permits};
use super::reply::{Answer, Replies, Reply};
use super::room::{Room, Weight};
use super::{RegionView, RequestContext, Storage, check_key};
use crate::error::{Error, Result};

/// A store's command queues, whether threads or a simulator drive the store.
pub trait Commands: Send + Sync {
    /// Sends a command to the region's worker, which responds to it.
    fn command(&self, command: Command);

    /// The regions on this store.
    fn regions(&self) -> Vec<Arc<metapb::Region>>;
}

impl Commands for StoreHandle {
    fn command(&self, command: Command) {
        StoreHandle::command(self, command);
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        StoreHandle::regions(self)
    }
}

/// The storage of a replicated store.
pub struct ReplicatedStorage {
    store_id: StoreId,
    store: Arc<dyn Commands>,
    reader: LocalReader,
    permits: Arc<Permits>,
    room: Arc<Room>,
    /// Tracks replies to callers.
    replies: Arc<Replies>,
    /// Tracks replies from raftstore.
    outcomes: Arc<reply::Replies>,
}

impl ReplicatedStorage {
    /// Creates a storage over a running store.
    pub fn new(
        store_id: StoreId,
        store: StoreHandle,
        permits: Arc<Permits>,
        room: Arc<Room>,
    ) -> Arc<ReplicatedStorage> {
        let reader = store.reader();
        ReplicatedStorage::in_room(store_id, Arc::new(store), reader, permits, room)
    }

    /// Creates a storage over an externally driven store, from its queues and its local reader.
    pub fn over(
        store_id: StoreId,
        store: Arc<dyn Commands>,
        reader: LocalReader,
        permits: Arc<Permits>,
    ) -> Arc<ReplicatedStorage> {
        ReplicatedStorage::in_room(store_id, store, reader, permits, Room::new(store_id))
    }

    fn in_room(
        store_id: StoreId,
        store: Arc<dyn Commands>,
        reader: LocalReader,
        permits: Arc<Permits>,
        room: Arc<Room>,
    ) -> Arc<ReplicatedStorage> {
        let (replies, outcomes) = (Replies::new(), reply::Replies::new());
        Arc::new(ReplicatedStorage { store_id, store, reader, permits, room, replies, outcomes })
    }

    /// How many answers were dropped; 0 in a healthy store.
    pub fn unanswered(&self) -> u64 {
        self.replies.unanswered() + self.outcomes.dropped()
    }

    fn command_context(&self, context: &RequestContext) -> Result<CommandContext> {
        if context.store_id != self.store_id {
            let (requested, actual) = (context.store_id.get(), self.store_id.get());
            return Err(Error::StoreNotMatch { requested, actual });
        }
        let &RequestContext { region_id, peer_id, epoch, term, .. } = context;
        Ok(CommandContext { region_id, peer_id, epoch, term })
    }

    /// Requests a view from the region's worker. `then` computes the result from the view.
    fn ask<T: Send + 'static>(
        &self,
        context: CommandContext,
        consistency: Consistency,
        then: impl FnOnce(RegionView) -> Result<T> + Send + 'static,
    ) -> Answer<T> {
        let (reply, answer) = self.replies.pair();
        let reply = self.outcomes.reply(move |outcome| {
            reply.answer(result_of(outcome).and_then(then));
        });
        self.store.command(Command { context, kind: CommandKind::Read { consistency, reply } });
        answer
    }
}

impl Storage for ReplicatedStorage {
    fn permits(&self) -> &Arc<Permits> {
        &self.permits
    }

    fn admit_data(&self, context: &RequestContext) -> Result<()> {
        self.command_context(context)?;
        self.room.admit(Weight::Adds, || self.reader.region(context.region_id))
    }

    fn async_get(
        &self,
        context: &RequestContext,
        family: ColumnFamily,
        key: &[u8],
    ) -> Answer<Option<Bytes>> {
        let command = match self.command_context(context) {
            Ok(command) => command,
            Err(error) => return Answer::ready(Err(error)),
        };
        if !context.replica_read
            && let Some(read) = self.reader.get(&command, family, key)
        {
            let read = read.map_err(Error::from).and_then(|value| Ok(value?));
            return Answer::ready(read);
        }
        let key = Bytes::copy_from_slice(key);
        self.ask(command, consistency(context), move |view| {
            check_key(&view.region, &key)?;
            let value = view.view.get(family, &key)?;
            view.reads.count(1, (key.len() + value.as_ref().map_or(0, Bytes::len)) as u64);
            Ok(value)
        })
    }

    fn async_snapshot(&self, context: &RequestContext) -> Answer<RegionView> {
        let command = match self.command_context(context) {
            Ok(command) => command,
            Err(error) => return Answer::ready(Err(error)),
        };
        if !context.replica_read
            && let Some(read) = self.reader.read(&command)
        {
            return Answer::ready(read.map_err(Error::from));
        }
        self.ask(command, consistency(context), Ok)
    }

    fn async_snapshot_at(&self, context: &RequestContext, ts: Ts) -> Answer<RegionView> {
        // A read of the latest version (`Ts::MAX`) needs the leader.
        if !context.replica_read || ts == Ts::MAX {
            return self.async_snapshot(&RequestContext { replica_read: false, ..*context });
        }
        let command = match self.command_context(context) {
            Ok(command) => command,
            Err(error) => return Answer::ready(Err(error)),
        };
        if let Some(read) = self.reader.read(&command) {
            return Answer::ready(read.map_err(Error::from));
        }
        self.ask(command, Consistency::ReplicaAt(ts.get()), Ok)
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> Answer<()> {
        assert!(permit.is_of(&self.permits), "a permit of another storage is no room here");
        permit.mark_submitted();
        let context = self.command_context(context).and_then(|context| {
            let region = || self.reader.region(context.region_id);
            self.room.admit(Weight::Frees, region).map(|()| context)
        });
        let context = match context {
            Ok(context) => context,
            Err(error) => return Answer::ready(Err(error)),
        };
        let (reply, answer): (Reply<()>, Answer<()>) = self.replies.pair();
        let reply = self.outcomes.reply(move |outcome| {
            // Release the permit's guards first, so that the client cannot run into its own in-memory locks.
            drop(permit);
            reply.answer(result_of(outcome).map(|_: message::Written| ()));
        });
        self.store.command(Command { context, kind: CommandKind::Write { batch, reply } });
        answer
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        let mut regions = self.store.regions();
        regions.sort_by(|one, other| one.start_key.cmp(&other.start_key));
        regions
    }
}

impl std::fmt::Debug for ReplicatedStorage {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "replicated storage of {}", self.store_id)
    }
}

fn consistency(context: &RequestContext) -> Consistency {
    match context.replica_read {
        true => Consistency::Replica,
        false => Consistency::Leader,
    }
}

/// Converts a raftstore outcome to this crate's result.
pub(crate) fn result_of<T>(outcome: Outcome<T>) -> Result<T> {
    match outcome {
        Outcome::Done(value) => Ok(value),
        Outcome::Refused(refusal) => Err(Error::from(refusal)),
        Outcome::Unknown(reason) => Err(Error::Unknown(reason.to_string())),
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Error {
        match refusal {
            Refusal::NotLeader { region_id, leader } => {
                Error::NotLeader { region_id: region_id.get(), leader }
            }
            Refusal::RegionNotFound(region_id) => Error::RegionNotFound(region_id.get()),
            Refusal::EpochNotMatch(current) => Error::EpochNotMatch { current },
            Refusal::KeyNotInRegion { key, region } => Error::KeyNotInRegion { key, region },
            Refusal::PeerMismatch { asked, present } => {
                Error::PeerNotMatch { requested: asked.get(), actual: present.get() }
            }
            Refusal::StoreMismatch { asked, present } => {
                Error::StoreNotMatch { requested: asked.get(), actual: present.get() }
            }
            Refusal::StaleCommand => Error::StaleCommand,
            Refusal::Busy(reason) => Error::NotNow(reason),
            Refusal::EntryTooLarge { region_id, bytes, bytes_max } => {
                Error::EntryTooLarge { region_id: region_id.get(), bytes, bytes_max }
            }
            Refusal::Admin(reason) => Error::Admin(reason),
        }
    }
}

#[cfg(test)]
mod tests;
