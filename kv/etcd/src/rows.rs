//! The layout of a tenant's data. Each key begins with the data space and the start of the tenant's region.
//!
//! | row | rest of the key | value |
//! | --- | --- | --- |
//! | attachment | `a`, lease, key | nothing |
//! | auth | `b` | [`AuthRow`]: all users and roles |
//! | lease | `e`, lease | [`LeaseRow`] |
//! | head | `h`, key | the key's newest [`KeyVersion`] |
//! | log | `l`, revision, ordinal | [`LogRow`]: one put or delete, and the only copy of its value |
//! | pending | `p` | [`PendingSteps`]: the rest of a revision that takes several batches |
//! | record | `r` | a copy of the tenant record: its settings at the scheduler |
//! | state | `s` | [`TenantState`] |
//!
//! The versions of a key form a chain, from its head back through the log. An empty region is a tenant at revision 1.
//!
//! **Invariant.** A row on disk never changes its meaning. Checked by `requests_match_the_golden_scripts`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes};
use prost::{Message, Oneof};
use skerry_base::time::MonotonicTime;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::{AuthStore, HistoryEntry, Lease};
use skerry_proto::etcdserverpb::{
    AlarmMember, AlarmType, DeleteRangeRequest, KeyValue, PutRequest,
};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::empty_ranges::{ScanTarget, SkippingCursor};
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, Cursor as _, KeyRange, View, WriteBatch, cache_only};

use crate::error::{Error, Result};
use crate::host::HostRuntime;

const FAMILY: ColumnFamily = ColumnFamily::Raw;
/// The length of the prefix of a row's key: the data space, the region's start and the [`RowKind`].
const PREFIX_BYTES: usize = 20;
/// The bytes charged to the quota for each lease, and for each version in addition to its key and value.
pub(crate) const OVERHEAD_BYTES: u64 = 100;
/// The most that a row's framing adds to a raft entry.
const FRAMING_BYTES: usize = 24;
/// The number of rows that a request may read on a network thread, and between two checks of its deadline.
const CHECK_INTERVAL_ROWS: usize = 512;
/// A value of this size costs as much as a further row.
const BYTES_PER_ROW: usize = 4 << 10;

/// The byte that identifies the kind of a row in its key.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(crate) enum RowKind {
    Attachment = b'a',
    Auth = b'b',
    Lease = b'e',
    Head = b'h',
    Log = b'l',
    Pending = b'p',
    Record = b'r',
    State = b's',
}

/// A position in the log: a revision, and the number of a change within it, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Message)]
pub struct LogPosition {
    #[prost(int64, tag = 1)]
    pub revision: i64,
    #[prost(uint64, tag = 2)]
    pub ordinal: u64,
}

impl LogPosition {
    pub fn revision_start(revision: i64) -> LogPosition {
        LogPosition { revision, ordinal: 0 }
    }

    /// Returns the least position after this one. The log may have no row there.
    pub(crate) fn successor(self) -> LogPosition {
        LogPosition { ordinal: self.ordinal + 1, ..self }
    }

    /// Returns the key of the log row. Keys sort in the order of their positions.
    pub(crate) fn key(self) -> [u8; 16] {
        ((self.revision as u128) << 64 | u128::from(self.ordinal)).to_be_bytes()
    }
}

