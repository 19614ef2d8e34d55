//! Reads one tenant from a view: its keys at a revision, its log, and its leases.
//!
//! **Invariant.** Only whole revisions are visible: every read is bounded by the state row of its own view, and the
//! [version chain](crate::rows) of a key leads past newer versions. Checked by
//! `a_long_revision_is_invisible_until_a_leader_has_finished_it`.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::{AuthStore, Lease, Tenant};
use skerry_proto::etcdserverpb::event::EventType;
use skerry_proto::etcdserverpb::{Event, KeyValue};
use skerry_raftstore::engine::{KeyRange, View};

use crate::error::{Error, Result};
use crate::planted::planted_bug;
use crate::rows::{
    AuthRow, CONTINUE, KeyVersion, LeaseRow, LogPosition, LogRow, Row, RowKind, TenantRows,
    TenantState, VisitResult, attachment_key,
};
use crate::value_cache::{ReplicaKey, ValueCache};

/// Converts etcd's `key` and `range_end` to a range. An empty `range_end` selects only `key`, and a single zero byte
/// selects all keys from `key` on.
pub fn key_range(key: &Bytes, range_end: &Bytes) -> KeyRange {
    let end = match &range_end[..] {
        [] => key_after(key),
        [0] => Bytes::new(),
        _ => range_end.clone(),
    };
    KeyRange { start: key.clone(), end }
}

/// Returns the smallest key that is greater than `key`.
pub fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// A tenant at one moment. Its methods may wait for the disk: use it inside [`crate::Host::read`].
pub struct TenantReader {
    pub state: TenantState,
    pub(crate) rows: TenantRows,
    /// The key and the head that were read last, because a compare and the put after it need the same head.
    pub(crate) last_head: RefCell<Option<(Bytes, Option<KeyVersion>)>>,
    /// The store's value cache. It may be set only if all rows of this reader are committed.
    pub(crate) cache: Option<(Arc<ValueCache>, ReplicaKey)>,
}

/// One row of the log.
pub struct Change {
    pub position: LogPosition,
    /// For a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    version: KeyVersion,
}

impl Change {
    pub fn is_delete(&self) -> bool {
        !self.version.is_put()
    }
}

/// A put, whose value is read only when it is needed.
#[derive(Clone, Default)]
pub(crate) struct Entry {
    pub(crate) version: KeyVersion,
    pub(crate) value: Option<Bytes>,
}

impl TenantReader {
    /// Opens the tenant in `view`, and reads its state row.
    pub fn new(view: Arc<dyn View>, tenant: TenantId) -> Result<TenantReader> {
        let rows = TenantRows::new(view, tenant);
        let state = rows.get(RowKind::State, &[])?.unwrap_or_default();
        Ok(TenantReader { state, rows, last_head: RefCell::default(), cache: None })
    }

    /// Returns a copy of this reader that does not see the later writes of its batch.
    pub(crate) fn fork(&self) -> TenantReader {
        TenantReader {
            state: self.state.clone(),
            rows: self.rows.fork(),
            last_head: RefCell::default(),
            cache: self.cache.clone(),
        }
    }

    /// Fails if the tenant is deleted, or is still being restored or imported.
    pub fn check_open(&self, record: Option<&Tenant>) -> Result<()> {
        if self.state.is_deleted || record.is_some_and(|record| record.is_deleted) {
            return Err(Error::TENANT_DELETED);
        }
        if record.is_some_and(|record| record.needs_load) && !self.state.is_loaded {
            return Err(Error::TENANT_LOADING);
        }
        Ok(())
    }

    /// Returns the scheduler's record as a leader last knew it.
    pub fn tenant_record(&self) -> Result<Option<Tenant>> {
        self.rows.get(RowKind::Record, &[])
    }

    /// Returns the users and roles, or `None` if the tenant has never had any.
    pub fn auth_store(&self) -> Result<Option<AuthStore>> {
        let row: Option<AuthRow> = self.rows.get(RowKind::Auth, &[])?;
        Ok(row.map(|row| row.store))
    }

