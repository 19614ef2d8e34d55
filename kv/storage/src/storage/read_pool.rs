//! Threads for the reads that must not run on the caller's thread, which serves the network.
//!
//! | a read that is | runs on |
//! | --- | --- |
//! | short, with all its blocks in memory | the caller's thread ([`try_read_cached`]) |
//! | short, and needs the disk | one of many threads, which mostly wait |
//! | long: the rest of a scan, a checksum, a large batch | one of few threads, which mostly compute |
//!
//! A read is a [`ReadJob`] that does a bounded *slice* of its work at a time, then queues again. Resource groups take
//! turns ([`FairQueue`]), and so do each resource group's new reads and its long ones. So many scans of a million pairs
//! delay a scan of ten by only a slice. A read whose caller is gone (deadline, closed connection) stops at its next
//! slice.
//!
//! The queues are bounded. Long reads wait for a [`Permit`], except for the first few of each resource group, and
//! admission control limits the short ones. A simulator can call [`ReadPool::run_next_slice`] instead of using threads.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use skerry_base::time::{self, Clock as _, MonotonicTime, SystemClock};
use skerry_raftstore::engine::cache_only;

use super::fair_queue::{FairQueue, WorkKind};
use super::future::{ResultSender, StorageFuture};
use super::permits::{Permit, Permits};
use super::stages::{Stage, wait_in_stage};
use crate::account::{self, RequestAccount, ResourceGroup};
use crate::error::{Error, Result};

/// The most keys that one slice looks up.
pub(crate) const SLICE_KEYS: usize = 256;
/// The most pairs that one slice scans. Deleted and expired pairs count too, so that they cannot monopolize a thread.
pub(crate) const SLICE_PAIRS: usize = 1_024;
/// A slice ends once it has read this many bytes.
pub(crate) const SLICE_BYTES: usize = 1 << 20;
/// The most pairs in the first slice of a scan, which counts as a short read.
pub(crate) const FIRST_SLICE_PAIRS: usize = 256;

/// The most threads for short reads.
const DISK_THREADS_MAX: usize = 256;

/// The number of reads that a resource group may queue without a permit, because the long reads of another group can
/// hold all permits for minutes.
const GROUP_JOBS_MIN: usize = 4;
/// All slices count the same in the fair queue, because the work of each is bounded.
const SLICE_COST: usize = 1;

/// A slice that takes this long has stalled.
const STALL_MIN: Duration = Duration::from_secs(2);
/// A slice that has been running for this long hangs.
const HANG_MIN: Duration = Duration::from_secs(5);
/// Two stalls within this time are no accident.
const STALL_MEMORY: Duration = Duration::from_secs(30);

/// A read that does its work in bounded slices, between which other reads can run.
pub trait ReadJob: Send + 'static {
    type Output: Send + 'static;

    /// Runs the next bounded slice. Returns `None` while work remains. Not called again after a result.
    fn run_slice(&mut self) -> Result<Option<Self::Output>>;
}

/// A function is a job whose slices are its calls.
impl<F, T> ReadJob for F
where
    F: FnMut() -> Result<Option<T>> + Send + 'static,
    T: Send + 'static,
{
    type Output = T;

    fn run_slice(&mut self) -> Result<Option<T>> {
        self()
    }
}

/// Runs `read` on this thread. If it needs the disk, refunds its charges and returns `None`.
pub fn try_read_cached<T>(read: impl FnOnce() -> T) -> Option<T> {
    account::refund_if_none(|| cache_only::run(read))
}

/// Runs long reads, and short reads that need the disk, on separate threads. The owner must call [`ReadPool::stop`].
pub struct ReadPool {
    /// Limits the number of long reads in progress.
    permits: Arc<Permits>,
    long: Arc<WorkerPool>,
    short: Arc<WorkerPool>,
}

/// A queue and its threads, which are started when they are needed.
struct WorkerPool {
    name: &'static str,
    threads_max: usize,
    /// Never locked while a slice runs.
    queue: Mutex<Queue>,
    /// Signals one thread per new job, and all threads when the pool stops.
    job_available: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: FairQueue<(ResourceGroup, Box<dyn Task>)>,
    /// Once set, new jobs are rejected and queued ones finish.
    stopping: bool,
    threads: Vec<JoinHandle<()>>,
    /// The threads that wait for a job.
    idle_threads: usize,
    stalls: Stalls,
}

/// Notices slices that take far longer than their bounded work can explain.
#[derive(Default)]
struct Stalls {
    /// For each thread, when it began the slice that it is running.
    running_since: Vec<Option<MonotonicTime>>,
    /// When the last stall ended, and the one before it.
    last_ended_at: Option<MonotonicTime>,
    previous_ended_at: Option<MonotonicTime>,
}

