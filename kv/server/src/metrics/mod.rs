//! The `/metrics` page: one registry per process, and the few metrics this crate records itself.
//!
//! Counters live next to the code they count. Values kept by other components (engines, storage, the process) are read
//! at scrape time by a [`MetricsSource`] registered at startup.
//!
//! **Invariant.** No label value comes from a client, so cardinality is bounded. Checked by
//! `a_client_cannot_create_a_metric_label_value`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{
    HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};
pub use skerry_base::metrics::MetricSample;
pub use skerry_base::metrics::process::{
    cpu_seconds, process_started_at, resident_bytes, resident_bytes_of, start_time_seconds,
    thread_cpu_seconds, written_bytes,
};
use skerry_base::metrics::{process, render};
use skerry_client_core::grpc::scheduler_client::CallOutcome;
use skerry_proto::kvrpcpb::KeyError;
use slog::Logger;

pub(crate) mod hot_keys;
pub(crate) mod requests;
pub(crate) mod slow_score;

use requests::RequestRecorder;

/// Upper bounds of the duration buckets, in seconds: from an in-memory read to a stuck disk.
const DURATION_BUCKETS_S: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

/// The message for a metric that Prometheus rejects.
const WELL_FORMED: &str = "metric names, labels and buckets are valid constants";

/// Tests whether an error is a certain kind of conflict.
type ConflictPredicate = fn(&KeyError) -> bool;

/// The labels of `skerry_txn_conflicts_total`. A request is counted under the first kind that matches.
const CONFLICT_KINDS: [(&str, ConflictPredicate); 3] = [
    ("deadlock", |error| error.deadlock.is_some()),
    ("write", |error| error.conflict.is_some()),
    ("locked", |error| error.locked.is_some()),
];

/// A callback that returns the current values of metrics that another component keeps.
pub type MetricsSource = Box<dyn Fn() -> Vec<MetricSample> + Send + Sync>;

/// The shared registry and this crate's own metrics.
pub struct Metrics {
    registry: Registry,
    rpc_requests: IntCounterVec,
    rpc_seconds: HistogramVec,
    scheduler_requests: IntCounterVec,
    /// 1 if the scheduler responded to the last call.
    pub scheduler_connected: IntGauge,
    conflicts: IntCounterVec,
    /// Calls that clients sent here to be forwarded to another store.
    pub(crate) forwarded: IntCounterVec,
    /// Old versions that garbage collection has removed.
    pub gc_dropped: IntCounter,
    /// Records the durations and keys of client requests.
    pub requests: RequestRecorder,
    sources: Mutex<Vec<MetricsSource>>,
}

impl Metrics {
    /// Creates and registers the metrics. Slow requests go to `logger`, once a threshold is set.
    pub fn new(logger: Logger) -> Arc<Metrics> {
        let registry = Registry::new();
        let rpc_seconds_options = HistogramOpts::new(
            "skerry_rpc_seconds",
            "Time from the header of a request to the header of its response.",
        )
        .buckets(DURATION_BUCKETS_S.to_vec());

        let metrics = Metrics {
            rpc_requests: counter_vec(
                "skerry_rpc_requests_total",
                "Completed requests, by method and gRPC status code; 0 is success or a region error.",
                &["method", "code"],
            ),
            rpc_seconds: HistogramVec::new(rpc_seconds_options, &["method"]).expect(WELL_FORMED),
            scheduler_requests: counter_vec(
                "skerry_scheduler_requests_total",
                "Calls to the scheduler, by kind and by result (ok, refused, unreachable).",
                &["kind", "result"],
            ),
            scheduler_connected: IntGauge::new(
                "skerry_scheduler_connected",
                "1 if the scheduler responded to the last call.",
            )
            .expect(WELL_FORMED),
            conflicts: counter_vec(
                "skerry_txn_conflicts_total",
                "Prewrites and lock requests that failed because of another transaction.",
                &["kind"],
            ),
            forwarded: counter_vec(
                "skerry_forwarded_calls_total",
                "Calls and streams that clients sent here for another store, by result (ok, refused, failed).",
                &["result"],
            ),
            gc_dropped: IntCounter::new(
                "skerry_gc_dropped_records_total",
                "Old versions removed by garbage collection.",
            )
            .expect(WELL_FORMED),
            requests: RequestRecorder::new(&registry, logger),
            registry,
            sources: Mutex::new(vec![Box::new(process::process_samples)]),
        };

        metrics.register(metrics.rpc_requests.clone());
        metrics.register(metrics.rpc_seconds.clone());
        metrics.register(metrics.scheduler_requests.clone());
        metrics.register(metrics.scheduler_connected.clone());
        metrics.register(metrics.conflicts.clone());
        metrics.register(metrics.gc_dropped.clone());
        metrics.register(metrics.forwarded.clone());

        // Create these series at 0, so that Prometheus sees their first increase.
        for result in ["ok", "refused", "failed"] {
            metrics.forwarded.with_label_values(&[result]);
        }
        for (kind, _) in CONFLICT_KINDS {
            metrics.conflicts.with_label_values(&[kind]);
        }
        Arc::new(metrics)
    }

    /// Registers a metric kept elsewhere in this crate. Panics on a duplicate name.
    pub fn register(&self, collector: impl Collector + 'static) {
        self.registry.register(Box::new(collector)).expect("metric names are unique");
    }

    /// Adds a source of metrics that is called at each scrape.
    pub fn add_source(&self, source: MetricsSource) {
        self.sources.lock().push(source);
    }

    /// Drops all sources, because they may hold components that are about to close.
    pub fn clear_sources(&self) {
        self.sources.lock().clear();
    }

    /// Counts a completed request. `method` must be a name the server knows, never raw client input.
    pub fn record_rpc(&self, method: &str, code: &str, duration: Duration) {
        self.rpc_requests.with_label_values(&[method, code]).inc();
        self.rpc_seconds.with_label_values(&[method]).observe(duration.as_secs_f64());
    }

    /// Counts a request if one of its `errors` is a conflict with another transaction.
    pub fn count_conflict(&self, errors: &[KeyError]) {
        let conflict = CONFLICT_KINDS.iter().find(|(_, is_kind)| errors.iter().any(is_kind));
        if let Some((kind, _)) = conflict {
            self.conflicts.with_label_values(&[kind]).inc();
        }
    }

    /// Counts one call to the scheduler.
    pub fn record_scheduler_call(&self, kind: &'static str, outcome: CallOutcome) {
        let result = match outcome {
            CallOutcome::Ok => "ok",
            CallOutcome::Refused => "refused",
            CallOutcome::Unreachable => "unreachable",
        };
        self.scheduler_requests.with_label_values(&[kind, result]).inc();
        self.scheduler_connected.set(i64::from(outcome != CallOutcome::Unreachable));
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        let mut samples = Vec::new();
        for source in self.sources.lock().iter() {
            samples.extend(source());
        }
        render(self.registry.gather(), &samples)
    }
}

fn counter_vec(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    IntCounterVec::new(Opts::new(name, help), labels).expect(WELL_FORMED)
}

#[cfg(test)]
mod tests;
