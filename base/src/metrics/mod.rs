//! The parts of `/metrics` that stores and schedulers share: [`MetricSample`]s and their text format, and the
//! statistics of the [`process`].
//!
//! A sample is a value that its component keeps anyway. It is read only when the page is requested, so it costs
//! nothing in between.

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, Opts, TextEncoder};

pub mod process;

/// The current value of a metric.
#[derive(Clone, Debug)]
pub struct MetricSample {
    /// The metric's name. A name that ends in `_total` is a counter, and any other is a gauge.
    name: &'static str,
    help: &'static str,
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl MetricSample {
    pub fn new(name: &'static str, help: &'static str, value: u64) -> MetricSample {
        MetricSample::seconds(name, help, value as f64)
    }

    /// Creates a sample with a fractional value, such as a time in seconds.
    pub fn seconds(name: &'static str, help: &'static str, value: f64) -> MetricSample {
        MetricSample { name, help, labels: Vec::new(), value }
    }

    /// Adds a label. All samples of one name need the same label names, in the same order.
    pub fn with_label(mut self, label: &'static str, value: impl ToString) -> MetricSample {
        self.labels.push((label, value.to_string()));
        self
    }

    fn label_values(&self) -> Vec<&str> {
        self.labels.iter().map(|(_, value)| value.as_str()).collect()
    }
}

/// Renders `families` and then `samples` in the Prometheus text format. Samples with the same name must be adjacent.
pub fn render(mut families: Vec<MetricFamily>, samples: &[MetricSample]) -> String {
    for same_name in samples.chunk_by(|one, other| one.name == other.name) {
        families.extend(to_metric_family(same_name));
    }

    let text = TextEncoder::new().encode_to_string(&families);
    text.unwrap_or_else(|error| format!("# cannot encode the metrics: {error}\n"))
}

/// Converts samples that share a name to a metric family.
fn to_metric_family(samples: &[MetricSample]) -> Vec<MetricFamily> {
    const WELL_FORMED: &str = "metric names and label names are valid constants";

    let first = &samples[0];
    let options = Opts::new(first.name, first.help);
    let labels: Vec<&str> = first.labels.iter().map(|(name, _)| *name).collect();

    if first.name.ends_with("_total") {
        let counters = CounterVec::new(options, &labels).expect(WELL_FORMED);
        for sample in samples {
            counters.with_label_values(&sample.label_values()).inc_by(sample.value);
        }
        return counters.collect();
    }

    let gauges = GaugeVec::new(options, &labels).expect(WELL_FORMED);
    for sample in samples {
        gauges.with_label_values(&sample.label_values()).set(sample.value);
    }
    gauges.collect()
}
