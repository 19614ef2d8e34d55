//! Range deletions during [backups](super::backups) and watches, and the model for checking restored and watched data.
//!
//! Two clients write and delete keys that lie between those of the workloads, without retrying. One of them also
//! deletes a key of a transaction whose other key lies outside the range, and is left locked.
//!
//! **Invariant.** Outside its gaps, a restore has each key's newest commit, unless a range deletion lies between that
//! commit and the restored timestamp.
//!
//! **Invariant.** An acknowledged transaction commits its key outside the range.

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_client_core::message::Response;
use skerry_proto::codec::encode_bytes;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::kvrpcpb::{
    CommitRequest, Context, DeleteRangeRequest, Mutation, PrewriteRequest,
};
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;

use super::client::App;
use super::server::{Message, request_context};
use super::watches::send_to_leader;
use crate::checker::isolation::Read;
use crate::invariants::records::TxnInvariants;
use crate::invariants::{InvariantViolation, OUTCOME_IS_FINAL, RESTORE_IS_CORRECT, ensure};
use crate::trace::MILLISECOND;

/// The keys that are written and then deleted by range. A deletion begins at one of them, and covers the following
/// ones with the same first letter, up to the end of its region.
pub(crate) const KEYS: [&str; 5] = ["c/r1", "c/r2", "c/r3", "p/r1", "p/r2"];

/// The keys of the transactions that cross the boundary of a deleted range. Each writes one key from each list.
pub(crate) const KEYS_INSIDE_RANGE: [&str; 2] = ["c/rx", "p/rx"];
const KEYS_OUTSIDE_RANGE: [&str; 4] = ["b/n", "c/s", "j/n", "t/n"];

/// The maximum number of requests in a row.
const REQUESTS_MAX: u64 = 6;
/// The percentage of requests that are range deletions.
const DELETION_PERCENT: u64 = 35;

/// The writes and range deletions of a run.
#[derive(Default)]
pub(super) struct DeletionModel {
    writes: Vec<Write>,
    /// The acknowledged writes of [`KEYS_OUTSIDE_RANGE`], with their start timestamps.
    writes_outside_range: Vec<(&'static str, Ts)>,
    /// The deletions that stores have asked the scheduler to record. Each may have taken place.
    pub(super) announced: Vec<RangeDeletion>,
    /// The values of [`KEYS`] that were restored from backups.
    pub(super) restored_reads: Vec<Read>,
}

/// A one-phase commit of one of [`KEYS`].
#[derive(Debug)]
struct Write {
    key: &'static str,
    /// The start timestamp, which also determines the written [`value`].
    start_ts: Ts,
    is_acknowledged: bool,
    /// The timestamp from which the write is certainly deleted, or `Ts::MAX`.
    deleted_at: Ts,
}

impl DeletionModel {
    /// Checks the invariants, once all outcomes are known.
    pub(super) fn check(&self, records: &TxnInvariants) -> Result<(), InvariantViolation> {
        for (key, start_ts) in &self.writes_outside_range {
            let changes = records.changes_of(&Key::from_user_key(key.as_bytes()));
            let is_committed = changes.iter().any(|(_, writer)| writer == start_ts);
            ensure(is_committed, OUTCOME_IS_FINAL, || {
                format!("{start_ts} lost its write of {key}, which is outside the deleted range")
            })?;
        }

        for read in &self.restored_reads {
            self.check_read(read, records, RESTORE_IS_CORRECT)?;
        }
        Ok(())
    }

