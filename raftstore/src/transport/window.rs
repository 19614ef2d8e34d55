//! Limits the bytes in flight on a connection to the link's bandwidth-delay product, plus a short queue.
//!
//! TCP alone fills whatever buffer the slowest hop has, and every other connection then waits in that buffer too. So
//! the sender requests a *receipt* for some batches, and times it. The window grows while receipts return about as
//! fast as on the empty link, and shrinks in proportion when they take longer.
//!
//! Routes change, so every few seconds the window drains the link and measures it again.
//!
//! Bytes in flight are held by the kernel and the network. A large window takes no memory in either process.

use std::collections::VecDeque;
use std::time::Duration;

/// The smallest window. Every adjustment adds this much, so connections on one link tend towards equal shares.
const WINDOW_BYTES_MIN: usize = 16 << 10;
const WINDOW_BYTES_INITIAL: usize = 128 << 10;
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The largest factor by which the window grows in one round trip.
const GROWTH_MAX: f64 = 4.0;
/// The smallest such factor while the link shows no queue. It matches TCP's slow start.
const UNQUEUED_GROWTH_MIN: f64 = 2.0;
/// The queueing delay that a connection may cause is one round trip, within these bounds.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(50);
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(150);
/// The link is measured at each multiple of this time. Connections whose clocks agree drain it together, and so do not
/// mistake each other's queues for distance.
const PROBE_PERIOD_SECONDS: u64 = 4;

/// How much the next batch may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchLimit {
    pub bytes: usize,
    /// Whether the receiver can join fragments. If not, a larger message forms a batch of its own.
    pub allows_fragments: bool,
}

impl BatchLimit {
    /// The limit on a connection that has no window.
    pub const WHOLE_MESSAGES: BatchLimit = BatchLimit { bytes: 4 << 20, allows_fragments: false };
}

/// The flow control state of one connection's sender.
#[derive(Debug)]
pub struct SendWindow {
    window_bytes: usize,
    /// The bytes sent since the connection was opened.
    sent: u64,
    /// How many of them a receipt has confirmed.
    confirmed: u64,
    /// The outstanding receipts, oldest first.
    pending: VecDeque<PendingReceipt>,
    /// The shortest round trip since the latest probe.
    base_round_trip: Duration,
    /// The period in which the latest probe was sent.
    probed_period: Option<u64>,
}

/// The state of the window when a receipt was requested.
#[derive(Debug)]
struct PendingReceipt {
    sent_at: Duration,
    sent: u64,
    in_flight: usize,
    window_bytes: usize,
    /// Whether the link had been drained for this batch.
    is_probe: bool,
}

impl Default for SendWindow {
    fn default() -> SendWindow {
        SendWindow {
            window_bytes: WINDOW_BYTES_INITIAL,
            sent: 0,
            confirmed: 0,
            pending: VecDeque::new(),
            base_round_trip: Duration::ZERO,
            probed_period: None,
        }
    }
}

impl SendWindow {
    /// Returns how much may be sent now, or `None` if the sender must wait for a receipt.
    pub fn batch_limit(&self, now: Duration) -> Option<BatchLimit> {
        // A probe must find the link empty, so the smallest window applies until it has been sent.
        let window = if self.is_probe_due(now) { WINDOW_BYTES_MIN } else { self.window_bytes };

        // Never wait unless a receipt is outstanding: nothing else would open the window again.
        if self.awaits_receipt() && self.in_flight() >= window {
            return None;
        }

        let bytes = (window / 4).min(BatchLimit::WHOLE_MESSAGES.bytes);
        Some(BatchLimit { bytes, allows_fragments: true })
    }

    /// Records a batch that [`SendWindow::batch_limit`] allowed at `now`. Returns whether it must request a receipt.
    pub fn on_sent(&mut self, bytes: usize, now: Duration) -> bool {
        self.sent += bytes as u64;
        let is_probe = self.is_probe_due(now);
        self.probed_period = Some(period_of(now));

        // Receipts cost CPU time, so they are rare while the link keeps up. The earlier bytes may then have arrived
        // long ago, and are no evidence of its bandwidth.
        let (requested, interval, in_flight) = match self.pending.back() {
            Some(latest) => (latest.sent, self.window_bytes / 8, self.in_flight()),
            None => (self.confirmed, self.window_bytes / 2, bytes),
        };
        if !is_probe && self.sent - requested < interval as u64 {
            return false;
        }

        self.pending.push_back(PendingReceipt {
            sent_at: now,
            sent: self.sent,
            in_flight,
            window_bytes: self.window_bytes,
            is_probe,
        });
        true
    }

    /// Records the next receipt, and adjusts the window. A receipt that was not requested is ignored.
    pub fn on_receipt(&mut self, now: Duration) {
        let Some(receipt) = self.pending.pop_front() else { return };
        self.confirmed = receipt.sent;

        // Only a probe may raise the base. Any other long round trip may be due to this connection's own queue.
        let round_trip = now.saturating_sub(receipt.sent_at);
        if receipt.is_probe || round_trip < self.base_round_trip {
            self.base_round_trip = round_trip;
        }

        let queue_delay = self.base_round_trip.clamp(QUEUE_DELAY_MIN, QUEUE_DELAY_MAX);
        let target = self.base_round_trip + queue_delay;
        let mut factor = target.div_duration_f64(round_trip).min(GROWTH_MAX);
        // On a long link the target is close to the round trip, so their ratio alone would open the window slowly.
        if round_trip < self.base_round_trip + queue_delay / 4 {
            factor = factor.max(UNQUEUED_GROWTH_MIN);
        }
        let scale = |bytes: usize| (bytes as f64 * factor) as usize + WINDOW_BYTES_MIN;

        // Only bytes that were in flight justify growth. Shrinking starts from the window of that time, so that the
        // late receipts of one round trip do not compound.
        let grown = self.window_bytes.max(scale(receipt.in_flight));
        self.window_bytes = grown.min(scale(receipt.window_bytes)).min(WINDOW_BYTES_MAX);
    }

    /// Whether a requested receipt has not arrived yet.
    pub fn awaits_receipt(&self) -> bool {
        !self.pending.is_empty()
    }

    fn in_flight(&self) -> usize {
        (self.sent - self.confirmed) as usize
    }

    fn is_probe_due(&self, now: Duration) -> bool {
        self.probed_period != Some(period_of(now))
    }
}

fn period_of(now: Duration) -> u64 {
    now.as_secs() / PROBE_PERIOD_SECONDS
}
