//! What the `/metrics` pages of stores and schedulers have in common: [`MetricSample`]s and their text format, and the
//! statistics of the [`process`].
//!
//! A reading is a value that its component keeps anyway. It is read only when the page is requested, so it costs
//! nothing in between.

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, Opts, TextEncoder};

pub mod process;

/// The current value of a metric.
#[derive(Clone, Debug)]
pub struct MetricSample {
    /// Readings with the same name must be adjacent. Counter names end in `_total`.
    name: &'static str,
    help: &'static str,
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl MetricSample {
    pub fn new(name: &'static str, help: &'static str, value: u64) -> MetricSample {
        MetricSample::seconds(name, help, value as f64)
    }

    pub fn seconds(name: &'static str, help: &'static str, value: f64) -> MetricSample {
        MetricSample { name, help, labels: Vec::new(), value }
    }

    /// Adds a label. All readings of one name need the same label names, in the same order.
    pub fn with_label(mut self, label: &'static str, value: impl ToString) -> MetricSample {
        self.labels.push((label, value.to_string()));
        self
    }
}

/// Renders `families` and then `readings` in the Prometheus text format.
pub fn render(mut families: Vec<MetricFamily>, readings: &[MetricSample]) -> String {
    families
        .extend(readings.chunk_by(|one, other| one.name == other.name).flat_map(to_metric_family));
    let text = TextEncoder::new().encode_to_string(&families);
    text.unwrap_or_else(|error| format!("# cannot be shown: {error}\n"))
}

/// Converts readings that share a name to a metric family.
fn to_metric_family(readings: &[MetricSample]) -> Vec<MetricFamily> {
    const WELL_FORMED: &str = "names and labels of readings are constants, well formed";
    fn values(reading: &MetricSample) -> Vec<&str> {
        reading.labels.iter().map(|(_, value)| value.as_str()).collect()
    }
    let first = &readings[0];
    let options = Opts::new(first.name, first.help);
    let labels: Vec<&str> = first.labels.iter().map(|(name, _)| *name).collect();
    if first.name.ends_with("_total") {
        let counters = CounterVec::new(options, &labels).expect(WELL_FORMED);
        for reading in readings {
            counters.with_label_values(&values(reading)).inc_by(reading.value);
        }
        return counters.collect();
    }
    let gauges = GaugeVec::new(options, &labels).expect(WELL_FORMED);
    for reading in readings {
        gauges.with_label_values(&values(reading)).set(reading.value);
    }
    gauges.collect()
}
