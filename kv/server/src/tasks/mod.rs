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
use std::time::Duration;

use tokio::sync::watch;

use crate::config::Config;

/// Resolves when `setting` differs from `old`.
async fn setting_changed<T: PartialEq>(
    config: &watch::Receiver<Config>,
    setting: fn(&Config) -> T,
    old: T,
) {
    if config.clone().wait_for(|config| setting(config) != old).await.is_err() {
        // The sender is gone, so the setting can no longer change.
        pending().await
    }
}

/// Runs `task` with the interval that `setting` selects, and restarts it whenever the interval changes. An interval of
/// 0 disables the task.
async fn with_interval<F: Future>(
    config: &watch::Receiver<Config>,
    setting: fn(&Config) -> Duration,
    task: impl Fn(Duration) -> F,
) {
    loop {
        let interval = setting(&config.borrow());
        tokio::select! {
            _ = task(interval), if !interval.is_zero() => return,
            () = setting_changed(config, setting, interval) => {}
        }
    }
}
