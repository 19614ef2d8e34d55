//! Rate limits for frames that do no useful work. `filter` reports the frames, and supplies the current time.
//!
//! Each such frame costs points, which come from two token buckets:
//!
//! * The connection's bucket ([`AbuseMeter`]). When it is empty, the connection is closed.
//! * The client's bucket ([`ClientBucket`]), which outlives connections. When it is empty, the connections that go on
//!   spending are slowed down. They are not closed for that, because an honest program may share the client's address.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::frames::{FrameHeader, code, flag, kind};

// The capacity and the refill rate of each kind of bucket.
const CONNECTION_POINTS: u64 = 200_000;
const CONNECTION_POINTS_PER_SECOND: u64 = 10_000;
const CLIENT_POINTS: u64 = 10 * CONNECTION_POINTS;
const CLIENT_POINTS_PER_SECOND: u64 = 25_000;
/// A connection that is at most this far in debt is never slowed down, whatever else comes from its address.
const UNTHROTTLED_POINTS_MAX: u64 = 2_000;
/// The longest pause. It is short enough that a throttled connection still responds to keepalive pings.
const THROTTLE_DELAY_MAX: Duration = Duration::from_secs(1);
/// Clients are hashed into this many buckets, so that changing addresses cannot use up memory.
const CLIENT_BUCKETS: usize = 256;

/// The control frames that may accompany a request or a frame of a response: a window update for the stream and one
/// for the connection, a priority, and the ping by which gRPC measures bandwidth.
const CONTROL_FRAMES_PER_FRAME: u64 = 4;
/// A client that reads a large frame in chunks may update its windows for each chunk.
const BYTES_PER_CONTROL_FRAME: u64 = 256;
/// Bounds the flood that a connection can save up for.
const CONTROL_FRAME_CREDIT_MAX: u64 = 200_000;
/// A DATA frame of this size is limited by bandwidth rather than by its cost to the server.
const BULK_BYTES: usize = 1 << 10;

/// A kind of frame that does no useful work. As an error, it is the kind that has emptied a connection's bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AbuseKind {
    #[error("too many cancelled requests")]
    Cancellation,
    #[error("too many streams that are reset as soon as they are opened")]
    RapidReset,
    #[error("too many frames for closed or refused streams")]
    LateFrame,
    #[error("too many malformed requests or other stream errors")]
    StreamError,
    #[error("too many SETTINGS frames")]
    Settings,
    #[error("too many {0} frames")]
    Control(&'static str),
}

impl AbuseKind {
    /// Returns the cost of one frame. The more of a kind an honest client can produce, the cheaper it is.
    /// `docs/operate/security.md` lists the resulting rates.
    fn points(self) -> u64 {
        match self {
            AbuseKind::Cancellation => 2,
            AbuseKind::RapidReset | AbuseKind::LateFrame => 10,
            AbuseKind::Control(_) => 100,
            AbuseKind::StreamError | AbuseKind::Settings => 200,
        }
    }
}

/// The points that were taken from a token bucket, and that time has not yet returned.
#[derive(Default)]
struct Debt {
    points: u64,
    repaid_until: Option<Instant>,
}

impl Debt {
    /// Reduces the debt for the time that has passed since the last call.
    fn repay(&mut self, now: Instant, points_per_second: u64) {
        let since = self.repaid_until.get_or_insert(now);
        // Only whole milliseconds are used up, so frequent calls lose nothing to rounding.
        let elapsed_ms = now.saturating_duration_since(*since).as_millis() as u64;
        *since += Duration::from_millis(elapsed_ms);
        self.points = self.points.saturating_sub(elapsed_ms * points_per_second / 1_000);
    }
}

/// The token buckets of all clients of a port.
pub(crate) struct ClientBuckets(Vec<Arc<ClientBucket>>);

impl ClientBuckets {
    pub(crate) fn new() -> ClientBuckets {
        ClientBuckets((0..CLIENT_BUCKETS).map(|_| Arc::default()).collect())
    }

    pub(super) fn get(&self, client: impl Hash) -> Arc<ClientBucket> {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(client);
        self.0[hash as usize % CLIENT_BUCKETS].clone()
    }
}

/// The bucket that the past and present connections of a client share.
#[derive(Default)]
pub(super) struct ClientBucket {
    debt: Mutex<Debt>,
    /// Has a clone for each connection that is pausing.
    pausing: Arc<()>,
}

