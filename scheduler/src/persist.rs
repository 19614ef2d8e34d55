//! The scheduler's durable state: its key layout, and the only code that reads and writes it. The backend is a
//! dedicated data engine.
//!
//! A single scheduler keeps its rows in the column family `raft`. A group keeps the same rows as the data of its
//! region ([`Layout`]).
//!
//! | key | value | written |
//! | --- | --- | --- |
//! | `b` kind name | a barrier before the safe points, as JSON; kind 1 is for all keyspaces | when it is set |
//! | `b` 2 id name | a barrier of the keyspace with this id, which has 4 bytes | when it is set |
//! | `c` `b` | balancers that are on, as JSON | when an operator turns one on or off |
//! | `c` `e` | revision of the keys under `e`, 8 bytes | with each change of them |
//! | `c` `f` | the data format in use, 8 bytes | at bootstrap, and at the end of an upgrade |
//! | `c` `i` | cluster id, 8 bytes | once, when the scheduler first starts |
//! | `c` `l` | the last period in which timestamps led the clock, as JSON | with `t`, while they do |
//! | `c` `m` | `metapb.Cluster` | at bootstrap: there is a cluster as soon as this key exists |
//! | `c` `n` | the highest id of an etcd tenant, 8 bytes | when one is created |
//! | `c` `r` | all placement rules by group, as JSON | when one is changed |
//! | `c` `s` | settings that an operator has changed, by name, as JSON | when one is changed or reset |
//! | `c` `t` | txn safe point, 8 bytes | when it rises |
//! | `c` `w` | the limit of timestamps that is sent to stores, 8 bytes | with `t`, once a store has reported |
//! | `d` timestamp | `gcpb.RangeDeletion` | before a store deletes the range |
//! | `e` key | a client's etcd key-value pair, as `etcdserverpb.KeyValue` | when it is put |
//! | `e` `/skerry/` name | a [`Record`], as JSON in such a pair | when it changes |
//! | `f` id | nothing: this store was removed for good, and is not listed any more | when its tombstone is forgotten |
//! | `g` | gc safe point, 8 bytes; the txn safe point is at least as high | when it rises |
//! | `i` | largest id that may be used, 8 bytes | once for a batch of ids |
//! | `k` id | `keyspacepb.KeyspaceMeta` | at bootstrap |
//! | `n` id | `etcdpb.Tenant` | when it is created or changed |
//! | `p` id | both safe points of a keyspace, as JSON | when a client raises one |
//! | `q` key | the id of the region that starts at this key, 8 bytes | like `r` |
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
//! The records are stored among the clients' pairs, but become typed rows when they are loaded. An old directory may
//! also hold pairs with keys that are not served. They stay on disk, and no client can reach them.
//!
//! Numbers are big-endian. A [`Change`] is one row; the cluster decides changes, this file makes them
//! durable, and then the cluster installs them. Start-up installs the same changes, read back.
//!
//! **Invariant.** All changes of one decision are written in one atomic batch.
//! Checked by `all_changes_of_a_decision_are_one_write`.
//!
//! **Invariant.** Every row but `q` and `r` is synced before the response is sent. Losing their last second is
//! harmless: the next heartbeat has a newer epoch and replaces the old row.
//! Checked by `no_decision_is_visible_before_it_is_durable`.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdserverpb::KeyValue;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::KeyspaceMeta;
use skerry_proto::metapb::{Cluster, Region, Store};
use skerry_proto::region::{KeyBounds, is_before_end};
use skerry_proto::types::{ClusterId, RegionId, StoreId, Ts};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::Error as EngineError;
use skerry_raftstore::engine::rocks::ReadOnlyEngine;
use skerry_raftstore::engine::{
    ColumnFamily, Durability, Engine, KeyRange, View, WriteBatch, format, keys,
};

use crate::gc::{Barrier, BarrierName, KeyspaceSafePoints};
use crate::schedule::balance::{BalancerName, BalancerSpec};
use crate::schedule::rules::{RuleConfig, Rules};
use crate::state::member_list::MemberList;
use crate::state::moment::Moment;
use crate::state::records::{Overrides, Record};
use crate::state::region_tree::{RegionRecord, RegionTree};
use crate::state::stores::StoreTuning;
use crate::{Error, Result};

/// The key prefix of the etcd pairs that hold a [`Record`].
const RECORD_PREFIX: &str = "/skerry/";

