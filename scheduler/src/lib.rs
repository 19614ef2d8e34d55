//! The scheduler, known in TiKV as the placement driver (PD), is the only component that sees the whole cluster. It
//! assigns ids to stores, regions and peers, hands out timestamps, and maps keys to regions.
//!
//! Layer map, from the bottom. All but the last two are pure: no clock, no task, no socket.
//!
//! | module | purpose | may depend on |
//! | --- | --- | --- |
//! | [`error`] | the one error enum, and its form on the wire | nothing |
//! | [`moment`] | one reading of the clock, handed in with every event | nothing |
//! | [`ids`], [`gc`], [`keyspace`], [`stores`], [`region_tree`] | one part of the state each | leaves above |
//! | [`settings`], [`config`] | runtime settings; the configuration file | `error`, `stores`, `gc` |
//! | [`names`] | settings that have two names, one in the file and one in `/config` | `settings`, `config` |
//! | [`location`] | store topology, from labels | `stores`, `settings` |
//! | [`rules`] | placement rules, and which replica serves which | `location`, `stores`, `settings` |
//! | [`etcd_keys`] | the few keys that clients keep in etcd | `error`, `persist` |
//! | [`operator`] | multi-step changes to a region | `region_tree` |
//! | [`waiting`] | throttled repairs, most urgent first | nothing |
//! | [`cluster_view`], [`filter`] | read-only view for decisions; store eligibility | all above |
//! | [`checkers`] | find and repair the faults of one region | all above |
//! | [`balance`] | evens out healthy regions across stores | all above |
//! | [`activity`] | the requests of the last hour, for display | `moment` |
//! | [`tso`] | timestamps | `moment` |
//! | [`persist`] | durable state and its key layout | `error`, `settings`, `balance`, `gc`, `rules` |
//! | [`cluster`] | owner of all state but timestamps: events in, answers out | all above |
//! | [`members`] | several schedulers as one raft group | `persist` |
//! | [`api`] | the JSON interface over HTTP | `cluster`, `server` |
//! | [`server`] | gRPC and HTTP on one port; persists the cluster's decisions | everything |
//!
//! **Invariant.** A response is sent only once its changes are on disk. Heartbeat data is the exception, because later
//! heartbeats repeat it. Checked by `nothing_is_told_or_seen_before_a_loss_of_power_would_leave_it`.

pub mod api;
pub mod cluster;
pub mod config;
pub mod error;
pub mod gc;
pub mod health;
pub mod leader_state;
pub mod members;
pub mod persist;
pub mod planted;
pub mod recovery;
pub mod schedule;
pub mod server;
pub mod state;
pub mod tso;

pub use error::{Error, Result};
