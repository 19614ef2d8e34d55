//! The manifest of a backup: which files hold which keys, and for which moments. [The crate's header](crate) has an
//! example.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skerry_proto::backuppb::{Space, Span, Sum};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;
use skerry_scheduler::state::backup::OnlineSettings;
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::Error;
use crate::text::join_truncated;

/// The number of this format. A manifest with a higher one is refused.
pub const MANIFEST_FORMAT: u32 = 4;
/// The format of a manifest without etcd tenants, which the release before can read.
pub(crate) const FORMAT_WITHOUT_ETCD: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manifest {
    pub format: u32,
    /// Backups are numbered from 1, without gaps.
    pub number: u64,
    pub cluster_id: u64,
    /// Its place in the history of that cluster. Version 0.1.0 writes none.
    pub stamp: Option<HistoryStamp>,
    /// The timestamp of the backup.
    pub ts: u64,
    /// The timestamp of the backup before, if every moment since then can be restored.
    pub since: Option<u64>,
    /// Whether it was told to share no file with earlier backups.
    pub is_full: bool,
    pub cluster: ClusterMetadata,
    /// They cover all keys of each space, in order.
    pub pieces: Vec<Piece>,
    /// Pieces that were replaced after `since`. Only earlier moments than `ts` need them.
    pub retired: Vec<Piece>,
    /// The exceptions to `since`.
    pub gaps: Vec<Gap>,
    /// By id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub etcd_tenants: Vec<EtcdTenant>,
    /// The tenants that could not be read, by name, each with the reason. They are as of an earlier backup, or missing.
    pub unread_tenants: BTreeMap<String, String>,
    /// Only with unread tenants: the number of the last backup that had none.
    pub last_with_all_tenants: Option<u64>,
    /// The names of the files that this backup could not take over. It has read their keys anew.
    #[serde(rename = "damaged")]
    pub corrupted: Vec<String>,
    /// The checksum of the last old file that it verified. The next backup goes on from there.
    pub verified_to: String,
    /// A timestamp of when it ended or, while it is unfinished, last brought one of its oldest pieces up to date.
    pub progress_ts: u64,
    /// Only while it is unfinished: counts the saves of one run.
    pub saves: u64,
}

/// Transactional keys that a range deletion has made unknown between two timestamps, though not at either.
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
    /// The ids of its keyspaces by name. A cluster of API V1 has none.
    pub keyspaces: BTreeMap<String, u32>,
    pub keyspace_settings: BTreeMap<String, KeyspaceSettings>,
    /// How far its timestamps were ahead of its time.
    pub clock_lead_ms: u64,
    /// The last period in which they were far ahead, in Unix milliseconds.
    pub timestamp_lead: Option<[u64; 2]>,
    /// Whether it may have deleted ranges without recording that.
    pub lacks_deletion_records: bool,
    /// The scheduler's settings and placement rules, for people to read.
    pub settings: serde_json::Value,
    pub online_settings: OnlineSettings,
}

/// A range of keys in one space, with all that is needed to restore it at any moment from `from` to `until`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    #[serde(with = "space_by_name")]
    pub space: Space,
    /// A region boundary.
    #[serde(with = "in_base64")]
    pub start: Bytes,
    /// Likewise, and empty for no end.
    #[serde(with = "in_base64")]
    pub end: Bytes,
    pub from: u64,
    pub until: u64,
    /// The number of pairs at `until`, and the hash of their [`Sum`].
    pub pairs: u64,
    pub hash: u64,
    /// The oldest first. The files of one layer are in key order.
    pub layers: Vec<Vec<DataFile>>,
    /// They cover its range, unless there are none. Only the next backup needs them.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "spans_in_base64")]
    pub spans: Vec<Span>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataFile {
    /// The timestamp of the backup that wrote it, a dash, and its SHA-256.
    pub name: String,
    /// The size of its keys and values.
    pub bytes: u64,
    /// Its size in the repository.
    pub stored_bytes: u64,
}

