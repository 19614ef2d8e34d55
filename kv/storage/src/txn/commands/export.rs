//! Export: reads transactional keys for a backup, a page at a time.
//!
//! A full export returns what a scan at its timestamp would. An incremental one returns every version committed
//! since an earlier timestamp, so that any moment in between can be restored.
//!
//! A range deletion leaves no versions to return. So an incremental export also computes a checksum of the keys as they
//! now appear at the earlier timestamp. If it differs from the earlier export's, the backup reads the range in full.
//!
//! Spans (key ranges of the earlier backup) without a new commit record are skipped, and only checked for locks
//! ([`crate::storage::incremental`]).

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::backuppb::{self, ExportResponse, Position, Span};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::{DataSpace, data_key, data_range, region_key};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};
use skerry_raftstore::shared::changes::ChangeLog;

use crate::mvcc::cursor::SteppingCursor;
use crate::mvcc::key::split_version;
use crate::mvcc::reader::{load_long_value, seek_change};
use crate::mvcc::{Key, Lock, LockCheck, ReadRules, RecordKind, WriteRecord};
use crate::planted::planted_bug;
use crate::storage::export_page::{ExportPage, pair_checksum};
use crate::storage::incremental::IncrementalExport;
use crate::storage::{RegionView, check_key};
use crate::txn::ReadCommand;
use crate::txn::error::{Result, lock_infos};
use crate::txn::timestamps::concurrency::ConcurrencyManager;

/// The most locks in one response.
const LOCKS_MAX: usize = 1_024;

/// Reads one page of a backup. If locks block the page, the response has those locks instead.
#[derive(Clone, Debug, Default)]
pub struct Export {
    /// The range, as region boundaries.
    pub start: Bytes,
    pub end: Bytes,
    pub rules: ReadRules,
    /// The earlier timestamp of an incremental export.
    pub since_ts: Option<Ts>,
    /// Set if the previous page ended among the versions of the key at `start`. This page continues at this version.
    pub resume_ts: Option<Ts>,
    /// The spans in which the previous backup has stored the range.
    pub spans: Vec<Span>,
    pub change_log: Arc<ChangeLog>,
    /// The range's in-memory locks, collected before the view is taken.
    pub memory_locks: Vec<(Key, Arc<Lock>)>,
}

/// The point at which a full page ended, and the next one starts.
struct PageEnd {
    key: Key,
    /// The first version that did not fit, if the page already has newer versions of `key`.
    resume_ts: Option<Ts>,
}

impl ReadCommand for Export {
    type Output = ExportResponse;

    fn read_ts(&self) -> Option<Ts> {
        self.since_ts.or(Some(self.rules.ts))
    }

    fn scan_range(&self) -> Option<KeyRange> {
        Some(data_range(&self.start, &self.end))
    }

    fn required_max_ts(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        let range = data_range(&self.start, &self.end);
        self.memory_locks = concurrency.locks_in(&range);
        Ok(())
    }

    fn run(&self, view: &RegionView) -> Result<ExportResponse> {
        check_key(&view.region, &data_key(&self.start))?;
        let end = self.spans.first().map_or(&self.end, |span| &span.end);
        let Some(bounds) = view.region.bounds().clamp(&KeyBounds::new(&self.start, end)) else {
            return Ok(ExportPage::default().into_response(end.clone()));
        };

        // Transactional keys do not expire, so the time does not matter.
        let now_seconds = 0;
        let incremental = IncrementalExport::new(
            &self.change_log,
            view,
            ColumnFamily::Write,
            DataSpace::Main,
            now_seconds,
        )?;
        let (page, range) = match incremental.skip_unchanged(&self.start, &self.spans) {
            Some(skipped) => {
                let range = data_range(&self.start, &skipped.next);
                (skipped, range)
            }
            None => self.read(&*view.data, bounds, incremental.position)?,
        };

        // Locks are checked last, when it is known how far the page reaches.
        let locks = self.blocking_locks(&*view.data, &range)?;
        planted_bug!(ExportIgnoresLocks, let locks = Vec::new());
        if !locks.is_empty() {
            return Ok(ExportResponse { locks: lock_infos(&locks)?, ..Default::default() });
        }
        Ok(page)
    }
}

impl Export {
    /// Returns the first page of `bounds`, and the range of data keys that the page covers.
    fn read(
        &self,
        view: &dyn View,
        bounds: KeyBounds<'_>,
        mut position: Option<Position>,
    ) -> Result<(ExportResponse, KeyRange)> {
        let mut page = ExportPage::default();
        let mut range = data_range(bounds.start, bounds.end);

        let mut next = Bytes::copy_from_slice(bounds.end);
        let mut resume_ts = None;
        if let Some(page_end) = self.fill_page(&mut page, &mut position, view, &range)? {
            let boundary = region_key(page_end.key.as_bytes()).expect("a record has a data key");
            next = Bytes::copy_from_slice(boundary);
            range.end = page_end.key.versions_end();
            resume_ts = page_end.resume_ts;
        }

        let response = ExportResponse {
            resume_ts: resume_ts.map_or(0, Ts::get),
            position,
            ..page.into_response(next)
        };
        Ok((response, range))
    }