impl Stalls {
    fn end_slice(&mut self, thread: usize, now: MonotonicTime) {
        let Some(started_at) = self.running_since[thread].take() else { return };
        if now < started_at + STALL_MIN {
            return;
        }

        // Slices that overlap have met the same stall.
        if self.last_ended_at.is_some_and(|ended_at| ended_at < started_at) {
            self.previous_ended_at = self.last_ended_at;
        }
        self.last_ended_at = Some(now);
    }

    /// One short stall may be an accident, such as a pause of the process.
    fn are_serious(&self, now: MonotonicTime) -> bool {
        let is_hung = self.running_since.iter().flatten().any(|at| now >= *at + HANG_MIN);
        is_hung || self.previous_ended_at.is_some_and(|at| now < at + STALL_MEMORY)
    }
}

/// A queued job whose output type is erased.
trait Task: Send {
    /// Runs one slice. Returns the task if work remains.
    fn run_slice(self: Box<Self>) -> Option<Box<dyn Task>>;
}

/// A [`ReadJob`] whose caller waits for the result.
struct JobTask<J: ReadJob> {
    job: J,
    sender: ResultSender<J::Output>,
    account: Option<RequestAccount>,
    _permit: Option<Permit>,
}

impl<J: ReadJob> Task for JobTask<J> {
    fn run_slice(mut self: Box<Self>) -> Option<Box<dyn Task>> {
        if self.sender.is_canceled() {
            return None;
        }

        let output = match &self.account {
            Some(account) => account.enter(|| self.job.run_slice()),
            None => self.job.run_slice(),
        };
        let Some(result) = output.transpose() else { return Some(self) };
        let _ = self.sender.send(result);
        None
    }
}

/// A job without a result. Its function returns whether work remains.
struct DetachedTask<F>(F);

impl<F: FnMut() -> bool + Send + 'static> Task for DetachedTask<F> {
    fn run_slice(mut self: Box<Self>) -> Option<Box<dyn Task>> {
        if (self.0)() { Some(self) } else { None }
    }
}

impl ReadPool {
    /// Starts a pool that holds at most `jobs_max` reads. If `threads` is 0, the caller must call
    /// [`ReadPool::run_next_slice`].
    pub fn start(threads: usize, jobs_max: usize) -> Arc<ReadPool> {
        // Short reads mostly wait, and a network disk needs many of them at a time.
        let disk_threads = (threads * 32).min(DISK_THREADS_MAX);
        Arc::new(ReadPool {
            permits: Permits::new(jobs_max, jobs_max),
            long: WorkerPool::new("read", threads),
            short: WorkerPool::new("read-disk", disk_threads),
        })
    }

    /// Whether a client's read waits for a thread.
    pub fn has_waiting_clients(&self) -> bool {
        let queue = self.long.queue.lock();
        queue.jobs.len() > queue.jobs.group_len(ResourceGroup::Background)
    }

    /// Whether a read hangs, or reads have stalled more than once lately.
    pub fn do_reads_stall(&self) -> bool {
        let now = SystemClock.monotonic();
        [&self.short, &self.long].iter().any(|pool| pool.queue.lock().stalls.are_serious(now))
    }

    /// Waits until a thread for short reads and one for long reads have each run an empty job.
    pub async fn wait_for_turn(&self) {
        for pool in [&self.short, &self.long] {
            // This fails only if the pool has stopped.
            let _ = pool.submit(|| -> Result<Option<()>> { Ok(Some(())) }, None).await;
        }
    }

    /// Runs a long read to completion.
    pub async fn run<J: ReadJob>(&self, job: J) -> Result<J::Output> {
        let is_exempt = RequestAccount::current().is_some()
            && self.long.queue.lock().jobs.group_len(account::resource_group()) < GROUP_JOBS_MIN;
        let permit = if is_exempt { None } else { Some(self.permits.acquire(1).await) };
        wait_in_stage(Stage::Other, self.long.submit(job, permit)).await
    }

