//! Durability under killed processes, power loss and full disks.
//!
//! In every case an acknowledged write must be there after the restart. An unacknowledged write may be there or not,
//! but never half of it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_base::time::splitmix64;
use skerry_tests::client::{Answer, ApiVersion, RawClient};
use skerry_tests::power_loss::{PowerCut, points};
use skerry_tests::process::{Ground, Launch, Process};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait;
use tokio::task::JoinHandle;

/// How often the process is killed.
const KILLS: u64 = 50;
/// How often its power is cut, unless the environment says otherwise.
const POWER_CUTS: u64 = 50;
/// The same for three stores at once, which take longer to start.
const CLUSTER_POWER_CUTS: u64 = 10;
/// A process kills itself within this many file operations: sometimes during startup, sometimes later.
const OPERATIONS_MAX: u64 = 1_500;
/// Clients that write at the same time.
const WRITERS: u64 = 4;
/// A value of a table repeats its round and number, in this many bytes.
const MARK_BYTES: usize = 16;
/// Keys that are read back at once.
const KEYS_OF_A_READ: usize = 4_096;
/// A writer's pause after a failure.
const BACKOFF: Duration = Duration::from_millis(20);
/// A start-up takes well under two seconds; this is what a starved machine may take.
const START_TIME_MAX: Duration = Duration::from_secs(10);

/// The writes that the store has acknowledged.
#[derive(Default)]
struct Ledger {
    /// Pairs whose write was acknowledged.
    pairs: BTreeMap<Bytes, Bytes>,
    /// By writer: the round and number of the last acknowledged write to its counter.
    counters: BTreeMap<u64, (u64, u64)>,
    /// The mark of the last acknowledged write of [`table_keys`].
    table: Option<Bytes>,
}

impl Ledger {
    /// Reads everything back, and panics at the first pair that is wrong.
    async fn assert_kept(&self, client: &RawClient, when: &str) {
        self.read_back(client, when).await.expect("a ready store answers");
    }

    /// The same where the leader may change. Only a failed request is retried, never a wrong answer.
    async fn assert_kept_by_leader(&self, process: &Process, when: &str) {
        let read = async || {
            let client = RawClient::connect(process.addresses().scheduler, ApiVersion::V1).await?;
            self.read_back(&client, when).await
        };
        let attempt = async || read().await.inspect_err(|error| println!("{when}: {error}")).ok();
        wait::until_async("the leader answers", attempt).await;
    }

    async fn read_back(&self, client: &RawClient, when: &str) -> Answer<()> {
        let mut found: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let keys: Vec<&Bytes> = self.pairs.keys().collect();
        // In chunks: hundreds of rounds write more than one response should hold.
        for some in keys.chunks(KEYS_OF_A_READ) {
            found.extend(client.batch_get(some).await?);
        }
        for (key, value) in &self.pairs {
            assert_eq!(found.get(key), Some(value), "acknowledged and lost {when}: {key:?}");
        }
        let table = client.batch_get(&table_keys()).await?;
        let marks = Vec::from_iter(table.into_iter().map(|(_, value)| value.slice(..MARK_BYTES)));
        assert!(marks.first() >= self.table.as_ref(), "a table was lost {when}: {marks:?}");
        let is_whole =
            marks.first().is_none_or(|first| marks == vec![first.clone(); table_keys().len()]);
        assert!(is_whole, "half a table was kept {when}: {marks:?}");
        for writer in 0..WRITERS {
            let promised = self.counters.get(&writer).copied();
            let counter = counter(client, writer).await?;
            assert!(counter >= promised, "{when} counter {writer} is {counter:?} of {promised:?}");
            let Some((round, number)) = counter else { continue };
            let together = client.get(fresh_key(writer, round, number)).await?;
            assert!(together.is_some(), "half a batch was kept {when}: {writer} {counter:?}");
        }
        Ok(())
    }

    fn extend(&mut self, other: Ledger) {
        self.pairs.extend(other.pairs);
        self.counters.extend(other.counters);
        self.table = self.table.take().max(other.table);
    }
}

