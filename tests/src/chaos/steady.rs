//! A client that writes continuously, using the routes it learned at the start, and measures its longest outage.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinHandle;

use super::settled::SettledClient;
use crate::wait::{Stopwatch, let_pass_async, until_async};
use skerry_sim::checker::{Action, Ending};

const KEY: &str = "steady";
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(5);

/// Each write has a greater number than the one before.
pub struct Steady {
    shared: Arc<Shared>,
    task: JoinHandle<SettledClient>,
}

struct Shared {
    is_over: AtomicBool,
    acknowledged: AtomicU64,
    tried: AtomicU64,
    /// Since the last write that was acknowledged.
    since: Mutex<Stopwatch>,
    longest_us: AtomicU64,
}

impl Steady {
    /// Learns where the replicas are, and begins.
    pub async fn start(scheduler: SocketAddr) -> Steady {
        let mut client = SettledClient::new(scheduler, KEY).await;
        let shared = Arc::new(Shared {
            is_over: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            tried: AtomicU64::new(0),
            since: Mutex::new(Stopwatch::start()),
            longest_us: AtomicU64::new(0),
        });
        let worker = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            while !worker.is_over.load(Ordering::Relaxed) {
                worker.write(&mut client).await;
                let_pass_async(PAUSE).await;
            }
            client
        });
        Steady { shared, task }
    }

    /// Resets the longest pause.
    pub fn mark(&self) {
        self.shared.longest_us.store(0, Ordering::Relaxed);
        *self.shared.since() = Stopwatch::start();
    }

    /// Waits until writes succeed again, and returns the longest pause since the mark.
    pub async fn pause(&self) -> Duration {
        let before = self.shared.acknowledged.load(Ordering::Relaxed);
        until_async("the client writes again", async || {
            (self.shared.acknowledged.load(Ordering::Relaxed) > before + 1).then_some(())
        })
        .await;
        Duration::from_micros(self.shared.longest_us.load(Ordering::Relaxed))
    }

    /// Stops writing and checks that the last acknowledged write was not lost. Returns its number.
    pub async fn stop(self) -> u64 {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let mut client = self.task.await.expect("a client does not panic");
        let found = until_async("the key can be read", async || {
            match client.attempt(KEY, &Action::Get).await {
                Some(Ending::Found(value)) => Some(value),
                _ => None,
            }
        })
        .await;
        let text = String::from_utf8(found.unwrap_or_default().to_vec()).expect("it writes text");
        let number = text.parse().unwrap_or(0);
        let acknowledged = self.shared.acknowledged.load(Ordering::Relaxed);
        let tried = self.shared.tried.load(Ordering::Relaxed);
        assert!(
            (acknowledged..=tried).contains(&number),
            "{number} is there, of {acknowledged} to {tried}"
        );
        acknowledged
    }
}

impl Shared {
    fn since(&self) -> std::sync::MutexGuard<'_, Stopwatch> {
        self.since.lock().expect("no holder panics")
    }

    async fn write(&self, client: &mut SettledClient) {
        let number = 1 + self.tried.fetch_add(1, Ordering::Relaxed);
        let value = Action::Put(Bytes::from(number.to_string()));
        if client.attempt(KEY, &value).await != Some(Ending::Written) {
            return;
        }
        self.acknowledged.store(number, Ordering::Relaxed);
        let pause = std::mem::replace(&mut *self.since(), Stopwatch::start()).elapsed();
        self.longest_us
            .fetch_max(u64::try_from(pause.as_micros()).expect("not that long"), Ordering::Relaxed);
    }
}
