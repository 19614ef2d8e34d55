//! The simulated cluster of the placement scripts: stores send heartbeats, leaders execute instructions, and time
//! passes in tenths of a second.

use std::collections::{BTreeMap, BTreeSet};

use super::model::{Truth, apply, note_pending};
use super::*;
use crate::schedule::balance::BalancerName;
use crate::schedule::operator::StepCommand;

/// A region's client traffic per second.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    pub(super) written: u64,
    pub(super) keys_read: u64,
    /// If all traffic goes to the last key: the MiB of that key's versions.
    pub(super) one_key: Option<u64>,
    /// The time up to which it has been reported, in tenths of a second.
    pub(super) reported_until: u64,
}

pub(super) struct World {
    pub(super) engine: Arc<MemoryEngine>,
    pub(super) clock: ManualClock,
    pub(super) cluster: Cluster,
    pub(super) regions: BTreeMap<RegionId, Truth>,
    pub(super) traffic: BTreeMap<RegionId, Traffic>,
    pub(super) stats: BTreeMap<u64, StoreStats>,
    /// Bytes of each disk, if the replicas on it are all that uses it.
    pub(super) disk: Option<u64>,
    pub(super) silent: BTreeSet<u64>,
    pub(super) refusing: BTreeSet<u64>,
    /// Tenths of a second since the beginning.
    pub(super) tenths: u64,
}

impl World {
    pub(super) fn new() -> World {
        let engine = Arc::new(MemoryEngine::new());
        let clock = ManualClock::at(1_700_000_000_000);
        let cluster = restore(&engine, Moment::now(&clock));
        World {
            engine,
            clock,
            cluster,
            regions: BTreeMap::new(),
            traffic: BTreeMap::new(),
            stats: BTreeMap::new(),
            disk: None,
            silent: BTreeSet::new(),
            refusing: BTreeSet::new(),
            tenths: 0,
        }
    }

    pub(super) fn now(&self) -> Moment {
        Moment::now(&self.clock)
    }

    /// Persists and installs a decision.
    pub(super) fn take<T>(
        &mut self,
        decision: Result<Decision<T>>,
    ) -> std::result::Result<T, Box<dyn StdError>> {
        let Decision { response, changes } = decision.map_err(|error| error.to_string())?;
        Storage::new(Arc::clone(&self.engine) as Arc<_>).write(&changes, Durability::Synced)?;
        let now = self.now();
        self.cluster.install(changes, now);
        Ok(response)
    }

    pub(super) fn register(&mut self, store: Store) -> std::result::Result<(), Box<dyn StdError>> {
        let decision = self.cluster.put_store(Some(store.clone()), self.now());
        self.take(decision)?;
        let stats = StoreStats { store_id: store.id, ..StoreStats::default() };
        self.stats.entry(store.id).or_insert(stats);
        self.silent.remove(&store.id);
        Ok(())
    }

    pub(super) fn send_store_heartbeats(&mut self) {
        let now = self.now();
        for (id, stats) in &self.stats {
            if !self.silent.contains(id) {
                let here = self.regions.values().filter(|truth| {
                    truth
                        .report
                        .region
                        .iter()
                        .flat_map(|region| &region.peers)
                        .any(|peer| peer.store_id == *id)
                });
                let count = u32::try_from(here.count()).expect("few") + stats.region_count;
                let mut stats = StoreStats { region_count: count, ..stats.clone() };
                if let Some(disk) = self.disk {
                    stats.capacity = disk;
                    stats.available = disk.saturating_sub(self.bytes_on(*id));
                }
                // A tombstone is refused, as it should be.
                let _ = self.cluster.store_heartbeat(stats, now);
            }
        }
    }

    /// The disk usage of a store's replicas. A replica counts once it has its data.
    pub(super) fn bytes_on(&self, store: u64) -> u64 {
        let size = |truth: &Truth| {
            let peers = truth.report.region.iter().flat_map(|region| &region.peers);
            let mut catching_up = peers.filter(|peer| !truth.empty.contains(&peer.id));
            let is_here = catching_up.any(|peer| peer.store_id == store);
            if is_here { truth.report.approximate_size } else { 0 }
        };
        self.regions.values().map(size).sum()
    }

    /// Sends a region heartbeat, unless the leader's store is silent. Returns the instruction.
    pub(super) fn report(&mut self, id: RegionId) -> Option<Instruction> {
        let mut report = self.regions.get(&id)?.report.clone();
        let store = report.leader?.store();
        if self.silent.contains(&store.get()) {
            return None;
        }
        if let Some(Traffic { written, keys_read, reported_until, .. }) = self.traffic.get_mut(&id)
        {
            report.bytes_written = *written * (self.tenths - *reported_until) / 10;
            report.keys_read = *keys_read * (self.tenths - *reported_until) / 10;
            *reported_until = self.tenths;
        }
        let now = self.now();
        self.cluster.placement.region_heartbeat(report, now).expect("the truth is accepted");
        self.next_instruction(id, store)
    }

