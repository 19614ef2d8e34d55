//! Runs one workload: drives the clients, prints progress on stderr every second, and returns an [`Outcome`].
//!
//! A batch request counts as one operation. Keys per second are reported alongside operations per second.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::Pair;
use skerry_server::metrics::cpu_seconds;
use tokio::task::JoinSet;

use super::bank::Bank;
use super::keys::{Rng, key_bytes, value_bytes};
use super::resource_usage::{ResourceUsage, raft_log_bytes};
use super::servers::Servers;
use super::stats::{self, ClientWindow, LatencyWindow, Outcome};
use super::target::Target;
use super::workload::{Operation, OperationGenerator, RunParams, Workload};
use crate::error::{Error, Result};

/// Backoff after a failed operation.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);
/// How long operations may go on after an interrupt.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Random keys tried to find one in another region.
const OTHER_REGION_TRIES: u32 = 200;

pub struct WorkloadRun {
    workload: Workload,
    target: Arc<Target>,
    interrupted: Arc<AtomicBool>,
    /// Set for the bank workload.
    bank: Option<Bank>,
    generator: OperationGenerator,
    windows: Vec<ClientWindow>,
    params: RunParams,
    /// The interval between one client's operations, if the rate is fixed.
    operation_interval: Option<Duration>,
    /// Operations that may still begin.
    remaining_operations: AtomicU64,
    is_stopped: AtomicBool,
    is_quiet: bool,
}

impl WorkloadRun {
    pub fn new(
        workload: Workload,
        params: &RunParams,
        target: &Arc<Target>,
        bank: Option<Bank>,
        interrupted: &Arc<AtomicBool>,
    ) -> Arc<WorkloadRun> {
        let pace = |rate: u64| Duration::from_secs_f64(params.clients as f64 / rate as f64);
        Arc::new(WorkloadRun {
            workload,
            target: target.clone(),
            interrupted: interrupted.clone(),
            bank,
            generator: OperationGenerator::new(
                workload,
                params.keys,
                params.read_percent,
                params.distribution,
            ),
            windows: (0..params.clients).map(|_| ClientWindow::new(LatencyWindow::new())).collect(),
            params: params.clone(),
            operation_interval: params.rate.map(pace),
            remaining_operations: AtomicU64::new(params.operations.unwrap_or(u64::MAX)),
            is_stopped: AtomicBool::new(false),
            is_quiet: params.is_quiet,
        })
    }

    /// Runs the workload to its end, or until one of `servers` exits.
    pub async fn measure(self: Arc<WorkloadRun>, mut servers: Option<&mut Servers>) -> Outcome {
        let clock = SystemClock;
        let statuses = servers.as_deref().map(Servers::status_addresses).unwrap_or_default();
        let mut clients = JoinSet::new();
        for number in 0..self.windows.len() {
            clients.spawn(self.clone().run_client(number));
        }
        // Discard the operations of the warm-up.
        if !self.params.warm_up.is_zero() {
            tokio::time::sleep(self.params.warm_up).await;
            stats::drain_windows(&self.windows);
        }
        let log_before = raft_log_bytes(&statuses).await;
        let before = sample_usage(servers.as_deref());
        let repeated_before = self.target.retries();
        let began = clock.monotonic();
        // Report every second until time is up, the clients finish, or the run must stop early.
        let mut all = LatencyWindow::new();
        let mut have_ended = false;
        let mut seconds = tokio::time::interval(Duration::from_secs(1));
        seconds.tick().await;
        loop {
            tokio::select! {
                _ = seconds.tick() => {
                    self.print_progress(&mut all, clock.monotonic() - began);
                    let running = servers.as_deref_mut().map(Servers::check_running);
                    have_ended = running.is_some_and(|running| running.is_err());
                    if have_ended || self.should_stop() {
                        break;
                    }
                }
                ended = clients.join_next() => if ended.is_none() { break },
                () = tokio::time::sleep(self.params.duration.saturating_sub(clock.monotonic() - began)) => break,
            }
        }
        self.stop_clients(clients, have_ended).await;
        let elapsed = clock.monotonic() - began;
        all.merge(&stats::drain_windows(&self.windows));
        // Resource usage cannot be read once a server has exited.
        let after = sample_usage(servers.as_deref().filter(|_| !have_ended));
        let log_after = raft_log_bytes(&statuses).await;
        if let (Some(bank), Ok(cluster)) = (&self.bank, self.target.as_skerry()) {
            bank.final_audit(cluster).await;
        }
        Outcome {
            workload: self.workload.name(),
            clients: self.windows.len(),
            elapsed,
            window: all,
            retries: self.target.retries() - repeated_before,
            regions: self.target.region_count(),
            client_cpu: after.0 - before.0,
            servers: after.1.zip(before.1).map(|(after, before)| after.since(&before)),
            raft_log_bytes: log_after.zip(log_before).map(|(after, before)| after - before),
            batch_size: self.batch_size(),
            user_bytes: self.user_bytes(),
            bank: self.bank.as_ref().map(Bank::report),
        }
    }

