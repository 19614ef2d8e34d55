//! Runs one workload: drives the clients, prints progress on stderr every second, and returns an [`Outcome`].
//!
//! A batch request counts as one operation. Keys per second are reported alongside operations per second.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::Pair;
use skerry_server::metrics::cpu_seconds;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::bank::Bank;
use super::keys::{Rng, key_bytes, value_bytes};
use super::resource_usage::raft_log_bytes;
use super::servers::Servers;
use super::stats::{self, ClientWindow, LatencyWindow, Outcome};
use super::target::Target;
use super::workload::{Operation, OperationGenerator, RunParams, Workload};
use crate::error::{Error, Result};

/// Backoff after a failed operation.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);
/// How long operations may go on after an interrupt.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How many random keys are tried to find one in another region.
const OTHER_REGION_TRIES: u32 = 200;
/// The clients share this many windows. More would mean less contention, but every report reads all their histograms.
const WINDOW_COUNT: usize = 16;

/// The state of one running workload, shared by its clients and the progress reporter.
pub struct WorkloadRun {
    workload: Workload,
    target: Arc<Target>,
    /// Set when the process receives a stop signal.
    interrupted: Arc<AtomicBool>,
    /// Set for the bank workload.
    bank: Option<Arc<Bank>>,
    generator: OperationGenerator,
    /// The operations since the last progress report.
    windows: Vec<ClientWindow>,
    params: RunParams,
    /// The interval between one client's operations, if the rate is fixed.
    operation_interval: Option<Duration>,
    /// Operations that may still begin.
    remaining_operations: AtomicU64,
    /// Set at the end of the run, so that clients start no more operations.
    is_stopped: AtomicBool,
}

impl WorkloadRun {
    pub fn new(
        workload: Workload,
        params: &RunParams,
        target: &Arc<Target>,
        bank: Option<Bank>,
        interrupted: &Arc<AtomicBool>,
    ) -> Arc<WorkloadRun> {
        let interval_for_rate =
            |rate: u64| Duration::from_secs_f64(params.clients as f64 / rate as f64);
        // The limit applies only once the warm-up is over.
        let initial_limit = if params.warm_up.is_zero() { params.operations } else { None };

        Arc::new(WorkloadRun {
            workload,
            target: target.clone(),
            interrupted: interrupted.clone(),
            bank: bank.map(Arc::new),
            generator: OperationGenerator::new(
                workload,
                params.keys,
                params.read_percent,
                params.distribution,
            ),
            windows: (0..WINDOW_COUNT).map(|_| ClientWindow::new(LatencyWindow::new())).collect(),
            params: params.clone(),
            operation_interval: params.rate.map(interval_for_rate),
            remaining_operations: AtomicU64::new(initial_limit.unwrap_or(u64::MAX)),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Runs the workload to its end, or until one of `servers` exits.
    pub async fn measure(self: Arc<WorkloadRun>, mut servers: Option<&mut Servers>) -> Outcome {
        let clock = SystemClock;
        let status_addresses =
            servers.as_deref().map(Servers::status_addresses).unwrap_or_default();
        let mut clients = JoinSet::new();
        for number in 0..self.params.clients {
            clients.spawn(self.clone().run_client(number));
        }

        // The operations of the warm-up are discarded, and do not count towards the limit.
        if !self.params.warm_up.is_zero() {
            tokio::time::sleep(self.params.warm_up).await;
            stats::drain_windows(&self.windows);
            if let Some(limit) = self.params.operations {
                self.remaining_operations.store(limit, Ordering::Relaxed);
            }
        }

        let log_bytes_before = raft_log_bytes(&status_addresses).await;
        let client_cpu_before = cpu_seconds(None);
        let usage_before = servers.as_deref().map(Servers::resource_usage);
        let retries_before = self.target.retries();
        let started_at = clock.monotonic();

        // Report every second until time is up, the clients finish, or the run must stop early.
        let mut total = LatencyWindow::new();
        let mut has_server_exited = false;
        // One timer for the whole run: a new one is never ready at once, so overdue ticks would always come first.
        let mut deadline = pin!(tokio::time::sleep(self.params.duration));
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // The first tick completes immediately.
        ticks.tick().await;
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    self.print_progress(&mut total, clock.monotonic() - started_at);
                    has_server_exited =
                        servers.as_deref_mut().is_some_and(|servers| servers.check_running().is_err());
                    if has_server_exited || self.should_stop() {
                        break;
                    }
                }
                client = clients.join_next() => if client.is_none() { break },
                () = &mut deadline => break,
            }
        }

        self.stop_clients(clients, has_server_exited).await;
        let elapsed = clock.monotonic() - started_at;
        total.merge(&stats::drain_windows(&self.windows));

        let client_cpu_after = cpu_seconds(None);
        // Resource usage cannot be read once a server has exited.
        let usage_after =
            if has_server_exited { None } else { servers.as_deref().map(Servers::resource_usage) };
        let log_bytes_after = raft_log_bytes(&status_addresses).await;

        // The final audit follows the samples, so that its resource usage is not measured.
        if let (Some(bank), Ok(cluster)) = (&self.bank, self.target.as_skerry()) {
            bank.final_audit(cluster).await;
        }

        Outcome {
            workload: self.workload.name(),
            clients: self.params.clients,
            elapsed,
            window: total,
            retries: self.target.retries() - retries_before,
            regions: self.target.region_count(),
            client_cpu: client_cpu_after - client_cpu_before,
            servers: usage_after.zip(usage_before).map(|(after, before)| after.since(&before)),
            raft_log_bytes: log_bytes_after
                .zip(log_bytes_before)
                .map(|(after, before)| after - before),
            batch_size: self.batch_size(),
            user_bytes: self.user_bytes(),
            bank: self.bank.clone(),
        }
    }

