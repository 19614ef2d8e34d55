//! The scheduler's actions on regions: adding and removing peers, transferring leadership, splitting and merging.
//! The methods named `must_*` retry until the action has taken effect, and panic on a timeout.
//!
//! A replica joins as a learner and is promoted when it has caught up, and a leader transfers its leadership before it
//! is removed. The TinyKV course does neither, but Skerry's stores require both.

use bytes::Bytes;
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{Peer, PeerRole};
use skerry_proto::raft_cmdpb::TransferLeaderRequest;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_raftstore::message::RequestContext;
use skerry_raftstore::peer::PeerStatus;

use super::Lab;
use super::inspect::WAIT_TIMEOUT;
use crate::scheduler::{freeze_command, single_peer_change};
use crate::script::{ScriptCommand, ScriptRequest, ScriptResponse};
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The timeout for membership changes, and for the elections that they wait for.
const MEMBERSHIP_TIMEOUT: Moment = 3 * WAIT_TIMEOUT;

impl Lab {
    /// Makes a store lead a region.
    pub async fn must_transfer_leader(&self, region_id: u64, store: usize) {
        let deadline = self.now() + WAIT_TIMEOUT;
        while self.leader_of(region_id).is_none_or(|(leader, _)| leader != store) {
            assert!(
                self.now() < deadline,
                "store {store} does not lead\n{}",
                self.describe_cluster()
            );
            self.transfer_leader(region_id, store).await;
            self.sleep(200 * MILLISECOND).await;
        }
    }

    /// Sends one request to transfer a region's leadership to a store.
    pub async fn transfer_leader(&self, region_id: u64, store: usize) -> Option<ScriptResponse> {
        let (_, status) = self.leader_of(region_id)?;
        let peer = status.region.peer_on_store(self.store_id(store)).copied();
        let request = TransferLeaderRequest { peer, peers: Vec::new() };
        self.send_admin_command(region_id, Command::TransferLeader(request)).await
    }

    /// Adds a voter on a store and returns it.
    pub async fn must_add_peer(&self, region_id: u64, store: usize) -> Peer {
        let learner = self.new_learner(store);
        let deadline = self.now() + MEMBERSHIP_TIMEOUT;
        loop {
            let role = self.role_of(region_id, learner);
            let kind = match role {
                Some(PeerRole::Voter) => return learner,
                Some(_) => ConfChangeType::AddNode,
                None => ConfChangeType::AddLearnerNode,
            };

            assert!(
                self.now() < deadline,
                "{learner} did not become a voter\n{}",
                self.describe_cluster()
            );
            self.change_peer(region_id, kind, learner).await;
            self.sleep(50 * MILLISECOND).await;
        }
    }

    /// Allocates a learner for a store that has no replica of the region.
    pub fn new_learner(&self, store: usize) -> Peer {
        let store = self.store_id(store);
        self.world.borrow_mut().new_learner(store)
    }

    /// Removes a store's replica, transferring its leadership first if necessary.
    pub async fn must_remove_peer(&self, region_id: u64, store: usize) {
        let deadline = self.now() + MEMBERSHIP_TIMEOUT;
        while let Some(peer) = self.peer_on(region_id, store).await {
            assert!(self.now() < deadline, "{peer} was not removed\n{}", self.describe_cluster());
            match self.leader_of(region_id) {
                Some((leader, status)) if leader == store => {
                    self.transfer_leader_away(&status).await
                }
                _ => {
                    self.change_peer(region_id, ConfChangeType::RemoveNode, peer).await;
                }
            }
            self.sleep(50 * MILLISECOND).await;
        }
    }

    /// Sends one request to transfer the leadership to a random other voter.
    pub async fn transfer_leader_away(&self, leader: &PeerStatus) {
        let is_candidate = |peer: &&Peer| peer.id != leader.peer.id && !peer.is_learner();
        let candidates: Vec<Peer> =
            leader.region.peers.iter().filter(is_candidate).copied().collect();
        if let Some(transferee) = self.pick(&candidates) {
            self.transfer_leader(leader.region.id, self.store_number(transferee.store_id)).await;
        }
    }

    /// Splits the region that contains `key` at that key.
    pub async fn must_split(&self, key: &'static str) {
        self.must_split_at_all(&[Bytes::from(key)]).await;
    }

