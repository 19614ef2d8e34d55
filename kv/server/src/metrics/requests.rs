//! Records each finished client request, for three consumers:
//!
//! 1. `/metrics` gets its duration, and its wait for locks.
//! 2. The *slow log* gets one line if it took longer than `server.slow-request-threshold`, with its time in each
//!    [stage](skerry_storage::storage::stages).
//! 3. The next heartbeat takes the durations, the slowest requests and the hottest keys (`hot_keys`) to the
//!    scheduler, which shows them in the web UI.
//!
//! **Invariant.** Memory is bounded however long heartbeats fail. Only slow and sampled requests take the mutex.
//! Checked by `only_the_slowest_requests_are_reported_and_their_keys_are_cut`.
//!
//! Only the first key of a request is recorded. Durations exclude the time before the request was decoded.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::core::Metric as _;
use prometheus::{Histogram, HistogramOpts, HistogramVec, Registry};
use skerry_base::time::{Clock, MonotonicTime, SystemClock, splitmix64};
use skerry_net::calls::Effect;
use skerry_proto::activitypb::{Activity, Bucket, HotKey, SlowRequest};
use skerry_raftstore::shared::latencies::BUCKETS;
use skerry_storage::storage::stages::{Stage, StageTimes};
use slog::{Logger, info};

use super::WELL_FORMED;
use super::hot_keys::HotKeys;
use crate::logging::Redacted;

/// One request in this many is counted for hot keys.
const SAMPLE_ONE_IN: u64 = 16;
/// A key that was sampled less often between two heartbeats may have been sampled by chance.
const HOT_KEY_SAMPLES_MIN: u64 = 3;
/// The maximum number of slow requests, and of hot keys, in one heartbeat.
const REPORTED_MAX: usize = 10;
/// Keys are truncated to this length, both in the log and in heartbeats.
const KEY_BYTES_MAX: usize = 128;

/// Describes a client request.
pub struct RequestInfo {
    pub method: &'static str,
    pub effect: Effect,
    pub region_id: u64,
    /// The first key; empty if there is none.
    pub key: Bytes,
}

/// Records finished requests for `/metrics`, the slow log and heartbeats.
pub struct RequestRecorder {
    /// The durations of reads and of writes, indexed by [`Effect`].
    durations: [Histogram; 2],
    lock_wait_seconds: Histogram,
    /// Requests that take at least this long go to the slow log. 0 turns it off.
    slow_threshold_ms: AtomicU32,
    logger: Logger,
    interval: Mutex<IntervalStats>,
}

/// Statistics of the interval since the last heartbeat.
#[derive(Default)]
struct IntervalStats {
    started_at: MonotonicTime,
    /// The contents of [`RequestRecorder::durations`] when the interval began.
    counts: [BucketCounts; 2],
    /// The slowest requests, in descending order of duration.
    slowest: Vec<SlowRequest>,
    hot_keys: HotKeys,
}

/// The number of requests in each of [`BUCKETS`], followed by the number above the last bucket.
type BucketCounts = [u64; BUCKETS.len() + 1];

impl RequestRecorder {
    pub(super) fn new(registry: &Registry, logger: Logger) -> RequestRecorder {
        let options = |name, help| HistogramOpts::new(name, help).buckets(BUCKETS.to_vec());
        let seconds = options("skerry_request_seconds", "Time to serve a client's read or write.");
        let seconds = HistogramVec::new(seconds, &["access"]).expect(WELL_FORMED);
        let lock_waits =
            options("skerry_lock_wait_seconds", "Time that requests waited for locks.");
        let lock_wait_seconds = Histogram::with_opts(lock_waits).expect(WELL_FORMED);

        registry.register(Box::new(seconds.clone())).expect(WELL_FORMED);
        registry.register(Box::new(lock_wait_seconds.clone())).expect(WELL_FORMED);

        RequestRecorder {
            durations: ["read", "write"].map(|effect| seconds.with_label_values(&[effect])),
            lock_wait_seconds,
            slow_threshold_ms: AtomicU32::new(0),
            logger,
            interval: Mutex::new(IntervalStats {
                started_at: SystemClock.monotonic(),
                ..IntervalStats::default()
            }),
        }
    }

