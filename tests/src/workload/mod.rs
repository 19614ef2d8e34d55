//! Writers that run in the background while a test injects faults, and the check that no write was lost.
//!
//! 1. [`Workload::builder`] chooses the [`RequestMode`], the [`KeyPattern`] and the pace. Each writer is a thread.
//! 2. Every write is recorded in a [`Ledger`] before it is sent, and again when it is acknowledged. A test that needs
//!    no background writers uses a ledger alone.
//! 3. [`Workload::finish`] stops the writers, reads all keys back, and panics if a write was lost or has failed.
//!
//! It checks no order between clients. Three other loads do: [`HistoryLoad`] checks linearizability, [`WatchedBank`]
//! transactions and watches, and [`SchedulerLoad`] timestamps and ids.

mod history;
mod ledger;
mod scheduler_load;
mod watched_bank;
mod writer;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use skerry_base::time::spawn;
use skerry_client::Options;
use skerry_client::blocking::Client;

pub use history::{HistoryLoad, HistoryReport};
pub use ledger::{AttemptedWrite, Ledger, numbered_value};
pub use scheduler_load::SchedulerLoad;
pub use watched_bank::{BankMirror, WatchedBank};

use self::writer::Connection;
use crate::client::Router;
use crate::wait::{Stopwatch, sleep_for, until, until_ok};

/// How a write is sent.
#[derive(Clone, Copy)]
pub enum RequestMode {
    /// A raw put through `skerry-client`, which retries. A failure is one that an application would see.
    Raw,
    /// A transaction through `skerry-client`.
    Transactions,
    /// A raw put, a get that must return its value, and a transaction, through `skerry-client`.
    Mixed,
    /// A raw put that is sent once, through a [`Router`]. Failures are allowed.
    WithoutRetries { timeout: Duration },
}

/// Which keys a write sets.
#[derive(Clone, Copy)]
pub enum KeyPattern {
    /// Each writer overwrites this many keys of its own in turn. They are evenly distributed hexadecimal numbers.
    PerWriter(u64),
    /// A function of the writer's number and of a number that is unique to the write. Several keys must be written
    /// atomically: by a transaction, or without retries in one region.
    Custom(fn(writer: usize, unique: u64) -> Vec<Bytes>),
}

#[must_use]
pub struct WorkloadBuilder {
    scheduler: SocketAddr,
    client: Option<Client>,
    ledger: Ledger,
    requests: RequestMode,
    writers: usize,
    keys: KeyPattern,
    prefix: &'static str,
    value_size: usize,
    pause: Duration,
    allows_failures: bool,
}

impl WorkloadBuilder {
    pub fn requests(self, requests: RequestMode) -> Self {
        Self { requests, ..self }
    }

    pub fn writers(self, writers: usize) -> Self {
        Self { writers, ..self }
    }

    pub fn keys(self, keys: KeyPattern) -> Self {
        Self { keys, ..self }
    }

    /// Sets a prefix for [`KeyPattern::PerWriter`].
    pub fn prefix(self, prefix: &'static str) -> Self {
        Self { prefix, ..self }
    }

    pub fn value_size(self, value_size: usize) -> Self {
        Self { value_size, ..self }
    }

    /// Sets the pause between two writes of a writer.
    pub fn pause_ms(self, milliseconds: u64) -> Self {
        Self { pause: Duration::from_millis(milliseconds), ..self }
    }

    /// Uses this client, for TLS or other options.
    pub fn client(self, client: Client) -> Self {
        Self { client: Some(client), ..self }
    }

    /// Records in a ledger that outlives the workload.
    pub fn ledger(self, ledger: &Ledger) -> Self {
        Self { ledger: ledger.clone(), ..self }
    }

    /// Accepts failed writes, for faults that outlast a client's retries. Lost writes are never accepted.
    pub fn allow_failures(self) -> Self {
        Self { allows_failures: true, ..self }
    }

    pub fn start(mut self) -> Workload {
        self.allows_failures |= matches!(self.requests, RequestMode::WithoutRetries { .. });
        let connections: Vec<Connection> = (0..self.writers).map(|_| self.connect()).collect();
        let shared = Arc::new(Shared {
            options: self,
            is_stopping: AtomicBool::new(false),
            statistics: Mutex::new(Statistics::new()),
        });

        let mut writers = Vec::new();
        for (number, connection) in connections.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            writers.push(spawn("writer", move || writer::run(&shared, number, connection)));
        }
        Workload { shared, writers }
    }

    fn connect(&self) -> Connection {
        let client = || self.client.clone().unwrap_or_else(|| retrying_client(self.scheduler));
        match self.requests {
            RequestMode::Raw => Connection::Raw(client()),
            RequestMode::Transactions => Connection::Transactions(client()),
            RequestMode::Mixed => Connection::Mixed(client()),
            RequestMode::WithoutRetries { timeout } => {
                Connection::WithoutRetries(Router::new(self.scheduler, timeout))
            }
        }
    }
}

