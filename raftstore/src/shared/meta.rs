//! Store-wide region metadata, under one mutex: the regions here, their ranges, and those about to be created.
//!
//! Raft workers use it when a region is created, changes its range or is destroyed. The store worker uses it when a
//! message is for an unknown region. It is not on the read or write path.
//!
//! **Invariants.**
//!
//! 1. `ranges` holds only initialised regions, keyed by end key, and no two overlap.
//! 2. An accepted snapshot reserves its range until it is installed.
//! 3. A split reserves each child before the split becomes visible, so nothing else creates a replica of it.
//!
//! Asserted in `StoreMeta::set_region`. Checked by `raft_seeds_hold`.
//!
//! No engine is read or written and nothing is sent while the mutex is held.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::region::{EndKey, KeyBounds, is_before_end};
use skerry_proto::types::{PeerId, RegionId};

use crate::engine::KeyRange;
use crate::planted::planted_bug;

/// The most messages to park for regions that do not exist yet. Beyond that, the oldest is dropped.
const PARKED_MAX: usize = 100;

/// The regions of one store.
#[derive(Debug, Default)]
pub struct StoreMeta {
    /// Initialised regions.
    regions: BTreeMap<RegionId, Arc<metapb::Region>>,
    /// Initialised regions by end key.
    ranges: BTreeMap<EndKey, RegionId>,
    /// Every replica here, initialised or not.
    peers: BTreeMap<RegionId, PeerId>,
    /// Ranges of accepted snapshots.
    accepted_snapshots: BTreeMap<RegionId, Arc<metapb::Region>>,
    /// Children of applied splits whose replicas have not started yet.
    reserved_children: BTreeMap<RegionId, PeerId>,
    /// The merge target of each region that is frozen for a merge, and so serves nothing.
    frozen: BTreeMap<RegionId, RegionId>,
    /// Messages for replicas that do not exist yet, oldest first.
    parked: VecDeque<RaftMessage>,
    /// See [`StoreMeta::id_max`].
    id_max: u64,
}

impl StoreMeta {
    /// The initialised region with this id.
    pub fn region(&self, region_id: RegionId) -> Option<&Arc<metapb::Region>> {
        self.regions.get(&region_id)
    }

    /// All initialised regions, by id.
    pub fn regions(&self) -> impl Iterator<Item = &Arc<metapb::Region>> {
        self.regions.values()
    }

    /// The number of initialised regions.
    pub fn region_count(&self) -> usize {
        self.regions.len()
    }

    /// The highest region or peer id in any region that this store has had since it started.
    pub fn id_max(&self) -> u64 {
        self.id_max
    }

    /// The id of the region's replica on this store, initialised or not.
    pub fn peer(&self, region_id: RegionId) -> Option<PeerId> {
        self.peers.get(&region_id).copied()
    }

    /// The peer id that a split has reserved for this region.
    pub fn reserved_child(&self, region_id: RegionId) -> Option<PeerId> {
        self.reserved_children.get(&region_id).copied()
    }

    /// Records a replica of which only the id is known.
    pub fn add_uninitialised(&mut self, region_id: RegionId, peer: PeerId) {
        self.peers.insert(region_id, peer);
    }

    /// Adds or updates a region. Panics if it overlaps another.
    pub fn set_region(&mut self, region: Arc<metapb::Region>, peer: PeerId) {
        let region_id = region.region_id();
        self.remove_range(region_id);
        if let Some(other) = self.in_range(&region.bounds()).next() {
            panic!("{region} overlaps {other}");
        }

        let peer_ids = region.peers.iter().map(|member| member.id);
        self.id_max = peer_ids.fold(self.id_max.max(region.id), u64::max);

        self.ranges.insert(EndKey::from_wire(&region.end_key), region_id);
        self.peers.insert(region_id, peer);
        self.reserved_children.remove(&region_id);
        self.regions.insert(region_id, region);
    }

    /// Replaces a split region with its parts, atomically.
    pub fn split(&mut self, parts: &[(Arc<metapb::Region>, PeerId)], parent: RegionId) {
        self.remove_range(parent);
        for (region, peer) in parts {
            self.set_region(region.clone(), *peer);
        }
    }

    /// Records that a region is frozen for `target`, or that it is not frozen.
    pub fn set_frozen(&mut self, region_id: RegionId, target: Option<RegionId>) {
        match target {
            Some(target) => self.frozen.insert(region_id, target),
            None => self.frozen.remove(&region_id),
        };
    }

