//! The harness of project 4: the pure commands over an in-memory engine with one region, and direct access to its data.
//!
//! The course's tests write raw bytes. Here locks and records are written by the production encoders, and the engine's
//! entire content is compared afterwards as decoded locks, records and values.

use std::sync::Arc;

use bytes::Bytes;
use skerry_proto::metapb::Region;
use skerry_proto::types::{Term, Ts};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, Operation};
use skerry_storage::mvcc::{Changes, Key, Lock, LockKind, RecordKind, RecordRef, WriteRecord, key};
use skerry_storage::storage::RegionView;
use skerry_storage::txn::{ConcurrencyManager, Error, ReadCommand, WriteCommand};

/// A store with one region.
pub(crate) struct TxnLab {
    pub(crate) engine: MemoryEngine,
    concurrency: Arc<ConcurrencyManager>,
}

/// The contents of the three families, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) locks: Vec<(Vec<u8>, Lock)>,
    pub(crate) writes: Vec<(Vec<u8>, u64, WriteRecord)>,
    pub(crate) values: Vec<(Vec<u8>, u64, Bytes)>,
}

impl TxnLab {
    pub(crate) fn new() -> TxnLab {
        TxnLab { engine: MemoryEngine::new(), concurrency: ConcurrencyManager::new() }
    }

    pub(crate) fn view(&self) -> RegionView {
        RegionView {
            data: self.engine.view(),
            region: Arc::new(Region::default()),
            term: Term::new(6),
            reads: Arc::default(),
            pessimistic_locks: None,
        }
    }

    /// Runs a write command and applies its batch. Checks that it asked for a latch on every key that it writes.
    pub(crate) fn write<C: WriteCommand>(&self, command: &C) -> Result<C::Output, Error> {
        command.prepare(&self.concurrency);
        let effect = command.run(&self.view(), &self.concurrency)?;

        let latched: Vec<Bytes> = command.keys().iter().map(Key::to_bytes).collect();
        for operation in effect.batch.operations() {
            let written = match operation {
                Operation::Put(_, key, _) | Operation::Delete(_, key) => key,
                Operation::DeleteRange(..) => panic!("no lab removes a range"),
            };
            let is_latched = latched.iter().any(|key| written.starts_with(key));
            assert!(
                is_latched,
                "{} writes {written:?} without its latch",
                std::any::type_name::<C>()
            );
        }

        self.engine.write(effect.batch, Durability::Buffered).expect("memory takes it");
        Ok(effect.output)
    }

    /// Runs a command that reads.
    pub(crate) fn read<C: ReadCommand>(&self, mut command: C) -> Result<C::Output, Error> {
        command.prepare(&self.concurrency)?;
        command.run(&self.view())
    }

    /// Writes directly to the engine.
    pub(crate) fn set(&self, changes: Changes) {
        self.engine.write(changes.into_batch(), Durability::Buffered).expect("memory takes it");
    }

    /// A value that was committed: written by the transaction of `start`.
    pub(crate) fn committed(&self, user: &[u8], value: &'static [u8], start: u64, commit: u64) {
        let mut changes = Changes::new();
        changes.put_record(&Key::from_user_key(user), Ts::from(commit), &put(start, value));
        self.set(changes);
    }

    /// A record of another kind.
    pub(crate) fn record(&self, user: &[u8], kind: RecordKind, start: u64, commit: u64) {
        let mut changes = Changes::new();
        changes.put_record(
            &Key::from_user_key(user),
            Ts::from(commit),
            &WriteRecord::new(kind, Ts::from(start), None),
        );
        self.set(changes);
    }

    /// A lock with a value.
    pub(crate) fn locked(&self, user: &[u8], value: &'static [u8], start: u64) {
        let mut changes = Changes::new();
        changes.put_lock(&Key::from_user_key(user), &lock(start, value));
        self.set(changes);
    }

    pub(crate) fn contents(&self) -> Contents {
        let version = |bytes: &[u8]| {
            let (of, ts) = key::split_version(bytes).expect("a version");
            (user_of(of), ts.get())
        };

        let mut contents = Contents::default();
        self.each(ColumnFamily::Lock, |key, value| {
            contents.locks.push((user_of(key), Lock::decode(value).expect("a lock")));
        });
        self.each(ColumnFamily::Write, |key, value| {
            let (user, ts) = version(key);
            let write = RecordRef::decode(value).expect("a record").to_owned();
            contents.writes.push((user, ts, write));
        });
        self.each(ColumnFamily::Default, |key, value| {
            let (user, ts) = version(key);
            contents.values.push((user, ts, Bytes::copy_from_slice(value)));
        });

        contents
    }

    fn each(&self, family: ColumnFamily, mut visit: impl FnMut(&[u8], &[u8])) {
        let view = self.engine.view();
        let mut cursor = view.cursor(family, &KeyRange::default()).expect("memory is read");
        let mut stands = cursor.seek_to_first().expect("memory is read");
        while stands {
            visit(cursor.key(), cursor.value());
            stands = cursor.next().expect("memory is read");
        }
    }
}

/// The user key of a data key.
fn user_of(data_key: &[u8]) -> Vec<u8> {
    let encoded = skerry_raftstore::engine::keys::region_key(data_key).expect("a data key");
    skerry_proto::codec::decode_bytes(encoded).expect("an encoded key").0
}

/// The record of a put.
pub(crate) fn put(start: u64, value: &'static [u8]) -> WriteRecord {
    WriteRecord::new(RecordKind::Put, Ts::from(start), Some(Bytes::from_static(value)))
}

/// The lock of a put, as the prewrites of these labs make it: its primary key is 1.
pub(crate) fn lock(start: u64, value: &'static [u8]) -> Lock {
    let lock = Lock::new(LockKind::Put, Bytes::from_static(&[1]), Ts::from(start), 1_000);
    Lock { short_value: Some(Bytes::from_static(value)), ..lock }
}
