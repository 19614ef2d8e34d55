//! The store worker. It handles messages for regions that have no replica on this store.
//!
//! Such a message may create a replica (the region was assigned to this store), be late (the replica has been removed)
//! or be early (the split that creates the replica is not applied yet). It is checked against the region's stored
//! state, then against the ranges of other regions.
//!
//! **Invariants.** Only vote requests and initial heartbeats create a replica, since an empty replica would respond
//! wrongly to an append. A tombstone blocks every message that is not newer than it. The child of a pending split is
//! created only by that split. Checked by `only_a_vote_request_or_the_first_heartbeat_of_a_leader_creates_a_replica`,
//! `only_a_newer_replica_is_created_in_place_of_a_removed_one` and `raft_seeds_hold`.

use std::sync::Arc;

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::{PeerState, RaftMessage, RegionLocalState};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::RegionId;
use slog::debug;

use crate::Result;
use crate::message::effects::Effects;
use crate::message::{NewPeer, PeerOrigin, StoreMessage, WorkerMessage};
use crate::peer::tombstone_for;
use crate::region::state::{INITIAL_TERM, region_state};
use crate::shared::store_context::StoreContext;

/// The actor that decides whether a message for an unknown region creates a replica, is parked (kept for later), or is
/// dropped.
pub(super) struct StoreWorker {
    store_context: StoreContext,
}

impl StoreWorker {
    pub(super) fn new(store_context: &StoreContext) -> StoreWorker {
        StoreWorker { store_context: store_context.clone() }
    }

    pub(super) fn handle_batch(
        &mut self,
        messages: Vec<StoreMessage>,
        effects: &mut Effects,
    ) -> Result<()> {
        for message in messages {
            match message {
                StoreMessage::UnknownRegion(message) => {
                    self.handle_unknown_region(*message, effects)?
                }
                StoreMessage::Unpark(region_id) => self.unpark(region_id, effects),
            }
        }
        Ok(())
    }

    /// Redelivers the messages parked for a region.
    fn unpark(&mut self, region_id: RegionId, effects: &mut Effects) {
        let messages = self.store_context.meta.lock().unpark(region_id);
        for message in messages {
            effects.workers.push(WorkerMessage::Raft(Box::new(message)));
        }
    }

    /// Handles a message for which its raft worker found no replica.
    fn handle_unknown_region(&mut self, message: RaftMessage, effects: &mut Effects) -> Result<()> {
        let (Some(from), Some(to)) = (message.from_peer, message.to_peer) else { return Ok(()) };
        let region_id = RegionId::new(message.region_id);

        // A stored state means that the region had a replica here, or that one is about to start.
        if let Some(state) = region_state(&*self.store_context.engine, region_id)? {
            if state.is_region_gone {
                if !message.is_tombstone {
                    let tombstone = tombstone_for(from, &message, to, Default::default());
                    effects.send.push(RaftMessage { is_region_gone: true, ..tombstone });
                }
                return Ok(());
            }
            if state.state() != PeerState::Tombstone {
                self.park_for_child(message);
                return Ok(());
            }
            if !self.supersedes_tombstone(&message, &from, &to, &state, effects) {
                return Ok(());
            }
        }

        if message.is_tombstone || message.extra_msg.is_some() || !may_create(&message) {
            return Ok(());
        }
        self.create_or_park(message, to, effects);
        Ok(())
    }

    /// Returns whether a message is for a newer replica than the tombstone's. If not, may notify a removed sender.
    fn supersedes_tombstone(
        &self,
        message: &RaftMessage,
        from: &metapb::Peer,
        to: &metapb::Peer,
        state: &RegionLocalState,
        effects: &mut Effects,
    ) -> bool {
        let region = state.region.clone().unwrap_or_default();
        let epoch = message.region_epoch.unwrap_or_default();
        let former = region.peer_on_store(self.store_context.store_id);
        let is_newer = former.is_none_or(|former| to.id > former.id);
        if is_newer && !message.is_tombstone {
            return true;
        }

        // The sender may have been removed too, without knowing it.
        let is_member = region.peer_by_id(from.peer_id()).is_some();
        let has_stale_membership = epoch.conf_ver < region.epoch().conf_ver;
        if has_stale_membership && !is_member && !message.is_tombstone {
            effects.send.push(tombstone_for(*from, message, *to, region.epoch()));
        }
        false
    }

    /// Parks a message for a region whose state is on disk but whose replica is not running yet. A child is created
    /// when its parent's worker learns of the split. A vote request may arrive sooner, and would not be repeated for a
    /// whole election timeout.
    fn park_for_child(&mut self, message: RaftMessage) {
        let region_id = RegionId::new(message.region_id);
        let mut meta = self.store_context.meta.lock();
        let is_expected =
            meta.reserved_child(region_id).is_some() || meta.region(region_id).is_some();
        if is_expected && may_create(&message) {
            meta.park(message);
        }
    }

    /// Creates an uninitialised replica for a message. Parks the message if a split or another region is in the way.
    fn create_or_park(&mut self, message: RaftMessage, to: metapb::Peer, effects: &mut Effects) {
        let region_id = RegionId::new(message.region_id);
        let mut meta = self.store_context.meta.lock();
        if meta.reserved_child(region_id).is_some() {
            // Only the split may create its child.
            meta.park(message);
            return;
        }

        if meta.peer(region_id).is_some() {
            // The replica was created after the worker checked.
            drop(meta);
            effects.workers.push(WorkerMessage::Raft(Box::new(message)));
            return;
        }

        // Overlaps can only be checked if the sender knows the region's range.
        let bounds = KeyBounds::new(&message.start_key, &message.end_key);
        let knows_range = message.region_epoch.unwrap_or_default().version > 0;
        if knows_range && let Some(other) = meta.conflict(&bounds, region_id) {
            debug!(self.store_context.logger, "parked a message whose range overlaps another region";
                "region" => region_id.get(), "held by" => %other);
            // Wake the overlapping replica: it may have been removed while it was hibernating.
            effects.workers.push(WorkerMessage::Wake { region_id: other.region_id() });
            meta.park(message);
            return;
        }

        // Register the replica under the same lock as the checks, so that a later message does not create it again.
        meta.add_uninitialised(region_id, to.peer_id());
        drop(meta);

        let region = metapb::Region { id: message.region_id, ..metapb::Region::default() };
        let mut new_peer = NewPeer::new(Arc::new(region), to, PeerOrigin::Message);
        new_peer.messages.push(message);
        effects.workers.push(WorkerMessage::Create(Box::new(new_peer)));
    }
}

/// Whether a message may create a replica. Only a vote request or a leader's initial heartbeat may.
fn may_create(message: &RaftMessage) -> bool {
    let Ok(message) = Message::parse_from_bytes(&message.message) else { return false };
    match message.get_msg_type() {
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => message.term > INITIAL_TERM,
        // A leader sends commit index 0 until the follower has acknowledged an entry.
        MessageType::MsgHeartbeat => message.commit == 0,
        _ => false,
    }
}
