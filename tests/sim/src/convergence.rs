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
use super::invariants::{IDLE_CLUSTER_IS_QUIET, InvariantViolation, ensure, region_digests};
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::{Action, OperationResult};

/// How long after healing every client must have made progress.
const PROGRESS_TIMEOUT: Moment = 30 * SECOND;

/// Operations that a client has to finish in that time.
const PROGRESS_OPERATIONS: u64 = 5;

/// How long replicas may take to converge once clients have stopped.
const CONVERGENCE_TIMEOUT: Moment = 60 * SECOND;

/// Extra time in governed runs: an operator that has no effect times out after a minute.
const OPERATOR_GRACE_PERIOD: Moment = 90 * SECOND;

/// How long a converged cluster must stay idle, and how many tries it gets.
const IDLE_DURATION: Moment = 20 * SECOND;
const IDLE_ATTEMPTS_MAX: usize = 6;

/// How many messages a replica may send in that time.
const IDLE_MESSAGES_MAX: u64 = 50;

/// The interval between checks.
const CHECK_INTERVAL: Moment = 500 * MILLISECOND;

impl World {
    /// Ends all faults.
    pub(super) fn heal(&mut self) -> Result<(), InvariantViolation> {
        self.trace.log(self.now, "!", || "everything heals".to_string());
        self.is_fault_phase = false;
        self.network.heal_partition();
        self.network.restore_quality();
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
        let end = self.now + PROGRESS_TIMEOUT;
        while self.now < end {
            self.run_until(self.now + CHECK_INTERVAL)?;
            let done =
                self.clients.iter().zip(&goals).all(|(client, goal)| client.acknowledged >= *goal);
            if done {
                return Ok(());
            }
        }
        let details =
            format!("clients do not get on after everything healed\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }

    /// Stops the clients and checks that all replicas converge.
    pub(super) fn must_converge(&mut self) -> Result<(), InvariantViolation> {
        self.has_active_clients = false;
        let more = if self.settings.scheduler_driven { OPERATOR_GRACE_PERIOD } else { 0 };
        let end = self.now + CONVERGENCE_TIMEOUT + more;
        let mut quarrel = String::new();
        while self.now < end {
            self.run_until(self.now + CHECK_INTERVAL)?;
            match self.check_converged() {
                Ok(()) => return self.invariants.check_disks(&self.nodes),
                Err(why) => quarrel = why,
            }
        }
        let details = format!("replicas do not agree: {quarrel}\n{}", self.describe_cluster());
        Err(InvariantViolation { invariant: "liveness", details })
    }

    /// Checks that an idle cluster eventually stops writing and sends few messages. It may take several tries: a
    /// replica wakes occasionally to check its membership, and may then find something to repair.
    pub(super) fn must_become_idle(&mut self) -> Result<(), InvariantViolation> {
        let mut outcome = Ok(());
        for _ in 0..IDLE_ATTEMPTS_MAX {
            outcome = self.check_idle();
            if !outcome.as_ref().is_err_and(|broken| broken.invariant == IDLE_CLUSTER_IS_QUIET) {
                break;
            }
        }
        outcome
    }

    fn check_idle(&mut self) -> Result<(), InvariantViolation> {
        let since = self.now;
        self.messages_sent = 0;
        self.run_until(self.now + IDLE_DURATION)?;
        let (written_at, store) = self.last_write;
        let describe = || self.describe_cluster();
        ensure(written_at < since, IDLE_CLUSTER_IS_QUIET, || {
            format!("{store} writes\n{}", describe())
        })?;
        let replicas: usize =
            (0..self.nodes.len()).map(|node| self.invariants.statuses(node).count()).sum();
        let said = self.messages_sent;
        let most = IDLE_MESSAGES_MAX * replicas as u64;
        ensure(said <= most, IDLE_CLUSTER_IS_QUIET, || {
            format!("{said} messages, {most} would do\n{}", describe())
        })
    }

    /// Adds a final read of every key, from its leader's engine, to the history.
    pub(super) fn read_all_keys(&mut self) {
        for key in (0..KEYS).map(key) {
            self.read_at_leader(key);
        }
    }

    pub(super) fn read_at_leader(&mut self, key: Bytes) {
        self.steps += 1;
        let found = self.value_at_leader(&key);
        let id = self.history.begin(usize::MAX, key, Action::Get, self.steps);
        self.history.end(id, OperationResult::Found(found), self.steps);
    }

    pub(super) fn value_at_leader(&self, key: &Bytes) -> Option<Bytes> {
        self.engine_of_leader(key).get(ColumnFamily::Raw, &data_key(key)).expect("memory is read")
    }

    pub(super) fn engine_of_leader(&self, key: &[u8]) -> Arc<dyn Engine> {
        let leader = (0..self.nodes.len()).find(|number| {
            let mut shown = self.invariants.statuses(*number);
            shown.any(|status| status.is_leader && status.region.contains_key(key))
        });
        let leader = leader.expect("replicas have agreed, so every key is led");
        self.nodes[leader].disk().engine()
    }

    /// Checks that every key has one leader, that its followers exist and match it, and that no stray replicas, data or
    /// files remain.
    fn check_converged(&self) -> Result<(), String> {
        if self.settings.scheduler_driven && self.scheduler.running_operators() > 0 {
            return Err(format!("{} operators have not ended", self.scheduler.running_operators()));
        }
        if let Some(leaving) = self.scheduler.pending_drain(self.now) {
            return Err(leaving);
        }
        let led = self.led_regions();
        check_key_coverage(led.iter().map(|region| &**region))?;
        let mut expected: BTreeMap<usize, usize> = BTreeMap::new();
        for region in &led {
            let is_enough = self.expected_voters.is_none_or(|voters| region.peers.len() == voters);
            if !is_enough || region.peers.iter().any(|peer| peer.role() != PeerRole::Voter) {
                return Err(format!("{region} has other voters than it should"));
            }
            for peer in &region.peers {
                let number = self.node_of(peer.store_id).expect("all stores are known");
                *expected.entry(number).or_default() += 1;
                self.check_matches_leader(region, number, peer.peer_id())?;
            }
        }
        // An empty replica of a region that no longer exists may find no store to ask. It lasts until a restart.
        let regions_vanish = self.settings.merges || self.settings.majority_loss;
        let is_harmless = |it: &PeerStatus| {
            regions_vanish
                && it.region.peers.is_empty()
                && led.iter().all(|led| led.id != it.region.id)
        };
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_lost) {
            let shown =
                self.invariants.statuses(number).filter(|status| !is_harmless(status)).count();
            if shown != expected.get(&number).copied().unwrap_or(0) {
                return Err(format!("{} has replicas that belong nowhere", node.id));
            }
            self.check_no_stray_data(number)?;
            self.check_no_stray_files(number)?;
        }
        Ok(())
    }

    fn check_matches_leader(
        &self,
        region: &Region,
        number: usize,
        peer: PeerId,
    ) -> Result<(), String> {
        let find = |number: usize, leads: bool| {
            self.invariants
                .statuses(number)
                .find(|status| status.region.id == region.id && (!leads || status.is_leader))
        };
        let leader = (0..self.nodes.len()).find_map(|number| find(number, true));
        let leader = leader.expect("the region came from its leader");
        let Some(own) = find(number, false).filter(|own| own.peer.peer_id() == peer) else {
            return Err(format!("{region} has no replica on {}", self.nodes[number].id));
        };
        let is_done = own.applied == leader.last_index && *own.region == *leader.region;
        if !is_done || own.is_installing {
            return Err(format!("{region} on {} has not caught up", self.nodes[number].id));
        }
        let digest = |number: usize| {
            let view = self.nodes[number].disk().engine().view();
            region_digests(&*view).into_iter().find(|(found, ..)| found.id == region.id)
        };
        let of_leader = self.node_of(leader.peer.store_id).expect("all stores are known");
        if digest(number) == digest(of_leader) {
            Ok(())
        } else {
            Err(format!("{region} has other data on {}", self.nodes[number].id))
        }
    }

    fn check_no_stray_data(&self, number: usize) -> Result<(), String> {
        let view = self.nodes[number].disk().engine().view();
        for family in ColumnFamily::DATA {
            let mut cursor = view.cursor(family, &KeyRange::default()).expect("memory is read");
            let mut stands = cursor.seek_to_first().expect("memory is read");
            while stands {
                let key = region_key(cursor.key()).expect("these families hold data");
                if !self.invariants.statuses(number).any(|status| status.region.contains_key(key)) {
                    let id = self.nodes[number].id;
                    return Err(format!("{id} has data of no region: {}", key.escape_ascii()));
                }
                stands = cursor.next().expect("memory is read");
            }
        }
        Ok(())
    }

    /// No snapshot is needed any more, so no snapshot file may be left.
    fn check_no_stray_files(&self, number: usize) -> Result<(), String> {
        let node = &self.nodes[number];
        let files =
            std::fs::read_dir(node.disk().snapshot_directory()).expect("the directory is there");
        let name = |file: std::io::Result<std::fs::DirEntry>| file.expect("an entry").file_name();
        let mut names: Vec<_> = files.map(name).collect();
        names.sort();
        match names.first() {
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
            let shown = self.invariants.statuses(number);
            lines.extend(
                shown.map(|status| {
                    format!("  {}", super::invariants::describe_replica(node, status))
                }),
            );
        }
        lines.join("\n")
    }
}

/// Whether regions, in the order of their keys, cover all keys once.
fn check_key_coverage<'a>(regions: impl Iterator<Item = &'a Region>) -> Result<(), String> {
    let mut reached: Option<&[u8]> = Some(b"");
    for region in regions {
        if reached != Some(&region.start_key[..]) {
            return Err(format!("{region} {} has a gap or an overlap before it", region.bounds()));
        }
        reached = (!region.end_key.is_empty()).then_some(&region.end_key[..]);
    }
    match reached {
        None => Ok(()),
        Some(key) => Err(format!("the keys from {} on have no leader", key.escape_ascii())),
    }
}
