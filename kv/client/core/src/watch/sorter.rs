//! Turns the changes of many regions into one stream: commits and range deletions wait here, by timestamp, until all
//! spans are resolved up to them.
//!
//! A range deletion removes history, so a scan may have missed commits, and the deletion itself. After every scan the
//! scheduler is therefore asked for its records before anything more is delivered:
//!
//! | the deletion | becomes |
//! | --- | --- |
//! | was read from the log, like all commits before it | a `DeleteRange` |
//! | is only on record: it was skipped, has bypassed raft, or has failed | a `Reload` at its timestamp |
//! | overlaps a scan | the same, and there is no checkpoint before it |
//!
//! Commits that do not fit into memory are read again later. A transaction that never fits, and a backlog that needs
//! too many such scans, become a `Reload` too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::types::Ts;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, Cursor, DeletionsResponse};

use super::subject::WatchSubject;
use super::{Change, Event, WatchOptions};
use crate::error::{Error, Result};
use crate::planted::planted;

/// The memory of a waiting change, besides its key and value.
const CHANGE_BYTES: usize = 128;

pub(super) struct EventSorter {
    subject: Arc<WatchSubject>,
    pub(super) start_ts: Ts,
    /// Each with the timestamp from which a watch would go on after it, if there is one.
    pub(super) events: VecDeque<(Event, Option<Ts>)>,
    /// All changes up to here are among the events, but for the rest of `reload`.
    pub(super) delivered_ts: Ts,
    pub(super) reload: Option<Cursor>,
    pub(super) checkpoint: Ts,
    /// Set when a range deletion has its range read again, which puts off the next checkpoint.
    pub(super) has_reread: bool,
    /// Values by timestamp and key, which drops repetitions.
    commits: BTreeMap<(Ts, Vec<u8>), Option<Vec<u8>>>,
    pub(super) bytes: usize,
    /// The commits above this were dropped for lack of memory.
    pub(super) buffered_ts_max: Ts,
    /// How often the range was scanned for dropped commits since the watch last caught up.
    rescans: usize,
    /// The commits up to here are not needed, because the whole range is reloaded at this timestamp.
    pub(super) skipped_ts: Ts,
    deletions: BTreeMap<Ts, Deletion>,
    /// All deletions that affect the changes up to here are known.
    verified_ts: Ts,
    /// Set if the scheduler is to be asked: the ranges that were scanned.
    unverified: Option<Vec<Cursor>>,
    /// Set while it is being asked: the same, and what the response will verify.
    verifying: Option<(Vec<Cursor>, Ts)>,
}

struct Deletion {
    range: Cursor,
    /// Whether the log has shown that exactly this range was deleted.
    is_logged: bool,
    /// Whether earlier changes may be missing.
    is_lossy: bool,
    /// Whether it stands for the commit at its timestamp, and so must grow to include all keys of that.
    replaces_commit: bool,
}

impl EventSorter {
    pub(super) fn new(subject: Arc<WatchSubject>, start_ts: Ts) -> EventSorter {
        EventSorter {
            subject,
            start_ts,
            events: VecDeque::new(),
            delivered_ts: start_ts,
            reload: None,
            checkpoint: Ts::ZERO,
            has_reread: false,
            commits: BTreeMap::new(),
            bytes: 0,
            buffered_ts_max: Ts::MAX,
            rescans: 0,
            skipped_ts: Ts::ZERO,
            deletions: BTreeMap::new(),
            verified_ts: Ts::ZERO,
            unverified: Some(Vec::new()),
            verifying: None,
        }
    }

    pub(super) fn add(&mut self, change: watchpb::Change) {
        let ts = Ts::from(change.ts);
        let options = &self.subject.options;
        if change.kind() == Kind::DeleteRange {
            return self.add_logged_deletion(ts, KeyBounds::new(&change.key, &change.value));
        }
        if ts <= self.delivered_ts && !options.is_raw() {
            // Only a client that breaks the protocol can commit here. It must not end the watches of others.
            if ts > self.start_ts && !change.may_repeat {
                self.plan_reload(
                    self.delivered_ts.next(),
                    self.subject.wire_key_range(&change.key).bounds(),
                );
            }
            return;
        }
        if self.deletions.get(&ts).is_some_and(|deletion| deletion.replaces_commit) {
            planted!(LargeCommitPartlyReloaded, return);
            self.upsert_deletion(ts, self.subject.wire_key_range(&change.key).bounds());
            return;
        }
        let change = self.subject.to_user_change(change);
        if options.is_raw() || options.is_bulk {
            self.push(ts, change, None);
        } else if self.skipped_ts < ts && ts <= self.buffered_ts_max {
            let bytes = change_bytes(&change.key, &change.value);
            if self.commits.insert((ts, change.key), change.value).is_none() {
                self.bytes += bytes;
                self.enforce_memory_limit();
            }
        }
    }

    fn push(&mut self, ts: Ts, change: Change, resume: Option<Ts>) {
        match self.events.back_mut() {
            Some((Event::Commit { ts: last, changes }, _)) if *last == ts => changes.push(change),
            _ => self.events.push_back((Event::Commit { ts, changes: vec![change] }, resume)),
        }
    }

