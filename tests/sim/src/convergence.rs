//! The end of a run: everything heals, clients must make progress, and all replicas must converge.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb::{PeerRole, Region};
use skerry_proto::types::PeerId;
use skerry_raftstore::engine::keys::{data_key, region_key};
use skerry_raftstore::engine::{ColumnFamily, Engine, KeyRange};
use skerry_raftstore::peer::PeerStatus;

use super::clients::{KEYS, key};
use super::invariants::{
    IDLE_CLUSTER_IS_QUIET, InvariantViolation, describe_replica, ensure, region_digests,
};
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::{Action, OperationResult};

/// How soon after healing every client must have made progress.
const PROGRESS_TIMEOUT: Moment = 30 * SECOND;

/// The number of operations that each client must finish within [`PROGRESS_TIMEOUT`].
const PROGRESS_OPERATIONS: u64 = 5;

/// How long replicas may take to converge once clients have stopped.
const CONVERGENCE_TIMEOUT: Moment = 60 * SECOND;

/// Extra time to converge in scheduler-driven runs: an operator that has no effect times out after a minute.
const OPERATOR_GRACE_PERIOD: Moment = 90 * SECOND;

/// How long a converged cluster must stay idle, and how many tries it gets.
const IDLE_DURATION: Moment = 20 * SECOND;
const IDLE_ATTEMPTS_MAX: usize = 6;

/// How many messages a replica may send during [`IDLE_DURATION`], on average.
const IDLE_MESSAGES_MAX: u64 = 50;

/// The interval between checks.
const CHECK_INTERVAL: Moment = 500 * MILLISECOND;