/// A tenant of etcd's API at one revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EtcdTenant {
    pub id: u32,
    pub name: String,
    /// As the scheduler's JSON has them.
    pub settings: serde_json::Value,
    pub revision: i64,
    pub keys: u64,
    /// Shows a store that the tenant has not changed.
    #[serde(with = "in_base64")]
    pub digest: Bytes,
    /// Its leases, and then its keys.
    pub parts: Vec<EtcdPart>,
}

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
        !Self::STATES[..2].contains(&self.state.as_str())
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

    pub fn files(&self) -> impl Iterator<Item = &DataFile> {
        let of_etcd = self.etcd_tenants.iter().flat_map(EtcdTenant::files);
        self.pieces.iter().chain(&self.retired).flat_map(Piece::files).chain(of_etcd)
    }

    /// Fails if the backup was completed without reading some of etcd's tenants.
    pub fn check_has_all_tenants(&self) -> Result<(), Error> {
        if self.unread_tenants.is_empty() {
            return Ok(());
        }
        let tenants = self.unread_tenants.iter().map(|(name, reason)| format!("{name} ({reason})"));
        Err(Error::Refused(format!(
            "backup {} has all other keys, but not the present state of these etcd tenants: {}",
            self.number,
            join_truncated(tenants)
        )))
    }

    pub fn etcd_key_count(&self) -> u64 {
        self.etcd_tenants.iter().map(|tenant| tenant.keys).sum()
    }

    /// Returns the number of transactional or raw pairs at the backup's timestamp.
    pub fn pair_count(&self, are_raw: bool) -> u64 {
        let counted = self.pieces.iter().filter(|piece| is_raw(piece.space) == are_raw);
        counted.map(|piece| piece.pairs).sum()
    }
}

impl ClusterMetadata {
    /// Returns the keyspaces with their names, or the one without id and name of API V1.
    pub fn all_keyspaces(&self) -> Vec<(Option<KeyspaceId>, Option<&str>)> {
        let named =
            self.keyspaces.iter().map(|(name, id)| ((*id).try_into().ok(), Some(&name[..])));
        named.chain(self.keyspaces.is_empty().then_some((None, None))).collect()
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
    pub(crate) fn checksum(&self) -> &str {
        self.name.split_once('-').unwrap_or_default().1
    }

    /// Returns the timestamp of the backup that wrote the file of this name.
    pub fn written_at(name: &str) -> Option<u64> {
        name.split_once('-')?.0.parse().ok()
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
    // `None` once a range has had no end.
    let mut next: Option<&[u8]> = Some(&[]);
    for range in ranges {
        if next != Some(range.start) {
            return Some(next.map_or(range.start, |next| next.min(range.start)));
        }
        next = Some(range.end).filter(|end| !end.is_empty());
    }
    next
}

mod space_by_name {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};
    use skerry_proto::backuppb::Space;

    pub(super) fn serialize<S: Serializer>(space: &Space, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(space.as_str_name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Space, D::Error> {
        let name = String::deserialize(from)?;
        Space::from_str_name(&name).ok_or_else(|| D::Error::custom(format!("no space is {name}")))
    }
}

mod in_base64 {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use bytes::Bytes;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(key: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&BASE64_STANDARD.encode(key))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let key = BASE64_STANDARD.decode(String::deserialize(from)?);
        key.map(Bytes::from).map_err(D::Error::custom)
    }
}

/// As protocol buffers, which take a third of the space of JSON.
mod spans_in_base64 {
    use prost::Message as _;
    use serde::de::Error as _;
    use serde::{Deserializer, Serializer};
    use skerry_proto::backuppb::Span;

    pub(super) fn serialize<S: Serializer>(spans: &[Span], to: S) -> Result<S::Ok, S::Error> {
        super::in_base64::serialize(
            &spans.iter().flat_map(Span::encode_length_delimited_to_vec).collect(),
            to,
        )
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Span>, D::Error> {
        let mut rest = super::in_base64::deserialize(from)?;
        let mut spans = Vec::new();
        while !rest.is_empty() {
            spans.push(Span::decode_length_delimited(&mut rest).map_err(D::Error::custom)?);
        }
        Ok(spans)
    }
}