/// Charges one connection for its useless frames, and decides when to throttle or close it.
#[derive(Default)]
pub(super) struct AbuseMeter {
    /// `None` exempts the connection from all limits.
    client: Option<Arc<ClientBucket>>,
    debt: Debt,
    /// The points that were spent since [`AbuseMeter::settle`].
    unsettled: u64,
    /// A clone of the client's `pausing` marker, held while this connection pauses.
    pausing: Option<Arc<()>>,
    /// The control frames that the requests and responses so far account for. They cost nothing.
    expected_control_frames: u64,
    /// The number of streams that were opened, less the number of resets.
    cancellable_streams: u64,
    /// The stream that the previous frame has opened.
    just_opened: Option<u32>,
    /// The kind of frame that has emptied the bucket. Once it is set, the connection must close.
    exceeded: Option<AbuseKind>,
}

impl AbuseMeter {
    pub(super) fn new(client: Option<Arc<ClientBucket>>) -> AbuseMeter {
        AbuseMeter { client, ..AbuseMeter::default() }
    }

    /// Accounts for a frame from the client.
    pub(super) fn on_received(&mut self, header: FrameHeader) {
        let just_opened = self.just_opened.take();
        match header.kind {
            kind::HEADERS => {
                self.just_opened = Some(header.stream);
                self.cancellable_streams += 1;
                self.expect_control_frames(CONTROL_FRAMES_PER_FRAME);
            }
            // The rest of a large request may be under way when the server refuses it.
            kind::DATA if header.length >= BULK_BYTES => self.refund(AbuseKind::LateFrame),
            kind::DATA if header.length > 0 => {}
            kind::DATA if header.has_flag(flag::END_STREAM) => self.on_control_frame("final DATA"),
            kind::DATA => self.on_control_frame("empty DATA"),
            kind::RST_STREAM if self.cancellable_streams > 0 => {
                self.cancellable_streams -= 1;
                let is_rapid = just_opened == Some(header.stream);
                self.charge(if is_rapid { AbuseKind::RapidReset } else { AbuseKind::Cancellation });
            }
            kind::RST_STREAM => self.on_control_frame("RST_STREAM"),
            // Never free, because a new window size is applied to every open stream.
            kind::SETTINGS => self.charge(AbuseKind::Settings),
            kind::PING => self.on_control_frame("PING"),
            kind::PRIORITY => self.on_control_frame("PRIORITY"),
            kind::WINDOW_UPDATE => self.on_control_frame("WINDOW_UPDATE"),
            kind::CONTINUATION => self.on_control_frame("CONTINUATION"),
            kind::GOAWAY => self.charge(AbuseKind::Control("GOAWAY")),
            _ => self.on_control_frame("unknown"),
        }
    }

    /// Accounts for a frame from the server. Its resets reveal every way in which a client can provoke one.
    pub(super) fn on_sent(&mut self, header: FrameHeader, error_code: Option<u32>) {
        match (header.kind, error_code) {
            (kind::HEADERS, _) => {
                self.expect_control_frames(CONTROL_FRAMES_PER_FRAME);
                // A reset is the usual way to end a stream that was served.
                self.refund(AbuseKind::RapidReset);
            }
            (kind::DATA, _) => {
                let chunks = header.length as u64 / BYTES_PER_CONTROL_FRAME;
                self.expect_control_frames(CONTROL_FRAMES_PER_FRAME + chunks);
            }
            // These are the server's own decisions.
            (kind::RST_STREAM, Some(code::NO_ERROR | code::CANCEL | code::INTERNAL_ERROR)) => {}
            (kind::RST_STREAM, Some(code::STREAM_CLOSED | code::REFUSED_STREAM)) => {
                self.charge(AbuseKind::LateFrame);
            }
            (kind::RST_STREAM, _) => self.charge(AbuseKind::StreamError),
            _ => {}
        }
    }