/// One durable fact, and the row it is stored in.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// The cluster's id is chosen.
    ClusterId(ClusterId),
    /// The cluster is bootstrapped, and has these settings.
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
    /// The list of enabled balancers is replaced.
    Balancers(Vec<BalancerSpec>),
    /// The placement rules are replaced.
    Rules(RuleConfig),
    /// A region is added or updated.
    Region(Region),
    /// A region is removed, because other regions have taken over its range.
    RegionRemoved(RegionId),
    /// This region starts at the key, or none does. The index is only a hint, which may lag behind the regions.
    RegionStart(Bytes, Option<RegionId>),
    /// Ids up to and including this one may be used.
    IdBound(u64),
    /// Timestamps below this many milliseconds may be used.
    TimestampLimit(u64),
    /// From one Unix millisecond to another, timestamps were ahead of the cluster's time.
    TimestampLead([u64; 2]),
    /// The highest timestamp limit that may have been sent to stores.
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
    /// The range deletion with this timestamp is no longer listed.
    RangeDeletionRemoved(u64),
    /// A keyspace is added or updated.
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
    /// The highest id that was ever assigned to an etcd tenant.
    EtcdTenantIdMax(u32),
    /// The member list of the scheduler group is replaced.
    MemberList(MemberList),
    /// This store led the region last, if any is known.
    LastLeader(RegionId, Option<StoreId>),
    /// A store has been silent since this Unix millisecond, or is no longer.
    SilentSince(StoreId, Option<u64>),
    /// These temporary settings and pauses are in effect.
    TemporarySettings(TemporarySettings),
}

/// Temporary settings and pauses of balancers, each with its end in Unix milliseconds.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct TemporarySettings {
    pub(crate) settings: Vec<(String, Value, u64)>,
    pub(crate) pauses: Vec<(BalancerName, u64)>,
}

/// The column family and the key prefix under which an engine stores the rows.
#[derive(Clone, Copy, Debug)]
pub enum Layout {
    /// A single scheduler writes the rows directly, to the column family `raft`.
    Single,
    /// A group of schedulers replicates the rows as the raw data of its region.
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

    /// Returns the range of all rows. They begin with a lowercase letter; lower keys hold a member's identity and raft
    /// state.
    fn range(self) -> KeyRange {
        KeyRange { start: self.key(b"a"), end: self.key(b"\xff") }
    }

    /// Reads every row, in the order of the keys.
    pub fn load(self, view: &dyn View) -> Result<Vec<Change>> {
        self.scan(view, &self.range())?.collect()
    }

    /// Reads every row except those of regions, which are nearly all rows of a large cluster.
    pub fn load_without_regions(self, view: &dyn View) -> Result<Vec<Change>> {
        let all = self.range();
        let regions = KeyRange { start: self.range_of(b'q').start, end: self.range_of(b'r').end };
        let leaders = self.range_of(b'u');
        let gaps =
            [(all.start, regions.start), (regions.end, leaders.start), (leaders.end, all.end)];

        let mut rows = Vec::new();
        for (start, end) in gaps {
            for row in self.scan(view, &KeyRange { start, end })? {
                rows.push(row?);
            }
        }
        Ok(rows)
    }