    /// Records a request that has ended, however it ended. `started_at` is on the monotonic clock.
    pub fn record(&self, request: &RequestInfo, started_at: MonotonicTime, times: &StageTimes) {
        let total = times.total();
        let lock_wait = times.get(Stage::Lock);
        self.durations[request.effect as usize].observe(total.as_secs_f64());
        if !lock_wait.is_zero() {
            self.lock_wait_seconds.observe(lock_wait.as_secs_f64());
        }

        let key = &request.key[..request.key.len().min(KEY_BYTES_MAX)];
        // Hashing the start time gives a random sample without a generator that threads would have to share.
        let is_sampled = splitmix64(started_at.as_nanos() as u64).is_multiple_of(SAMPLE_ONE_IN);
        if is_sampled && !key.is_empty() {
            self.interval.lock().hot_keys.count(request.region_id, key, request.effect);
        }

        let threshold_ms = self.slow_threshold_ms.load(Ordering::Relaxed);
        if threshold_ms != 0 && total.as_millis() >= u128::from(threshold_ms) {
            log_slow(&self.logger, request, key, times);
            let slowest = &mut self.interval.lock().slowest;
            slowest.push(slow_request(request, key, times));
            slowest.sort_by_key(|request| Reverse(request.total_us));
            slowest.truncate(REPORTED_MAX);
        }
    }

    /// Changes the threshold of the slow log. 0 turns the log off.
    pub fn set_slow_threshold_ms(&self, threshold_ms: u32) {
        self.slow_threshold_ms.store(threshold_ms, Ordering::Relaxed);
    }

    /// Returns the activity since the last call.
    pub fn take_activity(&self) -> Activity {
        let mut interval = self.interval.lock();
        let started_at = SystemClock.monotonic();
        let counts = self.durations.each_ref().map(bucket_counts);
        let previous = std::mem::replace(
            &mut *interval,
            IntervalStats { started_at, counts, ..IntervalStats::default() },
        );
        drop(interval);

        let deltas = |effect: Effect| {
            bucket_deltas(&previous.counts[effect as usize], &counts[effect as usize])
        };
        // Only a sample of the requests was counted.
        let scale_up = |key: HotKey| HotKey {
            reads: key.reads * SAMPLE_ONE_IN,
            writes: key.writes * SAMPLE_ONE_IN,
            ..key
        };
        let hot_keys =
            previous.hot_keys.hottest(HOT_KEY_SAMPLES_MIN).into_iter().take(REPORTED_MAX);
        Activity {
            interval_ms: microseconds(started_at.saturating_sub(previous.started_at)) / 1_000,
            reads: deltas(Effect::Read),
            writes: deltas(Effect::Write),
            slow: previous.slowest,
            hot_keys: hot_keys.map(scale_up).collect(),
        }
    }
}

/// Writes a line to the slow log, with times rounded down to tenths of a millisecond.
fn log_slow(logger: &Logger, request: &RequestInfo, key: &[u8], times: &StageTimes) {
    let ms = |time: Duration| (microseconds(time) / 100) as f64 / 10.0;
    // Pairs are printed from last to first.
    info!(logger, "slow request";
        "other_ms" => ms(times.get(Stage::Other)),
        "apply_ms" => ms(times.get(Stage::Apply)),
        "log_ms" => ms(times.get(Stage::Log)),
        "lock_ms" => ms(times.get(Stage::Lock)),
        "latch_ms" => ms(times.get(Stage::Latch)),
        "queue_ms" => ms(times.get(Stage::Queue)),
        "total_ms" => ms(times.total()),
        "key" => %Redacted(key),
        "region" => request.region_id,
        "method" => request.method,
    );
}

/// Builds the record of a slow request for a heartbeat.
fn slow_request(request: &RequestInfo, key: &[u8], times: &StageTimes) -> SlowRequest {
    let us = |stage| microseconds(times.get(stage));
    SlowRequest {
        at_ms: SystemClock.wall_ms(),
        region_id: request.region_id,
        method: request.method.to_string(),
        key: Bytes::copy_from_slice(key),
        total_us: microseconds(times.total()),
        queue_us: us(Stage::Queue),
        latch_us: us(Stage::Latch),
        lock_us: us(Stage::Lock),
        log_us: us(Stage::Log),
        apply_us: us(Stage::Apply),
    }
}

