//! Turns the [`WriteStep`]s of one request into rows.
//!
//! A range delete or a revoke may change more keys than a raft entry holds, and yet must be one revision. So:
//!
//! 1. Log rows are written at the revision after the state row's, where no reader looks.
//! 2. If the batch fills up, the remaining steps go into the pending row. Later batches do nothing but continue them,
//!    on whichever replica leads by then.
//! 3. The batch with the last step raises the revision.
//!
//! **Invariant.** A batch exceeds [`Config::batch_bytes`] by little more than four times the size of a request, so
//! raft never refuses the rest of a revision. Checked by `the_largest_keys_fit_into_raft_entries`.

use std::collections::VecDeque;

use bytes::Bytes;
use skerry_proto::etcdpb::{HistoryEntry, Lease};
use skerry_proto::etcdserverpb::{KeyValue, PutRequest};
use skerry_raftstore::engine::KeyRange;

use crate::error::Result;
use crate::host::Config;
use crate::planted::planted_bug;
use crate::reader::{Entry, TenantReader, key_range};
use crate::rows::{
    HistoryBounds, KeyVersion, LeaseRow, LogPosition, LogRow, OVERHEAD_BYTES, PendingSteps,
    RowKind, STOP, StoredStep, UserId, WriteStep, attachment_key, stop_if,
};

/// Builds one batch. Its reader sees what it has written.
pub(crate) struct BatchWriter {
    pub(crate) reader: TenantReader,
    pub(crate) config: Config,
    /// The first of the [`PendingSteps`] has deleted all its keys below this key. The key only saves work, so it is not
    /// stored.
    pub(crate) resume_key: Bytes,
}

impl BatchWriter {
    /// Whether the batch accepts no further step.
    pub(crate) fn is_full(&self) -> bool {
        self.reader.state.has_pending || self.free_bytes() == 0
    }

    pub(crate) fn free_bytes(&self) -> usize {
        self.config.batch_bytes.saturating_sub(self.reader.rows.written_bytes)
    }

    /// Continues the steps that an earlier batch has left in the pending row.
    pub(crate) fn resume(&mut self) -> Result<()> {
        let TenantReader { rows, state, .. } = &mut self.reader;
        let pending: Option<PendingSteps> = rows.get(RowKind::Pending, &[])?;
        let pending = pending.ok_or_else(|| rows.corrupted("the pending row is missing".into()))?;
        planted_bug!(PendingStepsForgotten if self.resume_key.is_empty(), let pending = PendingSteps::default());

        state.has_pending = false;
        self.write(pending.steps.into_iter().flat_map(|stored| stored.step).collect())?;
        if !self.reader.state.has_pending {
            self.reader.rows.delete(RowKind::Pending, &[]);
        }
        Ok(())
    }

    /// Writes the steps of one request. Those that do not fit into the batch are saved in the pending row.
    pub(crate) fn write(&mut self, mut steps: VecDeque<WriteStep>) -> Result<()> {
        // Restored or imported keys have their own revisions.
        let takes_revision = matches!(
            steps.front(),
            Some(WriteStep::Put(_) | WriteStep::Delete(_) | WriteStep::Revoke(_))
        );

        while let Some(step) = steps.front() {
            if self.is_full() {
                let steps = steps.into_iter().map(|step| StoredStep { step: Some(step) }).collect();
                self.reader.rows.put(RowKind::Pending, &[], &PendingSteps { steps });
                self.reader.state.has_pending = true;
                return Ok(());
            }
            if self.apply_step(step)? {
                steps.pop_front();
                self.resume_key.clear();
            }
        }

        // Raising the revision makes all changes visible at once. Steps that have changed no key take no revision.
        let state = &mut self.reader.state;
        if takes_revision && state.ordinal > 0 {
            state.revision += 1;
            state.ordinal = 0;
        }
        Ok(())
    }

