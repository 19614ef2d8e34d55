//! Stores, regions, and the decisions that place replicas.

pub(crate) mod control;
pub(crate) mod explain;
mod failover;
mod links;
pub(super) mod patrol;
mod rules;
pub(crate) mod scatter;
pub(super) mod steps;
pub(crate) mod store_lifecycle;
pub(crate) mod summaries;