    /// Visits the log from `from` to the end of `state.revision`. Fails with `COMPACTED` below `state.removing`.
    pub fn scan_changes(
        &self,
        from: LogPosition,
        mut visit: impl FnMut(Change) -> VisitResult,
    ) -> Result<()> {
        if from.revision < self.state.removing {
            return Err(Error::COMPACTED);
        }

        self.scan_log(from, self.state.revision, |LogRow { version, key, value, .. }| {
            visit(Change { position: version.position, kv: version.key_value(key, value), version })
        })
    }

    /// Returns a row of the log that is known to exist. That is cheaper than a scan of one row.
    pub(crate) fn change_at(&self, position: LogPosition) -> Result<Change> {
        let LogRow { version, key, value, .. } = self.log_row(position)?;
        Ok(Change { position, kv: version.key_value(key, value), version })
    }

    /// Converts a change to a watch event. It has no `prev_kv` if the change created the key, or if compaction may have
    /// removed the previous version.
    pub fn event(&self, change: &Change, with_prev_kv: bool) -> Result<Event> {
        let previous_revision = change.position.revision - 1;
        let needs_previous =
            with_prev_kv && change.version.number != 1 && previous_revision >= self.state.removing;
        let previous =
            if needs_previous { self.entry_at(change.version, previous_revision)? } else { None };

        Ok(Event {
            r#type: if change.is_delete() { EventType::Delete } else { EventType::Put }.into(),
            kv: Some(change.kv.clone()),
            prev_kv: previous.map(|entry| self.key_value(&change.kv.key, &entry)).transpose()?,
        })
    }

    /// Visits the keys in `range` as they were at `revision`, in order.
    pub fn scan_keys(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(KeyValue) -> VisitResult,
    ) -> Result<()> {
        self.scan_entries(range, self.resolve_revision(revision)?, |key, entry| {
            visit(self.key_value(key, &entry)?)
        })
    }

    /// Returns all leases. Their remaining time may be overestimated, but never underestimated.
    pub fn leases(&self) -> Result<Vec<Lease>> {
        Ok(self.lease_rows()?.into_iter().map(|row| row.to_lease(self.state.clock_ms)).collect())
    }

    /// Returns the revision at which to read: the current one unless `revision` is positive. Fails if `revision` is
    /// compacted or in the future.
    pub(crate) fn resolve_revision(&self, revision: i64) -> Result<i64> {
        match revision {
            ..=0 => Ok(self.state.revision),
            _ if revision > self.state.revision => Err(Error::FUTURE_REVISION),
            _ if revision < self.state.compacted => Err(Error::COMPACTED),
            _ => Ok(revision),
        }
    }

    /// Like [`TenantReader::scan_keys`], without reading values.
    pub(crate) fn scan_entries(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(&[u8], Entry) -> VisitResult,
    ) -> Result<()> {
        planted_bug!(StateRowIgnored if revision == self.state.revision, let revision = revision + 1);
        self.scan_heads(range, revision, |key, head| {
            self.entry_at(head, revision)?.map_or(CONTINUE, |entry| visit(key, entry))
        })
    }

    /// Visits the heads in `range`. It may leave out the heads of keys that were deleted by `revision`.
    pub(crate) fn scan_heads(
        &self,
        range: &KeyRange,
        revision: i64,
        mut visit: impl FnMut(&[u8], KeyVersion) -> VisitResult,
    ) -> Result<()> {
        // A range of exactly one key needs only a point lookup.
        if range.end.strip_suffix(&[0]) == Some(&range.start) {
            if let Some(head) = self.head(&range.start)? {
                let _ = visit(&range.start, head)?;
            }
            return Ok(());
        }

        self.rows.scan(range, revision, visit)
    }

    /// Follows a key's chain back to `revision`.
    pub(crate) fn entry_at(&self, mut version: KeyVersion, revision: i64) -> Result<Option<Entry>> {
        let mut value = None;

        // This also stops before the delete that precedes the key's creation, which compaction may have removed.
        while version.existed_at(revision) != Some(false) {
            if version.position.revision <= revision {
                return Ok(Some(Entry { version, value }));
            }
            let Some(row) = self.row_before(&version, revision)? else { break };
            version = row.version;
            value = Some(row.value);
        }
        Ok(None)
    }

