//! The manifest of a backup: which files hold which keys, and for which moments. [The crate's header](crate) has an
//! example.
//!
//! A *space* is one kind of keys: transactional keys, or the raw keys of one column family.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::{Space, Span, Sum};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;
use skerry_scheduler::state::backup::OnlineSettings;
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::Error;
use crate::isolation::TenantFailures;

/// The format in which manifests are written.
pub const MANIFEST_FORMAT: u32 = 5;
/// The oldest format that can be read. The later ones only add fields: 4 the etcd tenants, and 5 their users and roles.
pub(crate) const MANIFEST_FORMAT_MIN: u32 = 3;

/// Describes one backup, and lists every file that is needed to restore it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub format: u32,
    /// Backups are numbered from 1, without gaps.
    pub number: u64,
    pub cluster_id: u64,
    /// The backup's position in the history of its cluster. The first backups of an old location may have none.
    pub stamp: Option<HistoryStamp>,
    /// The timestamp of the backup.
    pub ts: u64,
    /// The timestamp of the previous backup, if every moment since then can be restored.
    pub since: Option<u64>,
    /// Whether a full backup was requested, which shares no file with earlier backups.
    pub is_full: bool,
    pub cluster: ClusterMetadata,
    /// The current pieces, in key order. They cover all keys of each space.
    pub pieces: Vec<Piece>,
    /// Pieces that were replaced after `since`. They are needed only to restore moments before `ts`.
    pub retired: Vec<Piece>,
    /// The key ranges that cannot be restored during part of the time between `since` and `ts`.
    pub gaps: Vec<Gap>,
    /// The etcd tenants, sorted by id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub etcd_tenants: Vec<EtcdTenant>,
    /// Maps the name of each tenant that could not be read to the reason. `etcd_tenants` has such a tenant as of an
    /// earlier backup, or not at all.
    pub unread_tenants: TenantFailures,
    /// The number of the last backup that read all tenants. Set only if this backup has unread tenants.
    pub last_with_all_tenants: Option<u64>,
    /// The names of the missing or corrupted files that this backup could not reuse. It read their keys again.
    #[serde(rename = "damaged")]
    pub corrupted: Vec<String>,
    /// The checksum of the last reused file that this backup verified. The next backup continues after that file.
    pub verified_to: String,
    /// The timestamp at which the backup ended or, if it is unfinished, last updated one of its oldest pieces.
    pub progress_ts: u64,
    /// How many times the current run has saved its progress. Set only in an unfinished backup.
    pub saves: u64,
}

/// A range of transactional keys that cannot be restored strictly between the timestamps `after` and `before`, because
/// a range deletion removed their versions.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Gap {
    pub after: u64,
    pub before: u64,
    #[serde(with = "in_base64")]
    pub start: Bytes,
    #[serde(with = "in_base64")]
    pub end: Bytes,
}

/// A keyspace's state and configuration, as the scheduler's JSON has them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceSettings {
    pub state: String,
    pub config: BTreeMap<String, String>,
}

/// What a backup records about its cluster besides the data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterMetadata {
    /// The ids of the keyspaces, by name. A cluster with API V1 has none.
    pub keyspaces: BTreeMap<String, u32>,
    pub keyspace_settings: BTreeMap<String, KeyspaceSettings>,
    /// How far the cluster's timestamps were ahead of its wall clock.
    pub clock_lead_ms: u64,
    /// The start and end of the last period in which timestamps were far ahead of the clock, in Unix milliseconds.
    pub timestamp_lead: Option<[u64; 2]>,
    /// Whether the cluster may have deleted ranges without recording the deletions, as one with TiKV's PD does.
    pub lacks_deletion_records: bool,
    /// The scheduler's settings and placement rules, in human-readable form.
    pub settings: serde_json::Value,
    pub online_settings: OnlineSettings,
}

