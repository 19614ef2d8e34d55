//! Garbage collection on a store: removes old transactional versions once they can no longer be read.
//!
//! The scheduler chooses the safe point and starts each round (see `scheduler/src/gc/mod.rs`). A store then
//!
//! 1. *enforces* the safe point ([`crate::txn::SafePoints`]): it rejects reads below it, and new locks of transactions
//!    that started at or below it. It reports this to the scheduler once the locking commands in flight have finished;
//! 2. *resolves* ([`resolve`]) the remaining locks of such transactions in the regions it leads, by checking each
//!    transaction's status at its primary key;
//! 3. *collects* ([`collect`]), key by key and through raft, the versions that no read at or above the safe point can
//!    see ([`crate::txn::commands::gc`]).
//!
//! [`worker`] tracks the progress, driven by a task in `skerry_server::tasks::gc`. Transactions, views and latches
//! belong to [`crate::txn::executor`], which checks reads and locking commands against the safe point.
//!
//! **Invariant.** A store never collects above the safe point that it already enforces. Asserted in `collect_region`.

pub(crate) mod collect;
pub(crate) mod resolve;
pub mod worker;

use skerry_base::config::TimeUnit::Milliseconds;
use skerry_base::config::{ByteSize, SectionValidator};

skerry_base::section! {
    /// A store's part in collecting old versions of transactional data. The scheduler decides when to collect and what
    /// to keep: see `gc-life-time` and `gc-interval` below.
    pub struct GcConfig in "gc" {
        /// How often the store asks the scheduler for GC work.
        advanced poll_interval_ms as "poll-interval": u64 = 10_000,
        /// Bytes that GC may read and write per second. `"0B"` is no limit.
        stable io_bytes_per_second: ByteSize = ByteSize::mib(16),
    }
}

impl GcConfig {
    /// Returns one sentence for each invalid value.
    pub fn problems(&self) -> Vec<String> {
        // A store trusts a safe point for five minutes, which must span many polls.
        let mut validator = SectionValidator::new(Self::SECTION);
        validator.duration_within(
            "poll-interval",
            self.poll_interval_ms,
            50..=15_000,
            Milliseconds,
        );
        validator.problems
    }
}
