//! Measures the cost and the lag of watches, on three stores in one process.
//!
//! `make bench WHAT=watch ARGS="rows=latency,lag,writes,idle,pause regions=1000 idle=10000 seconds=10 rounds=7"`.
//! `SKERRY_PROGRAM` names another build of the servers, and `SKERRY_BEFORE` one without watches, for the writes.
//!
//! Loads run at a fixed rate, so that batch sizes are comparable between runs, on a thread with the lowest priority.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use skerry_base::time::splitmix64;
use skerry_benches::{VALUE_BYTES, load_runtime, value};
use skerry_client::{Client, Event, Watch, WatchOptions};
use skerry_server::metrics::cpu_seconds;
use skerry_tests::cluster::{Placement, split_evenly};
use skerry_tests::process::{Process, TestEnv, ctl};
use skerry_tests::wait::{Stopwatch, WAIT_TIMEOUT, poll, sleep_for};
use skerry_tests::{client, text_from_environment};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

const CALLERS: u32 = 32;
const SECOND: Duration = Duration::from_secs(1);

fn argument(name: &str) -> Option<String> {
    std::env::args()
        .find_map(|argument| Some(argument.strip_prefix(name)?.strip_prefix('=')?.to_string()))
}

fn number(name: &str, usual: u32) -> u32 {
    argument(name).map_or(usual, |text| text.parse().expect("a number"))
}

fn turn() -> Duration {
    number("seconds", 10) * SECOND
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() * percent / 100).min(values.len() - 1)]
}

fn ms(time: Stopwatch) -> f64 {
    time.elapsed().as_secs_f64() * 1e3
}

/// Commits a transaction of so many new keys, each in any region that [`cut`] has made.
async fn write(client: &Client, keys: u64) {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let mut txn = client.begin().await.expect("a timestamp");
    for _ in 0..keys {
        let number = NEXT.fetch_add(1, Relaxed);
        txn.put(format!("{:016x}", splitmix64(number)), value(number, VALUE_BYTES))
            .expect("it is small");
    }
    txn.commit().await.expect("a commit");
}

async fn next(watch: &mut Watch) -> Event {
    timeout(WAIT_TIMEOUT, watch.next()).await.expect("it goes on").expect("an event")
}

/// Lets time pass, and reads the watch meanwhile.
async fn consume(watch: Option<&mut Watch>, time: Duration) {
    let Some(watch) = watch else { return sleep(time).await };
    let began = Stopwatch::start();
    while let Some(left) = time.checked_sub(began.elapsed()) {
        let _event = timeout(left, next(watch)).await;
    }
}

struct Servers {
    process: Process,
    at: SocketAddr,
    client: Client,
    _data: tempfile::TempDir,
}

impl Servers {
    /// `variable` names the program.
    async fn start(env: &TestEnv, variable: &str, regions: u32) -> Servers {
        let data = tempfile::tempdir().expect("a directory");
        let mut launch = env.replicated_playground().flag("--data-dir", data.path());
        if let Some(program) = text_from_environment(variable) {
            launch = launch.program(program.as_ref());
        }

        let process = launch.start();
        let at = launch.addresses().scheduler;
        ctl(at, "config set merge-schedule-limit 0").assert_success();

        // A new region is led where its parent was, so the leaders of the first few are spread.
        for count in [regions.min(10), regions] {
            split_evenly(at, count as usize);
            let is_replicated = || {
                sleep_for(SECOND / 2);
                Placement::fetch(at).is_fully_replicated(3).then_some(())
            };
            poll(5 * WAIT_TIMEOUT, is_replicated).expect("all regions have their replicas");
            for region in (0..count as usize).filter(|_| count <= 10) {
                move_leader(at, region, region);
            }
        }

        Servers {
            process,
            at,
            client: Client::connect(&at.to_string()).await.expect("it is ready"),
            _data: data,
        }
    }

    /// Returns a watch of everything that has had its first checkpoint.
    async fn watch(&self) -> Watch {
        let mut watch = self.client.watch(WatchOptions::prefix("")).await.expect("it opens");
        while !matches!(next(&mut watch).await, Event::Checkpoint(_)) {}
        watch
    }

    /// Commits `rate` transactions a second until the result is dropped, and counts them.
    async fn load(&self, runtime: &Runtime, rate: u32, keys: u64) -> (JoinSet<()>, Arc<AtomicU64>) {
        let address = self.at.to_string();
        let count = Arc::new(AtomicU64::new(0));
        let client = runtime.spawn(async move { Client::connect(&address).await }).await;
        let client = client.expect("it runs").expect("it is ready");

        let mut tasks = JoinSet::new();
        for caller in 0..CALLERS {
            let client = client.clone();
            let count = count.clone();

            let work = async move {
                sleep(SECOND * caller / rate).await;
                let mut ticks = interval(SECOND * CALLERS / rate);
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                loop {
                    ticks.tick().await;
                    write(&client, keys).await;
                    count.fetch_add(1, Relaxed);
                }
            };
            tasks.spawn_on(work, runtime.handle());
        }

        (tasks, count)
    }

