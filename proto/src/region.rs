//! Queries on a region's key range, epoch and peers, as pure functions on the generated messages.
//!
//! Ranges are half-open: `[start, end)`. An empty start needs no special handling, since the empty key is the smallest.
//! An empty end means unbounded but would sort first as bytes, so always compare ends with the functions below.
//!
//! **Invariant.** Both counters of a region's epoch only grow. The range changes only together with `version`, and the
//! peers only together with `conf_ver`. Asserted in `Applier::set_region`.

use std::cmp::Ordering;
use std::fmt;

use prost::bytes::Bytes;

use crate::gcpb::RangeDeletion;
use crate::metapb::{Peer, PeerRole, Region, RegionEpoch};
use crate::redaction::Redacted;
use crate::types::{PeerId, RegionId, StoreId};

/// A borrowed key range.
///
/// Prints as `[a, b)`, with ∞ for an open end and the keys [`Redacted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyBounds<'a> {
    /// The first key of the range.
    pub start: &'a [u8],
    /// The exclusive end; empty if unbounded.
    pub end: &'a [u8],
}

impl<'a> KeyBounds<'a> {
    /// The range of all keys.
    pub const ALL: KeyBounds<'static> = KeyBounds { start: b"", end: b"" };

    /// An empty `end` means unbounded.
    pub const fn new(start: &'a [u8], end: &'a [u8]) -> Self {
        Self { start, end }
    }

    /// Whether the range contains no key. Also true for an inverted range, which a client may send.
    pub fn is_empty(&self) -> bool {
        !is_before_end(self.start, self.end)
    }

    /// Whether a key lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && is_before_end(key, self.end)
    }

    /// Whether all keys of `other` lie in this range.
    pub fn encloses(&self, other: &KeyBounds<'_>) -> bool {
        other.is_empty() || (self.start <= other.start && compare_ends(other.end, self.end).is_le())
    }

    /// Whether some key lies in both ranges.
    pub fn overlaps(&self, other: &KeyBounds<'_>) -> bool {
        self.clamp(other).is_some()
    }

    /// Returns the intersection, or `None` if it is empty. Stores use it to limit a requested range to a region.
    pub fn clamp(&self, limits: &KeyBounds<'a>) -> Option<KeyBounds<'a>> {
        let end = match compare_ends(self.end, limits.end) {
            Ordering::Less => self.end,
            _ => limits.end,
        };
        let intersection = KeyBounds { start: self.start.max(limits.start), end };
        if intersection.is_empty() { None } else { Some(intersection) }
    }
}

impl fmt::Display for KeyBounds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, ", Redacted(self.start))?;
        match self.end {
            [] => f.write_str("∞)"),
            end => write!(f, "{})", Redacted(end)),
        }
    }
}

/// Whether a key comes before the end of a range.
pub fn is_before_end(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Compares two range ends. An empty end sorts last.
pub fn compare_ends(a: &[u8], b: &[u8]) -> Ordering {
    (a.is_empty(), a).cmp(&(b.is_empty(), b))
}

/// The end of a range as a key of an ordered map: open ends come last.
///
/// In a map of disjoint ranges keyed by their ends, only the first one whose end is greater than `EndKey::Key(key)` can
/// contain `key`. This holds for the empty key too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EndKey {
    /// The range ends before this key. Empty only in a search, never as the end of a range.
    Key(Bytes),
    /// The range has no end.
    Open,
}

impl EndKey {
    /// Converts from the wire form, where empty means open.
    pub fn from_wire(end: &Bytes) -> Self {
        if end.is_empty() { Self::Open } else { Self::Key(end.clone()) }
    }

    /// Converts to the wire form.
    pub fn to_wire(&self) -> Bytes {
        match self {
            Self::Key(key) => key.clone(),
            Self::Open => Bytes::new(),
        }
    }
}

impl Region {
    #[inline]
    pub fn region_id(&self) -> RegionId {
        RegionId::new(self.id)
    }

    /// The epoch; zero if the message has none.
    #[inline]
    pub fn epoch(&self) -> RegionEpoch {
        self.region_epoch.unwrap_or_default()
    }

    /// The range of keys that belong to the region.
    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start_key, &self.end_key)
    }

    /// Whether a key, in the form of region boundaries, belongs to the region.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.bounds().contains(key)
    }

    /// The replica on `store`. A store has at most one per region.
    pub fn peer_on_store(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store_id == store.get())
    }

    pub fn peer_by_id(&self, id: PeerId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id.get())
    }
}

impl crate::mergepb::Step {
    /// Creates a step of a merge with the region `other`.
    pub fn new(kind: crate::mergepb::step::Kind, other: Region) -> Self {
        Self { kind: kind.into(), other: Some(other) }
    }

