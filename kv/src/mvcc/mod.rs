//! Multi-version concurrency control (MVCC): how locks and versions are stored, and which version a read sees.
//!
//! Transactions follow Percolator. The scheduler issues unique, increasing timestamps. A transaction is identified by
//! its *start timestamp*, reads the data as of that timestamp, and writes in two phases:
//!
//! 1. *Prewrite* puts a *lock* on every key and stores the new values. Each lock names the same *primary key*.
//! 2. *Commit* replaces each lock with a *record* at the *commit timestamp*, which makes the value visible. The primary
//!    key goes first, and its record decides for the whole transaction.
//!
//! A rollback instead replaces each lock with a rollback record at the start timestamp, so that a delayed prewrite
//! fails. Async commit and one-phase commit are faster variants in which stores choose the commit timestamp.
//!
//! # Layout
//!
//! | column family | key | value |
//! | --- | --- | --- |
//! | `lock` | user key | [`Lock`]: kind, start timestamp, primary key, and the value if it is short |
//! | `write` | user key, commit timestamp | a record ([`Write`]): kind, start timestamp, and the value if short |
//! | `default` | user key, start timestamp | a value longer than [`SHORT_VALUE_BYTES_MAX`] |
//!
//! Timestamps are inverted in keys ([`key`]), so the newest version of a key sorts first.
//!
//! # Example
//!
//! T8 is the transaction that started at 8. Three transactions have committed, T35 was rolled back, and T40 has only
//! prewritten:
//!
//! | key | record at 10 | record at 20 | record at 30 | record at 35  | lock        |
//! | --- | ------------ | ------------ | ------------ | ------------- | ----------- |
//! | a   | T8: put a1   |              | T25: put a2  |               |             |
//! | b   | T8: put b1   | T15: delete  |              |               |             |
//! | c   |              | T15: put c1  |              | T35: rollback | T40: put c2 |
//!
//! A read sees the newest put or delete at or below its timestamp:
//!
//! | read at | a  | b  | c      | why                                                           |
//! | ------- | -- | -- | ------ | ------------------------------------------------------------- |
//! | 9       | -  | -  | -      | T8 had started, but only the commit timestamp counts          |
//! | 10      | a1 | b1 | -      | both writes of T8 appear at once                              |
//! | 27      | a1 | -  | c1     | the delete hides b1; a2 was committed later                   |
//! | 36      | a2 | -  | c1     | the rollback is skipped; T40 cannot commit below its start    |
//! | 45      | a2 | -  | locked | T40 may commit at or below 45, so the value could be c1 or c2 |
//!
//! The client that reads at 45 looks up T40 at its primary key, then retries. It sees c2 if T40 committed at 42, and c1
//! if T40 committed at 50 or was rolled back.
//!
//! # Reading at timestamp `ts`
//!
//! 1. [`rules`] checks the key's lock. It blocks the read if it could still commit a change at or below `ts`.
//! 2. [`Reader`] seeks the newest record at or below `ts`. A put yields a value, a delete none. Records that changed
//!    nothing (rollbacks, and commits that only locked the key) are skipped.
//! 3. [`ForwardScan`] and [`ReverseScan`] do this key by key, with one cursor over locks and one over records. They
//!    step over a few versions and seek past many. Only records that changed nothing are skipped one by one.
//!
//! # Writing
//!
//! Of two transactions that overlap in time, at most one may write a key. With the data above:
//!
//! | prewrite  | result   | why                                                         |
//! | --------- | -------- | ----------------------------------------------------------- |
//! | T27 on a  | conflict | T27 saw a1, and would overwrite a2 without having seen it   |
//! | T27 on b  | succeeds | the newest record, at 20, is one that T27 has seen          |
//! | T45 on c  | locked   | T40 must end first; if it commits above 45, T45 conflicts   |
//!
//! To avoid such late conflicts, a transaction may take a *pessimistic lock* before it prewrites. That lock has no
//! value and blocks only writers. A lock may also have a `min_commit_ts`. Unless T40 uses async commit, the reader at
//! 45 then need not wait: it raises that timestamp above 45 at the primary key, and reads c1.
//!
//! [`Changes`] collects a command's changes to the three families in one atomic batch. It is the only place where
//! records, locks and values become engine operations.
//!
//! # Invariants
//!
//! Reads rely on these. Most are enforced by the commands that write, in [`crate::txn`].
//!
//! 1. A key has at most one lock, although transactions that do not write the key may hold it together ([`shared`]).
//!    `Prewrite::check` and `PessimisticLock::decide` never overwrite another transaction's lock, and
//!    `TxnStore::decide` runs only one command per key at a time.
//! 2. A commit timestamp is above the start timestamp, and not below the lock's `min_commit_ts`. This is why a read may
//!    ignore a later lock. `Finalizer::commit_lock` checks it; for a one-phase commit, `Prewrite::publish` chooses such
//!    a timestamp.
//! 3. A transaction either commits a key or rolls it back, never both. `Finalizer::commit` fails if it finds neither
//!    the lock nor a commit record, `Finalizer::roll_back_missing` leaves a commit alone, and `Prewrite::check_newest`
//!    rejects a prewrite that finds its own rollback.
//! 4. No update is lost: a transaction cannot write over a version newer than the one it has seen.
//!    `Prewrite::check_newest` and `PessimisticLock::lock_first_time` report the conflict.
//! 5. A snapshot read is repeatable: after a key was read at `ts`, no unseen change commits at or below `ts`. For
//!    existing locks, [`ReadRules::check_lock`] blocks the read. A transaction that locks later gets a higher commit
//!    timestamp, from the scheduler or from `Concurrency::publish`.
//! 6. A commit and a rollback never overwrite each other. A commit timestamp chosen by a store can equal another
//!    transaction's start timestamp, so both can need the same slot. `Finalizer::put_commit` and
//!    `Finalizer::put_rollback` then keep the commit, flagged with [`Write::overlapped_rollback`].
//! 7. A long value is in `default` exactly as long as a lock or record refers to it. [`Changes::place_value`] adds it,
//!    and [`Changes::delete_value_of`] or `CollectGarbage::collect` removes it, in the same batch as the reference.
//! 8. Garbage collection never changes the result of a read. `CollectGarbage::collect` keeps every value that is
//!    visible at or above the *safe point*, and `SafePoints::admits_read` rejects reads below it.
//!
//! What it does not do: it makes no decisions about transactions, takes no latches, and knows a region only as the key
//! range it is given.

pub mod changes;
pub mod cursor;
pub mod key;
pub mod lock;
pub mod reader;
pub mod record;
pub mod rules;
pub mod scan;
pub mod shared;
pub mod write;

pub use changes::Changes;
pub use cursor::Statistics;
pub use key::Key;
pub use lock::{Lock, LockKind};
pub use reader::{Reader, TxnRecord, Version};
pub use rules::{Isolation, LockCheck, ReadRules};
pub use scan::{ForwardScan, Found, ReverseScan};
pub use write::{Write, WriteKind, WriteRef};

/// The longest value that is stored inline in its lock and record. Longer ones would slow down scans over records, and
/// this length fits in a byte.
pub const SHORT_VALUE_BYTES_MAX: usize = 255;

#[cfg(test)]
pub(crate) mod tests;
