//! The background tasks of a store. Each gives a timer and the network to logic that needs neither.
//!
//! | module | purpose |
//! | --- | --- |
//! | `gc` | runs garbage collection |
//! | `resolved_ts` | advances resolved timestamps |
//! | `deadlocks` | reports lock waits to the cluster's deadlock detector |
//! | `scrub` | reads all data once in a while, and compares it with the other replicas |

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
        pending().await
    }
}

/// Runs `task` with its interval, unless that is 0, and starts it anew whenever the interval changes.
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