    /// Whether the run must stop early.
    fn should_stop(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
            || self.bank.as_deref().is_some_and(Bank::has_violation)
    }

    /// Bytes of keys and values that one operation writes; 0 if not every operation writes.
    fn user_bytes(&self) -> u64 {
        self.workload.writes_per_operation()
            * self.params.batch_size as u64
            * self.params.pair_bytes()
    }

    /// Keys per operation; `None` for scans and transactions.
    fn batch_size(&self) -> Option<u64> {
        self.workload.supports_batches().then_some(self.params.batch_size as u64)
    }

    /// Waits for operations in flight. After an interrupt or a server's exit, waits at most [`GRACE_PERIOD`], because
    /// the cluster may not respond.
    async fn stop_clients(&self, mut clients: JoinSet<()>, has_server_exited: bool) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let drained = async { while clients.join_next().await.is_some() {} };
        if has_server_exited || self.interrupted.load(Ordering::Relaxed) {
            // Dropping the set aborts the remaining clients.
            let _ = tokio::time::timeout(GRACE_PERIOD, drained).await;
        } else {
            drained.await;
        }
    }

    /// Prints a progress line for the last second, and adds that second to `total`.
    fn print_progress(&self, total: &mut LatencyWindow, elapsed: Duration) {
        let window = stats::drain_windows(&self.windows);
        if !self.params.is_quiet {
            // Without batches, keys/s equals ops/s.
            let key_rate = match self.batch_size() {
                Some(size) if size > 1 => format!("{:>9} keys/s   ", window.count() * size),
                _ => String::new(),
            };
            eprintln!(
                "{:>15} {:>4.0} s {:>8} ops/s   {key_rate}p50 {:>7.2} ms   p99 {:>7.2} ms   failed {}",
                self.workload.name(),
                elapsed.as_secs_f64(),
                window.count(),
                window.quantile_ms(0.5),
                window.quantile_ms(0.99),
                window.failure_count(),
            );
        }
        total.merge(&window);
    }

    /// Claims one of the remaining operations. Returns false if there is none, or the run has stopped.
    fn try_start_operation(&self) -> bool {
        if self.is_stopped.load(Ordering::Relaxed) {
            return false;
        }
        self.remaining_operations
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1))
            .is_ok()
    }

    /// Runs the operations of one client, one at a time, until the run ends.
    async fn run_client(self: Arc<WorkloadRun>, client: usize) {
        let clock = SystemClock;
        let mut rng = Rng::new(self.params.seed.wrapping_mul(1_000_003) ^ client as u64);
        // Stagger the clients' starts.
        let mut due_at =
            clock.monotonic() + self.operation_interval.unwrap_or_default().mul_f64(rng.fraction());

        while self.try_start_operation() {
            let mut started_at = clock.monotonic();
            if let Some(interval) = self.operation_interval {
                tokio::time::sleep(due_at.saturating_sub(started_at)).await;
                if self.is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                // Measure from the due time, so that a stall also counts against the operations queued behind it.
                started_at = due_at;
                due_at += interval;
            }

            let result = self.run_operation(&mut rng).await;
            self.record(client, result, clock.monotonic() - started_at).await;
        }
    }

    /// Records an operation in the client's window, and backs off if it failed.
    async fn record(&self, client: usize, result: Result<()>, latency: Duration) {
        let window = &self.windows[client % WINDOW_COUNT];
        match result {
            Ok(()) => window.lock().record_success(latency),
            Err(error) => {
                window.lock().record_failure(error.to_string());
                // Without a backoff, immediate failures would hog the CPU.
                tokio::time::sleep(FAILURE_BACKOFF).await;
            }
        }
    }

    /// Draws the next operation and executes it.
    async fn run_operation(&self, rng: &mut Rng) -> Result<()> {
        let (operation, number) = self.generator.next(rng);
        if self.params.batch_size > 1 {
            return self.run_batch_operation(operation, number, rng).await;
        }

        let key = key_bytes(number, self.params.key_size);
        let put = async |rng: &mut Rng| self.target.put(&key, self.random_value(rng)).await;
        match operation {
            Operation::Get => self.target.get(&key).await.map(|_| ()),
            Operation::Put | Operation::Insert => put(rng).await,
            Operation::Scan => self.target.scan(&key, self.params.scan_length).await.map(|_| ()),
            Operation::ReadModifyWrite => {
                self.target.get(&key).await?;
                put(rng).await
            }
            Operation::TxnOneRegion => {
                let pairs = self.pairs(&key, adjacent_key(&key), rng);
                self.target.as_skerry()?.write(pairs).await
            }
            Operation::TxnTwoRegions => {
                let other_key = self.key_in_another_region(&key, rng)?;
                let pairs = self.pairs(&key, other_key, rng);
                self.target.as_skerry()?.write(pairs).await
            }
            Operation::FourPuts => {
                let other_key = self.key_in_another_region(&key, rng)?;
                let mut put = |key| self.target.put(key, self.random_value(rng));
                // The two prewrites are concurrent, and the two commits are sequential.
                tokio::try_join!(put(&key), put(&other_key))?;
                put(&key).await?;
                put(&other_key).await
            }
            Operation::Transfer => {
                self.require_bank()?.transfer(self.target.as_skerry()?, rng).await
            }
            Operation::Audit => self.require_bank()?.audit(self.target.as_skerry()?).await,
        }
    }

    /// Executes `operation` on a batch that includes key `number`, in one request (two for a read-modify-write).
    async fn run_batch_operation(
        &self,
        operation: Operation,
        number: u64,
        rng: &mut Rng,
    ) -> Result<()> {
        let numbers = self.generator.batch_keys(operation, number, self.params.batch_size, rng);
        let key_size = self.params.key_size;
        let keys: Vec<_> = numbers.into_iter().map(|number| key_bytes(number, key_size)).collect();

        if matches!(operation, Operation::Get | Operation::ReadModifyWrite) {
            self.target.get_many(keys.clone()).await?;
        }
        if operation != Operation::Get {
            let pairs = keys.into_iter().map(|key| (key, self.random_value(rng))).collect();
            self.target.put_many(pairs).await?;
        }
        Ok(())
    }

    fn require_bank(&self) -> Result<&Bank> {
        self.bank
            .as_deref()
            .ok_or_else(|| Error("the bank accounts have not been opened".to_string()))
    }

    fn random_value(&self, rng: &mut Rng) -> Bytes {
        Bytes::from(value_bytes(rng, self.params.value_size))
    }

    /// Returns the writes of a transaction: both keys, with random values.
    fn pairs(&self, key: &[u8], other_key: Vec<u8>, rng: &mut Rng) -> Vec<Pair> {
        vec![
            (key.to_vec(), self.random_value(rng).into()),
            (other_key, self.random_value(rng).into()),
        ]
    }

    /// Returns a key outside the region of `key`.
    fn key_in_another_region(&self, key: &[u8], rng: &mut Rng) -> Result<Vec<u8>> {
        let cluster = self.target.as_skerry()?;
        for _ in 0..OTHER_REGION_TRIES {
            let other_key = key_bytes(rng.next_u64(), self.params.key_size);
            if !cluster.is_same_region(key, &other_key) {
                return Ok(other_key);
            }
        }
        Err(Error("all keys lie in one region: use --regions 2 or more".to_string()))
    }
}

/// Returns a key that sorts next to `key`. It still ends in a hex digit, so that cleanup recognises and removes it.
fn adjacent_key(key: &[u8]) -> Vec<u8> {
    let mut other_key = key.to_vec();
    let last = other_key.last_mut().expect("benchmark keys are not empty");
    *last = match *last {
        b'9' => b'a',
        b'f' => b'e',
        digit => digit + 1,
    };
    other_key
}

#[cfg(test)]
mod tests {
    use super::adjacent_key;
    use crate::bench::keys::{is_bench_key, key_bytes};

    #[test]
    fn cleanup_recognises_every_adjacent_key() {
        for digit in *b"0123456789abcdef" {
            let mut key = key_bytes(1, 21);
            key.push(digit);

            let other_key = adjacent_key(&key);
            assert_ne!(other_key, key);
            assert!(is_bench_key(&other_key), "{}", other_key.escape_ascii());
        }
    }
}
