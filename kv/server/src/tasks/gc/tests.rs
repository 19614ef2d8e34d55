//! Tests how long a store may rely on a safe point it received.

use skerry_client::Client;
use skerry_client::grpc::{GrpcOptions, GrpcTransport};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::ApiVersion;
use skerry_storage::storage::local::{LocalStorage, two_regions};
use skerry_storage::txn::{SafePoints, TxnLimits};

use super::*;
use crate::fixtures::{FakeScheduler, discard_logger, unreachable_scheduler};
use crate::scheduler_client::timestamps::RetryingTimestamps;

const VERSION: ApiVersion = ApiVersion::V1;

/// Returns a collector that has not contacted the scheduler yet, and its safe points.
async fn collector(scheduler: &FakeScheduler) -> (GcTask, Arc<SafePoints>) {
    let store_id = StoreId::new(1);
    let regions = two_regions(store_id);
    let engine = Arc::new(MemoryEngine::new());
    let (storage, _writer) = LocalStorage::with_manual_writer(engine, regions, 4_096);
    let clock = Arc::new(SystemClock);
    let raw = RawStore::new(storage.clone(), VERSION, clock, RawLimits::default());
    let limits = TxnLimits {
        key_bytes_max: 100,
        response_bytes_max: 10_000,
        lock_wait_timeout: Duration::ZERO,
    };
    let (timestamps, reads) = (
        RetryingTimestamps::new(unreachable_scheduler(), discard_logger()),
        raw.read_pool().clone(),
    );
    let safe_points = SafePoints::new(Arc::new(SystemClock));
    let txn = TxnStore::new(storage.clone(), VERSION, limits, timestamps, reads);
    let parts = GcTaskDeps {
        dropped: crate::metrics::Metrics::new(None).gc_dropped.clone(),
        scheduler: scheduler.client().await,
        store_id,
        txn: Arc::new(txn.with_safe_points(safe_points.clone())),
        storage,
        is_leader: Box::new(|_| true),
        client: Arc::new(Client::new(
            Arc::new(GrpcTransport::new(unreachable_scheduler(), GrpcOptions::UNARY)),
            None,
        )),
        config: watch::channel(Config::default()).1,
        logger: discard_logger(),
    };
    (GcTask::new(parts), safe_points)
}

/// After the lease expires, other stores may have dropped versions that this store would still serve.
#[tokio::test]
async fn what_a_store_was_told_counts_from_when_it_asked_and_not_for_ever() {
    let scheduler = FakeScheduler::default();
    let (collector, safe_points) = collector(&scheduler).await;
    let ask = async || {
        let asked_at = SystemClock.monotonic();
        let request = collector.worker.build_report();
        collector.send_report(&request, asked_at).await.expect("an answer");
        safe_points.check_read(Ts::from(9)).expect("it is not below the safe point")
    };
    let order = |lease_ms| ReportResponse { safe_point: 9, lease_ms, ..Default::default() };
    scheduler.state().gc_response_delay = Duration::from_millis(25);
    scheduler.state().gc_response = order(20);
    assert!(!ask().await, "it was over before it came");
    scheduler.state().gc_response = order(60_000);
    assert!(ask().await);
    assert_eq!(safe_points.announced(), Ts::from(9));
    safe_points.check_read(Ts::from(8)).expect_err("what it would see may be gone");
}
