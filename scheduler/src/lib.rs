//! The scheduler, which others call the placement driver: it alone sees the whole cluster. It numbers
//! stores, regions and peers, gives out timestamps, and answers where a key lives.
//!
//! Layer map, from the bottom. All but the last two are pure: no clock, no task, no socket.
//!
//! | module | what it is | may name |
//! | --- | --- | --- |
//! | [`error`] | the one error enum, and its form on the wire | nothing |
//! | [`moment`] | one reading of the clock, handed in with every event | nothing |
//! | [`ids`], [`gc`], [`keyspace`], [`stores`], [`region_tree`] | one part of the state each | leaves above |
//! | [`settings`], [`config`] | what an operator may change, what a user may set | `error`, `stores`, `gc` |
//! | [`names`] | settings that have two names, one in the file and one in `/config` | `settings`, `config` |
//! | [`location`] | where stores stand, by their labels | `stores`, `settings` |
//! | [`rules`] | placement rules, and which replica serves which | `location`, `stores`, `settings` |
//! | [`etcd_keys`] | the few keys that clients keep at etcd | `error`, `persist` |
//! | [`operator`] | what is being done about a region, step by step | `region_tree` |
//! | [`waiting`] | repairs that wait for their turn, in the order of need | nothing |
//! | [`picture`], [`filter`] | what decisions see; which stores may take what, and why not | all above |
//! | [`checkers`] | what is wrong with one region, and what to do about it | all above |
//! | [`balance`] | what could be better although nothing is wrong | all above |
//! | [`tso`] | timestamps | `moment` |
//! | [`persist`] | what survives a restart: the table of keys | `error`, `settings`, `balance`, `gc`, `rules` |
//! | [`cluster`] | owner of all state but timestamps: events in, answers out | all above |
//! | [`api`] | the JSON interface over HTTP | `cluster`, `server` |
//! | [`server`] | gRPC and HTTP on one port; makes durable what the cluster decides | everything |
//!
//! **Invariant.** What a client has been told survives: an answer leaves only when the change behind it
//! is on disk. What heartbeats report is the exception, because they repeat it.

pub mod api;
pub mod balance;
pub mod checkers;
pub mod cluster;
pub mod config;
pub mod durations;
pub mod error;
pub mod etcd_keys;
pub mod filter;
pub mod gc;
mod hex;
pub mod ids;
pub mod keyspace;
pub mod location;
pub mod moment;
pub mod names;
pub mod operator;
pub mod persist;
pub mod picture;
pub mod planted;
pub mod recover;
pub mod region_tree;
pub mod rules;
pub mod schedule;
pub mod server;
pub mod settings;
pub mod stores;
pub mod tso;
pub mod waiting;

pub use error::{Error, Result};