/// Round and number in the counter of a writer.
async fn counter(client: &RawClient, writer: u64) -> Answer<Option<(u64, u64)>> {
    let Some(found) = client.get(counter_key(writer)).await? else { return Ok(None) };
    let text = String::from_utf8(found.to_vec()).expect("counters are text");
    let (round, number) = text.split_once(' ').expect("a counter is two numbers");
    let number_of = |word: &str| word.parse().expect("a counter is two numbers");
    Ok(Some((number_of(round), number_of(number))))
}

fn fresh_key(writer: u64, round: u64, number: u64) -> Bytes {
    Bytes::from(format!("fresh/{writer}/{round:02}/{number:06}"))
}

fn counter_key(writer: u64) -> Bytes {
    Bytes::from(format!("counter/{writer}"))
}

async fn connect(process: &Process) -> RawClient {
    let scheduler = process.addresses().scheduler;
    RawClient::connect(scheduler, ApiVersion::V1).await.expect("a ready store is found")
}

/// A writer's client, and what it shares with its [`Load`].
#[derive(Clone)]
struct Session {
    scheduler: SocketAddr,
    client: RawClient,
    answers: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
}

impl Session {
    /// Numbers for writes, until the load is collected. A failed write is not repeated.
    fn numbers(&self) -> impl Iterator<Item = u64> + use<> {
        let is_over = Arc::clone(&self.is_over);
        (1..).take_while(move |_| !is_over.load(Ordering::SeqCst))
    }

    async fn find_leader(&mut self) {
        wait::let_pass_async(BACKOFF).await;
        if let Ok(client) = RawClient::connect(self.scheduler, ApiVersion::V1).await {
            self.client = client;
        }
    }
}

/// Several clients that write without pause, and follow the leader.
struct Load {
    session: Session,
    writers: Vec<JoinHandle<Ledger>>,
}

impl Load {
    fn start(process: &Process, client: RawClient, round: u64) -> Load {
        let scheduler = process.addresses().scheduler;
        let session =
            Session { scheduler, client, answers: Arc::default(), is_over: Arc::default() };
        let writer = |writer| write(session.clone(), writer, round);
        let writers = (0..WRITERS).map(writer).map(tokio::spawn).collect();
        Load { session, writers }
    }

    /// Adds a writer of batches that stores ingest as tables. Only its acknowledgements count then.
    fn with_tables(mut self, round: u64) -> Load {
        self.session.answers = Arc::default();
        self.writers.push(tokio::spawn(write_tables(self.session.clone(), round)));
        self
    }

    /// Waits until `answers` writes were acknowledged or the process has died.
    fn wait_for(&self, process: &mut Process, answers: u64) {
        wait::until("the writers were answered often enough", || {
            let enough = self.session.answers.load(Ordering::SeqCst) >= answers;
            (enough || !process.is_running()).then_some(())
        });
    }

    /// Adds all acknowledged writes to the ledger. The process must be gone.
    async fn collect(self, ledger: &mut Ledger) {
        self.session.is_over.store(true, Ordering::SeqCst);
        for writer in self.writers {
            ledger.extend(writer.await.expect("a writer does not panic"));
        }
    }
}

fn table_keys() -> Vec<Bytes> {
    (0..9).map(|number| format!("fresh-table/{number}").into()).collect()
}

async fn write_tables(mut session: Session, round: u64) -> Ledger {
    let mut ledger = Ledger::default();
    for number in session.numbers() {
        let mark = format!("{round:08}{number:08}");
        let value = Bytes::from(mark.repeat((256 << 10) / MARK_BYTES));
        let pairs = table_keys().into_iter().map(|key| (key, value.clone()));
        if session.client.batch_put(pairs).await.is_err() {
            session.find_leader().await;
            continue;
        }
        ledger.table = Some(mark.into());
        session.answers.fetch_add(1, Ordering::SeqCst);
    }
    ledger
}

