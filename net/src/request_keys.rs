//! The keys that a request to a store uses. The table of calls says which fields of each request hold them.

use bytes::Bytes;
use skerry_base::key_scope::KeyScope;
use skerry_proto::kvrpcpb::{KeyRange, KvPair, Mutation};
use skerry_proto::watchpb::Subject;

/// The fields of a request that hold keys.
#[derive(Clone, Copy)]
pub enum Keys<'a> {
    Key(&'a Bytes),
    List(&'a [Bytes]),
    Pairs(&'a [KvPair]),
    /// Mutations, and their primary key. It counts too, because resolving their locks writes to it.
    Locks(&'a [Mutation], &'a Bytes),
    /// Like [`Keys::Locks`], with the secondary keys of an async commit.
    Txn(&'a [Mutation], &'a Bytes, &'a [Bytes]),
    /// A start and an end key.
    Range(&'a Bytes, &'a Bytes),
    Ranges(&'a [KeyRange]),
    /// A start and an end key, and whether the scan is in reverse.
    Scan(&'a Bytes, &'a Bytes, &'a bool),
    /// Ranges, and whether they are scanned in reverse.
    Scans(&'a [KeyRange], &'a bool),
    /// A list of split keys, and the single key that applies if the list is empty.
    Split(&'a [Bytes], &'a Bytes),
    Watch(&'a Option<Subject>),
    /// Any keys, so a limited client may never send the request.
    Any(),
    /// Like [`Keys::Any`], for a request that is recorded by this key.
    AnyFrom(&'a Bytes),
}

impl<'a> Keys<'a> {
    /// Returns the key by which the request is recorded and its quota is looked up.
    pub fn first(self) -> Option<&'a Bytes> {
        match self {
            Keys::Key(key) | Keys::Range(key, _) | Keys::Scan(key, ..) | Keys::AnyFrom(key) => {
                Some(key)
            }
            Keys::List(keys) | Keys::Split(keys, _) => keys.first(),
            Keys::Pairs(pairs) => Some(&pairs.first()?.key),
            Keys::Locks(mutations, _) | Keys::Txn(mutations, ..) => Some(&mutations.first()?.key),
            Keys::Ranges(ranges) | Keys::Scans(ranges, _) => Some(&ranges.first()?.start_key),
            Keys::Watch(_) | Keys::Any() => None,
        }
    }

    /// Whether `scope` contains every key.
    pub fn are_within(self, scope: &KeyScope) -> bool {
        match self {
            Keys::Key(key) | Keys::Split([], key) => scope.contains_key(key),
            Keys::List(keys) | Keys::Split(keys, _) => {
                keys.iter().all(|key| scope.contains_key(key))
            }
            Keys::Pairs(pairs) => pairs.iter().all(|pair| scope.contains_key(&pair.key)),
            Keys::Locks(mutations, primary) => {
                mutations.iter().all(|mutation| scope.contains_key(&mutation.key))
                    && scope.contains_key(primary)
            }
            Keys::Txn(mutations, primary, secondaries) => {
                Keys::Locks(mutations, primary).are_within(scope)
                    && Keys::List(secondaries).are_within(scope)
            }
            // A reverse scan starts at its upper bound.
            Keys::Range(lower, upper)
            | Keys::Scan(lower, upper, false)
            | Keys::Scan(upper, lower, true) => scope.contains_range(lower, upper),
            Keys::Ranges(ranges) => {
                ranges.iter().all(|range| scope.contains_range(&range.start_key, &range.end_key))
            }
            Keys::Scans(ranges, is_reverse) => ranges.iter().all(|range| {
                Keys::Scan(&range.start_key, &range.end_key, is_reverse).are_within(scope)
            }),
            Keys::Watch(Some(subject)) => {
                scope.contains_range(&subject.start_key, &subject.end_key)
            }
            Keys::Watch(None) | Keys::Any() | Keys::AnyFrom(_) => false,
        }
    }
}