    pub fn is_frozen(&self, region_id: RegionId) -> bool {
        self.frozen.contains_key(&region_id)
    }

    /// Returns the neighbour that `target` has absorbed: one that is frozen to merge into it, and that its range now
    /// overlaps.
    pub fn absorbed_by(&self, target: &metapb::Region) -> Option<Arc<metapb::Region>> {
        self.frozen
            .iter()
            .filter(|(_, target_id)| **target_id == target.region_id())
            .filter_map(|(source_id, _)| self.regions.get(source_id))
            .find(|source| source.bounds().overlaps(&target.bounds()))
            .cloned()
    }

    /// Updates a region that may have absorbed a neighbour. Returns that neighbour, which loses its range.
    pub fn set_merged_region(
        &mut self,
        region: Arc<metapb::Region>,
        peer: PeerId,
    ) -> Option<Arc<metapb::Region>> {
        let source = self.absorbed_by(&region);
        if let Some(source) = &source {
            self.remove_range(source.region_id());
            self.regions.remove(&source.region_id());
        }
        self.set_region(region, peer);
        source
    }

    /// The replicas of which only the id is known.
    pub fn uninitialised(&self) -> impl Iterator<Item = (RegionId, PeerId)> {
        let peers = self.peers.iter().filter(|(id, _)| !self.regions.contains_key(id));
        peers.map(|(region_id, peer)| (*region_id, *peer))
    }

    /// Reserves a child of a split that is being applied.
    pub fn reserve_child(&mut self, region_id: RegionId, peer: PeerId) {
        self.reserved_children.insert(region_id, peer);
    }

    /// Cancels a reservation made by [`StoreMeta::reserve_child`].
    pub fn release_child(&mut self, region_id: RegionId) {
        self.reserved_children.remove(&region_id);
    }

    /// Forgets the region's replica, unless another has replaced `peer`.
    pub fn remove(&mut self, region_id: RegionId, peer: PeerId) {
        if self.peers.get(&region_id) == Some(&peer) {
            self.remove_range(region_id);
            self.regions.remove(&region_id);
            self.peers.remove(&region_id);
            self.accepted_snapshots.remove(&region_id);
            self.frozen.remove(&region_id);
        }
    }

    /// Reserves the range of an accepted snapshot.
    pub fn accept_snapshot(&mut self, region: Arc<metapb::Region>) {
        self.accepted_snapshots.insert(region.region_id(), region);
    }

    /// Releases the range once the snapshot is installed or rejected.
    pub fn release_snapshot(&mut self, region_id: RegionId) {
        self.accepted_snapshots.remove(&region_id);
    }

    /// Whether a snapshot of the region is accepted and not installed.
    pub fn has_accepted_snapshot(&self, region_id: RegionId) -> bool {
        self.accepted_snapshots.contains_key(&region_id)
    }

    /// Returns a region or accepted snapshot, other than `except`, that overlaps `bounds`.
    pub fn conflict(
        &self,
        bounds: &KeyBounds<'_>,
        except: RegionId,
    ) -> Option<Arc<metapb::Region>> {
        self.conflict_except(bounds, &[except])
    }

    /// Returns a region or accepted snapshot whose range prevents accepting a snapshot of `region`. A neighbour that
    /// `region` has absorbed is no conflict, provided that `region` is initialised here.
    pub fn snapshot_conflict(&self, region: &metapb::Region) -> Option<Arc<metapb::Region>> {
        let region_id = region.region_id();
        let absorbed = self.absorbed_by(region).filter(|_| self.regions.contains_key(&region_id));
        planted_bug!(MergedSnapshotRefused, let absorbed = None);

        let absorbed_id = absorbed.map_or(region_id, |source| source.region_id());
        self.conflict_except(&region.bounds(), &[region_id, absorbed_id])
    }

    fn conflict_except(
        &self,
        bounds: &KeyBounds<'_>,
        except: &[RegionId],
    ) -> Option<Arc<metapb::Region>> {
        let accepted =
            self.accepted_snapshots.values().filter(|region| region.bounds().overlaps(bounds));
        accepted
            .chain(self.in_range(bounds))
            .find(|region| !except.contains(&region.region_id()))
            .cloned()
    }

