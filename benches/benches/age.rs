//! Measures how a cluster ages. It holds several times as much data as memory, under constant change and many rounds of
//! garbage collection. The last sixth of the run is compared with the second sixth.
//!
//! Each busy client repeats one cycle, so the mix and the amount of live data stay the same:
//!
//! | keys | in each cycle |
//! | --- | --- |
//! | a table, which is most of the data | random rows are overwritten in a transaction, read, and scanned |
//! | a transactional queue | items are appended; others are found at the head, and deleted |
//! | a raw log | entries are appended, and a range deletion from its start trims it |
//! | a raw cache | pairs with new keys are written, and expire after a life time |
//!
//! A quiet client gets and puts 100 times a second, timed from when each was due. The run fails if a store exceeds its
//! memory limit, or a result is wrong.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use parking_lot::Mutex;
use skerry_base::metrics::process::{cpu_seconds, resident_bytes_of, written_bytes};
use skerry_base::time::splitmix64;
use skerry_benches::page::pictures::over_time;
use skerry_benches::value;
use skerry_client::{Client, Result};
use skerry_client_core::BackupExt as _;
use skerry_tests::process::{self, Process, TestEnv};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};

const CLIENTS: u64 = 16;
/// The keys of each kind that a cycle writes.
const BATCH: u64 = 8;
/// How many cycles an item stays in its queue or log.
const DEPTH: u64 = 100;
const SAMPLES: usize = 60;
const MIB: f64 = (1 << 20) as f64;
/// The name of each figure's picture, and its heading.
const FIGURES: [(&str, &str); 6] = [
    ("rate", "cycles/s"),
    ("p99", "quiet p99, ms"),
    ("memory", "memory of a store, MiB"),
    ("disk", "disk of a store, MiB"),
    ("processor", "CPU time, ms per cycle"),
    ("written", "written, KiB per cycle"),
];

#[derive(Clone, Parser)]
struct Arguments {
    #[arg(long, default_value_t = 6)]
    minutes: u64,
    #[arg(long, default_value_t = 3)]
    stores: usize,
    /// The limit of each store
    #[arg(long, default_value_t = 512)]
    memory_mib: u64,
    #[arg(long, default_value_t = 2_048)]
    data_mib: u64,
    #[arg(long, default_value_t = 1_000)]
    row_bytes: usize,
    /// For how long old versions and the cache's pairs stay
    #[arg(long, default_value_t = 30)]
    life_seconds: u64,
    /// Keep rows of 32 KiB or more in blob files
    #[arg(long)]
    blob_files: bool,
    /// Another build of skerry
    #[arg(long)]
    program: Option<PathBuf>,
    /// Cargo passes it
    #[arg(long, hide = true)]
    bench: bool,
}

/// What the clients have done since the last sample.
#[derive(Default)]
struct Done {
    cycles: u64,
    quiet: Vec<Duration>,
}

struct Run {
    client: Client,
    arguments: Arguments,
    rows: u64,
    done: Mutex<Done>,
}

fn row(number: u64) -> String {
    format!("table/{number:012}")
}

impl Run {
    async fn write_rows(&self, rows: Vec<u64>, seed: u64) -> Result<()> {
        let mut txn = self.client.begin().await?;
        txn.put_many(
            rows.iter()
                .map(|number| (row(*number), value(number ^ seed, self.arguments.row_bytes))),
        )?;
        txn.commit().await.map(drop)
    }

