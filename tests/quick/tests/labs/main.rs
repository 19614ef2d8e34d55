//! The labs: every test of the TinyKV course by its name, each asserting at least what the course asserts.
//!
//! Project 1 is the raw service over a single store. Each of its tests runs on the memory engine and on
//! RocksDB, through the gRPC service as a client calls it, with values written and read beneath the service
//! where the course's test does so. Projects 2A, 3A and half of 2C are the raft crate, in the modules below; where
//! our stores configure it differently, a second test covers their behaviour. Projects 2B, 2C and 3B are stores in the
//! simulator, driven by scripts (`tests/sim/src/lab/mod.rs`); 3C is the scheduler's `Cluster` alone. Project 4 is the
//! transaction commands, on an in-memory engine (`txn`); `kv` has the course's unnumbered tests.
//!
//! `lab-tests.tsv` maps the names.

mod generic;
mod kv;
mod kv_disk;
mod kv_txn;
mod raft_2aa;
mod raft_2ab_group;
mod raft_2ab_member;
mod raft_2ac;
mod raft_2c;
mod raft_3a;
mod raft_network;
mod scheduler_3c;
mod scheduler_3c_balance;
mod scheduler_3c_served;
mod store_2b;
mod store_2c;
mod store_3b;
mod threads;
mod txn;
mod txn_4a;
mod txn_4b;
mod txn_4c;

use std::collections::BTreeSet;
use std::path::Path;
use std::pin::Pin;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::ManualClock;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::types::{StoreId, Ts};
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch, keys};
use skerry_raftstore::store::threads::RunningStore;
use skerry_server::server::kv_service::{KvService, StoreContext};
use skerry_storage::raw::value::StoredValue;
use skerry_storage::raw::{RawLimits, RawStore};
use skerry_storage::storage::{
    ApiVersion, DiskSpace, Permits, RegionView, ReplicatedStorage, RequestContext, Storage,
};
use skerry_storage::txn::{TimestampSource, TxnLimits, TxnStore};
use skerry_tests::local_cluster::single_store;
use tonic::{Code, Request};

/// The names of all labs, with the course's.
const LAB_TESTS: &str = include_str!("../../../lab-tests.tsv");
/// The labs of the raw service choose no timestamps.
struct NoScheduler;

impl TimestampSource for NoScheduler {
    fn fetch_ts(&self) -> Pin<Box<dyn Future<Output = Ts> + Send + '_>> {
        Box::pin(std::future::pending())
    }

    fn monotonic(&self) -> Duration {
        Duration::ZERO
    }
}

/// A service over a store with one replica of one region, and its engine.
struct Lab {
    engine: Arc<dyn Engine>,
    storage: Arc<ReplicatedStorage>,
    running: RunningStore,
    service: KvService,
    context: Context,
}

