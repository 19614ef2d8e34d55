//! Records and reports operation latencies.
//!
//! Clients write to a few shared windows, and the reporter drains them all once a second. Latencies are kept in a
//! histogram with three significant digits, up to a minute.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::bank::Bank;
use super::resource_usage::ResourceUsage;

/// The upper limit of the histogram. Higher latencies are recorded as this value.
const LATENCY_US_MAX: u64 = 60_000_000;
const SIGNIFICANT_DIGITS: u8 = 3;
const MIB: f64 = 1024.0 * 1024.0;

/// The operations of one time interval.
#[derive(Clone, Debug)]
pub(super) struct LatencyWindow {
    /// Latencies of successful operations, in microseconds.
    latencies: Histogram<u64>,
    /// Failure counts by reason.
    failures: BTreeMap<String, u64>,
}

impl LatencyWindow {
    pub(super) fn new() -> LatencyWindow {
        let latencies = Histogram::new_with_max(LATENCY_US_MAX, SIGNIFICANT_DIGITS)
            .expect("the histogram limits are valid");
        LatencyWindow { latencies, failures: BTreeMap::new() }
    }

    pub(super) fn record_success(&mut self, latency: Duration) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(LATENCY_US_MAX);
        self.latencies.saturating_record(latency_us);
    }

    pub(super) fn record_failure(&mut self, reason: String) {
        *self.failures.entry(reason).or_default() += 1;
    }

    pub(super) fn merge(&mut self, other: &LatencyWindow) {
        self.latencies.add(&other.latencies).expect("all histograms have the same limits");
        for (reason, count) in &other.failures {
            *self.failures.entry(reason.clone()).or_default() += count;
        }
    }

    /// The number of successful operations.
    pub(super) fn count(&self) -> u64 {
        self.latencies.len()
    }

    pub(super) fn failure_count(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Returns each failure reason with its count, the most frequent first.
    pub(super) fn failures(&self) -> Vec<(&str, u64)> {
        let mut failures: Vec<(&str, u64)> =
            self.failures.iter().map(|(reason, count)| (reason.as_str(), *count)).collect();
        failures.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        failures
    }

    /// Returns the latency at `quantile`, which is between 0 and 1.
    pub(super) fn quantile_ms(&self, quantile: f64) -> f64 {
        self.latencies.value_at_quantile(quantile) as f64 / 1e3
    }
}

/// A window that several clients write to.
pub(super) type ClientWindow = Mutex<LatencyWindow>;

/// Drains the windows of all clients into one.
pub(super) fn drain_windows(windows: &[ClientWindow]) -> LatencyWindow {
    let mut merged = LatencyWindow::new();
    for window in windows {
        let mut window = window.lock();
        merged.merge(&window);
        window.latencies.reset();
        window.failures.clear();
    }
    merged
}

/// The results of a finished or interrupted workload.
#[derive(Debug)]
pub struct Outcome {
    pub(super) workload: String,
    pub(super) clients: usize,
    /// The measured time, which excludes the warm-up.
    pub(super) elapsed: Duration,
    /// All operations of the measured time.
    pub(super) window: LatencyWindow,
    /// Number of retries.
    pub(super) retries: u64,
    /// The number of regions that the client knew at the end.
    pub(super) regions: usize,
    /// CPU seconds used by this process.
    pub(super) client_cpu: f64,
    /// Resource usage of the servers, if they were started for the run.
    pub(super) servers: Option<ResourceUsage>,
    /// The bytes written to the raft logs of all Skerry stores.
    pub(super) raft_log_bytes: Option<u64>,
    /// Keys per operation; `None` for scans and transactions.
    pub(super) batch_size: Option<u64>,
    /// Bytes of keys and values that one operation writes; 0 if not every operation writes.
    pub(super) user_bytes: u64,
    /// The accounts and their audits, for the `bank` workload.
    pub(super) bank: Option<Arc<Bank>>,
}

impl Outcome {
    /// Successful operations per second.
    pub(super) fn rate(&self) -> f64 {
        self.window.count() as f64 / self.elapsed.as_secs_f64()
    }

    /// Keys per second.
    fn key_rate(&self) -> Option<f64> {
        self.batch_size.map(|batch_size| self.rate() * batch_size as f64)
    }

    /// Converts total CPU seconds to microseconds per operation.
    fn us_per_operation(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.window.count().max(1) as f64
    }

