//! The checks of transactional [watches](super).
//!
//! **Invariant.** Between two checkpoints, a watch delivers exactly the commits between their timestamps, except in
//! reloaded ranges. Unless it is a bulk watch, it delivers each commit once, whole and in order.
//!
//! **Invariant.** A range is reloaded only for a snapshot, after a range deletion, or beyond the limits of the watch.
//!
//! **Invariant.** At a checkpoint, the mirror has the newest commit of each key, unless a range deletion followed it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_client::Event;
use skerry_proto::codec::encode_bytes;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;

use super::consumers::{CheckResult, Consumer, require};
use super::{Mirror, deletions};
use crate::checker::isolation::Read;
use crate::invariants::records::TxnInvariants;
use crate::invariants::{CHECKPOINT_IS_TRUE, InvariantViolation, MIRROR_IS_TRUE, ensure};
use crate::transactions::client::SharedState;

/// The values of one key by commit timestamp. `None` is a deletion.
type Versions = BTreeMap<Ts, Option<Bytes>>;

/// The events between two checkpoints of a consumer, and its mirror after them.
pub(super) struct CheckpointInterval {
    client: usize,
    /// The previous checkpoint, which is not part of the interval.
    after: Ts,
    /// The checkpoint that ends the interval, inclusive.
    until: Ts,
    /// The delivered commits, with an entry for every watched key.
    versions: BTreeMap<Bytes, Versions>,
    /// The keys that were reloaded, and so may lack some commits.
    reloaded: BTreeSet<Bytes>,
    mirror: Mirror,
}

/// Returns the position of an event in an ordered watch: its timestamp, and its rank among events at that timestamp.
fn sort_key(event: &Event) -> (Ts, u8) {
    match event {
        Event::Commit { ts, .. } => (*ts, 0),
        Event::DeleteRange { ts, .. } | Event::Reload { ts, .. } => (*ts, 1),
        Event::Checkpoint(ts) => (*ts, 2),
    }
}

impl Consumer {
    /// Checks an event of a transactional watch. Changes are buffered until a checkpoint covers them.
    pub(super) fn handle_txn_event(&mut self, event: &Event, shared: &SharedState) -> CheckResult {
        if !self.is_bulk {
            self.check_order(event)?;
        }

        match event {
            Event::Checkpoint(ts) => {
                let interval = self.apply_up_to(*ts)?;
                shared.watches.borrow_mut().intervals.push(interval);
                return Ok(());
            }
            Event::Commit { .. } => {}
            Event::Reload { .. } if self.awaits_snapshot || self.may_skip_commits() => {}
            Event::Reload { .. } => self.check_cause(event, shared, |ts| ts > self.checkpoint)?,
            Event::DeleteRange { ts, .. } => {
                self.check_cause(event, shared, |deletion_ts| deletion_ts == *ts)?
            }
        }
        self.pending.push(event.clone());
        Ok(())
    }

    /// Checks that an event may follow the previous one in an ordered watch.
    fn check_order(&self, event: &Event) -> CheckResult {
        let checkpoint = (!self.awaits_snapshot).then_some(Event::Checkpoint(self.checkpoint));
        let previous = self.pending.last().or(checkpoint.as_ref());
        let is_in_order = match event {
            Event::Commit { changes, .. } => {
                let is_sorted = changes.is_sorted_by(|change, next| change.key < next.key);
                is_sorted && !changes.is_empty() && previous.map(sort_key) < Some(sort_key(event))
            }
            _ => previous.map(sort_key) <= Some(sort_key(event)),
        };
        require(is_in_order, || format!("it is out of order after {previous:?}"))
    }

    /// Checks that each key of an event is in a range deletion whose timestamp satisfies `matches_ts`.
    fn check_cause(
        &self,
        event: &Event,
        shared: &SharedState,
        matches_ts: impl Fn(Ts) -> bool,
    ) -> CheckResult {
        let deletions = shared.deletions.borrow();
        let watches = shared.watches.borrow();
        for (key, _) in self.changes_of(event)? {
            let has_cause =
                deletions.announced.iter().chain(&watches.listed_deletions).any(|deletion| {
                    matches_ts(deletion.ts.into())
                        && deletion.bounds().contains(&encode_bytes(&key))
                });
            require(has_cause, || format!("no range deletion covers {key:?}"))?;
        }
        Ok(())
    }