    async fn cycle(&self, own: u64, cycle: u64) -> Result<()> {
        let client = &self.client;
        let seed = splitmix64(cycle * CLIENTS + own);
        // Clients have rows of their own, and never conflict.
        let random =
            |draw: u64| splitmix64(seed ^ draw) % (self.rows / CLIENTS - 1) * CLIENTS + own;
        self.write_rows((0..BATCH).map(random).collect(), seed).await?;
        let mut txn = client.begin().await?;
        assert!(txn.get(row(random(BATCH))).await?.is_some());
        assert_eq!(txn.scan(row(random(BATCH + 1)).., 10).await?.len(), 10);

        let item =
            |kind: &str, cycle: u64, at: u64| format!("{kind}/{own:02}/{:012}", cycle * BATCH + at);
        let items = |kind| {
            (0..BATCH).map(|at| (item(kind, cycle, at), value(seed ^ at, 200))).collect::<Vec<_>>()
        };
        if let Some(oldest) = cycle.checked_sub(DEPTH) {
            let head = txn.scan(item("queue", 0, 0).., BATCH as usize).await?;
            assert_eq!(head[0].0, item("queue", oldest, 0).into_bytes());
            head.iter().try_for_each(|(key, _)| txn.delete(key))?;
            client.raw().delete_range(item("log", 0, 0)..item("log", oldest + 1, 0)).await?;
            let first = client.raw().scan(item("log", 0, 0).., 1).await?;
            assert_eq!(first[0].0, item("log", oldest + 1, 0).into_bytes());
        }
        txn.put_many(items("queue"))?;
        txn.commit().await?;
        client.raw().put_many(items("log")).await?;
        let expiring = |at| {
            (
                format!("cache/{:x}", splitmix64(seed ^ at)).into_bytes(),
                value(seed ^ at, 200),
                self.arguments.life_seconds,
            )
        };
        client.put_many_with_ttls("", (0..BATCH).map(expiring).collect::<Vec<_>>()).await
    }

    async fn busy(self: Arc<Run>, own: u64) {
        for cycle in 0.. {
            self.cycle(own, cycle).await.expect("a cycle");
            self.done.lock().cycles += 1;
        }
    }

    async fn quiet(self: Arc<Run>, client: Client) {
        let mut ticks = interval(Duration::from_millis(10));
        let mut running = JoinSet::new();

        for number in 0_u64.. {
            let due = ticks.tick().await;
            let client = client.clone();
            let key = format!("quiet/{}", number % 101);
            running.spawn(async move {
                let done = if number % 2 == 0 {
                    client.raw().put(key, "value").await
                } else {
                    client.raw().get(key).await.map(drop)
                };
                done.map(|()| due.elapsed()).expect("a quiet operation")
            });

            self.done.lock().quiet.extend(
                std::iter::from_fn(|| running.try_join_next())
                    .map(|result| result.expect("the task does not panic")),
            );
        }
    }

    /// Watches the stores for the time of one sample, and returns its [`FIGURES`].
    async fn sample(&self, stores: &[Process], env: &TestEnv) -> [f64; 6] {
        let ids = || stores.iter().map(Process::id);
        let used = || {
            (
                ids().map(|id| cpu_seconds(Some(id))).sum::<f64>(),
                ids().filter_map(written_bytes).sum::<u64>(),
            )
        };
        let before = used();

        let watch = skerry_tests::wait::Stopwatch::start();
        let mut memory = 0;
        while watch.elapsed().as_secs() < self.arguments.minutes * 60 / SAMPLES as u64 {
            sleep(Duration::from_millis(100)).await;
            memory = ids().filter_map(resident_bytes_of).fold(memory, u64::max);
        }

        let Done { cycles, mut quiet } = std::mem::take(&mut *self.done.lock());
        let after = used();
        quiet.sort();
        let p99 = quiet.get(quiet.len() * 99 / 100).copied().unwrap_or(watch.elapsed());

        [
            cycles as f64 / watch.elapsed().as_secs_f64(),
            p99.as_secs_f64() * 1e3,
            memory as f64 / MIB,
            size_of_files(&env.path("store-0")) as f64 / MIB,
            (after.0 - before.0) * 1e3 / cycles.max(1) as f64,
            (after.1 - before.1) as f64 / 1_024.0 / cycles.max(1) as f64,
        ]
    }
}

fn size_of_files(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of_files(&entry.path())).sum(),
        Err(_) => std::fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Returns the scheduler and the stores.
