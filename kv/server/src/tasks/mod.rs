//! The background tasks of a store. Each connects logic that does no I/O of its own to timers and the network.
//!
//! | module | purpose |
//! | --- | --- |
//! | `gc` | runs garbage collection |
//! | `resolved_ts` | advances resolved timestamps |
//! | `deadlocks` | reports lock waits to the cluster's deadlock detector |
//! | `scrub` | periodically reads all data, and compares it with the other replicas |

pub(crate) mod deadlocks;
pub(crate) mod gc;
pub(crate) mod resolved_ts;
pub mod scrub;

use std::future::pending;

use tokio::sync::watch;

/// Resolves when the watched value, such as the configuration, meets `condition`.
pub(crate) async fn wait_for<T>(receiver: &watch::Receiver<T>, condition: impl FnMut(&T) -> bool) {
    if receiver.clone().wait_for(condition).await.is_err() {
        // The sender is gone, so the value can no longer change.
        pending().await
    }
}

/// Resolves when `stopping` becomes true.
pub(crate) fn shutdown_signal(
    stopping: &watch::Sender<bool>,
) -> impl Future<Output = ()> + Send + use<> {
    let mut stopping = stopping.subscribe();
    async move {
        // An error means that the sender was dropped, which also counts as stopping.
        let _ = stopping.wait_for(|stop| *stop).await;
    }
}
