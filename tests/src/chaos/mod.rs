//! A cluster of real processes, and clients that record their results, for tests that kill processes.
//!
//! * [`Cluster`]: a scheduler and some stores, each a process with a directory and ports of its own, which can
//!   be killed, frozen and started again;
//! * [`Load`]: clients that get, put and compare-and-set a few keys, with a history for the linearizability checker;
//! * [`Ledger`]: one client's acknowledged writes, to be read back through any store;
//! * [`Writers`]: clients that write all over the key range for minutes, with standard retries ([`PatientClient`]);
//! * [`SettledClient`]: a client that keeps working without the scheduler;
//! * [`Steady`]: such a client that writes continuously, to measure outages;
//! * [`WatchedBank`]: transfers between accounts, and a mirror of them that is made from a watch;
//! * [`Placement`]: where replicas are, according to the scheduler.
//!
//! What it does not do: it injects no faults. The test decides which process dies and when.

mod client;
mod cluster;
mod ledger;
mod load;
mod patient;
mod placed;
mod settled;
mod steady;
mod watched_bank;
mod writers;

pub use client::RoutingClient;
pub use cluster::Cluster;
pub use ledger::Ledger;
pub use load::{Load, Report};
pub use patient::PatientClient;
pub use placed::{Placed, Placement, cut, get};
pub use settled::SettledClient;
pub use steady::Steady;
pub use watched_bank::{Mirror, WatchedBank};
pub use writers::{Outcome, WriteLoad, Writers, value_of};
