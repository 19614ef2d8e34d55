//! Threads that read and write through all [clients](super::clients), and record every request that is not served.
//!
//! In each step, a worker visits one region. It reads the newest key that any worker has written there, writes a new
//! key, and reads a value from a table file. No key is written twice, so that no later write hides a loss.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::time::spawn;
use skerry_client_core::blocking::block_on;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::{EtcdTestClient, all_keys_request};
use skerry_tests::wait::{Stopwatch, sleep_for, until, until_ok, until_within};
use skerry_tests::workload::numbered_value;

use super::clients::{Api, ClientKind, Connection};
use super::setup::{self, HEALTHY, cold_pair, key_in, region_count};
use crate::is_full_size;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A request that takes this long has waited for a timeout. Only at full size is the machine quiet enough to tell.
const SLOW_REQUEST: Duration = Duration::from_secs(2);
/// How the reason of a request ends that has succeeded, but too late.
const SLOW: &str = "slow";
/// A value does not fit into one packet.
const VALUE_BYTES: usize = 2_000;
const STEP_PAUSE: Duration = Duration::from_millis(200);
/// Opening a client costs much more than a request.
const NEW_CLIENT_STEP_PAUSE: Duration = Duration::from_millis(1_500);
/// The steps per round of a worker that has no routes to refresh. They meet each node's share of the regions.
const NEW_CLIENT_STEPS: usize = 3;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(300);

/// A request that has failed, or was slow.
#[derive(Clone)]
pub(super) struct Failure {
    pub(super) client: ClientKind,
    began: Stopwatch,
    took: Duration,
    pub(super) reason: String,
}

impl Failure {
    pub(super) fn was_only_slow(&self) -> bool {
        self.reason.ends_with(SLOW)
    }

    /// Returns when the request began and ended, counted from `origin`. Earlier times count as zero.
    pub(super) fn span_since(&self, origin: Stopwatch) -> Range<Duration> {
        let now = origin.elapsed();
        let age = self.began.elapsed();
        now.saturating_sub(age)..(now + self.took).saturating_sub(age)
    }
}

#[derive(Clone, Default, PartialEq)]
enum Activity {
    #[default]
    Paused,
    /// Each worker visits its share of all regions once, without pauses.
    WarmingUp,
    Visiting {
        regions: Range<usize>,
        round: u64,
    },
    Stopped,
}

#[derive(Clone, Default)]
struct Progress {
    is_in_step: bool,
    has_finished_round: bool,
}

#[derive(Default)]
struct State {
    activity: Activity,
    rounds: u64,
    /// By worker.
    progress: Vec<Progress>,
    failures: Vec<Failure>,
    wrong_reads: Vec<String>,
    attempted_writes: u64,
    /// The numbers of the acknowledged writes by region, in the order of their acknowledgement.
    acknowledged: BTreeMap<(Api, usize), Vec<u64>>,
}

pub(super) struct Observers {
    state: Arc<Mutex<State>>,
    threads: Vec<JoinHandle<()>>,
}

impl Observers {
    /// Starts the workers, and returns once the long-lived clients have the routes of all regions.
    pub(super) fn start(cluster: &Cluster, go_gateway: SocketAddr) -> Observers {
        let mut observers = Observers { state: Arc::default(), threads: Vec::new() };

        for kind in ClientKind::ALL {
            let connections = Connection::for_workers(kind, cluster, go_gateway);
            let stride = connections.len();
            for (offset, connection) in connections.into_iter().enumerate() {
                let api = if kind == ClientKind::Etcd {
                    Api::Etcd
                } else {
                    [Api::Raw, Api::Txn][offset % 2]
                };
                let index = observers.threads.len();
                let state = Arc::clone(&observers.state);
                state.lock().progress.push(Progress::default());

                let worker =
                    Worker { state, index, kind, api, connection, position: offset, stride };
                observers.threads.push(spawn("observer", move || worker.run()));
            }
        }

        observers.state.lock().activity = Activity::WarmingUp;
        until_within(WARM_UP_TIMEOUT, "the clients have visited all regions", || {
            observers.has_finished_round().then_some(())
        });
        observers.state.lock().failures.clear();
        observers
    }

    /// From now on the workers visit these regions again and again.
    pub(super) fn begin_round(&self, regions: Range<usize>) {
        let mut state = self.state.lock();
        state.rounds += 1;
        state.activity = Activity::Visiting { regions, round: state.rounds };
        for progress in &mut state.progress {
            progress.has_finished_round = false;
        }
    }

    /// Returns whether every client has been to all regions of the round since it began.
    pub(super) fn has_finished_round(&self) -> bool {
        self.state.lock().progress.iter().all(|progress| progress.has_finished_round)
    }

    /// Returns once no request is in flight. The next round ends the pause.
    pub(super) fn pause(&self) {
        self.state.lock().activity = Activity::Paused;
        until("all requests have ended", || {
            self.state.lock().progress.iter().all(|progress| !progress.is_in_step).then_some(())
        });
    }

    pub(super) fn failures(&self) -> Vec<Failure> {
        self.state.lock().failures.clone()
    }

    /// Returns the keys for which a read has missed an acknowledged write.
    pub(super) fn wrong_reads(&self) -> Vec<String> {
        self.state.lock().wrong_reads.clone()
    }