/// Returns a `skerry-client` that, like TiKV's clients, repeats a raw write whose response was lost.
pub fn retrying_client(scheduler: SocketAddr) -> Client {
    let client = until_ok("the cluster is ready", || Client::connect(&scheduler.to_string()));
    client
        .with_options(Options::default().with_repeat_raw_writes(true).with_atomic_raw_writes(false))
}

struct Shared {
    options: WorkloadBuilder,
    is_stopping: AtomicBool,
    statistics: Mutex<Statistics>,
}

struct Statistics {
    acknowledged: u64,
    /// Counts by error message.
    failures: BTreeMap<String, u64>,
    latencies_us: Histogram<u64>,
    since_acknowledged: Stopwatch,
    longest_pause: Duration,
}

impl Statistics {
    fn new() -> Statistics {
        Statistics {
            acknowledged: 0,
            failures: BTreeMap::new(),
            // Up to an hour, with three significant digits.
            latencies_us: Histogram::new_with_max(3_600_000_000, 3).expect("the limits are fixed"),
            since_acknowledged: Stopwatch::start(),
            longest_pause: Duration::ZERO,
        }
    }
}

#[must_use = "only `finish` checks the writes"]
pub struct Workload {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Connection>>,
}

impl Workload {
    /// By default, four writers each overwrite 100 raw keys with values of 100 bytes, and pause 5 ms between writes.
    pub fn builder(scheduler: SocketAddr) -> WorkloadBuilder {
        WorkloadBuilder {
            scheduler,
            client: None,
            ledger: Ledger::default(),
            requests: RequestMode::Raw,
            writers: 4,
            keys: KeyPattern::PerWriter(100),
            prefix: "",
            value_size: 100,
            pause: Duration::from_millis(5),
            allows_failures: false,
        }
    }

    /// Returns the number of acknowledged writes so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.statistics.lock().acknowledged
    }

    /// Waits until `count` writes that begin after this call are acknowledged.
    #[track_caller]
    pub fn wait_for_writes(&self, count: u64) {
        // Each writer may have one older write in flight.
        let goal = self.acknowledged() + self.writers.len() as u64 + count;
        until("more writes are acknowledged", || {
            self.assert_no_failure();
            (self.acknowledged() >= goal).then_some(())
        });
    }

    /// Stops the writers, reads all keys back, and checks them. Returns the number of acknowledged writes.
    #[track_caller]
    pub fn finish(mut self) -> u64 {
        // A writer's connection has the routes, so this also works while the scheduler is down.
        let mut connection = self.join().pop().expect("there is a writer");
        connection.read_back(&self.shared.options.ledger);

        self.assert_no_failure();
        assert!(self.acknowledged() > 0, "no write was acknowledged, so nothing was checked");
        self.acknowledged()
    }

    /// Stops the writers of a cluster that is down. The test checks their [ledger](WorkloadBuilder::ledger) later.
    pub fn stop(mut self) {
        self.join();
    }

    fn join(&mut self) -> Vec<Connection> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        self.writers.drain(..).map(|writer| writer.join().expect("it does not panic")).collect()
    }

    #[track_caller]
    fn assert_no_failure(&self) {
        if !self.shared.options.allows_failures {
            let failures = self.shared.statistics.lock().failures.clone();
            assert!(failures.is_empty(), "writes have failed: {failures:?}");
        }
    }

    // ---- Measurements, for `crate::measured` --------------------------------------------------------

    /// Forgets the latencies and pauses so far.
    pub fn reset_measurements(&self) {
        let mut statistics = self.shared.statistics.lock();
        statistics.latencies_us.reset();
        statistics.since_acknowledged = Stopwatch::start();
        statistics.longest_pause = Duration::ZERO;
    }

    /// Returns a quantile of the write latency: 0.99 for the p99, or 1.0 for the maximum.
    pub fn latency(&self, quantile: f64) -> Duration {
        Duration::from_micros(
            self.shared.statistics.lock().latencies_us.value_at_quantile(quantile),
        )
    }

    /// Waits until writes succeed again, and returns the longest time without an acknowledged write.
    pub fn longest_pause(&self) -> Duration {
        self.wait_for_writes(1);
        self.shared.statistics.lock().longest_pause
    }

    /// Waits for `time`, and returns the acknowledged writes per second.
    pub fn rate_over(&self, time: Duration) -> f64 {
        let before = self.acknowledged();
        let watch = Stopwatch::start();
        sleep_for(time);
        (self.acknowledged() - before) as f64 / watch.elapsed().as_secs_f64()
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
