//! Turns the changes of many regions into one stream: commits and range deletions wait here, by timestamp, until all
//! [spans](super::spans) are resolved up to them.
//!
//! A range deletion removes history, so a scan may have missed commits, and the deletion itself. The watch therefore
//! *verifies* every scan: it fetches the scheduler's records of deletions before it delivers anything more.
//!
//! | the deletion | becomes |
//! | --- | --- |
//! | was read from the log, like all commits before it | a `DeleteRange` |
//! | is only on record: it was skipped, has bypassed raft, or has failed | a `Reload` at its timestamp |
//! | overlaps a scan | a `Reload` at its timestamp, with no checkpoint before it |
//!
//! Commits that do not fit into memory are read again later. A transaction that never fits, and a backlog that needs
//! too many such scans, become a `Reload` too.
//!
//! **Invariant.** Delivery never moves backwards, and never passes a commit that is buffered or was dropped for lack of
//! memory. No part of a dropped transaction stays in the buffer. Asserted in `assert_invariants`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use skerry_proto::region::{KeyBounds, compare_ends};
use skerry_proto::types::Ts;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, Cursor, DeletionsResponse};

use super::subject::WatchSubject;
use super::{Change, Event, WatchOptions};
use crate::error::{Error, Result};
use crate::planted::planted_bug;

/// The memory of a waiting change, besides its key and value.
pub(super) const CHANGE_BYTES: usize = 128;

/// Buffers the changes of all spans, and turns them into events in timestamp order.
pub(super) struct EventSorter {
    subject: Arc<WatchSubject>,
    /// The timestamp of the watch's snapshot, or after which its commits begin.
    pub(super) start_ts: Ts,
    /// The events that are ready for the consumer, each with the timestamp from which a watch can resume after it, if
    /// any.
    pub(super) events: VecDeque<(Event, Option<Ts>)>,
    /// All changes up to this timestamp have become events, except for the range in `reload`.
    pub(super) delivered_ts: Ts,
    /// The range that still has to be reloaded at `delivered_ts`. Nothing newer is delivered until that is done.
    pub(super) reload: Option<Cursor>,
    /// The timestamp of the last checkpoint event, or 0 before the first.
    pub(super) checkpoint: Ts,
    /// Set when a range deletion causes its range to be read again, which postpones the next checkpoint.
    pub(super) has_reread: bool,
    /// The buffered values, by commit timestamp and key. A change that is read twice is stored once.
    commits: BTreeMap<(Ts, Vec<u8>), Option<Vec<u8>>>,
    /// The estimated memory of `commits`.
    pub(super) bytes: usize,
    /// The commits above this timestamp were dropped for lack of memory. It is `Ts::MAX` if none were.
    pub(super) buffered_ts_max: Ts,
    /// How many times the range was scanned for dropped commits since the watch last caught up.
    rescans: usize,
    /// The commits up to here are not needed, because the whole range is reloaded at this timestamp. It is 0 if no
    /// commits were skipped.
    pub(super) skipped_ts: Ts,
    /// The range deletions and planned reloads that wait for delivery, by timestamp.
    deletions: BTreeMap<Ts, Deletion>,
    /// All deletions that affect the changes up to here are known. It is 0 while nothing is verified.
    verified_ts: Ts,
    /// The ranges that were scanned since the last verification began. A verification is due if this is set, even if it
    /// is empty.
    unverified: Option<Vec<Cursor>>,
    verifying: Option<Verification>,
}

/// A query for range deletions that is in flight.
#[derive(Default)]
struct Verification {
    /// The ranges that were scanned before the query was sent.
    scanned: Vec<Cursor>,
    /// The timestamp up to which the response will verify the changes.
    ts: Ts,
}

/// A range whose content is replaced at one timestamp: by a range deletion, or by a planned reload.
struct Deletion {
    range: Cursor,
    /// Whether the log has shown that exactly this range was deleted.
    is_logged: bool,
    /// Whether earlier changes may be missing.
    is_lossy: bool,
    /// Whether this replaces the commit at its timestamp. The range must then grow to include all keys of that commit.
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