    /// Whether the run must stop early.
    fn should_stop(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
            || self.bank.as_ref().is_some_and(Bank::has_violation)
    }

    /// Bytes of keys and values that one operation writes.
    fn user_bytes(&self) -> u64 {
        self.workload.writes_per_operation()
            * self.params.batch_size as u64
            * self.params.pair_bytes()
    }

    /// Keys per operation; `None` for scans and transactions.
    fn batch_size(&self) -> Option<u64> {
        self.workload.supports_batches().then_some(self.params.batch_size as u64)
    }

    /// Waits for operations in flight. After an interrupt or a server's exit, waits at most [`GRACE_PERIOD`], because the
    /// cluster may not respond.
    async fn stop_clients(&self, mut clients: JoinSet<()>, have_ended: bool) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let drained = async { while clients.join_next().await.is_some() {} };
        if have_ended || self.interrupted.load(Ordering::Relaxed) {
            // Dropping the set aborts the remaining clients.
            drop(tokio::time::timeout(GRACE_PERIOD, drained).await)
        } else {
            drained.await
        }
    }

    /// Prints a progress line for the last second, and adds that second to `all`.
    fn print_progress(&self, all: &mut LatencyWindow, passed: Duration) {
        let window = stats::drain_windows(&self.windows);
        if !self.is_quiet {
            // Without batches, keys/s equals ops/s.
            let keys = self
                .batch_size()
                .filter(|batch| *batch > 1)
                .map_or(String::new(), |batch| format!("{:>9} keys/s   ", window.count() * batch));
            eprintln!(
                "{:>15} {:>4.0} s {:>8} ops/s   {keys}p50 {:>7.2} ms   p99 {:>7.2} ms   failed {}",
                self.workload.name(),
                passed.as_secs_f64(),
                window.count(),
                window.quantile_ms(0.5),
                window.quantile_ms(0.99),
                window.failure_count(),
            );
        }
        all.merge(&window);
    }

    fn try_start_operation(&self) -> bool {
        let take = |left: u64| left.checked_sub(1);
        !self.is_stopped.load(Ordering::Relaxed)
            && self
                .remaining_operations
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)
                .is_ok()
    }

    async fn run_client(self: Arc<WorkloadRun>, number: usize) {
        let clock = SystemClock;
        let mut rng = Rng::new(self.params.seed.wrapping_mul(1_000_003) ^ number as u64);
        // Stagger the clients' starts.
        let mut due =
            clock.monotonic() + self.operation_interval.unwrap_or_default().mul_f64(rng.fraction());
        while self.try_start_operation() {
            if let Some(pace) = self.operation_interval {
                tokio::time::sleep(due.saturating_sub(clock.monotonic())).await;
                if self.is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let done = self.run_operation(&mut rng).await;
                // Measure from the due time, so that a stall also counts against the operations queued behind it.
                self.record(number, done, clock.monotonic() - due).await;
                due += pace;
            } else {
                let began = clock.monotonic();
                let done = self.run_operation(&mut rng).await;
                self.record(number, done, clock.monotonic() - began).await;
            }
        }
    }

    async fn record(&self, client: usize, done: Result<()>, time: Duration) {
        let slot = || self.windows[client].lock();
        match done {
            Ok(()) => slot().record_success(time),
            Err(error) => {
                slot().record_failure(error.to_string());
                // Without a backoff, immediate failures would hog the CPU.
                tokio::time::sleep(FAILURE_BACKOFF).await;
            }
        }
    }

    async fn run_operation(&self, rng: &mut Rng) -> Result<()> {
        let (operation, number) = self.generator.next(rng);
        if self.params.batch_size > 1 {
            return self.run_batch_operation(operation, number, rng).await;
        }
        let key = key_bytes(number, self.params.key_size);
        let put = async |rng: &mut Rng| self.target.put(&key, self.value(rng)).await;
        match operation {
            Operation::Get => self.target.get(&key).await.map(drop),
            Operation::Put | Operation::Insert => put(rng).await,
            Operation::Scan => self.target.scan(&key, self.params.scan_length).await.map(drop),
            Operation::ReadModifyWrite => {
                self.target.get(&key).await?;
                put(rng).await
            }
            Operation::TxnOneRegion => {
                let pairs = self.pairs(&key, adjacent_key(&key), rng);
                self.target.as_skerry()?.write(pairs).await
            }
            Operation::TxnTwoRegions => {
                let other = self.key_in_another_region(&key, rng)?;
                let pairs = self.pairs(&key, other, rng);
                self.target.as_skerry()?.write(pairs).await
            }
            Operation::FourPuts => {
                let other = self.key_in_another_region(&key, rng)?;
                let mut put = |key| self.target.put(key, self.value(rng));
                // Prewrites go side by side, commits one after the other.
                tokio::try_join!(put(&key), put(&other))?;
                put(&key).await?;
                put(&other).await
            }
            Operation::Transfer => {
                self.require_bank()?.transfer(self.target.as_skerry()?, rng).await
            }
            Operation::Audit => self.require_bank()?.audit(self.target.as_skerry()?).await,
        }
    }

    /// Like `run_operation`, for a batch of keys in one request (two for a read-modify-write).
    async fn run_batch_operation(
        &self,
        operation: Operation,
        number: u64,
        rng: &mut Rng,
    ) -> Result<()> {
        let numbers = self.generator.batch_keys(operation, number, self.params.batch_size, rng);
        let size = self.params.key_size;
        let keys: Vec<_> = numbers.into_iter().map(|number| key_bytes(number, size)).collect();
        if matches!(operation, Operation::Get | Operation::ReadModifyWrite) {
            self.target.get_many(keys.clone()).await?;
        }
        if operation != Operation::Get {
            let pairs = keys.into_iter().map(|key| (key, self.value(rng))).collect();
            self.target.put_many(pairs).await?;
        }
        Ok(())
    }

    fn require_bank(&self) -> Result<&Bank> {
        self.bank.as_ref().ok_or_else(|| Error("no account was opened".to_string()))
    }

    fn value(&self, rng: &mut Rng) -> Bytes {
        Bytes::from(value_bytes(rng, self.params.value_size))
    }

    fn pairs(&self, key: &[u8], other: Vec<u8>, rng: &mut Rng) -> Vec<Pair> {
        let one = self.value(rng);
        let two = self.value(rng);
        vec![(key.to_vec(), one.into()), (other, two.into())]
    }

    /// Returns a key outside the region of `key`.
    fn key_in_another_region(&self, key: &[u8], rng: &mut Rng) -> Result<Vec<u8>> {
        let cluster = self.target.as_skerry()?;
        for _ in 0..OTHER_REGION_TRIES {
            let other = key_bytes(rng.next_u64(), self.params.key_size);
            if !cluster.is_same_region(key, &other) {
                return Ok(other);
            }
        }
        Err(Error("all keys lie in one region: use --regions 2 or more".to_string()))
    }
}

/// Returns the CPU seconds of this process and the resource usage of the servers.
fn sample_usage(servers: Option<&Servers>) -> (f64, Option<ResourceUsage>) {
    (cpu_seconds(None), servers.map(Servers::resource_usage))
}

/// Returns a key that sorts just after `key`.
fn adjacent_key(key: &[u8]) -> Vec<u8> {
    let mut other = key.to_vec();
    let last = other.last_mut().expect("a key has bytes");
    *last = last.saturating_add(1);
    other
}
