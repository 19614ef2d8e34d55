//! Describes a key's region, lock and versions, and the ranges that a caller may use. The web UI's Data view shows
//! both.
//!
//! **Invariant.** A response contains no key outside the caller's ranges. That is why a region has no boundaries here.
//! Checked by `a_limited_certificate_inspects_only_its_own_keys`.

use serde::Serialize;
use serde_json::json;
use skerry_base::key_scope::KeyScope;
use skerry_client::Client;
use skerry_client_core::keys::KeyCodec;
use skerry_client_core::{InspectExt as _, KeyLock, KeyVersion};
use skerry_proto::codec::KeyMode;
use skerry_proto::kvrpcpb::MvccLimit;
use skerry_proto::region::KeyBounds;

use super::reply::{JsonBytes, Reply, Result};

/// How much of a key's history is read, starting with the newest version.
const HISTORY_LIMIT: MvccLimit = MvccLimit { versions: 50, value_bytes: 4 << 20 };
/// How much of each version's value is returned.
const VALUE_BYTES_MAX: usize = 1 << 10;

/// A request for the region, lock and versions of one key.
pub(super) struct Inspect {
    pub(super) key: Vec<u8>,
    /// The caller's ranges, if it is a limited client.
    pub(super) scope: Option<KeyScope>,
}

/// The JSON response to [`Inspect`]. Its timestamps are strings, because JavaScript would round the numbers.
#[derive(Serialize)]
struct Inspection {
    region: RegionItem,
    lock: Option<LockItem>,
    versions: Vec<VersionItem>,
    /// Whether older versions were omitted.
    has_more: bool,
}

#[derive(Serialize)]
struct RegionItem {
    id: u64,
    leader: Option<u64>,
    stores: Vec<u64>,
}

#[derive(Serialize)]
struct LockItem {
    kind: &'static str,
    start_ts: String,
    ttl_ms: u64,
    /// `None` if the caller may not use that key.
    primary: Option<JsonBytes>,
}

#[derive(Serialize)]
struct VersionItem {
    kind: &'static str,
    start_ts: String,
    commit_ts: String,
    /// The beginning of the value of a put.
    value: Option<JsonBytes>,
    /// The length of the whole value.
    value_bytes: usize,
}

#[derive(Serialize)]
struct RangeItem {
    start: JsonBytes,
    end: JsonBytes,
}

impl Inspect {
    pub(super) async fn run(&self, client: &Client, mode: KeyMode) -> Result<Reply> {
        let codec = KeyCodec::new(mode, client.keyspace());
        let location = client.locate_key(codec, &self.key).await?;
        let region = RegionItem {
            id: location.region.id,
            leader: location.leader.map(|store| store.get()),
            stores: location.region.peers.iter().map(|peer| peer.store_id).collect(),
        };

        let mut inspection =
            Inspection { region, lock: None, versions: Vec::new(), has_more: false };
        // Raw keys have neither locks nor versions.
        if mode == KeyMode::Transactional {
            let history = client.key_history(&self.key, HISTORY_LIMIT).await?;
            inspection.lock = history.lock.map(|lock| self.lock_item(lock, codec));
            inspection.has_more = history.has_more;
            inspection.versions = history.versions.iter().map(version_item).collect();
        }
        Ok(Reply::serialize(&inspection))
    }

    fn lock_item(&self, lock: KeyLock, codec: KeyCodec) -> LockItem {
        // The lock may belong to a client with wider rights, whose primary key can be anywhere.
        let is_visible = self
            .scope
            .as_ref()
            .is_none_or(|scope| scope.contains_key(&codec.to_wire(&lock.primary)));
        LockItem {
            kind: lock.kind,
            start_ts: lock.start_ts.get().to_string(),
            ttl_ms: lock.ttl_ms,
            primary: is_visible.then_some(JsonBytes(lock.primary)),
        }
    }
}

fn version_item(version: &KeyVersion) -> VersionItem {
    let value_bytes = version.value.as_ref().map_or(0, Vec::len);
    let returned_bytes = value_bytes.min(VALUE_BYTES_MAX);
    VersionItem {
        kind: version.kind,
        start_ts: version.start_ts.get().to_string(),
        commit_ts: version.commit_ts.get().to_string(),
        value: version.value.as_ref().map(|value| JsonBytes(value[..returned_bytes].to_vec())),
        value_bytes,
    }
}

/// Lists the ranges of the client's keyspace that a caller with this scope may use.
pub(super) fn list_ranges(client: &Client, mode: KeyMode, scope: Option<&KeyScope>) -> Reply {
    let codec = KeyCodec::new(mode, client.keyspace());
    // A caller without a scope may use all keys, which `user_range` narrows to the keyspace.
    let all_keys = KeyScope::new(vec![(Vec::new(), Vec::new())]);
    let wire_ranges = scope.unwrap_or(&all_keys).ranges();
    let ranges: Vec<_> =
        wire_ranges.iter().filter_map(|(start, end)| user_range(codec, start, end)).collect();
    Reply::serialize(&json!({ "ranges": ranges, "has_keyspaces": client.keyspace().is_some() }))
}

/// Converts a range of wire keys to user keys. Returns `None` if it has no key in the codec's keyspace.
fn user_range(codec: KeyCodec, start: &[u8], end: &[u8]) -> Option<RangeItem> {
    let prefix = codec.to_wire(b"");
    let keyspace_end = codec.to_wire_end(b"");
    let KeyBounds { start, end } =
        KeyBounds::new(start, end).clamp(&KeyBounds::new(&prefix, &keyspace_end))?;

    // An end without the prefix is the end of the keyspace, which is written as the empty key.
    let start = start.strip_prefix(&prefix[..])?;
    let end = end.strip_prefix(&prefix[..]).unwrap_or_default();
    Some(RangeItem { start: JsonBytes(start.to_vec()), end: JsonBytes(end.to_vec()) })
}

#[cfg(test)]
mod tests {
    use skerry_client::KeyspaceId;

    use super::*;

    #[test]
    fn a_range_is_clipped_to_the_keyspace() {
        let codec = KeyCodec::new(KeyMode::Raw, KeyspaceId::try_from(1).ok());
        for (start, end, expected) in [
            ("", "", json!({ "start": "", "end": "" })),
            ("r\0\0\x01a", "r\0\0\x01b", json!({ "start": "a", "end": "b" })),
            ("r\0\0\x01a", "r\0\0\x02", json!({ "start": "a", "end": "" })),
            ("r\0\0\0", "r\0\0\x01", json!(null)),
            ("x\0\0\x01", "", json!(null)),
        ] {
            assert_eq!(json!(user_range(codec, start.as_bytes(), end.as_bytes())), expected);
        }
    }
}
