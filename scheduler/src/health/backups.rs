//! The schedule of backups and the outcome of the last one, as two etcd keys. The program makes the backups
//! (`kv/cli/src/backup/schedule.rs`); this file says when one is due, and when they are in trouble.
//!
//! All times are the cluster's, in Unix milliseconds. One in the future was written under a wrong clock.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skerry_base::time::CLOCK_TOLERANCE_MS;

use crate::cluster::Cluster;
use crate::cluster::explain::short;
use crate::health::Level;

pub const SCHEDULE_KEY: &str = "/skerry/backup/schedule";
pub const STATUS_KEY: &str = "/skerry/backup/status";

/// Begins the name of a schedule's GC barrier.
pub(crate) const BARRIER_PREFIX: &str = "scheduled-backup";

/// The longest wait after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A backup that has not ended this long after it was due may hang, or be unable to record its failure.
const LATE_AFTER: Duration = Duration::from_secs(3_600);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub url: String,
    /// The file with the key, on every scheduler's machine.
    pub key_file: Option<PathBuf>,
    pub interval_seconds: u64,
    /// `None` keeps all backups.
    pub keep_seconds: Option<u64>,
    pub bytes_per_second: u64,
    pub set_ms: u64,
    /// Whether all changes between the backups are copied too.
    #[serde(default)]
    pub has_log: bool,
}

/// The last attempt at a scheduled backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub url: String,
    /// That of its schedule. An older release records none.
    pub set_ms: Option<u64>,
    pub began_ms: u64,
    pub ended_ms: u64,
    pub error: Option<String>,
    /// The number and timestamp of the last backup that was completed, and when it began.
    pub last_backup: Option<(u64, u64)>,
    pub last_backup_ms: Option<u64>,
    /// When a backup last found earlier ones corrupted or gone.
    pub repaired_ms: Option<u64>,
}

impl Cluster {
    /// Returns the schedule, with its status once there has been an attempt.
    pub fn backup_schedule(&self) -> Option<(Schedule, Option<Status>)> {
        Schedule::parse(self.etcd_value(SCHEDULE_KEY), self.etcd_value(STATUS_KEY))
    }
}

impl Status {
    /// The age of the last backup that was completed.
    pub fn age(&self, now_ms: u64) -> Option<Duration> {
        Some(since(self.last_backup_ms?, now_ms))
    }
}

impl Schedule {
    /// Parses the values of the two keys. A status about another place is left out.
    pub fn parse(
        schedule: Option<Bytes>,
        status: Option<Bytes>,
    ) -> Option<(Schedule, Option<Status>)> {
        let schedule: Schedule = serde_json::from_slice(&schedule?).ok()?;
        let status = status.and_then(|it| serde_json::from_slice::<Status>(&it).ok());
        let status = status.filter(|status| status.url == schedule.url);
        Some((schedule, status))
    }

    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_seconds)
    }

    pub fn retry_interval(&self) -> Duration {
        self.interval().min(RETRY_INTERVAL)
    }

    /// Returns when the next backup should begin.
    pub fn due_ms(&self, status: Option<&Status>, now_ms: u64) -> u64 {
        // A schedule that was set again may have another key, so it is tried at once.
        let status = status.filter(|it| it.set_ms.is_none_or(|set_ms| set_ms == self.set_ms));
        let Some(status) =
            status.filter(|it| it.began_ms.max(it.ended_ms) <= now_ms + CLOCK_TOLERANCE_MS)
        else {
            return 0;
        };
        let (from_ms, pause) = match status.error {
            None => (status.began_ms, self.interval()),
            Some(_) => (status.ended_ms, self.retry_interval()),
        };
        from_ms.saturating_add(pause.as_secs().saturating_mul(1_000))
    }

    /// Returns the level, title and advice of a finding, if there is one.
    pub fn trouble(&self, status: Option<&Status>, now_ms: u64) -> Option<(Level, String, String)> {
        let (url, none) = (&self.url, Status::default());
        let last = status.unwrap_or(&none);
        let age = last.age(now_ms).map_or("None has succeeded yet.".into(), |age| {
            format!("The last good one is {} old.", short(age))
        });
        // A fault at once: the attempt may have failed because the earlier backups are gone, too.
        if let Some(error) = &last.error {
            return Some((
                Level::Fault,
                format!("The backup to {url} failed"),
                format!("{age} The error: {error}"),
            ));
        }
        let late = since(self.due_ms(status, now_ms).max(self.set_ms), now_ms);
        let usual = self.interval().max(since(last.began_ms, last.ended_ms));
        let is_stale = status.is_some() && late > usual.saturating_mul(2).max(RETRY_INTERVAL / 2);
        if is_stale || late > LATE_AFTER {
            let level = if is_stale { Level::Fault } else { Level::Warning };
            return Some((
                level,
                format!("The backup to {url} has not ended"),
                format!("{age} Check the place and the rate."),
            ));
        }
        let advice = "The newest is whole again. `skerry ctl backup list` shows which are not. Find out what deletes or \
            changes files there.";
        let is_recent = last.repaired_ms.is_some_and(|at| at.abs_diff(now_ms) < 86_400_000);
        is_recent.then(|| {
            (Level::Warning, format!("Earlier backups in {url} are corrupted"), advice.into())
        })
    }
}

fn since(earlier_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.saturating_sub(earlier_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_at_once_then_after_its_interval_and_sooner_after_a_failure() {
        let schedule =
            Schedule { url: "s3://bucket".into(), interval_seconds: 300, ..Schedule::default() };
        let made = Status { began_ms: 1_000, ended_ms: 9_000, ..Status::default() };
        let failed = Status { error: Some("no".to_string()), ..made.clone() };
        let in_future = Status { began_ms: 900_000, ..made.clone() };
        let of_another = Status { set_ms: Some(7), ..made.clone() };
        let due = [None, Some(&made), Some(&failed), Some(&in_future), Some(&of_another)]
            .map(|status| schedule.due_ms(status, 10_000));
        assert_eq!(due, [0, 301_000, 69_000, 0, 0]);
        let cases = [
            (Some(&failed), 0),
            (None, 4_000_000),
            (Some(&made), 400_000),
            (Some(&made), 1_000_000),
        ];
        let levels = cases.map(|(status, now_ms)| schedule.trouble(status, now_ms).map(|it| it.0));
        assert_eq!(levels, [Some(Level::Fault), Some(Level::Warning), None, Some(Level::Fault)]);
        let [stored, made] = [serde_json::to_vec(&schedule), serde_json::to_vec(&made)]
            .map(|it| it.ok().map(Bytes::from));
        assert_eq!(
            Schedule::parse(stored, made),
            Some((schedule, None)),
            "it is about another place"
        );
    }
}
