//! The cluster's requests in the last hour, for the scheduler's page: rates, latencies, slow requests and hot keys.
//!
//! 1. Each store heartbeat describes the requests since the one before.
//! 2. The heartbeats of one [`STEP`] are added up. A store's rate is its requests over the time that its heartbeats
//!    cover, so it does not matter how many of them fall into the step.
//! 3. A finished step becomes a [`Sample`]. Its percentiles are those of all stores' requests together.
//!
//! **Invariant.** Memory is bounded by the number of stores, whatever they send.
//! Checked by `an_absurd_heartbeat_is_cut_down`.
//!
//! What it does not do: no decision depends on it, and it is not persisted. A new leader begins a new history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use skerry_proto::activitypb::{Activity, Bucket, HotKey, SlowRequest};
use skerry_proto::pdpb::StoreStats;

use crate::state::moment::Moment;

pub const STEP: Duration = Duration::from_secs(10);
const HOUR: Duration = Duration::from_secs(3_600);

/// Regions report their bytes only every few heartbeats, so these rates are averaged over this many steps.
const BYTES_STEPS: usize = 6;
/// A store's hot keys are forgotten once it has missed a heartbeat, even at the longest interval.
const HOT_KEYS_LIFE: Duration = Duration::from_secs(20);
/// The length of the lists of slow requests and hot keys.
const LISTED_MAX: usize = 50;
/// Limits on a heartbeat's contents, above what stores send.
const BUCKETS_MAX: usize = 64;
const ITEM_BYTES_MAX: usize = 256;

/// One step. Rates are per second, for the whole cluster.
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
}

/// A hot key with its store, and its reads and writes per second.
#[derive(Clone, Debug)]
pub struct Hot {
    pub store: u64,
    pub key: HotKey,
    pub reads: f64,
    pub writes: f64,
}

#[derive(Debug, Default)]
pub struct History {
    /// Finished steps with their monotonic ends, oldest first.
    samples: VecDeque<(Duration, Sample)>,
    step: Option<Step>,
    /// With their stores, newest first.
    slow: VecDeque<(Moment, u64, SlowRequest)>,
    /// By store, from its latest heartbeat.
    hot: BTreeMap<u64, (Moment, Vec<Hot>)>,
}

/// The step in progress.
#[derive(Debug, Default)]
struct Step {
    began: Moment,
    stores: BTreeMap<u64, Totals>,
    reads: Durations,
    writes: Durations,
}

/// One store's share of a step.
#[derive(Debug, Default)]
struct Totals {
    seconds: f64,
    reads: f64,
    writes: f64,
    read_bytes: f64,
    written_bytes: f64,
}

impl History {
    /// Records the heartbeat of a registered store.
    pub fn record(&mut self, stats: &StoreStats, activity: Activity, now: Moment) {
        self.advance(now);
        let (store, seconds) = (stats.store_id, activity.interval_ms.max(1) as f64 / 1_000.0);
        let step = self.step.get_or_insert_with(|| Step { began: now, ..Step::default() });
        let totals = step.stores.entry(store).or_default();
        totals.seconds += seconds;
        totals.reads += step.reads.add(&activity.reads);
        totals.writes += step.writes.add(&activity.writes);
        totals.read_bytes += stats.bytes_read as f64;
        totals.written_bytes += stats.bytes_written as f64;

        let mut slow = activity.slow;
        slow.retain(|request| request.key.len() + request.method.len() <= ITEM_BYTES_MAX);
        slow.sort_by_key(|request| request.at_ms);
        for mut request in slow {
            request.key = detached(&request.key);
            self.slow.push_front((now, store, request));
            self.slow.truncate(LISTED_MAX);
        }

        let keys = activity.hot_keys.into_iter().filter(|hot| hot.key.len() <= ITEM_BYTES_MAX);
        let hot = keys.take(LISTED_MAX).map(|key| Hot {
            store,
            reads: key.reads as f64 / seconds,
            writes: key.writes as f64 / seconds,
            key: HotKey { key: detached(&key.key), ..key },
        });
        self.hot.insert(store, (now, hot.collect()));
    }

    /// Finishes the current step if its time is over, and forgets what is too old.
    pub fn advance(&mut self, now: Moment) {
        if let Some(step) = self.step.take_if(|step| now.since(step.began) >= STEP) {
            self.samples.push_back((step.began.monotonic + STEP, step.sample()));
        }
        while self.samples.front().is_some_and(|(end, _)| *end + HOUR <= now.monotonic) {
            self.samples.pop_front();
        }
        self.slow.retain(|(at, ..)| now.since(*at) < HOUR);
        self.hot.retain(|_, (at, _)| now.since(*at) < HOT_KEYS_LIFE);
    }

    /// Returns the finished steps, oldest first. There are none for times without heartbeats.
    pub fn samples(&self) -> Vec<Sample> {
        let steps: Vec<&Sample> = self.samples.iter().map(|(_, sample)| sample).collect();
        let smoothed = |last: usize| {
            let recent = &steps[(last + 1).saturating_sub(BYTES_STEPS)..=last];
            let mean = |rate: fn(&Sample) -> f64| {
                recent.iter().copied().map(rate).sum::<f64>() / recent.len() as f64
            };
            Sample {
                read_bytes: mean(|sample| sample.read_bytes),
                written_bytes: mean(|sample| sample.written_bytes),
                ..steps[last].clone()
            }
        };
        (0..steps.len()).map(smoothed).collect()
    }