    /// Runs a short read: on this thread, and again on another if it needs the disk.
    pub async fn run_short<T: Send + 'static>(
        &self,
        read: impl Fn() -> T + Send + 'static,
    ) -> Result<T> {
        match try_read_cached(&read) {
            Some(result) => Ok(result),
            None => self.run_uncached(read).await,
        }
    }

    /// Runs a short read that needs the disk.
    pub async fn run_uncached<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let mut read = Some(read);
        let job = move || -> Result<Option<T>> { Ok(read.take().map(|read| read())) };
        wait_in_stage(Stage::Other, self.short.submit(job, None)).await
    }

    /// Runs the first slice of a job as a short read, and the rest as a long one. `new_job` may be called twice.
    pub async fn run_short_first<J: ReadJob>(
        &self,
        new_job: impl Fn() -> J + Send + 'static,
    ) -> Result<J::Output> {
        let run_first_slice = move || {
            let mut job = new_job();
            (job.run_slice(), job)
        };
        let (output, job) = self.run_short(run_first_slice).await?;
        match output? {
            Some(output) => Ok(output),
            None => self.run(job).await,
        }
    }

    /// Calls `slice` on the threads for short reads, once in each turn of `group`, until it returns `false`.
    pub fn spawn(&self, group: ResourceGroup, slice: impl FnMut() -> bool + Send + 'static) {
        self.short.push(group, Box::new(DetachedTask(slice)));
    }

    /// Runs one slice of the first queued read. Returns `false` if there is none.
    pub fn run_next_slice(&self) -> bool {
        for pool in [&self.short, &self.long] {
            let task = pool.queue.lock().jobs.pop();
            if let Some(task) = task {
                pool.run_slice(task);
                return true;
            }
        }
        false
    }

    /// Finishes queued jobs, rejects new ones, and joins the threads.
    pub fn stop(&self) {
        for pool in [&self.short, &self.long] {
            let mut queue = pool.queue.lock();
            queue.stopping = true;
            let threads = std::mem::take(&mut queue.threads);
            drop(queue);

            pool.job_available.notify_all();
            for thread in threads {
                // A panic in the thread would already have terminated the process.
                let _ = thread.join();
            }
        }

        // A pool without threads may still have queued jobs.
        while self.run_next_slice() {}
    }
}

impl WorkerPool {
    fn new(name: &'static str, threads_max: usize) -> Arc<WorkerPool> {
        Arc::new(WorkerPool {
            name,
            threads_max,
            queue: Mutex::new(Queue::default()),
            job_available: Condvar::new(),
        })
    }

    /// Queues `job` under the account of the current request, and returns the future of its result.
    fn submit<J: ReadJob>(
        self: &Arc<Self>,
        job: J,
        permit: Option<Permit>,
    ) -> StorageFuture<J::Output> {
        let group = account::resource_group();
        let account = RequestAccount::current();
        let (sender, future) = StorageFuture::channel();
        let task = Box::new(JobTask { job, sender, account, _permit: permit });
        if self.push(group, task) { future } else { StorageFuture::ready(Err(Error::Stopping)) }
    }

    /// Queues a new task, and starts a thread if the idle ones do not suffice. Returns `false` if the pool has stopped.
    fn push(self: &Arc<Self>, group: ResourceGroup, task: Box<dyn Task>) -> bool {
        let mut queue = self.queue.lock();
        if queue.stopping {
            return false;
        }

        queue.jobs.push((group, WorkKind::New), SLICE_COST, (group, task));
        if queue.jobs.len() > queue.idle_threads && queue.threads.len() < self.threads_max {
            let index = queue.threads.len();
            let name = format!("{}-{index}", self.name);
            let pool = self.clone();
            queue.stalls.running_since.push(None);
            queue.threads.push(time::spawn(&name, move || pool.run(index)));
        }
        drop(queue);

        self.job_available.notify_one();
        true
    }

    /// The main loop of the thread with this index.
    fn run(&self, index: usize) {
        loop {
            let mut queue = self.queue.lock();
            queue.stalls.end_slice(index, SystemClock.monotonic());
            let task = loop {
                if let Some(task) = queue.jobs.pop() {
                    break task;
                }
                if queue.stopping {
                    return;
                }
                queue.idle_threads += 1;
                self.job_available.wait(&mut queue);
                queue.idle_threads -= 1;
            };
            queue.stalls.running_since[index] = Some(SystemClock.monotonic());
            drop(queue);
            self.run_slice(task);
        }
    }

