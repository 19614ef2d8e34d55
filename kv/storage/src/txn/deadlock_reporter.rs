//! Reports local lock waits to the cluster's deadlock detector, and fails those that it finds deadlocked.
//!
//! The detector ([`super::deadlock`]) runs on one of the stores. A [`DetectorTransport`] delivers messages to it:
//!
//! 1. A wait is reported when it begins, soon after its key gets a new holder, and every [`REPORT_INTERVAL`].
//! 2. The detector responds only if an edge closes a cycle. That edge's wait then fails with the cycle
//!    ([`ReportedWaits::on_deadlock`]).
//! 3. When a transaction stops waiting for a key, that is reported too.
//!
//! Any message may be lost: reports are repeated, and stale edges expire. Waits continue in the meantime, and some may
//! time out instead.
//!
//! The reporter has no clock and no streams, and does not know where the detector is. Real stores and the
//! simulator therefore run the same code.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use parking_lot::Mutex;
use skerry_base::runtime::{Runtime, timeout};
use skerry_proto::deadlock::{
    DeadlockRequest, DeadlockRequestType, DeadlockResponse, WaitForEntry,
};

use super::error::{WaitEdge, key_hash};
use super::lock_waits::{DeadlockFuture, DeadlockWatcher, WaitInfo};

/// How often a wait is reported. Short enough that an edge does not expire when one report is lost.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A new wait checks this often whether its lock has a new holder. An older one checks less often.
const HOLDER_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Delivers messages to the detector.
pub trait DetectorTransport: Send + Sync {
    /// Sends the message if that is possible without waiting, and drops it otherwise.
    fn send(&self, message: DeadlockRequest);
}

/// Reports local lock waits to the cluster's deadlock detector. Cheap to clone.
#[derive(Clone)]
pub struct DeadlockReporter {
    transport: Arc<dyn DetectorTransport>,
    runtime: Arc<dyn Runtime>,
    reported_waits: Arc<ReportedWaits>,
}

/// The reported waits that have not ended yet.
#[derive(Debug, Default)]
pub struct ReportedWaits {
    /// Never held across an await.
    waits: Mutex<Waits>,
}

/// Response channels by transaction and user key. No list is empty.
type Waits = BTreeMap<(u64, Bytes), Vec<oneshot::Sender<DeadlockResponse>>>;

impl ReportedWaits {
    /// Delivers a cycle found by the detector to the requests whose edge closes it.
    pub fn on_deadlock(&self, response: &DeadlockResponse) {
        let Some(entry) = &response.entry else { return };
        let senders = self.waits.lock().remove(&(entry.txn, entry.key.clone()));
        for sender in senders.into_iter().flatten() {
            // The request may have stopped waiting.
            let _ = sender.send(response.clone());
        }
    }

    /// The number of reported waits.
    pub fn waiter_count(&self) -> usize {
        self.waits.lock().values().map(Vec::len).sum()
    }

    /// Registers a wait, and returns the channel that receives its deadlock, if one is found.
    fn begin(&self, entry: &WaitForEntry) -> oneshot::Receiver<DeadlockResponse> {
        let (sender, response) = oneshot::channel();
        self.waits.lock().entry((entry.txn, entry.key.clone())).or_default().push(sender);
        response
    }

    /// Removes the finished waits for this transaction and key. Returns whether none is left.
    fn end(&self, entry: &WaitForEntry) -> bool {
        let edge_id = (entry.txn, entry.key.clone());
        let mut waits = self.waits.lock();
        let Some(senders) = waits.get_mut(&edge_id) else { return true };

        senders.retain(|sender| !sender.is_canceled());
        let is_empty = senders.is_empty();
        if is_empty {
            waits.remove(&edge_id);
        }
        is_empty
    }
}

impl DeadlockReporter {
    /// Creates a reporter. The caller must deliver the detector's responses to [`DeadlockReporter::reported_waits`].
    pub fn new(
        transport: Arc<dyn DetectorTransport>,
        runtime: Arc<dyn Runtime>,
    ) -> DeadlockReporter {
        DeadlockReporter { transport, runtime, reported_waits: Arc::default() }
    }

    pub fn reported_waits(&self) -> Arc<ReportedWaits> {
        Arc::clone(&self.reported_waits)
    }

