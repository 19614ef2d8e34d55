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
use super::invariants::{AT_REST, Broken, hold, regions_of};
use super::trace::{MILLISECOND, Moment, SECOND};
use super::world::World;
use crate::checker::{Action, Ending};

/// How long after healing every client must have made progress.
const GET_ON_MAX: Moment = 30 * SECOND;

/// Operations that a client has to finish in that time.
const GET_ON_OPERATIONS: u64 = 5;

/// How long replicas may take to converge once clients have stopped.
const AGREE_MAX: Moment = 60 * SECOND;

/// Extra time in governed runs: an operator that has no effect times out after a minute.
const GOVERNED_AGREE_MORE: Moment = 90 * SECOND;

/// How long a converged cluster must stay idle, and how many tries it gets.
const REST: Moment = 20 * SECOND;
const RESTS_MAX: usize = 6;

/// How many messages a replica may send in that time.
const SAID_MAX: u64 = 50;

/// The interval between checks.
const LOOK: Moment = 500 * MILLISECOND;

impl World {
    /// Ends all faults.
    pub(super) fn heal(&mut self) -> Result<(), Broken> {
        self.trace.tell(self.now, "!", || "everything heals".to_string());
        self.is_dangerous = false;
        self.network.heal();
        self.network.repair();
        for number in 0..self.nodes.len() {
            let node = &mut self.nodes[number];
            node.set_right(self.now);
            node.paused_until = node.paused_until.min(self.now);
            node.disk().pull_plug_after(u64::MAX);
            node.disk().set_full(false);
            self.start(number)?;
        }
        Ok(())
    }

    /// Checks that every client soon finishes a few operations.
    pub(super) fn must_progress(&mut self) -> Result<(), Broken> {
        let goals: Vec<u64> =
            self.clients.iter().map(|client| client.acknowledged + GET_ON_OPERATIONS).collect();
        let end = self.now + GET_ON_MAX;
        while self.now < end {
            self.run_until(self.now + LOOK)?;
            let done =
                self.clients.iter().zip(&goals).all(|(client, goal)| client.acknowledged >= *goal);
            if done {
                return Ok(());
            }
        }
        let what =
            format!("clients do not get on after everything healed\n{}", self.describe_cluster());
        Err(Broken { invariant: "liveness", what })
    }

    /// Stops the clients and checks that all replicas converge.
    pub(super) fn must_agree(&mut self) -> Result<(), Broken> {
        self.is_busy = false;
        let more = if self.settings.governed { GOVERNED_AGREE_MORE } else { 0 };
        let end = self.now + AGREE_MAX + more;
        let mut quarrel = String::new();
        while self.now < end {
            self.run_until(self.now + LOOK)?;
            match self.agreement() {
                Ok(()) => return self.invariants.sweep(&self.nodes),
                Err(why) => quarrel = why,
            }
        }
        let what = format!("replicas do not agree: {quarrel}\n{}", self.describe_cluster());
        Err(Broken { invariant: "liveness", what })
    }

    /// Checks that an idle cluster eventually stops writing and sends few messages. It may take several tries: a
    /// replica wakes occasionally to check its membership, and may then find something to repair.
    pub(super) fn must_rest(&mut self) -> Result<(), Broken> {
        let mut outcome = Ok(());
        for _ in 0..RESTS_MAX {
            outcome = self.rest();
            if !outcome.as_ref().is_err_and(|broken| broken.invariant == AT_REST) {
                break;
            }
        }
        outcome
    }

    fn rest(&mut self) -> Result<(), Broken> {
        let since = self.now;
        self.said = 0;
        self.run_until(self.now + REST)?;
        let (written_at, store) = self.written_at;
        let describe = || self.describe_cluster();
        hold(written_at < since, AT_REST, || format!("{store} writes\n{}", describe()))?;
        let replicas: usize =
            (0..self.nodes.len()).map(|node| self.invariants.shown(node).count()).sum();
        let (said, most) = (self.said, SAID_MAX * replicas as u64);
        hold(said <= most, AT_REST, || format!("{said} messages, {most} would do\n{}", describe()))
    }

    /// Adds a final read of every key, from its leader's engine, to the history.
    pub(super) fn read_everything(&mut self) {
        (0..KEYS).map(key).for_each(|key| self.read_at_leader(key));
    }

    pub(super) fn read_at_leader(&mut self, key: Bytes) {
        self.steps += 1;
        let found = self.value_at_leader(&key);
        let id = self.history.begin(usize::MAX, key, Action::Get, self.steps);
        self.history.end(id, Ending::Found(found), self.steps);
    }

    pub(super) fn value_at_leader(&self, key: &Bytes) -> Option<Bytes> {
        self.engine_of_leader(key).get(ColumnFamily::Raw, &data_key(key)).expect("memory is read")
    }