    fn enforce_memory_limit(&mut self) {
        let WatchOptions { buffer_bytes_max, commit_bytes_max, .. } = self.subject.options;
        if self.bytes > buffer_bytes_max {
            self.drop_newest(buffer_bytes_max / 2);
        }
        if self.bytes > buffer_bytes_max.max(commit_bytes_max) {
            self.replace_commit_with_reload();
        }
    }

    /// Frees some of the memory of the waiting commits. Returns `false` if there are none.
    pub(super) fn shrink(&mut self) -> bool {
        let before = self.bytes;
        self.drop_newest(before / 2);
        if self.bytes == before {
            self.replace_commit_with_reload();
        }
        self.bytes < before
    }

    /// Drops the only waiting transaction, and plans a reload of its keys at its timestamp.
    fn replace_commit_with_reload(&mut self) {
        let commits = std::mem::take(&mut self.commits);
        self.bytes = 0;
        let Some((first, last)) = commits.keys().next().zip(commits.keys().next_back()) else {
            return;
        };
        assert_eq!(first.0, last.0, "the newer transactions were dropped before");
        for (ts, key) in [first, last] {
            self.upsert_deletion(*ts, self.subject.user_key_range(key).bounds()).replaces_commit =
                true;
        }
    }

    /// Drops commits until `bytes_max` are left, but never a part of a transaction or the oldest one.
    fn drop_newest(&mut self, bytes_max: usize) {
        let Some(&(oldest, _)) = self.commits.keys().next() else { return };
        while let Some(last) = self.commits.last_entry()
            && last.key().0 > oldest
            && (self.bytes > bytes_max || last.key().0 > self.buffered_ts_max)
        {
            let ((ts, key), value) = last.remove_entry();
            self.bytes -= change_bytes(&key, &value);
            self.buffered_ts_max = ts.previous();
        }
    }

    fn add_logged_deletion(&mut self, ts: Ts, range: KeyBounds<'_>) {
        if self.subject.options.is_raw() {
            self.push_range(range, |start, end| Event::DeleteRange { ts, start, end });
        } else if ts == Ts::ZERO {
            self.mark_unverified(None);
        } else if ts > self.delivered_ts {
            let deletion = self.upsert_deletion(ts, range);
            deletion.is_logged = deletion.range.bounds() == range;
        }
    }

    pub(super) fn plan_reload(&mut self, ts: Ts, range: KeyBounds<'_>) {
        self.upsert_deletion(ts, range).is_lossy = true;
    }

    /// Returns the deletion at `ts`, widened to include `range`.
    fn upsert_deletion(&mut self, ts: Ts, range: KeyBounds<'_>) -> &mut Deletion {
        let new = || Deletion {
            range: Cursor::new(range, None),
            is_logged: false,
            is_lossy: false,
            replaces_commit: false,
        };
        let it = self.deletions.entry(ts).or_insert_with(new);
        let known = it.range.bounds();
        if !known.encloses(&range) {
            let end = std::cmp::max_by(known.end, range.end, |a, b| compare_ends(a, b));
            (it.range, it.is_logged) =
                (Cursor::new(KeyBounds::new(known.start.min(range.start), end), None), false);
        }
        it
    }

    pub(super) fn push_reload(
        &mut self,
        ts: Ts,
        range: KeyBounds<'_>,
        pairs: Vec<watchpb::Change>,
    ) {
        let pairs = pairs.into_iter().map(|pair| self.subject.to_user_change(pair)).collect();
        self.push_range(range, |start, end| Event::Reload { ts, start, end, pairs });
    }

    fn push_range(&mut self, range: KeyBounds<'_>, event: impl FnOnce(Vec<u8>, Vec<u8>) -> Event) {
        self.events
            .extend(self.subject.user_range(range).map(|(start, end)| (event(start, end), None)));
    }

    /// Delivers the next page of `reload`.
    pub(super) fn on_reload_page(&mut self, page: Cursor, pairs: Vec<watchpb::Change>) {
        self.push_reload(self.delivered_ts, page.bounds(), pairs);
        let rest = self.reload.take().filter(|rest| rest.end != page.end);
        self.reload = rest.map(|rest| Cursor { start: page.end.clone(), ..rest });
        // Unlike other scans, it reads at a timestamp that was verified already.
        self.verified_ts = Ts::ZERO;
        for (_, ts) in self.verifying.iter_mut() {
            *ts = Ts::ZERO;
        }
        self.mark_unverified(Some(page));
    }

    /// Notes that a deletion may have been missed, perhaps by a scan.
    pub(super) fn mark_unverified(&mut self, scanned: Option<Cursor>) {
        self.unverified.get_or_insert_default().extend(scanned);
    }

    /// Returns whether the scheduler is to be asked now.
    pub(super) fn needs_verification(&self) -> bool {
        self.unverified.is_some() && self.verifying.is_none()
    }

    pub(super) fn begin_verifying(&mut self, frontier: Ts) {
        self.verifying =
            self.unverified.take().map(|scanned| (scanned, frontier.min(self.buffered_ts_max)));
    }

