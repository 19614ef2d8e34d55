//! The scheduler's state, as plain data structures. None of them reads a clock or a disk, or schedules anything.
//!
//! | module | purpose |
//! | --- | --- |
//! | `moment`, `host` | one reading of the clock, passed in with every event; the name of a machine |
//! | `links` | the health of the network between nodes |
//! | `stores`, `region_tree` | stores and regions, as their heartbeats report them |
//! | `ids`, `keyspace`, `member_list` | the id allocator, the keyspaces, and the schedulers of the group |
//! | `records` | the scheduler's own small records, such as alarms, quotas and online settings |
//! | `backup`, `history` | the records of backups, restores and standbys; the timelines of the cluster |
//! | `activity`, `events` | the requests of the last day, and the event log; both only for display |

pub mod activity;
pub mod backup;
pub mod events;
pub mod history;
pub mod host;
pub(crate) mod ids;
pub mod keyspace;
pub mod links;
pub mod member_list;
pub mod moment;
pub mod records;
pub mod region_tree;
pub mod stores;