    /// Applies as much of `step` as fits into the batch. Returns whether the step is complete.
    fn apply_step(&mut self, step: &WriteStep) -> Result<bool> {
        match step {
            WriteStep::Put(put) => self.put(put)?,
            WriteStep::Delete(delete) => {
                return self.delete_range(key_range(&delete.key, &delete.range_end));
            }
            WriteStep::Grant(lease) => self.grant(lease, None)?,
            WriteStep::GrantReserved(grant) => self.grant(&grant.lease, Some(grant.user))?,
            WriteStep::Revoke(lease) => return self.revoke(*lease),
            WriteStep::Load(kv) => self.load(kv)?,
            WriteStep::Replace(kv) => self.replace(kv)?,
            WriteStep::Replay(entry) => self.replay(entry)?,
            WriteStep::OpenWithHistory(bounds) => self.open_with_history(*bounds),
            WriteStep::Clear(()) => {
                self.reader.rows.clear();
                self.reader.state.revision = 1;
                self.reader.state.bytes = 0;
                self.reader.state.auth_stamp = 0;
                self.reader.state.is_auth_enabled = false;
            }
            WriteStep::Open(revision) => {
                // Loaded keys have no history, so the tenant starts fully compacted.
                let state = &mut self.reader.state;
                state.revision = *revision;
                state.compacted = *revision;
                state.removing = *revision;
                state.removed = *revision;
                state.ordinal = 0;
                state.is_loaded = true;
            }
        }
        Ok(true)
    }

    fn put(&mut self, put: &PutRequest) -> Result<()> {
        let head = self.reader.head(&put.key)?;
        let value = match head {
            Some(version) if put.ignore_value => {
                self.reader.value(&Entry { version, value: None })?
            }
            _ => put.value.clone(),
        };
        self.append(put.key.clone(), head, KeyVersion::put(head, self.next_position(), put), value);
        Ok(())
    }

    fn load(&mut self, kv: &KeyValue) -> Result<()> {
        // A load request may be retried, so the key may be here already.
        if self.reader.head(&kv.key)?.is_none() {
            let state = &mut self.reader.state;
            state.revision = state.revision.max(kv.mod_revision);
            let version = KeyVersion::from_loaded(None, kv, state.ordinal);
            self.append(kv.key.clone(), None, version, kv.value.clone());
        }
        Ok(())
    }

    fn replay(&mut self, entry: &HistoryEntry) -> Result<()> {
        let Some(kv) = &entry.kv else { return Ok(()) };
        let head = self.reader.head(&kv.key)?;
        let version = KeyVersion::from_loaded(head, kv, entry.ordinal);

        // A load request may be retried. And reads rely on a chain in which no delete follows another.
        let is_repeated = head.is_some_and(|head| head.position >= version.position);
        let is_second_delete = !version.is_put() && head.is_some_and(|head| !head.is_put());
        if !is_repeated && !is_second_delete {
            self.reader.state.revision = self.reader.state.revision.max(kv.mod_revision);
            self.append(kv.key.clone(), head, version, kv.value.clone());
        }
        Ok(())
    }

    fn open_with_history(&mut self, HistoryBounds { compacted, revision }: HistoryBounds) {
        let state = &mut self.reader.state;
        state.revision = revision;
        state.ordinal = 0;
        state.is_loaded = true;

        // The source may not have finished its compaction. `removed` stays 0, so the removal visits the whole log.
        if compacted > 0 {
            state.compacted = compacted;
            state.removing = compacted;
        }
    }

    /// Replaces a loaded key without leaving history. A `kv` with version 0 deletes the key.
    fn replace(&mut self, kv: &KeyValue) -> Result<()> {
        let head = self.reader.head(&kv.key)?;
        let TenantReader { state, rows, last_head, .. } = &mut self.reader;
        state.revision = state.revision.max(kv.mod_revision);

        if let Some(head) = head {
            *last_head.get_mut() = None;
            rows.delete(RowKind::Head, &kv.key);
            rows.delete(RowKind::Log, &head.position.key());
            state.bytes = state.bytes.saturating_sub(head.quota_bytes(&kv.key));
        }

        if let Some(KeyVersion { lease, .. }) = head
            && lease != 0
            && lease != kv.lease
        {
            rows.delete(RowKind::Attachment, &attachment_key(lease, &kv.key));
            let mut has_keys = false;
            self.reader.scan_lease_keys(lease, &[], |_| {
                has_keys = true;
                STOP
            })?;

            // The log does not record revokes, so a standby drops a lease with its last key. Otherwise
            // leases would pile up.
            if !has_keys {
                self.revoke(lease)?;
            }
        }

        if kv.version > 0 { self.load(kv) } else { Ok(()) }
    }

    /// Deletes as many keys of `range` as fit into the batch. Returns whether all are deleted.
    fn delete_range(&mut self, mut range: KeyRange) -> Result<bool> {
        range.start = range.start.max(self.resume_key.clone());
        let mut keys = KeysToDelete::new(self.free_bytes());
        self.reader.scan_entries(&range, self.next_position().revision, |key, entry| {
            stop_if(!keys.add(key, Some(entry.version)))
        })?;
        Ok(self.delete(keys))
    }