impl World {
    /// Ends all faults.
    pub(super) fn heal(&mut self) -> Result<(), InvariantViolation> {
        self.trace.log(self.now, "!", || "all faults end".to_string());
        self.is_fault_phase = false;
        self.network.heal_partition();
        self.network.restore_quality();
        self.filters.clear();

        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            node.clear_faults(self.now);
            node.paused_until = node.paused_until.min(self.now);
            node.disk().fail_after_writes(u64::MAX);
            node.disk().set_full(false);
            self.start_store(number)?;
        }
        Ok(())
    }

    /// Checks that every client soon finishes a few operations.
    pub(super) fn must_progress(&mut self) -> Result<(), InvariantViolation> {
        let goals: Vec<u64> =
            self.clients.iter().map(|client| client.acknowledged + PROGRESS_OPERATIONS).collect();

        let deadline = self.now + PROGRESS_TIMEOUT;
        while self.now < deadline {
            self.run_until(self.now + CHECK_INTERVAL)?;
            let done =
                self.clients.iter().zip(&goals).all(|(client, goal)| client.acknowledged >= *goal);
            if done {
                return Ok(());
            }
        }

        let details =
            format!("clients make no progress after all faults ended\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }

    /// Stops the clients and checks that all replicas converge.
    pub(super) fn must_converge(&mut self) -> Result<(), InvariantViolation> {
        self.has_active_clients = false;
        let grace_period = if self.settings.scheduler_driven { OPERATOR_GRACE_PERIOD } else { 0 };
        let deadline = self.now + CONVERGENCE_TIMEOUT + grace_period;

        let mut last_difference = String::new();
        while self.now < deadline {
            self.run_until(self.now + CHECK_INTERVAL)?;
            match self.check_converged() {
                Ok(()) => return self.invariants.check_disks(&self.nodes),
                Err(difference) => last_difference = difference,
            }
        }

        let details =
            format!("replicas did not converge: {last_difference}\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }

    /// Checks that an idle cluster eventually stops writing and sends few messages. It may take several tries: a
    /// replica wakes occasionally to check its membership, and may then find something to repair.
    pub(super) fn must_become_idle(&mut self) -> Result<(), InvariantViolation> {
        let mut outcome = Ok(());
        for _ in 0..IDLE_ATTEMPTS_MAX {
            outcome = self.check_idle();
            if !outcome
                .as_ref()
                .is_err_and(|violation| violation.invariant == IDLE_CLUSTER_IS_QUIET)
            {
                break;
            }
        }
        outcome
    }

    /// Whether idle regions stop their heartbeats.
    pub(super) fn may_hibernate(&self) -> bool {
        self.config.hibernate_after_ticks > 0
    }

    /// Runs for [`IDLE_DURATION`], and checks that there were no disk writes and few messages.
    fn check_idle(&mut self) -> Result<(), InvariantViolation> {
        let since = self.now;
        self.messages_sent = 0;
        self.run_until(self.now + IDLE_DURATION)?;

        let (written_at, store) = self.last_write;
        ensure(written_at < since, IDLE_CLUSTER_IS_QUIET, || {
            format!("{store} wrote to its disk\n{}", self.describe_cluster())
        })?;

        let replicas: usize =
            (0..self.nodes.len()).map(|node| self.invariants.statuses(node).count()).sum();
        let sent = self.messages_sent;
        let limit = IDLE_MESSAGES_MAX * replicas as u64;
        ensure(sent <= limit || !self.may_hibernate(), IDLE_CLUSTER_IS_QUIET, || {
            format!(
                "{sent} messages were sent, but the limit is {limit}\n{}",
                self.describe_cluster()
            )
        })
    }

    /// Adds a final read of every key, from its leader's engine, to the history.
    pub(super) fn read_all_keys(&mut self) {
        for key in (0..KEYS).map(key) {
            self.read_at_leader(key);
        }
    }

    /// Reads a key directly from its leader's engine, and adds the read to the history.
    pub(super) fn read_at_leader(&mut self, key: Bytes) {
        self.steps += 1;
        let value = self.value_at_leader(&key);
        let id = self.history.begin(usize::MAX, key, Action::Get, self.steps);
        self.history.end(id, OperationResult::Found(value), self.steps);
    }

    pub(super) fn value_at_leader(&self, key: &Bytes) -> Option<Bytes> {
        self.engine_of_leader(key)
            .get(ColumnFamily::Raw, &data_key(key))
            .expect("in-memory reads succeed")
    }

    /// Returns the data engine of the store that leads a key. The replicas must have converged.
    pub(super) fn engine_of_leader(&self, key: &[u8]) -> Arc<dyn Engine> {
        let leader = (0..self.nodes.len()).find(|number| {
            let mut statuses = self.invariants.statuses(*number);
            statuses.any(|status| status.is_leader && status.region.contains_key(key))
        });
        let leader = leader.expect("every key has a leader after convergence");
        self.nodes[leader].disk().engine()
    }

    /// Checks that every key has one leader, that its followers exist and match it, and that no stray replicas, data or
    /// files remain.
    fn check_converged(&self) -> Result<(), String> {
        if self.settings.scheduler_driven && self.scheduler.running_operators() > 0 {
            return Err(format!(
                "{} operators are still running",
                self.scheduler.running_operators()
            ));
        }
        if let Some(reason) = self.scheduler.pending_drain(self.now) {
            return Err(reason);
        }

        let regions = self.led_regions();
        check_key_coverage(regions.iter().map(|region| &**region))?;

        let mut expected_replicas: BTreeMap<usize, usize> = BTreeMap::new();
        for region in &regions {
            let has_expected_size =
                self.expected_voters.is_none_or(|voters| region.peers.len() == voters);
            if !has_expected_size || region.peers.iter().any(|peer| peer.role() != PeerRole::Voter)
            {
                return Err(format!("{region} does not have the expected voters"));
            }
            for peer in &region.peers {
                let number = self.node_of(peer.store_id).expect("all stores are known");
                *expected_replicas.entry(number).or_default() += 1;
                self.check_matches_leader(region, number, peer.peer_id())?;
            }
        }

        // An uninitialized replica of a region that no longer exists may have no peer left to learn that from.
        // It then remains until its store restarts.
        let regions_vanish = self.settings.merges || self.settings.majority_loss;
        let is_harmless = |status: &PeerStatus| {
            regions_vanish
                && status.region.peers.is_empty()
                && regions.iter().all(|region| region.id != status.region.id)
        };
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_lost) {
            let replicas =
                self.invariants.statuses(number).filter(|status| !is_harmless(status)).count();
            if replicas != expected_replicas.get(&number).copied().unwrap_or(0) {
                return Err(format!("{} has stray replicas", node.id));
            }
            self.check_no_stray_data(number)?;
            self.check_no_stray_files(number)?;
        }
        Ok(())
    }

    /// Whether every key has one leader, and all members of its region match it.
    pub(super) fn have_all_members_caught_up(&self) -> bool {
        let regions = self.led_regions();
        let has_caught_up = |region: &Arc<Region>| {
            region.peers.iter().all(|peer| {
                let number = self.node_of(peer.store_id).expect("all stores are known");
                self.check_matches_leader(region, number, peer.peer_id()).is_ok()
            })
        };
        check_key_coverage(regions.iter().map(|region| &**region)).is_ok()
            && regions.iter().all(has_caught_up)
    }

    /// Checks that the replica `peer` on node `number` has applied the leader's whole log, and has the same data.
    fn check_matches_leader(
        &self,
        region: &Region,
        number: usize,
        peer: PeerId,
    ) -> Result<(), String> {
        let leader = (0..self.nodes.len())
            .flat_map(|node| self.invariants.statuses(node))
            .find(|status| status.region.id == region.id && status.is_leader)
            .expect("the region came from its leader");
        let replica = self.invariants.statuses(number).find(|status| status.region.id == region.id);
        let Some(replica) = replica.filter(|replica| replica.peer.peer_id() == peer) else {
            return Err(format!("{region} has no replica on {}", self.nodes[number].id));
        };

        let has_caught_up =
            replica.applied == leader.last_index && *replica.region == *leader.region;
        if !has_caught_up || replica.is_installing {
            return Err(format!("{region} on {} has not caught up", self.nodes[number].id));
        }

        let digest = |number: usize| {
            let view = self.nodes[number].disk().engine().view();
            region_digests(&*view).into_iter().find(|(stored, ..)| stored.id == region.id)
        };
        let leader_node = self.node_of(leader.peer.store_id).expect("all stores are known");
        if digest(number) == digest(leader_node) {
            Ok(())
        } else {
            Err(format!("{region} on {} differs from its leader's data", self.nodes[number].id))
        }
    }

    /// Checks that every key on a node's disk belongs to one of its replicas.
    fn check_no_stray_data(&self, number: usize) -> Result<(), String> {
        let view = self.nodes[number].disk().engine().view();
        for family in ColumnFamily::DATA {
            let mut cursor =
                view.cursor(family, &KeyRange::default()).expect("in-memory reads succeed");
            let mut is_valid = cursor.seek_to_first().expect("in-memory reads succeed");
            while is_valid {
                let key = region_key(cursor.key()).expect("these families hold data");
                if !self.invariants.statuses(number).any(|status| status.region.contains_key(key)) {
                    let id = self.nodes[number].id;
                    return Err(format!(
                        "{id} has a key outside its regions: {}",
                        key.escape_ascii()
                    ));
                }
                is_valid = cursor.next().expect("in-memory reads succeed");
            }
        }
        Ok(())
    }

    /// Checks that a node has no snapshot files left, since a converged cluster needs none.
    fn check_no_stray_files(&self, number: usize) -> Result<(), String> {
        let node = &self.nodes[number];
        let files =
            std::fs::read_dir(node.disk().snapshot_directory()).expect("the directory exists");
        match files.map(|file| file.expect("failed to list snapshot files").file_name()).min() {
            None => Ok(()),
            Some(first) => Err(format!("{} has unneeded files: {first:?}", node.id)),
        }
    }

    /// Describes every replica, one per line, for a failure message.
    pub fn describe_cluster(&self) -> String {
        let mut lines = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            if node.store.is_none() {
                lines.push(format!("  {} is down", node.id));
            }
            for status in self.invariants.statuses(number) {
                lines.push(format!("  {}", describe_replica(node, status)));
            }
        }
        lines.join("\n")
    }
}

/// Checks that `regions`, which must be in key order, cover every key exactly once.
fn check_key_coverage<'a>(regions: impl Iterator<Item = &'a Region>) -> Result<(), String> {
    // Becomes `None` after the region that extends to the end of the key space.
    let mut next_start: Option<&[u8]> = Some(b"");
    for region in regions {
        if next_start != Some(&region.start_key[..]) {
            return Err(format!("{region} {} has a gap or an overlap before it", region.bounds()));
        }
        next_start = (!region.end_key.is_empty()).then_some(&region.end_key[..]);
    }

    match next_start {
        None => Ok(()),
        Some(key) => Err(format!("the keys from {} on have no leader", key.escape_ascii())),
    }
}