/// A range of keys in one space, with all that is needed to restore it at any moment from `from` to `until`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    #[serde(with = "space_by_name")]
    pub space: Space,
    /// The inclusive start of the range, encoded as a region boundary.
    #[serde(with = "in_base64")]
    pub start: Bytes,
    /// The exclusive end of the range, encoded as a region boundary. Empty if the range is unbounded.
    #[serde(with = "in_base64")]
    pub end: Bytes,
    pub from: u64,
    pub until: u64,
    /// The number of pairs at `until`, and the hash of their [`Sum`].
    pub pairs: u64,
    pub hash: u64,
    /// The layers of data files, oldest first. The files of one layer are in key order.
    pub layers: Vec<Vec<DataFile>>,
    /// Lets the next backup skip unchanged parts of the range. The spans cover the whole range, unless there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "spans_in_base64")]
    pub spans: Vec<Span>,
}

/// A compressed file of records in the repository.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataFile {
    /// The timestamp of the backup that wrote it, a dash, and its SHA-256.
    pub name: String,
    /// The uncompressed size of the keys and values.
    pub bytes: u64,
    /// The size of the file in the repository.
    pub stored_bytes: u64,
}

/// An etcd tenant at one revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EtcdTenant {
    pub id: u32,
    pub name: String,
    /// The tenant's settings, in the scheduler's JSON format.
    pub settings: serde_json::Value,
    /// The revision at which the tenant was read, or 0 if it has not been read yet.
    pub revision: i64,
    /// Identifies the users and roles that were read, or is 0 if the tenant has never had any.
    #[serde(default)]
    pub auth_stamp: u64,
    pub keys: u64,
    /// The digest of the whole tenant, by which a store recognises that the tenant has not changed.
    #[serde(with = "in_base64")]
    pub digest: Bytes,
    /// The tenant's data: its users and roles, its leases, and then its keys.
    pub parts: Vec<EtcdPart>,
}

/// Some of the leases or keys of an etcd tenant. Later backups reuse the file as long as the digest is the same.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EtcdPart {
    #[serde(with = "in_base64")]
    pub digest: Bytes,
    pub file: DataFile,
}

impl KeyspaceSettings {
    /// The states that a keyspace goes through.
    pub const STATES: [&str; 4] = ["ENABLED", "DISABLED", "ARCHIVED", "TOMBSTONE"];

    /// Whether the keyspace can never be enabled again.
    pub fn is_archived(&self) -> bool {
        !matches!(self.state.as_str(), "ENABLED" | "DISABLED")
    }
}

impl EtcdTenant {
    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.parts.iter().map(|part| &part.file)
    }
}

impl Manifest {
    pub fn has_keyspaces(&self) -> bool {
        !self.cluster.keyspaces.is_empty()
    }

    /// Returns the earliest moment that this backup can restore.
    pub fn earliest_ts(&self) -> u64 {
        self.since.unwrap_or(self.ts)
    }

    /// Returns all data files that the backup needs.
    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        let tenant_files = self.etcd_tenants.iter().flat_map(EtcdTenant::files);
        self.pieces.iter().chain(&self.retired).flat_map(Piece::files).chain(tenant_files)
    }

    /// Fails if the backup was completed without reading some etcd tenants.
    pub fn check_has_all_tenants(&self) -> Result<(), Error> {
        if self.unread_tenants.is_empty() {
            return Ok(());
        }

        Err(Error::Refused(format!(
            "backup {} has all other keys, but not the present state of these etcd tenants: {}",
            self.number, self.unread_tenants
        )))
    }

    pub fn etcd_key_count(&self) -> u64 {
        self.etcd_tenants.iter().map(|tenant| tenant.keys).sum()
    }

    /// Returns the number of raw pairs at the backup's timestamp.
    pub fn raw_pair_count(&self) -> u64 {
        let pieces = self.pieces.iter().filter(|piece| is_raw(piece.space));
        pieces.map(|piece| piece.pairs).sum()
    }

    /// Returns the number of transactional pairs at the backup's timestamp.
    pub fn transactional_pair_count(&self) -> u64 {
        let pieces = self.pieces.iter().filter(|piece| !is_raw(piece.space));
        pieces.map(|piece| piece.pairs).sum()
    }
}