    /// Creates or renews a lease.
    fn grant(&mut self, lease: &Lease, reserved_for: Option<UserId>) -> Result<()> {
        if self.reader.lease(lease.id)?.is_none() {
            self.reader.state.bytes += OVERHEAD_BYTES;
        }

        let ttl_s = lease.ttl_s as u64;
        let remaining_s = lease.remaining_s.clamp(0, lease.ttl_s) as u64;
        let deadline_ms = self
            .config
            .is_long_lease(ttl_s)
            .then_some(self.reader.state.clock_ms + 1000 * remaining_s);
        planted_bug!(LeaseDeadlineNotSaved, let deadline_ms = None);

        self.reader.rows.put(
            RowKind::Lease,
            &lease.id.to_be_bytes(),
            &LeaseRow { id: lease.id, ttl_s, deadline_ms, reserved_for },
        );
        Ok(())
    }

    /// Deletes as many keys of a lease as fit into the batch, and finally the lease. Returns whether the lease is gone.
    fn revoke(&mut self, lease: i64) -> Result<bool> {
        let mut keys = KeysToDelete::new(self.free_bytes());
        self.reader.scan_lease_keys(lease, &self.resume_key, |key| {
            stop_if(!keys.add(key, self.reader.rows.get(RowKind::Head, key)?))
        })?;
        let is_done = self.delete(keys);

        // The lease is deleted last, so that every visible key has its lease.
        if is_done {
            self.reader.rows.delete(RowKind::Lease, &lease.to_be_bytes());
            self.reader.state.bytes = self.reader.state.bytes.saturating_sub(OVERHEAD_BYTES);
        }
        Ok(is_done)
    }

    /// Deletes `keys`, and records where to resume. Returns whether the step has no further keys.
    fn delete(&mut self, keys: KeysToDelete) -> bool {
        for (key, head) in keys.heads {
            self.append(key, head, KeyVersion::delete(head, self.next_position()), Bytes::new());
        }
        self.resume_key = keys.next.unwrap_or_default();
        self.resume_key.is_empty()
    }

    /// Adds `version` to the log, and makes it the key's head.
    fn append(&mut self, key: Bytes, head: Option<KeyVersion>, version: KeyVersion, value: Bytes) {
        let TenantReader { state, rows, last_head, .. } = &mut self.reader;
        let head = head.unwrap_or_default();

        let old_lease = head.lease;
        planted_bug!(KeyStaysAttached if version.is_put(), let old_lease = 0);
        if old_lease != version.lease && old_lease != 0 {
            rows.delete(RowKind::Attachment, &attachment_key(old_lease, &key));
        }
        if old_lease != version.lease && version.lease != 0 {
            rows.put(RowKind::Attachment, &attachment_key(version.lease, &key), &());
        }

        state.ordinal += 1;
        state.bytes += version.quota_bytes(&key);

        *last_head.get_mut() = None;
        rows.put(RowKind::Head, &key, &version);
        let row = LogRow { version, previous_bytes: head.quota_bytes(&key), key, value };
        rows.put(RowKind::Log, &version.position.key(), &row);
    }

    fn next_position(&self) -> LogPosition {
        LogPosition { revision: self.reader.state.revision + 1, ordinal: self.reader.state.ordinal }
    }
}

/// Collects as many keys as the batch has space to delete.
struct KeysToDelete {
    heads: Vec<(Bytes, Option<KeyVersion>)>,
    free_bytes: usize,
    /// The first key that did not fit.
    next: Option<Bytes>,
}

impl KeysToDelete {
    /// The estimated size of a row besides its key. A delete writes up to three rows, which are smaller on average.
    const ROW_BYTES: usize = 96;

    fn new(free_bytes: usize) -> KeysToDelete {
        KeysToDelete { heads: Vec::new(), free_bytes, next: None }
    }

    /// Adds a key if it fits, and returns whether it did.
    fn add(&mut self, key: &[u8], head: Option<KeyVersion>) -> bool {
        let key = Bytes::copy_from_slice(key);
        if self.free_bytes == 0 {
            self.next = Some(key);
            return false;
        }

        self.free_bytes = self.free_bytes.saturating_sub(3 * (key.len() + Self::ROW_BYTES));
        self.heads.push((key, head));
        true
    }
}
