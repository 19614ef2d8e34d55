//! The scheduler's durable state: its key layout, and the only code that reads and writes it. The backend is a
//! dedicated data engine.
//!
//! A single scheduler keeps its rows in the column family `raft`. A group keeps the same rows as the data of its
//! region ([`Layout`]).
//!
//! | key | value | written |
//! | --- | --- | --- |
//! | `b` kind name | a barrier before the safe points, as JSON; kind 1 is of all keyspaces | when it is set |
//! | `b` 2 id name | a barrier of the keyspace with this id, which has 4 bytes | when it is set |
//! | `c` `b` | balancers that are on, as JSON | when an operator turns one on or off |
//! | `c` `e` | revision of the keys under `e`, 8 bytes | with each change of them |
//! | `c` `f` | the data format in use, 8 bytes | at bootstrap, and at the end of an upgrade |
//! | `c` `i` | cluster id, 8 bytes | once, when the scheduler first starts |
//! | `c` `l` | the last period in which timestamps led the clock, as JSON | with `t`, while they do |
//! | `c` `m` | `metapb.Cluster` | at bootstrap: there is a cluster as soon as this key exists |
//! | `c` `n` | the highest id of an etcd tenant, 8 bytes | when one is created |
//! | `c` `r` | all placement rules by group, as JSON | when one is changed |
//! | `c` `s` | settings that an operator has changed, by name, as JSON | when one is changed or taken back |
//! | `c` `t` | txn safe point, 8 bytes | when it rises |
//! | `c` `w` | the limit of timestamps that stores are told, 8 bytes | with `t`, once a store has reported |
//! | `d` timestamp | `gcpb.RangeDeletion` | before a store deletes the range |
//! | `e` key | a pair that a client keeps at etcd, as `etcdserverpb.KeyValue` | when it is put |
//! | `e` `/skerry/` name | a [`Record`], as JSON in such a pair | when it changes |
//! | `f` id | nothing: this store was removed for good, and is not listed any more | when its tombstone is forgotten |
//! | `g` | gc safe point, 8 bytes; the other is at least as high | when it rises |
//! | `i` | largest id that may be used, 8 bytes | once for a batch of ids |
//! | `k` id | `keyspacepb.KeyspaceMeta` | at bootstrap |
//! | `n` id | `etcdpb.Tenant` | when it is created or changed |
//! | `p` id | both safe points of a keyspace, as JSON | when a client raises one |
//! | `r` id | `metapb.Region` | a moment after heartbeats have changed it |
//! | `s` id | `metapb.Store` | when a store registers with something new |
//! | `t` | limit of timestamps in milliseconds, 8 bytes | ahead of use, about once a second |
//! | `w` id | weights and limits of a store, as JSON | when an operator sets one |
//!
//! Only a group writes the following rows:
//!
//! | key | value | written |
//! | --- | --- | --- |
//! | `c` `g` | the members, as JSON | when they change |
//! | `u` id | the store that last led a region, 8 bytes | with the region |
//! | `v` id | since when a store has been silent, in Unix milliseconds | when it is disconnected |
//! | `y` | temporary settings and pauses of balancers, as JSON | when one is set |
//!
//! Version 0.1.0 kept the records among the clients' pairs. They become typed rows when they are loaded, and no client
//! changes them. Their place on disk has stayed, so that schedulers of both versions can form a group.
//!
//! Numbers are big-endian. A [`Change`] is one row; the cluster decides changes, this file makes them
//! durable, and then the cluster installs them. Start-up installs the same changes, read back.
//!
//! **Invariant.** All changes of one decision are written in one atomic batch.
//! Checked by `all_changes_of_a_decision_are_one_write`.
//!
//! **Invariant.** Every row but `r` is synced before the response is sent. Losing the last second of region rows is
//! harmless: the next heartbeat has a newer epoch and replaces the old row.
//! Checked by `nothing_is_told_or_seen_before_a_loss_of_power_would_leave_it`.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use serde::Serialize;
use serde_json::{Map, Value};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdserverpb::KeyValue;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::KeyspaceMeta;
use skerry_proto::metapb::{Cluster, Region, Store};
use skerry_proto::types::{ClusterId, RegionId, StoreId, Ts};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::Error as EngineError;
use skerry_raftstore::engine::{
    ColumnFamily, Durability, Engine, KeyRange, View, WriteBatch, format, keys,
};