    /// Reads the regions and their last leaders. Fails with [`Error::NotLeader`] as soon as `is_cancelled`.
    pub(crate) fn load_regions(
        self,
        view: &dyn View,
        now: Moment,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<RegionTree> {
        let mut records = Vec::new();
        let mut starts = Vec::new();
        let mut leaders = Vec::new();
        for kind in *b"qru" {
            for row in self.scan(view, &self.range_of(kind))? {
                if is_cancelled() {
                    return Err(Error::NotLeader);
                }
                match row? {
                    Change::Region(region) => {
                        records.push(Arc::new(RegionRecord::from_disk(region, now)))
                    }
                    Change::RegionStart(key, Some(id)) => starts.push((key, id)),
                    Change::LastLeader(id, store) => leaders.push((id, store)),
                    _ => {}
                }
            }
        }

        let mut regions = RegionTree::from_records(records);
        regions.compare_with_saved_starts(&starts.into_iter().collect());
        for (id, store) in leaders {
            regions.set_last_leader(id, store);
        }
        Ok(regions)
    }

    /// Reads one region and its last leader.
    pub(crate) fn find_region(self, view: &dyn View, id: RegionId) -> Result<Option<RegionRecord>> {
        let read = |kind| -> Result<Option<Change>> {
            let row = id_key(kind, id.get());
            view.get(self.family(), &self.key(&row))?.map(|value| decode(&row, &value)).transpose()
        };

        let Some(Change::Region(region)) = read(b'r')? else { return Ok(None) };
        let mut record = RegionRecord::without_leader(region);
        if let Some(Change::LastLeader(_, Some(store))) = read(b'u')? {
            record.last_leader = record.region.peer_on_store(store).copied();
        }
        Ok(Some(record))
    }

    /// Reads the regions of `range` through the index of start keys: at least one, and otherwise at most `limit`.
    /// Returns `None` if the index does not lead to all of them.
    pub(crate) fn find_regions(
        self,
        view: &dyn View,
        range: KeyBounds<'_>,
        limit: usize,
    ) -> Result<Option<Vec<RegionRecord>>> {
        let mut index = view.cursor(self.family(), &self.range_of(b'q'))?;
        let mut records = Vec::new();
        let mut key = Bytes::copy_from_slice(range.start);
        while index.seek_for_previous(&self.key(&region_start_key(&key)))?
            && let Some(id) = decode_u64(index.value())
            && let Some(record) = self.find_region(view, RegionId::new(id))?
            && record.region.contains_key(&key)
        {
            key = record.region.end_key.clone();
            records.push(record);
            if records.len() >= limit || key.is_empty() || !is_before_end(&key, range.end) {
                return Ok(Some(records));
            }
        }
        Ok(None)
    }

    /// Returns the second-last key of the index that is not above `key`, or the empty key if there is none.
    pub(crate) fn previous_region_start(self, view: &dyn View, key: &[u8]) -> Result<Vec<u8>> {
        let range = self.range_of(b'q');
        let mut index = view.cursor(self.family(), &range)?;
        let is_valid =
            index.seek_for_previous(&self.key(&region_start_key(key)))? && index.previous()?;
        Ok(if is_valid { index.key()[range.start.len()..].to_vec() } else { Vec::new() })
    }

    /// Whether more than `count` regions are saved. Reads no further than that.
    pub(crate) fn has_more_regions_than(self, view: &dyn View, count: usize) -> Result<bool> {
        let mut cursor = view.cursor(self.family(), &self.range_of(b'r'))?;
        let mut is_valid = cursor.seek_to_first()?;
        for _ in 0..count {
            is_valid = is_valid && cursor.next()?;
        }
        Ok(is_valid)
    }

    /// Returns the range of the rows whose key begins with `kind`.
    fn range_of(self, kind: u8) -> KeyRange {
        KeyRange { start: self.key(&[kind]), end: self.key(&[kind + 1]) }
    }

    /// Iterates over the rows of `range`. The caller must stop at the first error.
    fn scan<'a>(
        self,
        view: &'a dyn View,
        range: &KeyRange,
    ) -> Result<impl Iterator<Item = Result<Change>> + use<'a>> {
        let mut cursor = view.cursor(self.family(), range)?;
        let prefix_len = self.key(b"").len();

        let mut is_valid = cursor.seek_to_first()?;
        let mut next_row = move || -> Result<Option<Change>> {
            if !is_valid {
                return Ok(None);
            }
            let row = decode(&cursor.key()[prefix_len..], cursor.value())?;
            is_valid = cursor.next()?;
            Ok(Some(row))
        };
        Ok(std::iter::from_fn(move || next_row().transpose()))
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
        let (row, _) = encode_record(&Record::Overrides(Overrides::default()));
        let value = engine.get(self.family(), &self.key(&row))?;
        Ok(match value.map(|value| decode(&row, &value)).transpose()? {
            Some(Change::Record(Record::Overrides(overrides))) => overrides,
            _ => Overrides::default(),
        })
    }

    /// Encodes `changes` as one write batch.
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