    /// Splits a region at all `keys` with one command. They must be sorted, and lie in the same region.
    pub async fn must_split_at_all(&self, keys: &[Bytes]) {
        let first_key = &keys[0];
        let deadline = self.now() + WAIT_TIMEOUT;
        loop {
            let region = self.region_of(first_key).await;
            if region.start_key == *first_key {
                return;
            }

            assert!(self.now() < deadline, "no split at {keys:?}\n{}", self.describe_cluster());
            let command = self.world.borrow_mut().split_command(&region, keys.to_vec());
            if let Some(command) = command {
                self.send_admin_command(region.id, command).await;
            }
            self.sleep(100 * MILLISECOND).await;
        }
    }

    /// Merges the region that contains `source` into its neighbour, which contains `target`.
    pub async fn must_merge(&self, source: &str, target: &str) {
        let deadline = self.now() + WAIT_TIMEOUT;
        loop {
            let source = self.region_of(source.as_bytes()).await;
            let target = self.region_of(target.as_bytes()).await;
            if source.id == target.id {
                return;
            }

            assert!(self.now() < deadline, "{source} was not merged\n{}", self.describe_cluster());
            self.send_admin_command(source.id, freeze_command((*target).clone())).await;
            self.sleep(100 * MILLISECOND).await;
        }
    }

    /// Promotes all remaining learners.
    pub async fn promote_learners(&self) {
        // The learners of a region without a leader would be missed.
        self.wait_until("all keys have a leader", MEMBERSHIP_TIMEOUT, Lab::all_keys_have_leader)
            .await;

        let deadline = self.now() + MEMBERSHIP_TIMEOUT;
        while let Some((region_id, learner)) = self.any_learner() {
            assert!(
                self.now() < deadline,
                "{learner} stays a learner\n{}",
                self.describe_cluster()
            );
            self.change_peer(region_id, ConfChangeType::AddNode, learner).await;
            self.sleep(50 * MILLISECOND).await;
        }
    }

    /// Whether the regions that have leaders cover the whole key space.
    fn all_keys_have_leader(&self) -> bool {
        let mut covered_until = Bytes::new();
        for region in self.regions() {
            if region.start_key == covered_until {
                if region.end_key.is_empty() {
                    return true;
                }
                covered_until = region.end_key.clone();
            }
        }
        false
    }

    /// Returns some learner with the id of its region.
    fn any_learner(&self) -> Option<(u64, Peer)> {
        self.regions().iter().find_map(|region| {
            let learner = region.peers.iter().find(|peer| peer.is_learner());
            learner.map(|learner| (region.id, *learner))
        })
    }

    /// Sends one request to add, promote or remove a peer.
    pub async fn change_peer(
        &self,
        region_id: u64,
        kind: ConfChangeType,
        peer: Peer,
    ) -> Option<ScriptResponse> {
        self.send_admin_command(region_id, Command::ChangePeerV2(single_peer_change(kind, peer)))
            .await
    }

    /// Sends an admin command once to a region's leader, with the leader's own epoch. Returns `None` if there is no
    /// leader or the request times out.
    pub async fn send_admin_command(
        &self,
        region_id: u64,
        command: Command,
    ) -> Option<ScriptResponse> {
        let Some((leader, status)) = self.leader_of(region_id) else {
            self.sleep(SECOND / 10).await;
            return None;
        };

        let context = RequestContext {
            region_id: status.region.region_id(),
            epoch: status.region.epoch(),
            ..RequestContext::default()
        };
        let store = self.store_id(leader);
        self.request(ScriptRequest { store, context, command: ScriptCommand::Admin(command) }).await
    }

    /// Waits until a region has a leader, and returns its peer on a store.
    pub async fn peer_on(&self, region_id: u64, store: usize) -> Option<Peer> {
        self.wait_until("the region has a leader", MEMBERSHIP_TIMEOUT, |lab| {
            lab.leader_of(region_id).is_some()
        })
        .await;
        let (_, status) = self.leader_of(region_id).expect("the wait ends only with a leader");
        status.region.peer_on_store(self.store_id(store)).copied()
    }

    /// Returns a peer's role according to the region's leader.
    fn role_of(&self, region_id: u64, peer: Peer) -> Option<PeerRole> {
        let (_, status) = self.leader_of(region_id)?;
        status.region.peer_by_id(peer.peer_id()).map(Peer::role)
    }
}
