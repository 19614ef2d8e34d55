//! Makes the snapshots for one store wait for each other. Sent all at once over a slow link, they would all finish
//! late, and would meanwhile hold the transfer slots that other stores need.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_proto::types::StoreId;
use skerry_raftstore::snapshot::{Activity, ActivityGuard, Busy, SnapManager, SnapshotId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A snapshot takes a permit per MiB. Small ones are limited by round trips, not by bandwidth, so more run at once.
const PERMITS_PER_DESTINATION: usize = 8;
/// With half of the permits, one huge snapshot cannot block all others.
const PERMITS_PER_SNAPSHOT_MAX: u64 = 4;

/// Selects the queue of a snapshot.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    pub(super) store_id: StoreId,
    /// Snapshots of low priority have their own queue, so that a repair never waits for balancing.
    pub(super) is_low_priority: bool,
}

/// A first-come, first-served queue for each destination.
#[derive(Default)]
pub(super) struct SnapshotQueue {
    destinations: Mutex<BTreeMap<Destination, Arc<Semaphore>>>,
}

/// The right to send a snapshot, until it is dropped.
pub(super) struct Turn {
    /// Dropped first, so that the next snapshot in the queue finds a free slot.
    _registration: ActivityGuard,
    _permit: OwnedSemaphorePermit,
}

impl SnapshotQueue {
    /// Waits until a snapshot of `bytes` may be sent. Fails if the store is at its limit over all destinations.
    pub(super) async fn wait_for_turn(
        &self,
        destination: Destination,
        manager: &Arc<SnapManager>,
        id: SnapshotId,
        bytes: u64,
    ) -> Result<Turn, Busy> {
        // Register before queueing, so that a store at its limit fails at once.
        let registration = manager.register(id, Activity::Sending)?;
        let semaphore = self.semaphore(destination);
        let permits = (bytes >> 20).clamp(1, PERMITS_PER_SNAPSHOT_MAX) as u32;
        if let Ok(permit) = semaphore.clone().try_acquire_many_owned(permits) {
            return Ok(Turn { _registration: registration, _permit: permit });
        }

        // While the snapshot waits, its registration keeps its files from being removed, but takes no slot.
        registration.exempt_from_limit();
        let permit = semaphore.acquire_many_owned(permits).await.expect("it is never closed");
        Ok(Turn { _registration: manager.register(id, Activity::Sending)?, _permit: permit })
    }

    fn semaphore(&self, destination: Destination) -> Arc<Semaphore> {
        let new_semaphore = || Arc::new(Semaphore::new(PERMITS_PER_DESTINATION));
        self.destinations.lock().entry(destination).or_insert_with(new_semaphore).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;
    use skerry_raftstore::snapshot::ActivityLimits;

    use super::*;

    #[tokio::test]
    async fn a_third_large_snapshot_waits_without_blocking_other_stores() {
        let directory = tempfile::tempdir().unwrap();
        let limits = ActivityLimits { generating: 1, sending: 3, receiving: 1, applying: 1 };
        let manager = SnapManager::open(directory.path(), limits).unwrap();
        let queue = SnapshotQueue::default();
        let turn = |store, region_id| {
            let id = SnapshotId { region_id, term: 6, index: 9 };
            let destination = Destination { store_id: StoreId::new(store), is_low_priority: false };
            queue.wait_for_turn(destination, &manager, id, 96 << 20)
        };

        let first = turn(1, 1).await.unwrap();
        let _second = turn(1, 2).await.unwrap();
        let mut third = pin!(turn(1, 3));
        assert!(third.as_mut().now_or_never().is_none());
        let _to_other_store = turn(2, 4).await.unwrap();

        drop(first);
        assert!(third.await.is_ok());
    }
}
