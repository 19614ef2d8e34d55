//! The cluster's requests in the last day, for the web UI: rates, latencies, slow requests and hot keys.
//!
//! 1. Each store heartbeat describes the requests since the one before.
//! 2. The heartbeats of one time step are added up. A store's rate is its requests over the time that its heartbeats
//!    cover, so it does not matter how many of them fall into the step.
//! 3. A finished step becomes a [`Sample`] for each store, and one for the cluster, whose percentiles are those of all
//!    stores' requests together. Each [`Span`] has steps of its own length.
//! 4. Bytes arrive late and in batches, with region heartbeats. A step's throughput is therefore its requests times
//!    the mean size of a request around that time, so that both begin and end together.
//!
//! **Invariant.** Memory is bounded by the number of stores, whatever they send.
//! Checked by `an_absurd_heartbeat_is_clamped`.
//!
//! The history is only for display, and is not persisted. A new leader begins a new history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::activitypb::{Activity, Bucket, HotKey, SlowRequest};
use skerry_proto::pdpb::StoreStats;

use crate::state::moment::Moment;

const HOUR: Duration = Duration::from_secs(3_600);

/// The mean size of a request is taken from this long before a step to this long after it.
const SIZE_AVERAGING_RADIUS: Duration = Duration::from_secs(60);
/// A store's hot keys are forgotten once it has missed a heartbeat, even at the longest interval.
const HOT_KEYS_TTL: Duration = Duration::from_secs(20);
/// The length of the lists of slow requests and hot keys.
const LISTED_MAX: usize = 50;
/// The maximum number of buckets in a histogram. Stores send fewer.
const BUCKETS_MAX: usize = 64;
/// The maximum size of a slow request or a hot key. Stores send smaller ones.
const ITEM_BYTES_MAX: usize = 256;

/// How far a history reaches back.
#[derive(Clone, Copy, Debug)]
pub enum Span {
    Hour,
    Day,
}

impl Span {
    const ALL: [Span; 2] = [Span::Hour, Span::Day];

    /// The time that one [`Sample`] of this span covers.
    pub fn step(self) -> Duration {
        match self {
            Span::Hour => Duration::from_secs(10),
            Span::Day => Duration::from_secs(300),
        }
    }

    fn length(self) -> Duration {
        match self {
            Span::Hour => HOUR,
            Span::Day => 24 * HOUR,
        }
    }

    /// [`SIZE_AVERAGING_RADIUS`] in steps.
    fn averaging_steps(self) -> usize {
        (SIZE_AVERAGING_RADIUS.as_secs() / self.step().as_secs()) as usize
    }
}

/// One step of a store or of the cluster. Rates are per second.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct Sample {
    /// The end of the step.
    pub at_ms: u64,
    pub reads: f64,
    pub writes: f64,
    pub read_bytes: f64,
    pub written_bytes: f64,
    pub read_p50_us: Option<u64>,
    pub read_p99_us: Option<u64>,
    pub write_p50_us: Option<u64>,
    pub write_p99_us: Option<u64>,
    /// Set for a store, and `None` for the cluster.
    #[serde(flatten)]
    pub gauges: Option<Gauges>,
}

/// A store's state at the end of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Gauges {
    /// The mean CPU usage over the step, if the store has reported it.
    pub used_cores: Option<f64>,
    pub resident_bytes: u64,
    pub stored_bytes: u64,
    pub replicas: u32,
    pub leaders: usize,
}

/// A hot key with its store, and its reads and writes per second.
#[derive(Clone, Debug)]
pub struct HotKeyLoad {
    pub store: u64,
    pub key: HotKey,
    pub reads: f64,
    pub writes: f64,
}

/// The recent activity of each store and of the whole cluster.
#[derive(Debug, Default)]
pub struct ActivityHistory {
    /// One time series for each [`Span`], in the order of the variants.
    series: [TimeSeries; 2],
    /// The slow requests, newest first.
    slow_requests: VecDeque<ReportedRequest>,
    /// For each store, the time of its latest heartbeat and the hot keys in it.
    hot_keys: BTreeMap<u64, (Moment, Vec<HotKeyLoad>)>,
}

/// A slow request, with the store and the time of the heartbeat that reported it.
#[derive(Debug)]
struct ReportedRequest {
    at: Moment,
    store: u64,
    request: SlowRequest,
}

/// The samples of one [`Span`].
#[derive(Debug, Default)]
struct TimeSeries {
    /// The finished steps of each store, oldest first, each with its monotonic end time. The key `None` is the cluster.
    samples: BTreeMap<Option<u64>, VecDeque<(MonotonicTime, Sample)>>,
    step: Option<Step>,
}

/// The step in progress.
#[derive(Debug, Default)]
struct Step {
    started_at: Moment,
    stores: BTreeMap<u64, Totals>,
    cluster: Totals,
}