    /// Checks that a read found the newest commit of its key, or that a range deletion explains its absence.
    pub(super) fn check_read(
        &self,
        read: &Read,
        records: &TxnInvariants,
        invariant: &'static str,
    ) -> Result<(), InvariantViolation> {
        let Read { key, read_ts, found, .. } = read;
        let writes = self.writes.iter().filter(|write| *key == write.key);
        let commits = writes.filter_map(|write| Some((records.commit_ts(write.start_ts)?, write)));
        let newest = commits.filter(|(ts, _)| ts <= read_ts).max_by_key(|(ts, _)| *ts);

        let is_correct = match (newest, found) {
            (None, _) => found.is_none(),
            (Some((_, write)), Some(found)) => {
                *found == value(write.start_ts) && *read_ts < write.deleted_at
            }
            (Some((commit_ts, _)), None) => self.announced.iter().any(|deletion| {
                (commit_ts.get()..=read_ts.get()).contains(&deletion.ts)
                    && deletion.bounds().contains(&encode_bytes(key))
            }),
        };
        ensure(is_correct, invariant, || {
            format!("{key:?} at {read_ts} is {found:?}, but its newest commit is {newest:?}")
        })
    }
}

/// Whether only [`delete_during_transaction`] writes this key.
pub(super) fn owns(user_key: &[u8]) -> bool {
    KEYS_INSIDE_RANGE.iter().chain(&KEYS_OUTSIDE_RANGE).any(|key| key.as_bytes() == user_key)
}

/// Returns the value that a transaction writes. Some values are long, and so are stored apart from their records.
pub(super) fn value(start_ts: Ts) -> Bytes {
    let width = if splitmix64(start_ts.get()).is_multiple_of(3) { 300 } else { 0 };
    format!("{start_ts}{:width$}", "").into()
}

/// Sends a few writes and deletions.
pub(super) async fn write_and_delete(app: &mut App) {
    for _ in 0..app.rng.between(1, REQUESTS_MAX) {
        let key = app.rng.choose(&KEYS).expect("the list is not empty");
        let Some((region, context)) = route(app, key).await else { return };
        if app.rng.percent(DELETION_PERCENT) {
            delete(app, key, context, &region).await;
        } else {
            write(app, key, context).await;
        }
        app.sleep_up_to(40 * MILLISECOND).await;
    }
}

/// Writes a key, and deletes its range so much later that a watch has a checkpoint in between.
pub(super) async fn write_then_delete_later(app: &App, key: &'static str) {
    let Some((region, context)) = route(app, key).await else { return };
    write(app, key, context.clone()).await;
    app.link.outbox.sleep(6_000 * MILLISECOND).await;
    delete(app, key, context, &region).await;
}

/// Deletes the range of one of a transaction's two keys, during its commit or just afterwards.
pub(super) async fn delete_during_transaction(app: &mut App) {
    let inside = app.rng.choose(&KEYS_INSIDE_RANGE).expect("the list is not empty");
    let outside = app.rng.choose(&KEYS_OUTSIDE_RANGE).expect("the list is not empty");
    let mut keys = [inside, outside];
    app.rng.shuffle(&mut keys);
    let is_async = app.rng.percent(50);
    let is_racing = app.rng.percent(60);
    let delay = app.rng.below(10 * MILLISECOND);

    let commit = async {
        if let Some(start_ts) = commit_leaving_locks(app, keys, is_async).await {
            app.link.shared.deletions.borrow_mut().writes_outside_range.push((outside, start_ts));
            app.link.count("backup: commit across a deleted range");
        }
    };
    let deletion = async {
        app.link.outbox.sleep(delay).await;
        if let Some((region, context)) = route(app, inside).await {
            delete(app, inside, context, &region).await;
        }
    };

    if is_racing {
        futures_util::future::join(commit, deletion).await;
    } else {
        commit.await;
        deletion.await;
    }
}

/// Runs a transaction up to the point at which clients acknowledge it. Returns its start timestamp if it got there.
async fn commit_leaving_locks(app: &App, keys: [&'static str; 2], is_async: bool) -> Option<Ts> {
    let [primary, secondary] = keys;
    let start_ts = app.link.outbox.timestamp().await;
    for key in keys {
        let put = Mutation { key: key.into(), value: value(start_ts), ..Mutation::default() };
        let request = PrewriteRequest {
            mutations: vec![put],
            primary_lock: primary.into(),
            start_version: start_ts.get(),
            lock_ttl: 300,
            use_async_commit: is_async,
            secondaries: vec![secondary.into()],
            ..PrewriteRequest::default()
        };
        match send_to_leader(app, encode_bytes(key.as_bytes()), |_| request).await? {
            Response::Prewrite(response)
                if response.region_error.is_none() && response.errors.is_empty() => {}
            _ => return None,
        }
    }
    if is_async {
        return Some(start_ts);
    }

    let request = CommitRequest {
        keys: vec![primary.into()],
        start_version: start_ts.get(),
        commit_version: app.link.outbox.timestamp().await.get(),
        ..CommitRequest::default()
    };
    match send_to_leader(app, encode_bytes(primary.as_bytes()), |_| request).await? {
        Response::Commit(response) if response.commit_version != 0 => Some(start_ts),
        _ => None,
    }
}

/// Returns the region of a key and the request context for its leader, if the scheduler knows both.
async fn route(app: &App, key: &str) -> Option<(Region, Context)> {
    let (region, leader) = app.link.outbox.look_up_region(encode_bytes(key.as_bytes())).await?;
    let context = request_context(&region, leader?);
    Some((region, context))
}

/// Writes a key with a one-phase commit, and records the write in the model.
async fn write(app: &App, key: &'static str, context: Context) {
    let model = &app.link.shared.deletions;
    let start_ts = app.link.outbox.timestamp().await;
    let request = PrewriteRequest {
        context: Some(context),
        mutations: vec![Mutation {
            key: key.into(),
            value: value(start_ts),
            ..Mutation::default()
        }],
        primary_lock: key.into(),
        start_version: start_ts.get(),
        try_one_pc: true,
        ..PrewriteRequest::default()
    };

    let index = model.borrow().writes.len();
    model.borrow_mut().writes.push(Write {
        key,
        start_ts,
        is_acknowledged: false,
        deleted_at: Ts::MAX,
    });
    let response = app.link.outbox.send(Message::Plain(request.into())).await;
    model.borrow_mut().writes[index].is_acknowledged =
        matches!(response, Ok(Response::Prewrite(response)) if response.one_pc_commit_ts != 0);
}

/// Deletes a range that begins at `start`, and marks the writes that are certainly gone as a result.
async fn delete(app: &App, start: &'static str, context: Context, region: &Region) {
    // Only writes that were acknowledged before the request is sent are sure to precede the deletion.
    let were_acknowledged: Vec<_> = app
        .link
        .shared
        .deletions
        .borrow()
        .writes
        .iter()
        .map(|write| write.is_acknowledged)
        .collect();

    let end = format!("{}/s", &start[..1]);
    let request = DeleteRangeRequest {
        context: Some(context),
        start_key: start.into(),
        end_key: end.clone().into(),
        notify_only: false,
    };
    let response = app.link.outbox.send(Message::Plain(request.into())).await;
    if !matches!(response, Ok(Response::DeleteRange(response)) if *response == Default::default()) {
        return;
    }
    app.link.count("backup: range deleted");

    let mut model = app.link.shared.deletions.borrow_mut();
    // The timestamp of this deletion, or of a later one.
    let ts = Ts::from(model.announced.last().expect("a deletion is recorded first").ts);
    let is_inside = |key: &str| {
        start <= key && key < &end[..] && region.contains_key(&encode_bytes(key.as_bytes()))
    };
    for (write, was_acknowledged) in model.writes.iter_mut().zip(were_acknowledged) {
        if was_acknowledged && is_inside(write.key) {
            write.deleted_at = write.deleted_at.min(ts);
        }
    }
}
