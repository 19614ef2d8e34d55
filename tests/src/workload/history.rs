//! Clients that run until stopped, and record a history for the linearizability checker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{spawn, splitmix64};
use skerry_sim::checker::{Action, CheckStats, History, OperationResult};

use crate::client::Router;
use crate::wait::{Stopwatch, sleep_for};

/// The number of keys. It is small, so that clients contend on each.
const KEYS: u64 = 24;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Running clients.
pub struct HistoryLoad {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    stopwatch: Stopwatch,
    history: Mutex<History>,
    /// Beginning and end, in microseconds, of each write that was acknowledged.
    write_intervals: Mutex<Vec<(u64, u64)>>,
    is_stopping: AtomicBool,
    acknowledged: AtomicU64,
}

/// The result of a run.
pub struct HistoryReport {
    /// Statistics of the linearizability check.
    pub checked: CheckStats,
    write_intervals: Vec<(u64, u64)>,
}

impl HistoryLoad {
    /// Starts `clients` clients, each of which works on one key at a time.
    pub fn start(scheduler: SocketAddr, clients: usize, seed: u64) -> HistoryLoad {
        let shared = Arc::new(Shared {
            stopwatch: Stopwatch::start(),
            history: Mutex::default(),
            write_intervals: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
        });
        let client = |number| {
            let shared = shared.clone();
            spawn("client", move || run_client(&shared, scheduler, number, seed))
        };
        let clients = (0..clients).map(client).collect();
        HistoryLoad { shared, clients }
    }

    /// Microseconds since the start.
    pub fn now(&self) -> u64 {
        self.shared.now()
    }

    /// Operations that were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Stops the clients, reads every key once more, and checks that the history is linearizable.
    pub fn finish(mut self, scheduler: SocketAddr) -> HistoryReport {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().expect("a client does not panic");
        }
        let mut last = Router::new(scheduler, ATTEMPT_TIMEOUT);
        for key in 0..KEYS {
            let mut ending = OperationResult::Refused;
            while ending == OperationResult::Refused {
                ending = execute_and_record(
                    &self.shared,
                    &mut last,
                    usize::MAX,
                    numbered_key(key),
                    Action::Get,
                );
            }
        }
        let history = self.shared.history.lock();
        let checked = history.check().unwrap_or_else(|violation| panic!("{violation}"));
        let write_intervals = std::mem::take(&mut *self.shared.write_intervals.lock());
        HistoryReport { checked, write_intervals }
    }
}

impl Drop for HistoryLoad {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
    }
}

impl HistoryReport {
    /// Returns the time from `moment` (see [`HistoryLoad::now`]) until the first write begun after it was acknowledged.
    pub fn recovery_time_after(&self, moment: u64) -> Option<Duration> {
        let later = self.write_intervals.iter().filter(|(began, _)| *began > moment);
        later.map(|(_, ended)| Duration::from_micros(ended - moment)).min()
    }
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.stopwatch.elapsed().as_micros()).expect("not that long")
    }
}

fn numbered_key(number: u64) -> Bytes {
    Bytes::from(format!("key {number:02}"))
}

fn run_client(shared: &Shared, scheduler: SocketAddr, number: usize, seed: u64) {
    let mut client = Router::new(scheduler, ATTEMPT_TIMEOUT);
    let mut draw = splitmix64(seed ^ (number as u64) << 32);
    let mut seen: Option<Bytes> = None;
    let mut count = 0_u64;
    while !shared.is_stopping.load(Ordering::Relaxed) {
        draw = splitmix64(draw);
        count += 1;
        let key = numbered_key(draw % KEYS);
        let new = Bytes::from(format!("{number}.{count}"));
        let action = match (draw >> 32) % 10 {
            0..4 => Action::Get,
            4..8 => Action::Put(new),
            8 => Action::CompareAndSet { expected: seen.clone(), new },
            _ => Action::Delete,
        };
        let ending = execute_and_record(shared, &mut client, number, key, action);
        match ending {
            OperationResult::Found(found) => seen = found,
            OperationResult::Written => {}
            OperationResult::Refused | OperationResult::Unknown => sleep_for(RETRY_DELAY),
        }
    }
}

fn execute_and_record(
    shared: &Shared,
    client: &mut Router,
    number: usize,
    key: Bytes,
    action: Action,
) -> OperationResult {
    let began = shared.now();
    let id = {
        let mut history = shared.history.lock();
        history.begin(number, key.clone(), action.clone(), began)
    };
    let ending = send_once(client, &key, &action);
    let ended = shared.now();
    match &ending {
        OperationResult::Written | OperationResult::Found(_) => {
            shared.acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        OperationResult::Refused | OperationResult::Unknown => {}
    }
    if ending == OperationResult::Written {
        shared.write_intervals.lock().push((began, ended));
    }
    if ending != OperationResult::Unknown {
        shared.history.lock().end(id, ending.clone(), ended);
    }
    ending
}

/// Sends the request once: a repeated write could take effect twice.
fn send_once(router: &mut Router, key: &[u8], action: &Action) -> OperationResult {
    let answer = router.call(key, async |client| {
        let client = client.atomic();
        match action.clone() {
            Action::Get => client.get(key).await.map(OperationResult::Found),
            Action::Put(value) => client.put(key, value).await.map(|()| OperationResult::Written),
            Action::Delete => client.delete(key).await.map(|()| OperationResult::Written),
            Action::CompareAndSet { expected, new } => {
                client.compare_and_swap(key, expected, new).await.map(OperationResult::Found)
            }
        }
    });
    match answer {
        Ok(ending) => ending,
        // A read without a response has changed nothing.
        Err(failure) if failure.is_undetermined() && !matches!(action, Action::Get) => {
            OperationResult::Unknown
        }
        Err(_) => OperationResult::Refused,
    }
}