    /// Accepts a change from a log or a scan. Changes may arrive in any order, and more than once.
    pub(super) fn add(&mut self, change: watchpb::Change) {
        let ts = Ts::from(change.ts);
        let options = &self.subject.options;
        if change.kind() == Kind::DeleteRange {
            self.add_logged_deletion(ts, KeyBounds::new(&change.key, &change.value));
            return;
        }

        if ts <= self.delivered_ts && !options.is_raw() {
            // Only a client that breaks the protocol can commit at a delivered timestamp. That must not end the watches
            // of others, so the key is reloaded.
            if ts > self.start_ts && !change.may_repeat {
                self.plan_reload(
                    self.delivered_ts.next(),
                    self.subject.wire_key_range(&change.key).bounds(),
                );
            }
            return;
        }

        if self.deletions.get(&ts).is_some_and(|deletion| deletion.replaces_commit) {
            planted_bug!(LargeCommitPartlyReloaded, return);
            self.upsert_deletion(ts, self.subject.wire_key_range(&change.key).bounds());
            return;
        }

        let change = self.subject.to_user_change(change);
        if options.is_raw() || options.is_bulk {
            self.push(ts, change, None);
        } else if self.skipped_ts < ts && ts <= self.buffered_ts_max {
            let bytes_without_value = change_bytes(&change.key, &None);
            self.bytes += change_bytes(&change.key, &change.value);
            match self.commits.insert((ts, change.key), change.value) {
                Some(old_value) => {
                    self.bytes -= bytes_without_value + old_value.map_or(0, |value| value.len())
                }
                None => self.enforce_memory_limit(),
            }
        }
    }

    /// Queues a change for the consumer. Consecutive changes with the same timestamp form one event.
    fn push(&mut self, ts: Ts, change: Change, resume_ts: Option<Ts>) {
        match self.events.back_mut() {
            Some((Event::Commit { ts: last_ts, changes }, _)) if *last_ts == ts => {
                changes.push(change)
            }
            _ => self.events.push_back((Event::Commit { ts, changes: vec![change] }, resume_ts)),
        }
    }

    /// Drops the newer commits if the buffer is full, and also the oldest one if it is too large by itself.
    fn enforce_memory_limit(&mut self) {
        let WatchOptions { buffer_bytes_max, commit_bytes_max, .. } = self.subject.options;
        if self.bytes > buffer_bytes_max {
            // Dropping half leaves space for the older commits that are still to arrive.
            self.drop_newest(buffer_bytes_max / 2);
        }
        if self.bytes > buffer_bytes_max.max(commit_bytes_max) {
            self.replace_commit_with_reload();
        }
    }

    /// Frees about half of the memory of the waiting commits. Returns `false` if there are none.
    pub(super) fn shrink(&mut self) -> bool {
        let bytes_before = self.bytes;
        self.drop_newest(bytes_before / 2);
        if self.bytes == bytes_before {
            self.replace_commit_with_reload();
        }
        self.bytes < bytes_before
    }

    /// Drops the only waiting transaction, and plans a reload of its keys at its timestamp.
    fn replace_commit_with_reload(&mut self) {
        let commits = std::mem::take(&mut self.commits);
        self.bytes = 0;
        let (Some((ts, first_key)), Some((last_ts, last_key))) =
            (commits.keys().next(), commits.keys().next_back())
        else {
            return;
        };
        assert_eq!(ts, last_ts, "newer transactions must be dropped first");

        for key in [first_key, last_key] {
            let range = self.subject.user_key_range(key);
            self.upsert_deletion(*ts, range.bounds()).replaces_commit = true;
        }
    }

    /// Drops the newest transactions, each as a whole, until at most `bytes_max` are left. The oldest always stays, so
    /// that the watch makes progress.
    fn drop_newest(&mut self, bytes_max: usize) {
        let Some(&(oldest_ts, _)) = self.commits.keys().next() else { return };
        while let Some(entry) = self.commits.last_entry() {
            let &(ts, _) = entry.key();
            let is_partly_dropped = ts > self.buffered_ts_max;
            if ts == oldest_ts || (self.bytes <= bytes_max && !is_partly_dropped) {
                break;
            }

            let ((_, key), value) = entry.remove_entry();
            self.bytes -= change_bytes(&key, &value);
            self.buffered_ts_max = ts.previous();
        }
    }