    /// Returns slow requests with their stores, newest first.
    pub fn slow(&self) -> Vec<(u64, SlowRequest)> {
        let slow = self.slow.iter().map(|(_, store, request)| (*store, request.clone()));
        let mut slow: Vec<_> = slow.collect();
        slow.sort_by_key(|(_, request)| Reverse(request.at_ms));
        slow
    }

    /// Returns the keys that are hot now, the hottest first.
    pub fn hot_keys(&self) -> Vec<Hot> {
        let mut hot: Vec<Hot> = self.hot.values().flat_map(|(_, keys)| keys).cloned().collect();
        hot.sort_by(|one, other| (other.reads + other.writes).total_cmp(&(one.reads + one.writes)));
        hot.truncate(LISTED_MAX);
        hot
    }
}

/// Copies a key, which would otherwise keep its whole message in memory.
fn detached(key: &[u8]) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(key)
}

impl Step {
    fn sample(&self) -> Sample {
        let rate = |count: fn(&Totals) -> f64| {
            self.stores.values().map(|totals| count(totals) / totals.seconds).sum()
        };
        Sample {
            at_ms: self.began.wall_ms + STEP.as_secs() * 1_000,
            reads: rate(|totals| totals.reads),
            writes: rate(|totals| totals.writes),
            read_bytes: rate(|totals| totals.read_bytes),
            written_bytes: rate(|totals| totals.written_bytes),
            read_p50_us: self.reads.quantile(0.5),
            read_p99_us: self.reads.quantile(0.99),
            write_p50_us: self.writes.quantile(0.5),
            write_p99_us: self.writes.quantile(0.99),
        }
    }
}

/// Requests by the upper and the lower bound of their bucket, in microseconds.
#[derive(Debug, Default)]
struct Durations(BTreeMap<(u64, u64), f64>);

impl Durations {
    /// Returns the number of requests in `buckets`.
    fn add(&mut self, buckets: &[Bucket]) -> f64 {
        for bucket in buckets {
            let bounds = (bucket.to_us, bucket.from_us.min(bucket.to_us));
            if bucket.count > 0 && (self.0.len() < BUCKETS_MAX || self.0.contains_key(&bounds)) {
                *self.0.entry(bounds).or_default() += bucket.count as f64;
            }
        }
        buckets.iter().fold(0.0, |sum, bucket| sum + bucket.count as f64)
    }

    /// Assumes that requests are spread evenly within their bucket, as Prometheus does.
    fn quantile(&self, share: f64) -> Option<u64> {
        let mut rank = share * self.0.values().sum::<f64>();
        for (&(to_us, from_us), &count) in &self.0 {
            if rank <= count {
                return Some(
                    from_us.saturating_add(((to_us - from_us) as f64 * rank / count) as u64),
                );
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
        let mut history = History::default();
        for second in [0, 3, 6, 9] {
            history.record(&store(1), writes(3, 1_000, 240), at(second));
        }
        history.record(&store(2), writes(8, 100_000, 40), at(9));
        assert_eq!(history.samples(), [], "the step is not over");
        history.advance(at(10));
        let expected = Sample {
            at_ms: 10_000,
            writes: 85.0,
            write_p50_us: Some(1_520),
            write_p99_us: Some(175_000),
            ..Sample::default()
        };
        assert_eq!(history.samples(), [expected]);
    }

    #[test]
    fn bytes_that_arrive_in_lumps_are_spread_over_a_minute() {
        let mut history = History::default();
        for step in 0..12 {
            let stats = StoreStats { bytes_written: 2_000 * (step % 2), ..store(1) };
            history.record(&stats, writes(10, 1, 1), at(10 * step));
        }
        assert!(history.samples()[5..].iter().all(|sample| sample.written_bytes == 100.0));
    }

    #[test]
    fn a_day_of_heartbeats_leaves_an_hour_and_silence_leaves_nothing() {
        let mut history = History::default();
        for second in (0..=86_400).step_by(10) {
            let slow = vec![SlowRequest { at_ms: second, ..SlowRequest::default() }];
            let hot_keys = vec![HotKey { reads: 50, ..HotKey::default() }];
            history.record(&store(1), Activity { slow, hot_keys, ..writes(10, 1, 1) }, at(second));
        }
        assert_eq!(history.samples().len(), 360);
        assert_eq!((history.slow().len(), history.slow()[0].1.at_ms), (LISTED_MAX, 86_400));
        assert_eq!(history.hot_keys()[0].reads, 5.0);
        history.advance(at(86_420));
        assert!(history.hot_keys().is_empty() && !history.slow().is_empty());
        history.advance(at(91_000));
        assert!(history.samples().is_empty() && history.slow().is_empty());
    }

    #[test]
    fn an_absurd_heartbeat_is_cut_down() {
        let bucket = |to_us| Bucket { from_us: u64::MAX - to_us, to_us, count: u64::MAX };
        let key = bytes::Bytes::from(vec![0; 1 << 20]);
        let activity = Activity {
            interval_ms: 0,
            reads: (0..10_000).chain([u64::MAX]).map(bucket).collect(),
            writes: vec![Bucket::default()],
            slow: vec![SlowRequest { key: key.clone(), ..SlowRequest::default() }],
            hot_keys: vec![HotKey { key, ..HotKey::default() }],
        };
        let mut history = History::default();
        history.record(&store(1), activity, at(0));
        assert_eq!(history.step.as_ref().map(|step| step.reads.0.len()), Some(BUCKETS_MAX));
        history.advance(at(10));
        let sample = &history.samples()[0];
        assert!(sample.reads.is_finite() && sample.write_p50_us.is_none(), "{sample:?}");
        assert!(history.slow().is_empty() && history.hot_keys().is_empty());
    }
}