use crate::Result;
use crate::gc::{Barrier, BarrierName, KeyspaceSafePoints};
use crate::schedule::balance::{BalancerName, BalancerSpec};
use crate::schedule::rules::{RuleConfig, Rules};
use crate::state::member_list::MemberList;
use crate::state::records::{Overrides, Record};
use crate::state::stores::StoreTuning;

/// Begins the key of the pair that holds a [`Record`].
pub(crate) const RECORD_PREFIX: &str = "/skerry/";

/// One durable fact, and the row it is stored in.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The cluster's id is chosen.
    ClusterId(ClusterId),
    /// There is a cluster, with these settings.
    Cluster(Cluster),
    /// The cluster writes this data format.
    Format(u32),
    /// A store is registered.
    Store(Store),
    /// A store that was a tombstone is not listed any more.
    StoreRemoved(StoreId),
    /// There was a store of this id, which must not come back. Kept for as long as the cluster lives.
    StoreIdRetired(StoreId),
    /// A store's weights and limits.
    Tuning(StoreId, StoreTuning),
    /// A store's weights and limits are removed.
    TuningRemoved(StoreId),
    /// Runtime overrides of the configuration file.
    Settings(Map<String, Value>),
    /// These balancers are on.
    Balancers(Vec<BalancerSpec>),
    /// These are the placement rules.
    Rules(RuleConfig),
    /// A region is added or updated.
    Region(Region),
    /// A region is gone: others have its range.
    RegionRemoved(RegionId),
    /// Ids up to and including this one may be used.
    IdBound(u64),
    /// Timestamps below this many milliseconds may be used.
    TimestampLimit(u64),
    /// From one Unix millisecond to another, timestamps were ahead of the cluster's time.
    TimestampLead([u64; 2]),
    /// Stores may have heard of this limit of timestamps.
    Watermark(u64),
    /// Versions that no read at or above this timestamp sees may be collected.
    GcSafePoint(u64),
    /// Transactions that began at or below this timestamp are over.
    TxnSafePoint(u64),
    /// A keyspace has these safe points.
    KeyspaceSafePoints(u32, KeyspaceSafePoints),
    /// A GC barrier is set.
    Barrier(BarrierName, Barrier),
    /// A GC barrier is removed.
    BarrierRemoved(BarrierName),
    /// A range is about to be deleted with all its versions.
    RangeDeletion(RangeDeletion),
    /// The deletion of this timestamp is no longer listed.
    RangeDeletionRemoved(u64),
    /// A keyspace exists.
    Keyspace(KeyspaceMeta),
    /// One of the scheduler's own records is written or removed.
    Record(Record),
    /// An etcd pair is written.
    EtcdKey(KeyValue),
    /// An etcd pair is deleted.
    EtcdKeyRemoved(Bytes),
    /// The latest etcd revision.
    EtcdRevision(i64),
    /// A tenant of etcd's API is added or updated.
    EtcdTenant(Tenant),
    /// A deleted tenant has no data any more.
    EtcdTenantRemoved(TenantId),
    /// Tenants have had the ids up to this one.
    EtcdTenantIdMax(u32),
    /// These are the members of the group.
    MemberList(MemberList),
    /// This store led the region last, if any is known.
    LastLeader(RegionId, Option<StoreId>),
    /// A store has been silent since this Unix millisecond, or is no longer.
    SilentSince(StoreId, Option<u64>),
    /// These temporary settings and pauses are in effect.
    TemporarySettings(TemporarySettings),
}

/// Where in an engine the rows are.
#[derive(Clone, Copy, Debug)]
pub enum Layout {
    Single,
    Group,
}

impl Layout {
    fn family(self) -> ColumnFamily {
        match self {
            Layout::Single => ColumnFamily::Raft,
            Layout::Group => ColumnFamily::Raw,
        }
    }

    fn key(self, row: &[u8]) -> Bytes {
        match self {
            Layout::Single => Bytes::copy_from_slice(row),
            Layout::Group => keys::data_key(row),
        }
    }

    /// Rows begin with a lowercase letter. Lower keys hold a member's identity and raft state.
    fn range(self) -> KeyRange {
        KeyRange { start: self.key(b"a"), end: self.key(b"\xff") }
    }

    /// Reads every row, in the order of the keys.
    pub fn load(self, view: &dyn View) -> Result<Vec<Change>> {
        let mut cursor = view.cursor(self.family(), &self.range())?;
        let prefix = self.key(b"").len();
        let mut changes = Vec::new();
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid {
            changes.push(decode(&cursor.key()[prefix..], cursor.value())?);
            is_valid = cursor.next()?;
        }
        Ok(changes)
    }

