//! The clients of a demo and their statistics.
//!
//! 1. Each client has its own keys and writes one at a time: an increasing number plus padding. So the last
//!    acknowledged value of every key is known.
//! 2. Like any client, they find leaders and retry failures ([`LoadClient`]).
//! 3. At the end every key is read back. It must hold the last acknowledged number, or a later one whose response was
//!    lost. Anything else is data loss.
//!
//! The seed determines everything except timing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock, splitmix64};
use tokio::task::JoinSet;

use crate::bench::keys::{Rng, value_bytes};
use crate::error::Result;
use crate::load_client::{LoadClient, RpcMode};

/// How long a write is retried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// Connections to each store.
const CONNECTIONS: usize = 2;
/// Throughput samples kept, one per [`SAMPLE_INTERVAL`].
const SAMPLES_MAX: usize = 120;
/// How often throughput is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Each value starts with the sequence number of its write, which takes this many bytes.
const SEQUENCE_BYTES: usize = size_of::<u64>();

/// How many clients a demo runs, and what they write.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientLoad {
    pub(super) clients: usize,
    /// Keys per client, written round-robin.
    pub(super) keys: u64,
    /// The size of a value, in bytes.
    pub(super) value_size: usize,
    /// Delay between a client's writes.
    pub(super) write_interval: Duration,
}

/// The running clients. Dropping this aborts them.
pub(super) struct DemoClients {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    /// The time of the last throughput sample.
    sampled_at: MonotonicTime,
    /// The number of acknowledged writes at `sampled_at`.
    sampled_writes: u64,
}

/// The state that all client tasks share.
struct Shared {
    cluster: LoadClient,
    load: ClientLoad,
    seed: u64,
    is_stopped: AtomicBool,
    stats: Mutex<ClientStats>,
    last_writes: Mutex<BTreeMap<Bytes, LastWrite>>,
}

/// The sequence numbers of the last writes to a key, or 0 if there was none.
#[derive(Clone, Copy, Debug, Default)]
struct LastWrite {
    acknowledged: u64,
    attempted: u64,
}

/// The clients' statistics, as displayed in a frame.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClientStats {
    pub(super) acknowledged: u64,
    /// Writes with an unknown outcome.
    pub(super) failed: u64,
    /// The number of events that watchers have received.
    pub(super) events: u64,
    /// The longest wait for an acknowledgement since the last reset.
    pub(super) latency_max: Duration,
    /// Acknowledged writes per second, the newest last.
    pub(super) rates: Vec<u64>,
    /// Set once the keys have been read back.
    pub(super) verification: Option<Verification>,
}

impl ClientStats {
    fn count_write(&mut self, is_acknowledged: bool, latency: Duration) {
        self.latency_max = self.latency_max.max(latency);
        if is_acknowledged {
            self.acknowledged += 1;
        } else {
            self.failed += 1;
        }
    }
}

/// The result of reading all keys back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Verification {
    pub(super) keys: usize,
    /// The number of keys that have lost an acknowledged write.
    pub(super) lost: usize,
}

impl DemoClients {
    /// Connects to the cluster and starts one writing task per client.
    pub(super) async fn start(
        schedulers: &[String],
        load: ClientLoad,
        seed: u64,
    ) -> Result<DemoClients> {
        let cluster =
            LoadClient::connect(schedulers, RpcMode::Unary, CONNECTIONS, WRITE_TIMEOUT).await?;
        let shared = Arc::new(Shared {
            cluster,
            load,
            seed,
            is_stopped: AtomicBool::new(false),
            stats: Mutex::default(),
            last_writes: Mutex::default(),
        });

        let mut tasks = JoinSet::new();
        for client in 0..load.clients {
            tasks.spawn(Arc::clone(&shared).write(client as u64));
        }
        Ok(DemoClients { shared, tasks, sampled_at: SystemClock.monotonic(), sampled_writes: 0 })
    }

    /// Resets the longest wait. Writes in flight count with their full duration.
    pub(super) fn reset_latency_max(&self) {
        self.shared.stats.lock().latency_max = Duration::ZERO;
    }

    /// Returns the statistics, and samples throughput when due. Called many times a second.
    pub(super) fn stats(&mut self) -> ClientStats {
        let mut stats = self.shared.stats.lock();
        let elapsed = SystemClock.monotonic() - self.sampled_at;
        if elapsed >= SAMPLE_INTERVAL {
            let rate = (stats.acknowledged - self.sampled_writes) as f64 / elapsed.as_secs_f64();
            stats.rates.push(rate.round() as u64);
            self.sampled_at += elapsed;
            self.sampled_writes = stats.acknowledged;
            if stats.rates.len() > SAMPLES_MAX {
                stats.rates.remove(0);
            }
        }

        stats.clone()
    }

    /// Stops the clients after their current writes.
    pub(super) async fn stop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
    }

    /// Reads back every key with an acknowledged write.
    pub(super) async fn verify(&self) -> Result<Verification> {
        let last_writes = self.shared.last_writes.lock().clone();
        let mut verification = Verification::default();
        for (key, last_write) in
            last_writes.into_iter().filter(|(_, last_write)| last_write.acknowledged > 0)
        {
            let value = self.shared.cluster.raw().get(&key).await?;
            let prefix = value.as_deref().and_then(|value| value.first_chunk::<SEQUENCE_BYTES>());
            let sequence = prefix.map_or(0, |prefix| u64::from_le_bytes(*prefix));

            verification.keys += 1;
            // A later write may have been applied although its response was lost.
            if !(last_write.acknowledged..=last_write.attempted).contains(&sequence) {
                verification.lost += 1;
            }
        }
        Ok(verification)
    }
}

impl Shared {
    /// Writes the keys of one client round-robin, until the clients are stopped.
    async fn write(self: Arc<Shared>, client: u64) {
        let mut rng = Rng::new(splitmix64(self.seed) ^ client);
        for sequence in 1_u64.. {
            if self.is_stopped.load(Ordering::Relaxed) {
                return;
            }

            let key = self.key(client, sequence % self.load.keys);
            let mut value = value_bytes(&mut rng, self.load.value_size.max(SEQUENCE_BYTES));
            value[..SEQUENCE_BYTES].copy_from_slice(&sequence.to_le_bytes());
            self.record_write(&key, |last_write| last_write.attempted = sequence);

            let started_at = SystemClock.monotonic();
            let result = self.cluster.raw().put(&key, value).await;
            let latency = SystemClock.monotonic() - started_at;

            if result.is_ok() {
                self.record_write(&key, |last_write| last_write.acknowledged = sequence);
            }
            self.stats.lock().count_write(result.is_ok(), latency);
            tokio::time::sleep(self.load.write_interval).await;
        }
    }

    fn record_write(&self, key: &Bytes, change: impl FnOnce(&mut LastWrite)) {
        change(self.last_writes.lock().entry(key.clone()).or_default());
    }

    /// Returns a client's key `number`. It is a hash in sixteen hex digits, so that keys spread over all regions.
    fn key(&self, client: u64, number: u64) -> Bytes {
        let hash = splitmix64(splitmix64(self.seed ^ (client << 48)) ^ number);
        Bytes::from(format!("{hash:016x}"))
    }
}
