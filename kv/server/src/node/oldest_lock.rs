//! Finds the oldest lock that holds back a resolved timestamp on this store. The store's heartbeats carry that lock to
//! the scheduler; see [`super::report`].

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::key_scope::KeyScopes;
use skerry_proto::codec::keyspace_of;
use skerry_proto::nodepb::OldLock;
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::types::Ts;
use skerry_storage::storage::ApiVersion;
use skerry_storage::txn::{Result, TxnStore};
use slog::{Logger, debug};

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Younger locks are not reported. This is longer than an ordinary commit, and shorter than the lag at which a
/// continuous backup is unhealthy.
const LOCK_AGE_MS_MIN: u64 = 30_000;

/// The result of the latest search.
pub(super) type SharedOldestLock = Arc<Mutex<Option<OldLock>>>;

/// Searches periodically, and publishes each result in `latest`. Runs until the future is dropped.
pub(super) async fn run(
    txn: Arc<TxnStore>,
    key_scopes: KeyScopes,
    latest: SharedOldestLock,
    logger: Logger,
) {
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        match search(&txn, &key_scopes).await {
            Ok(lock) => *latest.lock() = lock,
            // The previous result stays published until a search succeeds.
            Err(error) => debug!(logger, "the search for old locks failed"; "reason" => %error),
        }
    }
}

/// Returns the oldest lock that is old enough to report, with the quota scopes that its key belongs to.
async fn search(txn: &TxnStore, key_scopes: &KeyScopes) -> Result<Option<OldLock>> {
    let Some(tracker) = txn.resolved_ts().cloned() else { return Ok(None) };
    // The timestamp of the tracker's latest round comes from the scheduler, like the timestamps of locks.
    let now_ms = tracker.round_ts().physical_ms();
    let cutoff = Ts::compose(now_ms.saturating_sub(LOCK_AGE_MS_MIN), 0);
    let Some(lock) = txn.run_on_read_pool(move || tracker.oldest_lock(cutoff)).await? else {
        return Ok(None);
    };

    let mut quota_scopes = Vec::new();
    if txn.key_codec().version == ApiVersion::V2
        && let Some(keyspace) = keyspace_of(&lock.key)
    {
        quota_scopes.push(QuotaScope::Keyspace(keyspace.get()));
    }
    for (name, scope) in key_scopes.current() {
        if scope.contains_key(&lock.key) {
            quota_scopes.push(QuotaScope::Client(name));
        }
    }

    Ok(Some(OldLock {
        region_id: lock.region_id.get(),
        start_ts: lock.start_ts.get(),
        age_ms: now_ms.saturating_sub(lock.start_ts.physical_ms()),
        tenants: quota_scopes.iter().map(ToString::to_string).collect(),
    }))
}
