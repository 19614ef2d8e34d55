//! A bit is flipped in a file of a running store. The store gives up what is corrupted, and gets it from its peers.
//!
//! `corruption.rs` has the same corruption in stores that may not heal.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use skerry_proto::kvrpcpb::UnsafeDestroyRangeRequest;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine as _, KeyRange, WriteBatch};
use skerry_server::tasks::scrub::OUTVOTED;
use skerry_tests::chaos::{Cluster, Ledger, Placement, cut, get};
use skerry_tests::client;
use skerry_tests::corruption::largest;
use skerry_tests::process::ctl;
use skerry_tests::wait::{self, Stopwatch, until_async};

const VICTIM: usize = 2;
const CONFIGURATION: &str = "[scheduler]\nstore-disconnected-ms = 6000\n\
    [storage]\ndisk-reserve-size = \"0B\"\ndisk-free-min = \"512MiB\"\nscrub-interval-seconds = 1\n";

struct Scenario {
    cluster: Cluster,
    ledger: Ledger,
}

impl Scenario {
    /// The victim joins last, so it gets its data as the tables of snapshots.
    async fn begin() -> Scenario {
        let mut cluster = Cluster::start_configured(2, CONFIGURATION).await;
        cut(cluster.scheduler(), 8);
        let mut ledger = Ledger::default();
        ledger.write(&cluster, 0..200, 1_000).await;
        cluster.add_store();
        let mut scenario = Scenario { cluster, ledger };
        scenario.until_whole().await;
        scenario
    }

    /// Waits until the victim serves all data again. Panics if it gives a wrong answer, or exits.
    async fn until_whole(&mut self) {
        until_async("the store serves everything", async || {
            self.cluster.assert_alive();
            self.ledger.read_through(&self.cluster, VICTIM).await
        })
        .await;
        self.cluster.until_whole(3).await;
    }

    fn until_said(&mut self, words: &str) {
        wait::until(words, || {
            self.cluster.assert_alive();
            self.cluster.said(VICTIM).contains(words).then_some(())
        });
    }

    /// Restarts the victim, since corruption goes unnoticed while a block is in its cache, and returns its largest
    /// table.
    fn uncached_table(&mut self) -> PathBuf {
        self.cluster.stop_store(VICTIM);
        self.cluster.revive(VICTIM);
        largest(&self.cluster.directory(VICTIM).join("data"), "sst")
    }

    fn peers(&self) -> Vec<u64> {
        let regions = Placement::of(self.cluster.scheduler()).regions;
        regions.into_iter().flat_map(|region| region.peers.into_keys()).collect()
    }
}

/// Flips a bit in the middle of what was written; the rest of a file may be reserved space.
fn flip(path: &Path) {
    let bytes = fs::read(path).expect("a file of the store");
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
    let file = fs::File::options().write(true).open(path).expect("a file of the store");
    file.write_all_at(&[bytes[middle] ^ 0x10], middle as u64).expect("it can be written");
}

