//! Records and reports operation latencies.
//!
//! Each client writes to its own window, and the reporter drains all windows once a second. Latencies are kept in a
//! histogram with three significant digits, up to a minute.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::bank::AuditReport;
use super::resource_usage::ResourceUsage;

/// Longer operations count as this long.
const LATENCY_US_MAX: u64 = 60_000_000;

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
        let latencies = Histogram::new_with_max(LATENCY_US_MAX, 3).expect("the limits are fixed");
        LatencyWindow { latencies, failures: BTreeMap::new() }
    }

    pub(super) fn record_success(&mut self, time: Duration) {
        let time = u64::try_from(time.as_micros()).unwrap_or(LATENCY_US_MAX);
        self.latencies.saturating_record(time);
    }

    pub(super) fn record_failure(&mut self, reason: String) {
        *self.failures.entry(reason).or_default() += 1;
    }

    pub(super) fn merge(&mut self, other: &LatencyWindow) {
        self.latencies.add(&other.latencies).expect("all have the same limits");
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

    /// Failure reasons, the most frequent first.
    pub(super) fn failures(&self) -> Vec<(&str, u64)> {
        let mut all: Vec<(&str, u64)> =
            self.failures.iter().map(|(reason, count)| (reason.as_str(), *count)).collect();
        all.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        all
    }

    /// The latency at quantile `part`.
    pub(super) fn quantile_ms(&self, part: f64) -> f64 {
        self.latencies.value_at_quantile(part) as f64 / 1e3
    }
}

/// The window of one client.
pub(super) type ClientWindow = Mutex<LatencyWindow>;

/// Drains the windows of all clients into one.
pub(super) fn drain_windows(slots: &[ClientWindow]) -> LatencyWindow {
    let mut all = LatencyWindow::new();
    for slot in slots {
        let mut window = slot.lock();
        all.merge(&window);
        window.latencies.reset();
        window.failures.clear();
    }
    all
}

/// The results of a finished or interrupted workload.
#[derive(Debug)]
pub struct Outcome {
    pub(super) workload: String,
    pub(super) clients: usize,
    pub(super) elapsed: Duration,
    pub(super) window: LatencyWindow,
    /// Number of retries.
    pub(super) retries: u64,
    pub(super) regions: usize,
    /// CPU seconds used by this process.
    pub(super) client_cpu: f64,
    /// Resource usage of the servers, if they were started for the run.
    pub(super) servers: Option<ResourceUsage>,
    /// Summed over all Skerry stores.
    pub(super) raft_log_bytes: Option<u64>,
    /// Keys per operation; `None` for scans and transactions.
    pub(super) batch_size: Option<u64>,
    /// Bytes of keys and values that one operation writes.
    pub(super) user_bytes: u64,
    pub(super) bank: Option<AuditReport>,
}

impl Outcome {
    pub(super) fn rate(&self) -> f64 {
        self.window.count() as f64 / self.elapsed.as_secs_f64()
    }

    /// Keys per second.
    fn key_rate(&self) -> Option<f64> {
        self.batch_size.map(|batch| self.rate() * batch as f64)
    }

    /// Converts total CPU seconds to microseconds per operation.
    fn us_per_operation(&self, seconds: f64) -> f64 {
        seconds * 1e6 / self.window.count().max(1) as f64
    }

    /// Write amplification: `bytes` written by all servers, per byte written by clients.
    fn write_amplification(&self, bytes: Option<u64>) -> Option<f64> {
        let written = self.window.count() * self.user_bytes;
        bytes.filter(|_| written > 0).map(|bytes| bytes as f64 / written as f64)
    }

    /// Throughput and latency, as (column name, cell).
    pub(super) fn performance_columns(&self) -> Vec<(&'static str, String)> {
        let ms = |part| format!("{:.2}", self.window.quantile_ms(part));
        vec![
            ("workload", self.workload.clone()),
            ("ops", self.window.count().to_string()),
            ("ops/s", format!("{:.0}", self.rate())),
            ("keys/s", format_cell(self.key_rate(), 0)),
            ("p50 ms", ms(0.5)),
            ("p99 ms", ms(0.99)),
            ("p99.9 ms", ms(0.999)),
            ("max ms", ms(1.0)),
            ("failed", self.window.failure_count().to_string()),
        ]
    }

    /// Resource usage, as (column name, cell).
    pub(super) fn resource_columns(&self) -> Vec<(&'static str, String)> {
        let servers = self.servers;
        vec![
            ("workload", self.workload.clone()),
            ("clients", self.clients.to_string()),
            ("regions", self.regions.to_string()),
            ("repeated", self.retries.to_string()),
            ("client us/op", format!("{:.0}", self.us_per_operation(self.client_cpu))),
            (
                "servers us/op",
                format_cell(servers.map(|taken| self.us_per_operation(taken.cpu_seconds)), 0),
            ),
            (
                "disk B/B",
                format_cell(self.write_amplification(servers.map(|taken| taken.written_bytes)), 2),
            ),
            (
                "servers MiB",
                format_cell(servers.map(|it| it.resident_bytes as f64 / f64::from(1 << 20)), 0),
            ),
        ]
    }

    pub fn json(&self) -> Value {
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
            "failures": self.window.failures().into_iter()
                .map(|(reason, count)| json!({ "reason": reason, "count": count }))
                .collect::<Vec<_>>(),
            "repeated": self.retries,
            "regions": self.regions,
            "client_cpu_us_per_operation": self.us_per_operation(self.client_cpu),
            "servers_cpu_us_per_operation": self.servers.map(|taken| self.us_per_operation(taken.cpu_seconds)),
            "servers": self.servers.map(|taken| taken.json()),
            "disk_bytes_per_user_byte": self.write_amplification(self.servers.map(|taken| taken.written_bytes)),
            "raft_log_bytes_per_user_byte": self.write_amplification(self.raft_log_bytes),
            "bank": self.bank.as_ref().map(AuditReport::json),
        })
    }
}

/// Formats a table cell; `None` is a dash.
fn format_cell(figure: Option<f64>, digits: usize) -> String {
    figure.map_or_else(|| "-".to_string(), |figure| format!("{figure:.digits$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_of_clients_add_up_and_begin_anew() {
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
    fn an_operation_beyond_the_scale_counts_as_the_longest() {
        let mut window = LatencyWindow::new();
        window.record_success(Duration::from_secs(3_600));
        assert!(window.quantile_ms(1.0) >= 60_000.0);
    }
}
