//! The background tasks of a store. Each gives a timer and the network to logic that needs neither.
//!
//! | module | purpose |
//! | --- | --- |
//! | `gc` | runs garbage collection |
//! | `resolved` | advances resolved timestamps |
//! | `deadlocks` | reports lock waits to the cluster's deadlock detector |
//! | `scrub` | reads all data once in a while, and compares it with the other replicas |

pub(crate) mod deadlocks;
pub(crate) mod gc;
pub(crate) mod resolved;
pub mod scrub;
