//! Garbage collection barriers, which let a transaction outlive the normal lifetime of old versions.

use std::time::Duration;

use skerry_client_core::blocking::block_on;

use super::{Db, Error, Result, Transaction};

/// The longest TTL. A barrier survives a crash of its process, and then only expiry removes it.
const TTL_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Holds garbage collection back until it is dropped or expires. See [`Db::keep`].
#[must_use = "dropping the barrier allows old versions to be collected"]
pub struct Barrier<'db> {
    db: &'db Db,
    /// The unique name under which the scheduler stores the barrier.
    name: String,
}

impl Db {
    /// Keeps `txn` usable for `time` from now, regardless of the lifetime of old versions: no version it can see is
    /// collected. Returns [`Error::TooOld`] if the safe point has already reached its start.
    pub fn keep(&self, txn: &Transaction, time: Duration) -> Result<Barrier<'_>> {
        if time > TTL_MAX {
            return Err(Error::Invalid("a transaction can be kept for a week at most".into()));
        }

        let barrier = Barrier { db: self, name: format!("library-{}", self.timestamp()?) };
        // The barrier goes just below the start timestamp: a transaction that began at the safe point may read, but not
        // commit.
        let ts = txn.start_ts().previous().get();
        let seconds =
            i64::try_from(time.as_millis().div_ceil(1_000)).expect("the TTL is at most a week");

        let safe_point = barrier.set(ts, seconds)?;
        if safe_point > ts {
            let reason = format!(
                "the transaction cannot be kept: the safe point {safe_point} has reached its start"
            );
            return Err(Error::TooOld(reason.into()));
        }
        Ok(barrier)
    }
}

impl Barrier<'_> {
    /// Sets the barrier at `ts` for `seconds`; 0 removes it. Returns the lowest timestamp that is kept.
    fn set(&self, ts: u64, seconds: i64) -> Result<u64> {
        Ok(block_on(self.db.scheduler.set_barrier(&self.name, ts, seconds))?)
    }
}

impl Drop for Barrier<'_> {
    fn drop(&mut self) {
        // A TTL of 0 removes the barrier. If this fails, the barrier expires later.
        let _ = self.set(0, 0);
    }
}