/// Converts the cumulative counts of a Prometheus histogram to a count per bucket.
fn bucket_counts(histogram: &Histogram) -> BucketCounts {
    let metric = histogram.metric();
    let histogram = metric.get_histogram();
    let cumulative = histogram.get_bucket().iter().map(|bucket| bucket.cumulative_count());

    let mut counts = BucketCounts::default();
    let mut previous_total = 0;
    for (count, total) in counts.iter_mut().zip(cumulative.chain([histogram.get_sample_count()])) {
        *count = total - previous_total;
        previous_total = total;
    }
    counts
}

/// Returns the buckets that have grown. The last bucket has no upper bound, so it reports its lower bound as both.
fn bucket_deltas(before: &BucketCounts, now: &BucketCounts) -> Vec<Bucket> {
    let upper_bound_us =
        |index: usize| (BUCKETS[index.min(BUCKETS.len() - 1)] * 1e6).round() as u64;
    let bucket = |index: usize| Bucket {
        from_us: index.checked_sub(1).map_or(0, upper_bound_us),
        to_us: upper_bound_us(index),
        count: now[index] - before[index],
    };
    (0..now.len()).map(bucket).filter(|bucket| bucket.count > 0).collect()
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log() -> RequestRecorder {
        let logger = Logger::root(slog::Discard, slog::o!());
        let recorder = RequestRecorder::new(&Registry::new(), logger);
        recorder.set_slow_threshold_ms(300);
        recorder
    }

    fn record(log: &RequestRecorder, effect: Effect, key: &[u8], began_ns: u64, log_ms: u64) {
        let key = Bytes::copy_from_slice(key);
        let mut times = StageTimes::default();
        times.add(Stage::Log, Duration::from_millis(log_ms));
        let request = RequestInfo { method: "RawPut", effect, region_id: 7, key };
        log.record(&request, Duration::from_nanos(began_ns), &times);
    }

    #[test]
    fn a_heartbeat_reports_the_latencies_since_the_previous_one() {
        let log = log();
        record(&log, Effect::Write, b"k", 0, 5);
        log.take_activity();
        for (effect, duration_ms) in
            [(Effect::Write, 5), (Effect::Write, 60_000), (Effect::Read, 0)]
        {
            record(&log, effect, b"k", 0, duration_ms);
        }

        let activity = log.take_activity();
        let one = |from_us, to_us| Bucket { from_us, to_us, count: 1 };
        assert_eq!(activity.reads, [one(0, 10)]);
        assert_eq!(activity.writes, [one(3_500, 6_000), one(8_000_000, 8_000_000)]);

        assert_eq!(log.take_activity().writes, []);
    }

    #[test]
    fn only_the_slowest_requests_are_reported_and_their_keys_are_cut() {
        let log = log();
        for duration_ms in 290..305 {
            record(&log, Effect::Write, b"k", 0, duration_ms);
        }
        assert_eq!(log.take_activity().slow.len(), 5, "those from the threshold on");
        for duration_ms in 300..400 {
            record(&log, Effect::Write, &[1; 999], 0, duration_ms);
        }
        let slow = log.take_activity().slow;
        let log_ms: Vec<u64> = slow.iter().map(|request| request.log_us / 1_000).collect();
        assert_eq!(log_ms, (390..400).rev().collect::<Vec<_>>());
        assert_eq!(slow[0].key.len(), KEY_BYTES_MAX);
    }

    #[test]
    fn the_sample_estimates_a_hot_key_and_reports_no_cold_one() {
        let log = log();
        for number in 0..10_000_u64 {
            record(&log, Effect::Read, b"hot", 2 * number, 0);
            record(&log, Effect::Write, &number.to_be_bytes(), 2 * number + 1, 0);
        }
        let [hot] = &log.take_activity().hot_keys[..] else { panic!("one key is hot") };
        assert!((8_500..11_500).contains(&hot.reads) && hot.writes == 0, "{hot:?}");
    }
}
