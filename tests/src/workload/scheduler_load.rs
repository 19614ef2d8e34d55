//! The load for tests in which schedulers fail: timestamps and ids must increase, and commits must be kept.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::spawn;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::SchedulerClient;

use super::{KeyPattern, RequestMode, Workload, retrying_client};
use crate::wait::{Stopwatch, sleep_for, until};

pub struct SchedulerLoad {
    commits: Workload,
    timestamps: SequenceMonitor,
    ids: SequenceMonitor,
}

impl SchedulerLoad {
    pub fn start(scheduler: SocketAddr) -> SchedulerLoad {
        let client = retrying_client(scheduler);
        let allocator =
            block_on(SchedulerClient::connect_with(&[scheduler.to_string()], Default::default()));
        let allocator = allocator.expect("it has just responded");

        let commits = Workload::builder(scheduler)
            .client(client.clone())
            .requests(RequestMode::Transactions)
            .writers(1)
            .keys(KeyPattern::Custom(|_, unique| vec![format!("commit-{unique}").into()]))
            .allow_failures()
            .start();
        let next_timestamp = move || Some(client.timestamp().ok()?.get());
        let next_id = move || block_on(allocator.allocate_ids(1)).ok()?.pop();
        SchedulerLoad {
            commits,
            timestamps: SequenceMonitor::start(Duration::from_millis(1), next_timestamp),
            ids: SequenceMonitor::start(Duration::from_millis(10), next_id),
        }
    }

    /// Waits until timestamps, ids and commits all make progress. Returns the longest pause between timestamps since
    /// the last call.
    pub fn wait_for_progress(&self) -> Duration {
        self.commits.wait_for_writes(1);
        self.ids.wait_for_progress();
        self.timestamps.wait_for_progress()
    }

    /// Checks everything, and returns the number of commits.
    pub fn finish(self) -> u64 {
        let commits = self.commits.finish();
        assert_eq!(self.timestamps.stats().regressions, [], "timestamps did not increase");
        assert_eq!(self.ids.stats().regressions, [], "ids did not increase");
        commits
    }
}

/// A thread that fetches numbers until this is dropped.
struct SequenceMonitor(Arc<Mutex<SequenceStats>>);

#[derive(Clone, Default)]
struct SequenceStats {
    count: u64,
    longest_pause: Duration,
    /// Pairs of consecutive numbers in which the second is not greater.
    regressions: Vec<(u64, u64)>,
}

impl SequenceMonitor {
    fn start(
        interval: Duration,
        fetch: impl Fn() -> Option<u64> + Send + 'static,
    ) -> SequenceMonitor {
        let sequence = SequenceMonitor(Arc::default());
        let shared = Arc::downgrade(&sequence.0);
        spawn("sequence", move || {
            let mut last = 0;
            let mut since_last = Stopwatch::start();
            while let Some(shared) = shared.upgrade() {
                sleep_for(interval);
                let Some(next) = fetch() else { continue };

                let mut observed = shared.lock();
                if next <= last {
                    observed.regressions.push((last, next));
                }
                observed.count += 1;
                observed.longest_pause = observed.longest_pause.max(since_last.elapsed());
                last = next;
                since_last = Stopwatch::start();
            }
        });
        sequence
    }

    fn stats(&self) -> SequenceStats {
        self.0.lock().clone()
    }

    fn wait_for_progress(&self) -> Duration {
        // The first number may have been requested before this call.
        let goal = self.stats().count + 2;
        until("the scheduler serves", || (self.stats().count >= goal).then_some(()));
        std::mem::take(&mut self.0.lock().longest_pause)
    }
}