impl Lab {
    fn over(engine: Arc<dyn Engine>, snapshots: &Path) -> Lab {
        let (running, region) = single_store(Arc::clone(&engine), snapshots);
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(region.peers[0]),
            ..Context::default()
        };
        let store_id = StoreId::new(1);
        let permits = Permits::new(64, 1 << 20);
        let storage =
            ReplicatedStorage::new(store_id, running.handle(), permits, DiskSpace::new(store_id));
        let shared: Arc<dyn Storage> = storage.clone();
        let clock = Arc::new(ManualClock::at(1_700_000_000_000));
        let raw = RawStore::new(shared, ApiVersion::V1, clock, RawLimits::default());
        let limits = TxnLimits {
            key_bytes_max: 1_000,
            response_bytes_max: 1 << 20,
            lock_wait_timeout: Duration::from_secs(60),
        };
        let shared = storage.clone();
        let reads = Arc::clone(raw.read_pool());
        let version = ApiVersion::V1;
        let txn = TxnStore::new(shared, version, limits, Arc::new(NoScheduler), reads);
        let bare = StoreContext::standalone(StoreId::new(1), Arc::clone(&engine), storage.clone());
        let service = KvService::new(Arc::new(raw), Arc::new(txn), bare);
        Lab { engine, storage, running, service, context }
    }

    /// Writes a pair directly to the engine.
    fn set(&self, key: &[u8], value: &[u8]) {
        let stored = StoredValue::new(Bytes::copy_from_slice(value), 0, 0).encode();
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Raw, keys::data_key(key), stored);
        self.engine.write(batch, Durability::Synced).expect("an engine writes");
    }

    /// Reads a pair directly from the engine.
    fn read(&self, key: &[u8]) -> Option<Bytes> {
        let stored = self.engine.get(ColumnFamily::Raw, &keys::data_key(key));
        let stored = stored.expect("an engine reads")?;
        Some(StoredValue::decode(stored).expect("a stored value has its form").user_value)
    }

    async fn raw_get(&self, key: &[u8], cf: &str) -> RawGetResponse {
        let context = Some(self.context.clone());
        let key = Bytes::copy_from_slice(key);
        let request = RawGetRequest { context, key, cf: cf.to_string() };
        let answer = self.service.raw_get(Request::new(request)).await;
        answer.expect("the service answers").into_inner()
    }

    async fn raw_put(&self, key: &[u8], value: &[u8], cf: &str) -> RawPutResponse {
        let request = RawPutRequest {
            context: Some(self.context.clone()),
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
            cf: cf.to_string(),
            ..RawPutRequest::default()
        };
        let answer = self.service.raw_put(Request::new(request)).await;
        answer.expect("the service answers").into_inner()
    }

    async fn raw_delete(&self, key: &[u8]) {
        let context = Some(self.context.clone());
        let key = Bytes::copy_from_slice(key);
        let request = RawDeleteRequest { context, key, ..RawDeleteRequest::default() };
        let answer = self.service.raw_delete(Request::new(request)).await;
        let answer = answer.expect("the service answers").into_inner();
        assert_eq!(answer, RawDeleteResponse::default());
    }

    async fn raw_scan(&self, start: &[u8], limit: u32) -> Vec<(Bytes, Bytes)> {
        let context = Some(self.context.clone());
        let start_key = Bytes::copy_from_slice(start);
        let request = RawScanRequest { context, start_key, limit, ..RawScanRequest::default() };
        let answer = self.service.raw_scan(Request::new(request)).await;
        let answer = answer.expect("the service answers").into_inner();
        assert_eq!(answer.region_error, None);
        let plain = |pair: KvPair| {
            assert_eq!(pair.error, None);
            (pair.key, pair.value)
        };
        answer.kvs.into_iter().map(plain).collect()
    }

    /// A consistent view of the only region.
    async fn view(&self) -> RegionView {
        let context = RequestContext::from(&self.context);
        self.storage.async_snapshot(&context).await.expect("a region shows itself")
    }
}

/// Runs a test once on each engine.
async fn on_every_engine(scenario: impl AsyncFn(&Lab)) {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let rocks = RocksEngine::open(directory.path(), &RocksConfig::default(), None);
    let engines: [Arc<dyn Engine>; 2] =
        [Arc::new(MemoryEngine::new()), Arc::new(rocks.expect("an empty directory is opened"))];
    for engine in engines {
        let lab = Lab::over(engine, &directory.path().join("snapshots"));
        scenario(&lab).await;
        lab.running.stop();
    }
}

fn pair(key: u8, value: u8) -> (Bytes, Bytes) {
    (Bytes::from(vec![key]), Bytes::from(vec![value]))
}

#[tokio::test]
async fn test_raw_get_1() {
    on_every_engine(async |lab| {
        lab.set(&[99], &[42]);
        let answer = lab.raw_get(&[99], "default").await;
        assert_eq!(answer, RawGetResponse { value: vec![42].into(), ..Default::default() });
    })
    .await;
}

#[tokio::test]
async fn test_raw_get_not_found_1() {
    on_every_engine(async |lab| {
        let answer = lab.raw_get(&[99], "default").await;
        assert_eq!(answer, RawGetResponse { not_found: true, ..Default::default() });
    })
    .await;
}

#[tokio::test]
async fn test_raw_put_1() {
    on_every_engine(async |lab| {
        assert_eq!(lab.raw_put(&[99], &[42], "default").await, RawPutResponse::default());
        assert_eq!(lab.read(&[99]).as_deref(), Some(&[42][..]));
    })
    .await;
}