fn start(arguments: &Arguments, env: &TestEnv) -> (Process, Vec<Process>) {
    let memory = arguments.memory_mib;
    let life = arguments.life_seconds * 1_000;
    let replicas = arguments.stores.min(3);
    let blobs = if arguments.blob_files { "[rocksdb]\nenable-blob-files = true\n" } else { "" };

    let config = env.write_file("age.toml", &format!(
        "[storage]\nmemory-usage-limit = '{memory}MiB'\ndisk-reserve-size = '0B'\n[gc]\npoll-interval = '1s'\n\
         [scheduler]\ngc-life-time = '{life}ms'\ngc-interval = '{life}ms'\nreplicas-max = {replicas}\n{blobs}"
    ));

    let program = arguments.program.clone().unwrap_or_else(process::binary);
    let start =
        |launch: process::Launcher| launch.program(&program).flag("--config", &config).start();

    let scheduler = start(env.scheduler());
    let store = |number| {
        start(env.named_server(scheduler.addresses().scheduler, &format!("store-{number}")))
    };
    let stores = (0..arguments.stores).map(store).collect();
    (scheduler, stores)
}

/// Prints the comparison, and draws the figures.
fn report(samples: &[[f64; 6]], minutes: u64) {
    let directory = process::target_directory().join("age");
    std::fs::create_dir_all(&directory).expect("a directory for the pictures");

    println!("\n| mean | second sixth | last sixth | ratio |\n| --- | --- | --- | --- |");

    for (at, (name, figure)) in FIGURES.into_iter().enumerate() {
        let values: Vec<_> = samples.iter().map(|sample| sample[at]).collect();
        let sixths: Vec<_> = values
            .chunks(SAMPLES / 6)
            .map(|sixth| sixth.iter().sum::<f64>() / sixth.len() as f64)
            .collect();
        println!(
            "| {figure} | {:.1} | {:.1} | {:.2} |",
            sixths[1],
            sixths[5],
            sixths[5] / sixths[1]
        );

        let points =
            (1..).map(|number| (number * minutes) as f64 / SAMPLES as f64).zip(values).collect();
        std::fs::write(
            directory.join(format!("{name}.svg")),
            over_time(figure, points).expect("a picture"),
        )
        .expect("a file");
    }

    println!("\nThe charts are in {}.", directory.display());
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Arguments::parse();
    let env = TestEnv::new();
    let (scheduler, stores) = start(&arguments, &env);
    let address = scheduler.addresses().scheduler;

    let connect = async || {
        let client = Client::connect(&address.to_string()).await.expect("it is ready");
        client.with_options(client.options().with_timeout(Duration::from_secs(60)))
    };

    // One transaction loads a MiB.
    let each = (1_u64 << 20).div_ceil(arguments.row_bytes as u64);
    let run = Arc::new(Run {
        client: connect().await,
        arguments: arguments.clone(),
        rows: arguments.data_mib * each,
        done: Mutex::default(),
    });
    for first in (0..run.rows).step_by(each as usize) {
        run.write_rows((first..first + each).collect(), 0).await.expect("the table is loaded");
    }

    let mut clients: JoinSet<()> = (0..CLIENTS).map(|own| run.clone().busy(own)).collect();
    clients.spawn(run.clone().quiet(connect().await));

    println!(
        "| {} |\n|{}",
        FIGURES.map(|(_, title)| title).join(" | "),
        " --- |".repeat(FIGURES.len())
    );
    let mut samples = Vec::new();
    for _ in 0..SAMPLES {
        let sample = run.sample(&stores, &env).await;
        println!("| {} |", sample.map(|figure| format!("{figure:.1}")).join(" | "));
        assert!(clients.try_join_next().is_none(), "a client has failed");
        samples.push(sample);
    }

    report(&samples, arguments.minutes);
    print!(
        "{}{}",
        process::ctl(address, "gc status").stdout,
        process::ctl(address, "health").stdout
    );

    assert!(
        samples.iter().all(|sample| sample[2] <= arguments.memory_mib as f64),
        "a store has exceeded its memory limit"
    );
}