    /// Makes leaders report the replicas on these stores as down, or as back up.
    pub(super) fn miss(&mut self, stores: &[u64], is_missing: bool) {
        let is_there = |peer: &Peer| stores.contains(&peer.store_id);
        let mut reports = Vec::new();
        for truth in self.regions.values_mut() {
            let report = &mut truth.report;
            let before = report.down_peers.clone();
            report.down_peers.retain(|down| !down.peer.as_ref().is_some_and(is_there));
            let peers = report.region.iter().flat_map(|region| &region.peers);
            let missed = peers.filter(|peer| is_missing && is_there(peer));
            let stats = |peer: &Peer| PeerStats { peer: Some(*peer), down_seconds: 1 };
            report.down_peers.extend(missed.map(stats));
            if report.down_peers != before {
                reports.push(report.clone());
            }
        }

        let now = self.now();
        for report in reports {
            let leader = report.leader.map_or(0, |leader| leader.store_id);
            if !self.silent.contains(&leader) {
                self.cluster
                    .placement
                    .region_heartbeat(report, now)
                    .expect("the truth is accepted");
            }
        }
    }

    pub(super) fn next_instruction(&mut self, id: RegionId, store: StoreId) -> Option<Instruction> {
        let now = self.now();
        let decision = self
            .cluster
            .placement
            .needs_step(id, now)
            .then(|| self.cluster.placement.next_step(id, store, now));
        self.take(decision?).expect("no refusal")
    }

    /// Ticks the cluster and returns the pushed instructions.
    pub(super) fn tick(&mut self) -> Vec<Instruction> {
        let decision = self.cluster.tick(self.now());
        self.take(decision).expect("no refusal");
        let reporting = self.stats.keys().filter(|id| !self.silent.contains(id));
        let stores: Vec<StoreId> = reporting.copied().map(StoreId::new).collect();
        let mut instructions = Vec::new();
        for store in stores {
            for region in self.cluster.placement.take_queued_steps(store, usize::MAX) {
                instructions.extend(self.next_instruction(region, store));
            }
        }
        instructions
    }

    /// Executes an instruction and any that follow from it.
    pub(super) fn carry_out(&mut self, mut instruction: Instruction) {
        loop {
            let id = instruction.region_id;
            if let StepCommand::Split { keys, .. } = &instruction.command {
                return self.split(id, keys.clone());
            }
            if let StepCommand::Merge(target) = &instruction.command {
                return self.merge(id, target.region_id());
            }
            let truth =
                self.regions.get_mut(&id).expect("the instruction is for an existing region");
            if !apply(truth, &instruction.command) {
                return;
            }
            match self.report(id) {
                Some(next) => instruction = next,
                None => return,
            }
        }
    }

    /// Advances by a tenth of a second.
    pub(super) fn pass(&mut self, is_quiet: bool) {
        self.clock.advance_ms(100);
        self.tenths += 1;
        if self.tenths.is_multiple_of(10) {
            self.send_store_heartbeats();
        }
        self.work(is_quiet);
    }

    /// Advances by `count` hours in coarse steps. Disables the balancers that never settle.
    pub(super) fn hours(&mut self, count: u64) {
        for name in [BalancerName::ShuffleLeader, BalancerName::ShuffleRegion] {
            let decision = self.cluster.placement.remove_balancer(name, None);
            let _ = self.take(decision);
        }
        for step in 0..count * 360 {
            self.clock.advance_ms(10_000);
            self.tenths += 100;
            self.send_store_heartbeats();
            self.work(false);
            if step.is_multiple_of(30) {
                self.all_report();
            }
        }
    }

    /// Ticks the cluster. Leaders execute the instructions unless `is_quiet`.
    pub(super) fn work(&mut self, is_quiet: bool) {
        let instructions = self.tick();
        if is_quiet {
            return;
        }

        for instruction in instructions {
            self.carry_out(instruction);
        }

        let catching_up: Vec<RegionId> = self
            .regions
            .iter()
            .filter(|(_, truth)| !truth.empty.is_empty())
            .map(|(id, _)| *id)
            .collect();

        for id in catching_up {
            let truth = self.regions.get_mut(&id).expect("listed above");
            let takes_nothing = |peer: &&Peer| {
                self.silent.contains(&peer.store_id) || self.refusing.contains(&peer.store_id)
            };
            let peers = truth.report.region.iter().flat_map(|region| &region.peers);
            let stays: BTreeSet<u64> = peers.filter(takes_nothing).map(|peer| peer.id).collect();
            truth.empty.retain(|peer| stays.contains(peer));
            note_pending(truth);
            if let Some(next) = self.report(id) {
                self.carry_out(next);
            }
        }
    }

    /// Ten seconds after the last report all regions report again.
    pub(super) fn all_report(&mut self) {
        let ids: Vec<RegionId> = self.regions.keys().copied().collect();
        for id in ids {
            if let Some(instruction) = self.report(id) {
                self.carry_out(instruction);
            }
        }
    }
}
