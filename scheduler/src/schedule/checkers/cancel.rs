//! Decides when to cancel a running operator, because it can no longer finish or is no longer needed.

use skerry_proto::metapb::Peer;

use super::merge;
use super::rule::REPLACE_DOWN;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{Operator, Step};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

impl ClusterView<'_> {
    /// The dead replica that the operator is replacing, if it has come back.
    fn recovered_peer(&self, operator: &Operator, record: &RegionRecord) -> Option<Peer> {
        // Once the new replica has its data, it is as good as the old one.
        let is_adding_learner = matches!(operator.current_step(), Some(Step::AddLearner(_)));
        if !is_adding_learner || operator.name != REPLACE_DOWN {
            return None;
        }

        let has_recovered = |peer: &Peer| {
            self.liveness(peer.store()) != Liveness::Down && !self.is_dead(record, peer)
        };
        operator.peers_to_remove().find(|peer| has_recovered(peer)).copied()
    }

    /// Returns the reason if the operator can no longer finish, or is no longer needed.
    pub fn cancel_reason(&self, operator: &Operator, record: &RegionRecord) -> Option<String> {
        if let Some(peer) = self.recovered_peer(operator, record) {
            return Some(format!("{} is responding again", peer.store()));
        }
        if let Some(reason) = merge::cancel_reason(self, operator, record) {
            return Some(reason);
        }
        // An eviction skips regions that have an operator, so it would have to wait for the whole snapshot.
        if let Some(store) = operator.temporary_leader()
            && self.evicted_stores.contains(&store)
        {
            return Some(format!("{store} must not lead"));
        }

        // The remaining reasons concern the peer that the current step depends on.
        let step = operator.current_step()?;
        let peer = match step {
            Step::AddLearner(peer) | Step::PromoteLearner(peer) | Step::TransferLeader(peer) => {
                peer
            }
            Step::EnterJoint { promote, .. } => promote,
            // These steps wait for no particular store.
            Step::RemovePeer(_) | Step::LeaveJoint | Step::Split { .. } | Step::Merge(_) => {
                return None;
            }
        };

        let store = peer.store();
        let has_begun = step.is_waiting(record);
        match self.liveness(store) {
            Liveness::Up if matches!(step, Step::TransferLeader(_)) && self.is_silent(store) => {
                return Some(format!("{store} is not responding"));
            }
            Liveness::Up => {}
            // A store that is being drained may lead while it sends the snapshot for its replacement.
            Liveness::Offline
                if operator.temporary_leader() == Some(store) && !self.is_silent(store) => {}
            // The store may come back, and keeps the data it has received.
            Liveness::Disconnected if has_begun => {}
            Liveness::Disconnected => return Some(format!("{store} is not responding")),
            state => return Some(format!("{store} is {}", state.to_string().to_lowercase())),
        }

        if record.down_time(peer) > self.store_timeouts.down {
            return Some(format!("{} on {store} is not responding to its leader", peer.peer_id()));
        }
        None
    }
}