    /// Accepts a range deletion that was read from a raft log.
    fn add_logged_deletion(&mut self, ts: Ts, range: KeyBounds<'_>) {
        if self.subject.options.is_raw() {
            self.push_range(range, |start, end| Event::DeleteRange { ts, start, end });
        } else if ts == Ts::ZERO {
            // The log entry has no timestamp, so only the scheduler's record can order the deletion.
            self.mark_unverified(None);
        } else if ts > self.delivered_ts {
            let deletion = self.upsert_deletion(ts, range);
            deletion.is_logged = deletion.range.bounds() == range;
        }
    }

    /// Plans a reload of `range` at `ts`, and suppresses checkpoints until then.
    pub(super) fn plan_reload(&mut self, ts: Ts, range: KeyBounds<'_>) {
        self.upsert_deletion(ts, range).is_lossy = true;
    }

    /// Returns the deletion at `ts`, after creating it or widening it to include `range`.
    fn upsert_deletion(&mut self, ts: Ts, range: KeyBounds<'_>) -> &mut Deletion {
        let deletion = self.deletions.entry(ts).or_insert_with(|| Deletion {
            range: Cursor::new(range, None),
            is_logged: false,
            is_lossy: false,
            replaces_commit: false,
        });

        let bounds = deletion.range.bounds();
        if !bounds.encloses(&range) {
            let start = bounds.start.min(range.start);
            let end =
                std::cmp::max_by(bounds.end, range.end, |one, other| compare_ends(one, other));
            deletion.range = Cursor::new(KeyBounds::new(start, end), None);
            // The wider range may include keys that were not deleted.
            deletion.is_logged = false;
        }
        deletion
    }

    /// Queues an event that says that `range` has exactly these pairs.
    pub(super) fn push_reload(
        &mut self,
        ts: Ts,
        range: KeyBounds<'_>,
        pairs: Vec<watchpb::Change>,
    ) {
        let pairs = pairs.into_iter().map(|pair| self.subject.to_user_change(pair)).collect();
        self.push_range(range, |start, end| Event::Reload { ts, start, end, pairs });
    }

    /// Queues the event that `event` builds from the user keys of `range`, unless no key can lie in that range.
    fn push_range(&mut self, range: KeyBounds<'_>, event: impl FnOnce(Vec<u8>, Vec<u8>) -> Event) {
        if let Some((start, end)) = self.subject.user_range(range) {
            self.events.push_back((event(start, end), None));
        }
    }

    /// Delivers the next page of `reload`.
    pub(super) fn on_reload_page(&mut self, page: Cursor, pairs: Vec<watchpb::Change>) {
        self.push_reload(self.delivered_ts, page.bounds(), pairs);
        if let Some(remaining) = self.reload.take()
            && remaining.end != page.end
        {
            self.reload = Some(Cursor { start: page.end.clone(), ..remaining });
        }

        // Unlike other scans, a reload reads at a timestamp that was verified already. A newer deletion may have
        // removed its versions, so earlier verifications no longer count.
        self.reset_verified_ts(Ts::ZERO);
        self.mark_unverified(Some(page));
    }

    /// Sets `verified_ts`, and keeps the verification in flight from raising it again.
    fn reset_verified_ts(&mut self, ts: Ts) {
        self.verified_ts = ts;
        if let Some(verification) = &mut self.verifying {
            verification.ts = verification.ts.min(ts);
        }
    }

    /// Records that a range deletion may have been missed. If a scan is the cause, `scanned` is its range.
    pub(super) fn mark_unverified(&mut self, scanned: Option<Cursor>) {
        self.unverified.get_or_insert_default().extend(scanned);
    }

    /// Returns whether a query for range deletions should be sent now.
    pub(super) fn needs_verification(&self) -> bool {
        self.unverified.is_some() && self.verifying.is_none()
    }

