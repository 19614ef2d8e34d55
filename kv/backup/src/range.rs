//! Selects keys of applications, and converts between them and the region boundaries that manifests have.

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

/// The mode and keyspace before a key of API V2.
pub const KEYSPACE_PREFIX_BYTES: usize = 4;

/// `None` with API V1.
pub type Keyspace = Option<KeyspaceId>;

/// Which keys are taken, and what they are called afterwards. The default is all, unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySelection {
    pub start: Vec<u8>,
    /// Empty for no end.
    pub end: Vec<u8>,
    /// A prefix of all keys in the range, and the one that replaces it.
    pub old_prefix: Vec<u8>,
    pub new_prefix: Vec<u8>,
}

impl KeySelection {
    pub fn contains(&self, key: &[u8]) -> bool {
        KeyBounds::new(&self.start, &self.end).contains(key)
    }

    /// Returns those of a keyspace that lie in a range of keys as requests carry them.
    pub fn intersect(
        &self,
        space: Space,
        keyspace: Keyspace,
        range: KeyBounds<'_>,
    ) -> Option<KeySelection> {
        let form = key_form(space, keyspace);
        let start = form.to_wire(&self.start);
        let end = form.to_wire_end(&self.end);
        let inside = range.clamp(&KeyBounds::new(&start, &end)).filter(|it| !it.is_empty())?;
        let end = if inside.end == end { self.end.clone() } else { form.to_user(inside.end) };
        Some(KeySelection { start: form.to_user(inside.start), end, ..self.clone() })
    }

    pub(crate) fn scan(&self) -> Scan {
        Scan::range(&self.start, &self.end)
    }

    pub(crate) fn rewrite_key(&self, key: &[u8]) -> Vec<u8> {
        let rest = key.strip_prefix(&self.old_prefix[..]).expect("all keys in the range have it");
        [&self.new_prefix[..], rest].concat()
    }

    /// Returns the range in which the renamed keys lie.
    pub(crate) fn rewritten_range(&self) -> Scan {
        let end = if !self.end.is_empty() && self.end.starts_with(&self.old_prefix) {
            self.rewrite_key(&self.end)
        } else {
            next_prefix(&self.new_prefix)
        };
        Scan::range(self.rewrite_key(&self.start), end)
    }
}

/// Divides a key as requests carry it into its keyspace and the application's key.
pub fn split_keyspace_prefix(key: &[u8], has_keyspaces: bool) -> (Keyspace, &[u8]) {
    match key.split_first_chunk::<KEYSPACE_PREFIX_BYTES>().filter(|_| has_keyspaces) {
        Some(([_mode, high, middle, low], rest)) => {
            (u32::from_be_bytes([0, *high, *middle, *low]).try_into().ok(), rest)
        }
        None => (None, key),
    }
}

pub(crate) fn keyspace_from_id(id: Option<u32>) -> Keyspace {
    id?.try_into().ok()
}

pub(crate) fn keyspace_to_id(keyspace: Keyspace) -> Option<u32> {
    keyspace.map(|it| it.get())
}

pub(crate) fn key_form(space: Space, keyspace: Keyspace) -> KeyCodec {
    KeyCodec::new(if is_raw(space) { KeyMode::Raw } else { KeyMode::Transactional }, keyspace)
}

/// Returns the start and the end of `keys`.
pub fn boundaries(space: Space, keyspace: Keyspace, keys: &KeySelection) -> [Vec<u8>; 2] {
    let form = key_form(space, keyspace);
    let boundary = |wire: &[u8]| {
        if wire.is_empty() { Vec::new() } else { form.to_boundary(wire).into_owned() }
    };
    [boundary(&form.to_wire(&keys.start)), boundary(&form.to_wire_end(&keys.end))]
}

/// Moves a boundary among the regions of etcd's tenants to their end. They have no raw or transactional keys, so a
/// tenant without a leader must not keep those from being read.
pub(crate) fn skip_tenants(boundary: &[u8]) -> &[u8] {
    static END: LazyLock<[u8; 18]> = LazyLock::new(|| TenantId::END.start_key());
    let is_of_tenant = &TenantId(1).start_key()[..] <= boundary && boundary < &END[..];
    if is_of_tenant { &END[..] } else { boundary }
}

/// Returns a text such as `the raw keys from "a" before "m" in keyspace shop`.
pub fn describe_range(space: Space, range: KeyBounds<'_>, cluster: &ClusterMetadata) -> String {
    let part = |(keyspace, name): (Keyspace, Option<&str>)| {
        let form = key_form(space, keyspace);
        let [first, last] = boundaries(space, keyspace, &KeySelection::default());
        let inside = range.clamp(&KeyBounds::new(&first, &last))?;
        let key =
            |boundary| form.to_user(&form.first_key_from(boundary)).escape_ascii().to_string();
        let words = [
            Some(format!("the {} keys", if is_raw(space) { "raw" } else { "transactional" })),
            (inside.start != first).then(|| format!("from \"{}\"", key(inside.start))),
            (inside.end != last).then(|| format!("before \"{}\"", key(inside.end))),
            name.map(|name| format!("in keyspace {name}")),
        ];
        Some(words.into_iter().flatten().collect::<Vec<_>>().join(" "))
    };
    let parts: Vec<_> = cluster.all_keyspaces().into_iter().filter_map(part).collect();
    if parts.is_empty() { "keys outside of all keyspaces".to_string() } else { parts.join(" and ") }
}
