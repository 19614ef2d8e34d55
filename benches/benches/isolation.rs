//! The cost of serializability: the servers' CPU time per transaction, against snapshot isolation in the same run.
//!
//! Three nodes share the leaders of many regions. Each caller has its own keys, so no transaction conflicts. In each
//! round, both levels take a turn at each kind of transaction, in alternating order. The ratio is the median of the
//! rounds' ratios, so a machine that slows down over time does not distort it.
//!
//! `ROUNDS` sets the number of rounds, and `SKERRY_PROGRAM` selects another build of the servers.

use std::time::Duration;

use futures_util::future::join_all;
use skerry_base::random::Rng;
use skerry_benches::{VALUE_BYTES, value};
use skerry_client::{Client, CommitMode, Dialer, Isolation, Options, Result, Scan};
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::encode_bytes;
use skerry_server::metrics::cpu_seconds;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{Stopwatch, until};
use skerry_tests::{number_from_environment, text_from_environment};

const REGIONS: usize = 120;
const CALLERS: usize = 32;
/// The keys of each caller in each region. The first two are written, and the others only read.
const KEYS: usize = 4;
/// The kernel counts CPU time in steps of 10 ms, so a turn must be long to resolve one percent.
const TURN: Duration = Duration::from_secs(3);

/// Leaders stay where the benchmark has put them.
const CONFIGURATION: &str =
    "[scheduler]\nleader-schedule-limit = 0\nhot-region-schedule-limit = 0\n";

/// One of the regions that a transaction draws, and one of the caller's keys in it.
type Slot = (usize, usize);

/// A kind of transaction. It gets, scans and puts in this order.
struct Kind {
    name: &'static str,
    gets: &'static [Slot],
    /// Whether it scans the caller's keys in its first region.
    scans: bool,
    puts: &'static [Slot],
    /// The mode of the serializable side. Snapshot isolation always uses the default.
    commit: CommitMode,
    goal: Option<f64>,
}

const EMPTY: Kind =
    Kind { name: "", gets: &[], scans: false, puts: &[], commit: CommitMode::Async, goal: None };

const KINDS: [Kind; 7] = [
    Kind { name: "only reads", gets: &[(0, 0), (1, 0)], goal: Some(1.05), ..EMPTY },
    Kind { name: "only writes", puts: &[(0, 0), (0, 1)], goal: Some(1.05), ..EMPTY },
    Kind {
        name: "writes the keys that it reads",
        gets: &[(0, 0), (0, 1)],
        puts: &[(0, 0), (0, 1)],
        goal: Some(1.05),
        ..EMPTY
    },
    Kind {
        name: "writes two regions, reads two other keys",
        gets: &[(0, 2), (1, 2)],
        puts: &[(0, 0), (1, 0)],
        goal: Some(1.3),
        ..EMPTY
    },
    Kind {
        name: "writes one region, reads two other keys in it",
        gets: &[(0, 2), (0, 3)],
        puts: &[(0, 0), (0, 1)],
        goal: Some(1.5),
        ..EMPTY
    },
    Kind {
        name: "the same, without one-phase commit if serializable",
        gets: &[(0, 2), (0, 3)],
        puts: &[(0, 0), (0, 1)],
        commit: CommitMode::TwoPhase,
        ..EMPTY
    },
    Kind { name: "writes one region, scans in it", scans: true, puts: &[(0, 0), (0, 1)], ..EMPTY },
];

fn region_prefix(region: usize) -> String {
    format!("{region:03}/")
}

fn caller_prefix(region: usize, caller: usize) -> String {
    format!("{}{caller:02}/", region_prefix(region))
}

fn key(region: usize, caller: usize, number: usize) -> String {
    format!("{}{number}", caller_prefix(region, caller))
}

/// Splits the regions, spreads their leaders evenly, and writes all keys.
fn prepare(cluster: &Cluster, client: &Client) {
    let addresses = [cluster.address().to_string()];
    let scheduler = block_on(SchedulerClient::connect_with(&addresses, Dialer::default()))
        .expect("the scheduler is ready");
    let boundary = |region| encode_bytes(region_prefix(region).as_bytes()).into();
    until("the regions are split", || {
        let is_done = block_on(scheduler.split_regions((1..REGIONS).map(boundary).collect()));
        is_done.ok()?.then_some(())
    });
    cluster.wait_until_replicated(3);

    for region in 0..REGIONS {
        cluster.transfer_leader(&region_prefix(region), region % 3);
        let load = client.transaction(async |txn| {
            for caller in 0..CALLERS {
                for number in 0..KEYS {
                    txn.put(key(region, caller, number), value(0, VALUE_BYTES))?;
                }
            }
            Ok(())
        });
        block_on(load).expect("the keys are written");
    }
}

