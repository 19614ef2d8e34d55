//! A low-bandwidth connection from one store to another, as over a slow or congested network.
//!
//! 1. Messages go through in order, at the connection's bandwidth: a short message waits behind a long one.
//! 2. A message that would wait too long is dropped, as by a full queue.
//! 3. The connection breaks now and then. Messages in flight are lost, and reconnecting takes a moment.
//!
//! This is only the wire. What a store puts on it is decided in `super::send_queues`.

use skerry_base::random::Rng;

use super::trace::{MILLISECOND, Moment, SECOND};

/// The lowest bandwidth. For comparison, a lightly loaded store sends a few kilobytes per second.
const BYTES_PER_SECOND_MIN: u64 = 10_000;
const BYTES_PER_SECOND_MAX: u64 = 200_000;

/// How long a message may wait behind earlier messages.
const WAIT_MAX: Moment = SECOND;

/// The shortest time until a connection breaks.
const LIFETIME_MIN: Moment = 200 * MILLISECOND;
const LIFETIME_MAX: Moment = 5 * SECOND;

const RECONNECT_DELAY_MIN: Moment = MILLISECOND;
const RECONNECT_DELAY_MAX: Moment = 300 * MILLISECOND;

/// The state of one throttled link.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    bytes_per_second: u64,
    /// When all queued messages will have been transmitted.
    free_at: Moment,
    breaks_at: Moment,
}

impl Connection {
    pub(super) fn new(now: Moment, rng: &mut Rng) -> Connection {
        let bytes_per_second = rng.between(BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX);
        let breaks_at = now + rng.between(LIFETIME_MIN, LIFETIME_MAX);
        Connection { bytes_per_second, free_at: now, breaks_at }
    }

    /// Creates a connection that never breaks.
    pub(super) fn stable(bytes_per_second: u64) -> Connection {
        Connection { bytes_per_second, free_at: 0, breaks_at: Moment::MAX }
    }

    /// Returns the delay of a message of this size, or `None` if it is lost.
    pub(super) fn transmit(&mut self, bytes: u64, now: Moment, rng: &mut Rng) -> Option<Moment> {
        if now >= self.breaks_at {
            self.free_at = now + rng.between(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX);
            self.breaks_at = self.free_at + rng.between(LIFETIME_MIN, LIFETIME_MAX);
        }

        let starts_at = self.free_at.max(now);
        if starts_at - now > WAIT_MAX {
            return None;
        }

        self.free_at = starts_at + bytes * SECOND / self.bytes_per_second;
        (self.free_at < self.breaks_at).then(|| self.free_at - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_message_waits_for_a_long_one_and_a_full_queue_takes_nothing() {
        let rng = &mut Rng::for_purpose(1, "connection");
        let mut connection =
            Connection { bytes_per_second: 1_000, free_at: 0, breaks_at: 10 * SECOND };
        assert_eq!(connection.transmit(500, 0, rng), Some(SECOND / 2));
        assert_eq!(connection.transmit(1, SECOND / 4, rng), Some(SECOND / 4 + MILLISECOND));
        assert_eq!(connection.transmit(2_000, SECOND / 2, rng), Some(2 * SECOND + MILLISECOND));
        assert_eq!(connection.transmit(1, SECOND, rng), None, "the queue is full");
        assert!(connection.transmit(1, 2 * SECOND, rng).is_some());
    }

    #[test]
    fn what_is_on_its_way_when_the_connection_breaks_is_lost_and_the_next_one_carries_again() {
        let rng = &mut Rng::for_purpose(1, "connection");
        let mut connection = Connection { bytes_per_second: 1_000, free_at: 0, breaks_at: SECOND };
        assert_eq!(connection.transmit(1_000, 0, rng), None);
        let delay = connection.transmit(1, 2 * SECOND, rng).expect("there is a new connection");
        assert!((RECONNECT_DELAY_MIN..=RECONNECT_DELAY_MAX + MILLISECOND).contains(&delay));
    }
}
