//! A bit is flipped in a file of a running store. The store discards the corrupted data and recovers it from its peers.
//!
//! `corruption.rs` tests the same corruption with self-healing disabled.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use skerry_proto::kvrpcpb::UnsafeDestroyRangeRequest;
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine as _, KeyRange, WriteBatch};
use skerry_tests::client;
use skerry_tests::cluster::{Cluster, Placement, get_pd_json, split_evenly};
use skerry_tests::corruption::largest_file;
use skerry_tests::process::ctl;
use skerry_tests::wait::{Stopwatch, until};
use skerry_tests::workload::Ledger;

/// The contents of a marker file that makes a store give up all its replicas.
const CORRUPTED_RECORD: &str = concat!("corrupted\t", r#"{"kind":"record","message":"text"}"#);

const VICTIM: usize = 2;
const CONFIGURATION: &str = "[scheduler]\nstore-disconnect-timeout = '6s'\n\
    [storage]\ndisk-reserve-size = \"0B\"\ndisk-free-min = \"512MiB\"\nscrub-interval = '1s'\n";

struct Scenario {
    cluster: Cluster,
    ledger: Ledger,
}

impl Scenario {
    /// The victim joins last, so it gets its data as the tables of snapshots.
    fn begin() -> Scenario {
        let mut cluster = Cluster::builder().separate_processes(1, 2).config(CONFIGURATION).start();
        split_evenly(cluster.address(), 8);
        let ledger = Ledger::default();
        ledger.write(cluster.address(), 0..200, 1_000);
        cluster.add_store().start();
        let scenario = Scenario { cluster, ledger };
        scenario.until_serves_all();
        scenario
    }

    /// Waits until the victim serves all data again. Panics if it gives a wrong answer, or exits.
    fn until_serves_all(&self) {
        until("the store serves everything", || {
            self.cluster.assert_alive();
            self.ledger.verify_at_store(&self.cluster, VICTIM)
        });
        self.cluster.wait_until_replicated(3);
    }

    fn until_logged(&self, words: &str) {
        until(words, || {
            self.cluster.assert_alive();
            self.cluster.store(VICTIM).log().contains(words).then_some(())
        });
    }

    /// Restarts the victim, since corruption goes unnoticed while a block is in its cache, and returns its largest
    /// table.
    fn uncached_table(&self) -> PathBuf {
        self.cluster.store(VICTIM).stop();
        self.cluster.store(VICTIM).start();
        largest_file(&self.cluster.store(VICTIM).directory().join("data"), "sst")
    }

    fn peers(&self) -> Vec<u64> {
        let regions = Placement::fetch(self.cluster.address()).regions;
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

/// As if faulty memory had changed a value before its checksum was computed.
#[test]
fn a_replica_that_differs_from_both_others_is_replaced() {
    let scenario = Scenario::begin();
    scenario.cluster.store(VICTIM).stop();
    falsify(&scenario.cluster.store(VICTIM).directory().join("data"));
    scenario.cluster.store(VICTIM).start();
    scenario.until_logged("healing-dropped-replicas");
    scenario.until_serves_all();
    assert!(scenario.cluster.store(VICTIM).log().contains("[corruption=outvoted "));
    scenario.cluster.stop();
}

fn falsify(directory: &Path) {
    let engine = RocksEngine::open(directory, &RocksConfig::default(), None).expect("its data");
    let view = engine.view();
    let mut batch = WriteBatch::new();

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

mod slow {
    use super::*;

    #[test]
    fn the_background_check_finds_a_broken_table_and_only_its_replicas_are_replaced() {
        let scenario = Scenario::begin();
        let id = scenario.cluster.try_store_id(VICTIM);
        let before = scenario.peers();
        let table = scenario.uncached_table();
        let watch = Stopwatch::start();
        flip(&table);
        scenario.until_logged("healing-dropped-replicas");
        scenario.until_serves_all();
        println!("healed after {:?}", watch.elapsed());

        assert_eq!(scenario.cluster.try_store_id(VICTIM), id);
        // The table of a snapshot ends at the first key of the next region.
        let replaced = scenario.peers().iter().filter(|peer| !before.contains(peer)).count();
        assert!((1..=2).contains(&replaced), "{replaced} of 9");
        let health = scenario.cluster.ctl("health").stdout;
        let name = table.file_name().expect("a file").to_string_lossy();
        assert!(health.contains(&*name), "{health}");
        let (_, shown) = client::http(scenario.cluster.address(), "GET", "/page/overview");
        assert!(shown.contains(&*name), "{shown}");
        scenario.cluster.stop();
    }

    #[test]
    fn a_bit_flipped_in_any_kind_of_file_gives_no_wrong_answer_and_needs_no_operator() {
        let scenario = Scenario::begin();
        let directory = scenario.cluster.store(VICTIM).directory();

        for (round, kind) in kinds(&directory).into_keys().enumerate() {
            let first = 200 + 20 * round;
            scenario.ledger.write(scenario.cluster.address(), first..first + 20, 1_000);
            scenario.until_serves_all();
            let Some(path) = kinds(&directory).remove(&kind) else { continue };

            let watch = Stopwatch::start();
            flip(&path);
            // Most files are read only at a start.
            scenario.cluster.store(VICTIM).kill();
            scenario.cluster.store(VICTIM).start();

            scenario.until_logged("has found no corruption");
            scenario.until_serves_all();
            let id = scenario.cluster.try_store_id(VICTIM);
            println!("{kind}: healed after {:?}, as store {id:?}", watch.elapsed());
        }

        scenario.ledger.assert_no_lost_writes(scenario.cluster.address());
        scenario.cluster.assert_alive();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_with_a_broken_blob_file_is_replaced() {
        let configuration = format!("{CONFIGURATION}[rocksdb]\nenable-blob-files = true\n");
        let scenario = Scenario {
            cluster: Cluster::builder().separate_processes(1, 3).config(&configuration).start(),
            ledger: Ledger::default(),
        };
        scenario.until_serves_all();
        let client = skerry_client::Client::connect(&scenario.cluster.address().to_string())
            .await
            .expect("a client");
        let value: Vec<_> =
            (0..50_000).map(|index| skerry_base::time::splitmix64(index) as u8).collect();
        let mut txn = client.begin().await.expect("a timestamp");
        txn.put("key 000000", &value[..]).expect("a key");
        txn.commit().await.expect("a commit");
        // Once the victim serves a later write of that region, it has applied this one.
        scenario.ledger.write(scenario.cluster.address(), 0..20, 100);
        scenario.until_serves_all();

        let id = scenario.cluster.try_store_id(VICTIM);
        scenario.cluster.store(VICTIM).stop();
        flip(&largest_file(&scenario.cluster.store(VICTIM).directory().join("data"), "blob"));
        scenario.cluster.store(VICTIM).start();
        until("the store is a new one", || {
            scenario.cluster.try_store_id(VICTIM).filter(|new| Some(*new) != id)
        });
        scenario.until_serves_all();
        scenario.until_logged("has found no corruption");
        let txn = client.begin().await.expect("a timestamp");
        assert!(txn.get("key 000000").await.expect("a read") == Some(value));
        scenario.cluster.stop();
    }

    /// No checksum would show this corruption again.
    #[test]
    fn an_outvoted_replica_that_cannot_be_given_up_does_not_run_again() {
        let cluster = Cluster::builder().separate_processes(1, 1).config(CONFIGURATION).start();
        let region = Placement::fetch(cluster.address()).regions[0].id;
        let note = cluster.store(0).directory().join("DAMAGED");
        cluster.store(0).stop();
        let corruption =
            serde_json::json!({ "kind": "outvoted", "region_id": region, "message": "" });
        fs::write(&note, format!("corrupted\t{corruption}")).expect("a note");
        for _ in 0..2 {
            cluster
                .store(0)
                .try_start()
                .expect_err("it is refused")
                .assert_failed(&["has no other replica"]);
            assert!(note.exists());
        }
    }

    #[test]
    fn an_unknown_kind_of_corruption_stops_the_store_and_deletes_nothing() {
        let scenario = Scenario::begin();
        let id = scenario.cluster.store_id(VICTIM);
        let store = scenario.cluster.store(VICTIM);
        let marker = store.directory().join("DAMAGED");
        let content = concat!("corrupted\t", r#"{"kind":"of-a-later-version","message":"text"}"#);
        store.stop();
        fs::write(&marker, content).expect("a marker");

        store.try_start().expect_err("it is refused").assert_refused(&["[corruption=unknown]"]);
        assert_eq!(fs::read_to_string(&marker).expect("it is kept"), content);

        fs::remove_file(marker).expect("it is kept");
        store.start();
        assert_eq!(scenario.cluster.store_id(VICTIM), id);
    }

    #[test]
    fn healing_resumes_after_a_kill_and_the_new_store_keeps_the_labels() {
        let scenario = Scenario::begin();
        let scheduler = scenario.cluster.address();
        let directory = scenario.cluster.store(VICTIM).directory();
        let id = scenario.cluster.store_id(VICTIM);
        ctl(scheduler, &format!("store label {id} rack=r7")).assert_success();

        println!("killed after the corrupted table was dropped: nothing is left to do");
        scenario.cluster.store(VICTIM).kill();
        let table = directory.join("data/999999.sst");
        let corruption = serde_json::json!({ "kind": "table", "path": table, "message": "" });
        fs::write(directory.join("DAMAGED"), format!("corrupted\t{corruption}")).expect("a note");
        scenario.cluster.store(VICTIM).start();
        assert!(!directory.join("DAMAGED").exists());
        assert_eq!(scenario.cluster.try_store_id(VICTIM), Some(id));

        println!("killed while it deleted everything");
        scenario.cluster.store(VICTIM).kill();
        fs::write(directory.join("DAMAGED"), CORRUPTED_RECORD).expect("a note");
        fs::remove_file(directory.join("data/CURRENT")).expect("it is there");
        fs::remove_dir_all(directory.join("raft")).expect("it is there");
        scenario.cluster.store(VICTIM).start();
        scenario.until_serves_all();
        let new = scenario.cluster.store_id(VICTIM);
        assert_ne!(new, id);
        let labels =
            get_pd_json(scheduler, &format!("/store/{new}"))["store"]["labels"].to_string();
        assert!(labels.contains("r7"), "{labels}");
        scenario.cluster.stop();
    }

    #[test]
    fn a_corrupted_replica_is_kept_while_its_region_needs_it() {
        let scenario = Scenario::begin();
        let table = scenario.uncached_table();
        scenario.cluster.store(0).kill();
        flip(&table);
        let output = until("the store gives up", || scenario.cluster.store(VICTIM).take_exit());
        output.assert_failed(&["[corruption=table "]);
        assert!(table.exists());

        scenario.cluster.store(0).start();
        scenario.cluster.store(VICTIM).start();
        scenario.until_logged("healing-dropped-replicas");
        scenario.until_serves_all();
        scenario.cluster.stop();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_missing_volume_and_a_destroyed_range_are_not_taken_for_corruption() {
        let scenario = Scenario::begin();
        let id = scenario.cluster.try_store_id(VICTIM);
        let data = scenario.cluster.store(VICTIM).directory().join("data");
        let aside = scenario.cluster.env().path("aside");
        scenario.cluster.store(VICTIM).stop();
        fs::rename(&data, &aside).expect("a rename");
        scenario
            .cluster
            .store(VICTIM)
            .try_start()
            .expect_err("it is refused")
            .assert_refused(&["[corruption=file name=data]"]);
        let note = scenario.cluster.store(VICTIM).directory().join("DAMAGED");
        fs::write(&note, CORRUPTED_RECORD).expect("a note");
        scenario
            .cluster
            .store(VICTIM)
            .try_start()
            .expect_err("a note changes nothing")
            .assert_refused(&["[corruption=file name=data]"]);
        fs::remove_file(note).expect("it is kept");
        fs::rename(&aside, &data).expect("a rename");

        println!("an id in an owner file becomes that of another store");
        let owner = data.join("skerry-owner");
        let mut line = fs::read(&owner).expect("it is there");
        line["store ".len()] ^= 1;
        fs::write(&owner, line).expect("it can be written");
        scenario.cluster.store(VICTIM).start();
        scenario.until_serves_all();

        println!("a client destroys a range, and has reached only one store so far");
        let start_key = "key".into();
        let end_key = "kez".into();
        let request = UnsafeDestroyRangeRequest { context: None, start_key, end_key };
        let mut store = client::store(scenario.cluster.store(VICTIM).addresses().store);
        let response =
            store.unsafe_destroy_range(request).await.expect("it is served").into_inner();
        assert_eq!(response.error, "");
        let count_checks =
            || scenario.cluster.store(VICTIM).log().matches("has found no corruption").count();
        let checks_before = count_checks();
        until("a whole check has followed", || (count_checks() >= checks_before + 2).then_some(()));
        assert!(!scenario.cluster.store(VICTIM).log().contains("[corruption="));
        assert_eq!(scenario.cluster.try_store_id(VICTIM), id);
        scenario.cluster.stop();
    }
}
