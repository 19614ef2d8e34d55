//! Frees the memory of watch responses that their clients do not read, for the `budget` of watches.
//!
//! HTTP cannot take back a response that it has queued. Only closing the connection frees it, which normally happens
//! after `security.write-timeout-ms`. Other watches cannot wait that long, so one that lacks memory closes such
//! connections early. Their clients resume, and lose no event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::{Client, Tenant};
use crate::locked;

/// A response is overdue after this time, plus the time that it takes at [`BYTES_PER_MS_MIN`].
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
const BYTES_PER_MS_MIN: usize = 2 << 10;

/// When a response becomes overdue, and a number that makes the key unique.
type Key = (Instant, u64);

/// The unsent watch responses of a port.
#[derive(Default)]
pub(super) struct SlowReaders {
    unsent: Mutex<BTreeMap<Key, Unsent>>,
    next_number: AtomicU64,
}

struct Unsent {
    client: Arc<Client>,
    bytes: usize,
}

/// Marks a response as unsent until it is dropped.
pub(super) struct UnsentGuard {
    readers: Arc<SlowReaders>,
    key: Key,
}

impl SlowReaders {
    /// Records that a response was passed to the connection of `client`.
    pub(super) fn track(self: &Arc<Self>, client: Arc<Client>, bytes: usize) -> UnsentGuard {
        let transfer = Duration::from_millis((bytes / BYTES_PER_MS_MIN) as u64);
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let key = (now() + SEND_TIMEOUT + transfer, number);
        locked(&self.unsent).insert(key, Unsent { client, bytes });
        UnsentGuard { readers: self.clone(), key }
    }

    /// Closes connections with overdue responses, the most overdue first, until that frees `bytes`.
    pub(super) fn disconnect(&self, bytes: usize, may_disconnect: impl Fn(Tenant) -> bool) {
        let mut unsent = locked(&self.unsent);
        let mut freed = 0;
        let mut closed = Vec::new();
        for (key, response) in unsent.range(..(now(), 0)) {
            if freed >= bytes {
                break;
            }
            if may_disconnect(response.client.tenant) {
                response.client.mark_as_slow_reader();
                freed += response.bytes;
                closed.push(*key);
            }
        }

        // The next caller needs memory of its own, and must not count on the same responses.
        for key in closed {
            unsent.remove(&key);
        }
    }
}

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        locked(&self.readers.unsent).remove(&self.key);
    }
}

#[allow(clippy::disallowed_methods, reason = "the simulator has no sockets")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::admission::{Admission, Admitted};

    const MIB: usize = 1 << 20;

    fn open(admission: &Arc<Admission>, tenant: &str) -> Arc<Admitted> {
        let client = Client::new(Some(tenant));
        admission.open(&client, &Default::default(), &Default::default()).unwrap()
    }

    /// Returns a watch with an unsent response, if there is memory for that.
    fn unread_watch(admission: &Arc<Admission>, tenant: &str) -> Option<(Arc<Admitted>, Bytes)> {
        let call = open(admission, tenant);
        call.mark_as_watch();
        let memory = call.response_memory().resized(MIB).now_or_never()?;
        let response = call.outgoing(vec![0; MIB], memory);
        Some((call, response))
    }

    fn is_closed(call: &Admitted) -> bool {
        call.client.is_slow_reader(Waker::noop())
    }

    #[tokio::test(start_paused = true)]
    async fn unread_watches_take_no_memory_from_reads_and_give_way_to_other_watches() {
        let admission = Admission::new(MIB, 64 * MIB, "the limit");
        let (modest, _response) = unread_watch(&admission, "other").unwrap();
        let mut unread = Vec::from_iter(std::iter::from_fn(|| unread_watch(&admission, "shop")));
        assert!(open(&admission, "shop").response_memory().try_resize(32 * MIB));

        let reader = open(&admission, "shop");
        reader.mark_as_watch();
        let wait =
            |millis| timeout(Duration::from_millis(millis), reader.response_memory().resized(MIB));
        assert!(wait(1_900).await.is_err());
        sleep(10 * SEND_TIMEOUT).await;
        assert!(!unread.iter().any(|(call, _)| is_closed(call)), "none was overdue during a wait");

        assert!(wait(600).await.is_err());
        assert!(is_closed(&unread[0].0) && !is_closed(&unread[1].0) && !is_closed(&modest));
        unread.remove(0);
        assert!(wait(1).await.is_ok());
    }
}