    /// Reads only the members.
    pub fn member_list(self, engine: &dyn Engine) -> Result<MemberList> {
        let value = engine.get(self.family(), &self.key(b"cg"))?;
        Ok(match value.map(|value| decode(b"cg", &value)).transpose()? {
            Some(Change::MemberList(member_list)) => member_list,
            _ => MemberList::default(),
        })
    }

    /// Reads only the online settings of stores.
    pub fn overrides(self, engine: &dyn Engine) -> Result<Overrides> {
        let row = encode_record(&Record::Overrides(Overrides::default())).0;
        let value = engine.get(self.family(), &self.key(&row))?;
        Ok(match value.map(|value| decode(&row, &value)).transpose()? {
            Some(Change::Record(Record::Overrides(overrides))) => overrides,
            _ => Overrides::default(),
        })
    }

    pub fn batch(self, changes: &[Change]) -> WriteBatch {
        let mut batch = WriteBatch::new();
        for change in changes {
            match encode(change) {
                (row, Some(value)) => batch.put(self.family(), self.key(&row), value),
                (row, None) => batch.delete(self.family(), self.key(&row)),
            }
        }
        batch
    }

    /// Adds the deletion of all rows to `batch`.
    pub fn clear(self, batch: &mut WriteBatch) {
        batch.delete_range(self.family(), self.range());
    }
}

/// Returns the cluster id among `rows`.
pub fn cluster_id(rows: &[Change]) -> Option<ClusterId> {
    rows.iter().find_map(|row| if let Change::ClusterId(id) = row { Some(*id) } else { None })
}

/// Returns the timestamp limit among `rows`, or 0.
pub fn timestamp_limit(rows: &[Change]) -> u64 {
    let limit = |row: &Change| match row {
        Change::TimestampLimit(limit_ms) => *limit_ms,
        // An old copy that catches up writes one at the timestamp to go on from, and may crash before its next limit.
        Change::RangeDeletion(deletion) => Ts::from(deletion.ts).physical_ms(),
        _ => 0,
    };
    rows.iter().map(limit).max().unwrap_or(0)
}

/// Reads and writes the rows of a single scheduler.
#[derive(Clone)]
pub struct Storage {
    engine: Arc<dyn Engine>,
}

impl Storage {
    /// `engine` must have no other writer.
    pub fn new(engine: Arc<dyn Engine>) -> Storage {
        Storage { engine }
    }

    /// Every row, in the order of the keys.
    pub fn load(&self) -> Result<Vec<Change>> {
        Layout::Single.load(&*self.engine.view())
    }

    /// Writes `changes` atomically. Blocks on the disk.
    pub fn write(&self, changes: &[Change], durability: Durability) -> Result<()> {
        Ok(self.engine.write(Layout::Single.batch(changes), durability)?)
    }
}