    /// Whether [`TenantReader::entry_at`] would find an entry. For most keys the head alone shows that.
    pub(crate) fn exists_at(&self, mut version: KeyVersion, revision: i64) -> Result<bool> {
        loop {
            if let Some(existed) = version.existed_at(revision) {
                return Ok(existed);
            }
            let Some(row) = self.row_before(&version, revision)? else { return Ok(false) };
            version = row.version;
        }
    }

    /// Takes the longest step back in a key's chain that does not pass its version at `revision`.
    fn row_before(&self, version: &KeyVersion, revision: i64) -> Result<Option<LogRow>> {
        let skip = version.skip.filter(|skip| skip.revision > revision);
        skip.or(version.previous).map(|position| self.log_row(position)).transpose()
    }

    /// Returns the newest version of `key`, which may be a delete.
    pub(crate) fn head(&self, key: &Bytes) -> Result<Option<KeyVersion>> {
        let mut last_head = self.last_head.borrow_mut();
        if let Some((last_key, head)) = &*last_head
            && last_key == key
        {
            self.rows.count_read(0)?;
            return Ok(*head);
        }

        let head = self.rows.get(RowKind::Head, key)?;
        *last_head = Some((key.clone(), head));
        Ok(head)
    }

    /// Returns the value of a put: from the entry itself, from the cache, or from the log.
    pub(crate) fn value(&self, entry: &Entry) -> Result<Bytes> {
        if let Some(value) = &entry.value {
            return Ok(value.clone());
        }

        let position = entry.version.position;
        let Some((cache, replica)) = &self.cache else { return Ok(self.log_row(position)?.value) };
        if let Some(value) = cache.get(*replica, position) {
            self.rows.count_read(value.len())?;
            return Ok(value);
        }

        let LogRow { key, value, .. } = self.log_row(position)?;
        cache.insert(*replica, position, value.clone(), key.len() + value.len());
        Ok(value)
    }

    pub(crate) fn key_value(&self, key: &[u8], entry: &Entry) -> Result<KeyValue> {
        Ok(entry.version.key_value(Bytes::copy_from_slice(key), self.value(entry)?))
    }

    fn log_row(&self, position: LogPosition) -> Result<LogRow> {
        let row = self.rows.get(RowKind::Log, &position.key())?;
        row.ok_or_else(|| self.rows.corrupted(format!("the log has no row at {position:?}")))
    }

    /// Visits the log from `from` to the end of `revision`. `T` is a [`LogRow`], or a `LogKey` to copy no values.
    pub(crate) fn scan_log<T: Row>(
        &self,
        from: LogPosition,
        revision: i64,
        mut visit: impl FnMut(T) -> VisitResult,
    ) -> Result<()> {
        let end = LogPosition::revision_start(revision + 1);
        let range = KeyRange::new(from.key().to_vec(), end.key().to_vec());
        self.rows.scan(&range, 0, |_, row| visit(row))
    }

    pub(crate) fn lease(&self, id: i64) -> Result<Option<LeaseRow>> {
        self.rows.get(RowKind::Lease, &id.to_be_bytes())
    }

    pub(crate) fn lease_rows(&self) -> Result<Vec<LeaseRow>> {
        let mut leases = Vec::new();
        self.rows.scan(&KeyRange::default(), 0, |_, row| {
            leases.push(row);
            CONTINUE
        })?;
        Ok(leases)
    }

    /// Visits the keys of a lease, from `start` on.
    pub(crate) fn scan_lease_keys(
        &self,
        lease: i64,
        start: &[u8],
        mut visit: impl FnMut(&[u8]) -> VisitResult,
    ) -> Result<()> {
        let end = (lease as u64).checked_add(1).map(|next| next.to_be_bytes().to_vec());
        let range = KeyRange::new(attachment_key(lease, start), end.unwrap_or_default());
        self.rows.scan(&range, 0, |key, ()| visit(&key[size_of::<i64>()..]))
    }
}
