//! Project 1: the raw API on a single engine, without replication.
//!
//! Each test runs on the memory engine and on RocksDB. Values are written and read directly where the course does so.

use std::sync::Arc;

use bytes::Bytes;
use skerry_base::time::ManualClock;
use skerry_proto::kvrpcpb::{self, Context};
use skerry_proto::metapb::{Peer, Region, RegionEpoch};
use skerry_raftstore::config::RocksConfig;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch, keys};
use skerry_storage::raw::value::StoredValue;
use skerry_storage::raw::{Put, RawLimits, RawStore, Scan, WriteOrdering};
use skerry_storage::storage::local::LocalStorage;
use skerry_storage::storage::{ApiVersion, RegionView, RequestContext, Storage};

/// The raw API over one region, and its engine.
struct Lab {
    engine: Arc<dyn Engine>,
    storage: Arc<dyn Storage>,
    raw: RawStore,
    context: RequestContext,
}

impl Lab {
    fn over(engine: Arc<dyn Engine>) -> Lab {
        let peer = Peer { id: 3, store_id: 1, ..Peer::default() };
        let region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
        let region = Region { id: 2, region_epoch, peers: vec![peer], ..Region::default() };
        let context =
            Context { region_id: region.id, region_epoch, peer: Some(peer), ..Context::default() };

        let storage: Arc<dyn Storage> = Arc::new(LocalStorage::new(engine.clone(), vec![region]));
        let clock = Arc::new(ManualClock::at(1_700_000_000_000));
        let raw = RawStore::new(storage.clone(), ApiVersion::V1, clock, RawLimits::default());
        Lab { engine, storage, raw, context: RequestContext::from(&context) }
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

    async fn raw_get(&self, key: &[u8], family: &str) -> Option<Bytes> {
        self.raw.get(&self.context, family, key).await.expect("the get succeeds")
    }

    async fn raw_put(&self, key: &[u8], value: &[u8], family: &str) {
        let permit = self.raw.permits().acquire(key.len() + value.len()).await;
        let put = Put { key: key.to_vec().into(), value: value.to_vec().into(), ttl_seconds: 0 };
        let write = self.raw.put(&self.context, family, vec![put], WriteOrdering::Plain, permit);
        write.await.expect("the put succeeds");
    }

    async fn raw_delete(&self, key: &[u8]) {
        let permit = self.raw.permits().acquire(key.len()).await;
        let keys = vec![Bytes::copy_from_slice(key)];
        let write = self.raw.delete(&self.context, "", keys, WriteOrdering::Plain, permit);
        write.await.expect("the delete succeeds");
    }

    async fn raw_scan(&self, start: &[u8], limit: u32) -> Vec<(Bytes, Bytes)> {
        let start_key = Bytes::copy_from_slice(start);
        let ranges = vec![kvrpcpb::KeyRange { start_key, end_key: Bytes::new() }];
        let scan = Scan { ranges, limit, ..Scan::default() };
        let pairs = self.raw.scan(&self.context, "", scan).await.expect("the scan succeeds");
        pairs.into_iter().map(|pair| (pair.key, pair.value)).collect()
    }

    /// A consistent view of the only region.
    async fn view(&self) -> RegionView {
        self.storage.async_snapshot(&self.context).await.expect("the region exists")
    }
}

/// Runs a test once on each engine.
async fn on_every_engine(scenario: impl AsyncFn(&Lab)) {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let rocks = RocksEngine::open(directory.path(), &RocksConfig::default(), None);
    let engines: [Arc<dyn Engine>; 2] =
        [Arc::new(MemoryEngine::new()), Arc::new(rocks.expect("an empty directory is opened"))];
    for engine in engines {
        let lab = Lab::over(engine);
        scenario(&lab).await;
        lab.raw.stop();
    }
}

fn pair(key: u8, value: u8) -> (Bytes, Bytes) {
    (Bytes::from(vec![key]), Bytes::from(vec![value]))
}

#[tokio::test]
async fn test_raw_get_1() {
    on_every_engine(async |lab| {
        lab.set(&[99], &[42]);
        let response = lab.raw_get(&[99], "default").await;
        assert_eq!(response, Some(vec![42].into()));
    })
    .await;
}

#[tokio::test]
async fn test_raw_get_not_found_1() {
    on_every_engine(async |lab| {
        let response = lab.raw_get(&[99], "default").await;
        assert_eq!(response, None);
    })
    .await;
}

#[tokio::test]
async fn test_raw_put_1() {
    on_every_engine(async |lab| {
        lab.raw_put(&[99], &[42], "default").await;
        assert_eq!(lab.read(&[99]).as_deref(), Some(&[42][..]));
    })
    .await;
}

/// One key has independent values in two column families. The family that raw clients call `write` is separate from the
/// engine's `write` family, which belongs to transactions.
#[tokio::test]
async fn test_raw_get_after_raw_put_1() {
    on_every_engine(async |lab| {
        lab.raw_put(&[99], &[42], "default").await;
        lab.raw_put(&[99], &[44], "write").await;

        assert_eq!(lab.raw_get(&[99], "default").await, Some(vec![42].into()));
        assert_eq!(lab.raw_get(&[99], "").await, Some(vec![42].into()));
        assert_eq!(lab.raw_get(&[99], "write").await, Some(vec![44].into()));
        assert_eq!(lab.raw_get(&[99], "lock").await, None);
        assert_eq!(lab.read(&[99]).as_deref(), Some(&[42][..]));
    })
    .await;
}

#[tokio::test]
async fn test_raw_get_after_raw_delete_1() {
    on_every_engine(async |lab| {
        lab.set(&[99], &[42]);
        lab.raw_delete(&[99]).await;
        let response = lab.raw_get(&[99], "default").await;
        assert_eq!(response, None);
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
