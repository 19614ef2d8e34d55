//! Clients that run until stopped, and record a history for the linearizability checker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::{spawn, splitmix64};
use skerry_client_core::blocking::block_on;
use skerry_sim::checker::{Action, CheckStats, History, OperationResult};

use crate::client::{Router, split_at_keys};
use crate::wait::{Stopwatch, sleep_for, until};

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The timeout of a read at an arbitrary replica. It is short, because a replica with a lease responds at once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// The behaviour of the clients.
struct Profile {
    keys: u64,
    /// The pause between two operations of a client.
    pause: Duration,
    /// The number of additional clients that look for stale reads at former leaders.
    probers: usize,
}

/// Few keys, so that clients contend on each.
const CONTENDED: Profile = Profile { keys: 24, pause: Duration::ZERO, probers: 0 };

/// Each key is used once in several seconds.
const SPARSE: Profile = Profile { keys: 200, pause: Duration::from_millis(100), probers: 3 };

/// Running clients.
pub struct HistoryLoad {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    profile: Profile,
    stopwatch: Stopwatch,
    history: Mutex<History>,
    /// Beginning and end, in microseconds, of each write that was acknowledged.
    write_intervals: Mutex<Vec<(u64, u64)>>,
    /// The number of the key that was written last.
    last_written: AtomicU64,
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
        HistoryLoad::start_with(CONTENDED, scheduler, clients, seed)
    }

    /// Gives each of many keys its own region, and starts clients that leave most of them idle at any time. Further
    /// clients read what was just written from all replicas, as if each were the leader.
    pub fn start_on_idle_regions(scheduler: SocketAddr, clients: usize, seed: u64) -> HistoryLoad {
        let keys: Vec<String> = (0..SPARSE.keys).map(numbered_key).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        block_on(split_at_keys(scheduler, &keys)).expect("a healthy cluster splits its regions");

        HistoryLoad::start_with(SPARSE, scheduler, clients, seed)
    }

    fn start_with(
        profile: Profile,
        scheduler: SocketAddr,
        clients: usize,
        seed: u64,
    ) -> HistoryLoad {
        let shared = Arc::new(Shared {
            profile,
            stopwatch: Stopwatch::start(),
            history: Mutex::default(),
            write_intervals: Mutex::default(),
            last_written: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
        });

        let client = |number| {
            let shared = shared.clone();
            let run = if number < clients { run_client } else { run_prober };
            spawn("client", move || run(&shared, scheduler, number, seed))
        };
        let clients = (0..clients + shared.profile.probers).map(client).collect();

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

    /// Writes that were acknowledged so far.
    pub fn acknowledged_writes(&self) -> usize {
        self.shared.write_intervals.lock().len()
    }

    /// Stops the clients, reads every key once more, and checks that the history is linearizable.
    pub fn finish(mut self, scheduler: SocketAddr) -> HistoryReport {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().expect("a client does not panic");
        }

        let mut last = Router::new(scheduler, ATTEMPT_TIMEOUT);
        for key in 0..self.shared.profile.keys {
            until("every key can be read", || {
                let ending = execute_and_record(
                    &self.shared,
                    &mut last,
                    usize::MAX,
                    numbered_key(key).into(),
                    Action::Get,
                );
                (ending != OperationResult::Refused).then_some(())
            });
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

fn numbered_key(number: u64) -> String {
    format!("key {number:03}")
}

fn run_client(shared: &Shared, scheduler: SocketAddr, number: usize, seed: u64) {
    let mut client = Router::new(scheduler, ATTEMPT_TIMEOUT);
    let mut draw = splitmix64(seed ^ (number as u64) << 32);
    let mut seen: Option<Bytes> = None;
    let mut count = 0_u64;
    let mut failed_key = None;

    while !shared.is_stopping.load(Ordering::Relaxed) {
        draw = splitmix64(draw);
        count += 1;
        // Stay with a key after a failure, to be among the first at its next leader.
        let key_number = failed_key.take().unwrap_or(draw % shared.profile.keys);
        let key = numbered_key(key_number).into();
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
            OperationResult::Written => shared.last_written.store(key_number, Ordering::Relaxed),
            OperationResult::Refused | OperationResult::Unknown => {
                failed_key = Some(key_number);
                sleep_for(RETRY_DELAY);
            }
        }

        sleep_for(shared.profile.pause);
    }
}

/// Sends leader reads of the last written key to random replicas. A former leader that serves one returns an old value.
fn run_prober(shared: &Shared, scheduler: SocketAddr, number: usize, seed: u64) {
    let mut client = Router::new(scheduler, PROBE_TIMEOUT);
    let mut draw = splitmix64(seed ^ (number as u64) << 32);
    while !shared.is_stopping.load(Ordering::Relaxed) {
        draw = splitmix64(draw);
        let key = Bytes::from(numbered_key(shared.last_written.load(Ordering::Relaxed)));
        if let Ok(route) = client.route(&key) {
            let replica = draw as usize % route.replicas.len();
            route.replicas.swap(0, replica);
            execute_and_record(shared, &mut client, number, key, Action::Get);
        }
        sleep_for(RETRY_DELAY);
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
    let response = router.call(key, async |client| {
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

    match response {
        Ok(ending) => ending,
        // A read without a response has changed nothing.
        Err(failure) if failure.is_undetermined() && !matches!(action, Action::Get) => {
            OperationResult::Unknown
        }
        Err(_) => OperationResult::Refused,
    }
}