/// Returns the timestamp limit among `rows`, or 0 if none was ever saved.
pub fn timestamp_limit(rows: &[Change]) -> u64 {
    let limit = |row: &Change| match row {
        Change::TimestampLimit(limit_ms) => *limit_ms,
        // A scheduler that recovers from an old copy of its disk records a range deletion at the timestamp from which
        // it continues. It may crash before it saves its next limit.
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
        Change::Rules(rules) => (b"cr".to_vec(), Some(encode_json(rules))),
        Change::Region(region) => (id_key(b'r', region.id), Some(region.encode_to_vec())),
        Change::RegionRemoved(id) => (id_key(b'r', id.get()), None),
        Change::RegionStart(key, id) => {
            (region_start_key(key), id.map(RegionId::get).and_then(number))
        }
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
        Change::RangeDeletion(deletion) => {
            (id_key(b'd', deletion.ts), Some(deletion.encode_to_vec()))
        }
        Change::RangeDeletionRemoved(ts) => (id_key(b'd', *ts), None),
        Change::Record(record) => encode_record(record),
        Change::EtcdKey(pair) => (etcd_key(&pair.key), Some(pair.encode_to_vec())),
        Change::EtcdKeyRemoved(key) => (etcd_key(key), None),
        Change::EtcdRevision(revision) => (b"ce".to_vec(), number(revision.cast_unsigned())),
        Change::EtcdTenant(tenant) => {
            (id_key(b'n', tenant.id.into()), Some(tenant.encode_to_vec()))
        }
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

/// Decodes a row. An unknown key or an invalid value is reported as corruption.
fn decode(key: &[u8], value: &[u8]) -> Result<Change> {
    // An unsupported format is not corruption, and needs another remedy.
    if key == b"cf"
        && let Some(version) = decode_u64(value)
    {
        check_format(version)?;
    }

    let change = decode_row(key, value).ok_or_else(|| {
        EngineError::corrupted(
            CorruptionKind::Record,
            format!("scheduler row {}", key.escape_ascii()),
            "this version of Skerry cannot decode its key or value",
        )
    })?;
    Ok(change)
}

/// How errors name the rows.
const DATA_NAME: &str = "the scheduler's data";

/// Refuses rows of an unsupported data format before their engine is opened for writing, which would change its files.
/// Rows that cannot be read are left to the ordinary start, which reports them as corruption.
pub fn check_saved_format(engine: &ReadOnlyEngine) -> Result<()> {
    for layout in [Layout::Single, Layout::Group] {
        let read = |row: &[u8]| engine.get(layout.family(), &layout.key(row));
        let (Ok(cluster_row), Ok(format_row)) = (read(b"cm"), read(b"cf")) else { continue };

        if let Some(version) = format_row.as_deref().and_then(decode_u64) {
            check_format(version)?;
        } else if cluster_row.is_some() && format_row.is_none() {
            // Every supported release saves the format when it bootstraps or rebuilds a cluster.
            return Err(too_old_error(format::UNMARKED));
        }
    }
    Ok(())
}

/// Refuses a data format that is too new or too old for this build.
fn check_format(version: u64) -> Result<()> {
    let Some(version) = u32::try_from(version).ok().filter(|version| *version <= format::NEWEST)
    else {
        return Err(EngineError::NewerVersion { what: DATA_NAME.into() }.into());
    };
    if format::is_too_old(version) {
        return Err(too_old_error(version));
    }
    Ok(())
}

fn too_old_error(version: u32) -> Error {
    let reason = format::too_old_reason(version);
    EngineError::DirectoryMismatch { path: DATA_NAME.into(), reason }.into()
}

/// The inverse of [`encode`]. Returns `None` if the key is unknown, or if the value is invalid or contradicts the key.
fn decode_row(key: &[u8], value: &[u8]) -> Option<Change> {
    let change = match key {
        // The rows that exist once.
        b"cb" => Change::Balancers(decode_json(value)?),
        b"ce" => Change::EtcdRevision(decode_u64(value)?.cast_signed()),
        b"cf" => Change::Format(decode_u32(value)?),
        b"cg" => Change::MemberList(decode_json(value)?),
        b"ci" => Change::ClusterId(ClusterId::new(decode_u64(value).filter(|id| *id != 0)?)),
        b"cl" => Change::TimestampLead(decode_json(value)?),
        b"cm" => Change::Cluster(decode_message(value)?),
        b"cn" => Change::EtcdTenantIdMax(decode_u32(value)?),
        b"cr" => {
            let rules: RuleConfig = decode_json(value)?;
            // Validate here, because `Cluster::install` cannot refuse a row.
            Rules::new(rules.clone()).ok()?;
            Change::Rules(rules)
        }
        b"cs" => Change::Settings(decode_json(value)?),
        b"ct" => Change::TxnSafePoint(decode_u64(value)?),
        b"cw" => Change::Watermark(decode_u64(value)?),
        b"g" => Change::GcSafePoint(decode_u64(value)?),
        b"i" => Change::IdBound(decode_u64(value)?),
        b"t" => Change::TimestampLimit(decode_u64(value)?),
        b"y" => Change::TemporarySettings(decode_json(value)?),

        // The rows whose key ends in an id or a name.
        [b'b', name @ ..] => Change::Barrier(decode_barrier_name(name)?, decode_json(value)?),
        [b'd', ..] => Change::RangeDeletion(decode_message(value)?),
        [b'e', key @ ..] => {
            decode_pair(decode_message(value).filter(|pair: &KeyValue| pair.key == key)?)?
        }
        [b'f', id @ ..] if value.is_empty() => Change::StoreIdRetired(decode_store_id(id)?),
        [b'k', ..] => Change::Keyspace(decode_message(value)?),
        [b'n', ..] => Change::EtcdTenant(decode_message(value)?),
        [b'p', id @ ..] => Change::KeyspaceSafePoints(decode_u32(id)?, decode_json(value)?),
        [b'q', key @ ..] => Change::RegionStart(
            Bytes::copy_from_slice(key),
            Some(RegionId::new(decode_u64(value)?)),
        ),
        [b'r', id @ ..] => Change::Region(
            decode_message(value).filter(|region: &Region| ids_match(id, region.id))?,
        ),
        [b's', id @ ..] => {
            Change::Store(decode_message(value).filter(|store: &Store| ids_match(id, store.id))?)
        }
        [b'u', id @ ..] => {
            Change::LastLeader(RegionId::new(decode_u64(id)?), Some(decode_store_id(value)?))
        }
        [b'v', id @ ..] => Change::SilentSince(decode_store_id(id)?, Some(decode_u64(value)?)),
        [b'w', id @ ..] => Change::Tuning(decode_store_id(id)?, decode_json(value)?),
        _ => return None,
    };
    Some(change)
}

/// Returns the key and value of the etcd pair that holds `record`. No value means a delete.
fn encode_record(record: &Record) -> (Vec<u8>, Option<Vec<u8>>) {
    let (name, value) = record.encode();
    let pair = KeyValue {
        key: format!("{RECORD_PREFIX}{name}").into(),
        value: encode_json(&value).into(),
        ..KeyValue::default()
    };
    (etcd_key(&pair.key), (!value.is_null()).then(|| pair.encode_to_vec()))
}

/// Converts an etcd pair to the [`Record`] that it holds, or else to a client's key. Returns `None` for a record that
/// cannot be parsed.
fn decode_pair(pair: KeyValue) -> Option<Change> {
    let name = str::from_utf8(&pair.key).ok().and_then(|key| key.strip_prefix(RECORD_PREFIX));
    let record = match name {
        Some(name) => Record::decode(name, &pair.value).ok()?,
        None => None,
    };
    Some(record.map_or(Change::EtcdKey(pair), Change::Record))
}

/// Encodes a value as JSON. Values that no other program reads are stored this way, to be human-readable.
fn encode_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the scheduler's rows can be serialized as JSON")
}

/// The key of a per-id row.
fn id_key(kind: u8, id: u64) -> Vec<u8> {
    let mut key = vec![kind];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// The key of an entry in the index of start keys.
fn region_start_key(key: &[u8]) -> Vec<u8> {
    [b"q", key].concat()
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

/// Decodes a `u32`, which is stored in 8 bytes like the other numbers.
fn decode_u32(value: &[u8]) -> Option<u32> {
    decode_u64(value)?.try_into().ok()
}

fn decode_store_id(value: &[u8]) -> Option<StoreId> {
    decode_u64(value).map(StoreId::new)
}

fn decode_json<T: DeserializeOwned>(value: &[u8]) -> Option<T> {
    serde_json::from_slice(value).ok()
}

fn decode_message<M: Message + Default>(value: &[u8]) -> Option<M> {
    // Copy the row once, so that the keys inside a region share that copy.
    M::decode(Bytes::copy_from_slice(value)).ok()
}

fn ids_match(key: &[u8], id: u64) -> bool {
    decode_u64(key) == Some(id)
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
            Change::Settings([("store-limit".to_string(), 7.into())].into_iter().collect()),
            Change::TxnSafePoint(45),
            Change::EtcdKey(KeyValue { key: "/note".into(), version: 2, ..KeyValue::default() }),
            Change::StoreIdRetired(StoreId::new(9)),
            Change::GcSafePoint(44),
            Change::IdBound(2_000),
            Change::Keyspace(default_keyspace(5_000)),
            Change::EtcdTenant(Tenant { id: 5, name: "a".into(), ..Tenant::default() }),
            Change::KeyspaceSafePoints(7, KeyspaceSafePoints { txn: 50, gc: 49 }),
            Change::RegionStart(region.start_key.clone(), Some(region.region_id())),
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