/// Every second write is a batch of a fresh key and the writer's counter, which must never be torn apart.
async fn write(mut session: Session, writer: u64, round: u64) -> Ledger {
    let mut ledger = Ledger::default();
    for number in session.numbers() {
        let key = fresh_key(writer, round, number);
        let value = Bytes::from(format!("{number} of {round}").repeat(10));
        let counts = number % 2 == 0;
        let answer = if counts {
            let counter = (counter_key(writer), Bytes::from(format!("{round} {number}")));
            session.client.batch_put([(key.clone(), value.clone()), counter]).await
        } else {
            session.client.put(&key, value.clone()).await
        };
        if answer.is_err() {
            session.find_leader().await;
            continue;
        }
        ledger.pairs.insert(key, value);
        if counts {
            ledger.counters.insert(writer, (round, number));
        }
        session.answers.fetch_add(1, Ordering::SeqCst);
    }
    ledger
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_kills_lose_no_acknowledged_write() {
    let mut limits = skerry_tests::TimeLimits::at_full_size();
    let ground = Ground::new();
    let launch = ground.playground();
    let mut ledger = Ledger::default();
    let mut slowest = Duration::ZERO;
    for round in 0..KILLS {
        let mut process = launch.start();
        slowest = slowest.max(process.start_time());
        let client = connect(&process).await;
        ledger.assert_kept(&client, &format!("before round {round}")).await;
        let load = Load::start(&process, client, round);
        // Some rounds die among their first writes, others after a hundred.
        load.wait_for(&mut process, 1 + splitmix64(round) % 120);
        assert!(process.is_running(), "it died by itself: {}", process.stderr());
        process.kill();
        load.collect(&mut ledger).await;
    }
    let process = launch.start();
    ledger.assert_kept(&connect(&process).await, "at the end").await;
    process.stop().assert_clean();
    let writes = ledger.pairs.len() as u64;
    println!("{KILLS} kills, {writes} acknowledged writes kept, slowest start {slowest:?}");
    assert!(writes > KILLS * 20, "too few writes to mean anything");
    limits.check(slowest < START_TIME_MAX, format!("a start took {slowest:?}"));
}

/// Writes until the process kills itself, or kills it after a few dozen writes.
async fn write_for_a_while(mut process: Process, round: u64, ledger: &mut Ledger) {
    let scheduler = process.addresses().scheduler;
    // It may already be dead: then there is nothing to write to.
    let Ok(client) = RawClient::connect(scheduler, ApiVersion::V1).await else { return };
    let (load, answers_max) = match round % 4 {
        1 => (Load::start(&process, client, round).with_tables(round), 2),
        _ => (Load::start(&process, client, round), 120),
    };
    load.wait_for(&mut process, 1 + splitmix64(round) % answers_max);
    process.kill();
    load.collect(ledger).await;
}

/// The same with unsynced bytes lost. The process may kill itself between two file operations, often during startup:
/// recovery must survive being interrupted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fifty_power_cuts_lose_no_acknowledged_write() {
    let ground = Ground::new();
    let launch = ground.playground();
    cut_power(&ground, &launch, points(POWER_CUTS)).await;
}

/// All three stores lose power at once, in the middle of writes to their logs and data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn power_cuts_of_all_stores_lose_no_acknowledged_write() {
    let ground = Ground::new();
    let launch = ground.replicated_playground();
    cut_power(&ground, &launch, points(CLUSTER_POWER_CUTS)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nor_do_they_with_the_raft_log_in_rocksdb() {
    let ground = Ground::new();
    let rocks = ground.file("rocks.toml", "[raft-engine]\nenable = false\n");
    let launch = ground.replicated_playground().with("--config", rocks);
    cut_power(&ground, &launch, points(CLUSTER_POWER_CUTS)).await;
}

/// Recording for a power cut makes all stores take turns at the disk, so on a busy machine there are elections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_across_a_change_of_leader_are_acknowledged_and_kept() {
    let ground = Ground::new();
    let launch = ground.replicated_playground();
    let mut process = launch.start();
    let client = connect(&process).await;
    client.transfer_leader(process.addresses().scheduler).await;
    let mut ledger = Ledger::default();
    let load = Load::start(&process, client, 0);
    load.wait_for(&mut process, 10);
    let load = load.with_tables(0);
    load.wait_for(&mut process, 2);
    assert!(process.is_running(), "it died by itself: {}", process.stderr());
    process.kill();
    load.collect(&mut ledger).await;
    ledger.assert_kept_by_leader(&launch.start(), "by a change of leader").await;
}

