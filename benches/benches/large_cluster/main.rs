//! Real scheduler processes under a large cluster of [synthetic stores](stores), labelled with zone and host.
//!
//! | case | cluster | measures |
//! | --- | --- | --- |
//! | `idle` | 75 stores, 186,000 regions | CPU time, and the latency of timestamps and routes |
//! | `failover` | the same, with three schedulers | elections and the pause after a kill, on half a core |
//! | `start` | 300 stores, 1,000,000 regions | the first timestamp and route, and then the same as `idle` |
//! | `balance` | 24 stores, of which 12 have only empty regions | which regions move, and from where |
//!
//! The scheduler's data is written directly, which is much faster than building it from reports.
//!
//! Options: `make bench WHAT=large_cluster ARGS="idle start"`. `--quick` uses a fiftieth of the regions.

mod stores;

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetRegionRequest, TsoRequest};
use skerry_raftstore::engine::Durability;
use skerry_scheduler::persist::{Change, Storage};
use skerry_server::metrics::cpu_seconds;
use skerry_server::node::{ENGINE_CLOSE_TIMEOUT, member};
use skerry_tests::process::{Addresses, Launcher, Process, TestEnv, ctl};
use skerry_tests::wait::{self, Stopwatch};
use tokio::time::{sleep, timeout};

use self::stores::{SyntheticStores, header, key};

const REGION_MIB: u64 = 96;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes the data of a scheduler that knows `stores`, and returns its command line.
fn prepare_scheduler(env: &TestEnv, stores: &SyntheticStores) -> Launcher {
    let (_directory, engine) =
        member::open_data(&env.path("scheduler")).expect("a new directory opens");
    let storage = Storage::new(engine.clone());
    stores
        .write_rows(|rows| storage.write(rows, Durability::Buffered).expect("the disk has space"));

    let settings = [
        ("location-labels".to_string(), json!(["zone", "host"])),
        ("store-limit".to_string(), json!(6_000)),
    ];
    let settings = Change::Settings(settings.into_iter().collect());
    storage.write(&[settings], Durability::Synced).expect("the disk has space");
    drop(storage);
    engine.close(ENGINE_CLOSE_TIMEOUT).expect("the engine closes");
    env.scheduler()
}

async fn connect(address: SocketAddr) -> PdClient {
    PdClient::connect(format!("http://{address}")).await.expect("the scheduler listens")
}

/// Gets one timestamp, with as many attempts as that takes. Returns how long it took.
async fn time_timestamp(client: &mut PdClient) -> Duration {
    let stopwatch = Stopwatch::start();
    loop {
        let request = TsoRequest { header: header(), count: 1 };
        if let Ok(response) = client.tso(tokio_stream::iter([request])).await {
            // Read to the end of the stream, so that it does not have to be reset.
            let mut stream = response.into_inner();
            if matches!(stream.message().await, Ok(Some(_))) && stream.message().await.is_ok() {
                return stopwatch.elapsed();
            }
        }

        assert!(stopwatch.elapsed() < TIMEOUT, "no scheduler serves timestamps");
        sleep(PROBE_INTERVAL).await;
    }
}

/// Requests timestamps for some seconds. Returns their latencies in ascending order.
async fn probe_timestamps(client: &mut PdClient, seconds: u64) -> Vec<Duration> {
    let stopwatch = Stopwatch::start();
    let mut latencies = Vec::new();
    while stopwatch.elapsed().as_secs() < seconds {
        latencies.push(time_timestamp(client).await);
        sleep(PROBE_INTERVAL).await;
    }
    latencies.sort_unstable();
    latencies
}

/// Looks up regions for some seconds. Returns the latencies in ascending order.
async fn probe_routes(client: &mut PdClient, seconds: u64) -> Vec<Duration> {
    let stopwatch = Stopwatch::start();
    let mut latencies = Vec::new();
    while stopwatch.elapsed().as_secs() < seconds {
        let request =
            GetRegionRequest { header: header(), region_key: key(1 + latencies.len() as u64) };
        let lookup = Stopwatch::start();
        client.get_region(request).await.expect("GetRegion");
        latencies.push(lookup.elapsed());
        sleep(PROBE_INTERVAL).await;
    }
    latencies.sort_unstable();
    latencies
}

fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() - 1) * percent / 100]
}

/// Waits until the scheduler knows the leaders of the last regions, which each store reports last.
async fn wait_for_reports(client: &mut PdClient, store_count: u64, region_count: u64) {
    let wait = async {
        for number in region_count - store_count..region_count {
            let request = GetRegionRequest { header: header(), region_key: key(number) };
            while client
                .get_region(request.clone())
                .await
                .expect("GetRegion")
                .get_ref()
                .leader
                .is_none()
            {
                sleep(PROBE_INTERVAL).await;
            }
        }
    };

    timeout(TIMEOUT, wait).await.expect("the stores report");
}

async fn measure_idle(store_count: u64, region_count: u64) {
    let env = TestEnv::new();
    let stores = SyntheticStores::new(store_count, region_count, |_| (REGION_MIB, store_count));
    let scheduler = prepare_scheduler(&env, &stores).start();
    let address = scheduler.addresses().scheduler;
    let _tasks = stores.start(&[address]);
    let mut client = connect(address).await;
    wait_for_reports(&mut client, store_count, region_count).await;
    probe_idle_scheduler(&scheduler, &mut client, region_count).await;
}

/// Measures a scheduler to which all regions have reported.
async fn probe_idle_scheduler(scheduler: &Process, client: &mut PdClient, region_count: u64) {
    sleep(Duration::from_secs(2)).await;

    let mut route_client = connect(scheduler.addresses().scheduler).await;
    let stopwatch = Stopwatch::start();
    let cpu_before = cpu_seconds(Some(scheduler.id()));
    let (latencies, route_latencies) =
        tokio::join!(probe_timestamps(client, 10), probe_routes(&mut route_client, 10));
    let share =
        (cpu_seconds(Some(scheduler.id())) - cpu_before) / stopwatch.elapsed().as_secs_f64();

    println!("| idle, {region_count} regions: share of a core | {:.1} % |", 100.0 * share);
    println!("| idle: timestamp p99 | {:.1?} |", percentile(&latencies, 99));
    println!("| idle: route p99 | {:.1?} |", percentile(&route_latencies, 99));
}

/// Confines the processes to one core, and stops them for half of the time. Never returns.
async fn limit_to_half_a_core(processes: &[Process]) {
    let status = std::fs::read_to_string("/proc/self/status").expect("this is Linux");
    let (_, allowed) = status.split_once("Cpus_allowed_list:").expect("Linux lists the cores");
    let core: String = allowed.trim_start().chars().take_while(char::is_ascii_digit).collect();
    for process in processes {
        let output =
            Command::new("taskset").arg("-apc").arg(&core).arg(process.id().to_string()).output();
        assert!(output.expect("taskset is installed").status.success());
    }

    for signal in [Signal::STOP, Signal::CONT].into_iter().cycle() {
        for process in processes {
            process.signal(signal);
        }
        sleep(Duration::from_millis(10)).await;
    }
}

