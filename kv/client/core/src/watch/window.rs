//! Lets a watch with a small response limit fetch large responses while it has a backlog.
//!
//! A watch has one read in flight per store, so the size of a response is its throughput per round trip. A server with
//! thousands of watches cannot reserve large responses for all. A watch therefore borrows the memory for each large
//! response, and returns it once its consumer has taken the events.

use std::collections::BTreeSet;

/// The size limit of a large response, which is the most that a store sends.
const LARGE_RESPONSE_BYTES: usize = 1 << 20;

/// Sets the total of borrowed bytes, and returns whether that was granted. Lowering it always succeeds.
pub(super) type BorrowMemory = Box<dyn FnMut(usize) -> bool + Send + Sync>;

/// Chooses the size limit of each read. `S` identifies a source, which has one read in flight at most.
pub(super) struct ResponseWindow<S> {
    /// The size limit that needs no borrowed memory.
    base_bytes: usize,
    borrow: BorrowMemory,
    /// The sources whose last response suggests that they have more to send.
    backlogged: BTreeSet<S>,
    large_in_flight: BTreeSet<S>,
}

impl<S: Ord> ResponseWindow<S> {
    pub(super) fn new(base_bytes: usize, borrow: BorrowMemory) -> Self {
        ResponseWindow {
            base_bytes,
            borrow,
            backlogged: BTreeSet::new(),
            large_in_flight: BTreeSet::new(),
        }
    }

    /// Returns the size limit for a read that is about to be sent.
    pub(super) fn begin_read(&mut self, source: S) -> usize {
        let total_bytes = (self.large_in_flight.len() + 1) * LARGE_RESPONSE_BYTES;
        // The mark is used up even if the memory is refused. The next response sets it again if the backlog remains.
        if self.backlogged.remove(&source) && (self.borrow)(total_bytes) {
            self.large_in_flight.insert(source);
            return LARGE_RESPONSE_BYTES;
        }
        self.base_bytes
    }

    /// Records the size of a response, which is 0 after a failure. Its memory stays borrowed.
    pub(super) fn finish_read(&mut self, source: S, bytes: usize) {
        self.large_in_flight.remove(&source);
        if bytes >= self.base_bytes / 2 {
            self.backlogged.insert(source);
        }
    }

    /// Returns the memory of all finished reads.
    pub(super) fn release_finished(&mut self) {
        (self.borrow)(self.large_in_flight.len() * LARGE_RESPONSE_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[test]
    fn responses_are_large_only_with_a_backlog_and_with_memory() {
        const SMALL: usize = 32 << 10;
        let requested = Arc::new(AtomicUsize::new(0));
        let recorder = Arc::clone(&requested);
        let borrow = move |bytes: usize| {
            recorder.store(bytes, Relaxed);
            bytes <= LARGE_RESPONSE_BYTES
        };
        let mut window = ResponseWindow::new(SMALL, Box::new(borrow));
        for store in [1, 2] {
            assert_eq!(window.begin_read(store), SMALL);
            window.finish_read(store, SMALL);
        }
        assert_eq!([1, 2].map(|store| window.begin_read(store)), [LARGE_RESPONSE_BYTES, SMALL]);

        window.finish_read(1, 100);
        window.release_finished();
        assert_eq!(window.begin_read(1), SMALL);
        assert_eq!(requested.load(Relaxed), 0);
    }
}
