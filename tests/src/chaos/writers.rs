//! Clients that write all over the key range, and a check that no write was lost.
//!
//! Each has its own keys and writes increasing numbers. At the end a key must hold its last acknowledged number or a
//! later attempt. Unlike [`Load`](super::Load) they keep no history, so they can run for minutes; and they retry as
//! standard clients do, so a failure is one that an application would see.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use skerry_base::time::splitmix64;
use tokio::task::JoinHandle;

use super::patient::PatientClient;
use crate::wait::{Stopwatch, let_pass_async};

/// A write that takes longer is one that a user notices.
const SLOW: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug)]
pub struct WriteLoad {
    pub clients: usize,
    /// Keys per client.
    pub keys: u64,
    /// Bytes of a value, at least 8.
    pub value_size: usize,
    /// Between two writes of a client.
    pub pause: Duration,
}

pub struct Writers {
    shared: Arc<Shared>,
    scheduler: SocketAddr,
    tasks: Vec<JoinHandle<u64>>,
}

struct Shared {
    write_load: WriteLoad,
    prefix: &'static str,
    seed: u64,
    is_over: AtomicBool,
    acknowledged: AtomicU64,
    /// How long writes took since the last mark, in microseconds.
    times: Mutex<Histogram<u64>>,
    /// Counts by error message.
    failures: Mutex<BTreeMap<String, u64>>,
    ledger: Mutex<BTreeMap<Bytes, Written>>,
}

/// Numbers that were written to a key.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    acknowledged: u64,
    tried: u64,
}

#[derive(Debug)]
pub struct Outcome {
    /// Successful writes.
    pub acknowledged: u64,
    /// Retries.
    pub repeated: u64,
    /// The longest that a write took since the last [`Writers::mark`].
    pub longest: Duration,
    /// Errors that an application would have seen, counted by message.
    pub failures: BTreeMap<String, u64>,
    /// Keys that were read back.
    pub keys: usize,
    /// Keys that lost an acknowledged write.
    pub lost: Vec<Bytes>,
}

impl Writers {
    /// Starts the writers.
    pub fn start(scheduler: SocketAddr, write_load: WriteLoad, seed: u64) -> Writers {
        Writers::start_below(scheduler, "", write_load, seed)
    }

    /// The same with keys that begin with `prefix`.
    pub fn start_below(
        scheduler: SocketAddr,
        prefix: &'static str,
        write_load: WriteLoad,
        seed: u64,
    ) -> Writers {
        let shared = Arc::new(Shared {
            write_load,
            prefix,
            seed,
            is_over: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            times: Mutex::new(times()),
            failures: Mutex::default(),
            ledger: Mutex::default(),
        });
        let client = |number: usize| {
            let shared = Arc::clone(&shared);
            tokio::spawn(async move { shared.work(scheduler, number as u64).await })
        };
        let tasks = (0..write_load.clients).map(client).collect();
        Writers { shared, scheduler, tasks }
    }

    /// Writes that were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Resets the latency histogram.
    pub fn mark(&self) {
        self.shared.times().reset();
    }

    /// The number of writes since the mark that took longer than 200 ms.
    pub fn slow(&self) -> u64 {
        let slow = SLOW.as_micros().try_into().expect("a small number");
        self.shared.times().count_between(slow, u64::MAX)
    }

    /// The highest write latency since the mark.
    pub fn longest(&self) -> Duration {
        Duration::from_micros(self.shared.times().max())
    }

    /// The 99th percentile of write latency since the mark.
    pub fn p99(&self) -> Duration {
        Duration::from_micros(self.shared.times().value_at_quantile(0.99))
    }

    /// Acknowledged writes a second over this time.
    pub async fn rate_over(&self, time: Duration) -> f64 {
        let (before, watch) = (self.acknowledged(), Stopwatch::start());
        let_pass_async(time).await;
        (self.acknowledged() - before) as f64 / watch.elapsed().as_secs_f64()
    }