async fn measure_failover(store_count: u64, region_count: u64) {
    let env = TestEnv::new();
    let stores = SyntheticStores::new(store_count, region_count, |_| (REGION_MIB, store_count));
    let leader = prepare_scheduler(&env, &stores).start();
    let addresses =
        [leader.addresses(), Addresses::free(), Addresses::free()].map(|ports| ports.scheduler);
    let followers = [1, 2].map(|index: usize| {
        env.launch("scheduler")
            .flag("--addr", addresses[index].to_string())
            .flag("--name", format!("member-{index}"))
            .flag("--data-dir", env.path(&format!("member-{index}")))
            .flag("--join", addresses.map(|address| address.to_string()).join(","))
            .start()
    });
    wait::until_within(TIMEOUT, "both followers vote", || {
        let members = ctl(addresses[0], "scheduler members").stdout;
        (members.matches("voter").count() == 2).then_some(())
    });

    let _tasks = stores.start(&addresses);
    let mut client = connect(addresses[1]).await;
    wait_for_reports(&mut client, store_count, region_count).await;
    sleep(Duration::from_secs(3)).await;

    let count_elections = || -> usize {
        followers
            .iter()
            .map(|process| process.stderr().matches("this scheduler became leader").count())
            .sum()
    };
    assert_eq!(count_elections(), 0, "the leader was deposed before it was killed");

    leader.kill();
    let latencies = tokio::select! {
        latencies = probe_timestamps(&mut client, 12) => latencies,
        () = limit_to_half_a_core(&followers) => unreachable!("the limit never ends"),
    };
    for process in &followers {
        process.signal(Signal::CONT);
    }

    println!("| failover, {region_count} regions: elections | {} |", count_elections());
    println!("| failover: longest pause of timestamps | {:.2?} |", percentile(&latencies, 100));
}

async fn measure_start(store_count: u64, region_count: u64) {
    let env = TestEnv::new();
    let stores = SyntheticStores::new(store_count, region_count, |_| (REGION_MIB, store_count));
    let launcher = prepare_scheduler(&env, &stores);
    let address = launcher.addresses().scheduler;
    let _tasks = stores.start(&[address]);

    let stopwatch = Stopwatch::start();
    let scheduler = launcher.start();
    let mut client = connect(address).await;
    time_timestamp(&mut client).await;
    println!("| start, {region_count} regions: first timestamp | {:.2?} |", stopwatch.elapsed());

    let request = GetRegionRequest { header: header(), region_key: key(region_count / 2) };
    assert!(client.get_region(request).await.expect("GetRegion").get_ref().region.is_some());
    println!("| start: first route | {:.2?} |", stopwatch.elapsed());

    let latencies = probe_timestamps(&mut client, 10).await;
    println!("| start: slowest timestamp in the next 10 s | {:.1?} |", percentile(&latencies, 100));

    wait_for_reports(&mut client, store_count, region_count).await;
    println!("| start: all regions have reported | {:.1?} |", stopwatch.elapsed());
    probe_idle_scheduler(&scheduler, &mut client, region_count).await;
}

async fn measure_balance() {
    let env = TestEnv::new();
    let shape = |number: u64| if number < 240 { (REGION_MIB, 12) } else { (0, 24) };
    let stores = SyntheticStores::new(24, 480, shape);
    let scheduler = prepare_scheduler(&env, &stores).start();
    let _tasks = stores.start(&[scheduler.addresses().scheduler]);

    let mut previous_total = 0;
    let moves = wait::until_within(TIMEOUT, "balancing ends", || {
        wait::sleep_for(Duration::from_secs(2));
        let moves = *stores.moves.lock();
        let has_ended = moves.total > 0 && moves.total == previous_total;
        previous_total = moves.total;
        has_ended.then_some(moves)
    });

    println!("| balance: moves of empty regions | {} of {} |", moves.empty, moves.total);
    println!("| balance: snapshots across zones | {} of {} |", moves.cross_zone, moves.total);
}

fn main() {
    let (flags, words): (Vec<String>, Vec<String>) =
        std::env::args().skip(1).partition(|argument| argument.starts_with("--"));
    let is_chosen = |case: &str| words.is_empty() || words.iter().any(|word| word == case);
    let is_quick = flags.iter().any(|flag| flag == "--quick" || flag == "--test");
    let divisor = if is_quick { 50 } else { 1 };

    println!("| large cluster | figure |\n| --- | --- |");
    tokio::runtime::Runtime::new().expect("threads").block_on(async {
        if is_chosen("idle") {
            measure_idle(75, 186_000 / divisor).await;
        }
        if is_chosen("failover") {
            measure_failover(75, 186_000 / divisor).await;
        }
        if is_chosen("start") {
            measure_start(300, 1_000_000 / divisor).await;
        }
        if is_chosen("balance") {
            measure_balance().await;
        }
    });
}