/// Starts the process and cuts its power, `cuts` times.
async fn cut_power(ground: &Ground, launch: &Launch, cuts: u64) {
    let data = ground.path("data");
    std::fs::create_dir(&data).expect("a directory below the temporary one can be made");
    let mut ledger = Ledger::default();
    let mut rng = Rng::new(2026);
    for round in 0..cuts {
        let Some(cut) = PowerCut::over(&data) else { return };
        let dies_itself = rng.below(3) == 0;
        let operation = if dies_itself { rng.below(OPERATIONS_MAX) } else { u64::MAX >> 1 };
        let recorded = launch.clone().environment(cut.dying_at(operation));
        match recorded.try_start() {
            Ok(process) if dies_itself => write_for_a_while(process, round, &mut ledger).await,
            Ok(process) => {
                ledger.assert_kept_by_leader(&process, &format!("before cut {round}")).await;
                write_for_a_while(process, round, &mut ledger).await;
            }
            Err(ended) => assert!(dies_itself && ended.was_killed(), "{ended:#?}"),
        }
        println!("{round}: {}", cut.cut(rng.below(u64::MAX)));
    }
    let process = launch.start();
    ledger.assert_kept_by_leader(&process, "at the end").await;
    process.stop().assert_clean();
    let writes = ledger.pairs.len() as u64;
    println!("{cuts} power cuts, {writes} acknowledged writes kept");
    assert!(writes > cuts * 10, "too few writes to mean anything");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_under_load_answers_everyone_and_keeps_what_was_acknowledged() {
    let ground = Ground::new();
    let launch = ground.playground();
    let mut process = launch.start();
    let mut ledger = Ledger::default();
    let load = Load::start(&process, connect(&process).await, 0);
    load.wait_for(&mut process, 100);
    process.stop().assert_clean();
    load.collect(&mut ledger).await;

    let process = launch.start();
    ledger.assert_kept(&connect(&process).await, "by a graceful stop").await;
    process.stop().assert_clean();
}

/// Incompressible bytes.
fn noise(seed: u64, length: usize) -> Bytes {
    let words = (0..).map(|index| splitmix64(splitmix64(seed) ^ index));
    words.flat_map(u64::to_le_bytes).take(length).collect()
}

/// Usually clients are refused long before (`drills/full_disks.rs`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_ends_the_process_with_one_sentence_and_harms_nothing() {
    if !skerry_tests::root::goes_on_as_root() {
        return;
    }
    let ground = Ground::new();
    let Some(disk) = SmallDisk::mount(ground.path("disk"), "24m") else {
        skerry_tests::not_tested("full disk", "mounting is not allowed");
        return;
    };
    let careless = ground.file("careless.toml", "[storage]\ndisk-free-min = 0\n");
    let data = disk.path().join("data");
    let launch = ground.playground().with("--config", careless).with("--data-dir", data);
    let process = launch.start();
    let client = connect(&process).await;
    let mut promised = BTreeMap::new();
    for number in 1_u64.. {
        let (key, value) = (fresh_key(0, 0, number), noise(number, 16 << 10));
        if client.put(&key, value.clone()).await.is_err() {
            break;
        }
        promised.insert(key, value);
        assert!(promised.len() < 4096, "64 MB were written to a disk of 24 MB");
    }
    process.end().assert_failed(&["full"]);
    assert!(promised.len() > 100, "the disk was full after {} writes", promised.len());

    disk.resize("256m");
    let process = launch.start();
    let client = connect(&process).await;
    // In chunks: all values together are more than one response should hold.
    let keys: Vec<&Bytes> = promised.keys().collect();
    for some in keys.chunks(64) {
        let found = client.batch_get(some).await.expect("a ready store answers");
        assert_eq!(found.len(), some.len(), "acknowledged and lost on a full disk");
        assert!(found.iter().all(|(key, value)| promised[key] == *value), "a value has changed");
    }
    client.put("after", "space again").await.expect("there is space again");
    process.stop().assert_clean();
}
