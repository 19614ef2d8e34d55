//! The state that the actors of a store share. Everything else has one owner, and changes only through messages.
//!
//! | module | purpose |
//! | --- | --- |
//! | `store_context` | handles to all shared state in one struct, of which each actor has a copy |
//! | `meta` | the regions of the store and their ranges |
//! | `liveness` | the heartbeats between stores, on which leases and failure detection rely |
//! | `store_check` | whether this store and its peers can serve a new caller |
//! | `local_reader` | reads under a lease, on the caller's thread |
//! | `published` | the replicas of [reserved ranges](crate::region::policy), and their observer |
//! | `replica_table`, `lock_table` | the terms, indexes and locks of replicas, for resolved timestamps and watches |
//! | `changes` | recently written keys, for incremental backups |
//! | `disk_health` | whether the disk still makes progress |
//! | `disk_space` | which stores have full disks, and which writes are still admitted |
//! | `lag`, `latencies` | replicas that lag, and the duration of writes |

pub mod changes;
pub(crate) mod disk_health;
pub mod disk_space;
pub(crate) mod lag;
pub mod latencies;
pub mod liveness;
pub mod local_reader;
pub mod lock_table;
pub(crate) mod meta;
pub mod published;
pub mod replica_table;
pub mod store_check;
pub mod store_context;
