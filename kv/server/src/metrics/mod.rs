//! The `/metrics` page: one registry per process, and the few metrics this crate records itself.
//!
//! Counters live next to the code they count. Values kept by other components (engines, storage, the process) are read
//! at scrape time by a [`MetricsSource`] registered at startup.
//!
//! **Invariant.** No label value comes from a client, so cardinality is bounded. Checked by
//! `a_client_cannot_create_a_label_value`.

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

mod hot_keys;
pub(crate) mod requests;
pub(crate) mod slow_score;

use requests::{RequestRecorder, SlowLog};

/// Upper bounds of the duration buckets, in seconds: from an in-memory read to a stuck disk.
const DURATION_BUCKETS_S: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

type ConflictPredicate = fn(&KeyError) -> bool;

const CONFLICT_KINDS: [(&str, ConflictPredicate); 3] = [
    ("deadlock", |error| error.deadlock.is_some()),
    ("write", |error| error.conflict.is_some()),
    ("locked", |error| error.locked.is_some()),
];

/// Returns the readings that are currently available.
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
    pub(crate) forwarded: IntCounterVec,
    pub gc_dropped: IntCounter,
    pub requests: RequestRecorder,
    sources: Mutex<Vec<MetricsSource>>,
}

impl Metrics {
    pub fn new(slow_log: Option<SlowLog>) -> Arc<Metrics> {
        let rpc_requests = Opts::new(
            "skerry_rpc_requests_total",
            "Requests answered, by method and gRPC status code; 0 is success or a region error.",
        );
        let rpc_seconds = HistogramOpts::new(
            "skerry_rpc_seconds",
            "Time from the header of a request to the header of its answer.",
        );
        let scheduler_requests = Opts::new(
            "skerry_scheduler_requests_total",
            "Exchanges with the scheduler, by kind and by result (ok, refused, unreachable).",
        );
        let connected = Opts::new(
            "skerry_scheduler_connected",
            "1 while the last exchange with the scheduler succeeded.",
        );
        let conflicts = Opts::new(
            "skerry_txn_conflicts_total",
            "Prewrites and lock requests that failed because of another transaction.",
        );
        let forwarded = Opts::new(
            "skerry_forwarded_calls_total",
            "Calls and streams that clients sent here for another store, by result (ok, refused, failed).",
        );
        let dropped =
            Opts::new("skerry_gc_dropped_records_total", "Old versions that were collected.");
        const WELL_FORMED: &str = "names and labels are constants of this file, well formed";
        let registry = Registry::new();
        let metrics = Metrics {
            conflicts: IntCounterVec::new(conflicts, &["kind"]).expect(WELL_FORMED),
            forwarded: IntCounterVec::new(forwarded, &["result"]).expect(WELL_FORMED),
            gc_dropped: IntCounter::with_opts(dropped).expect(WELL_FORMED),
            requests: RequestRecorder::new(&registry, slow_log),
            registry,
            rpc_requests: IntCounterVec::new(rpc_requests, &["method", "code"]).expect(WELL_FORMED),
            rpc_seconds: HistogramVec::new(
                rpc_seconds.buckets(DURATION_BUCKETS_S.to_vec()),
                &["method"],
            )
            .expect(WELL_FORMED),
            scheduler_requests: IntCounterVec::new(scheduler_requests, &["kind", "result"])
                .expect(WELL_FORMED),
            scheduler_connected: IntGauge::with_opts(connected).expect(WELL_FORMED),
            sources: Mutex::new(vec![Box::new(process::process_samples)]),
        };
        metrics.register(metrics.rpc_requests.clone());
        metrics.register(metrics.rpc_seconds.clone());
        metrics.register(metrics.scheduler_requests.clone());
        metrics.register(metrics.scheduler_connected.clone());
        metrics.register(metrics.conflicts.clone());
        metrics.register(metrics.gc_dropped.clone());
        metrics.register(metrics.forwarded.clone());
        // A series that starts at 0 shows its first increase.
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
        let registered = self.registry.register(Box::new(collector));
        registered.expect("every metric has a name of its own");
    }

    /// Adds numbers that are read at each scrape.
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
        if let Some((kind, _)) =
            CONFLICT_KINDS.iter().find(|(_, is_kind)| errors.iter().any(is_kind))
        {
            self.conflicts.with_label_values(&[kind]).inc();
        }
    }

    /// Counts one exchange with the scheduler.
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
        let mut readings = Vec::new();
        for source in self.sources.lock().iter() {
            readings.extend(source());
        }
        render(self.registry.gather(), &readings)
    }
}

#[cfg(test)]
mod tests;