    /// Reads all acknowledged writes back through the last node, and returns the keys of those that are missing.
    pub(super) fn lost_writes(&self, cluster: &Cluster) -> Vec<String> {
        let client = until_ok("a client connects", || setup::connect(cluster));
        let etcd = EtcdTestClient::with_dialer(
            cluster.store(HEALTHY[1]).etcd_address(),
            cluster.dialer("client"),
        );
        let acknowledged = self.state.lock().acknowledged.clone();
        let mut lost = Vec::new();

        for ((api, region), numbers) in acknowledged {
            let pairs: BTreeMap<_, _> =
                numbers.into_iter().map(|number| written_pair(region, number)).collect();
            let found = match api {
                Api::Raw => {
                    until_ok("raw keys are read", || block_on(client.raw().get_many(pairs.keys())))
                }
                Api::Txn => until_ok("transactional keys are read", || {
                    block_on(async { client.begin().await?.get_many(pairs.keys()).await })
                }),
                Api::Etcd => {
                    let response =
                        until_ok("etcd's keys are read", || etcd.range(all_keys_request()));
                    response
                        .kvs
                        .into_iter()
                        .map(|pair| (pair.key.into(), pair.value.into()))
                        .collect()
                }
            };

            for (key, value) in pairs {
                if found.get(key.as_bytes()).is_none_or(|found| *found != value) {
                    lost.push(key);
                }
            }
        }
        lost
    }
}

impl Drop for Observers {
    fn drop(&mut self) {
        self.state.lock().activity = Activity::Stopped;
        for thread in self.threads.drain(..) {
            // A worker that panics has ended the test process already.
            let _ = thread.join();
        }
    }
}

fn written_pair(region: usize, number: u64) -> (String, Bytes) {
    (key_in(region, &number.to_string()), numbered_value(number, VALUE_BYTES))
}

struct Worker {
    state: Arc<Mutex<State>>,
    index: usize,
    kind: ClientKind,
    api: Api,
    connection: Connection,
    /// Selects the next region. It advances by `stride`, the number of workers of this client.
    position: usize,
    stride: usize,
}

impl Worker {
    fn run(mut self) {
        let mut previous = Activity::Paused;
        let mut steps = 0;

        loop {
            let activity = self.begin_step();
            if activity != previous {
                previous = activity.clone();
                steps = 0;
            }

            let regions = match &activity {
                Activity::Stopped => return,
                Activity::Paused => 0..0,
                Activity::WarmingUp => 0..region_count(),
                Activity::Visiting { regions, .. } => regions.clone(),
            };
            let steps_per_round = self.steps_per_round(regions.len());
            let is_warming_up = activity == Activity::WarmingUp && steps < steps_per_round;
            if is_warming_up || matches!(activity, Activity::Visiting { .. }) {
                self.visit(regions.start + self.position % regions.len());
                self.position += self.stride;
                steps += 1;
            }

            self.end_step(&activity, steps >= steps_per_round);
            if !is_warming_up {
                let is_costly = self.kind.is_new() && steps > 0;
                sleep_for(if is_costly { NEW_CLIENT_STEP_PAUSE } else { STEP_PAUSE });
            }
        }
    }

    fn steps_per_round(&self, regions: usize) -> usize {
        let has_routes = !self.kind.is_new() && self.api != Api::Etcd;
        if has_routes { regions / self.stride } else { NEW_CLIENT_STEPS }
    }

    fn begin_step(&self) -> Activity {
        let mut state = self.state.lock();
        state.progress[self.index].is_in_step = true;
        state.activity.clone()
    }

    fn end_step(&self, activity: &Activity, has_finished_round: bool) {
        let mut state = self.state.lock();
        // A step that began in an earlier round does not count for this one.
        let has_finished_round = has_finished_round && state.activity == *activity;
        state.progress[self.index] = Progress { is_in_step: false, has_finished_round };
    }

    fn visit(&mut self, region: usize) {
        // A tenant is one region.
        let region = if self.api == Api::Etcd { 0 } else { region };
        let place = (self.api, region);

        // The read comes first, because the write would lead the client away from a deposed leader.
        let newest =
            self.state.lock().acknowledged.get(&place).and_then(|numbers| numbers.last().copied());
        if let Some(number) = newest {
            self.expect_pair(self.api, written_pair(region, number));
        }

        let number = {
            let mut state = self.state.lock();
            state.attempted_writes += 1;
            state.attempted_writes
        };
        let (key, value) = written_pair(region, number);
        if self.send(self.api, &key, Some(value)).is_some() {
            self.state.lock().acknowledged.entry(place).or_default().push(number);
        }

        if self.api != Api::Etcd {
            self.expect_pair(Api::Raw, cold_pair(region, number));
        }
    }

    fn expect_pair(&mut self, api: Api, (key, value): (String, Bytes)) {
        if self.send(api, &key, None).is_some_and(|found| found != Some(value)) {
            self.state
                .lock()
                .wrong_reads
                .push(format!("{api:?} key {key} through {:?}", self.kind));
        }
    }

    /// Sends one request, and records it if it fails or is slow. Returns its result unless it has failed.
    fn send(&mut self, api: Api, key: &str, value: Option<Bytes>) -> Option<Option<Bytes>> {
        let verb = if value.is_some() { "put" } else { "get" };
        let began = Stopwatch::start();
        let request = self.connection.send(api, key, value);
        let result = block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, request).await? });
        let took = began.elapsed();

        // Opening a Go client takes so much CPU time that it can be slow without any fault.
        let may_be_slow = !is_full_size() || self.kind == ClientKind::NewGo;
        let reason = match &result {
            Err(error) => error.to_string(),
            Ok(_) if !may_be_slow && took > SLOW_REQUEST => SLOW.to_string(),
            Ok(_) => return result.ok(),
        };
        let reason = format!("{api:?} {verb} of {key}, after {took:.1?}: {:.200}", reason.trim());
        self.state.lock().failures.push(Failure { client: self.kind, began, took, reason });
        result.ok()
    }
}