/// A sum of heartbeats.
#[derive(Debug, Default)]
struct Totals {
    seconds: f64,
    reads: f64,
    writes: f64,
    read_bytes: f64,
    written_bytes: f64,
    read_durations: LatencyHistogram,
    write_durations: LatencyHistogram,
    cpu_seconds: f64,
    gauges: Gauges,
}

impl ActivityHistory {
    /// Records the heartbeat of a registered store.
    pub fn record(&mut self, stats: &StoreStats, activity: Activity, now: Moment) {
        self.advance(now);

        let store = stats.store_id;
        let seconds = activity.interval_ms.max(1) as f64 / 1_000.0;
        for series in &mut self.series {
            let step =
                series.step.get_or_insert_with(|| Step { started_at: now, ..Step::default() });
            step.stores.entry(store).or_default().add(stats, &activity, seconds);
            step.cluster.add(stats, &activity, seconds);
        }

        let mut slow = activity.slow;
        slow.retain(|request| request.key.len() + request.method.len() <= ITEM_BYTES_MAX);
        slow.sort_by_key(|request| request.at_ms);
        for mut request in slow {
            request.key = copy_key(&request.key);
            self.slow_requests.push_front(ReportedRequest { at: now, store, request });
            self.slow_requests.truncate(LISTED_MAX);
        }

        let keys = activity.hot_keys.into_iter().filter(|hot| hot.key.len() <= ITEM_BYTES_MAX);
        let loads = keys.take(LISTED_MAX).map(|key| HotKeyLoad {
            store,
            reads: key.reads as f64 / seconds,
            writes: key.writes as f64 / seconds,
            key: HotKey { key: copy_key(&key.key), ..key },
        });
        self.hot_keys.insert(store, (now, loads.collect()));
    }

    /// Finishes the current steps if their time is over, and drops expired samples, slow requests and hot keys.
    pub fn advance(&mut self, now: Moment) {
        for span in Span::ALL {
            self.series[span as usize].advance(span, now);
        }
        self.slow_requests.retain(|slow| now.since(slow.at) < HOUR);
        self.hot_keys.retain(|_, (at, _)| now.since(*at) < HOT_KEYS_TTL);
    }

    /// Returns the finished steps of a store or of the cluster, oldest first. Times without heartbeats have none.
    pub fn samples(&self, span: Span, store: Option<u64>) -> Vec<Sample> {
        let Some(steps) = self.series[span as usize].samples.get(&store) else {
            return Vec::new();
        };
        (0..steps.len()).map(|index| with_throughput(steps, index, span)).collect()
    }

    /// Returns a store's last sample.
    pub fn latest(&self, store: u64) -> Option<Sample> {
        let steps = self.series[Span::Hour as usize].samples.get(&Some(store))?;
        Some(with_throughput(steps, steps.len().checked_sub(1)?, Span::Hour))
    }

    /// Returns slow requests with the ids of their stores, newest first.
    pub fn slow_requests(&self) -> Vec<(u64, SlowRequest)> {
        let slow = self.slow_requests.iter().map(|slow| (slow.store, slow.request.clone()));
        let mut slow: Vec<_> = slow.collect();
        slow.sort_by_key(|(_, request)| Reverse(request.at_ms));
        slow
    }

    /// Returns the keys that are hot now, the hottest first.
    pub fn hot_keys(&self) -> Vec<HotKeyLoad> {
        let mut hot: Vec<HotKeyLoad> =
            self.hot_keys.values().flat_map(|(_, keys)| keys).cloned().collect();
        hot.sort_by(|one, other| (other.reads + other.writes).total_cmp(&(one.reads + one.writes)));
        hot.truncate(LISTED_MAX);
        hot
    }
}

/// Copies a key, which would otherwise keep its whole message in memory.
fn copy_key(key: &[u8]) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(key)
}

/// Returns the sample at `index` with a corrected throughput. Bytes are reported later than their requests, so the
/// sample gets a share of the bytes of the steps around it, in proportion to its requests.
fn with_throughput(steps: &VecDeque<(MonotonicTime, Sample)>, index: usize, span: Span) -> Sample {
    let start = index.saturating_sub(span.averaging_steps());
    let end = steps.len().min(index + span.averaging_steps() + 1);
    let window = sum_rates(steps.range(start..end).map(|(_, sample)| sample));

    let share = |part: f64, total: f64| if part > 0.0 { part / total } else { 0.0 };
    let (_, sample) = &steps[index];
    Sample {
        read_bytes: window.read_bytes * share(sample.reads, window.reads),
        written_bytes: window.written_bytes * share(sample.writes, window.writes),
        ..sample.clone()
    }
}