    /// Returns the region to merge into if this step freezes the source, and `None` for any other step.
    pub fn target(&self) -> Option<&Region> {
        self.other.as_ref().filter(|_| self.kind() == crate::mergepb::step::Kind::Freeze)
    }
}

/// `region 4 (conf_ver 1, version 2; peer 5 on store 1)`, or with `{:#}` the short form of tests, `r4 c1v2 {p5@s1}`.
/// Boundaries are left out, see [`KeyBounds`].
impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            write!(f, "{} ({}", self.region_id(), self.epoch())?;
            for peer in &self.peers {
                write!(f, "; {peer}")?;
            }
            return f.write_str(")");
        }

        write!(f, "{:?} {:#} {{", self.region_id(), self.epoch())?;
        for (position, peer) in self.peers.iter().enumerate() {
            let separator = if position == 0 { "" } else { " " };
            write!(f, "{separator}{peer:#}")?;
        }
        f.write_str("}")
    }
}

impl RegionEpoch {
    /// Whether either counter is older than in `current`, meaning that a range or membership change was missed.
    pub fn is_stale(&self, current: &RegionEpoch) -> bool {
        self.version < current.version || self.conf_ver < current.conf_ver
    }
}

/// `conf_ver 1, version 2`, or with `{:#}` `c1v2`.
impl fmt::Display for RegionEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            write!(f, "c{}v{}", self.conf_ver, self.version)
        } else {
            write!(f, "conf_ver {}, version {}", self.conf_ver, self.version)
        }
    }
}

impl Peer {
    #[inline]
    pub fn peer_id(&self) -> PeerId {
        PeerId::new(self.id)
    }

    #[inline]
    pub fn store(&self) -> StoreId {
        StoreId::new(self.store_id)
    }

    /// Whether the replica only receives the log and has no vote in any configuration. An unknown role counts as a
    /// voter, the generated getter's default.
    #[inline]
    pub fn is_learner(&self) -> bool {
        self.role() == PeerRole::Learner
    }
}

/// `peer 5 on store 1`, or with `{:#}` `p5@s1`, followed by the role in brackets unless it is a voter's.
impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            write!(f, "{:?}@{:?}", self.peer_id(), self.store())?
        } else {
            write!(f, "{} on {}", self.peer_id(), self.store())?
        }

        let space = if f.alternate() { "" } else { " " };
        match self.role() {
            PeerRole::Voter => Ok(()),
            PeerRole::Learner => write!(f, "{space}(learner)"),
            PeerRole::IncomingVoter => write!(f, "{space}(incoming)"),
            PeerRole::DemotingVoter => write!(f, "{space}(demoting)"),
        }
    }
}

impl RangeDeletion {
    pub fn new(range: KeyBounds<'_>, ts: u64) -> RangeDeletion {
        RangeDeletion {
            start_key: Bytes::copy_from_slice(range.start),
            end_key: Bytes::copy_from_slice(range.end),
            ts,
        }
    }

    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start_key, &self.end_key)
    }
}

impl crate::watchpb::Cursor {
    pub fn new(range: KeyBounds<'_>, position: Option<crate::watchpb::Position>) -> Self {
        Self {
            start: Bytes::copy_from_slice(range.start),
            end: Bytes::copy_from_slice(range.end),
            position,
        }
    }

    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start, &self.end)
    }
}