    pub(super) fn engine_of_leader(&self, key: &[u8]) -> Arc<dyn Engine> {
        let leader = (0..self.nodes.len()).find(|number| {
            let mut shown = self.invariants.shown(*number);
            shown.any(|status| status.is_leader && status.region.contains_key(key))
        });
        let leader = leader.expect("replicas have agreed, so every key is led");
        self.nodes[leader].disk().engine()
    }

    /// Checks that every key has one leader, that its followers exist and match it, and that no stray replicas, data or
    /// files remain.
    fn agreement(&self) -> Result<(), String> {
        if self.settings.governed && self.scheduler.running() > 0 {
            return Err(format!("{} operators have not ended", self.scheduler.running()));
        }
        if let Some(leaving) = self.scheduler.still_leaves(self.now) {
            return Err(leaving);
        }
        let led = self.led_regions();
        tile(led.iter().map(|region| &**region))?;
        let mut expected: BTreeMap<usize, usize> = BTreeMap::new();
        for region in &led {
            let is_enough = self.voters_wanted.is_none_or(|voters| region.peers.len() == voters);
            if !is_enough || region.peers.iter().any(|peer| peer.role() != PeerRole::Voter) {
                return Err(format!("{region} has other voters than it should"));
            }
            for peer in &region.peers {
                let number = self.node_of(peer.store_id).expect("all stores are known");
                *expected.entry(number).or_default() += 1;
                self.is_equal(region, number, peer.peer_id())?;
            }
        }
        // An empty replica of a region that no longer exists may find no store to ask. It lasts until a restart.
        let regions_vanish = self.settings.merges || self.settings.recovers;
        let is_harmless = |it: &PeerStatus| {
            regions_vanish
                && it.region.peers.is_empty()
                && led.iter().all(|led| led.id != it.region.id)
        };
        for (number, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_lost) {
            let shown = self.invariants.shown(number).filter(|status| !is_harmless(status)).count();
            if shown != expected.get(&number).copied().unwrap_or(0) {
                return Err(format!("{} has replicas that belong nowhere", node.id));
            }
            self.has_no_stray_data(number)?;
            self.has_no_stray_files(number)?;
        }
        Ok(())
    }

    fn is_equal(&self, region: &Region, number: usize, peer: PeerId) -> Result<(), String> {
        let find = |number: usize, leads: bool| {
            self.invariants
                .shown(number)
                .find(|status| status.region.id == region.id && (!leads || status.is_leader))
        };
        let leader = (0..self.nodes.len()).find_map(|number| find(number, true));
        let leader = leader.expect("the region came from its leader");
        let Some(own) = find(number, false).filter(|own| own.peer.peer_id() == peer) else {
            return Err(format!("{region} has no replica on {}", self.nodes[number].id));
        };
        let is_done = own.applied == leader.last && *own.region == *leader.region;
        if !is_done || own.is_installing {
            return Err(format!("{region} on {} has not caught up", self.nodes[number].id));
        }
        let digest = |number: usize| {
            let view = self.nodes[number].disk().engine().view();
            regions_of(&*view).into_iter().find(|(found, ..)| found.id == region.id)
        };
        let of_leader = self.node_of(leader.peer.store_id).expect("all stores are known");
        match digest(number) == digest(of_leader) {
            true => Ok(()),
            false => Err(format!("{region} has other data on {}", self.nodes[number].id)),
        }
    }

    fn has_no_stray_data(&self, number: usize) -> Result<(), String> {
        let view = self.nodes[number].disk().engine().view();
        for family in ColumnFamily::DATA {
            let mut cursor = view.cursor(family, &KeyRange::default()).expect("memory is read");
            let mut stands = cursor.seek_to_first().expect("memory is read");
            while stands {
                let key = region_key(cursor.key()).expect("these families hold data");
                if !self.invariants.shown(number).any(|status| status.region.contains_key(key)) {
                    let id = self.nodes[number].id;
                    return Err(format!("{id} has data of no region: {}", key.escape_ascii()));
                }
                stands = cursor.next().expect("memory is read");
            }
        }
        Ok(())
    }

    /// No snapshot is needed any more, so no snapshot file may be left.
    fn has_no_stray_files(&self, number: usize) -> Result<(), String> {
        let node = &self.nodes[number];
        let files = std::fs::read_dir(node.disk().snapshots()).expect("the directory is there");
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
            let shown = self.invariants.shown(number);
            lines.extend(
                shown.map(|status| format!("  {}", super::invariants::describe(node, status))),
            );
        }
        lines.join("\n")
    }
}

/// Whether regions, in the order of their keys, cover all keys once.
fn tile<'a>(regions: impl Iterator<Item = &'a Region>) -> Result<(), String> {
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
