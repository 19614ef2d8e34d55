//! Transactions that hold back the checkpoints of [watches](super): they keep their locks for seconds, or abandon them.
//!
//! They bypass the shipped client and its retries, and write [`deletions::value`].

use skerry_client_core::message::Response;
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::{BatchRollbackRequest, CommitRequest, Mutation, PrewriteRequest};
use skerry_proto::types::Ts;

use super::{App, deletions, send_to_leader};
use crate::trace::{MILLISECOND, SECOND};

/// The keys that these transactions lock. Only [`leave_locks`] uses the last two.
pub(super) const KEYS: [&str; 6] = ["b/l", "h/l", "n/l", "t/l", "k/l", "l/l"];

/// The percentage of commit requests before which a transaction is abandoned.
const ABANDON_PERCENT: u64 = 15;

/// Locks two keys, and commits them one by one.
pub(super) async fn commit_slowly(app: &mut App) {
    let mut keys = KEYS[..4].to_vec();
    app.rng.shuffle(&mut keys);
    let keys = &keys[..2];

    let start_ts = app.link.outbox.timestamp().await;
    let (ttl_ms, may_be_pushed) = if app.rng.percent(80) { (5_000, true) } else { (1_500, false) };
    for key in keys {
        if !lock(app, key, keys[0], start_ts, ttl_ms, may_be_pushed).await {
            return;
        }
    }

    app.sleep_up_to(3 * SECOND).await;
    let commit_ts = app.link.outbox.timestamp().await;
    for &key in keys {
        // Meanwhile a watch may push the primary lock above this timestamp, or find only the primary key committed.
        app.sleep_up_to(SECOND).await;
        if app.rng.percent(ABANDON_PERCENT) {
            app.link.count("watch: lock abandoned");
            return;
        }
        if !commit(app, key, start_ts, commit_ts).await {
            return;
        }
    }

    // A rollback at the timestamp of a commit writes that commit's record again.
    app.sleep_up_to(SECOND).await;
    let boundary = encode_bytes(keys[0].as_bytes());
    let keys = vec![keys[0].into()];
    let rollback = BatchRollbackRequest { context: None, keys, start_version: commit_ts.get() };
    send_to_leader(app, boundary, |_| rollback).await;
}

/// Leaves a lock that must be committed, one that must be pushed, and one that must be rolled back.
pub(super) async fn leave_locks(app: &App) {
    let primary = KEYS[0];
    let start_ts = app.link.outbox.timestamp().await;
    if lock(app, primary, primary, start_ts, 500, true).await
        && lock(app, KEYS[3], primary, start_ts, 500, true).await
    {
        commit(app, primary, start_ts, app.link.outbox.timestamp().await).await;
        // Further locks would hide a checkpoint that passes this one too early.
        app.link.outbox.sleep(2 * SECOND).await;
    }

    for (key, ttl_ms, may_be_pushed) in [(KEYS[4], 600_000, true), (KEYS[5], 500, false)] {
        let start_ts = app.link.outbox.timestamp().await;
        for _ in 0..10 {
            if lock(app, key, key, start_ts, ttl_ms, may_be_pushed).await {
                break;
            }
            app.link.outbox.sleep(100 * MILLISECOND).await;
        }
    }
}

/// Sends one commit request. Returns whether the key is certainly committed.
async fn commit(app: &App, key: &'static str, start_ts: Ts, commit_ts: Ts) -> bool {
    let request = CommitRequest {
        keys: vec![key.into()],
        start_version: start_ts.get(),
        commit_version: commit_ts.get(),
        ..Default::default()
    };

    let response = send_to_leader(app, encode_bytes(key.as_bytes()), |_| request).await;
    let Some(Response::Commit(response)) = response else { return false };
    response.region_error.is_none() && response.error.is_none()
}

/// Sends one prewrite. Returns whether the key is certainly locked. With `may_be_pushed`, readers may raise the lock's
/// minimum commit timestamp instead of waiting for it.
async fn lock(
    app: &App,
    key: &'static str,
    primary: &'static str,
    start_ts: Ts,
    lock_ttl: u64,
    may_be_pushed: bool,
) -> bool {
    let put = Mutation { key: key.into(), value: deletions::value(start_ts), ..Default::default() };
    let request = PrewriteRequest {
        mutations: vec![put],
        primary_lock: primary.into(),
        start_version: start_ts.get(),
        lock_ttl,
        min_commit_ts: if may_be_pushed { start_ts.next().get() } else { 0 },
        ..Default::default()
    };

    let response = send_to_leader(app, encode_bytes(key.as_bytes()), |_| request).await;
    let Some(Response::Prewrite(response)) = response else { return false };
    response.region_error.is_none() && response.errors.is_empty()
}