/// Returns the row's key and value. No value means a delete.
fn encode(change: &Change) -> (Vec<u8>, Option<Vec<u8>>) {
    let number = |number: u64| Some(number.to_be_bytes().to_vec());
    match change {
        Change::ClusterId(id) => (b"ci".to_vec(), number(id.get())),
        Change::Cluster(cluster) => (b"cm".to_vec(), Some(cluster.encode_to_vec())),
        Change::Format(format) => (b"cf".to_vec(), number(u64::from(*format))),
        Change::Store(store) => (id_key(b's', store.id), Some(store.encode_to_vec())),
        Change::StoreRemoved(id) => (id_key(b's', id.get()), None),
        Change::StoreIdRetired(id) => (id_key(b'f', id.get()), Some(Vec::new())),
        Change::Tuning(id, tuning) => (id_key(b'w', id.get()), Some(encode_json(tuning))),
        Change::TuningRemoved(id) => (id_key(b'w', id.get()), None),
        Change::Settings(settings) => (b"cs".to_vec(), Some(encode_json(settings))),
        Change::Balancers(specs) => (b"cb".to_vec(), Some(encode_json(specs))),
        Change::Rules(book) => (b"cr".to_vec(), Some(encode_json(book))),
        Change::Region(region) => (id_key(b'r', region.id), Some(region.encode_to_vec())),
        Change::RegionRemoved(id) => (id_key(b'r', id.get()), None),
        Change::IdBound(bound) => (b"i".to_vec(), number(*bound)),
        Change::TimestampLimit(limit_ms) => (b"t".to_vec(), number(*limit_ms)),
        Change::TimestampLead(period) => (b"cl".to_vec(), Some(encode_json(period))),
        Change::Watermark(limit_ms) => (b"cw".to_vec(), number(*limit_ms)),
        Change::GcSafePoint(safe_point) => (b"g".to_vec(), number(*safe_point)),
        Change::TxnSafePoint(safe_point) => (b"ct".to_vec(), number(*safe_point)),
        Change::KeyspaceSafePoints(id, points) => {
            (id_key(b'p', u64::from(*id)), Some(encode_json(points)))
        }
        Change::Barrier(name, barrier) => (barrier_key(name), Some(encode_json(barrier))),
        Change::BarrierRemoved(name) => (barrier_key(name), None),
        Change::RangeDeletion(it) => (id_key(b'd', it.ts), Some(it.encode_to_vec())),
        Change::RangeDeletionRemoved(ts) => (id_key(b'd', *ts), None),
        Change::Record(record) => encode_record(record),
        Change::EtcdKey(pair) => (etcd_key(&pair.key), Some(pair.encode_to_vec())),
        Change::EtcdKeyRemoved(key) => (etcd_key(key), None),
        Change::EtcdRevision(revision) => (b"ce".to_vec(), number(revision.cast_unsigned())),
        Change::EtcdTenant(it) => (id_key(b'n', it.id.into()), Some(it.encode_to_vec())),
        Change::EtcdTenantRemoved(id) => (id_key(b'n', id.0.into()), None),
        Change::EtcdTenantIdMax(id) => (b"cn".to_vec(), number(u64::from(*id))),
        Change::MemberList(member_list) => (b"cg".to_vec(), Some(encode_json(member_list))),
        Change::LastLeader(id, store) => {
            (id_key(b'u', id.get()), store.map(StoreId::get).and_then(number))
        }
        Change::SilentSince(id, ms) => (id_key(b'v', id.get()), ms.and_then(number)),
        Change::TemporarySettings(temporary) => (b"y".to_vec(), Some(encode_json(temporary))),
        Change::Keyspace(keyspace) => (
            id_key(b'k', u64::from(keyspace.id.unwrap_or_default())),
            Some(keyspace.encode_to_vec()),
        ),
    }
}

fn decode(key: &[u8], value: &[u8]) -> Result<Change> {
    let change = match key {
        b"ci" => {
            decode_u64(value).filter(|id| *id != 0).map(|id| Change::ClusterId(ClusterId::new(id)))
        }
        b"cb" => serde_json::from_slice(value).ok().map(Change::Balancers),
        b"ce" => decode_u64(value).map(|it| Change::EtcdRevision(it.cast_signed())),
        // A newer format is not corruption, and needs another remedy.
        b"cf" if decode_u64(value) > Some(format::NEWEST.into()) => {
            return Err(EngineError::NewerVersion { what: "the scheduler's data".into() }.into());
        }
        b"cf" => match decode_u64(value).and_then(|format| u32::try_from(format).ok()) {
            Some(old) if format::is_too_old(old) => {
                let path = "the scheduler's data".into();
                let reason = format::too_old_reason(old);
                return Err(EngineError::DirectoryMismatch { path, reason }.into());
            }
            known => known.map(Change::Format),
        },
        b"cl" => serde_json::from_slice(value).ok().map(Change::TimestampLead),
        b"cm" => decode_message(value).map(Change::Cluster),
        b"cn" => decode_u64(value).and_then(|id| id.try_into().ok()).map(Change::EtcdTenantIdMax),
        b"cr" => {
            let book: Option<RuleConfig> = serde_json::from_slice(value).ok();
            // Validate here, because `Cluster::install` cannot refuse a row.
            book.filter(|book| Rules::new(book.clone()).is_ok()).map(Change::Rules)
        }
        b"cs" => serde_json::from_slice(value).ok().map(Change::Settings),
        b"ct" => decode_u64(value).map(Change::TxnSafePoint),
        b"cw" => decode_u64(value).map(Change::Watermark),
        b"i" => decode_u64(value).map(Change::IdBound),
        b"t" => decode_u64(value).map(Change::TimestampLimit),
        b"g" => decode_u64(value).map(Change::GcSafePoint),
        [b's', id @ ..] => {
            decode_message(value).filter(|store: &Store| ids_match(id, store.id)).map(Change::Store)
        }
        [b'f', id @ ..] if value.is_empty() => {
            decode_u64(id).map(StoreId::new).map(Change::StoreIdRetired)
        }
        [b'r', id @ ..] => decode_message(value)
            .filter(|region: &Region| ids_match(id, region.id))
            .map(Change::Region),
        [b'w', id @ ..] => {
            let tuning = serde_json::from_slice(value).ok();
            decode_u64(id).map(StoreId::new).zip(tuning).map(|(id, it)| Change::Tuning(id, it))
        }
        [b'e', key @ ..] => {
            decode_message(value).filter(|pair: &KeyValue| pair.key == key).and_then(decode_pair)
        }
        b"cg" => serde_json::from_slice(value).ok().map(Change::MemberList),
        b"y" => serde_json::from_slice(value).ok().map(Change::TemporarySettings),
        [b'u', id @ ..] => decode_u64(id)
            .zip(decode_u64(value))
            .map(|(id, store)| Change::LastLeader(RegionId::new(id), Some(StoreId::new(store)))),
        [b'v', id @ ..] => decode_u64(id)
            .zip(decode_u64(value))
            .map(|(id, ms)| Change::SilentSince(StoreId::new(id), Some(ms))),
        [b'd', ..] => decode_message(value).map(Change::RangeDeletion),
        [b'k', ..] => decode_message(value).map(Change::Keyspace),
        [b'n', ..] => decode_message(value).map(Change::EtcdTenant),
        [b'p', id @ ..] => {
            let id = decode_u64(id).and_then(|id| u32::try_from(id).ok());
            id.zip(serde_json::from_slice(value).ok())
                .map(|(id, it)| Change::KeyspaceSafePoints(id, it))
        }
        [b'b', name @ ..] => {
            let barrier = serde_json::from_slice(value).ok();
            decode_barrier_name(name)
                .zip(barrier)
                .map(|(name, barrier)| Change::Barrier(name, barrier))
        }
        _ => None,
    };
    Ok(change.ok_or_else(|| {
        EngineError::corrupted(
            CorruptionKind::Record,
            format!("scheduler row {}", key.escape_ascii()),
            "neither key nor value is known to this version of the program",
        )
    })?)
}