    /// Returns the parts of `range` that no region or accepted snapshot covers.
    pub fn gaps(&self, range: &KeyRange) -> Vec<KeyRange> {
        let bounds = KeyBounds::new(&range.start, &range.end);
        let accepted =
            self.accepted_snapshots.values().filter(|region| region.bounds().overlaps(&bounds));
        let mut occupants: Vec<&Arc<metapb::Region>> =
            self.in_range(&bounds).chain(accepted).collect();
        occupants.sort_by(|one, other| one.start_key.cmp(&other.start_key));

        // An accepted snapshot may overlap a region, so the position must never move backwards.
        let mut gaps = Vec::new();
        let mut position = range.start.clone();
        for region in occupants {
            if region.start_key > position {
                gaps.push(KeyRange { start: position.clone(), end: region.start_key.clone() });
            }
            if region.end_key.is_empty() {
                return gaps;
            }
            position = position.max(region.end_key.clone());
        }

        if is_before_end(&position, &range.end) {
            gaps.push(KeyRange { start: position, end: range.end.clone() });
        }
        gaps
    }

    /// Holds a message for a region that is about to be created.
    pub fn park(&mut self, message: RaftMessage) {
        if self.parked.len() == PARKED_MAX {
            self.parked.pop_front();
        }
        self.parked.push_back(message);
    }

