//! The replicas of one raft worker, and the flags that say which of them need attention.
//!
//! Every message looks up a replica and changes a few of its flags, so neither may get slower as regions are added. A
//! replica has a fixed position in the table, which a hash index finds. Each flag is one bit per position.
//!
//! **Invariant.** No iteration order depends on the hash index, so the simulator can replay a run. Checked by
//! `raft_seeds_hold`.

use skerry_proto::types::RegionId;

use crate::message::{ApplyResult, Persisted};
use crate::peer::{Peer, PeerStatus};
use crate::region_map::RegionMap;

/// A property by which the worker finds replicas without looking at all of them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Flag {
    /// The replica receives ticks.
    Awake,
    /// The replica was [steady](Peer::is_steady) after its last round.
    Steady,
    /// The replica may have a `Ready`: it was touched in this round, or an earlier round ran out of credit.
    Dirty,
    /// The replica needs the next results of the log writer and its apply worker at once.
    AwaitsResults,
    /// The replica's status may have changed since it was last taken. The table sets this whenever it lends the replica
    /// mutably, so no change can go unnoticed.
    Changed,
}

const FLAG_COUNT: usize = Flag::Changed as usize + 1;
const WORD_BITS: usize = u64::BITS as usize;

/// One raft worker's replicas, by region.
#[derive(Default)]
pub(super) struct PeerTable {
    slots: Vec<Option<Slot>>,
    /// The positions of the empty slots.
    free_positions: Vec<usize>,
    positions: RegionMap<usize>,
    flags: [BitSet; FLAG_COUNT],
}

struct Slot {
    region_id: RegionId,
    peer: Box<Peer>,
    deferred_results: Vec<DeferredResult>,
}

/// A result of the log writer or of an apply worker, which [waits](super::deferred_results) in its replica's slot.
pub(super) enum DeferredResult {
    Persisted(Persisted),
    Applied(ApplyResult),
}

/// A replica and what the table keeps for it. The fields can be borrowed separately.
pub(super) struct PeerEntry<'a> {
    pub(super) peer: &'a mut Peer,
    pub(super) flags: Flags<'a>,
    /// The results that wait for the replica's next visit, oldest first.
    pub(super) deferred_results: &'a mut Vec<DeferredResult>,
}

/// The flags of one replica.
pub(super) struct Flags<'a> {
    position: usize,
    sets: &'a mut [BitSet; FLAG_COUNT],
}

impl Flags<'_> {
    pub(super) fn contains(&self, flag: Flag) -> bool {
        self.sets[flag as usize].contains(self.position)
    }

    /// Sets or clears a flag, and returns whether that changed it.
    pub(super) fn set(&mut self, flag: Flag, value: bool) -> bool {
        self.sets[flag as usize].set(self.position, value)
    }
}

