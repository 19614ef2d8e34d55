//! Fails an HTTP/2 connection on which nothing at all arrives after a ping.
//!
//! The kernel of a frozen process, like a TCP proxy, still acknowledges data, so only a ping reveals the failure. But
//! hyper's timeout for pings is fixed, and must allow for a slow link with much queued data. The timeout here is short,
//! grows with the data that may be ahead of the ping, and ends with any byte that arrives.

use std::io;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use crate::frames::{FrameScanner, flag, kind};

/// How long the server may stay silent after a ping that has no data ahead of it.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The speed that is assumed for the data ahead of a ping.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;

/// Follows the frames that a client writes, and times the silence after each ping.
pub(crate) struct PingMonitor {
    scanner: FrameScanner,
    written_since_read: u64,
    /// Runs from a ping until the next read.
    timer: Option<Pin<Box<Sleep>>>,
}

impl PingMonitor {
    pub(crate) fn new() -> PingMonitor {
        PingMonitor { scanner: FrameScanner::after_preface(), written_since_read: 0, timer: None }
    }

    /// Records bytes that were written, and starts the timer if they contain a ping.
    pub(crate) fn on_write(&mut self, bytes: &[u8]) {
        self.written_since_read += bytes.len() as u64;
        self.scanner.scan(bytes, |header, _| {
            let is_ping = header.kind == kind::PING && !header.has_flag(flag::ACK);
            // A later ping must not extend the time that the first one has.
            if is_ping && self.timer.is_none() {
                let queueing = Duration::from_secs(self.written_since_read / BYTES_PER_SECOND_MIN);
                self.timer = Some(Box::pin(sleep(SILENCE_MAX + queueing)));
            }
        });
    }

    /// Records that something has arrived.
    pub(crate) fn on_read(&mut self) {
        self.written_since_read = 0;
        self.timer = None;
    }

    /// Fails if the server has been silent for too long. Otherwise the task is woken when that is the case.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the server does not respond to a ping",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::protocol::PREFACE_BYTES;

    /// The header of every ping that is not itself a response.
    const PING_HEADER: [u8; 9] = [0, 0, 8, 6, 0, 0, 0, 0, 0];

    /// Returns a monitor that has seen a data frame with this payload, in small pieces.
    fn after_data(payload: &[u8]) -> PingMonitor {
        let mut bytes = vec![0_u8; PREFACE_BYTES];
        bytes.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        bytes.extend_from_slice(&[0, 0, 0, 0, 0, 1]);
        bytes.extend_from_slice(payload);

        let mut monitor = PingMonitor::new();
        for piece in bytes.chunks(5) {
            monitor.on_write(piece);
        }
        monitor
    }

    async fn fails_within(monitor: &mut PingMonitor, seconds: u64) -> bool {
        sleep(Duration::from_secs(seconds)).await;
        monitor.check(&mut Context::from_waker(Waker::noop())).is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_of_a_ping_grows_with_the_data_ahead_of_it() {
        for (bytes, timeout_s) in [(10, 3), (640 << 10, 13)] {
            let mut monitor = after_data(&vec![0; bytes]);
            monitor.on_write(&PING_HEADER);
            assert!(!fails_within(&mut monitor, timeout_s - 1).await);
            assert!(fails_within(&mut monitor, 2).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_silence_after_a_real_ping_is_a_failure() {
        let mut monitor = after_data(&PING_HEADER);
        assert!(!fails_within(&mut monitor, 60).await);

        monitor.on_write(&PING_HEADER);
        monitor.on_read();
        assert!(!fails_within(&mut monitor, 60).await);
    }
}