/// The state row, which every batch rewrites.
#[derive(Clone, PartialEq, Message)]
pub struct TenantState {
    /// The newest revision that is completely written.
    #[prost(int64, tag = 1, default = 1)]
    pub revision: i64,
    /// Reads and new watches below this revision fail.
    #[prost(sint64, tag = 2, default = "-1")]
    pub compacted: i64,
    /// The revision up to which compacted rows may be removed, which is at most `compacted`. All events from this
    /// revision on are in the log, and those after it have their `prev_kv`.
    #[prost(int64, tag = 3)]
    pub removing: i64,
    /// The last value of `removing` whose removal has ended.
    #[prost(int64, tag = 4)]
    pub removed: i64,
    /// The position at which the removal of compacted rows continues.
    #[prost(message, optional, tag = 5)]
    pub(crate) next_to_remove: Option<LogPosition>,
    /// The size that counts against the quota: the puts in the log, and the leases.
    #[prost(uint64, tag = 6)]
    pub bytes: u64,
    /// Whether there is a pending row.
    #[prost(bool, tag = 7)]
    pub(crate) has_pending: bool,
    /// The ordinal of the next log row.
    #[prost(uint64, tag = 8)]
    pub(crate) ordinal: u64,
    /// The *tenant's clock*: each leader adds the time that it has led. It loses time when the leader changes, but
    /// never gains any, and no wall clock moves it.
    #[prost(uint64, tag = 9)]
    pub(crate) clock_ms: u64,
    /// The revisions that automatic compaction will compact to, oldest first.
    #[prost(message, repeated, tag = 10)]
    pub(crate) samples: Vec<RevisionSample>,
    #[prost(message, repeated, tag = 11)]
    pub alarms: Vec<AlarmMember>,
    /// The size of the write that raised the NOSPACE alarm, or 0 if no write has. The alarm is cleared once that write
    /// would fit.
    #[prost(uint64, tag = 12)]
    pub(crate) refused_bytes: u64,
    /// Whether a restore or an import has completed.
    #[prost(bool, tag = 13)]
    pub is_loaded: bool,
    /// Whether the tenant was deleted. The state row then remains as a tombstone, so that stores which have not learned
    /// of the deletion stop serving the tenant.
    #[prost(bool, tag = 14)]
    pub is_deleted: bool,
    /// The previous value of `compacted`, for HashKV.
    #[prost(sint64, tag = 15, default = "-1")]
    pub(crate) compacted_before: i64,
    /// Identifies the contents of the auth row, or is 0 if there is none. The upper half rises with each change. The
    /// lower half is random, because a batch may fail to commit, and a forced recovery may undo it.
    #[prost(fixed64, tag = 16)]
    pub auth_stamp: u64,
    /// A copy of the flag in the auth row, so that a tenant without authentication never reads that row.
    #[prost(bool, tag = 17)]
    pub is_auth_enabled: bool,
}

impl TenantState {
    /// Raises the compacted revision to `revision`. The rows are removed later.
    pub(crate) fn compact(&mut self, revision: i64) {
        if revision > self.compacted {
            self.compacted_before = self.compacted;
            self.compacted = revision;
        }
    }

    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.iter().any(|member| member.alarm() == alarm)
    }

    pub fn is_over_quota(&self) -> bool {
        self.refused_bytes > 0
    }

    /// Returns the most severe of the alarms that only a client can clear.
    pub fn raised_alarm(&self) -> AlarmType {
        let alarms = self.alarms.iter().map(AlarmMember::alarm);
        alarms
            .filter(|alarm| *alarm != AlarmType::Nospace || !self.is_over_quota())
            .max()
            .unwrap_or_default()
    }
}

/// The tenant had reached `revision` by this time on its clock.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct RevisionSample {
    #[prost(uint64, tag = 1)]
    pub(crate) clock_ms: u64,
    #[prost(int64, tag = 2)]
    pub(crate) revision: i64,
}

/// One put or delete of a key, without the key and the value.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct KeyVersion {
    #[prost(message, required, tag = 1)]
    pub(crate) position: LogPosition,
    #[prost(int64, tag = 2)]
    pub(crate) create_revision: i64,
    /// etcd's `version`: 1 for the put that creates the key, 0 for a delete.
    #[prost(int64, tag = 3)]
    pub(crate) number: i64,
    #[prost(int64, tag = 4)]
    pub(crate) lease: i64,
    #[prost(uint64, tag = 5)]
    pub(crate) value_bytes: u64,
    /// The position of the key's previous version.
    #[prost(message, optional, tag = 6)]
    pub(crate) previous: Option<LogPosition>,
    /// An earlier version, up to [`SKIP_MAX`] back, so that old revisions of a hot key are found quickly.
    #[prost(message, optional, tag = 7)]
    pub(crate) skip: Option<LogPosition>,
    /// The number of versions between `skip` and this one.
    #[prost(uint32, tag = 8)]
    skipped: u32,
}

/// The most versions that [`KeyVersion::skip`] jumps over.
const SKIP_MAX: u32 = 255;

impl KeyVersion {
    /// Returns the delete that follows `head`.
    pub(crate) fn delete(head: Option<KeyVersion>, position: LogPosition) -> KeyVersion {
        let previous = head.map(|head| head.position);
        let (skip, skipped) = match head {
            Some(KeyVersion { skip: Some(skip), skipped, .. }) if skipped < SKIP_MAX => {
                (Some(skip), skipped + 1)
            }
            _ => (previous, 0),
        };
        KeyVersion { position, previous, skip, skipped, ..KeyVersion::default() }
    }