    /// Reports a wait repeatedly. Returns only on a deadlock, with the cycle.
    async fn report_until_deadlock(&self, wait_info: WaitInfo) -> Vec<WaitEdge> {
        let Ok(key) = wait_info.key.user_key() else { return pending().await };
        let started_at = self.runtime.now();
        // The holder and the wait time are filled in before each report.
        let entry = WaitForEntry {
            txn: wait_info.waiter.get(),
            wait_for_txn: 0,
            key_hash: key_hash(&key),
            key,
            resource_group_tag: wait_info.tag.clone(),
            wait_time: 0,
        };

        // Register before the first report, so that the response cannot be missed.
        let mut report =
            ReportGuard { reporter: self, response: self.reported_waits.begin(&entry), entry };
        let mut refresh_at = started_at;
        loop {
            // The lock may have changed hands, which can close a cycle.
            let now = self.runtime.now();
            let waited = now.saturating_sub(started_at);
            if let Some(holder) = wait_info.holder()
                && (now >= refresh_at || holder.get() != report.entry.wait_for_txn)
            {
                report.entry.wait_for_txn = holder.get();
                report.entry.wait_time = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
                self.send(DeadlockRequestType::Detect, report.entry.clone());
            }
            if now >= refresh_at {
                refresh_at = now + REPORT_INTERVAL;
            }

            let pause = (waited / 2).max(HOLDER_CHECK_INTERVAL_MIN).min(refresh_at - now);
            match timeout(&*self.runtime, pause, &mut report.response).await {
                None => {}
                Some(Ok(response)) => return cycle_from_response(&response),
                Some(Err(_canceled)) => return pending().await,
            }
        }
    }

    fn send(&self, kind: DeadlockRequestType, entry: WaitForEntry) {
        self.transport.send(DeadlockRequest { tp: kind.into(), entry: Some(entry) });
    }
}

impl DeadlockWatcher for DeadlockReporter {
    fn watch(&self, wait_info: WaitInfo) -> DeadlockFuture {
        let reporter = self.clone();
        Box::pin(async move { reporter.report_until_deadlock(wait_info).await })
    }
}

/// Reports the end of a wait when dropped.
struct ReportGuard<'a> {
    reporter: &'a DeadlockReporter,
    entry: WaitForEntry,
    response: oneshot::Receiver<DeadlockResponse>,
}

impl Drop for ReportGuard<'_> {
    fn drop(&mut self) {
        // Closing the channel marks this wait as finished for `end`.
        self.response.close();
        // Keep the edge if a duplicate of the request is still waiting.
        if self.reporter.reported_waits.end(&self.entry) {
            self.reporter.send(DeadlockRequestType::CleanUpWaitFor, self.entry.clone());
        }
    }
}

