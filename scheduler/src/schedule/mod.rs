//! Decides where replicas and leaders go. Checkers and balancers read a view of the cluster, and return operators.
//!
//! | module | purpose |
//! | --- | --- |
//! | `location`, `rules` | the topology of stores, and the placement rules |
//! | `operator` | a change to one region, in steps, and the limits on how many run |
//! | `repair_queue` | throttled repairs, most urgent first |
//! | `budget` | bounds the work of a tick |
//! | `cluster_view`, `filter` | what a decision may look at, and which stores it may choose |
//! | `spread` | keeps the voters of a region apart while they move |
//! | `checkers` | find and repair the faults of one region |
//! | `balance` | spreads healthy regions evenly |

pub mod balance;
pub(crate) mod budget;
pub(crate) mod checkers;
pub(crate) mod cluster_view;
pub(crate) mod filter;
pub(crate) mod location;
pub mod operator;
pub(crate) mod repair_queue;
pub(crate) mod rules;
pub(crate) mod spread;

pub use self::rules::{ConstraintOp, LabelConstraint, Role, Rule, RuleEdit};