fn encode_record(record: &Record) -> (Vec<u8>, Option<Vec<u8>>) {
    let (name, value) = record.encode();
    let pair = KeyValue {
        key: format!("{RECORD_PREFIX}{name}").into(),
        value: encode_json(&value).into(),
        // To version 0.1.0, a pair of version 0 does not exist.
        version: 1,
        ..KeyValue::default()
    };
    (etcd_key(&pair.key), (!value.is_null()).then(|| pair.encode_to_vec()))
}

/// Returns `None` for a record that cannot be parsed.
fn decode_pair(pair: KeyValue) -> Option<Change> {
    let name = str::from_utf8(&pair.key).ok().and_then(|key| key.strip_prefix(RECORD_PREFIX));
    let record = match name {
        Some(name) => Record::decode(name, &pair.value).ok()?,
        None => None,
    };
    Some(record.map_or(Change::EtcdKey(pair), Change::Record))
}

/// Values that no other program reads are stored as human-readable JSON.
fn encode_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings, numbers and lists of them have a form in JSON")
}

/// The key of a per-id row.
fn id_key(kind: u8, id: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// The key of a client's pair.
fn etcd_key(key: &[u8]) -> Vec<u8> {
    [b"e", key].concat()
}

/// The key of a barrier.
fn barrier_key(name: &BarrierName) -> Vec<u8> {
    match name.scope {
        Some(id) => [&[b'b', 2][..], &id.to_be_bytes(), name.name.as_bytes()].concat(),
        None => [&[b'b', u8::from(name.is_global)], name.name.as_bytes()].concat(),
    }
}

/// Decodes a barrier key without its first byte.
fn decode_barrier_name(key: &[u8]) -> Option<BarrierName> {
    let text = |name| std::str::from_utf8(name).ok();
    match key {
        [0, name @ ..] => text(name).map(BarrierName::new),
        [1, name @ ..] => text(name).map(BarrierName::global),
        [2, rest @ ..] => {
            let (id, name) = rest.split_first_chunk()?;
            Some(BarrierName::scoped(Some(u32::from_be_bytes(*id)), text(name)?))
        }
        _ => None,
    }
}

fn decode_u64(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

fn decode_message<M: Message + Default>(value: &[u8]) -> Option<M> {
    // One copy for the row: the keys inside a region then share it.
    M::decode(Bytes::copy_from_slice(value)).ok()
}

fn ids_match(key: &[u8], id: u64) -> bool {
    decode_u64(key) == Some(id)
}

/// Temporary settings and pauses, each with its end in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct TemporarySettings {
    pub(crate) settings: Vec<(String, serde_json::Value, u64)>,
    pub(crate) pauses: Vec<(BalancerName, u64)>,
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::{Peer, RegionEpoch};
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::schedule::balance::BalancerName;
    use crate::state::keyspace::default_keyspace;

    fn everything() -> Vec<Change> {
        let region = Region {
            id: 3,
            start_key: Bytes::from_static(b"a"),
            end_key: Bytes::from_static(b"m\0"),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 2 }),
            peers: vec![Peer { id: 4, store_id: 2, ..Peer::default() }],
        };
        let barrier = Barrier { ts: 7, expires_ms: None };
        vec![
            Change::Barrier(BarrierName::new("backup"), Barrier { ts: 8, expires_ms: Some(9) }),
            Change::Barrier(BarrierName::global(""), barrier),
            Change::Barrier(BarrierName::scoped(Some(7), "backup"), barrier),
            Change::Balancers(vec![BalancerSpec {
                name: BalancerName::EvictLeader,
                stores: [4].into(),
            }]),
            Change::EtcdRevision(9),
            Change::ClusterId(ClusterId::new(u64::MAX >> 1)),
            Change::Cluster(Cluster { id: 7, max_peer_count: 3 }),
            Change::EtcdTenantIdMax(6),
            Change::Rules(RuleConfig::default()),
            Change::Settings(Map::from_iter([("store-limit".to_string(), 7.into())])),
            Change::TxnSafePoint(45),
            Change::EtcdKey(KeyValue { key: "/note".into(), version: 2, ..KeyValue::default() }),
            Change::StoreIdRetired(StoreId::new(9)),
            Change::GcSafePoint(44),
            Change::IdBound(2_000),
            Change::Keyspace(default_keyspace(5_000)),
            Change::EtcdTenant(Tenant { id: 5, name: "a".into(), ..Tenant::default() }),
            Change::KeyspaceSafePoints(7, KeyspaceSafePoints { txn: 50, gc: 49 }),
            Change::Region(region),
            Change::Store(Store { id: 2, address: "a:1".to_string(), ..Store::default() }),
            Change::TimestampLimit(1_700_000_000_000),
            Change::Tuning(
                StoreId::new(2),
                StoreTuning { leader_weight: 0.5, ..StoreTuning::default() },
            ),
        ]
    }

    #[test]
    fn every_row_is_read_back_as_it_was_written() {
        let storage = Storage::new(Arc::new(MemoryEngine::new()));
        storage.write(&everything(), Durability::Synced).expect("write");
        assert_eq!(storage.load().expect("load"), everything());
    }

    #[test]
    fn the_batch_of_a_group_alone_yields_the_rows() {
        let follower = MemoryEngine::new();
        let single = Storage::new(Arc::new(MemoryEngine::new()));
        follower.write(Layout::Group.batch(&everything()), Durability::Synced).expect("write");
        single.write(&everything(), Durability::Synced).expect("write");
        assert_eq!(
            Layout::Group.load(&*follower.view()).expect("load"),
            single.load().expect("load")
        );
    }

    #[test]
    fn a_region_that_is_gone_leaves_no_row() {
        let storage = Storage::new(Arc::new(MemoryEngine::new()));
        storage.write(&everything(), Durability::Synced).expect("write");
        storage
            .write(&[Change::RegionRemoved(RegionId::new(3))], Durability::Buffered)
            .expect("write");
        let regions = |change: &Change| matches!(change, Change::Region(_));
        assert!(!storage.load().expect("load").iter().any(regions));
    }

    #[test]
    fn corrupted_rows_are_refused() {
        let rows: [(&[u8], &[u8]); 6] = [
            (b"ci", &[0; 8]),
            (b"cr", b"[]"),
            (b"t", b"short"),
            (b"x", b""),
            (b"cm", b"\xff"),
            (b"s\0\0\0\0\0\0\0\x02", b""),
        ];
        for (key, value) in rows {
            let engine = Arc::new(MemoryEngine::new());
            let mut batch = WriteBatch::new();
            batch.put(ColumnFamily::Raft, key.to_vec(), value.to_vec());
            engine.write(batch, Durability::Synced).expect("write");
            let refused =
                Storage::new(engine).load().expect_err("this row is corrupted").to_string();
            assert!(refused.contains("[corruption=record]"), "{refused}");
        }
    }
}