    fn processor_s(&self) -> f64 {
        cpu_seconds(Some(self.process.id()))
    }

    fn sleeping_replicas(&self) -> usize {
        let first = self.process.addresses().status;
        let of_store = |store| {
            let (_, page) =
                client::http(SocketAddr::new(first.ip(), first.port() + store), "GET", "/metrics");
            let line = page.lines().find(|line| line.starts_with("skerry_raft_sleeping_replicas"));
            line.and_then(|line| line.rsplit(' ').next()?.parse::<usize>().ok())
                .expect("a store reports it")
        };
        (0..3).map(of_store).sum()
    }
}

/// Makes a replica lead a region, both by their order.
fn move_leader(at: SocketAddr, region: usize, replica: usize) {
    let has_moved = || {
        let region = Placement::fetch(at).regions.swap_remove(region);
        let store = *region.peers.values().nth(replica % 3)?;
        if region.leader != Some(store) {
            ctl(at, &format!("operator add transfer-leader {} {store}", region.id));
            sleep_for(SECOND / 10);
        }
        region.leader.filter(|leader| *leader == store)
    };
    poll(WAIT_TIMEOUT, has_moved).expect("the leader moves");
}

/// From the return of a commit to its event, with one writer that pauses for 0 to 50 ms.
async fn latency(env: &TestEnv) {
    let servers = Servers::start(env, "SKERRY_PROGRAM", 10).await;
    let mut watch = servers.watch().await;

    let mut puts = Vec::new();
    let mut events = Vec::new();

    let began = Stopwatch::start();
    while began.elapsed() < turn() {
        consume(Some(&mut watch), Duration::from_micros(splitmix64(puts.len() as u64) % 50_000))
            .await;
        let time = Stopwatch::start();
        let put = async {
            write(&servers.client, 1).await;
            ms(time)
        };
        let event = async {
            while !matches!(next(&mut watch).await, Event::Commit { .. }) {}
            ms(time)
        };

        let (put, event) = tokio::join!(put, event);
        puts.push(put);
        events.push(event - put);
    }

    let put = percentile(&mut puts, 50);
    let [p50, p99] = [50, 99].map(|percent| percentile(&mut events, percent));
    println!(
        "| from commit to event, p50 | {p50:.2} ms (p99 {p99:.1}), {:.1} times a put's {put:.2} ms | 5; 15 times |",
        p50 / put
    );
}

/// Samples how far the timestamp of the last event is behind a new one.
async fn lag(env: &TestEnv, runtime: &Runtime) {
    let regions = number("regions", 1_000);
    let servers = Servers::start(env, "SKERRY_PROGRAM", regions).await;
    let mut watch = servers.watch().await;
    let (_load, count) = servers.load(runtime, number("rate", 1_000) / 3, 2).await;

    let reached_ms = AtomicU64::new(0);
    let mut lags = Vec::new();

    let reading = async {
        while let Event::Commit { ts, .. } | Event::Checkpoint(ts) = next(&mut watch).await {
            reached_ms.store(ts.physical_ms(), Relaxed);
        }
    };

    let sampling = async {
        sleep(3 * SECOND).await;
        count.store(0, Relaxed);
        let began = Stopwatch::start();
        while began.elapsed() < 2 * turn() {
            sleep(SECOND / 100).await;
            let now = servers.client.timestamp().await.expect("a timestamp");
            lags.push(now.physical_ms().saturating_sub(reached_ms.load(Relaxed)) as f64);
        }
    };

    tokio::select! {
        () = reading => panic!("a range was reloaded"),
        () = sampling => {}
    }

    let rate = count.load(Relaxed) / (2 * turn().as_secs());
    let [p50, p99] = [50, 99].map(|percent| percentile(&mut lags, percent));
    println!(
        "| lag, {regions} regions, {rate} commits/s of two keys, p99 | {p99} ms (p50 {p50}) | 200 ms; 1 s |"
    );
}

/// Three clusters take turns, because a store that was watched goes on for a while as if it still were.
async fn writes(env: &TestEnv, runtime: &Runtime) {
    let mut all = Vec::new();
    let before =
        text_from_environment("SKERRY_BEFORE").map(|_| ("SKERRY_BEFORE", "before watches", false));
    for (variable, name, is_watched) in before
        .into_iter()
        .chain([("SKERRY_PROGRAM", "no watch", false), ("SKERRY_PROGRAM", "watched", true)])
    {
        all.push((
            Servers::start(env, variable, 10).await,
            name,
            is_watched,
            Vec::new(),
            Vec::new(),
        ));
    }

    let time = turn() / 2;
    for _ in 0..number("rounds", 7) {
        for (servers, _, is_watched, costs, rates) in &mut all {
            let mut watch = if *is_watched { Some(servers.watch().await) } else { None };
            let (mut tasks, count) = servers.load(runtime, number("rate", 1_000), 1).await;
            consume(watch.as_mut(), SECOND).await;

            let before = (servers.processor_s(), count.load(Relaxed));
            consume(watch.as_mut(), time).await;

            let count = (count.load(Relaxed) - before.1) as f64;
            costs.push((servers.processor_s() - before.0) * 1e6 / count);
            rates.push(count / time.as_secs_f64());
            assert!(tasks.try_join_next().is_none(), "a caller has failed");
        }
    }

    let first = percentile(&mut all[0].3, 50);
    for (_, name, is_watched, costs, rates) in &mut all {
        let [low, cost, high] = [0, 50, 100].map(|percent| percentile(costs, percent));
        let rate = percentile(rates, 50);
        let more = (cost / first - 1.0) * 100.0;
        let goal = if *is_watched { "+20; +35 %" } else { "+1; +3 %" };
        println!(
            "| the servers' time for each of {rate:.0} commits/s, {name} | {cost:.0} µs ({low:.0} to {high:.0}), \
             {more:+.1} % | {goal} |"
        );
    }
}

