//! Frees the memory of responses to watches and keep-alives that their clients do not read.
//!
//! HTTP cannot take back a response that it has queued. Only closing the connection frees it, which normally happens
//! after `security.write-timeout`. Other watches cannot wait that long, so a watch that lacks memory closes such
//! connections early. Their clients resume, and lose no event.
//!
//! A connection that is slow but makes progress gets more time, and is closed only after the stalled connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::budget::{Reclaimer, Shortage};
use tokio::time::Instant;

use super::{AdmissionClient, Budget, Reclaim, ResourceGroup, new_budget};

/// A response is overdue after this time, plus the time that it takes at [`BYTES_PER_MS_MIN`].
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
const BYTES_PER_MS_MIN: usize = 2 << 10;
/// A connection makes progress if it accepts this much within each [`SEND_TIMEOUT`]. Ping responses are far smaller.
const PROGRESS_BYTES: usize = 8 << 10;
/// How long a response may be overdue on a connection that makes progress. There must be a limit, because the progress
/// may come from other streams.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The memory for the responses of one kind of long-lived stream.
#[derive(Clone)]
pub(super) struct StreamBudget {
    pub(super) responses: Arc<Budget>,
    pub(super) slow_readers: Arc<SlowReaders>,
}

impl StreamBudget {
    pub(super) fn new(capacity: usize) -> StreamBudget {
        let slow_readers = Arc::<SlowReaders>::default();
        StreamBudget {
            responses: new_budget(capacity, Reclaim::With(slow_readers.clone())),
            slow_readers,
        }
    }
}

/// Tracks whether the peer of a connection is still reading.
#[derive(Default)]
pub(super) struct Progress {
    /// When the connection last completed [`PROGRESS_BYTES`].
    last: Option<Instant>,
    /// The bytes that were written since `last`.
    bytes_since: usize,
}

impl Progress {
    pub(super) fn record(&mut self, bytes: usize) {
        self.bytes_since += bytes;
        if self.bytes_since >= PROGRESS_BYTES {
            *self = Progress { last: Some(now()), bytes_since: 0 };
        }
    }

    fn is_stalled(&self, now: Instant) -> bool {
        self.last.is_none_or(|last| last + SEND_TIMEOUT < now)
    }
}

/// When a response becomes overdue, and a number that makes the key unique.
type Key = (Instant, u64);

/// The unsent responses of a [`StreamBudget`].
#[derive(Default)]
pub(super) struct SlowReaders {
    unsent: Mutex<BTreeMap<Key, UnsentResponse>>,
    next_number: AtomicU64,
}

struct UnsentResponse {
    client: Arc<AdmissionClient>,
    bytes: usize,
}

/// Marks a response as unsent until it is dropped.
pub(super) struct UnsentGuard {
    readers: Arc<SlowReaders>,
    key: Key,
}

impl SlowReaders {
    /// Records that a response was passed to the connection of `client`.
    pub(super) fn track(
        self: &Arc<Self>,
        client: Arc<AdmissionClient>,
        bytes: usize,
    ) -> UnsentGuard {
        let transfer_time = Duration::from_millis((bytes / BYTES_PER_MS_MIN) as u64);
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let key = (now() + SEND_TIMEOUT + transfer_time, number);

        let replaced = self.unsent.lock().insert(key, UnsentResponse { client, bytes });
        assert!(replaced.is_none(), "two unsent responses have the same key");
        UnsentGuard { readers: self.clone(), key }
    }
}

impl Reclaimer for SlowReaders {
    /// Closes connections with overdue responses until that frees `bytes`: first the stalled ones, then the slow ones,
    /// and of each kind the most overdue first.
    fn reclaim(&self, bytes: usize, may_disconnect: &dyn Fn(ResourceGroup) -> bool) {
        let mut unsent = self.unsent.lock();
        let now = now();
        let is_stalled =
            |response: &UnsentResponse| response.client.connection.progress.lock().is_stalled(now);
        let overdue = unsent.range(..(now, 0));
        let stalled = overdue.clone().filter(|(_, response)| is_stalled(response));
        let slow = overdue
            .take_while(|((due, _), _)| *due + GRACE_PERIOD < now)
            .filter(|(_, response)| !is_stalled(response));

        let mut freed_bytes = 0;
        let mut reclaimed_keys = Vec::new();
        for (key, response) in stalled.chain(slow) {
            if freed_bytes >= bytes {
                break;
            }
            if may_disconnect(response.client.holder.group) {
                response.client.eviction().request(Shortage::UnreadResponses);
                freed_bytes += response.bytes;
                reclaimed_keys.push(*key);
            }
        }

        // The next caller needs memory of its own, and must not count on the same responses.
        for key in reclaimed_keys {
            unsent.remove(&key);
        }
    }
}

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        self.readers.unsent.lock().remove(&self.key);
    }
}

