//! etcd's data model on Skerry's regions. A *tenant* appears to its clients as one etcd cluster.
//!
//! 1. Each tenant is one region that never splits. Its keys, their history and its leases are `rows` there.
//! 2. A `sequencer` at the region's leader evaluates writes in order, with one batch in flight. So revisions are
//!    dense, as in etcd, and replicas apply plain puts and deletes.
//! 3. Any replica serves reads and watches, from a view. No index lives in memory.
//! 4. [`Etcd`] decides where a request runs, and retries the attempts that certainly had no effect.
//!
//! Layers, lowest first. A module uses only the modules of earlier rows.
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `planted` | etcd's errors; bugs that a test plants |
//! | `range_set` | a set of key ranges |
//! | `policy` | users and roles in memory |
//! | `host` | the replicas, the other stores, time and tasks |
//! | `rows` | the layout of a tenant's data |
//! | `value_cache`, `read_index` | a cache of values; reads that share a view |
//! | `reader` | keys at a revision, and events |
//! | `changes` | the log, for a continuous backup |
//! | `validate`, `lease`, `lease_quota` | checks that need no data; the deadlines of leases; how many may be granted |
//! | `auth` | users, roles, tokens and permission checks |
//! | `snapshot` | writes and reads etcd's snapshot files |
//! | `scan` | a scan of keys that can pause |
//! | `compare`, `listing` | the compares of a transaction; the pairs that an operation returns |
//! | `large_response` | encodes a large response in chunks |
//! | `txn`, `writer` | from a request to its response and steps; from steps to rows |
//! | `reads`, `compaction` | requests that change nothing; removes old versions |
//! | `batch` | computes one raft entry |
//! | `sequencer` | orders the writes of a tenant |
//! | `store` | routes requests |
//! | `watch` | streams of events |
//! | `concurrency` | locks and elections |
//!
//! This crate has no runtime, no clock and no socket. A [`Host`] provides them, so the simulator runs all
//! of this. It does not hash passwords, and does not know which tenant a caller belongs to.

pub mod auth;
mod batch;
mod changes;
mod compaction;
mod compare;
pub mod concurrency;
mod error;
pub mod host;
pub mod large_response;
mod lease;
mod lease_quota;
mod listing;
pub mod planted;
pub mod policy;
mod range_set;
mod read_index;
pub mod reader;
mod reads;
pub mod rows;
mod scan;
mod sequencer;
pub mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod txn;
mod validate;
mod value_cache;
pub mod watch;
mod writer;

pub use skerry_proto::etcd::TenantId;
pub use skerry_proto::etcdpb::Credentials;
pub use skerry_proto::etcdpb::command::Request;
pub use skerry_proto::etcdpb::reply::Response;

pub use self::error::{Error, Result};
pub use self::host::Host;
pub use self::reads::{VERSION, is_write};
pub use self::store::Etcd;
pub use self::validate::{check_import, check_load};