    /// Records that a query for range deletions is being sent while the spans are resolved up to `frontier`.
    pub(super) fn begin_verifying(&mut self, frontier: Ts) {
        assert!(self.verifying.is_none(), "only one verification may be in flight");
        let ts = frontier.min(self.buffered_ts_max);
        self.verifying = self.unverified.take().map(|scanned| Verification { scanned, ts });
    }

    /// Applies the response to the query for range deletions. `None` means that the query failed and is due again.
    /// Fails if garbage collection has passed the delivered timestamp.
    pub(super) fn end_verifying(&mut self, response: Option<DeletionsResponse>) -> Result<()> {
        let Verification { scanned, ts } = self.verifying.take().unwrap_or_default();
        let Some(DeletionsResponse { deletions, safe_point, .. }) = response else {
            self.unverified.get_or_insert_default().extend(scanned);
            return Ok(());
        };

        let delivered_ts = self.delivered_ts;
        planted_bug!(SafePointCheckedOnce if self.checkpoint > Ts::ZERO, let safe_point = 0);
        if safe_point > delivered_ts.get() && !self.subject.options.is_raw() {
            let message = format!(
                "the changes after {delivered_ts} are gone: garbage collection has reached {safe_point}; begin again \
                 with a snapshot, and give the watch a name to keep its history"
            );
            return Err(Error::TooOld(message.into()));
        }

        for deletion in &deletions {
            if deletion.ts <= delivered_ts.get() || deletion.bounds().is_empty() {
                continue;
            }

            // The deletion may have removed versions before a scan could read them.
            let is_lossy = scanned.iter().any(|range| range.bounds().overlaps(&deletion.bounds()));
            planted_bug!(SkippedDeletionOverlooked if !is_lossy, continue);
            planted_bug!(LossOfHistoryOverlooked, let is_lossy = false);
            self.upsert_deletion(deletion.ts.into(), deletion.bounds()).is_lossy |= is_lossy;
        }

        self.verified_ts = self.verified_ts.max(ts);
        Ok(())
    }

    /// Returns the timestamp of the newest waiting change below `limit`.
    pub(super) fn newest_pending_ts(&self, limit: Ts) -> Option<Ts> {
        let commit_ts =
            self.commits.range(..(limit, Vec::new())).next_back().map(|((ts, _), _)| *ts);
        let deletion_ts = self.deletions.range(..limit).next_back().map(|(ts, _)| *ts);
        // Dropped commits are read again only once the frontier reaches `buffered_ts_max`.
        let rescan_ts = (self.buffered_ts_max < limit).then_some(self.buffered_ts_max);
        commit_ts.max(deletion_ts).max(rescan_ts)
    }

    /// Counts a scan for dropped commits. After too many scans, replaces the commits up to `resolved` with a reload.
    fn count_rescan(&mut self, resolved: Ts) {
        self.rescans += 1;
        if self.rescans > self.subject.options.rescans_max && resolved > self.delivered_ts {
            self.rescans = 0;
            self.skipped_ts = resolved;
            planted_bug!(SkippedBacklogNotReloaded, return);
            self.plan_reload(resolved, self.subject.range.clone().bounds());
        }
    }

    /// Delivers the changes up to `resolved`. Returns the ranges that must be read anew.
    pub(super) fn advance(&mut self, resolved: Ts) -> Vec<Cursor> {
        self.assert_invariants();

        // Delivery must stop before dropped commits, and before changes that an unknown deletion may affect.
        let frontier = resolved.min(self.buffered_ts_max);
        if self.unverified.is_none() && self.verifying.is_none() {
            self.verified_ts = frontier;
        }
        let limit = frontier.min(self.verified_ts);

        // Each iteration delivers the commits up to the next deletion, and then that deletion.
        let mut rewound = Vec::new();
        while self.reload.is_none() && limit >= self.delivered_ts {
            let deletion_ts = self.deletions.keys().next().copied().filter(|ts| *ts <= limit);
            // Commits before a lossy deletion may be missing, so they get no checkpoint and no resume token.
            let is_exact = !self.deletions.values().any(|deletion| deletion.is_lossy);
            self.delivered_ts = deletion_ts.unwrap_or(limit);
            self.deliver_commits(is_exact, deletion_ts);
            if deletion_ts.is_some() {
                self.deliver_oldest_deletion(&mut rewound);
                continue;
            }

            if is_exact && rewound.is_empty() && limit > self.checkpoint {
                self.push_checkpoint();
            }

            // All commits that fit into the buffer are delivered, so the dropped ones can be read again.
            if limit == self.buffered_ts_max {
                assert!(self.commits.is_empty(), "the buffer must be drained before a rescan");
                self.buffered_ts_max = Ts::MAX;
                self.reset_verified_ts(limit);
                planted_bug!(DroppedCommitsNotReread, break);
                rewound.push(self.subject.range.clone());
                self.count_rescan(resolved);
            }
            break;
        }

        self.assert_invariants();
        rewound
    }

