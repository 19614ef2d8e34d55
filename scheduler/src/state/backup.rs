//! The scheduler's records of backups, restores and standbys. The crate `skerry-backup` does the work, and
//! changes these records through `cluster/backups.rs`.
//! A *location* is the URL under which backups are stored. The *log* of a continuous backup holds the changes between
//! backups, in files called *segments*.
//!
//! All times are cluster times in Unix milliseconds. A time in the future was written under a wrong clock.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use skerry_base::time::CLOCK_TOLERANCE_MS;
use skerry_net::LimitedClient;

/// The longest wait after a backup has failed.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long the first backup waits for the log to start.
const LOG_START_WAIT: Duration = Duration::from_secs(5);
/// A restore saves its record this often, to show that it is running.
pub const RESTORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A restore that has missed this many heartbeats counts as interrupted.
const RESTORE_MISSED_HEARTBEATS_MAX: u32 = 6;
/// The name of the restore with which a standby begins.
pub const STANDBY_RESTORE: &str = "standby";
/// The name prefix of the GC barriers of scheduled and continuous backups.
pub const SCHEDULED_BARRIER_PREFIX: &str = "scheduled-backup";
/// The name prefix of the GC barrier of a backup that an operator has started.
pub const MANUAL_BARRIER_PREFIX: &str = "backup-";

/// A placeholder for the URL that a rebuilt scheduler has lost.
const UNKNOWN_LOCATION: &str = "an unknown location";

/// All records of backups, restores and standbys, except those about the location of an earlier schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupState {
    pub schedule: Option<BackupSchedule>,
    pub status: Option<BackupStatus>,
    /// The progress of the continuous backup. Set if and only if the schedule has a log.
    pub log: Option<LogStatus>,
    /// Whether there is a log that was stopped. It may still have its GC barrier.
    pub has_stopped_log: bool,
    pub window: Option<RecoveryWindow>,
    pub standby: Option<StandbyRecord>,
    pub replaced: Option<ReplacedRecord>,
    /// The restores and imports that have not ended, by a hash of their source and destination.
    pub restores: BTreeMap<String, RestoreRecord>,
    /// The timestamp of the newest range deletion, or 0 if there is none. A forced recovery records one for all that it
    /// may have lost.
    pub last_range_deletion_ts: u64,
    /// Whether an alarm says that the scheduler may have lost changes, such as a longer retention of the schedule.
    pub may_be_outdated: bool,
}

/// Where and how often the cluster backs itself up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    pub url: String,
    /// The path of the encryption key, which must exist on every scheduler's machine.
    pub key_file: Option<PathBuf>,
    pub interval_seconds: u64,
    /// How long backups are retained. `None` keeps all backups.
    pub keep_seconds: Option<u64>,
    pub bytes_per_second: u64,
    /// When the schedule was set. This also distinguishes it from earlier schedules.
    pub set_ms: u64,
    /// Whether all changes between the backups are copied too.
    #[serde(default)]
    pub has_log: bool,
    /// Whether a probe has marked the location as one that all schedulers share. Version 0.2.0 made no probes.
    #[serde(default)]
    pub is_probed: bool,
}

/// Asks one scheduler for a step of the test that all of them see the same location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LocationProbe {
    pub url: String,
    pub key_file: Option<PathBuf>,
    /// A random number that names the probe's file.
    pub id: u64,
    pub step: ProbeStep,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeStep {
    /// Writes the file, and creates the location if it is a missing directory.
    Create,
    /// Reads the file that another scheduler has created, and writes it again.
    Check,
    /// Marks the location as shared, after all schedulers have checked it.
    Confirm,
    Remove,
}

/// The last attempt at a scheduled backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    pub url: String,
    /// The [`BackupSchedule::set_ms`] of the schedule that made this attempt.
    pub set_ms: Option<u64>,
    pub began_ms: u64,
    pub ended_ms: u64,
    pub error: Option<String>,
    /// The number and the timestamp of the last completed backup.
    pub last_backup: Option<BackupPoint>,
    /// When the last completed backup began.
    pub last_backup_ms: Option<u64>,
    /// When a backup last replaced files that were corrupted or missing.
    pub repaired_ms: Option<u64>,
}