/// One key has independent values in two column families. The family that raw clients call `write` is separate from the
/// engine's `write` family, which belongs to transactions.
#[tokio::test]
async fn test_raw_get_after_raw_put_1() {
    on_every_engine(async |lab| {
        assert_eq!(lab.raw_put(&[99], &[42], "default").await, RawPutResponse::default());
        assert_eq!(lab.raw_put(&[99], &[44], "write").await, RawPutResponse::default());

        assert_eq!(lab.raw_get(&[99], "default").await.value, [42][..]);
        assert_eq!(lab.raw_get(&[99], "").await.value, [42][..]);
        assert_eq!(lab.raw_get(&[99], "write").await.value, [44][..]);
        assert!(lab.raw_get(&[99], "lock").await.not_found);
        assert_eq!(lab.read(&[99]).as_deref(), Some(&[42][..]));
    })
    .await;
}

#[tokio::test]
async fn test_raw_get_after_raw_delete_1() {
    on_every_engine(async |lab| {
        lab.set(&[99], &[42]);
        lab.raw_delete(&[99]).await;
        let answer = lab.raw_get(&[99], "default").await;
        assert_eq!(answer, RawGetResponse { not_found: true, ..Default::default() });
    })
    .await;
}

#[tokio::test]
async fn test_raw_delete_1() {
    on_every_engine(async |lab| {
        lab.set(&[99], &[42]);
        lab.raw_delete(&[99]).await;
        assert_eq!(lab.read(&[99]), None);
        // Deleting a missing key also succeeds.
        lab.raw_delete(&[99]).await;
    })
    .await;
}

#[tokio::test]
async fn test_raw_scan_1() {
    on_every_engine(async |lab| {
        for (key, value) in [(1, 233), (2, 100), (3, 33), (4, 4), (5, 5)] {
            lab.set(&[key], &[value]);
        }
        let found = lab.raw_scan(&[1], 3).await;
        assert_eq!(found, [pair(1, 233), pair(2, 100), pair(3, 33)]);
    })
    .await;
}

#[tokio::test]
async fn test_raw_scan_after_raw_put_1() {
    on_every_engine(async |lab| {
        for key in 1..=4 {
            lab.set(&[key], &[key + 10]);
        }
        lab.raw_put(&[5], &[15], "default").await;
        let found = lab.raw_scan(&[1], 10).await;
        assert_eq!(found, [pair(1, 11), pair(2, 12), pair(3, 13), pair(4, 14), pair(5, 15)]);
    })
    .await;
}

#[tokio::test]
async fn test_raw_scan_after_raw_delete_1() {
    on_every_engine(async |lab| {
        for key in 1..=4 {
            lab.set(&[key], &[key + 10]);
        }
        lab.raw_delete(&[3]).await;
        let found = lab.raw_scan(&[1], 10).await;
        assert_eq!(found, [pair(1, 11), pair(2, 12), pair(4, 14)]);
    })
    .await;
}

#[tokio::test]
async fn test_iter_with_raw_delete_1() {
    on_every_engine(async |lab| {
        for key in 1..=4 {
            lab.set(&[key], &[key + 10]);
        }
        let before = lab.view().await;
        let mut cursor = before.data.cursor(ColumnFamily::Raw, &KeyRange::default());
        let cursor = cursor.as_mut().expect("a view has cursors");
        let mut stands = cursor.seek_to_first().expect("a cursor moves");

        lab.raw_delete(&[3]).await;
        let mut seen = Vec::new();
        while stands {
            seen.push(keys::region_key(cursor.key()).expect("data has the data prefix").to_vec());
            stands = cursor.next().expect("a cursor moves");
        }
        assert_eq!(seen, [[1], [2], [3], [4]]);
        assert_eq!(lab.read(&[3]), None, "the delete itself is not held up by the view");
    })
    .await;
}

