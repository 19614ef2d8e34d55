//! Backpressure: limits the bytes that a raft worker has in flight to the log writer, to the apply workers, and from
//! the log to lagging followers.
//!
//! Each task with entries carries a [`Credit`], which releases its bytes on drop and so cannot leak. While the log or
//! apply limit is reached, the worker takes no entries from raft ([`Credits::has_capacity`]); its replicas wait for a
//! result or the next tick. So a slow disk ties up no more memory than the limits plus one Ready. Raft bounds its own
//! backlog, since those entries are not reported as durable. While the catch-up limit is reached, nothing more is read
//! from the log for followers ([`Credits::may_catch_up`]), however many are lagging.
//!
//! Released credit also shows that the disk is making progress: see [`crate::shared::disk_health`].
//!
//! Backpressure never delays results or messages between actors, so it cannot deadlock them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use skerry_base::config::ByteSize;

use crate::config::RaftConfig;

/// A fixed cost per task, which bounds the number of tasks too.
const TASK_BYTES: usize = 256;
/// The cost of an entry in addition to its data.
const ENTRY_BYTES: usize = 64;

/// One raft worker's limits and their current usage.
#[derive(Debug)]
pub struct Credits {
    log: Arc<Account>,
    apply: Arc<Account>,
    catch_up: Arc<Account>,
}

/// The progress of the log writer, or of the apply workers, on one raft worker's tasks.
pub(crate) struct StageProgress {
    pub(crate) has_work: bool,
    /// The number of tasks completed so far.
    pub(crate) completed: u64,
}

/// One limit and its usage.
#[derive(Debug, Default)]
struct Account {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// How many credits have been released.
    released: AtomicU64,
}

impl Account {
    fn new(size_max: ByteSize) -> Arc<Account> {
        Arc::new(Account { bytes_max: size_max.as_usize(), ..Account::default() })
    }

    fn has_capacity(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) < self.bytes_max
    }
}

/// The bytes charged for one task, released on drop. The default is zero, for tasks without entries.
#[derive(Debug, Default)]
pub struct Credit {
    bytes: usize,
    account: Option<Arc<Account>>,
}

impl Credits {
    pub fn new(config: &RaftConfig) -> Credits {
        Credits {
            log: Account::new(config.log_waiting_size_max),
            apply: Account::new(config.apply_waiting_size_max),
            catch_up: Account::new(config.catch_up_size_max),
        }
    }

    /// Whether a Ready with entries may be taken from raft. That Ready may overshoot the limits.
    pub fn has_capacity(&self) -> bool {
        self.log.has_capacity() && self.apply.has_capacity()
    }

    /// Whether more may be read from the log for followers. That read may overshoot the limit.
    pub fn may_catch_up(&self) -> bool {
        self.catch_up.has_capacity()
    }

    /// Charges for a log task.
    pub fn for_log(&self, entries: &[raft::eraftpb::Entry]) -> Credit {
        Credit::take(&self.log, entries)
    }

    /// Charges for an apply task.
    pub fn for_apply(&self, entries: &[raft::eraftpb::Entry]) -> Credit {
        Credit::take(&self.apply, entries)
    }

    /// Charges for entries read from the log for a follower.
    pub fn for_catch_up(&self, entries: &[raft::eraftpb::Entry]) -> Credit {
        Credit::take(&self.catch_up, entries)
    }

    /// Returns, for the log writer and for the apply workers, whether they have work and how many tasks they completed.
    pub(crate) fn progress(&self) -> [StageProgress; 2] {
        [&self.log, &self.apply].map(|account| {
            let has_work = account.bytes.load(Ordering::Relaxed) > 0;
            StageProgress { has_work, completed: account.released.load(Ordering::Relaxed) }
        })
    }
}

impl Credit {
    /// Charges `account` for a task. Tasks without entries are free: they are few, and most turn out to be empty.
    fn take(account: &Arc<Account>, entries: &[raft::eraftpb::Entry]) -> Credit {
        if entries.is_empty() {
            return Credit::default();
        }

        let entry_bytes: usize = entries.iter().map(|entry| ENTRY_BYTES + entry.data.len()).sum();
        let bytes = TASK_BYTES + entry_bytes;
        account.bytes.fetch_add(bytes, Ordering::Relaxed);
        Credit { bytes, account: Some(account.clone()) }
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            account.released.fetch_add(1, Ordering::Relaxed);
            account.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    #[test]
    fn either_limit_ends_the_credit_until_a_task_is_done_or_dropped() {
        let config = RaftConfig {
            log_waiting_size_max: ByteSize(1_000),
            apply_waiting_size_max: ByteSize(1_000),
            ..RaftConfig::default()
        };
        let credits = Credits::new(&config);
        let entry = Entry { data: vec![0; 700].into(), ..Entry::default() };

        let small = credits.for_log(&[Entry::default()]);
        let large = credits.for_apply(std::slice::from_ref(&entry));
        assert!(!credits.has_capacity(), "an entry of 700 bytes and what it costs to handle it");

        drop(large);
        assert!(credits.has_capacity());

        let large = credits.for_log(&[entry]);
        drop(small);
        assert!(!credits.has_capacity());

        drop(large);
        assert!(credits.has_capacity());
    }
}