/// The progress of a continuous backup, or of a standby that follows one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogStatus {
    pub url: String,
    /// The timestamp from which the log has no gaps. It is 0 until the log has started.
    pub since: u64,
    /// The number of the last segment.
    pub segment: u64,
    /// The [`BackupSchedule::set_ms`] of the schedule under which `segment` was written.
    pub set_ms: Option<u64>,
    /// All changes up to this timestamp are copied. It is 0 before the first segment.
    pub ts: u64,
    /// All changes up to this time are copied.
    pub reached_ms: u64,
    pub error: Option<String>,
    /// How many etcd tenants are exceptions, and have not reached `ts`.
    pub lagging_tenant_count: usize,
    /// The few of them that are furthest behind, the worst first.
    pub lagging_tenants: Vec<TenantLag>,
    /// Describes the etcd tenants that a standby has failed to load, if there are any.
    pub failed_tenants: Option<String>,
}

/// An etcd tenant that is behind the rest of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLag {
    pub name: String,
    /// All its changes up to this time are copied.
    pub reached_ms: u64,
}

/// The result of the last inspection of the schedule's location: which points in time can be restored from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryWindow {
    pub url: String,
    /// When the last completed inspection began, or 0 if there was none.
    pub checked_ms: u64,
    /// When the oldest backup was made. The moments between it and the recovery point's backup are not inspected.
    pub oldest_backup_ms: Option<u64>,
    pub recovery_point: Option<RecoveryPoint>,
    /// Why the recovery point is older than what the cluster has written.
    pub damage: Option<BackupDamage>,
    /// Why this cluster may not write to the location.
    pub refusal: Option<String>,
    /// Why a later inspection has failed.
    pub error: Option<String>,
    pub verified: VerifiedObjects,
}

/// The newest point in time that can be restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    pub ts: u64,
    pub time_ms: u64,
    /// The number of the backup that its restore begins with.
    pub backup: u64,
    /// How many etcd tenants can only be restored to an earlier time.
    #[serde(default)]
    pub lagging_tenant_count: usize,
}

/// A defect that an inspection has found in the backup location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDamage {
    pub reason: String,
    /// Whether a backup is damaged, rather than the log after it.
    pub is_in_backup: bool,
    /// The timestamp of the schedule's last backup at the time of the inspection. A later backup repairs the damage.
    pub last_backup_ts: u64,
}

/// The objects that an inspection has read. The next one reads them again only if their listing has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedObjects {
    /// A hash over the listing of the data files that are newer than their manifest.
    pub files_digest: u64,
    pub last_segment: u64,
    /// A hash over the listing of the segments from the backup to `last_segment`.
    pub segments_digest: u64,
    /// The verified segments that refer to data files.
    pub segments_with_files: Vec<u64>,
}

/// The state of a cluster that is a standby: it replays the continuous backup of another cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StandbyRecord {
    /// The id of the command that does the replay, the only client that the stores serve. Each run takes a new id.
    pub writer: u64,
    /// Rises with each save, so that a delayed request cannot undo a later one.
    #[serde(default)]
    pub version: u64,
    pub log: LogStatus,
    /// Where the next command resumes. Only that command interprets it.
    pub progress: Value,
    /// Whether the writer looks for the stores' record of a promotion before it erases anything, which version 0.2.0
    /// does not. Once this is set, it is required of all writers. A scheduler that has lost state sets it too.
    #[serde(default)]
    pub checks_promotion: bool,
}

/// Identifies one save of a [`StandbyRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct StandbyVersion {
    pub writer: u64,
    pub version: u64,
}

/// It is transmitted as an array, which the derived `Deserialize` also accepts.
impl Serialize for StandbyVersion {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.writer, self.version).serialize(serializer)
    }
}

/// A standby of this cluster was promoted, so this cluster accepts no more writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedRecord {
    /// The backup location in which the promotion is recorded.
    pub url: String,
    /// The id of the promoted cluster, or 0 if it is unknown.
    pub by_cluster_id: u64,
}

/// The number of a backup, and a timestamp at which it is read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct BackupPoint {
    pub number: u64,
    pub ts: u64,
}

/// Stored records and JSON responses have it as an array, which the derived `Deserialize` also accepts.
impl Serialize for BackupPoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.number, self.ts).serialize(serializer)
    }
}

/// A restore or an import that has begun to write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreRecord {
    pub source: String,
    /// The number of the backup, and the timestamp in it. An import has none.
    pub moment: Option<BackupPoint>,
    /// When the command last saved this record.
    pub updated_ms: u64,
    /// Set if the command saved the record and did not continue its work.
    pub is_stopped: bool,
    /// Set once an operator has acknowledged that the command was interrupted.
    pub is_disarmed: bool,
    /// Where the next command resumes. Only that command interprets it.
    #[serde(flatten)]
    pub progress: Map<String, Value>,
}

