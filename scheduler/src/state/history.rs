//! The history of a cluster, as a list of *timelines*. It distinguishes a cluster from its own copies, and from states
//! that a rollback has discarded. The cluster id cannot do that, because they all share it.
//!
//! Each scheduler that becomes the leader begins a timeline with a random id. Every manifest and log segment of a
//! backup carries a [`HistoryStamp`]: the next number of a sequence, with the timeline that issued it. A copy of the
//! disks, and a cluster that is rolled back to a snapshot, must start a scheduler, and so issue the same numbers on
//! another timeline:
//!
//! ```text
//!                        snapshot
//!   timeline A:  1  2  3    │    4  5  6      the original
//!   timeline B:             └──  4  5         the copy: its history contains A3, but not A4
//! ```
//!
//! A stamp is durable before its object is written, and is issued after the object's data was read. So a cluster whose
//! history contains a stamp also has all data of that object. `cluster/ownership/mod.rs` issues and checks stamps.
//! A watch names its point by a timeline and a timestamp instead, which needs no write
//! (`cluster/ownership/timelines.rs`).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The part of a cluster's history during which one scheduler was the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    pub id: u64,
    /// The start of this timeline's range of sequence numbers. The range ends at the next timeline's, and may be empty.
    pub first_sequence: u64,
    /// The timestamp limit that the next leader has inherited, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end_ms: Option<u64>,
}

/// A point in the history of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStamp {
    pub sequence: u64,
    /// The last timelines that lead to this point, the oldest first.
    pub timelines: Vec<Timeline>,
}

impl HistoryStamp {
    /// Returns the id of the timeline that has issued `sequence`, if this stamp knows it.
    fn timeline_at(&self, sequence: u64) -> Option<u64> {
        if sequence > self.sequence {
            return None;
        }
        let timeline = self.timelines.iter().rfind(|timeline| timeline.first_sequence <= sequence);
        timeline.map(|timeline| timeline.id)
    }

    /// Whether `earlier` is known to be part of the history that leads to this stamp.
    pub fn contains(&self, earlier: &HistoryStamp) -> bool {
        let timeline = self.timeline_at(earlier.sequence);
        timeline.is_some() && timeline == earlier.timeline_at(earlier.sequence)
    }

    /// Whether the two stamps are known to lie on different branches of the history.
    pub fn conflicts_with(&self, other: &HistoryStamp) -> bool {
        let common = self.sequence.min(other.sequence);
        let timelines = self.timeline_at(common).zip(other.timeline_at(common));
        timelines.is_some_and(|(timeline, other_timeline)| timeline != other_timeline)
    }
}

/// The state that decides, together with the timelines, whether a cluster may write to a backup location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The sequence number of the last stamp, or 0 before the first.
    pub sequence: u64,
    /// The stores at the time of the last stamp, by id.
    pub stores: BTreeMap<u64, StoreLocation>,
    /// The last stamp before the stores appeared on other hosts or paths, until an operator confirms the move.
    pub moved_after: Option<u64>,
    /// The stores that have since registered with an older directory.
    pub rolled_back_stores: BTreeSet<u64>,
    /// Set when only the scheduler was rolled back: it may have forgotten stamps up to this Unix millisecond. Otherwise
    /// 0.
    pub forgotten_until_ms: u64,
}

/// Where a store runs, and the generation that its data directory has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreLocation {
    pub host: String,
    pub data_dir: String,
    /// A counter that grows while the directory is in use, so an old copy has a lower one. 0 means unknown.
    pub generation: u64,
}

impl StoreLocation {
    pub fn is_same_location(&self, other: &StoreLocation) -> bool {
        self.host == other.host && self.data_dir == other.data_dir
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(sequence: u64, timelines: &[(u64, u64)]) -> HistoryStamp {
        let timeline = |&(id, first_sequence)| Timeline { id, first_sequence, end_ms: None };
        HistoryStamp { sequence, timelines: timelines.iter().map(timeline).collect() }
    }

    #[test]
    fn a_branch_contains_only_the_stamps_before_its_fork() {
        let original = |sequence| stamp(sequence, &[(10, 1)]);
        let copy = stamp(5, &[(10, 1), (20, 4)]);

        assert!(copy.contains(&original(3)) && !copy.conflicts_with(&original(3)));
        for sequence in 4..=6 {
            assert!(!copy.contains(&original(sequence)));
            assert!(copy.conflicts_with(&original(sequence)));
        }
        assert!(!original(3).contains(&original(4)), "a rollback forgets later stamps");
    }

    #[test]
    fn a_stamp_before_all_known_timelines_is_neither_contained_nor_in_conflict() {
        let old = stamp(2, &[(10, 1)]);
        let new = stamp(9, &[(30, 7)]);
        assert!(!new.contains(&old) && !new.conflicts_with(&old));
    }
}
