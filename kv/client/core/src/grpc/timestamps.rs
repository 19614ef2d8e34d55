//! Fetches timestamps from the scheduler. A stream has one message in flight, which asks for a timestamp per caller.
//!
//! With a single stream, a caller waits for the message in flight and then for its own: up to two round trips. So a
//! distant scheduler gets several streams. Pipelining on one stream would not do, because a member that relays a stream
//! to the leader passes on one batch at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_proto::pdpb::{TsoRequest, TsoResponse};
use skerry_proto::types::Ts;
use tokio::runtime::Handle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::scheduler_client::{SchedulerClient, largest_timestamp};
use super::stream::{OpenFuture, ResponseSender, SharedStream, StreamProtocol};
use crate::error::Result;

/// One more stream is used for each multiple of this latency. A near scheduler gets one stream, with large batches.
const LATENCY_PER_STREAM: Duration = Duration::from_millis(5);
const STREAMS_MAX: usize = 16;

/// A stream that opens on first use.
#[derive(Default)]
struct StreamSlot {
    stream: OnceLock<SharedStream<TsoProtocol>>,
    /// When the stream last sent a message.
    sent_at: Arc<Mutex<MonotonicTime>>,
}

type StreamSlots = [StreamSlot; STREAMS_MAX];

/// Returns the index of the stream that can send soonest, which is the one whose last message is the oldest.
fn select_stream(slots: &StreamSlots, latency: Duration) -> usize {
    let extra_streams = (latency.as_millis() / LATENCY_PER_STREAM.as_millis()) as usize;
    let count = (1 + extra_streams).min(STREAMS_MAX);
    (0..count).min_by_key(|index| *slots[*index].sent_at.lock()).unwrap_or(0)
}

/// The source of timestamps for all callers of one transport.
pub(super) struct TimestampClient {
    scheduler: Arc<SchedulerClient>,
    /// The streams. All are replaced when one stalls.
    slots: RwLock<Arc<StreamSlots>>,
    /// How long the last successful request took.
    latency: Mutex<Duration>,
    runtime: Handle,
}

impl TimestampClient {
    /// Creates a client whose streams run on the current runtime.
    pub(super) fn new(scheduler: Arc<SchedulerClient>) -> TimestampClient {
        TimestampClient {
            scheduler,
            slots: RwLock::default(),
            latency: Mutex::default(),
            runtime: Handle::current(),
        }
    }

    /// Returns a timestamp above all that were issued before this call.
    pub(super) async fn fetch(&self) -> Result<Ts> {
        let slots = self.slots.read().clone();
        let latency = *self.latency.lock();
        let slot = &slots[select_stream(&slots, latency)];
        let stream = slot.stream.get_or_init(|| {
            let _entered = self.runtime.enter();
            SharedStream::new(TsoProtocol {
                scheduler: Arc::clone(&self.scheduler),
                sent_at: Arc::clone(&slot.sent_at),
            })
        });

        let started_at = SystemClock.monotonic();
        let stream_result = self.scheduler.with_stall_timeout(latency, stream.send(())).await;
        if let Some(Ok(ts)) = stream_result {
            self.record_latency(started_at);
            return Ok(ts);
        }

        // A single call tries every scheduler, and the next stream opens at the one that responds.
        let started_at = SystemClock.monotonic();
        let ts = Box::pin(self.scheduler.timestamp()).await?;
        self.record_latency(started_at);

        // Replace the streams after a stall, unless a concurrent caller has already done so.
        let mut current = self.slots.write();
        if stream_result.is_none() && Arc::ptr_eq(&current, &slots) {
            *current = Arc::default();
        }
        Ok(ts)
    }

    fn record_latency(&self, started_at: MonotonicTime) {
        *self.latency.lock() = SystemClock.monotonic().saturating_sub(started_at);
    }
}

/// Combines the timestamp requests of concurrent callers.
struct TsoProtocol {
    scheduler: Arc<SchedulerClient>,
    sent_at: Arc<Mutex<MonotonicTime>>,
}

impl StreamProtocol for TsoProtocol {
    type Request = ();
    type Response = Ts;
    type Outgoing = TsoRequest;
    type Incoming = TsoResponse;

    const IS_PIPELINED: bool = false;

    fn open(&self, messages: ReceiverStream<TsoRequest>) -> OpenFuture<TsoResponse> {
        let mut scheduler = self.scheduler.connection();
        Box::pin(async move { scheduler.tso(messages).await })
    }

    fn size((): &()) -> usize {
        0
    }

    fn pack(&self, _: u64, requests: Vec<()>) -> TsoRequest {
        *self.sent_at.lock() = SystemClock.monotonic();
        TsoRequest { header: self.scheduler.header(), count: requests.len() as u32 }
    }

    fn unpack(message: TsoResponse, callers: &mut BTreeMap<u64, ResponseSender<Ts>>) {
        let has_expected_count = message.count as usize == callers.len();
        let largest = if has_expected_count { largest_timestamp(&message) } else { None };

        // The timestamps are consecutive, and the last caller gets the largest.
        for (caller, offset) in std::mem::take(callers).into_values().rev().zip(0..) {
            let ts = largest.map(|largest| Ts::from(largest.get() - offset));
            let _ = caller.send(ts.ok_or_else(|| Status::unavailable("no timestamp was issued")));
        }
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::pdpb::Timestamp;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn each_caller_gets_a_timestamp_of_its_own_or_none() {
        for (count, expected) in [(2, [Some(8), Some(9)]), (1, [None, None])] {
            let (first, earlier) = oneshot::channel();
            let (second, later) = oneshot::channel();
            let timestamp = Some(Timestamp { physical: 7, logical: 9, ..Default::default() });
            let message = TsoResponse { count, timestamp, ..Default::default() };
            TsoProtocol::unpack(message, &mut [(1, first), (2, second)].into());
            let timestamps = [earlier, later]
                .map(|mut receiver| receiver.try_recv().unwrap().ok().map(Ts::logical));
            assert_eq!(timestamps, expected);
        }
    }

    #[test]
    fn only_a_distant_scheduler_gets_several_requests_at_once() {
        for (latency_ms, expected) in [(1, [0, 0, 0, 0]), (10, [0, 1, 2, 0]), (400, [0, 1, 2, 3])] {
            let slots = StreamSlots::default();
            let selected = [1, 2, 3, 4].map(|now_ms| {
                let index = select_stream(&slots, Duration::from_millis(latency_ms));
                *slots[index].sent_at.lock() = Duration::from_millis(now_ms);
                index
            });
            assert_eq!(selected, expected);
        }
    }
}