    /// Returns how long the connection must pause for the frames since the last call. Fails if it must be closed.
    pub(super) fn settle(&mut self, now: Instant) -> Result<Duration, AbuseKind> {
        let Some(client) = &self.client else { return Ok(Duration::ZERO) };
        if let Some(abuse) = self.exceeded {
            return Err(abuse);
        }

        self.pausing = None;
        self.debt.repay(now, CONNECTION_POINTS_PER_SECOND);
        let points = std::mem::take(&mut self.unsettled);
        if points == 0 || self.debt.points <= UNTHROTTLED_POINTS_MAX {
            return Ok(Duration::ZERO);
        }

        let mut client_debt = client.debt.lock();
        client_debt.repay(now, CLIENT_POINTS_PER_SECOND);
        client_debt.points = (client_debt.points + points).min(CLIENT_POINTS);
        if client_debt.points < CLIENT_POINTS {
            return Ok(Duration::ZERO);
        }

        // The connections that pause share the client's rate, so a connection that spends little waits little.
        let paused_connections = Arc::strong_count(&client.pausing) as u64;
        let pause = Duration::from_micros(
            points * paused_connections * 1_000_000 / CLIENT_POINTS_PER_SECOND,
        );
        let pause = pause.min(THROTTLE_DELAY_MAX);
        self.pausing = Some(client.pausing.clone());
        // A forced pause repays nothing. Otherwise slowing a flood down would keep its connection open.
        self.debt.repaid_until = Some(now + pause);
        Ok(pause)
    }

    fn expect_control_frames(&mut self, count: u64) {
        self.expected_control_frames =
            (self.expected_control_frames + count).min(CONTROL_FRAME_CREDIT_MAX);
    }

    /// Charges for a control frame, unless earlier requests and responses account for it.
    fn on_control_frame(&mut self, name: &'static str) {
        if self.expected_control_frames > 0 {
            self.expected_control_frames -= 1;
        } else {
            self.charge(AbuseKind::Control(name));
        }
    }

    fn charge(&mut self, abuse: AbuseKind) {
        self.debt.points += abuse.points();
        self.unsettled += abuse.points();
        if self.debt.points > CONNECTION_POINTS {
            self.exceeded.get_or_insert(abuse);
        }
    }

    fn refund(&mut self, abuse: AbuseKind) {
        self.debt.points = self.debt.points.saturating_sub(abuse.points());
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "only the origin of a time that the tests advance")]
mod tests {
    use super::*;

    fn header(kind: u8) -> FrameHeader {
        FrameHeader { length: 8, kind, flags: 0, stream: 1 }
    }

    fn receive(meter: &mut AbuseMeter, kinds: &[u8], times: usize) {
        for kind in kinds.repeat(times) {
            meter.on_received(header(kind));
        }
    }

    #[test]
    fn a_connection_below_the_rate_limits_is_never_closed() {
        let mut meter = AbuseMeter::new(Some(Arc::default()));
        let mut now = Instant::now();
        for _ in 0..5_000 {
            receive(&mut meter, &[kind::HEADERS, kind::DATA, kind::RST_STREAM], 100);
            receive(&mut meter, &[kind::PING, kind::SETTINGS], 1);
            meter.on_sent(header(kind::RST_STREAM), Some(1));
            now += Duration::from_millis(100);
            assert_eq!(meter.settle(now), Ok(Duration::ZERO));
        }
    }

    #[test]
    fn frames_that_accompany_responses_are_free_at_any_rate() {
        let mut meter = AbuseMeter::new(Some(Arc::default()));
        let now = Instant::now();
        for _ in 0..200_000 {
            receive(&mut meter, &[kind::HEADERS], 1);
            meter.on_sent(header(kind::HEADERS), None);
            meter.on_sent(header(kind::DATA), None);
            receive(&mut meter, &[kind::RST_STREAM, kind::WINDOW_UPDATE, kind::PING], 1);
            assert_eq!(meter.settle(now), Ok(Duration::ZERO));
        }
    }

    #[test]
    fn a_client_that_reconnects_is_slowed_down_but_a_quiet_connection_of_its_address_is_not() {
        // The first leaves before it is closed.
        for (batches, expected_closed) in [(10, 0), (100, 200)] {
            let client = Arc::new(ClientBucket::default());
            let began = Instant::now();
            let mut now = began;
            let mut pings = 0;
            let mut closed = 0;
            for _ in 0..200 {
                let mut meter = AbuseMeter::new(Some(client.clone()));
                for _ in 0..batches {
                    receive(&mut meter, &[kind::PING], 100);
                    pings += 100;
                    let Ok(pause) = meter.settle(now) else {
                        closed += 1;
                        break;
                    };

                    let mut quiet = AbuseMeter::new(Some(client.clone()));
                    receive(&mut quiet, &[kind::HEADERS, kind::DATA, kind::RST_STREAM], 50);
                    assert_eq!(quiet.settle(now), Ok(Duration::ZERO));
                    now += pause;
                }
            }
            assert_eq!(closed, expected_closed);
            assert!(pings < 25_000 + 500 * (now - began).as_secs(), "{pings} in {:?}", now - began);
        }
    }
}