/// Adds up the request rates and byte rates of `samples`. The other fields of the result are unset.
fn sum_rates<'a>(samples: impl Iterator<Item = &'a Sample>) -> Sample {
    let mut total = Sample::default();
    for sample in samples {
        total.reads += sample.reads;
        total.writes += sample.writes;
        total.read_bytes += sample.read_bytes;
        total.written_bytes += sample.written_bytes;
    }
    total
}

impl TimeSeries {
    /// Finishes the current step if its time is over, and drops the samples that are older than `span`.
    fn advance(&mut self, span: Span, now: Moment) {
        if let Some(step) = self.step.take_if(|step| now.since(step.started_at) >= span.step()) {
            let end = step.started_at.monotonic + span.step();
            let end_wall_ms = step.started_at.wall_ms + span.step().as_secs() * 1_000;
            for (store, sample) in step.samples(end_wall_ms) {
                self.samples.entry(store).or_default().push_back((end, sample));
            }
        }

        self.samples.retain(|_, samples| {
            while samples.front().is_some_and(|(end, _)| *end + span.length() <= now.monotonic) {
                samples.pop_front();
            }
            !samples.is_empty()
        });
    }
}

impl Step {
    /// Returns a sample for each store, followed by one for the cluster.
    fn samples(&self, at_ms: u64) -> Vec<(Option<u64>, Sample)> {
        let mut samples: Vec<_> =
            self.stores.iter().map(|(id, totals)| (Some(*id), totals.sample(at_ms))).collect();

        // Each store's heartbeats cover their own length of time, so the cluster's rates are the sums of the stores'
        // rates. Only the percentiles come from the cluster's totals.
        let total = sum_rates(samples.iter().map(|(_, sample)| sample));
        let cluster = Sample {
            reads: total.reads,
            writes: total.writes,
            read_bytes: total.read_bytes,
            written_bytes: total.written_bytes,
            gauges: None,
            ..self.cluster.sample(at_ms)
        };
        samples.push((None, cluster));
        samples
    }
}

impl Totals {
    /// Adds a heartbeat that covers `seconds`.
    fn add(&mut self, stats: &StoreStats, activity: &Activity, seconds: f64) {
        self.seconds += seconds;
        self.reads += self.read_durations.add(&activity.reads);
        self.writes += self.write_durations.add(&activity.writes);
        self.read_bytes += stats.bytes_read as f64;
        self.written_bytes += stats.bytes_written as f64;

        let report = stats.report.as_ref();
        let process = report.and_then(|report| report.node.as_ref()?.stats.as_ref());
        self.cpu_seconds +=
            process.map_or(0.0, |process| seconds * process.used_millicores as f64 / 1_000.0);
        self.gauges = Gauges {
            used_cores: process.map(|_| self.cpu_seconds / self.seconds),
            resident_bytes: stats.used_memory,
            stored_bytes: stats.used_size,
            replicas: stats.region_count,
            leaders: report.map_or(0, |report| report.led_regions.len()),
        };
    }

    fn sample(&self, at_ms: u64) -> Sample {
        Sample {
            at_ms,
            reads: self.reads / self.seconds,
            writes: self.writes / self.seconds,
            read_bytes: self.read_bytes / self.seconds,
            written_bytes: self.written_bytes / self.seconds,
            read_p50_us: self.read_durations.quantile(0.5),
            read_p99_us: self.read_durations.quantile(0.99),
            write_p50_us: self.write_durations.quantile(0.5),
            write_p99_us: self.write_durations.quantile(0.99),
            gauges: Some(self.gauges),
        }
    }
}

/// The distribution of request durations.
#[derive(Debug, Default)]
struct LatencyHistogram {
    /// The number of requests in each bucket.
    counts: BTreeMap<BucketBounds, f64>,
}

/// Buckets are ordered by their upper bound.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BucketBounds {
    to_us: u64,
    from_us: u64,
}

impl LatencyHistogram {
    /// Adds `buckets` to the histogram, and returns the number of requests in them.
    fn add(&mut self, buckets: &[Bucket]) -> f64 {
        for bucket in buckets {
            let bounds =
                BucketBounds { to_us: bucket.to_us, from_us: bucket.from_us.min(bucket.to_us) };
            let fits = self.counts.len() < BUCKETS_MAX || self.counts.contains_key(&bounds);
            if bucket.count > 0 && fits {
                *self.counts.entry(bounds).or_default() += bucket.count as f64;
            }
        }
        buckets.iter().fold(0.0, |sum, bucket| sum + bucket.count as f64)
    }

