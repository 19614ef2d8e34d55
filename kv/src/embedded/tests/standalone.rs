//! Directories of standalone stores, which earlier versions wrote without a raft log, are converted when opened.

use std::fs;

use skerry_raftstore::engine::directory::{DataDirectory, Kind, MANIFEST, Purpose};
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, WriteBatch};
use skerry_raftstore::keys;

use super::*;
use crate::config::Config;

const STANDALONE: Purpose = Purpose { kind: Kind::Store, ..Purpose::SCHEDULER };

/// Writes a database and removes all traces of raft from it. Returns its store's directory.
fn standalone(home: &TempDir) -> DataDirectory {
    let db = open(home);
    db.put("raw", "old").and_then(|()| db.transaction(|txn| txn.put("txn", "old"))).unwrap();
    db.close().unwrap();
    let (store, blank) = (home.path().join("db/store-1"), home.path().join("blank"));
    let identity = DataDirectory::open(&store, STANDALONE).unwrap().manifest().identity;
    DataDirectory::open(&blank, STANDALONE).unwrap().ensure_identity(identity).unwrap();
    fs::copy(blank.join(MANIFEST), store.join(MANIFEST)).unwrap();
    fs::remove_dir_all(store.join("raft")).unwrap();
    let engine = RocksEngine::open(&store.join("data"), &Config::default().rocksdb, None).unwrap();
    let mut batch = WriteBatch::new();
    (1..100).for_each(|region| batch.delete(ColumnFamily::Raft, keys::apply_state(region)));
    engine.write(batch, Durability::Synced).unwrap();
    DataDirectory::open(&store, STANDALONE).unwrap()
}

#[test]
fn a_standalone_directory_keeps_its_data_even_if_its_first_conversion_is_interrupted() {
    let (home, config) = (home(), Config::default());
    let crash =
        || skerry_raftstore::Error::Engine { operation: "write", reason: "a crash".to_string() };
    standalone(&home).add_log(&config.raft_engine, &config.rocksdb, |_| Err(crash())).unwrap_err();
    for (before, after) in [("old", "new"), ("new", "newer")] {
        let db = open(&home);
        assert_eq!(
            (db.get("raw"), db.begin().unwrap().get("txn")),
            (Ok(value(before)), Ok(value(before)))
        );
        db.put("raw", after).and_then(|()| db.transaction(|txn| txn.put("txn", after))).unwrap();
    }
}

#[test]
fn a_missing_store_is_refused_until_it_is_put_back() {
    let home = home();
    let (store, aside) = (standalone(&home).path().to_path_buf(), home.path().join("aside"));
    fs::rename(&store, &aside).unwrap();
    assert!(
        matches!(Db::open(home.path().join("db")), Err(Error::Open(text)) if text.contains("put the original back"))
    );
    fs::remove_dir_all(&store).and_then(|()| fs::rename(&aside, &store)).unwrap();
    assert_eq!(open(&home).get("raw"), Ok(value("old")));
}
