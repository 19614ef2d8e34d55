//! Selects ranges of keys, and converts between the three forms of a key: the *user key* that an application sees, the
//! *wire key* in requests, and the *region boundary* in manifests.
//!
//! A *space* is one kind of keys: transactional keys, or the raw keys of one column family.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use skerry_client::Scan;
use skerry_client_core::keys::KeyCodec;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::{KeyMode, next_prefix};
use skerry_proto::etcd::TenantId;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;

use crate::manifest::{ClusterMetadata, is_raw};

/// The length of the prefix of a wire key in API V2: the key mode and the keyspace id.
pub const KEYSPACE_PREFIX_BYTES: usize = 4;

/// The id of a keyspace, or `None` with API V1.
pub type Keyspace = Option<KeyspaceId>;

/// A range of user keys to copy, with an optional change of prefix. The default selects all keys and changes none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySelection {
    pub start: Vec<u8>,
    /// The exclusive end of the range. Empty if the range is unbounded.
    pub end: Vec<u8>,
    /// A prefix that all keys in the range have.
    pub old_prefix: Vec<u8>,
    /// The prefix that replaces `old_prefix` in the copy.
    pub new_prefix: Vec<u8>,
}

impl KeySelection {
    pub fn contains(&self, key: &[u8]) -> bool {
        KeyBounds::new(&self.start, &self.end).contains(key)
    }

    /// Narrows the selection, taken in `keyspace`, to a `range` of wire keys. Returns `None` if they do not overlap.
    pub fn intersect(
        &self,
        space: Space,
        keyspace: Keyspace,
        range: KeyBounds<'_>,
    ) -> Option<KeySelection> {
        let codec = key_form(space, keyspace);
        let start = codec.to_wire(&self.start);
        let end = codec.to_wire_end(&self.end);
        let overlap =
            range.clamp(&KeyBounds::new(&start, &end)).filter(|overlap| !overlap.is_empty())?;

        let end = if overlap.end == end { self.end.clone() } else { codec.to_user(overlap.end) };
        Some(KeySelection { start: codec.to_user(overlap.start), end, ..self.clone() })
    }

    pub(crate) fn scan(&self) -> Scan {
        Scan::range(&self.start, &self.end)
    }

    /// Replaces the prefix of a key, which must be in the selected range.
    pub(crate) fn rewrite_key(&self, key: &[u8]) -> Vec<u8> {
        let rest =
            key.strip_prefix(&self.old_prefix[..]).expect("all selected keys have the old prefix");
        [&self.new_prefix[..], rest].concat()
    }

    /// Returns the range that the selected keys occupy once their prefix is replaced.
    pub(crate) fn rewritten_range(&self) -> Scan {
        let end = if !self.end.is_empty() && self.end.starts_with(&self.old_prefix) {
            self.rewrite_key(&self.end)
        } else {
            next_prefix(&self.new_prefix)
        };
        Scan::range(self.rewrite_key(&self.start), end)
    }

    /// Returns the selected keys whose copies in `keyspace` lie in a `range` of wire keys, if there are any.
    pub(crate) fn origin_of(
        &self,
        space: Space,
        keyspace: Keyspace,
        range: KeyBounds<'_>,
    ) -> Option<Scan> {
        let Scan { start, end, .. } = self.rewritten_range();
        let old_prefix = self.new_prefix.clone();
        let new_prefix = self.old_prefix.clone();
        let inverse = KeySelection { start, end, old_prefix, new_prefix };
        Some(inverse.intersect(space, keyspace, range)?.rewritten_range())
    }
}

/// Splits a wire key into its keyspace and the user key.
pub fn split_keyspace_prefix(key: &[u8], has_keyspaces: bool) -> (Keyspace, &[u8]) {
    match key.split_first_chunk::<KEYSPACE_PREFIX_BYTES>() {
        Some(([_mode, high, middle, low], user_key)) if has_keyspaces => {
            let id = u32::from_be_bytes([0, *high, *middle, *low]);
            (id.try_into().ok(), user_key)
        }
        _ => (None, key),
    }
}

pub(crate) fn keyspace_from_id(id: Option<u32>) -> Keyspace {
    id?.try_into().ok()
}

pub(crate) fn keyspace_to_id(keyspace: Keyspace) -> Option<u32> {
    keyspace.map(|id| id.get())
}

/// Returns the codec that converts between the forms of the keys in a space and keyspace.
pub(crate) fn key_form(space: Space, keyspace: Keyspace) -> KeyCodec {
    KeyCodec::new(if is_raw(space) { KeyMode::Raw } else { KeyMode::Transactional }, keyspace)
}

/// Returns the start and the end of `keys` as region boundaries.
pub fn boundaries(space: Space, keyspace: Keyspace, keys: &KeySelection) -> [Vec<u8>; 2] {
    let codec = key_form(space, keyspace);
    let boundary = |wire: &[u8]| {
        if wire.is_empty() { Vec::new() } else { codec.to_boundary(wire).into_owned() }
    };
    [boundary(&codec.to_wire(&keys.start)), boundary(&codec.to_wire_end(&keys.end))]
}

/// Moves a boundary that lies in the key range of the etcd tenants to the end of that range. Their regions have no raw
/// or transactional keys, so a tenant without a leader must not block the reading of such keys.
pub(crate) fn skip_tenants(boundary: &[u8]) -> &[u8] {
    static END: LazyLock<[u8; 18]> = LazyLock::new(|| TenantId::END.start_key());
    let is_in_tenant_range = &TenantId(1).start_key()[..] <= boundary && boundary < &END[..];
    if is_in_tenant_range { &END[..] } else { boundary }
}

/// Describes a range of region boundaries for a message: `the raw keys from "a" before "m" in keyspace shop`.
pub fn describe_range(space: Space, range: KeyBounds<'_>, cluster: &ClusterMetadata) -> String {
    let kind = if is_raw(space) { "raw" } else { "transactional" };
    let mut parts = Vec::new();
    for (keyspace, name) in cluster.all_keyspaces() {
        let [keyspace_start, keyspace_end] = boundaries(space, keyspace, &KeySelection::default());
        let Some(overlap) = range.clamp(&KeyBounds::new(&keyspace_start, &keyspace_end)) else {
            continue;
        };
        let codec = key_form(space, keyspace);
        let format_key =
            |boundary| codec.to_user(&codec.first_key_from(boundary)).escape_ascii().to_string();

        let mut words = vec![format!("the {kind} keys")];
        if overlap.start != keyspace_start {
            words.push(format!("from \"{}\"", format_key(overlap.start)));
        }
        if overlap.end != keyspace_end {
            words.push(format!("before \"{}\"", format_key(overlap.end)));
        }
        if let Some(name) = name {
            words.push(format!("in keyspace {name}"));
        }
        parts.push(words.join(" "));
    }

    if parts.is_empty() { "keys outside of all keyspaces".to_string() } else { parts.join(" and ") }
}