async fn run_transaction(client: &Client, kind: &Kind, caller: usize, rng: &mut Rng) -> Result<()> {
    let first = rng.index(REGIONS);
    let regions = [first, (first + 1 + rng.index(REGIONS - 1)) % REGIONS];
    let key_of = |(region, number): &Slot| key(regions[*region], caller, *number);

    let mut txn = client.begin().await?;
    for slot in kind.gets {
        assert!(txn.get(key_of(slot)).await?.is_some());
    }
    if kind.scans {
        let pairs = txn.scan(Scan::prefix(caller_prefix(first, caller)), 100).await?;
        assert_eq!(pairs.len(), KEYS);
    }
    for slot in kind.puts {
        txn.put(key_of(slot), value(rng.next_u64(), VALUE_BYTES))?;
    }
    txn.commit().await.map(drop)
}

/// Runs all callers for one turn. Returns the servers' CPU time per transaction, in microseconds.
fn measure(cluster: &Cluster, client: &Client, kind: &Kind, round: u64) -> f64 {
    let used_s = || cluster.stores().map(|node| cpu_seconds(node.pid())).sum::<f64>();
    let before_s = used_s();
    let turn = Stopwatch::start();

    let callers = (0..CALLERS).map(|caller| async move {
        let mut rng = Rng::for_purpose(round, &format!("caller {caller}"));
        let mut commits = 0;
        while turn.elapsed() < TURN {
            run_transaction(client, kind, caller, &mut rng).await.expect("nothing conflicts");
            commits += 1;
        }
        commits
    });
    let commits: u32 = block_on(join_all(callers)).into_iter().sum();

    (used_s() - before_s) * 1e6 / f64::from(commits)
}

/// The CPU time per transaction in one round, in microseconds.
struct Costs {
    snapshot: f64,
    serializable: f64,
}

fn compare(cluster: &Cluster, client: &Client, kind: &Kind, round: u64) -> Costs {
    let cost = |options| measure(cluster, &client.with_options(options), kind, round);
    let snapshot = Options::default().with_isolation(Isolation::Snapshot);
    let serializable =
        Options::default().with_isolation(Isolation::Serializable).with_commit(kind.commit);

    // The fields are evaluated in the order in which they are written.
    if round.is_multiple_of(2) {
        Costs { snapshot: cost(snapshot), serializable: cost(serializable) }
    } else {
        Costs { serializable: cost(serializable), snapshot: cost(snapshot) }
    }
}

/// Returns the lowest, the median and the highest value.
fn summarize(rounds: &[Costs], figure: impl Fn(&Costs) -> f64) -> [f64; 3] {
    let mut values: Vec<f64> = rounds.iter().map(figure).collect();
    values.sort_by(f64::total_cmp);

    let last = values.len() - 1;
    [values[0], values[last / 2].midpoint(values[last.div_ceil(2)]), values[last]]
}

fn main() {
    let mut builder = Cluster::builder().config(CONFIGURATION);
    if let Some(program) = text_from_environment("SKERRY_PROGRAM") {
        builder = builder.program(program.as_ref());
    }
    let cluster = builder.start();
    let client = block_on(Client::connect(&cluster.endpoints())).expect("the cluster is ready");
    prepare(&cluster, &client);

    println!(
        "| transaction | snapshot isolation, CPU µs | serializable | ratio | range of the rounds | goal |"
    );
    println!("| --- | --- | --- | --- | --- | --- |");

    for kind in &KINDS {
        // Not counted: this turn wakes the regions, and absorbs the background work of the previous kind.
        measure(&cluster, &client, kind, 0);
        let rounds: Vec<Costs> = (0..number_from_environment("ROUNDS").unwrap_or(8))
            .map(|round| compare(&cluster, &client, kind, round))
            .collect();

        let [_, snapshot, _] = summarize(&rounds, |costs| costs.snapshot);
        let [_, serializable, _] = summarize(&rounds, |costs| costs.serializable);
        let [lowest, ratio, highest] =
            summarize(&rounds, |costs| costs.serializable / costs.snapshot);
        let goal = kind.goal.map(|goal| goal.to_string()).unwrap_or_default();
        println!(
            "| {} | {snapshot:.0} | {serializable:.0} | {ratio:.2} | {lowest:.2} to {highest:.2} | {goal} |",
            kind.name
        );
    }
}
