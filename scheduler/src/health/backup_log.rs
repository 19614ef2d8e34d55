//! How far a continuous backup has come, and how far a standby. Each is an etcd key, which the program writes
//! (`kv/cli/src/backup/log.rs`, `kv/cli/src/ctl/backup/standby.rs`).

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::explain::short;
use crate::health::backups::{Schedule, Status};
use crate::{Error, Result};

pub const LOG_KEY: &str = "/skerry/backup/log";
pub const STANDBY_KEY: &str = "/skerry/backup/standby";
/// What a standby tells all but its writer.
pub const REFUSAL: &str = "this cluster is a standby; `skerry ctl backup promote` opens it";

/// Outlasts an election, and the lock of a client that has died.
const LAG_MAX: Duration = Duration::from_secs(60);
/// How long the first backup waits for the log to start.
const START_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogStatus {
    pub url: String,
    /// The timestamp since which the log lacks nothing.
    pub since: u64,
    pub segment: u64,
    /// That of the schedule under which this segment was written.
    pub set_ms: Option<u64>,
    /// All changes up to this timestamp and time are copied. The timestamp is 0 before the first segment.
    pub ts: u64,
    pub reached_ms: u64,
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Standby<T = serde_json::Value> {
    /// The id of the only client that the stores serve. Each command takes a new one.
    pub writer: u64,
    pub log: LogStatus,
    /// Where the next command resumes.
    pub progress: T,
}

impl Cluster {
    /// Returns the status of the log, if the schedule has one.
    pub fn backup_log(&self) -> Option<LogStatus> {
        LogStatus::parse(&self.backup_schedule()?.0, self.etcd_value(LOG_KEY).as_deref())
    }

    pub fn standby(&self) -> Option<Standby> {
        serde_json::from_slice(&self.etcd_value(STANDBY_KEY)?).ok()
    }

    /// Returns 0 unless the cluster is a standby.
    pub fn standby_writer(&self) -> u64 {
        self.standby().map_or(0, |standby| standby.writer)
    }

    /// Guards the changes of tenants and keyspaces that a standby's writer would not undo. Others name the writer 0.
    pub fn check_standby_writer(&self, named: u64) -> Result<()> {
        Err(Error::InvalidValue(String::from(match named {
            _ if named == self.standby_writer() => return Ok(()),
            0 => REFUSAL,
            _ => "this command is not the writer of a standby",
        })))
    }
}

impl Schedule {
    /// Whether a backup should begin. A log is of no use before a backup that is later than its start.
    pub fn is_due(&self, status: Option<&Status>, log: Option<&LogStatus>, now_ms: u64) -> bool {
        let last = status.filter(|it| it.error.is_none()).and_then(|it| it.last_backup);
        match log {
            Some(log) if log.since == 0 && log.lag(now_ms) < START_WAIT => false,
            Some(log) if last.is_some_and(|(_, ts)| ts < log.since) => true,
            _ => now_ms >= self.due_ms(status, now_ms),
        }
    }
}

impl LogStatus {
    /// A log without a status of its own lags since its schedule was set.
    pub fn parse(schedule: &Schedule, value: Option<&[u8]>) -> Option<LogStatus> {
        let (url, reached_ms) = (schedule.url.clone(), schedule.set_ms);
        let found = value.and_then(|it| serde_json::from_slice::<LogStatus>(it).ok());
        let found = found.filter(|status| status.url == url);
        schedule.has_log.then(|| found.unwrap_or(LogStatus { url, reached_ms, ..Self::default() }))
    }

    /// A time in the future was written under a wrong clock, and must not hide that the copy stands.
    pub fn lag(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.reached_ms))
    }

    /// Returns a sentence if the lag is a fault.
    pub fn trouble(&self, now_ms: u64) -> Option<String> {
        let error = self.error.as_ref().map_or(String::new(), |it| format!(" The error: {it}"));
        let lag = Some(self.lag(now_ms)).filter(|lag| *lag > LAG_MAX)?;
        Some(format!("It lacks the changes of the last {}.{error}", short(lag)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_follows_each_start_of_the_log() {
        let schedule = Schedule { interval_seconds: 3_600, ..Schedule::default() };
        let made = Some(&Status { last_backup: Some((1, 7)), ..Status::default() });
        let cases = [(None, 0, 1_000), (None, 0, 5_000), (made, 7, 9_000), (made, 8, 9_000)];
        let due = cases.map(|(status, since, now_ms)| {
            schedule.is_due(status, Some(&LogStatus { since, ..LogStatus::default() }), now_ms)
        });
        assert_eq!(due, [false, true, false, true]);
    }

    #[test]
    fn a_log_is_in_trouble_a_minute_from_its_time_in_either_direction() {
        let schedule = Schedule { has_log: true, set_ms: 100_000, ..Schedule::default() };
        let log = LogStatus::parse(&schedule, Some(br#"{"url":"another"}"#)).unwrap();
        let is_late = [30_000, 160_000, 161_000].map(|now_ms| log.trouble(now_ms).is_some());
        assert_eq!(is_late, [true, false, true]);
    }
}