    /// Runs one slice of a task. If work remains, queues the task again in its group's flow for long work.
    fn run_slice(&self, (group, task): (ResourceGroup, Box<dyn Task>)) {
        if let Some(task) = task.run_slice() {
            self.queue.lock().jobs.push((group, WorkKind::Continued), SLICE_COST, (group, task));
            self.job_available.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use futures_executor::block_on;

    use super::*;

    /// Writes its name into the log at each slice.
    struct LoggedJob {
        name: &'static str,
        slices: usize,
        log: Arc<Mutex<Vec<&'static str>>>,
    }

    impl ReadJob for LoggedJob {
        type Output = &'static str;

        fn run_slice(&mut self) -> Result<Option<&'static str>> {
            self.log.lock().push(self.name);
            self.slices -= 1;
            Ok((self.slices == 0).then_some(self.name))
        }
    }

    #[test]
    fn an_attempt_that_needs_the_disk_is_not_charged() {
        account::with_keyspace_account(1, 1_000, || {
            assert!(
                try_read_cached(|| (account::charge(900), cache_only::record_miss())).is_none()
            );
            assert!(try_read_cached(|| account::charge(900)).unwrap().is_ok());
            assert!(account::charge(900).is_err());
        });
    }

    #[test]
    fn a_long_read_lets_a_short_one_pass_and_an_abandoned_one_ends() {
        let pool = ReadPool::start(0, 10);
        let log = Arc::new(Mutex::new(Vec::new()));
        let logged_job = |name, slices| LoggedJob { name, slices, log: log.clone() };
        let mut context = Context::from_waker(Waker::noop());

        let mut long = pin!(pool.run(logged_job("long", 3)));
        let mut short = pin!(pool.run(logged_job("short", 1)));
        let mut gone = Box::pin(pool.run(logged_job("gone", 1_000)));
        assert!(long.as_mut().poll(&mut context).is_pending());
        assert!(short.as_mut().poll(&mut context).is_pending());
        assert!(gone.as_mut().poll(&mut context).is_pending());

        for _ in 0..4 {
            assert!(pool.run_next_slice());
        }
        drop(gone);
        while pool.run_next_slice() {}

        assert_eq!(*log.lock(), ["long", "short", "long", "gone", "long"]);
        assert!(matches!(long.as_mut().poll(&mut context), Poll::Ready(Ok("long"))));
        assert!(matches!(short.as_mut().poll(&mut context), Poll::Ready(Ok("short"))));
    }

    #[test]
    fn many_long_reads_delay_a_short_one_by_one_slice_even_if_they_hold_all_permits() {
        for (group, permits) in [(1, 100), (2, 10)] {
            let pool = ReadPool::start(0, permits);
            let log = Arc::new(Mutex::new(Vec::new()));
            let begin = |group, name, slices| {
                let mut read = Box::pin(pool.run(LoggedJob { name, slices, log: log.clone() }));
                let poll = || read.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                assert!(account::with_keyspace_account(group, 0, poll).is_pending());
                read
            };

            let _long: Vec<_> = (0..20).map(|_| begin(1, "long", 1_000)).collect();
            assert!((0..100).all(|_| pool.run_next_slice()));

            let _short = begin(group, "short", 1);
            assert!(pool.run_next_slice() && pool.run_next_slice());
            assert!(log.lock().contains(&"short"), "of group {group}");
        }
    }

    #[test]
    fn a_hung_read_and_repeated_stalls_are_serious_but_one_stall_is_not() {
        let at = Duration::from_secs;
        let mut stalls = Stalls { running_since: vec![Some(at(10)); 2], ..Stalls::default() };
        assert!(!stalls.are_serious(at(14)));
        assert!(stalls.are_serious(at(15)));

        stalls.end_slice(0, at(16));
        stalls.end_slice(1, at(16));
        assert!(!stalls.are_serious(at(17)), "both threads have met the same stall");

        stalls.running_since[0] = Some(at(20));
        stalls.end_slice(0, at(21));
        assert!(!stalls.are_serious(at(21)), "that was only slow");

        stalls.running_since[0] = Some(at(30));
        stalls.end_slice(0, at(33));
        assert!(stalls.are_serious(at(33)));
        assert!(!stalls.are_serious(at(46)));
    }

    #[test]
    fn reads_beyond_the_capacity_wait_outside_the_pool() {
        let pool = ReadPool::start(0, 1);
        let log = Arc::new(Mutex::new(Vec::new()));
        let logged_job = |name| LoggedJob { name, slices: 1, log: log.clone() };
        let mut context = Context::from_waker(Waker::noop());

        let mut one = pin!(pool.run(logged_job("one")));
        let mut other = pin!(pool.run(logged_job("other")));
        assert!(one.as_mut().poll(&mut context).is_pending());
        assert!(other.as_mut().poll(&mut context).is_pending());

        assert!(
            pool.run_next_slice() && !pool.run_next_slice(),
            "each holds a view, and space that it keeps"
        );

        assert!(other.as_mut().poll(&mut context).is_pending());
        assert!(pool.run_next_slice(), "now there is capacity");
        assert!(matches!(other.as_mut().poll(&mut context), Poll::Ready(Ok("other"))));
    }

    #[test]
    fn a_stopped_pool_has_completed_every_read_and_refuses_new_ones() {
        let pool = ReadPool::start(2, 10);
        let log = Arc::new(Mutex::new(Vec::new()));
        let job = LoggedJob { name: "late", slices: 1, log: log.clone() };
        let before = LoggedJob { name: "before", slices: 5, log };
        assert_eq!(block_on(pool.run(before)).unwrap(), "before");
        pool.stop();
        assert!(matches!(block_on(pool.run(job)), Err(Error::Stopping)));
    }
}