/// Returns the largest file of each kind below `directory`. Names that differ only in digits are of one kind.
fn kinds(directory: &Path) -> BTreeMap<String, PathBuf> {
    let mut paths = Vec::new();
    let mut open = vec![directory.to_path_buf()];
    while let Some(path) = open.pop() {
        match fs::read_dir(&path) {
            Ok(entries) => open.extend(entries.flatten().map(|entry| entry.path())),
            Err(_) => paths.push((fs::metadata(&path).map_or(0, |data| data.len()), path)),
        }
    }
    paths.sort();
    let kind = |path: &Path| {
        let name = path.strip_prefix(directory).expect("it lies below").to_string_lossy();
        name.replace(|letter: char| letter.is_ascii_digit(), "")
    };
    paths.into_iter().filter(|(size, _)| *size > 0).map(|(_, path)| (kind(&path), path)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_background_check_finds_a_broken_table_and_only_its_replicas_are_replaced() {
    let mut scenario = Scenario::begin().await;
    let (id, before) = (scenario.cluster.store_id(VICTIM).await, scenario.peers());
    let table = scenario.uncached_table();
    let watch = Stopwatch::start();
    flip(&table);
    scenario.until_said("gave up corrupted replicas");
    scenario.until_whole().await;
    println!("whole again after {:?}", watch.elapsed());

    assert_eq!(scenario.cluster.store_id(VICTIM).await, id);
    // The table of a snapshot ends at the first key of the next region.
    let replaced = scenario.peers().iter().filter(|peer| !before.contains(peer)).count();
    assert!((1..=2).contains(&replaced), "{replaced} of 9");
    let health = ctl(scenario.cluster.scheduler(), "health").stdout;
    let name = table.file_name().expect("a file").to_string_lossy();
    assert!(health.contains(&*name), "{health}");
    let (_, shown) = client::http(scenario.cluster.scheduler(), "GET", "/page/overview");
    assert!(shown.contains(&*name), "{shown}");
    scenario.cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bit_flipped_in_any_kind_of_file_gives_no_wrong_answer_and_needs_no_operator() {
    let mut scenario = Scenario::begin().await;
    let directory = scenario.cluster.directory(VICTIM);
    for (round, kind) in kinds(&directory).into_keys().enumerate() {
        let first = 200 + 20 * round;
        scenario.ledger.write(&scenario.cluster, first..first + 20, 1_000).await;
        scenario.until_whole().await;
        let Some(path) = kinds(&directory).remove(&kind) else { continue };
        let watch = Stopwatch::start();
        flip(&path);
        // Most files are read only at a start.
        scenario.cluster.kill(VICTIM);
        scenario.cluster.revive(VICTIM);
        scenario.until_said("has found no corruption");
        scenario.until_whole().await;
        let id = scenario.cluster.store_id(VICTIM).await;
        println!("{kind}: whole after {:?}, as store {id:?}", watch.elapsed());
    }
    scenario.ledger.assert_kept(&scenario.cluster).await;
    scenario.cluster.assert_alive();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_broken_blob_file_is_replaced() {
    let configuration = format!("{CONFIGURATION}[rocksdb]\nenable-blob-files = true\n");
    let mut scenario = Scenario {
        cluster: Cluster::start_configured(3, &configuration).await,
        ledger: Ledger::default(),
    };
    scenario.until_whole().await;
    let client = skerry_client::Client::connect(&scenario.cluster.scheduler().to_string())
        .await
        .expect("a client");
    let value = Vec::from_iter((0..50_000).map(|it| skerry_base::time::splitmix64(it) as u8));
    let mut txn = client.begin().await.expect("a timestamp");
    txn.put("key 000000", &value[..]).expect("a key");
    txn.commit().await.expect("a commit");
    // Once the victim serves a later write of that region, it has applied this one.
    scenario.ledger.write(&scenario.cluster, 0..20, 100).await;
    scenario.until_whole().await;

    let id = scenario.cluster.store_id(VICTIM).await;
    scenario.cluster.stop_store(VICTIM);
    flip(&largest(&scenario.cluster.directory(VICTIM).join("data"), "blob"));
    scenario.cluster.revive(VICTIM);
    until_async("the store is a new one", async || {
        scenario.cluster.store_id(VICTIM).await.filter(|new| Some(*new) != id)
    })
    .await;
    scenario.until_whole().await;
    scenario.until_said("has found no corruption");
    let txn = client.begin().await.expect("a timestamp");
    assert!(txn.get("key 000000").await.expect("a read") == Some(value));
    scenario.cluster.stop();
}

/// As if faulty memory had changed a value before its checksum was computed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_differs_from_both_others_is_replaced() {
    let mut scenario = Scenario::begin().await;
    scenario.cluster.stop_store(VICTIM);
    falsify(&scenario.cluster.directory(VICTIM).join("data"));
    scenario.cluster.revive(VICTIM);
    scenario.until_said("gave up corrupted replicas");
    scenario.until_whole().await;
    assert!(scenario.cluster.said(VICTIM).contains("differs from that of the other replicas"));
    scenario.cluster.stop();
}

/// No checksum would show this corruption again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outvoted_replica_that_cannot_be_given_up_does_not_run_again() {
    let mut cluster = Cluster::start_configured(1, CONFIGURATION).await;
    let (region, note) =
        (Placement::of(cluster.scheduler()).regions[0].id, cluster.directory(0).join("DAMAGED"));
    cluster.stop_store(0);
    fs::write(&note, format!("{OUTVOTED}{region} is corrupted")).expect("a note");
    for _ in 0..2 {
        cluster.try_revive(0).expect("it is refused").assert_failed(&["has no other replica"]);
        assert!(note.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healing_that_was_killed_goes_on_and_the_new_store_has_the_labels_of_the_old() {
    let mut scenario = Scenario::begin().await;
    let (scheduler, directory) = (scenario.cluster.scheduler(), scenario.cluster.directory(VICTIM));
    let id = scenario.cluster.store_id(VICTIM).await.expect("it has joined");
    ctl(scheduler, &format!("store label {id} rack=r7")).assert_clean();

    println!("killed after the corrupted table was dropped: nothing is left to do");
    scenario.cluster.kill(VICTIM);
    let note = format!("{}/data/999999.sst is corrupted", directory.display());
    fs::write(directory.join("DAMAGED"), note).expect("a note");
    scenario.cluster.revive(VICTIM);
    assert!(!directory.join("DAMAGED").exists());
    assert_eq!(scenario.cluster.store_id(VICTIM).await, Some(id));

    println!("killed while it deleted everything");
    scenario.cluster.kill(VICTIM);
    fs::write(directory.join("DAMAGED"), "the raft log is corrupted").expect("a note");
    fs::remove_file(directory.join("data/CURRENT")).expect("it is there");
    fs::remove_dir_all(directory.join("raft")).expect("it is there");
    scenario.cluster.revive(VICTIM);
    scenario.until_whole().await;
    let new = scenario.cluster.store_id(VICTIM).await.expect("it has joined");
    assert_ne!(new, id);
    let labels = get(scheduler, &format!("/store/{new}"))["store"]["labels"].to_string();
    assert!(labels.contains("r7"), "{labels}");
    scenario.cluster.stop();
}

fn falsify(directory: &Path) {
    let engine = RocksEngine::open(directory, &RocksConfig::default(), None).expect("its data");
    let (view, mut batch) = (engine.view(), WriteBatch::new());
    for family in ColumnFamily::ALL {
        let mut cursor = view.cursor(family, &KeyRange::default()).expect("it reads");
        let mut has_pair = cursor.seek_to_first().expect("it reads");
        while has_pair {
            if cursor.key().ends_with(b"key 000100") {
                let mut value = cursor.value().to_vec();
                value[500] ^= 1;
                batch.put(family, cursor.key().to_vec(), value);
            }
            has_pair = cursor.next().expect("it reads");
        }
    }
    assert!(!batch.is_empty());
    engine.write(batch, Durability::Synced).expect("it writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_given_up_while_the_region_cannot_do_without_it() {
    let mut scenario = Scenario::begin().await;
    let table = scenario.uncached_table();
    scenario.cluster.kill(0);
    flip(&table);
    let ended = wait::until("the store gives up", || scenario.cluster.ended(VICTIM));
    ended.assert_failed(&["is corrupted", "not given up"]);
    assert!(table.exists());

    scenario.cluster.revive(0);
    scenario.cluster.revive(VICTIM);
    scenario.until_said("gave up corrupted replicas");
    scenario.until_whole().await;
    scenario.cluster.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_volume_and_a_destroyed_range_are_not_taken_for_corruption() {
    let mut scenario = Scenario::begin().await;
    let id = scenario.cluster.store_id(VICTIM).await;
    let (data, aside) =
        (scenario.cluster.directory(VICTIM).join("data"), scenario.cluster.ground().path("aside"));
    scenario.cluster.stop_store(VICTIM);
    fs::rename(&data, &aside).expect("a rename");
    scenario.cluster.try_revive(VICTIM).expect("it is refused").assert_refused(&["is missing"]);
    let note = scenario.cluster.directory(VICTIM).join("DAMAGED");
    fs::write(&note, "a table is corrupted").expect("a note");
    scenario
        .cluster
        .try_revive(VICTIM)
        .expect("a note changes nothing")
        .assert_refused(&["is missing"]);
    fs::remove_file(note).expect("it is kept");
    fs::rename(&aside, &data).expect("a rename");

    println!("an id in an owner file becomes that of another store");
    let owner = data.join("skerry-owner");
    let mut line = fs::read(&owner).expect("it is there");
    line["store ".len()] ^= 1;
    fs::write(&owner, line).expect("it can be written");
    scenario.cluster.revive(VICTIM);
    scenario.until_whole().await;

    println!("a client destroys a range on one store, and has not reached the others yet");
    let (start_key, end_key) = ("key".into(), "kez".into());
    let request = UnsafeDestroyRangeRequest { context: None, start_key, end_key };
    let mut store = client::store(scenario.cluster.launch(VICTIM).addresses().store);
    let answer = store.unsafe_destroy_range(request).await.expect("it is served").into_inner();
    assert_eq!(answer.error, "");
    scenario.until_said("not compared: 1,");
    assert!(!scenario.cluster.said(VICTIM).contains("corrupted"));
    assert_eq!(scenario.cluster.store_id(VICTIM).await, id);
    scenario.cluster.stop();
}
