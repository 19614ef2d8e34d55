//! Detects a watch that no longer hears from some of its regions, so that its consumer can try another node.
//!
//! Progress is the lowest timestamp at which the leaders of the range were confirmed. Unlike checkpoints, it advances
//! during a long scan and behind a lock. Only the time spent waiting for the cluster counts, so a slow consumer is not
//! mistaken for a stall.

use std::time::Duration;

use skerry_proto::types::Ts;

use crate::error::{Error, ErrorDetails, ErrorKind, Result};

/// How many checks in a row must find no progress. Checks are rare, because each visits all regions of the watch.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// Counts the time for which one watch has made no progress.
#[derive(Default)]
pub(super) struct StallDetector {
    /// The time spent waiting since the last check.
    waited: Duration,
    failed_checks: u32,
    /// The highest timestamp that a check has seen.
    confirmed_ts: Ts,
}

impl StallDetector {
    /// Adds the duration of a wait, and returns whether a check is due.
    pub(super) fn record_wait(&mut self, duration: Duration, timeout: Duration) -> bool {
        self.waited += duration;
        self.waited >= timeout / CHECKS_PER_TIMEOUT
    }

    /// Fails if `confirmed_ts` has not advanced for the whole timeout.
    pub(super) fn check(&mut self, confirmed_ts: Ts) -> Result<()> {
        if confirmed_ts > self.confirmed_ts {
            *self = StallDetector { confirmed_ts, ..StallDetector::default() };
            return Ok(());
        }

        // Each check without progress stands for an equal part of the timeout.
        self.waited = Duration::ZERO;
        self.failed_checks += 1;
        if self.failed_checks < CHECKS_PER_TIMEOUT {
            return Ok(());
        }
        let message = "the watch has stalled, because the scheduler or a region's leader is unreachable; resume it \
                       from its last token, on another node if possible";
        Err(Error::Busy(ErrorDetails::new(ErrorKind::Unavailable, message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_fails_one_timeout_after_its_last_progress() {
        let mut detector = StallDetector::default();
        let failed_at = (1..200_u64).find(|second| {
            let confirmed_ts = Ts::from((*second).min(100));
            detector.record_wait(Duration::from_secs(1), Duration::from_secs(20))
                && detector.check(confirmed_ts).is_err()
        });
        assert_eq!(failed_at, Some(120));
    }
}
