//! Raw writes during [watches](super), and the checks of the events that they cause.
//!
//! One client sends each write once, after the previous one has ended. So a key has its acknowledged writes in the
//! order of their numbers. A write of unknown outcome may take effect at any later time.
//!
//! **Invariant.** Each delivered change of a key matches a distinct write that was not refused, and is not delivered
//! after a later write.
//!
//! **Invariant.** A checkpoint follows all writes that were acknowledged before its timestamp was issued, unless they
//! began before the watch or before a reload. In either case, the mirror has no value older than those writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skerry_client::Event;
use skerry_client_core::message::{Request, Response};
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::*;
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;

use super::consumers::{CheckResult, Consumer, require};
use super::{App, send_to_leader};

const KEYS: [&str; 9] = ["a/1", "a/2", "a/3", "g/1", "m/1", "m/2", "s/1", "z/1", "z/2"];

/// The percentages of writes that are batch puts and batch deletes. The rest are range deletions.
const PUT_PERCENT: u64 = 80;
const DELETE_PERCENT: u64 = 12;

/// Returns the raw keys. They are encoded like transactional keys, because a region may split at one.
pub(super) fn keys() -> Vec<Bytes> {
    KEYS.iter().map(|key| encode_bytes(key.as_bytes()).into()).collect()
}

/// A put or deletion of some raw keys. Its *number* is its index among all raw writes.
pub(super) struct Write {
    /// The affected keys. Empty if the store refused the write.
    keys: Vec<Bytes>,
    /// The value of a put, which contains the write's number, or `None` for a deletion.
    value: Option<Bytes>,
    /// The newest timestamp that had been issued when the write was acknowledged.
    acknowledged: Option<Ts>,
}

/// The writes of one key that a consumer has seen, by their numbers.
#[derive(Clone, Default)]
pub(super) struct SeenWrites {
    delivered: BTreeSet<usize>,
    /// The number of the latest put that was delivered or reloaded.
    newest: usize,
    /// Writes with lower numbers began before the watch or its last reload, and need no event.
    required_from: usize,
}

/// Returns the state of a consumer whose watch has just been opened.
pub(super) fn initial_state(keys: &[Bytes], writes: &[Write]) -> BTreeMap<Bytes, SeenWrites> {
    let seen = SeenWrites { required_from: writes.len(), ..SeenWrites::default() };
    keys.iter().map(|key| (key.clone(), seen.clone())).collect()
}

/// Puts or deletes a few neighbouring keys of one region.
pub(super) async fn write(app: &mut App) {
    let mut keys = keys().split_off(app.rng.index(KEYS.len()));
    keys.truncate(app.rng.between(1, 4) as usize);
    let draw = app.rng.below(100);
    let width = if app.rng.percent(10) { 300 } else { 0 };
    let model = &app.link.shared.watches;
    let number = model.borrow().raw_writes.len();
    let boundary = keys[0].to_vec();
    let value = (draw < PUT_PERCENT).then(|| Bytes::from(format!("{number:<width$}")));

    let build_request = |region: &Region| -> Request {
        let end_key = [&keys[keys.len() - 1][..], &[0]].concat().into();
        keys.retain(|key| region.contains_key(key));
        let write = Write { keys: keys.clone(), value: value.clone(), acknowledged: None };
        model.borrow_mut().raw_writes.push(write);
        match value {
            Some(value) => {
                let pair = |key| KvPair { key, value: value.clone(), ..Default::default() };
                let pairs = keys.into_iter().map(pair).collect();
                RawBatchPutRequest { pairs, ..Default::default() }.into()
            }
            None if draw < PUT_PERCENT + DELETE_PERCENT => {
                RawBatchDeleteRequest { keys, ..Default::default() }.into()
            }
            None => {
                let start_key = keys.remove(0);
                RawDeleteRangeRequest { start_key, end_key, ..Default::default() }.into()
            }
        }
    };
    let (region_error, error) = match send_to_leader(app, boundary, build_request).await {
        Some(Response::RawBatchPut(response)) => (response.region_error, response.error),
        Some(Response::RawBatchDelete(response)) => (response.region_error, response.error),
        Some(Response::RawDeleteRange(response)) => (response.region_error, response.error),
        _ => return,
    };

    let write = &mut model.borrow_mut().raw_writes[number];
    match region_error {
        None if error.is_empty() => write.acknowledged = Some(app.link.shared.newest_ts.get()),
        Some(refusal) if refusal.epoch_not_match.is_some() || refusal.not_leader.is_some() => {
            write.keys.clear()
        }
        // After any other error, the outcome counts as unknown.
        _ => {}
    }
}

/// Returns the writes that affect a key, with their numbers.
fn writes_to_key<'a>(
    writes: &'a [Write],
    key: &'a Bytes,
) -> impl Iterator<Item = (usize, &'a Write)> {
    writes.iter().enumerate().filter(move |(_, write)| write.keys.contains(key))
}

impl Consumer {
    /// Checks that a write explains each change in an event of a raw watch, and applies the changes to the mirror.
    pub(super) fn handle_raw_event(&mut self, event: &Event, writes: &[Write]) -> CheckResult {
        if let Event::Checkpoint(ts) = event {
            for key in &self.keys {
                self.check_covered(key, *ts, writes)?;
            }
            return Ok(());
        }

        let is_reload = matches!(event, Event::Reload { .. });
        for (key, value) in self.changes_of(event)? {
            let seen = self.seen.get_mut(&key).expect("the key is watched");
            let candidates = writes_to_key(writes, &key).filter(|(number, write)| {
                write.value == value
                    && (*number >= seen.newest || write.acknowledged.is_none())
                    && (is_reload || !seen.delivered.contains(number))
            });

            // Deletions look alike. Prefer an acknowledged one, as one of unknown outcome can explain a later event.
            let cause = candidates.min_by_key(|(_, write)| write.acknowledged.is_none());
            match cause.map(|(number, _)| number) {
                Some(number) if value.is_some() => {
                    seen.newest = seen.newest.max(number);
                    seen.delivered.insert(number);
                }
                Some(_) if is_reload => {}
                Some(number) => {
                    seen.delivered.insert(number);
                }
                // A reload may find a key absent that has never been written.
                None => require(is_reload && value.is_none() && seen.newest == 0, || {
                    format!("no write explains {key:?} as {value:?} after write {}", seen.newest)
                })?,
            }

            if is_reload {
                seen.required_from = writes.len();
            }
            self.mirror.insert(key, value);
        }
        Ok(())
    }

    /// Checks that the consumer has seen the writes to `key` that were acknowledged before `checkpoint`.
    fn check_covered(&self, key: &Bytes, checkpoint: Ts, writes: &[Write]) -> CheckResult {
        let seen = &self.seen[key];
        let mut last_covered = None;
        let is_covered = |write: &Write| write.acknowledged.is_some_and(|ts| ts < checkpoint);
        for (number, write) in writes_to_key(writes, key).filter(|(_, write)| is_covered(write)) {
            let is_delivered = match write.value {
                Some(_) => seen.delivered.contains(&number),
                None => self.mirror.contains_key(key),
            };
            require(is_delivered || number < seen.required_from, || {
                format!("write {number} of {key:?} is missing")
            })?;
            last_covered = Some(number);
        }

        let Some((last_covered, value)) = last_covered.zip(self.mirror.get(key)) else {
            return Ok(());
        };
        let is_recent = writes_to_key(writes, key).any(|(number, write)| {
            write.value == *value && (number >= last_covered || write.acknowledged.is_none())
        });
        require(is_recent, || format!("{key:?} is still {value:?} after write {last_covered}"))
    }
}