    /// Returns the put that follows `head`.
    pub(crate) fn put(
        head: Option<KeyVersion>,
        position: LogPosition,
        put: &PutRequest,
    ) -> KeyVersion {
        let created = KeyVersion { create_revision: position.revision, ..KeyVersion::default() };
        let old = head.filter(KeyVersion::is_put).unwrap_or(created);
        KeyVersion {
            create_revision: old.create_revision,
            number: old.number + 1,
            lease: if put.ignore_lease { old.lease } else { put.lease },
            value_bytes: if put.ignore_value { old.value_bytes } else { put.value.len() as u64 },
            ..KeyVersion::delete(head, position)
        }
    }

    /// Returns the version of a restored or imported key that follows `head`.
    pub(crate) fn from_loaded(head: Option<KeyVersion>, kv: &KeyValue, ordinal: u64) -> KeyVersion {
        let position = LogPosition { revision: kv.mod_revision, ordinal };
        KeyVersion {
            create_revision: kv.create_revision,
            number: kv.version,
            lease: kv.lease,
            value_bytes: kv.value.len() as u64,
            ..KeyVersion::delete(head, position)
        }
    }

    pub(crate) fn is_put(&self) -> bool {
        self.number > 0
    }

    /// Returns whether the key existed at `revision`, or `None` if only an earlier version shows that. The key must
    /// have no later version up to `revision`.
    pub(crate) fn existed_at(&self, revision: i64) -> Option<bool> {
        if self.position.revision <= revision {
            return Some(self.is_put());
        }
        if self.is_put() && self.create_revision <= revision {
            return Some(true);
        }

        // Only a put can precede a delete, so the key existed before a delete. A put that gets here and whose
        // predecessor is at or before `revision` has created the key, so the key did not exist.
        match self.previous {
            Some(previous) if previous.revision <= revision => Some(!self.is_put()),
            Some(_) => None,
            None => Some(false),
        }
    }

    /// Returns the bytes that this version counts against the quota. Deletes are free, so that deleting and compacting
    /// always brings a tenant below its quota.
    pub(crate) fn quota_bytes(&self, key: &[u8]) -> u64 {
        if self.is_put() { OVERHEAD_BYTES + key.len() as u64 + self.value_bytes } else { 0 }
    }

    pub(crate) fn key_value(&self, key: Bytes, value: Bytes) -> KeyValue {
        let KeyVersion { position, create_revision, number: version, lease, .. } = *self;
        KeyValue { key, create_revision, mod_revision: position.revision, version, value, lease }
    }
}

/// One put or delete in the log.
#[derive(Message)]
pub(crate) struct LogRow {
    #[prost(message, required, tag = 1)]
    pub(crate) version: KeyVersion,
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    pub(crate) value: Bytes,
    /// The [`KeyVersion::quota_bytes`] of the previous version, so that compaction removes it without reading it.
    #[prost(uint64, tag = 4)]
    pub(crate) previous_bytes: u64,
}

/// The first two fields of a [`LogRow`]. Decoding skips the value.
#[derive(Message)]
pub(crate) struct LogKey {
    #[prost(message, required, tag = 1)]
    pub(crate) version: KeyVersion,
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) key: Bytes,
}

/// The stored form of a tenant's users and roles.
#[derive(Message)]
pub(crate) struct AuthRow {
    #[prost(message, required, tag = 1)]
    pub(crate) store: AuthStore,
    /// The secret that signs tokens. It is never exported, so a backup does not help to forge one.
    #[prost(bytes = "vec", tag = 2)]
    pub(crate) token_key: Vec<u8>,
}

/// The stored form of a lease.
#[derive(Clone, Copy, Message)]
pub(crate) struct LeaseRow {
    #[prost(int64, tag = 1)]
    pub(crate) id: i64,
    #[prost(uint64, tag = 2)]
    pub(crate) ttl_s: u64,
    /// The deadline on the tenant's clock. Only a [long lease](crate::lease) has one, and each of its keep-alives
    /// rewrites it.
    #[prost(uint64, optional, tag = 3)]
    pub(crate) deadline_ms: Option<u64>,
    /// The user who has granted the lease, if it is from the tenant's [reserve](crate::lease_quota).
    #[prost(fixed32, optional, tag = 4)]
    pub(crate) reserved_for: Option<UserId>,
}