    /// Applies the pending events up to a checkpoint to the mirror, and returns them for the final check.
    fn apply_up_to(&mut self, until: Ts) -> Result<CheckpointInterval, String> {
        let is_covered = |event: &mut Event| {
            let (ts, _) = sort_key(event);
            ts <= until
        };
        let mut events: Vec<_> = self.pending.extract_if(.., is_covered).collect();
        // A bulk watch delivers its events in any order.
        events.sort_by_key(sort_key);

        let mut versions: BTreeMap<_, _> =
            self.keys.iter().map(|key| (key.clone(), Versions::new())).collect();
        let mut reloaded = BTreeSet::new();
        for event in events {
            for (key, value) in self.changes_of(&event)? {
                match event {
                    Event::Commit { ts, .. } => {
                        let duplicate =
                            versions.entry(key.clone()).or_default().insert(ts, value.clone());
                        require(duplicate.is_none_or(|duplicate| duplicate == value), || {
                            format!("{event:?} differs from an earlier delivery of the same commit")
                        })?;
                    }
                    Event::Reload { .. } => {
                        reloaded.insert(key.clone());
                    }
                    _ => {}
                }
                self.mirror.insert(key, value);
            }
        }

        Ok(CheckpointInterval {
            client: self.number,
            after: self.checkpoint,
            until,
            versions,
            reloaded,
            mirror: self.mirror.clone(),
        })
    }
}

/// Compares all intervals with the commits that stores have applied, and with the values that clients have written.
pub(in crate::transactions) fn check(
    shared: &SharedState,
    records: &TxnInvariants,
) -> Result<(), InvariantViolation> {
    let history = shared.history.borrow();
    let written_value = |key: &Bytes, start_ts: Ts| {
        // The writers in `deletions` and `locks` keep no history, but their values follow from their timestamps.
        let Some(txn) = history.iter().find(|txn| txn.start_ts == start_ts) else {
            return Some(deletions::value(start_ts));
        };
        txn.writes.iter().find(|write| write.key == key).and_then(|write| write.value.clone())
    };

    let mut committed: BTreeMap<Bytes, Versions> = BTreeMap::new();
    for interval in &shared.watches.borrow().intervals {
        let CheckpointInterval { client, after, until, .. } = *interval;
        for (key, delivered) in &interval.versions {
            let versions = committed.entry(key.clone()).or_insert_with(|| {
                let changes = records.changes_of(&Key::from_user_key(key));
                changes
                    .into_iter()
                    .map(|(ts, start_ts)| (ts, written_value(key, start_ts)))
                    .collect()
            });

            let expected: Vec<_> = versions.range(after.next()..until.next()).collect();
            let is_complete = delivered.len() == expected.len() || interval.reloaded.contains(key);
            let are_all_committed = delivered.iter().all(|version| expected.contains(&version));
            ensure(is_complete && are_all_committed, CHECKPOINT_IS_TRUE, || {
                format!(
                    "t{client} got {delivered:?} for {key:?} in ({after}, {until}], expected {expected:?}"
                )
            })?;

            let Some(found) = interval.mirror.get(key).cloned() else { continue };
            if deletions::KEYS.iter().any(|deletion_key| key == deletion_key) {
                let read = Read { key: key.clone(), read_ts: until, found, is_key_only: false };
                shared.deletions.borrow().check_read(&read, records, MIRROR_IS_TRUE)?;
                continue;
            }
            let newest = versions.range(..=until).next_back().and_then(|(_, value)| value.clone());
            ensure(found == newest, MIRROR_IS_TRUE, || {
                format!("t{client} has {key:?} at {until} as {found:?}, not {newest:?}")
            })?;
        }
    }
    Ok(())
}
