//! The deadlines of a tenant's leases, in its leader's memory and on that store's monotonic clock.
//!
//! * A keep-alive of a *short* lease changes only this memory. So a new leader gives it its whole TTL, as etcd does.
//! * A *long* lease also has its deadline in its row, on the [tenant's clock](crate::rows::TenantState::clock_ms).
//!   Otherwise leaders that fail every hour would keep Kubernetes' one-hour leases alive forever.
//! * A leader that has transferred its leadership *hands over* the remaining times afterwards, and its successor
//!   shortens the leases again. So a transfer waits for nothing, and one that fails changes nothing.
//! * A lease that has expired is *suspended* first, so that it cannot be renewed, and is then revoked in the same term.
//!
//! **Invariant.** No lease ends early. A leader sees all keep-alives of its term. Keep-alives of earlier terms were
//! acknowledged after leadership was confirmed, and so were sent before the new leader began to count. A handover has
//! all keep-alives up to its term, because the sender renews nothing afterwards. It counts only in the very next term,
//! and only for leases that were not renewed in that term. Checked by `requests_match_the_golden_scripts`, and by the
//! simulator's model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::etcdpb::LeaseHandover;
use skerry_proto::types::Term;

use crate::error::{Error, Result, require};
use crate::host::Config;
use crate::planted::planted_bug;
use crate::rows::{LeaseRow, UserId};

/// The most that a lease adds to an encoded [`LeaseHandover`].
const HANDOVER_LEASE_BYTES: usize = 32;

#[derive(Clone, Copy)]
struct LeaseTimer {
    ttl_s: u64,
    deadline: MonotonicTime,
    /// Whether the deadline was computed from the lease's row, and so may be later than necessary.
    is_estimate: bool,
    reserved_for: Option<UserId>,
}

/// The deadlines of one tenant's leases, indexed by id and by time.
#[derive(Default)]
pub(crate) struct LeaseDeadlines {
    /// The term in which the deadlines were loaded. They are valid only in that term.
    term: Option<Term>,
    by_id: BTreeMap<i64, LeaseTimer>,
    /// The leases that are not suspended.
    by_time: BTreeSet<(MonotonicTime, i64)>,
    /// The number of leases from the tenant's [reserve](crate::lease_quota), by user.
    reserved: BTreeMap<UserId, usize>,
    /// The sum of `reserved`.
    reserved_count: usize,
}

impl LeaseDeadlines {
    /// Computes the deadlines for a new leader. `clock_ms` is the time `now` on the tenant's clock. Every lease that
    /// has not expired gets at least an election timeout, in which its holder can find the new leader.
    pub(crate) fn load(
        rows: &[LeaseRow],
        term: Term,
        clock_ms: u64,
        now: MonotonicTime,
        config: &Config,
    ) -> LeaseDeadlines {
        let mut deadlines = LeaseDeadlines { term: Some(term), ..LeaseDeadlines::default() };
        for row in rows {
            let remaining = match config.lease_checkpoint_interval.and(row.deadline_ms) {
                Some(deadline_ms) if deadline_ms <= clock_ms => Duration::ZERO,
                Some(deadline_ms) => {
                    Duration::from_millis(deadline_ms - clock_ms).max(config.election_timeout)
                }
                None => Duration::from_secs(row.ttl_s) + config.election_timeout,
            };
            deadlines.set(
                row.id,
                LeaseTimer {
                    ttl_s: row.ttl_s,
                    deadline: now + remaining,
                    is_estimate: true,
                    reserved_for: row.reserved_for,
                },
            );
        }
        deadlines
    }