#[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::admission::{Admission, AdmittedCall};

    const MIB: usize = 1 << 20;

    fn open(admission: &Arc<Admission>, group: &str) -> Arc<AdmittedCall> {
        let client = AdmissionClient::new(Some(group));
        admission.admit(&client, &Default::default(), &Default::default()).unwrap()
    }

    /// Returns a watch with an unsent response, if there is memory for that.
    fn unread_watch(admission: &Arc<Admission>, group: &str) -> Option<(Arc<AdmittedCall>, Bytes)> {
        let call = open(admission, group);
        call.mark_as_watch();
        let memory = call.response_memory().resize(MIB).now_or_never()?;
        let response = call.track_outgoing(vec![0; MIB], memory);
        Some((call, response))
    }

    fn is_closed(call: &AdmittedCall) -> bool {
        call.client.eviction().is_requested()
    }

    #[tokio::test(start_paused = true)]
    async fn unread_watches_take_no_memory_from_reads_and_give_way_to_other_watches() {
        let admission = Admission::new(MIB, 64 * MIB, "the limit");
        let (modest, _response) = unread_watch(&admission, "other").unwrap();
        let mut unread: Vec<_> = std::iter::from_fn(|| unread_watch(&admission, "shop")).collect();
        assert!(open(&admission, "shop").response_memory().try_resize(32 * MIB));

        let reader = open(&admission, "shop");
        reader.mark_as_watch();
        let wait =
            |millis| timeout(Duration::from_millis(millis), reader.response_memory().resize(MIB));
        assert!(wait(1_900).await.is_err());
        sleep(10 * SEND_TIMEOUT).await;
        assert!(!unread.iter().any(|(call, _)| is_closed(call)), "none was overdue during a wait");

        assert!(wait(600).await.is_err());
        assert!(is_closed(&unread[0].0) && !is_closed(&unread[1].0) && !is_closed(&modest));
        unread.remove(0);
        assert!(wait(1).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_makes_progress_is_closed_late_and_last() {
        let admission = Admission::new(MIB, 64 * MIB, "the limit");
        let (slow, _slow_response) = unread_watch(&admission, "shop").unwrap();
        sleep(2 * SEND_TIMEOUT).await;
        slow.client.record_written(PROGRESS_BYTES);
        slow.disconnect_slowest_watch();
        assert!(!is_closed(&slow));

        let (stalled, _stalled_response) = unread_watch(&admission, "shop").unwrap();
        stalled.client.record_written(PROGRESS_BYTES);
        sleep(GRACE_PERIOD).await;
        slow.client.record_written(PROGRESS_BYTES);
        stalled.client.record_written(100);
        slow.disconnect_slowest_watch();
        assert!(is_closed(&stalled) && !is_closed(&slow));

        slow.disconnect_slowest_watch();
        assert!(is_closed(&slow));
    }

    #[tokio::test(start_paused = true)]
    async fn unread_keep_alives_take_no_memory_from_reads_or_watches_and_give_way() {
        let admission = Admission::new(MIB, 64 * MIB, "the limit");
        let unread = open(&admission, "shop");
        unread.mark_as_keep_alive();
        let mut responses = Vec::new();
        while let Some(memory) = unread.response_memory().resize(4 << 10).now_or_never() {
            responses.push(unread.track_outgoing(vec![0; 40], memory));
        }
        assert!(open(&admission, "shop").response_memory().try_resize(32 * MIB));
        assert!(unread_watch(&admission, "shop").is_some());

        let reader = open(&admission, "shop");
        reader.mark_as_keep_alive();
        assert!(timeout(2 * SEND_TIMEOUT, reader.response_memory().resize(4 << 10)).await.is_err());
        assert!(is_closed(&unread) && !is_closed(&reader));
    }
}