    /// Turns the buffered commits up to `delivered_ts` into events. They get resume tokens only if `is_exact`.
    fn deliver_commits(&mut self, is_exact: bool, deletion_ts: Option<Ts>) {
        while let Some(entry) = self.commits.first_entry() {
            let &(ts, _) = entry.key();
            if ts > self.delivered_ts {
                break;
            }

            let ((_, key), value) = entry.remove_entry();
            self.bytes -= change_bytes(&key, &value);
            // A watch that resumed after `ts` would miss a deletion with the same timestamp.
            let can_resume = is_exact && Some(ts) != deletion_ts;
            self.push(ts, Change { key, value, expires_at: None }, can_resume.then_some(ts));
        }
    }

    /// Turns the oldest deletion into an event or a reload. A raw range is added to `rewound` instead, to be scanned
    /// again.
    fn deliver_oldest_deletion(&mut self, rewound: &mut Vec<Cursor>) {
        let (ts, deletion) = self.deletions.pop_first().expect("a deletion is due");
        let Deletion { range, is_logged, is_lossy, .. } = deletion;
        self.has_reread |= !is_logged;

        if self.subject.options.is_raw() {
            rewound.push(range);
        } else if !is_logged {
            self.reload = Some(range);
        } else if is_lossy {
            // The log shows that the range is empty, so this reload needs no read.
            self.push_reload(ts, range.bounds(), Vec::new());
        } else {
            self.push_range(range.bounds(), |start, end| Event::DeleteRange { ts, start, end });
        }
    }

    /// Queues a checkpoint at `delivered_ts`.
    fn push_checkpoint(&mut self) {
        self.checkpoint = self.delivered_ts;
        self.events.push_back((Event::Checkpoint(self.checkpoint), Some(self.checkpoint)));

        let has_caught_up = self.buffered_ts_max == Ts::MAX;
        if has_caught_up {
            self.rescans = 0;
        }
    }

    /// Asserts the conditions that hold between any two calls, whatever the stores have sent.
    fn assert_invariants(&self) {
        assert!(self.start_ts <= self.delivered_ts, "delivery is behind the start of the watch");
        assert!(self.checkpoint <= self.delivered_ts, "a checkpoint is ahead of delivery");
        assert!(self.delivered_ts <= self.buffered_ts_max, "delivery has passed a dropped commit");
        assert_eq!(self.bytes == 0, self.commits.is_empty(), "the buffer size is miscounted");

        if let Some((oldest_ts, _)) = self.commits.keys().next() {
            assert!(*oldest_ts > self.delivered_ts, "delivery has passed a buffered commit");
        }
        if let Some((newest_ts, _)) = self.commits.keys().next_back() {
            assert!(*newest_ts <= self.buffered_ts_max, "part of a dropped commit is buffered");
        }
        // The reload for a snapshot is planned exactly at the start timestamp.
        if let Some(oldest_ts) = self.deletions.keys().next() {
            assert!(*oldest_ts >= self.delivered_ts, "delivery has passed a pending deletion");
        }
    }
}

/// Estimates the memory of a buffered change.
fn change_bytes(key: &[u8], value: &Option<Vec<u8>>) -> usize {
    CHANGE_BYTES + key.len() + value.as_ref().map_or(0, Vec::len)
}
