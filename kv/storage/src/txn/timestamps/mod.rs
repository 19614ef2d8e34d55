//! Decides at which timestamps a store may read, lock and commit.
//!
//! A read at a timestamp must return the same result whenever it is repeated. But timestamps come from clients, old
//! versions are removed, and some commits choose their timestamp on the store. Four guards cover these cases:
//!
//! 1. [`horizon`] is the upper limit. It rejects a timestamp that the scheduler cannot have issued yet, which would
//!    push later commits into the future.
//! 2. [`safe_points`] is the lower limit. It rejects a transaction so old that its versions may have been removed.
//! 3. [`concurrency`] keeps the highest timestamp read on this store, `max_ts`. Async and one-phase commits choose
//!    their timestamp above it.
//! 4. [`max_ts_sync`] tracks whether `max_ts` also covers the reads that a region's earlier leaders served.
//!
//! The [executor](super::executor) applies them, in the order given in [`crate::txn`].
//!
//! **Invariant.** A read either fails, or sees every commit at or below its timestamp. Checked by
//! `a_commit_during_the_creation_of_a_view_gets_a_timestamp_above_the_reader` and
//! `a_read_is_admitted_only_if_gc_cannot_have_removed_its_versions`.
//!
//! A store issues no timestamps and chooses no safe point. Both come from the scheduler.

pub mod concurrency;
pub mod horizon;
pub(crate) mod max_ts_sync;
pub mod safe_points;