#[tokio::test]
async fn test_engine_util() {
    on_every_engine(async |lab| {
        let engine = &lab.engine;
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Default, "a", "a1");
        batch.put(ColumnFamily::Default, "b", "b1");
        batch.put(ColumnFamily::Default, "c", "c1");
        batch.put(ColumnFamily::Default, "d", "d1");
        batch.put(ColumnFamily::Write, "a", "a2");
        batch.put(ColumnFamily::Write, "b", "b2");
        batch.put(ColumnFamily::Write, "d", "d2");
        batch.put(ColumnFamily::Lock, "a", "a3");
        batch.put(ColumnFamily::Lock, "c", "c3");
        batch.put(ColumnFamily::Default, "e", "e1");
        batch.delete(ColumnFamily::Default, "e");
        engine.write(batch, Durability::Synced).expect("an engine writes");

        let all = |family| pairs_of(&**engine, family);
        assert_eq!(all(ColumnFamily::Default), ["a=a1", "b=b1", "c=c1", "d=d1"]);
        assert_eq!(all(ColumnFamily::Write), ["a=a2", "b=b2", "d=d2"]);
        assert_eq!(all(ColumnFamily::Lock), ["a=a3", "c=c3"]);
        let get = |family, key: &str| engine.get(family, key.as_bytes()).expect("an engine reads");
        assert_eq!(get(ColumnFamily::Default, "e"), None);
        assert_eq!(get(ColumnFamily::Lock, "b"), None, "of another family");

        // A seek into a gap finds the next key of the same family, and nothing after the last.
        let view = engine.view();
        let range = KeyRange::default();
        let mut cursor = view.cursor(ColumnFamily::Write, &range).expect("a view has cursors");
        assert!(cursor.seek(b"c").expect("a cursor moves"));
        assert_eq!((cursor.key(), cursor.value()), (&b"d"[..], &b"d2"[..]));
        assert!(!cursor.next().expect("a cursor moves"), "the family ends here");
        let mut cursor = view.cursor(ColumnFamily::Lock, &range).expect("a view has cursors");
        assert!(!cursor.seek(b"d").expect("a cursor moves"), "d is of another family");
    })
    .await;
}

/// Every pair of a family, as text.
fn pairs_of(engine: &dyn Engine, family: ColumnFamily) -> Vec<String> {
    let view = engine.view();
    let range = KeyRange::default();
    let mut cursor = view.cursor(family, &range).expect("a view has cursors");
    let mut pairs = Vec::new();
    let mut stands = cursor.seek_to_first().expect("a cursor moves");
    while stands {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        pairs.push(format!("{}={}", text(cursor.key()), text(cursor.value())));
        stands = cursor.next().expect("a cursor moves");
    }
    pairs
}

#[tokio::test]
async fn what_is_not_built_yet_is_unimplemented_and_not_wrong() {
    on_every_engine(async |lab| {
        let answer = lab.service.kv_gc(Request::new(GcRequest::default())).await;
        assert_eq!(answer.expect_err("nothing is collected yet").code(), Code::Unimplemented);
    })
    .await;
}

/// The names of all labs in the table.
fn due() -> BTreeSet<&'static str> {
    let rows = LAB_TESTS.lines().filter(|line| !line.starts_with('#'));
    let columns = rows.map(|row| row.split('\t').collect::<Vec<_>>());
    columns.map(|row| row[2]).collect()
}

/// Returns the tests that this program lists with these arguments, without their modules.
fn listed(arguments: &[&str]) -> BTreeSet<String> {
    let this = std::env::current_exe().expect("a running test knows its own path");
    let run = Command::new(this).args(arguments).output().expect("a test binary runs");
    let text = String::from_utf8(run.stdout).expect("names are UTF-8");
    let paths = text.lines().filter_map(|line| line.strip_suffix(": test"));
    paths.filter_map(|path| path.rsplit("::").next()).map(String::from).collect()
}

#[test]
fn every_lab_is_named_as_in_the_table() {
    let here = listed(&["--list"]);
    let known: BTreeSet<&str> =
        LAB_TESTS.lines().filter_map(|row| row.split('\t').nth(2)).collect();
    let strangers: Vec<_> = here
        .iter()
        .filter(|name| name.starts_with("test_") && !known.contains(name.as_str()))
        .collect();
    assert!(strangers.is_empty(), "named like a lab but not in the table: {strangers:?}");
}

/// A lab that is there and not ignored runs with all others, and a failure is theirs to report.
#[test]
fn every_lab_of_the_table_is_here_and_not_ignored() {
    let due = due();
    assert!(due.len() >= 221, "the table of labs was not understood: {due:?}");
    let all = listed(&["--list"]);
    let ignored = listed(&["--list", "--ignored"]);
    let wrong: Vec<_> =
        due.iter().filter(|name| !all.contains(**name) || ignored.contains(**name)).collect();
    assert!(wrong.is_empty(), "labs that are missing or ignored: {wrong:?}");
}