/// The checksum of a user's name. Callers that need no user have that of the empty name.
pub(crate) type UserId = u32;

/// A lease from the tenant's [reserve](crate::lease_quota).
#[derive(Clone, Copy, Message)]
pub(crate) struct ReservedLease {
    #[prost(message, required, tag = 1)]
    pub(crate) lease: Lease,
    #[prost(fixed32, tag = 2)]
    pub(crate) user: UserId,
}

impl LeaseRow {
    /// Returns the lease with its remaining time at `clock_ms` on the tenant's clock.
    pub(crate) fn to_lease(self, clock_ms: u64) -> Lease {
        let remaining_s = |deadline_ms: u64| deadline_ms.saturating_sub(clock_ms).div_ceil(1000);
        Lease {
            id: self.id,
            ttl_s: self.ttl_s as i64,
            remaining_s: self.deadline_ms.map_or(self.ttl_s, remaining_s) as i64,
        }
    }
}

/// A change that has passed all checks, and so cannot fail.
#[derive(Clone, Oneof)]
pub(crate) enum WriteStep {
    #[prost(message, tag = 1)]
    Put(PutRequest),
    #[prost(message, tag = 2)]
    Delete(DeleteRangeRequest),
    /// Creates or renews a lease.
    #[prost(message, tag = 3)]
    Grant(Lease),
    /// Deletes the lease with this id, and its keys.
    #[prost(int64, tag = 4)]
    Revoke(i64),
    /// Adds a restored or imported key, with its original revisions.
    #[prost(message, tag = 5)]
    Load(KeyValue),
    /// Ends a restore or an import, at this revision.
    #[prost(int64, tag = 6)]
    Open(i64),
    /// Replaces or deletes a loaded key, and leaves no history.
    #[prost(message, tag = 7)]
    Replace(KeyValue),
    /// Removes all loaded data. This step is alone in its batch.
    #[prost(message, tag = 8)]
    Clear(()),
    /// Appends a put or a delete of an imported history, at its original position.
    #[prost(message, tag = 9)]
    Replay(HistoryEntry),
    /// Ends the import of a history.
    #[prost(message, tag = 10)]
    OpenWithHistory(HistoryBounds),
    /// Creates or renews a lease from the reserve. It is the only step of its request, and so is never pending.
    #[prost(message, tag = 11)]
    GrantReserved(ReservedLease),
}

impl WriteStep {
    /// Returns the step that creates or renews a lease for its whole TTL.
    pub(crate) fn grant(id: i64, ttl_s: i64, reserved_for: Option<UserId>) -> WriteStep {
        let lease = Lease { id, ttl_s, remaining_s: ttl_s };
        match reserved_for {
            Some(user) => WriteStep::GrantReserved(ReservedLease { lease, user }),
            None => WriteStep::Grant(lease),
        }
    }
}

/// The revisions that can be read in an imported history.
#[derive(Clone, Copy, Message)]
pub(crate) struct HistoryBounds {
    /// 0 if the history was never compacted.
    #[prost(int64, tag = 1)]
    pub(crate) compacted: i64,
    #[prost(int64, tag = 2)]
    pub(crate) revision: i64,
}

/// The steps of a request that did not fit into its batch. Later batches continue them.
#[derive(Message)]
pub(crate) struct PendingSteps {
    #[prost(message, repeated, tag = 1)]
    pub(crate) steps: Vec<StoredStep>,
}

/// Wraps a [`WriteStep`], because protobuf cannot repeat a `oneof`.
#[derive(Message)]
pub(crate) struct StoredStep {
    #[prost(oneof = "WriteStep", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11")]
    pub(crate) step: Option<WriteStep>,
}

/// The value of a row that scans visit.
pub(crate) trait Row: Message + Default {
    const KIND: RowKind;

    /// Returns the first revision at which reads no longer need the row.
    fn obsolete_from(&self) -> Option<i64> {
        None
    }
}

impl Row for KeyVersion {
    const KIND: RowKind = RowKind::Head;

    fn obsolete_from(&self) -> Option<i64> {
        (!self.is_put()).then_some(self.position.revision)
    }
}

impl Row for LogRow {
    const KIND: RowKind = RowKind::Log;
}

