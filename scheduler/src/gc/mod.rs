//! Garbage collection: the safe points, the barriers that hold them back, and the stores' progress.
//! The cluster owns this state and drives it ([`crate::cluster::gc`]).
//!
//! * [`safe_points`]: the two safe points and their barriers. Persisted, since clients rely on them.
//! * [`round`]: the stores' progress through a round. In memory: a restart repeats the round.
//! * [`range_set`]: the union of the key ranges that stores report.
//!
//! # How old versions are collected
//!
//! ```text
//! time ──►   ...          gc safe point      txn safe point            now
//!            collected ───────┤                    │◄── life time ───────┤
//!                             └── locks are being resolved ──┘
//! ```
//!
//! 1. The *txn safe point* rises to `now - life time`, or as far as barriers let it, and is made durable. From now on
//!    no transaction may read below it, and none that began at or below it may lock.
//! 2. *Announce*: stores learn the new safe point, wait for the requests they admitted earlier to finish, and
//!    acknowledge. A store that is out of contact for longer than its lease stops serving transactions until it
//!    reconnects, so the round waits no longer than that.
//! 3. *Resolve*: leaders resolve the locks of those transactions, and report the ranges that are free of them. No such
//!    lock can be created any more, so once the ranges cover all keys none is left, despite any splits and leader
//!    changes.
//! 4. *Collect*: the *gc safe point* rises to the same timestamp, and leaders drop the versions that are invisible at
//!    or above it.
//!
//! Clients may drive collection by raising the safe points themselves. Announce and resolve still run before anything
//! is dropped.
//!
//! # Keyspaces
//!
//! Each keyspace has its own safe points and barriers ([`SafePoints::for_scope`]); stores know only the cluster's.
//! Raising one keyspace's safe points moves no others. The cluster's safe points never pass a keyspace's barrier or the
//! target of a client that drives a keyspace, and they follow once those of all keyspaces have risen. So the keyspace
//! that retains the most decides when disk space is reclaimed.
//!
//! **Invariants.**
//!
//! 1. The cluster's safe points never decrease. Asserted in `install_gc`.
//! 2. The safe points of a keyspace never decrease. Asserted in `install_keyspace`.
//! 3. A round collects nothing above the lowest barrier at its start.
//!    Checked by `a_barrier_holds_the_safe_point_back_until_it_expires`.

pub(crate) mod range_set;
pub(crate) mod round;
pub(crate) mod safe_points;

use std::time::Duration;

pub use round::{GcPhase, Round};
pub use safe_points::{Barrier, BarrierName, GcScope, KeyspaceSafePoints, SafePoints};

/// When automatic garbage collection runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GcSchedule {
    /// Versions younger than this are kept. Zero disables automatic collection.
    pub life_time: Duration,
    /// Time between rounds.
    pub interval: Duration,
}