/// Returns the edges of the cycle in order, starting with the one that closed it.
fn cycle_from_response(response: &DeadlockResponse) -> Vec<WaitEdge> {
    response.entry.iter().chain(&response.wait_chain).map(WaitEdge::from_wire).collect()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use skerry_base::runtime::BoxFuture;
    use skerry_proto::types::Ts;

    use super::*;
    use crate::mvcc::Key;
    use crate::txn::deadlock::Detector;
    use crate::txn::lock_waits::{LockTurn, LockWait, LockWaits};

    type Ending = Pin<Box<dyn Future<Output = Result<LockTurn, Vec<WaitEdge>>>>>;

    /// Records sent messages, and has a manual clock.
    #[derive(Default)]
    struct Memory {
        now: Mutex<Duration>,
        messages: Mutex<Vec<DeadlockRequest>>,
    }

    impl Memory {
        fn pass(&self, milliseconds: u64) {
            *self.now.lock() += Duration::from_millis(milliseconds);
        }

        /// Drains the sent messages, as (kind, waiter, holder, wait time).
        fn messages(&self) -> Vec<(DeadlockRequestType, u64, u64, u64)> {
            let messages = std::mem::take(&mut *self.messages.lock());
            let short = |message: DeadlockRequest| {
                let kind = message.tp();
                let entry = message.entry.unwrap();
                (kind, entry.txn, entry.wait_for_txn, entry.wait_time)
            };
            messages.into_iter().map(short).collect()
        }
    }

    struct FakeTransport(Arc<Memory>);

    impl DetectorTransport for FakeTransport {
        fn send(&self, message: DeadlockRequest) {
            self.0.messages.lock().push(message);
        }
    }

    impl Runtime for FakeTransport {
        fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
            let memory = Arc::clone(&self.0);
            let end = self.now() + span;
            Box::pin(poll_fn(move |_| {
                if *memory.now.lock() >= end { Poll::Ready(()) } else { Poll::Pending }
            }))
        }

        fn now(&self) -> Duration {
            *self.0.now.lock()
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            unreachable!("the deadlock reporter spawns no tasks");
        }
    }

    fn setting() -> (Arc<Memory>, DeadlockReporter, Arc<LockWaits>) {
        let memory = Arc::new(Memory::default());
        let transport = Arc::new(FakeTransport(Arc::clone(&memory)));
        let reporter = DeadlockReporter::new(transport.clone(), transport);
        (memory, reporter, LockWaits::new())
    }

    /// Transaction 20 waits for a key held by 10.
    fn wait(waits: &Arc<LockWaits>, reporter: &DeadlockReporter) -> Ending {
        let key = Key::from_user_key(b"k");
        let waiter = Ts::from(20);
        let tag = Bytes::new();
        let joined: Result<LockWait, _> = waits.enqueue(&key, Ts::from(10), waiter, &tag);
        let Ok(wait) = joined else { panic!("there is no cycle here") };
        Box::pin(wait.with_deadlock_watcher(reporter, waiter, &key, &tag).turn_or_deadlock())
    }

    fn poll(ending: &mut Ending) -> Option<Result<LockTurn, Vec<WaitEdge>>> {
        match ending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(ended) => Some(ended),
            Poll::Pending => None,
        }
    }

    const DETECT: DeadlockRequestType = DeadlockRequestType::Detect;
    const OVER: DeadlockRequestType = DeadlockRequestType::CleanUpWaitFor;

    #[test]
    fn a_wait_is_reported_again_until_it_ends() {
        let (memory, reporter, waits) = setting();
        let mut waiting = wait(&waits, &reporter);
        assert!(poll(&mut waiting).is_none());
        assert_eq!(memory.messages(), [(DETECT, 20, 10, 0)]);

        memory.pass(499);
        assert!(poll(&mut waiting).is_none() && memory.messages().is_empty());

        memory.pass(1);
        assert!(poll(&mut waiting).is_none());
        assert_eq!(memory.messages(), [(DETECT, 20, 10, 500)]);

        waits.wake(&Key::from_user_key(b"k"));
        assert!(matches!(poll(&mut waiting), Some(Ok(_))));
        drop(waiting);
        assert_eq!(memory.messages(), [(OVER, 20, 10, 500)]);
        assert_eq!(reporter.reported_waits().waiter_count(), 0, "nothing is left of it");
    }

    #[test]
    fn a_new_holder_is_reported_before_the_interval_is_over() {
        let (memory, reporter, waits) = setting();
        let key = Key::from_user_key(b"k");
        let mut waiting = wait(&waits, &reporter);
        assert!(poll(&mut waiting).is_none());
        assert_eq!(memory.messages(), [(DETECT, 20, 10, 0)]);

        let _older_waiter = waits.enqueue(&key, Ts::from(10), Ts::from(15), &Bytes::new());
        waits.wake(&key);
        memory.pass(10);
        assert!(poll(&mut waiting).is_none());
        assert_eq!(memory.messages(), [(DETECT, 20, 15, 10)]);
    }

    #[test]
    fn a_wait_that_goes_on_in_another_request_is_not_over() {
        let (memory, reporter, waits) = setting();
        let mut first = wait(&waits, &reporter);
        let mut second = wait(&waits, &reporter);
        assert!(poll(&mut first).is_none() && poll(&mut second).is_none());
        assert_eq!(memory.messages().len(), 2);
        drop(first);
        assert_eq!((memory.messages(), reporter.reported_waits().waiter_count()), (Vec::new(), 1));
        drop(second);
        assert_eq!(memory.messages(), [(OVER, 20, 10, 0)]);
    }

    #[test]
    fn a_wait_that_closes_a_cycle_ends_with_a_deadlock() {
        let (memory, reporter, waits) = setting();
        let mut waiting = wait(&waits, &reporter);
        assert!(poll(&mut waiting).is_none());

        let mut detector = Detector::default();
        let back = WaitForEntry { txn: 10, wait_for_txn: 20, ..WaitForEntry::default() };
        detector.handle_request(
            DeadlockRequest { tp: DETECT.into(), entry: Some(back) },
            Duration::ZERO,
        );
        let message = memory.messages.lock().remove(0);
        let answer = detector.handle_request(message, Duration::ZERO).expect("a cycle");
        reporter.reported_waits().on_deadlock(&answer);

        let Some(Err(cycle)) = poll(&mut waiting) else { panic!("it would wait for ever") };
        let report: Vec<_> =
            cycle.iter().map(|edge| (edge.waiter.get(), edge.holder.get())).collect();
        assert_eq!(report, [(20, 10), (10, 20)]);
        assert_eq!(memory.messages(), [(OVER, 20, 10, 0)]);
        assert_eq!(reporter.reported_waits().waiter_count(), 0);
    }
}