impl Row for LogKey {
    const KIND: RowKind = RowKind::Log;
}

impl Row for LeaseRow {
    const KIND: RowKind = RowKind::Lease;
}

impl Row for () {
    const KIND: RowKind = RowKind::Attachment;
}

/// The result of a scan's visitor, which decides whether the scan continues.
pub(crate) type VisitResult = Result<ControlFlow<()>>;
pub(crate) const CONTINUE: VisitResult = Ok(ControlFlow::Continue(()));
pub(crate) const STOP: VisitResult = Ok(ControlFlow::Break(()));

pub(crate) fn stop_if(is_done: bool) -> VisitResult {
    if is_done { STOP } else { CONTINUE }
}

/// A tenant's rows in a view, and on top of them those of the batch that is being built.
pub(crate) struct TenantRows {
    view: Arc<dyn View>,
    pub(crate) tenant: TenantId,
    /// The rows of the batch that is being built. The value of a deleted row is `None`.
    written: BTreeMap<Bytes, Option<Bytes>>,
    /// An upper bound on the size of `written` in a raft entry.
    pub(crate) written_bytes: usize,
    /// Whether the batch deletes all keys and leases.
    is_cleared: bool,
    /// The number of rows read so far. A large value counts as several rows.
    pub(crate) read_count: Cell<usize>,
    /// The value of `read_count` at which a [`crate::scan::Scan`] pauses.
    slice_end: Cell<usize>,
    /// After this time reads fail, so that no request keeps a thread for long.
    pub(crate) deadline: Option<(Arc<dyn HostRuntime>, MonotonicTime)>,
}

impl TenantRows {
    pub(crate) fn new(view: Arc<dyn View>, tenant: TenantId) -> TenantRows {
        TenantRows {
            view,
            tenant,
            written: BTreeMap::new(),
            written_bytes: 0,
            is_cleared: false,
            read_count: Cell::new(0),
            slice_end: Cell::new(usize::MAX),
            deadline: None,
        }
    }

    /// Returns a copy that is not affected by later writes to `self`.
    pub(crate) fn fork(&self) -> TenantRows {
        TenantRows {
            written: self.written.clone(),
            ..TenantRows::new(self.view.clone(), self.tenant)
        }
    }

    /// Lets scans read this many further rows before they pause.
    pub(crate) fn begin_slice(&self, rows: usize) {
        self.slice_end.set(self.read_count.get().saturating_add(rows));
    }

    pub(crate) fn is_slice_exhausted(&self) -> bool {
        self.read_count.get() >= self.slice_end.get()
    }

    pub(crate) fn get<T: Message + Default>(&self, kind: RowKind, key: &[u8]) -> Result<Option<T>> {
        let key = self.data_key(kind as u8, key);
        let value = match self.written.get(&key) {
            Some(value) => value.clone(),
            None => self.view.get(FAMILY, &key)?,
        };
        self.count_read(value.as_ref().map_or(0, Bytes::len))?;
        value.map(|value| self.decode(value)).transpose()
    }

    /// Visits the rows in `range` in order. It may leave out rows that are obsolete at `revision`
    /// ([`Row::obsolete_from`]). With the revision 0, it visits every row.
    pub(crate) fn scan<T: Row>(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(&[u8], T) -> VisitResult,
    ) -> Result<()> {
        self.count_read(0)?;
        if range.is_empty() {
            return Ok(());
        }

        // A range without an end stops at the first key of the next kind of row.
        let start = self.data_key(T::KIND as u8, &range.start);
        let end = self.data_key(T::KIND as u8 + u8::from(range.end.is_empty()), &range.end);
        let mut written = self.written.range::<Bytes, _>(&start..&end).peekable();

        // Locks and queues leave many deleted keys behind, which this cursor learns to skip.
        let target = ScanTarget::Keys(FAMILY);
        let range = KeyRange { start, end };
        let reverse = false;
        let mut stored = SkippingCursor::new(&*self.view, target, &range, revision as u64, reverse);
        let mut is_valid = stored.seek_to_start()?;

        loop {
            // Merge in the batch's rows up to the cursor's key. A row with that very key hides the stored row.
            let mut is_replaced = false;
            while let Some((key, value)) =
                written.next_if(|(key, _)| !is_valid || &key[..] <= stored.key())
            {
                self.count_read(0)?;
                is_replaced = is_valid && key == stored.key();
                if let Some(value) = value
                    && visit(&key[PREFIX_BYTES..], self.decode(value.clone())?)?.is_break()
                {
                    return Ok(());
                }
            }
            if !is_valid {
                return Ok(());
            }

            // The cursor learns about the view, so a stored row is marked even if the batch hides it.
            self.count_read(stored.value().len())?;
            let row: T = self.decode(stored.value())?;
            match row.obsolete_from() {
                Some(revision) => stored.mark_dead(revision as u64),
                None => stored.mark_live(),
            }
            if !is_replaced && visit(&stored.key()[PREFIX_BYTES..], row)?.is_break() {
                return Ok(());
            }
            is_valid = stored.advance()?;
        }
    }