    /// Takes the messages that were kept for a region.
    pub fn unpark(&mut self, region_id: RegionId) -> Vec<RaftMessage> {
        let (messages, others): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut self.parked)
            .into_iter()
            .partition(|message| message.region_id == region_id.get());
        self.parked = others;
        messages.into()
    }

    /// Initialised regions that share a key with `bounds`.
    pub(crate) fn in_range<'a>(
        &'a self,
        bounds: &'a KeyBounds<'a>,
    ) -> impl Iterator<Item = &'a Arc<metapb::Region>> {
        // End keys are exclusive, so the first candidate is the first region that ends after the start.
        let position = EndKey::Key(bytes::Bytes::copy_from_slice(bounds.start));
        self.ranges
            .range((Excluded(position), Unbounded))
            .map(|(_, region_id)| &self.regions[region_id])
            .take_while(|region| bounds.end.is_empty() || region.start_key < bounds.end)
    }

    /// Removes a region from `ranges`, unless another region has taken over its end key.
    fn remove_range(&mut self, region_id: RegionId) {
        if let Some(region) = self.regions.get(&region_id) {
            let end = EndKey::from_wire(&region.end_key);
            if self.ranges.get(&end) == Some(&region_id) {
                self.ranges.remove(&end);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Tests range queries against a brute-force check of every key, and removal, reservation and parking.

    use skerry_base::time::splitmix64;

    use super::*;

    /// The number of distinct keys, and the end of the last region.
    const KEYS: u8 = 12;

    fn key(number: u8) -> bytes::Bytes {
        vec![b'a' + number].into()
    }

    /// A key range. A start of 0 and an end of `KEYS` are unbounded.
    fn bounds(start: u8, end: u8) -> (bytes::Bytes, bytes::Bytes) {
        let start = if start == 0 { bytes::Bytes::new() } else { key(start) };
        (start, if end == KEYS { bytes::Bytes::new() } else { key(end) })
    }

    fn region(id: u64, start: u8, end: u8) -> Arc<metapb::Region> {
        let (start_key, end_key) = bounds(start, end);
        Arc::new(metapb::Region { id, start_key, end_key, ..metapb::Region::default() })
    }

    fn numbers(start: &[u8], end: &[u8]) -> std::ops::Range<u8> {
        let number = |key: &[u8]| key[0] - b'a';
        let start = if start.is_empty() { 0 } else { number(start) };
        start..if end.is_empty() { KEYS } else { number(end) }
    }

    /// A row of regions with gaps between them, each either present or an accepted snapshot.
    fn layout(seed: u64) -> (StoreMeta, Vec<Arc<metapb::Region>>) {
        let mut meta = StoreMeta::default();
        let mut all = Vec::new();
        let mut from = 0;
        let mut drawn = seed;
        while from < KEYS {
            drawn = splitmix64(drawn);
            let to = (from + 1 + (drawn % 4) as u8).min(KEYS);
            let region = region(all.len() as u64 + 1, from, to);
            match (drawn >> 8) & 3 {
                0 => {}
                1 => {
                    meta.accept_snapshot(region.clone());
                    all.push(region);
                }
                _ => {
                    meta.set_region(region.clone(), PeerId::new(region.id * 10));
                    all.push(region);
                }
            }
            from = to;
        }
        (meta, all)
    }

    #[test]
    fn conflicts_and_gaps_agree_with_a_check_of_every_key() {
        for seed in 0..200 {
            let (meta, all) = layout(seed);
            let holder = |key: u8| {
                let holds = |region: &&Arc<metapb::Region>| {
                    numbers(&region.start_key, &region.end_key).contains(&key)
                };
                all.iter().find(holds).map(|region| region.id)
            };

            for (start, end) in
                (0..KEYS).flat_map(|start| (start + 1..=KEYS).map(move |end| (start, end)))
            {
                let (start_key, end_key) = bounds(start, end);
                let asked = KeyBounds::new(&start_key, &end_key);
                let held: Vec<u64> = (start..end).filter_map(holder).collect();

                for but in [0, 1, 2] {
                    let found = meta.conflict(&asked, RegionId::new(but)).map(|region| region.id);
                    let mut others = held.iter().filter(|id| **id != but);
                    let is_right = found
                        .map_or(others.clone().count() == 0, |id| others.any(|other| *other == id));
                    assert!(is_right, "seed {seed}: {found:?} in {asked} but {but}");
                }

                let gaps = meta.gaps(&KeyRange { start: start_key.clone(), end: end_key.clone() });
                let free: Vec<u8> =
                    gaps.iter().flat_map(|gap| numbers(&gap.start, &gap.end)).collect();
                let expected: Vec<u8> = (start..end).filter(|key| holder(*key).is_none()).collect();
                assert_eq!(free, expected, "seed {seed}: {asked}");
            }
        }
    }

    #[test]
    fn a_split_or_removed_region_releases_its_range() {
        let mut meta = StoreMeta::default();
        let one = PeerId::new(10);
        meta.set_region(region(1, 0, KEYS), one);
        meta.reserve_child(RegionId::new(2), PeerId::new(20));
        let parts = [(region(2, 0, 5), PeerId::new(20)), (region(1, 5, KEYS), one)];
        meta.split(&parts, RegionId::new(1));
        assert_eq!(meta.reserved_child(RegionId::new(2)), None, "it is there");
        assert_eq!(
            meta.regions().cloned().collect::<Vec<_>>(),
            [parts[1].0.clone(), parts[0].0.clone()]
        );

        // The old replica is removed late, after a newer one has replaced it.
        meta.set_region(region(1, 5, KEYS), PeerId::new(11));
        meta.remove(RegionId::new(1), one);
        assert_eq!(meta.peer(RegionId::new(1)), Some(PeerId::new(11)));
        meta.accept_snapshot(region(1, 5, KEYS));
        meta.remove(RegionId::new(1), PeerId::new(11));
        assert_eq!(
            (meta.peer(RegionId::new(1)), meta.has_accepted_snapshot(RegionId::new(1))),
            (None, false)
        );
        meta.set_region(region(3, 5, KEYS), PeerId::new(30));
        assert_eq!(meta.gaps(&KeyRange::default()), []);
    }

    #[test]
    #[should_panic(expected = "overlaps")]
    fn overlapping_regions_panic() {
        let mut meta = StoreMeta::default();
        meta.set_region(region(1, 0, 5), PeerId::new(10));
        meta.set_region(region(2, 4, 6), PeerId::new(20));
    }

    #[test]
    fn the_newest_parked_messages_are_kept_separately_for_each_region() {
        let mut meta = StoreMeta::default();
        let message = |region_id, number: u64| RaftMessage {
            region_id,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: number, version: 0 }),
            ..RaftMessage::default()
        };
        for number in 0..10_000 {
            meta.park(message(number % 2 + 1, number));
        }

        let kept = meta.unpark(RegionId::new(1));
        assert!((10..200).contains(&kept.len()), "{} of five thousand", kept.len());
        let newest: Vec<RaftMessage> =
            (0..10_000).step_by(2).map(|number| message(1, number)).collect();
        assert_eq!(kept[..], newest[newest.len() - kept.len()..], "in their order");

        assert_eq!(meta.unpark(RegionId::new(1)), []);
        assert_eq!(meta.unpark(RegionId::new(2)).len(), kept.len());
    }
}