    /// Adds the keys of `range` to `page`. Returns where it stopped if the page became full. Clears `position` if the
    /// next backup must not skip this span.
    fn fill_page(
        &self,
        page: &mut ExportPage,
        position: &mut Option<Position>,
        view: &dyn View,
        range: &KeyRange,
    ) -> Result<Option<PageEnd>> {
        let mut records = SteppingCursor::new(view.cursor(ColumnFamily::Write, range)?);
        records.seek_to_first()?;
        while let Some(version) = records.key() {
            let (key, newest_ts) = split_version(version)?;
            let key = Key::from_encoded(key);
            if page.is_full() {
                return Ok(Some(PageEnd { key, resume_ts: None }));
            }
            page.count_read(version.len());

            planted_bug!(NewerVersionSkipped, let newest_ts = Ts::ZERO);
            if newest_ts > self.rules.ts {
                // The next backup needs this version, though no later entry writes it.
                *position = None;
            }

            let resume_ts = self.resume_ts.filter(|_| key.as_bytes() == range.start);
            if let Some(ts) = self.add_key(page, view, &mut records, &key, resume_ts)? {
                return Ok(Some(PageEnd { key, resume_ts: Some(ts) }));
            }
            records.seek(&key.versions_end())?;
        }
        Ok(None)
    }

    /// Adds the versions of one key, newest first. Returns the timestamp of the first that did not fit.
    fn add_key(
        &self,
        page: &mut ExportPage,
        view: &dyn View,
        records: &mut SteppingCursor<'_>,
        key: &Key,
        resume_ts: Option<Ts>,
    ) -> Result<Option<Ts>> {
        records.seek(&key.with_ts(resume_ts.unwrap_or(self.rules.ts)))?;
        let mut is_first = true;
        while let Some((commit_ts, record)) = seek_change(records, key)? {
            // A version is identified by its key and timestamp, so the checksums need no values.
            let is_put = record.kind == RecordKind::Put;
            let checksum = || pair_checksum(key.as_bytes(), &commit_ts.get().to_le_bytes());
            if is_first && is_put && resume_ts.is_none() {
                page.sum += checksum();
            }

            let Some(since_ts) = self.since_ts else {
                // A full export needs only the visible version.
                if is_put {
                    add_version(page, view, key, commit_ts, record)?;
                }
                break;
            };
            if commit_ts <= since_ts {
                // This is the version that the earlier export should have seen.
                if is_put {
                    page.sum_since += checksum();
                }
                break;
            }

            // A busy key can have more history than any page may hold.
            if !is_first && page.is_full() {
                return Ok(Some(commit_ts));
            }
            add_version(page, view, key, commit_ts, record)?;
            is_first = false;
            records.step_forward()?;
        }
        Ok(None)
    }

    /// Returns up to [`LOCKS_MAX`] locks, in memory or stored, that block reading `range`.
    fn blocking_locks(&self, view: &dyn View, range: &KeyRange) -> Result<Vec<(Key, Lock)>> {
        let mut blocking = Vec::new();
        for (key, lock) in &self.memory_locks {
            if range.contains(key.as_bytes())
                && self.rules.check_lock(key, lock)? != LockCheck::Ignore
            {
                blocking.push((key.clone(), Lock::clone(lock)));
            }
        }

        let mut cursor = view.cursor(ColumnFamily::Lock, range)?;
        let mut is_valid = cursor.seek_to_first()?;
        while is_valid && blocking.len() < LOCKS_MAX {
            let key = Key::from_encoded(cursor.key());
            let lock = Lock::decode(cursor.value())?;
            if self.rules.check_lock(&key, &lock)? != LockCheck::Ignore {
                blocking.push((key, lock));
            }
            is_valid = cursor.next()?;
        }

        blocking.truncate(LOCKS_MAX);
        Ok(blocking)
    }
}

/// Adds a put or delete to `page`, and loads its value if that is not stored in the record.
fn add_version(
    page: &mut ExportPage,
    view: &dyn View,
    key: &Key,
    commit_ts: Ts,
    record: WriteRecord,
) -> Result<()> {
    let is_delete = record.kind == RecordKind::Delete;
    let value = match record.short_value {
        Some(value) => value,
        None if is_delete => Bytes::new(),
        None => load_long_value(view, key, record.start_ts)?,
    };

    let key = key.user_key()?;
    page.count_read(key.len() + value.len());
    page.records.push(backuppb::Record {
        key,
        value,
        commit_ts: commit_ts.get(),
        is_delete,
        expires_at: 0,
    });
    Ok(())
}
