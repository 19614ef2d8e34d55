//! The checks of transactional [watches](super).
//!
//! **Invariant.** Between two checkpoints come exactly the commits between their timestamps, except in reloaded ranges.
//! Unless the watch is a bulk one, they come once, whole and in order.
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

type Versions = BTreeMap<Ts, Option<Bytes>>;

/// The events between two checkpoints of a consumer, and its mirror after them.
pub(super) struct CheckpointInterval {
    client: usize,
    after: Ts,
    until: Ts,
    /// Has every watched key.
    versions: BTreeMap<Bytes, Versions>,
    reloaded: BTreeSet<Bytes>,
    mirror: Mirror,
}

/// Returns the place of an event in an ordered watch.
fn sort_key(event: &Event) -> (Ts, u8) {
    match event {
        Event::Commit { ts, .. } => (*ts, 0),
        Event::DeleteRange { ts, .. } | Event::Reload { ts, .. } => (*ts, 1),
        Event::Checkpoint(ts) => (*ts, 2),
    }
}

impl Consumer {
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
            Event::DeleteRange { ts, .. } => self.check_cause(event, shared, |it| it == *ts)?,
        }
        self.pending.push(event.clone());
        Ok(())
    }

    fn check_order(&self, event: &Event) -> CheckResult {
        let checkpoint = (!self.awaits_snapshot).then_some(Event::Checkpoint(self.checkpoint));
        let last = self.pending.last().or(checkpoint.as_ref());
        let is_in_order = match event {
            Event::Commit { changes, .. } => {
                let is_sorted = changes.is_sorted_by(|one, next| one.key < next.key);
                is_sorted && !changes.is_empty() && last.map(sort_key) < Some(sort_key(event))
            }
            _ => last.map(sort_key) <= Some(sort_key(event)),
        };
        require(is_in_order, || format!("it is out of order after {last:?}"))
    }

    /// Checks that each key of an event is in a range deletion whose timestamp `fits`.
    fn check_cause(
        &self,
        event: &Event,
        shared: &SharedState,
        fits: impl Fn(Ts) -> bool,
    ) -> CheckResult {
        let deletions = shared.deletions.borrow();
        let watches = shared.watches.borrow();
        self.changes_of(event)?.iter().try_for_each(|(key, _)| {
            let mut all = deletions.announced.iter().chain(&watches.listed_deletions);
            let has_cause =
                all.any(|it| fits(it.ts.into()) && it.bounds().contains(&encode_bytes(key)));
            require(has_cause, || format!("no range deletion has {key:?}"))
        })
    }

    fn apply_up_to(&mut self, until: Ts) -> Result<CheckpointInterval, String> {
        let mut due: Vec<_> =
            self.pending.extract_if(.., |it| sort_key(it).0 <= until).into_iter().collect();
        due.sort_by_key(sort_key);
        let mut versions: BTreeMap<_, _> =
            self.keys.iter().map(|it| (it.clone(), Versions::new())).collect();
        let mut reloaded = BTreeSet::new();
        for event in due {
            for (key, value) in self.changes_of(&event)? {
                match event {
                    Event::Commit { ts, .. } => {
                        let other =
                            versions.entry(key.clone()).or_default().insert(ts, value.clone());
                        require(other.is_none_or(|it| it == value), || {
                            format!("{event:?} differs")
                        })?;
                    }
                    Event::Reload { .. } => drop(reloaded.insert(key.clone())),
                    _ => {}
                }
                self.mirror.insert(key, value);
            }
        }
        let client = self.number;
        let after = self.checkpoint;
        let mirror = self.mirror.clone();
        Ok(CheckpointInterval { client, after, until, versions, reloaded, mirror })
    }
}

/// Compares all intervals with the commits that stores have applied, and with the values that clients have written.
pub(in crate::transactions) fn check(
    shared: &SharedState,
    records: &TxnInvariants,
) -> Result<(), InvariantViolation> {
    let history = shared.history.borrow();
    let value = |key: &Bytes, start_ts| match history.iter().find(|it| it.start_ts == start_ts) {
        Some(txn) => txn.writes.iter().find(|it| it.key == key).and_then(|it| it.value.clone()),
        None => Some(deletions::value(start_ts)),
    };
    let mut committed: BTreeMap<Bytes, Versions> = BTreeMap::new();
    for interval in &shared.watches.borrow().intervals {
        let CheckpointInterval { client, after, until, .. } = *interval;
        for (key, delivered) in &interval.versions {
            let all = committed.entry(key.clone()).or_insert_with(|| {
                let changes = records.changes_of(&Key::from_user_key(key));
                changes.into_iter().map(|(ts, start_ts)| (ts, value(key, start_ts))).collect()
            });
            let due: Vec<_> = all.range(after.next()..until.next()).into_iter().collect();
            let is_whole = delivered.len() == due.len() || interval.reloaded.contains(key);
            ensure(
                is_whole && delivered.iter().all(|it| due.contains(&it)),
                CHECKPOINT_IS_TRUE,
                || {
                    format!(
                        "t{client} has {key:?} from {after} to {until} as {delivered:?}, not {due:?}"
                    )
                },
            )?;
            let Some(found) = interval.mirror.get(key).cloned() else { continue };
            if deletions::KEYS.iter().any(|it| key == it) {
                let read = Read { key: key.clone(), read_ts: until, found };
                shared.deletions.borrow().check_read(&read, records, MIRROR_IS_TRUE)?;
                continue;
            }
            let newest = all.range(..=until).next_back().and_then(|(_, value)| value.clone());
            ensure(found == newest, MIRROR_IS_TRUE, || {
                format!("t{client} has {key:?} at {until} as {found:?}, not {newest:?}")
            })?;
        }
    }
    Ok(())
}
