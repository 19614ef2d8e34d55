//! Delay, bandwidth and loss for [proxies](crate::proxy) and [networks](crate::network). This module only computes
//! when bytes arrive.
//!
//! A proxy carries a byte stream, so it cannot drop a packet. It imitates what an application sees when TCP recovers
//! from a loss: the lost bytes, and all later ones of that connection, arrive late. It imitates no congestion control.

use std::time::Duration;

use skerry_base::random::Rng;

const PACKET_BYTES: usize = 1_500;
/// Linux waits at least this long before it retransmits a packet that no later packet shows to be missing.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// How many times in a row a packet can be lost.
const RETRANSMISSIONS_MAX: u32 = 6;
/// A packet that would wait longer than this for bandwidth is dropped, as by a router whose buffer is full.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(50);

/// The properties of a link. The default is a perfect link.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct LinkShape {
    round_trip: Duration,
    megabits_per_second: Option<u64>,
    loss_percent: u64,
    packet_bytes_max: Option<usize>,
    drops_new_connections: bool,
}

impl LinkShape {
    /// Delays each direction by half of this time.
    pub fn round_trip_ms(self, milliseconds: u64) -> Self {
        Self { round_trip: Duration::from_millis(milliseconds), ..self }
    }

    /// Limits the bandwidth of each direction, which all connections share.
    pub fn megabits_per_second(self, rate: u64) -> Self {
        assert!(rate > 0, "block the link instead");
        Self { megabits_per_second: Some(rate), ..self }
    }

    pub fn loss_percent(self, loss_percent: u64) -> Self {
        Self { loss_percent, ..self }
    }

    /// Drops larger packets without an ICMP message, as an MTU black hole does. A proxy ignores this.
    pub fn packet_bytes_max(self, bytes: usize) -> Self {
        Self { packet_bytes_max: Some(bytes), ..self }
    }

    /// Drops the packets that open a connection, as a firewall with a full table does. A proxy ignores this.
    pub fn drop_new_connections(self) -> Self {
        Self { drops_new_connections: true, ..self }
    }
}

/// When some bytes have left their sender, and when they reach their receiver.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Transmission {
    pub(crate) sent_at: Duration,
    pub(crate) arrives_at: Duration,
}

/// One direction of a link.
pub(crate) struct ShapedLink {
    shape: LinkShape,
    /// When all bytes so far will have been sent.
    idle_at: Duration,
    rng: Rng,
}

impl ShapedLink {
    pub(crate) fn new(shape: LinkShape, seed: u64) -> ShapedLink {
        ShapedLink { shape, idle_at: Duration::ZERO, rng: Rng::new(seed) }
    }

    /// Queues `bytes` behind those that the link is already sending.
    pub(crate) fn transmit(&mut self, bytes: usize, now: Duration) -> Transmission {
        let sent_at = self.enqueue(bytes, now);
        let delay = self.shape.round_trip / 2 + self.recovery_time(bytes);
        Transmission { sent_at, arrives_at: sent_at + delay }
    }

    /// Returns whether the link drops every packet of this kind.
    pub(crate) fn filters_out(&self, bytes: usize, opens_connection: bool) -> bool {
        let is_too_large = self.shape.packet_bytes_max.is_some_and(|limit| bytes > limit);
        is_too_large || (opens_connection && self.shape.drops_new_connections)
    }

    /// Queues one IP packet. Returns when it arrives, or `None` if it is lost.
    pub(crate) fn transmit_packet(&mut self, bytes: usize, now: Duration) -> Option<Duration> {
        if self.idle_at > now + QUEUE_DELAY_MAX || self.rng.percent(self.shape.loss_percent) {
            return None;
        }
        Some(self.enqueue(bytes, now) + self.shape.round_trip / 2)
    }

    /// Reserves bandwidth for `bytes`, and returns when they will have been sent.
    fn enqueue(&mut self, bytes: usize, now: Duration) -> Duration {
        let nanos = self.shape.megabits_per_second.map_or(0, |rate| bytes as u64 * 8_000 / rate);
        self.idle_at = self.idle_at.max(now) + Duration::from_nanos(nanos);
        self.idle_at
    }

    /// Chooses which packets are lost, and returns the time until all of them have been retransmitted.
    fn recovery_time(&mut self, bytes: usize) -> Duration {
        let LinkShape { round_trip, loss_percent, .. } = self.shape;

        // The receiver notices a gap at once. Only a timeout reveals the loss of the last packet, and it doubles.
        let has_gap = (1..bytes.div_ceil(PACKET_BYTES)).any(|_| self.rng.percent(loss_percent));
        let mut time = if has_gap { round_trip } else { Duration::ZERO };
        for attempt in 0..RETRANSMISSIONS_MAX {
            if !self.rng.percent(loss_percent) {
                break;
            }
            time += (RETRANSMISSION_TIMEOUT + round_trip) * 2_u32.pow(attempt);
        }
        time
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_queue_for_bandwidth_but_not_for_delay() {
        let ms = Duration::from_millis;
        let shape = LinkShape::default().round_trip_ms(100).megabits_per_second(8);
        let mut link = ShapedLink::new(shape, 1);

        for (now, sent_at) in [(0, 10), (0, 20), (500, 510)] {
            let expected = Transmission { sent_at: ms(sent_at), arrives_at: ms(sent_at + 50) };
            assert_eq!(link.transmit(10_000, ms(now)), expected);
        }
    }

    #[test]
    fn a_full_queue_drops_packets() {
        let shape = LinkShape::default().round_trip_ms(100).megabits_per_second(1);
        let mut link = ShapedLink::new(shape, 1);

        for (now, arrival) in [(0, Some(90)), (0, Some(130)), (0, None), (40, Some(170))] {
            let arrives_at = link.transmit_packet(5_000, Duration::from_millis(now));
            assert_eq!(arrives_at, arrival.map(Duration::from_millis));
        }
    }

    #[test]
    fn a_lost_packet_arrives_after_a_timeout() {
        let mut link = ShapedLink::new(LinkShape::default().loss_percent(10), 1);
        let arrivals = (0..10_000).map(|_| link.transmit(100, Duration::ZERO).arrives_at);
        let late = arrivals.filter(|arrival| *arrival >= RETRANSMISSION_TIMEOUT).count();
        assert!((800..1_200).contains(&late), "{late}");
    }
}