    pub(super) fn end_verifying(&mut self, response: Option<DeletionsResponse>) -> Result<()> {
        let (scanned, ts) = self.verifying.take().unwrap_or_default();
        let Some(DeletionsResponse { deletions, safe_point, .. }) = response else {
            self.unverified.get_or_insert_default().extend(scanned);
            return Ok(());
        };
        let delivered = self.delivered_ts;
        planted!(SafePointCheckedOnce if self.checkpoint > Ts::ZERO, let safe_point = 0);
        if safe_point > delivered.get() && !self.subject.options.is_raw() {
            return Err(Error::TooOld(format!(
                "the changes after {delivered} are gone: garbage collection has reached {safe_point}; begin again \
                 with a snapshot, and give the watch a name to keep its history"
            ).into()));
        }
        for listed in
            deletions.iter().filter(|it| it.ts > delivered.get() && !it.bounds().is_empty())
        {
            let is_lossy = scanned.iter().any(|it| it.bounds().overlaps(&listed.bounds()));
            planted!(SkippedDeletionOverlooked if !is_lossy, continue);
            planted!(LossOfHistoryOverlooked, let is_lossy = false);
            self.upsert_deletion(listed.ts.into(), listed.bounds()).is_lossy |= is_lossy;
        }
        self.verified_ts = self.verified_ts.max(ts);
        Ok(())
    }

    /// Returns the timestamp of the newest waiting change below `limit`.
    pub(super) fn newest_pending_ts(&self, limit: Ts) -> Option<Ts> {
        let commit = self.commits.range(..(limit, Vec::new())).next_back().map(|((ts, _), _)| *ts);
        let deletion = self.deletions.range(..limit).next_back().map(|(ts, _)| *ts);
        commit.max(deletion).max(Some(self.buffered_ts_max).filter(|ceiling| *ceiling < limit))
    }

    /// Counts a scan for dropped commits. After too many, gives up the commits up to `resolved` for a reload.
    fn count_rescan(&mut self, resolved: Ts) {
        self.rescans += 1;
        if self.rescans > self.subject.options.rescans_max && resolved > self.delivered_ts {
            self.rescans = 0;
            self.skipped_ts = resolved;
            planted!(SkippedBacklogNotReloaded, return);
            self.plan_reload(resolved, self.subject.range.clone().bounds());
        }
    }

    /// Delivers the changes up to `resolved`. Returns the ranges that must be read anew.
    pub(super) fn advance(&mut self, resolved: Ts) -> Vec<Cursor> {
        let frontier = resolved.min(self.buffered_ts_max);
        if self.unverified.is_none() && self.verifying.is_none() {
            self.verified_ts = frontier;
        }
        let limit = frontier.min(self.verified_ts);
        let mut rewound = Vec::new();
        while self.reload.is_none() && limit >= self.delivered_ts {
            let deletion_ts = self.deletions.keys().next().copied().filter(|ts| *ts <= limit);
            let is_exact = !self.deletions.values().any(|deletion| deletion.is_lossy);
            self.delivered_ts = deletion_ts.unwrap_or(limit);
            while let Some(first) =
                self.commits.first_entry().filter(|it| it.key().0 <= self.delivered_ts)
            {
                let ((ts, key), value) = first.remove_entry();
                self.bytes -= change_bytes(&key, &value);
                let resume = (is_exact && Some(ts) != deletion_ts).then_some(ts);
                self.push(ts, Change { key, value, expires_at: None }, resume);
            }
            let Some((ts, deletion)) = deletion_ts.and_then(|_| self.deletions.pop_first()) else {
                if is_exact && rewound.is_empty() && limit > self.checkpoint {
                    self.checkpoint = limit;
                    self.events.push_back((Event::Checkpoint(limit), Some(limit)));
                    if self.buffered_ts_max == Ts::MAX {
                        self.rescans = 0;
                    }
                }
                if limit == self.buffered_ts_max {
                    (self.buffered_ts_max, self.verified_ts) = (Ts::MAX, limit);
                    for (_, ts) in self.verifying.iter_mut() {
                        *ts = limit.min(*ts);
                    }
                    planted!(DroppedCommitsNotReread, break);
                    rewound.push(self.subject.range.clone());
                    self.count_rescan(resolved);
                }
                break;
            };
            self.has_reread |= !deletion.is_logged;
            match deletion {
                Deletion { range, .. } if self.subject.options.is_raw() => rewound.push(range),
                Deletion { range, is_logged: false, .. } => self.reload = Some(range),
                Deletion { range, is_lossy: true, .. } => {
                    self.push_reload(ts, range.bounds(), Vec::new())
                }
                Deletion { range, .. } => self
                    .push_range(range.bounds(), |start, end| Event::DeleteRange { ts, start, end }),
            }
        }
        rewound
    }
}

fn change_bytes(key: &[u8], value: &Option<Vec<u8>>) -> usize {
    CHANGE_BYTES + key.len() + value.as_ref().map_or(0, Vec::len)
}