impl PeerTable {
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free_positions.len()
    }

    /// Adds a replica that is awake and dirty. It replaces the region's former replica, if there is one.
    pub(super) fn insert(&mut self, region_id: RegionId, peer: Peer) {
        self.remove(&region_id);
        let position = self.free_positions.pop().unwrap_or(self.slots.len());
        if position == self.slots.len() {
            self.slots.push(None);
        }

        self.slots[position] =
            Some(Slot { region_id, peer: Box::new(peer), deferred_results: Vec::new() });
        self.positions.insert(region_id, position);
        for flag in [Flag::Awake, Flag::Dirty, Flag::Changed] {
            self.flags[flag as usize].set(position, true);
        }
    }

    /// Removes a region's replica, with its flags and its deferred results.
    pub(super) fn remove(&mut self, region_id: &RegionId) {
        let Some(position) = self.positions.remove(region_id) else { return };
        self.slots[position] = None;
        self.free_positions.push(position);
        for set in &mut self.flags {
            set.set(position, false);
        }
    }

    pub(super) fn get(&self, region_id: &RegionId) -> Option<&Peer> {
        let position = *self.positions.get(region_id)?;
        self.slots[position].as_ref().map(|slot| &*slot.peer)
    }

    pub(super) fn get_mut(&mut self, region_id: &RegionId) -> Option<&mut Peer> {
        self.entry(*region_id).map(|entry| entry.peer)
    }

    pub(super) fn entry(&mut self, region_id: RegionId) -> Option<PeerEntry<'_>> {
        let position = *self.positions.get(&region_id)?;
        let slot = self.slots[position].as_mut()?;
        self.flags[Flag::Changed as usize].set(position, true);
        Some(PeerEntry {
            peer: &mut slot.peer,
            flags: Flags { position, sets: &mut self.flags },
            deferred_results: &mut slot.deferred_results,
        })
    }

    /// Returns all replicas in the order of their positions.
    pub(super) fn values(&self) -> impl Iterator<Item = &Peer> {
        self.slots.iter().flatten().map(|slot| &*slot.peer)
    }

    /// Returns all replicas in the order of their positions.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Peer> {
        self.mark_changed(|_| true);
        self.slots.iter_mut().flatten().map(|slot| &mut *slot.peer)
    }

    /// Returns the first replica at or after the position `start`, and its position.
    pub(super) fn next_from(&mut self, start: usize) -> Option<(usize, &mut Peer)> {
        let mut slots = self.slots.iter_mut().enumerate().skip(start);
        let (position, slot) =
            slots.find_map(|(position, slot)| Some((position, slot.as_mut()?)))?;
        self.flags[Flag::Changed as usize].set(position, true);
        Some((position, &mut *slot.peer))
    }

    /// Sets [`Flag::Changed`] for the replicas that satisfy `predicate`.
    pub(super) fn mark_changed(&mut self, predicate: impl Fn(&Peer) -> bool) {
        for (position, slot) in self.slots.iter().enumerate() {
            if slot.as_ref().is_some_and(|slot| predicate(&slot.peer)) {
                self.flags[Flag::Changed as usize].set(position, true);
            }
        }
    }

    /// Appends the statuses of the replicas with [`Flag::Changed`] to `statuses`, and clears that flag.
    pub(super) fn take_changed_statuses(&mut self, statuses: &mut Vec<PeerStatus>) {
        if !self.has_any(Flag::Changed) {
            return;
        }

        let changed = &mut self.flags[Flag::Changed as usize];
        for position in changed.to_vec() {
            changed.set(position, false);
            let slot = self.slots[position].as_ref().expect("an empty slot has no flags");
            statuses.push(slot.peer.status());
        }
    }

    /// Returns the regions whose replicas are awake and satisfy `predicate`. Visits no hibernating replica.
    pub(super) fn awake_regions_where(&self, predicate: impl Fn(&Peer) -> bool) -> Vec<RegionId> {
        let mut regions = self.regions_with(Flag::Awake);
        regions.retain(|region_id| self.get(region_id).is_some_and(&predicate));
        regions
    }

    /// Whether any replica has the flag.
    pub(super) fn has_any(&self, flag: Flag) -> bool {
        self.flags[flag as usize].len > 0
    }

    /// Returns the regions whose replicas have the flag, in ascending order.
    pub(super) fn regions_with(&self, flag: Flag) -> Vec<RegionId> {
        let slot_at =
            |position: usize| self.slots[position].as_ref().expect("an empty slot has no flags");
        let positions = self.flags[flag as usize].to_vec();
        let mut region_ids: Vec<RegionId> =
            positions.into_iter().map(|position| slot_at(position).region_id).collect();
        region_ids.sort_unstable();
        region_ids
    }
}

/// A set of positions in the table.
#[derive(Default)]
struct BitSet {
    words: Vec<u64>,
    /// How many bits are set.
    len: usize,
}

impl BitSet {
    fn contains(&self, position: usize) -> bool {
        let word = self.words.get(position / WORD_BITS).copied().unwrap_or(0);
        word & (1 << (position % WORD_BITS)) != 0
    }

    /// Adds or removes a position, and returns whether that changed the set.
    fn set(&mut self, position: usize, value: bool) -> bool {
        if self.contains(position) == value {
            return false;
        }

        let index = position / WORD_BITS;
        if index >= self.words.len() {
            self.words.resize(index + 1, 0);
        }
        self.words[index] ^= 1 << (position % WORD_BITS);
        self.len = if value { self.len + 1 } else { self.len - 1 };
        true
    }

    /// Returns the positions in ascending order.
    fn to_vec(&self) -> Vec<usize> {
        let mut positions = Vec::with_capacity(self.len);
        for (index, word) in self.words.iter().enumerate() {
            let mut remaining = *word;
            while remaining != 0 {
                positions.push(index * WORD_BITS + remaining.trailing_zeros() as usize);
                // Clear the lowest bit that is set.
                remaining &= remaining - 1;
            }
        }
        positions
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use skerry_base::time::splitmix64;

    use super::*;

    #[test]
    fn a_bit_set_behaves_like_an_ordered_set() {
        let mut bits = BitSet::default();
        let mut model = BTreeSet::new();
        for step in 0..2_000_u64 {
            let position = (splitmix64(step) % 200) as usize;
            let value = step.is_multiple_of(2);
            let has_changed = if value { model.insert(position) } else { model.remove(&position) };

            assert_eq!(bits.set(position, value), has_changed);
            assert_eq!(bits.len, model.len());
            assert!(bits.to_vec().iter().eq(&model));
        }
    }
}