impl crate::watchpb::Position {
    /// Returns the position after entry `index`.
    pub fn new(region: &Region, index: u64) -> Self {
        Self { version: region.epoch().version, index, offset: 0, region_id: region.id }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound::{Excluded, Unbounded};

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn region(peers: &[(u64, u64, PeerRole)]) -> Region {
        let peer = |&(id, store_id, role): &_| Peer { id, store_id, role: i32::from(role) };
        Region {
            id: 4,
            start_key: Bytes::from_static(b"a"),
            end_key: Bytes::from_static(b"m\0"),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 2 }),
            peers: peers.iter().map(peer).collect(),
        }
    }

    #[test]
    fn a_region_prints_as_one_line() {
        let region = region(&[
            (5, 1, PeerRole::Voter),
            (6, 2, PeerRole::Learner),
            (7, 3, PeerRole::IncomingVoter),
            (8, 9, PeerRole::DemotingVoter),
        ]);
        assert_eq!(
            format!("{region:#}"),
            "r4 c1v2 {p5@s1 p6@s2(learner) p7@s3(incoming) p8@s9(demoting)}"
        );
        assert_eq!(region.bounds().to_string(), r"[a, m\x00)");
        assert_eq!(KeyBounds::ALL.to_string(), "[, ∞)");
        let two = Region { peers: region.peers[..2].to_vec(), ..region };
        assert_eq!(
            two.to_string(),
            "region 4 (conf_ver 1, version 2; peer 5 on store 1; peer 6 on store 2 (learner))"
        );
    }

    #[test]
    fn a_region_contains_its_start_key_but_not_its_end_key() {
        let region = region(&[]);
        assert!(!region.contains_key(b""));
        assert!(region.contains_key(b"a"));
        assert!(region.contains_key(b"m"));
        assert!(!region.contains_key(b"m\0"));

        let last = Region { start_key: Bytes::from_static(b"m\0"), ..Region::default() };
        assert!(!last.contains_key(b"m"));
        assert!(last.contains_key(b"m\0"));
        assert!(last.contains_key(b"\xff\xff"));
    }

    #[test]
    fn peers_are_found_by_id_and_by_store() {
        let region = region(&[(5, 1, PeerRole::Voter), (1, 5, PeerRole::Learner)]);
        assert_eq!(region.peer_by_id(PeerId::new(5)).map(Peer::store), Some(StoreId::new(1)));
        assert_eq!(region.peer_on_store(StoreId::new(5)).map(Peer::peer_id), Some(PeerId::new(1)));
        assert!(region.peer_on_store(StoreId::new(5)).is_some_and(Peer::is_learner));
        assert_eq!(region.peer_by_id(PeerId::new(4)), None);
        assert_eq!(region.peer_on_store(StoreId::new(4)), None);
    }

    #[test]
    fn an_epoch_is_stale_if_either_counter_is_behind() {
        let epoch = |conf_ver, version| RegionEpoch { conf_ver, version };
        assert!(!epoch(3, 5).is_stale(&epoch(3, 5)));
        assert!(epoch(2, 5).is_stale(&epoch(3, 5)));
        assert!(epoch(3, 4).is_stale(&epoch(3, 5)));
        assert!(!epoch(4, 6).is_stale(&epoch(3, 5)));
        // Neither was derived from the other; each has missed something.
        assert!(epoch(2, 6).is_stale(&epoch(3, 5)));
        assert!(epoch(4, 4).is_stale(&epoch(3, 5)));
    }

    #[test]
    fn in_a_map_by_end_every_key_finds_its_range() {
        let wire = |end: &'static str| EndKey::from_wire(&Bytes::from_static(end.as_bytes()));
        let map = BTreeMap::from([(wire(""), "last"), (wire("m"), "middle"), (wire("a"), "first")]);
        let find = |key: &'static str| {
            let search = EndKey::Key(Bytes::from_static(key.as_bytes()));
            map.range((Excluded(search), Unbounded)).next().map(|(_, name)| *name)
        };
        assert_eq!(find(""), Some("first"));
        assert_eq!(find("a"), Some("middle"));
        assert_eq!(find("lzzz"), Some("middle"));
        assert_eq!(find("m"), Some("last"));
        assert_eq!(find("z"), Some("last"));
    }

    /// One of six keys of at most one byte. A range is modelled as the list of those it contains, plus one that stands
    /// for all greater keys.
    fn small_key() -> impl Strategy<Value = Vec<u8>> {
        vec(b'a'..=b'e', 0..=1)
    }

    fn keys_in(range: &KeyBounds<'_>) -> Vec<&'static [u8]> {
        let keys: [&[u8]; 7] = [b"", b"a", b"b", b"c", b"d", b"e", b"\xff"];
        keys.into_iter().filter(|key| range.contains(key)).collect()
    }

    proptest! {
        #[test]
        fn ranges_behave_as_sets_of_keys(
            a in small_key(), b in small_key(), c in small_key(), d in small_key(),
        ) {
            let x = KeyBounds::new(&a, &b);
            let y = KeyBounds::new(&c, &d);
            let in_x = keys_in(&x);
            let in_y = keys_in(&y);
            let in_both: Vec<_> = in_x.iter().copied().filter(|key| y.contains(key)).collect();

            prop_assert_eq!(x.is_empty(), in_x.is_empty());
            prop_assert_eq!(x.overlaps(&y), !in_both.is_empty());
            prop_assert_eq!(x.encloses(&y), in_y.len() == in_both.len());
            prop_assert_eq!(x.clamp(&y).map_or(vec![], |both| keys_in(&both)), in_both);
        }

        #[test]
        fn end_keys_sort_alike_as_bytes_and_as_map_keys(a in small_key(), b in small_key()) {
            let x = Bytes::from(a);
            let y = Bytes::from(b);
            let expected = match (x.is_empty(), y.is_empty()) {
                (true, true) => Ordering::Equal,
                (true, false) => Ordering::Greater,
                (false, true) => Ordering::Less,
                (false, false) => x.cmp(&y),
            };
            prop_assert_eq!(compare_ends(&x, &y), expected);
            prop_assert_eq!(EndKey::from_wire(&x).cmp(&EndKey::from_wire(&y)), expected);
            prop_assert_eq!(EndKey::from_wire(&x).to_wire(), x);
        }
    }
}