/// The settings that operators have changed at runtime. Every backup and log segment has a copy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OnlineSettings {
    /// Quotas in bytes, by `keyspace/NAME` or `client/NAME`.
    pub quotas: BTreeMap<String, u64>,
    pub scheduler: Map<String, Value>,
    /// The settings that apply to all stores, by `section.key`.
    pub stores: BTreeMap<String, String>,
    /// `None` for a cluster without TLS, and for one of 0.2.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grants: Option<Grants>,
}

/// Who may use which keys, according to the section `[security]` of the leading scheduler. It is never restored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Grants {
    /// The names that may use all keys.
    pub unlimited: Vec<String>,
    pub limited: Vec<LimitedClient>,
}

impl BackupState {
    /// Whether a scheduled backup should begin.
    pub fn is_backup_due(&self, now_ms: u64) -> bool {
        let Some(schedule) = &self.schedule else { return false };

        // A log is of no use without a backup that is later than its start.
        if self.log.as_ref().is_some_and(|log| log.since == 0 && log.lag(now_ms) < LOG_START_WAIT) {
            return false;
        }

        // These two needs do not wait for the interval. After a failed attempt, the retry interval still applies.
        let has_succeeded = self.status.as_ref().is_some_and(|status| status.error.is_none());
        let log_needs_backup =
            self.log.as_ref().is_some_and(|log| self.last_backup_ts() < log.since);
        if has_succeeded && (log_needs_backup || self.unrepaired_damage().is_some()) {
            return true;
        }

        now_ms >= schedule.due_ms(self.status.as_ref(), now_ms)
    }

    /// Returns the timestamp of the schedule's last completed backup, or 0 if there is none.
    pub fn last_backup_ts(&self) -> u64 {
        self.status.as_ref().and_then(|status| status.last_backup).map_or(0, |backup| backup.ts)
    }

    /// Returns the damage of the location, unless a backup was completed after it was found.
    pub fn unrepaired_damage(&self) -> Option<&BackupDamage> {
        let damage = self.window.as_ref()?.damage.as_ref()?;
        (damage.last_backup_ts >= self.last_backup_ts()).then_some(damage)
    }

    pub fn recovery_point(&self) -> Option<RecoveryPoint> {
        self.window.as_ref()?.recovery_point
    }
}

impl BackupSchedule {
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_seconds)
    }

    pub fn retry_interval(&self) -> Duration {
        self.interval().min(RETRY_INTERVAL)
    }

    /// Returns when the next regular backup should begin, or 0 if it is due at once.
    pub fn due_ms(&self, status: Option<&BackupStatus>, now_ms: u64) -> u64 {
        let Some(status) = status else { return 0 };

        // A schedule that was set again may have another key, so it is tried at once.
        let is_of_other_schedule = status.set_ms.is_some_and(|set_ms| set_ms != self.set_ms);
        let is_in_future = status.began_ms.max(status.ended_ms) > now_ms + CLOCK_TOLERANCE_MS;
        if is_of_other_schedule || is_in_future {
            return 0;
        }

        let millis = |time: Duration| time.as_secs().saturating_mul(1_000);
        match status.error {
            None => status.began_ms.saturating_add(millis(self.interval())),
            Some(_) => status.ended_ms.saturating_add(millis(self.retry_interval())),
        }
    }
}

impl BackupStatus {
    /// The age of the last backup that was completed.
    pub fn age(&self, now_ms: u64) -> Option<Duration> {
        Some(Duration::from_millis(now_ms.saturating_sub(self.last_backup_ms?)))
    }
}

impl StandbyRecord {
    /// Returns the record of a scheduler that knows only from its stores that its cluster is a standby.
    pub fn without_progress(now_ms: u64) -> StandbyRecord {
        let error = "its scheduler has lost its position in the log. Add --restart --force to the command that \
                     follows; if the location is lost too, run `skerry ctl backup promote --as-is --force`";
        let log = LogStatus {
            url: UNKNOWN_LOCATION.into(),
            reached_ms: now_ms,
            error: Some(error.into()),
            ..LogStatus::default()
        };
        // No command has this id, so one that is still running is deposed.
        StandbyRecord {
            writer: u64::MAX,
            version: 0,
            log,
            progress: Value::Null,
            checks_promotion: true,
        }
    }

