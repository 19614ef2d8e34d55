//! Raw writes beside [watches](super), and the checks of their events.
//!
//! One client sends each write once, after the previous one has ended. So a key has its acknowledged writes in the
//! order of their numbers. A write of unknown outcome may take effect at any later time.
//!
//! **Invariant.** Each change of a key is a write of its own that was not refused, and does not follow a later one.
//!
//! **Invariant.** A checkpoint follows all writes that were acknowledged before its timestamp was issued, unless they
//! began before the watch or before a reload. The mirror has no older value than theirs in either case.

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

/// They are encoded like transactional keys, because a region may split at one.
pub(super) fn keys() -> Vec<Bytes> {
    KEYS.iter().map(|key| encode_bytes(key.as_bytes()).into()).collect()
}

/// Its number is its place among all writes.
pub(super) struct Write {
    /// Empty once it was refused.
    keys: Vec<Bytes>,
    value: Option<Bytes>,
    /// The newest timestamp when it was acknowledged.
    acknowledged: Option<Ts>,
}

/// The writes of one key that a consumer has seen, by their numbers.
#[derive(Clone, Default)]
pub(super) struct SeenWrites {
    delivered: BTreeSet<usize>,
    /// The highest put that was delivered or reloaded.
    newest: usize,
    /// Lower writes began before the watch or its last reload, and need no event.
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
    let value = (draw < 80).then(|| Bytes::from(format!("{number:<width$}")));
    let request = |region: &Region| -> Request {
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
            None if draw < 92 => RawBatchDeleteRequest { keys, ..Default::default() }.into(),
            None => {
                let start_key = keys.remove(0);
                RawDeleteRangeRequest { start_key, end_key, ..Default::default() }.into()
            }
        }
    };
    let (region_error, error) = match send_to_leader(app, boundary, request).await {
        Some(Response::RawBatchPut(it)) => (it.region_error, it.error),
        Some(Response::RawBatchDelete(it)) => (it.region_error, it.error),
        Some(Response::RawDeleteRange(it)) => (it.region_error, it.error),
        _ => return,
    };
    let write = &mut model.borrow_mut().raw_writes[number];
    match region_error {
        None if error.is_empty() => write.acknowledged = Some(app.link.shared.newest_ts.get()),
        Some(it) if it.epoch_not_match.is_some() || it.not_leader.is_some() => write.keys.clear(),
        _ => {}
    }
}

fn writes_to_key<'a>(
    writes: &'a [Write],
    key: &'a Bytes,
) -> impl Iterator<Item = (usize, &'a Write)> {
    writes.iter().enumerate().filter(move |(_, write)| write.keys.contains(key))
}

impl Consumer {
    pub(super) fn handle_raw_event(&mut self, event: &Event, writes: &[Write]) -> CheckResult {
        if let Event::Checkpoint(ts) = event {
            return self.keys.iter().try_for_each(|key| self.check_covered(key, *ts, writes));
        }
        let is_reload = matches!(event, Event::Reload { .. });
        for (key, value) in self.changes_of(event)? {
            let seen = self.seen.get_mut(&key).expect("the key is watched");
            let candidates = writes_to_key(writes, &key).filter(|(number, write)| {
                write.value == value
                    && (*number >= seen.newest || write.acknowledged.is_none())
                    && (is_reload || !seen.delivered.contains(number))
            });
            // Deletions look alike. One of unknown outcome can still explain a later event.
            let found = candidates.min_by_key(|(_, write)| write.acknowledged.is_none());
            match found.map(|(number, _)| number) {
                Some(number) if value.is_some() => {
                    seen.newest = seen.newest.max(number);
                    seen.delivered.insert(number);
                }
                Some(number) => seen.delivered.extend((!is_reload).then_some(number)),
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

    fn check_covered(&self, key: &Bytes, checkpoint: Ts, writes: &[Write]) -> CheckResult {
        let seen = &self.seen[key];
        let mut last = None;
        let is_covered = |write: &Write| write.acknowledged.is_some_and(|ts| ts < checkpoint);
        for (number, write) in writes_to_key(writes, key).filter(|(_, write)| is_covered(write)) {
            let has_come = match write.value {
                Some(_) => seen.delivered.contains(&number),
                None => self.mirror.contains_key(key),
            };
            require(has_come || number < seen.required_from, || {
                format!("write {number} of {key:?} is missing")
            })?;
            last = Some(number);
        }
        let Some((last, value)) = last.zip(self.mirror.get(key)) else { return Ok(()) };
        let is_recent = writes_to_key(writes, key).any(|(number, write)| {
            write.value == *value && (number >= last || write.acknowledged.is_none())
        });
        require(is_recent, || format!("{key:?} is still {value:?} after write {last}"))
    }
}
