//! The memory of a call that watches or waits for a lock, for `watch`. None of it comes from the responses of reads.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_etcd::watch::StreamMemory;
use skerry_net::admission::{AdmittedCall, Budget, Reservation, UNACCOUNTED_BYTES_MAX};

/// Memory for what a request leaves behind, perhaps for days: watchers, or the name and value of a lock's waiter.
///
/// It counts as decoded requests, and against a smaller budget too, so that most is always left for other requests.
pub(super) struct RetainedMemory {
    reservations: [Reservation; 2],
    /// A budget would grant more than this, without counting it.
    bytes_max: usize,
}

impl RetainedMemory {
    pub(super) fn new(call: &AdmittedCall, budget: &Arc<Budget>) -> RetainedMemory {
        let decoded = call.decoded_memory();
        RetainedMemory {
            reservations: [budget.empty_reservation(decoded.resource_group()), decoded],
            bytes_max: budget.bytes_max(),
        }
    }

    /// Changes nothing if it fails.
    pub(super) fn try_resize(&mut self, bytes: usize) -> bool {
        let bytes = if bytes > UNACCOUNTED_BYTES_MAX { bytes } else { 0 };
        let [limited, decoded] = &mut self.reservations;
        if bytes > self.bytes_max || !limited.try_resize(bytes) {
            return false;
        }
        let fits = decoded.try_resize(bytes);
        if !fits {
            let _shrunk = limited.try_resize(decoded.bytes());
        }
        fits
    }
}

pub(super) struct WatchMemory {
    /// Keeps the call counted while a task cleans up after it.
    pub(super) call: Arc<AdmittedCall>,
    watchers: Mutex<RetainedMemory>,
    events: Mutex<Reservation>,
}

impl WatchMemory {
    pub(super) fn new(call: Arc<AdmittedCall>, retained: &Arc<Budget>) -> Arc<WatchMemory> {
        let watchers = Mutex::new(RetainedMemory::new(&call, retained));
        Arc::new(WatchMemory { watchers, events: Mutex::new(call.response_memory()), call })
    }

    /// Returns the memory of the events that the stream has just returned.
    pub(super) fn take_events(&self) -> Reservation {
        std::mem::replace(&mut self.events.lock(), self.call.response_memory())
    }
}

impl StreamMemory for WatchMemory {
    fn try_reserve_watchers(&self, bytes: usize) -> bool {
        self.watchers.lock().try_resize(bytes)
    }

    fn try_reserve_events(&self, bytes: usize) -> bool {
        self.events.lock().try_resize(bytes)
    }

    fn reserve_events(&self, bytes: usize) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let reserved = self.take_events().resize(bytes).await;
            *self.events.lock() = reserved;
        })
    }

    fn is_under_pressure(&self) -> bool {
        !self.events.lock().can_spare(0)
    }
}

#[cfg(test)]
mod tests {
    use skerry_net::admission::{Admission, AdmissionClient};

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn watchers_and_lock_waiters_are_limited_and_leave_memory_for_requests() {
        let admission = Admission::new(MIB, 60 * MIB, "the limit");
        let call = admission
            .admit(&AdmissionClient::new(None), &Default::default(), &Default::default())
            .unwrap();
        let budget = Budget::new(30 * MIB);
        let retain = |bytes| {
            let mut retained = RetainedMemory::new(&call, &budget);
            retained.try_resize(bytes).then_some(retained)
        };
        assert!(retain(16 * MIB).is_none());

        let held: Vec<_> = std::iter::from_fn(|| retain(MIB)).into_iter().collect();
        assert_eq!(held.len(), 20);
        assert!(call.decoded_memory().try_resize(20 * MIB));
        assert!(call.response_memory().try_resize(30 * MIB));
    }
}
