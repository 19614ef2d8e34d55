//! The commands of transactions, one file each. [`crate::txn`] says how they run.
//!
//! | file | commands | purpose |
//! | --- | --- | --- |
//! | [`get`], [`scan`] | Get, BatchGet, Scan | read values at a timestamp |
//! | [`prewrite`] | Prewrite, including async and one-phase commit | lock keys, or commit at once |
//! | [`pipelined`] | Flush, BufferBatchGet | prewrite incrementally, and read those writes back |
//! | [`commit`], [`rollback`] | Commit; BatchRollback, Cleanup | finish a transaction |
//! | [`check_txn_status`], [`check_secondary_locks`] | CheckTxnStatus, CheckSecondaryLocks | find or force an outcome |
//! | [`resolve_lock`] | ResolveLock, by keys or for a region | commit or roll back leftover locks |
//! | [`heartbeat`] | TxnHeartBeat | extend a lock's TTL |
//! | [`pessimistic_lock`], [`pessimistic_rollback`] | PessimisticLock, PessimisticRollback | reserve and release keys |
//! | [`scan_lock`], [`mvcc_info`] | ScanLock, MvccGetByKey, MvccGetByStartTs | inspect locks and versions |
//! | [`read_index`] | ReadIndex | find the index that a replica must apply before reading |
//! | [`export`] | Export | read values or versions for a backup |
//! | [`delete_range`], [`gc`] | DeleteRange, UnsafeDestroyRange, GC | remove data |

pub mod check_secondary_locks;
pub mod check_txn_status;
pub mod commit;
pub mod delete_range;
pub mod export;
pub(crate) mod gc;
pub mod get;
pub mod heartbeat;
pub(crate) mod mvcc_info;
pub mod pessimistic_lock;
pub mod pessimistic_rollback;
pub mod pipelined;
pub mod prewrite;
pub mod read_index;
pub mod resolve_lock;
pub mod rollback;
pub mod scan;
pub mod scan_lock;