    /// Stops them and reads back everything.
    pub async fn stop(self) -> Outcome {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let mut repeated = 0;
        for task in self.tasks {
            repeated += task.await.expect("a client does not panic");
        }
        let longest = Duration::from_micros(self.shared.times().max());
        let take = |failures: &Mutex<_>| std::mem::take(&mut *failures.lock().expect("no panic"));
        let ledger = std::mem::take(&mut *self.shared.ledger.lock().expect("no holder panics"));
        let (mut reader, mut lost) = (PatientClient::new(self.scheduler), Vec::new());
        for (key, written) in &ledger {
            let found = reader.get(key).await.expect("what was written can be read");
            let head = found.as_deref().and_then(|value| value.first_chunk::<8>());
            let number = head.map_or(0, |head| u64::from_le_bytes(*head));
            if !(written.acknowledged..=written.tried).contains(&number) {
                lost.push(key.clone());
            }
        }
        Outcome {
            acknowledged: self.shared.acknowledged.load(Ordering::Relaxed),
            repeated,
            longest,
            failures: take(&self.shared.failures),
            keys: ledger.len(),
            lost,
        }
    }
}

impl Shared {
    /// Writes until stopped. Returns the number of retries.
    async fn work(&self, scheduler: SocketAddr, client: u64) -> u64 {
        let mut writer = PatientClient::new(scheduler);
        for number in 1_u64.. {
            if self.is_over.load(Ordering::Relaxed) {
                break;
            }
            let key =
                spread_key(self.prefix, self.seed ^ client << 32, number % self.write_load.keys);
            let value = value_of(number, self.write_load.value_size);
            self.note(&key, |written| written.tried = number);
            let watch = Stopwatch::start();
            let done = writer.put(&key, &value).await;
            let took = u64::try_from(watch.elapsed().as_micros()).expect("not that long");
            self.times().saturating_record(took);
            match done {
                Ok(()) => {
                    self.note(&key, |written| written.acknowledged = number);
                    self.acknowledged.fetch_add(1, Ordering::Relaxed);
                }
                Err(reason) => {
                    let mut failures = self.failures.lock().expect("no holder panics");
                    *failures.entry(reason).or_default() += 1;
                }
            }
            let_pass_async(self.write_load.pause).await;
        }
        writer.repeated()
    }

    fn times(&self) -> MutexGuard<'_, Histogram<u64>> {
        self.times.lock().expect("no holder panics")
    }

    fn note(&self, key: &Bytes, change: impl FnOnce(&mut Written)) {
        change(self.ledger.lock().expect("no holder panics").entry(key.clone()).or_default());
    }
}

/// Returns `prefix` followed by evenly distributed hexadecimal digits.
fn spread_key(prefix: &str, seed: u64, number: u64) -> Bytes {
    Bytes::from(format!("{prefix}{:016x}", splitmix64(splitmix64(seed) ^ number)))
}

/// Returns `number` followed by incompressible bytes.
pub fn value_of(number: u64, size: usize) -> Bytes {
    let mut value = number.to_le_bytes().to_vec();
    for word in 0.. {
        if value.len() >= size {
            break;
        }
        value.extend(splitmix64(splitmix64(number) ^ word).to_le_bytes());
    }
    value.truncate(size.max(8));
    value.into()
}

/// A histogram of microseconds with three significant digits, capped at an hour.
fn times() -> Histogram<u64> {
    Histogram::new_with_max(3_600_000_000, 3).expect("the limits are fixed")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An auto-resizing histogram does not grow in `saturating_record`, which once capped all times at 2 ms.
    #[test]
    fn long_times_are_told_from_short_ones() {
        let mut times = times();
        [300, 5_000, 700_000].into_iter().for_each(|took| times.saturating_record(took));
        assert!((700_000..701_000).contains(&times.max()), "{}", times.max());
        assert_eq!(times.count_between(200_000, u64::MAX), 1);
    }
}
