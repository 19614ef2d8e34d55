//! Accounts for the memory of calls that watch or wait for a lock. None of it comes from the budget for read responses.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_etcd::watch::StreamMemory;
use skerry_net::admission::{AdmittedCall, Budget, Reservation, UNACCOUNTED_BYTES_MAX};

/// Memory for state that outlives its request, possibly by days: watchers, or the name and value of a lock's waiter.
///
/// It counts against the budget for decoded requests and also against a smaller budget, so that most of the memory for
/// decoded requests always remains available to other requests.
pub(super) struct RetainedMemory {
    /// The reservation in the smaller budget, which is only for retained state.
    retained: Reservation,
    /// The reservation of the same size in the budget for decoded requests.
    decoded: Reservation,
    /// The largest allowed size. A budget would grant a larger reservation without counting the excess.
    bytes_max: usize,
}

impl RetainedMemory {
    pub(super) fn new(call: &AdmittedCall, budget: &Arc<Budget>) -> RetainedMemory {
        let decoded = call.decoded_memory();
        RetainedMemory {
            retained: budget.empty_reservation(call.holder().clone()),
            decoded,
            bytes_max: budget.bytes_max(),
        }
    }

    /// Reserves memory that the call can do without, if the budget stays mostly free.
    pub(super) fn if_spare(
        call: &AdmittedCall,
        budget: &Arc<Budget>,
        bytes: usize,
    ) -> Option<RetainedMemory> {
        let mut memory = RetainedMemory::new(call, budget);
        (memory.retained.can_spare(bytes) && memory.try_resize(bytes)).then_some(memory)
    }

    /// Resizes both reservations without waiting. On failure, returns `false` and leaves both unchanged.
    pub(super) fn try_resize(&mut self, bytes: usize) -> bool {
        let bytes = if bytes > UNACCOUNTED_BYTES_MAX { bytes } else { 0 };
        if bytes > self.bytes_max || !self.retained.resize_or_reclaim(bytes) {
            return false;
        }

        let fits = self.decoded.resize_or_reclaim(bytes);
        if !fits {
            // Undo the first resize. Shrinking always succeeds.
            self.retained.resize_best_effort(self.decoded.bytes());
        }
        fits
    }
}

/// The memory of one watch stream: its watchers, and the events that it is about to send.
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

    /// Takes the reservation for the events that the stream has just returned.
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

        let held: Vec<_> = std::iter::from_fn(|| retain(MIB)).collect();
        assert_eq!(held.len(), 20);
        assert!(call.decoded_memory().try_resize(20 * MIB));
        assert!(call.response_memory().try_resize(30 * MIB));
    }

    #[test]
    fn optional_memory_leaves_most_of_the_budget_to_watchers() {
        let admission = Admission::new(MIB, 60 * MIB, "the limit");
        let call = admission
            .admit(&AdmissionClient::new(None), &Default::default(), &Default::default())
            .unwrap();
        let budget = Budget::new(30 * MIB);
        let held: Vec<_> =
            std::iter::from_fn(|| RetainedMemory::if_spare(&call, &budget, MIB)).collect();
        assert_eq!(held.len(), 10);
    }
}