impl ClusterMetadata {
    /// Returns the id and name of each keyspace. With API V1, returns a single entry that has neither.
    pub fn all_keyspaces(&self) -> Vec<(Option<KeyspaceId>, Option<&str>)> {
        if self.keyspaces.is_empty() {
            return vec![(None, None)];
        }
        self.keyspaces
            .iter()
            .map(|(name, id)| ((*id).try_into().ok(), Some(name.as_str())))
            .collect()
    }
}

impl Gap {
    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start, &self.end)
    }

    pub fn contains(&self, ts: u64) -> bool {
        self.after < ts && ts < self.before
    }
}

impl Piece {
    pub fn bounds(&self) -> KeyBounds<'_> {
        KeyBounds::new(&self.start, &self.end)
    }

    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.layers.iter().flatten()
    }

    pub(crate) fn sum(&self) -> Sum {
        Sum { pairs: self.pairs, hash: self.hash }
    }
}

impl DataFile {
    /// Returns the SHA-256 in the file's name.
    pub(crate) fn checksum(&self) -> &str {
        self.name.split_once('-').map_or("", |(_, checksum)| checksum)
    }

    /// Returns the timestamp of the backup that wrote the file of this name.
    pub fn written_at(name: &str) -> Option<u64> {
        let (ts, _) = name.split_once('-')?;
        ts.parse().ok()
    }
}

pub fn is_raw(space: Space) -> bool {
    space != Space::Transactional
}

/// Returns the spaces of a cluster, the raw ones first.
pub fn spaces(has_keyspaces: bool) -> &'static [Space] {
    if has_keyspaces {
        &[Space::Raw, Space::Transactional]
    } else {
        &[Space::Raw, Space::RawLock, Space::RawWrite, Space::Transactional]
    }
}

/// Returns the first boundary at which sorted ranges leave a gap or overlap, or `None` if they cover all keys exactly.
pub(crate) fn first_gap_or_overlap<'a>(
    ranges: impl IntoIterator<Item = KeyBounds<'a>>,
) -> Option<&'a [u8]> {
    // Where the next range must start, or `None` after an unbounded range.
    let mut expected_start: Option<&[u8]> = Some(&[]);
    for range in ranges {
        if expected_start != Some(range.start) {
            return Some(expected_start.map_or(range.start, |start| start.min(range.start)));
        }
        expected_start = Some(range.end).filter(|end| !end.is_empty());
    }
    expected_start
}

/// Serializes a [`Space`] as its protobuf name.
mod space_by_name {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};
    use skerry_proto::backuppb::Space;

    pub(super) fn serialize<S: Serializer>(
        space: &Space,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(space.as_str_name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Space, D::Error> {
        let name = String::deserialize(deserializer)?;
        Space::from_str_name(&name).ok_or_else(|| D::Error::custom(format!("unknown space {name}")))
    }
}

/// Serializes bytes as a base64 string.
mod in_base64 {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use bytes::Bytes;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(key))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Bytes, D::Error> {
        let key = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        key.map(Bytes::from).map_err(D::Error::custom)
    }
}

/// Serializes spans as protocol buffers in base64, which take a third of the space of JSON.
mod spans_in_base64 {
    use prost::Message as _;
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};
    use skerry_proto::backuppb::Span;

    pub(super) fn serialize<S: Serializer>(
        spans: &[Span],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        super::in_base64::serialize(
            &spans.iter().flat_map(Span::encode_length_delimited_to_vec).collect(),
            serializer,
        )
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Span>, D::Error> {
        let mut rest = super::in_base64::deserialize(deserializer)?;
        let mut spans = Vec::new();
        while !rest.is_empty() {
            spans.push(Span::decode_length_delimited(&mut rest).map_err(D::Error::custom)?);
        }
        Ok(spans)
    }
}
