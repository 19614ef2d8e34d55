//! Reads from a closed data engine without changing any of its files. A scheduler uses this to check its data format.

use std::path::Path;

use rocksdb::{DB, Options};

use super::view::family_handle;
use crate::engine::ColumnFamily;
use crate::{Error, Result};

/// A data engine that is open only for reading. It sees the writes in the WAL too.
pub struct ReadOnlyEngine {
    database: DB,
}

impl ReadOnlyEngine {
    /// Fails if `directory` has no engine, or one that needs the repairs of [`super::RocksEngine::open`].
    pub fn open(directory: &Path) -> Result<ReadOnlyEngine> {
        let families = ColumnFamily::ALL.map(ColumnFamily::name);
        let fails_with_wal = false;
        let database =
            DB::open_cf_for_read_only(&Options::default(), directory, families, fails_with_wal)
                .map_err(|error| super::open_error(directory, &error))?;
        Ok(ReadOnlyEngine { database })
    }

    pub fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.database
            .get_cf(family_handle(&self.database, family), key)
            .map_err(|error| Error::engine("get", self.database.path(), error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::PathBuf;

    use super::*;
    use crate::config::RocksConfig;
    use crate::engine::rocks::RocksEngine;
    use crate::engine::{Durability, Engine as _, WriteBatch};

    fn read_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    #[test]
    fn a_read_only_engine_sees_unflushed_writes_and_changes_no_file() {
        let directory = tempfile::tempdir().unwrap();
        assert!(ReadOnlyEngine::open(directory.path()).is_err());
        assert!(read_files(directory.path()).is_empty());

        let engine = RocksEngine::open(directory.path(), &RocksConfig::small(), None).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(ColumnFamily::Raft, "key", "value");
        engine.write(batch, Durability::Synced).unwrap();
        drop(engine);
        let files_before = read_files(directory.path());

        let engine = ReadOnlyEngine::open(directory.path()).unwrap();
        assert_eq!(engine.get(ColumnFamily::Raft, b"key").unwrap().unwrap(), b"value");
        drop(engine);
        assert!(read_files(directory.path()) == files_before);
    }
}