    /// Write amplification: `bytes` written by all servers, per byte written by clients.
    fn write_amplification(&self, bytes: Option<u64>) -> Option<f64> {
        let client_bytes = self.window.count() * self.user_bytes;
        if client_bytes == 0 {
            return None;
        }
        Some(bytes? as f64 / client_bytes as f64)
    }

    fn server_cpu_us_per_operation(&self) -> Option<f64> {
        self.servers.map(|usage| self.us_per_operation(usage.cpu_seconds))
    }

    fn disk_write_amplification(&self) -> Option<f64> {
        self.write_amplification(self.servers.map(|usage| usage.written_bytes))
    }

    /// Throughput and latency, as (column name, cell).
    pub(super) fn performance_columns(&self) -> Vec<(&'static str, String)> {
        let latency_cell = |quantile| format!("{:.2}", self.window.quantile_ms(quantile));
        vec![
            ("workload", self.workload.clone()),
            ("ops", self.window.count().to_string()),
            ("ops/s", format!("{:.0}", self.rate())),
            ("keys/s", format_cell(self.key_rate(), 0)),
            ("p50 ms", latency_cell(0.5)),
            ("p99 ms", latency_cell(0.99)),
            ("p99.9 ms", latency_cell(0.999)),
            ("max ms", latency_cell(1.0)),
            ("failed", self.window.failure_count().to_string()),
        ]
    }

    /// Resource usage, as (column name, cell).
    pub(super) fn resource_columns(&self) -> Vec<(&'static str, String)> {
        let resident_mib = self.servers.map(|usage| usage.resident_bytes as f64 / MIB);
        vec![
            ("workload", self.workload.clone()),
            ("clients", self.clients.to_string()),
            ("regions", self.regions.to_string()),
            ("repeated", self.retries.to_string()),
            ("client us/op", format!("{:.0}", self.us_per_operation(self.client_cpu))),
            ("servers us/op", format_cell(self.server_cpu_us_per_operation(), 0)),
            ("disk B/B", format_cell(self.disk_write_amplification(), 2)),
            ("servers MiB", format_cell(resident_mib, 0)),
        ]
    }

    pub fn json(&self) -> Value {
        let failures: Vec<Value> = self
            .window
            .failures()
            .into_iter()
            .map(|(reason, count)| json!({ "reason": reason, "count": count }))
            .collect();

        json!({
            "workload": self.workload,
            "clients": self.clients,
            "operations": self.window.count(),
            "seconds": self.elapsed.as_secs_f64(),
            "per_second": self.rate(),
            "batch_size": self.batch_size,
            "keys_per_second": self.key_rate(),
            "p50_ms": self.window.quantile_ms(0.5),
            "p99_ms": self.window.quantile_ms(0.99),
            "p999_ms": self.window.quantile_ms(0.999),
            "max_ms": self.window.quantile_ms(1.0),
            "failed": self.window.failure_count(),
            "failures": failures,
            "repeated": self.retries,
            "regions": self.regions,
            "client_cpu_us_per_operation": self.us_per_operation(self.client_cpu),
            "servers_cpu_us_per_operation": self.server_cpu_us_per_operation(),
            "servers": self.servers,
            "disk_bytes_per_user_byte": self.disk_write_amplification(),
            "raft_log_bytes_per_user_byte": self.write_amplification(self.raft_log_bytes),
            "bank": self.bank.as_deref().map(Bank::json),
        })
    }
}

/// Formats a table cell; `None` is a dash.
fn format_cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(|| "-".to_string(), |value| format!("{value:.decimals$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_windows_of_clients_are_summed_and_reset() {
        let slots =
            [ClientWindow::new(LatencyWindow::new()), ClientWindow::new(LatencyWindow::new())];
        for (slot, ms) in slots.iter().zip([1, 3]) {
            let mut window = slot.lock();
            for _ in 0..10 {
                window.record_success(Duration::from_millis(ms));
            }
            window.record_failure("no leader".to_string());
        }

        let all = drain_windows(&slots);
        assert_eq!((all.count(), all.failures()), (20, vec![("no leader", 2)]));
        assert!((all.quantile_ms(0.5) - 1.0).abs() < 0.01, "{}", all.quantile_ms(0.5));
        assert!((all.quantile_ms(0.99) - 3.0).abs() < 0.01, "{}", all.quantile_ms(0.99));

        assert_eq!(drain_windows(&slots).count(), 0);
    }

    #[test]
    fn a_latency_beyond_the_histogram_counts_as_its_maximum() {
        let mut window = LatencyWindow::new();
        window.record_success(Duration::from_secs(3_600));
        assert!(window.quantile_ms(1.0) >= 60_000.0);
    }
}
