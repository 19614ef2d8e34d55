//! Finds the oldest lock that holds back a resolved timestamp on this store, for its heartbeats (`report`).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use skerry_proto::codec::keyspace_of;
use skerry_proto::nodepb::OldLock;
use skerry_proto::tenant;
use skerry_proto::types::Ts;
use skerry_security::Scopes;
use skerry_storage::storage::ApiVersion;
use skerry_storage::txn::{Result, TxnStore};
use slog::{Logger, debug};

const INTERVAL: Duration = Duration::from_secs(5);
/// Longer than an ordinary commit, and shorter than the lag at which a continuous backup is a fault.
const REPORTED_AFTER_MS: u64 = 30_000;

/// The result of the latest search.
pub(super) type Latest = Arc<Mutex<Option<OldLock>>>;

/// Runs until the future is dropped.
pub(super) async fn run(txn: Arc<TxnStore>, scopes: Scopes, latest: Latest, logger: Logger) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        match search(&txn, &scopes).await {
            Ok(found) => *latest.lock().expect("no holder panics") = found,
            Err(error) => debug!(logger, "the search for old locks failed"; "reason" => %error),
        }
    }
}

async fn search(txn: &TxnStore, scopes: &Scopes) -> Result<Option<OldLock>> {
    let Some(resolved) = txn.resolved().cloned() else { return Ok(None) };
    let now_ms = resolved.round_ts().physical_ms();
    let before = Ts::compose(now_ms.saturating_sub(REPORTED_AFTER_MS), 0);
    let Some(lock) = txn.on_read_pool(move || resolved.oldest_lock(before)).await? else {
        return Ok(None);
    };

    let keyspace = keyspace_of(&lock.key).filter(|_| txn.keys().version == ApiVersion::V2);
    let mut tenants = Vec::from_iter(keyspace.map(|id| tenant::of_keyspace(id.get())));
    for (name, scope) in scopes.current() {
        if scope.has_key(&lock.key) {
            tenants.push(tenant::of_client(&name));
        }
    }
    Ok(Some(OldLock {
        region_id: lock.region_id.get(),
        start_ts: lock.start_ts.get(),
        age_ms: now_ms.saturating_sub(lock.start_ts.physical_ms()),
        tenants,
    }))
}
