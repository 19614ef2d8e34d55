//! The restrictions that the scheduler puts on a store's clients. Each registration and heartbeat updates them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

/// Whether a store's cluster is a standby (it follows the backups of another cluster), or was replaced by its standby.
/// Every request reads the fence, so it has no lock.
#[derive(Debug, Default)]
pub struct Fence {
    standby_writer: AtomicU64,
    is_replaced: AtomicBool,
    updated: Notify,
}

impl Fence {
    /// Returns the id of a standby's only client, or 0 if the cluster is not a standby.
    pub fn standby_writer(&self) -> u64 {
        self.standby_writer.load(Ordering::Relaxed)
    }

    /// Whether a promoted standby has replaced the cluster.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    /// Updates the restrictions. They apply to all requests that begin later. `standby_writer` is 0 unless the cluster
    /// is a standby.
    pub fn set(&self, standby_writer: u64, is_replaced: bool) {
        self.standby_writer.store(standby_writer, Ordering::Relaxed);
        self.is_replaced.store(is_replaced, Ordering::Relaxed);
        self.updated.notify_one();
    }

    /// Resolves after each [`Fence::set`], even one that changed nothing. Only one task may wait.
    pub async fn updated(&self) {
        self.updated.notified().await;
    }
}