    pub(crate) fn put(&mut self, kind: RowKind, key: &[u8], value: &impl Message) {
        self.write(kind, key, Some(value.encode_to_vec().into()));
    }

    pub(crate) fn delete(&mut self, kind: RowKind, key: &[u8]) {
        self.write(kind, key, None);
    }

    /// Deletes all keys and leases. Reads of this batch still see them.
    pub(crate) fn clear(&mut self) {
        self.is_cleared = true;
        self.written_bytes += FRAMING_BYTES + 2 * PREFIX_BYTES;
    }

    /// Returns the written rows and the new state row as one write batch.
    pub(crate) fn into_batch(self, state: &TenantState) -> WriteBatch {
        let mut batch = WriteBatch::new();
        let state_key = self.data_key(RowKind::State as u8, &[]);
        if state.is_deleted {
            batch.delete_range(FAMILY, KeyRange::new(self.data_key(0, &[]), state_key.clone()));
        } else if self.is_cleared {
            let end = self.data_key(RowKind::Pending as u8, &[]);
            batch.delete_range(FAMILY, KeyRange::new(self.data_key(0, &[]), end));
        }

        for (key, value) in self.written {
            match value {
                Some(value) => batch.put(FAMILY, key, value),
                None => batch.delete(FAMILY, key),
            }
        }
        batch.put(FAMILY, state_key, state.encode_to_vec());
        batch
    }

    /// Returns the error for a row of this tenant that is missing or invalid.
    pub(crate) fn corrupted(&self, reason: String) -> Error {
        skerry_raftstore::Error::corrupted(
            CorruptionKind::Record,
            format!("a row of {}", self.tenant),
            reason,
        )
        .into()
    }

    /// Counts a row of this size against the limits on a request's work. With 0 bytes, it still counts as one row.
    pub(crate) fn count_read(&self, bytes: usize) -> Result<()> {
        #[cfg(test)]
        crate::tests::fixture::ROWS_READ.with(|count| count.update(|count| count + 1));

        let count_before =
            self.read_count.replace(self.read_count.get() + 1 + bytes / BYTES_PER_ROW);

        // A long read must leave the network thread. Reporting a cache miss has it repeated on a blocking thread.
        if self.read_count.get() >= CHECK_INTERVAL_ROWS && cache_only::is_enabled() {
            return Err(cache_only::record_miss().into());
        }

        let is_check_due =
            count_before / CHECK_INTERVAL_ROWS != self.read_count.get() / CHECK_INTERVAL_ROWS;
        match &self.deadline {
            Some((runtime, deadline)) if is_check_due && runtime.now() > *deadline => {
                Err(Error::TOO_MANY_KEYS)
            }
            _ => Ok(()),
        }
    }

    fn write(&mut self, kind: RowKind, key: &[u8], value: Option<Bytes>) {
        let key = self.data_key(kind as u8, key);
        self.written_bytes += FRAMING_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.written.insert(key, value);
    }

    fn data_key(&self, kind: u8, rest: &[u8]) -> Bytes {
        let mut key = Vec::with_capacity(PREFIX_BYTES + rest.len());
        key.put_u8(DataSpace::Reserved.prefix());
        key.put_slice(&self.tenant.start_key());
        key.put_u8(kind);
        key.put_slice(rest);
        key.into()
    }

    fn decode<T: Message + Default>(&self, value: impl bytes::Buf) -> Result<T> {
        T::decode(value).map_err(|error| self.corrupted(error.to_string()))
    }
}

/// Returns the key of the row that attaches `key` to `lease`.
pub(crate) fn attachment_key(lease: i64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes(), key].concat()
}