    pub fn current_version(&self) -> StandbyVersion {
        StandbyVersion { writer: self.writer, version: self.version }
    }

    pub fn has_progress(&self) -> bool {
        !self.progress.is_null()
    }
}

impl ReplacedRecord {
    /// Returns the record of a scheduler that knows only from its stores that its cluster was replaced.
    pub fn by_unknown_standby() -> ReplacedRecord {
        ReplacedRecord { url: UNKNOWN_LOCATION.into(), by_cluster_id: 0 }
    }

    /// Names the cluster that has taken over, for the beginning of a sentence.
    pub fn successor(&self) -> String {
        match self.by_cluster_id {
            0 => "A standby of this cluster".to_string(),
            id => format!("Cluster {id}, a standby of {},", self.url),
        }
    }
}

impl LogStatus {
    /// Returns how far the log is behind. A time in the future counts as lag too: it was written under a wrong clock,
    /// and must not hide that the copy has stopped.
    pub fn lag(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.reached_ms))
    }

    /// Lists the lagging tenants, each with how much further behind it is than the rest of the log.
    pub fn describe_lagging_tenants(&self) -> Option<String> {
        let mut texts = Vec::new();
        for TenantLag { name, reached_ms } in &self.lagging_tenants {
            texts.push(format!(
                "{name} by {} s",
                self.reached_ms.saturating_sub(*reached_ms).div_ceil(1_000)
            ));
        }
        if self.lagging_tenant_count > texts.len() {
            texts.push(format!("and {} more", self.lagging_tenant_count - texts.len()));
        }
        (!texts.is_empty()).then(|| texts.join(", "))
    }
}

impl RestoreRecord {
    /// Whether the command is still at work, judging by when it last saved this record.
    pub fn is_running(&self, now_ms: u64) -> bool {
        let silence = Duration::from_millis(now_ms.abs_diff(self.updated_ms));
        !self.is_stopped && silence < RESTORE_MISSED_HEARTBEATS_MAX * RESTORE_HEARTBEAT_INTERVAL
    }

    /// Returns a phrase such as `restore of backup 3 from s3://bucket`.
    pub fn describe(&self) -> String {
        let operation = match self.moment {
            Some(BackupPoint { number, .. }) => format!("restore of backup {number}"),
            None => "import".to_string(),
        };
        if self.source.is_empty() { operation } else { format!("{operation} from {}", self.source) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_at_once_then_after_its_interval_and_sooner_after_a_failure() {
        let schedule = BackupSchedule { interval_seconds: 300, ..BackupSchedule::default() };
        let completed =
            BackupStatus { began_ms: 1_000, ended_ms: 9_000, ..BackupStatus::default() };
        let failed = BackupStatus { error: Some("no".to_string()), ..completed.clone() };
        let in_future = BackupStatus { began_ms: 900_000, ..completed.clone() };
        let of_another = BackupStatus { set_ms: Some(7), ..completed.clone() };

        let due = [None, Some(&completed), Some(&failed), Some(&in_future), Some(&of_another)]
            .map(|status| schedule.due_ms(status, 10_000));
        assert_eq!(due, [0, 301_000, 69_000, 0, 0]);
    }

    #[test]
    fn one_backup_follows_each_start_of_the_log_and_each_damage() {
        let completed = |ts| {
            Some(BackupStatus {
                last_backup: Some(BackupPoint { number: 1, ts }),
                ..BackupStatus::default()
            })
        };
        let log = |since| Some(LogStatus { since, ..LogStatus::default() });
        let schedule =
            Some(BackupSchedule { interval_seconds: 3_600, ..BackupSchedule::default() });
        let mut state = BackupState { schedule, log: log(0), ..BackupState::default() };
        assert!(!state.is_backup_due(1_000) && state.is_backup_due(5_000));

        state.log = log(8);
        state.status = completed(7);
        assert!(state.is_backup_due(9_000));
        state.status = completed(8);
        assert!(!state.is_backup_due(9_000));

        let damage =
            Some(BackupDamage { reason: String::new(), is_in_backup: false, last_backup_ts: 8 });
        state.window = Some(RecoveryWindow { damage, ..RecoveryWindow::default() });
        assert!(state.is_backup_due(9_000));
        state.status = completed(9);
        assert!(!state.is_backup_due(9_000));
    }
}
