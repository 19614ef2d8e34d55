//! The pauses between attempts, and the point at which the client gives up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::backoff;
use skerry_base::time::MonotonicTime;

use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};

/// The delay before the first retry. It doubles with each further retry, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(100);

/// Exponential backoff for one step, until the client's deadline, or its timeout since the step's last progress.
pub(crate) struct Backoff<'a> {
    client: &'a Client,
    started_at: MonotonicTime,
    progressed_at: MonotonicTime,
    /// The key of the last call to [`Backoff::record_resolved_lock`].
    resolved_key: Option<Bytes>,
    delays: backoff::Backoff,
}

impl<'a> Backoff<'a> {
    pub(crate) fn new(client: &'a Client) -> Backoff<'a> {
        let delays = backoff::Backoff::exponential(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let now = client.runtime().now();
        Backoff { client, started_at: now, progressed_at: now, resolved_key: None, delays }
    }

    /// Restarts the timeout, because a part of the step is done for good.
    pub(crate) fn record_progress(&mut self) {
        self.progressed_at = self.client.runtime().now();
    }

    /// Counts a resolved lock as progress, unless the step is blocked at the same key again and again.
    pub(crate) fn record_resolved_lock(&mut self, key: &Bytes) {
        if self.resolved_key.replace(key.clone()).as_ref() != Some(key) {
            self.record_progress();
        }
    }

    pub(crate) fn reset_delay(&mut self) {
        self.delays.reset();
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.client.runtime().now().saturating_sub(self.started_at)
    }

    /// Returns the time until this step times out or the client's deadline passes, whichever comes first.
    pub(crate) fn time_left(&self) -> Duration {
        let timeout_at = self.progressed_at.saturating_add(self.client.options.timeout);
        timeout_at.min(self.client.deadline).saturating_sub(self.client.runtime().now())
    }

    /// Returns how long the next attempt may wait for its response.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.time_left().min(self.client.options.attempt_timeout)
    }

    /// Pauses before the next attempt, or returns `error` if there is no time for one.
    pub(crate) async fn delay(&mut self, error: Error) -> Result<()> {
        // The delay must fit twice: for the pause, and for the attempt. An attempt with almost no time would turn a
        // clear refusal into an unknown outcome.
        if self.time_left() <= 2 * self.delays.peek() {
            return Err(error);
        }

        self.client.shared.retries.fetch_add(1, Ordering::Relaxed);

        // Jitter keeps two clients from colliding again. It comes from the low digits of the clock, so that the
        // simulator can replay it.
        let random = self.client.runtime().now().subsec_micros();
        self.client.runtime().sleep(self.delays.next_delay_with_jitter(random.into())).await;
        Ok(())
    }
}