async fn idle(env: &TestEnv) {
    let regions = number("idle", 10_000);
    let servers = Servers::start(env, "SKERRY_PROGRAM", regions).await;
    let replicas = 3 * Placement::fetch(servers.at).regions.len();
    let all_sleep = || {
        sleep_for(SECOND);
        (servers.sleeping_replicas() == replicas).then_some(())
    };
    poll(5 * WAIT_TIMEOUT, all_sleep).expect("all replicas sleep");

    // A replica that was woken stays awake for a second, so the samples see it.
    let measure = async |is_watched: bool| {
        let mut watch = None;
        if is_watched {
            watch = Some(servers.client.watch(WatchOptions::prefix("")).await.expect("it opens"));
        }

        let mut awake = 0;
        for _ in 0..2 * turn().as_secs() {
            awake = awake.max(replicas - servers.sleeping_replicas());
            consume(watch.as_mut(), SECOND / 2).await;
        }

        let before = [servers.processor_s(), cpu_seconds(None)];
        let time = 2 * turn();
        consume(watch.as_mut(), time).await;
        let used = [servers.processor_s() - before[0], cpu_seconds(None) - before[1]];

        if let Some(watch) = &mut watch {
            assert!(matches!(next(watch).await, Event::Checkpoint(_)));
        }
        (awake, used.map(|seconds| seconds * 100.0 / time.as_secs_f64()))
    };

    let (usual, [unwatched, _]) = measure(false).await;
    let (awake, [watched, consumer]) = measure(true).await;

    println!(
        "| {regions} idle regions watched | {awake} replicas awake ({usual} unwatched); three stores {:+.1} % of a core \
         (from {unwatched:.1}), the consumer {consumer:.1} % | none, +1; +3 % |",
        watched - unwatched
    );
}

/// The longest time between two commit events around each change. It includes the pause of the writes themselves.
async fn pause(env: &TestEnv, runtime: &Runtime) {
    let servers = Servers::start(env, "SKERRY_PROGRAM", 1).await;
    let mut watch = servers.watch().await;
    let _load = servers.load(runtime, number("rate", 1_000) / 3, 1).await;
    consume(Some(&mut watch), SECOND).await;

    for name in ["leader move", "split"] {
        let at = servers.at;
        let scans = watch.scanned_pages();
        let mut pauses = Vec::new();

        for round in 1..=number("rounds", 7) as usize {
            let change = spawn_blocking(move || {
                let key = format!("{:04x}", splitmix64(round as u64) >> 48);
                match name {
                    "split" => {
                        skerry_client_core::blocking::block_on(client::split_at_keys(at, &[&key]))
                            .expect("it splits")
                    }
                    _ => move_leader(at, 0, round),
                }
                sleep_for(SECOND);
            });

            let mut last = Stopwatch::start();
            let mut longest = 0.0;
            while !change.is_finished() {
                while !matches!(next(&mut watch).await, Event::Commit { .. }) {}
                (longest, last) = (ms(last).max(longest), Stopwatch::start());
            }
            change.await.expect("it was made");
            pauses.push(longest);
        }

        let [p50, most] = [50, 100].map(|percent| percentile(&mut pauses, percent));
        let scans = watch.scanned_pages() - scans;
        println!(
            "| pause at a {name}, p50 | {p50:.0} ms (at most {most:.0}), {scans} scans | 100, no scan; 300 ms |"
        );
    }
}

fn main() {
    let env = &TestEnv::new();
    let runtime = &load_runtime();
    let own = Builder::new_current_thread().enable_all().build().expect("a runtime");

    println!("| | measured | goal; floor |\n| --- | --- | --- |");
    for row in argument("rows").unwrap_or("latency,lag,writes,idle,pause".into()).split(',') {
        match row {
            "latency" => own.block_on(latency(env)),
            "lag" => own.block_on(lag(env, runtime)),
            "writes" => own.block_on(writes(env, runtime)),
            "idle" => own.block_on(idle(env)),
            "pause" => own.block_on(pause(env, runtime)),
            _ => panic!("there is no row {row}"),
        }
    }
}