    /// Returns the duration within which `share` of the requests finished, or `None` if there were none. Assumes that
    /// requests are spread evenly within their bucket, as Prometheus does.
    fn quantile(&self, share: f64) -> Option<u64> {
        let mut rank = share * self.counts.values().sum::<f64>();
        for (&BucketBounds { to_us, from_us }, &count) in &self.counts {
            if rank <= count {
                let offset_us = (to_us - from_us) as f64 * rank / count;
                return Some(from_us.saturating_add(offset_us as u64));
            }
            rank -= count;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Moment {
        Moment { monotonic: Duration::from_secs(seconds), wall_ms: seconds * 1_000 }
    }

    fn store(store_id: u64) -> StoreStats {
        StoreStats { store_id, ..StoreStats::default() }
    }

    fn writes(seconds: u64, from_us: u64, count: u64) -> Activity {
        let writes = vec![Bucket { from_us, to_us: 2 * from_us, count }];
        Activity { interval_ms: seconds * 1_000, writes, ..Activity::default() }
    }

    #[test]
    fn stores_with_different_intervals_add_up_to_one_rate_and_one_distribution() {
        let mut history = ActivityHistory::default();

        for second in [0, 3, 6, 9] {
            history.record(&store(1), writes(3, 1_000, 240), at(second));
        }
        history.record(&store(2), writes(8, 100_000, 40), at(9));
        assert_eq!(history.samples(Span::Hour, None), [], "the step is not over");

        history.advance(at(10));
        let expected = Sample {
            at_ms: 10_000,
            writes: 85.0,
            write_p50_us: Some(1_520),
            write_p99_us: Some(175_000),
            ..Sample::default()
        };
        assert_eq!(history.samples(Span::Hour, None), [expected]);

        let of = |store| history.latest(store).map(|sample| (sample.writes, sample.write_p50_us));
        assert_eq!(
            [1, 2, 3].map(of),
            [Some((80.0, Some(1_500))), Some((5.0, Some(150_000))), None]
        );
    }

    #[test]
    fn throughput_begins_and_ends_with_the_requests_although_bytes_arrive_late() {
        let mut history = ActivityHistory::default();
        let steps = [(0, 0), (10, 0), (30, 1_000), (0, 3_000), (0, 0)];

        for (step, (count, bytes_written)) in (0..).zip(steps) {
            history.record(
                &StoreStats { bytes_written, ..store(1) },
                writes(10, 1, count),
                at(10 * step),
            );
        }

        for store in [None, Some(1)] {
            let rates =
                history.samples(Span::Hour, store).into_iter().map(|sample| sample.written_bytes);
            assert_eq!(rates.collect::<Vec<_>>(), [0.0, 100.0, 300.0, 0.0]);
        }
    }

    #[test]
    fn each_history_span_keeps_its_length_and_idle_samples_expire() {
        let mut history = ActivityHistory::default();

        for second in (0..=86_400).step_by(10) {
            let slow = vec![SlowRequest { at_ms: second, ..SlowRequest::default() }];
            let hot_keys = vec![HotKey { reads: 50, ..HotKey::default() }];
            history.record(&store(1), Activity { slow, hot_keys, ..writes(10, 1, 1) }, at(second));
        }

        assert_eq!(history.samples(Span::Hour, None).len(), 360);
        assert_eq!(history.samples(Span::Day, Some(1)).len(), 288);
        assert_eq!(
            (history.slow_requests().len(), history.slow_requests()[0].1.at_ms),
            (LISTED_MAX, 86_400)
        );
        assert_eq!(history.hot_keys()[0].reads, 5.0);

        history.advance(at(86_420));
        assert!(history.hot_keys().is_empty() && !history.slow_requests().is_empty());

        history.advance(at(91_000));
        assert!(history.samples(Span::Hour, None).is_empty() && history.slow_requests().is_empty());
        assert_eq!(history.samples(Span::Day, None).len(), 274);

        history.advance(at(180_000));
        assert!(history.series.iter().all(|series| series.samples.is_empty()));
    }

    #[test]
    fn an_absurd_heartbeat_is_clamped() {
        let bucket = |to_us| Bucket { from_us: u64::MAX - to_us, to_us, count: u64::MAX };
        let key = bytes::Bytes::from(vec![0; 1 << 20]);
        let activity = Activity {
            interval_ms: 0,
            reads: (0..10_000).chain([u64::MAX]).map(bucket).collect(),
            writes: vec![Bucket::default()],
            slow: vec![SlowRequest { key: key.clone(), ..SlowRequest::default() }],
            hot_keys: vec![HotKey { key, ..HotKey::default() }],
        };

        let mut history = ActivityHistory::default();
        history.record(&store(1), activity, at(0));
        assert_eq!(
            history.series[0].step.as_ref().map(|step| step.cluster.read_durations.counts.len()),
            Some(BUCKETS_MAX)
        );

        history.advance(at(10));
        let sample = &history.samples(Span::Hour, None)[0];
        assert!(sample.reads.is_finite() && sample.write_p50_us.is_none(), "{sample:?}");
        assert!(history.slow_requests().is_empty() && history.hot_keys().is_empty());
    }
}