    pub(crate) fn term(&self) -> Option<Term> {
        self.term
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the number of leases that are not from the reserve.
    pub(crate) fn shared_count(&self) -> usize {
        self.len() - self.reserved_count
    }

    /// Returns the number of leases from the reserve that `user` has, and that all others have.
    pub(crate) fn reserved_counts(&self, user: UserId) -> (usize, usize) {
        let own = self.reserved.get(&user).copied().unwrap_or(0);
        (own, self.reserved_count - own)
    }

    pub(crate) fn get(&self, id: i64) -> Option<MonotonicTime> {
        self.by_id.get(&id).map(|timer| timer.deadline)
    }

    pub(crate) fn earliest(&self) -> Option<MonotonicTime> {
        self.by_time.first().map(|(deadline, _)| *deadline)
    }

    pub(crate) fn renew(
        &mut self,
        id: i64,
        ttl_s: u64,
        reserved_for: Option<UserId>,
        now: MonotonicTime,
    ) {
        let deadline = now + Duration::from_secs(ttl_s);
        self.set(id, LeaseTimer { ttl_s, deadline, is_estimate: false, reserved_for });
    }

    /// Renews a lease after leadership in `term` was confirmed, and returns its TTL. Returns `None` if the sequencer
    /// must handle the keep-alive: the lease is long, suspended or unknown, or the deadlines are of another term.
    pub(crate) fn keep_alive(
        &mut self,
        id: i64,
        term: Term,
        now: MonotonicTime,
        config: &Config,
    ) -> Option<u64> {
        if self.term != Some(term) {
            return None;
        }
        let LeaseTimer { ttl_s, reserved_for, .. } = self.running_timer(id)?;

        // A long lease is renewed here too, or it could expire while its keep-alive waits for the sequencer.
        self.renew(id, ttl_s, reserved_for, now);
        planted_bug!(LongKeepAliveNotSaved, return Some(ttl_s));
        if config.is_long_lease(ttl_s) { None } else { Some(ttl_s) }
    }

    pub(crate) fn remove(&mut self, id: i64) {
        self.suspend(id);
        let Some(user) = self.by_id.remove(&id).and_then(|timer| timer.reserved_for) else {
            return;
        };

        self.reserved_count -= 1;
        let count = self.reserved.get_mut(&user).expect("the lease was counted");
        *count -= 1;
        if *count == 0 {
            self.reserved.remove(&user);
        }
    }

    /// Keeps a lease that is about to be revoked from expiring or being renewed.
    pub(crate) fn suspend(&mut self, id: i64) {
        if let Some(timer) = self.by_id.get(&id) {
            self.by_time.remove(&(timer.deadline, id));
        }
    }

    /// Suspends the lease with the earliest deadline and returns its id, if it has expired.
    pub(crate) fn suspend_expired(&mut self, now: MonotonicTime) -> Option<i64> {
        let (_, id) = *self.by_time.first().filter(|(deadline, _)| *deadline <= now)?;
        self.suspend(id);
        Some(id)
    }

    /// Ends all suspensions, after the batch that would have revoked those leases was refused.
    pub(crate) fn resume(&mut self) {
        if self.by_time.len() < self.by_id.len() {
            self.by_time = self.by_id.iter().map(|(id, timer)| (timer.deadline, *id)).collect();
        }
    }

    /// Returns the remaining times for the next leader, in messages that each fit into a request.
    pub(crate) fn into_handovers(self, now: MonotonicTime, config: &Config) -> Vec<LeaseHandover> {
        let Some(term) = self.term else { return Vec::new() };
        let remaining_ms = |(id, timer): (i64, LeaseTimer)| {
            (id, timer.deadline.saturating_sub(now).as_nanos().div_ceil(1_000_000) as u64)
        };
        let leases: Vec<_> = self.by_id.into_iter().map(remaining_ms).collect();

        let parts = leases.chunks((config.request_bytes_max / HANDOVER_LEASE_BYTES).max(1));
        parts
            .map(|part| LeaseHandover {
                term: term.get(),
                remaining_ms: part.iter().copied().collect(),
            })
            .collect()
    }

    /// Shortens leases to the times that the previous leader has handed over. Fails if it is too early for that.
    pub(crate) fn take_over(&mut self, handover: &LeaseHandover, now: MonotonicTime) -> Result<()> {
        let next_term = Some(Term::new(handover.term.saturating_add(1)));
        require(self.term >= next_term, Error::REFUSED)?;

        // A leader in between may have renewed any lease.
        if self.term != next_term {
            return Ok(());
        }
        for (&id, &remaining_ms) in &handover.remaining_ms {
            if let Some(timer) = self.running_timer(id).filter(|timer| timer.is_estimate) {
                let deadline = timer.deadline.min(now + Duration::from_millis(remaining_ms));
                self.set(id, LeaseTimer { deadline, is_estimate: false, ..timer });
            }
        }
        Ok(())
    }

    /// Returns the timer of a lease that is not suspended.
    fn running_timer(&self, id: i64) -> Option<LeaseTimer> {
        self.by_id.get(&id).copied().filter(|timer| self.by_time.contains(&(timer.deadline, id)))
    }

    fn set(&mut self, id: i64, timer: LeaseTimer) {
        self.remove(id);
        self.by_id.insert(id, timer);
        self.by_time.insert((timer.deadline, id));
        if let Some(user) = timer.reserved_for {
            *self.reserved.entry(user).or_default() += 1;
            self.reserved_count += 1;
        }
    }
}
