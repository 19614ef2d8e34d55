//! The admin calls that change the [records of backups, restores and standbys](crate::state::backup).
//! A *standby* is a cluster that replays the continuous backup of another cluster. It serves only its *writer*, the
//! command that does the replay. A *location* is the URL under which backups are stored.
//!
//! Every call is safe to repeat after its response was lost.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::overrides::OverridesChange;
use super::{Cluster, Decision, insert_or_remove, invalid, limits};
use crate::persist::Change;
use crate::state::backup::{
    BackupSchedule, BackupState, BackupStatus, LogStatus, OnlineSettings, RecoveryWindow,
    ReplacedRecord, RestoreRecord, STANDBY_RESTORE, StandbyRecord, StandbyVersion,
};
use crate::state::moment::Moment;
use crate::state::records::Record;
use crate::{Error, Result};

/// The error that a standby returns to everyone except its writer.
pub const STANDBY_REFUSAL: &str = "this cluster is a standby; `skerry ctl backup promote` opens it";

/// The most restore records that are kept. Each abandoned restore or import leaves one.
const RESTORES_MAX: usize = 1_000;

/// A request to change the backup records. Some apply only under a condition, and are otherwise ignored.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupChange {
    SetSchedule(BackupSchedule),
    StopSchedule,
    /// Saves the status of scheduled backups, if it concerns the location of the current schedule.
    SaveStatus(BackupStatus),
    /// Saves the status of the backup log, if it concerns the location of the current schedule.
    SaveLog(LogStatus),
    /// Saves the recovery window, if it concerns the location of the current schedule.
    SaveWindow(RecoveryWindow),
    /// Deletes the status of a stopped log, once its barrier has been removed.
    ForgetLog,
    /// Makes the caller the standby's writer, unless the record has changed since the caller read it.
    TakeOverStandby {
        /// The writer and version that the caller read, or `None` if there was no record.
        previous: Option<StandbyVersion>,
        standby: StandbyRecord,
    },
    /// Updates the standby record, if the caller is the writer.
    SaveStandby(StandbyRecord),
    /// Deletes the standby record, if the caller is the writer.
    EndStandby {
        writer: u64,
    },
    SaveRestore {
        name: String,
        record: RestoreRecord,
    },
    EndRestore {
        name: String,
    },
    /// Makes the cluster read-only, because a promoted standby has replaced it.
    MarkReplaced(ReplacedRecord),
    /// Undoes `MarkReplaced`, and stops the schedule if its location records the promotion.
    AllowWrites,
    /// Records an operator's confirmation that the cluster was moved to other hosts or paths, and not copied.
    ConfirmMove,
    /// Sets the given quotas, except for scopes that already have one.
    RestoreQuotas(BTreeMap<String, u64>),
    /// Applies the settings of the scheduler and the stores.
    RestoreSettings(OnlineSettings),
}

/// The records of backups, restores and standbys.
#[derive(Debug, Default)]
pub struct Backups {
    schedule: Option<BackupSchedule>,
    status: Option<BackupStatus>,
    log: Option<LogStatus>,
    window: Option<RecoveryWindow>,
    standby: Option<StandbyRecord>,
    replaced: Option<ReplacedRecord>,
    restores: BTreeMap<String, RestoreRecord>,
}

impl Backups {
    /// Applies a durable record that concerns backups.
    pub(super) fn install(&mut self, record: Record) {
        match record {
            Record::BackupSchedule(schedule) => self.schedule = schedule,
            Record::BackupStatus(status) => self.status = Some(status),
            Record::BackupLog(log) => self.log = log,
            Record::RecoveryWindow(window) => self.window = window,
            Record::Standby(standby) => self.standby = standby,
            Record::Replaced(replaced) => self.replaced = replaced,
            Record::Restore(name, restore) => insert_or_remove(&mut self.restores, name, restore),
            other => unreachable!("{other:?} belongs to another part of the cluster"),
        }
    }

    /// Returns the backup records, omitting statuses that belong to an earlier schedule's location.
    fn state(&self) -> BackupState {
        let schedule = self.schedule.clone();

        // Until a log has saved a status, its lag is measured from the time at which the schedule was set.
        let log = schedule.as_ref().filter(|schedule| schedule.has_log).map(|schedule| {
            let saved = self.log.clone().filter(|log| self.is_scheduled(&log.url));
            saved.unwrap_or_else(|| LogStatus {
                url: schedule.url.clone(),
                reached_ms: schedule.set_ms,
                ..LogStatus::default()
            })
        });

        BackupState {
            schedule,
            status: self.status.clone().filter(|status| self.is_scheduled(&status.url)),
            has_stopped_log: log.is_none() && self.log.is_some(),
            log,
            window: self.window.clone().filter(|window| self.is_scheduled(&window.url)),
            standby: self.standby.clone(),
            replaced: self.replaced.clone(),
            restores: self.restores.clone(),
            ..BackupState::default()
        }
    }

    pub fn is_restoring(&self, now: Moment) -> bool {
        let mut restores = self.restores.values();
        restores.any(|restore| restore.moment.is_some() && restore.is_running(now.wall_ms))
    }

    /// Returns the id of the standby's writer, or 0 if the cluster is not a standby.
    pub fn standby_writer(&self) -> u64 {
        self.standby.as_ref().map_or(0, |standby| standby.writer)
    }

    /// Fails if the cluster is a standby.
    pub(crate) fn check_not_standby(&self) -> Result<()> {
        let ordinary_caller = 0;
        self.check_standby_writer(ordinary_caller)
    }

    /// Fails unless `caller` is the standby's writer. Ordinary callers pass 0, so they are rejected only by a standby.
    /// This guards the changes of tenants and keyspaces that the writer would not undo.
    pub fn check_standby_writer(&self, caller: u64) -> Result<()> {
        if caller == self.standby_writer() {
            return Ok(());
        }

        let reason = if caller == 0 {
            STANDBY_REFUSAL
        } else {
            "this command is not the writer of a standby"
        };
        Err(Error::InvalidValue(reason.to_string()))
    }

    /// Whether a promoted standby has replaced this cluster.
    pub fn is_replaced(&self) -> bool {
        self.replaced.is_some()
    }

    /// Guards the changes that add or erase data. A replaced cluster may have the only copy of its last writes.
    pub(super) fn check_not_replaced(&self) -> Result<()> {
        if self.is_replaced() {
            return Err(invalid(skerry_proto::REPLACED_REFUSAL));
        }
        Ok(())
    }

    /// Whether `url` is the location of the current backup schedule.
    fn is_scheduled(&self, url: &str) -> bool {
        self.schedule.as_ref().is_some_and(|schedule| schedule.url == url)
    }

    /// Whether the condition of `change` holds. Each variant of [`BackupChange`] has its own.
    fn is_applicable(&self, change: &BackupChange) -> bool {
        let saved = self.standby.as_ref().map(StandbyRecord::current_version);
        let is_from_writer = |new: &StandbyRecord| {
            saved.is_some_and(|saved| saved.writer == new.writer && saved.version <= new.version)
        };

        match change {
            BackupChange::SaveStatus(BackupStatus { url, .. })
            | BackupChange::SaveLog(LogStatus { url, .. })
            | BackupChange::SaveWindow(RecoveryWindow { url, .. })
            | BackupChange::MarkReplaced(ReplacedRecord { url, .. }) => self.is_scheduled(url),
            BackupChange::ForgetLog => self.state().has_stopped_log,
            BackupChange::TakeOverStandby { previous, standby } => {
                // The second case is a retry of a takeover that has already succeeded.
                saved == *previous || is_from_writer(standby)
            }
            BackupChange::SaveStandby(standby) => is_from_writer(standby),
            BackupChange::EndStandby { writer } => {
                saved.is_none() || self.standby_writer() == *writer
            }
            BackupChange::AllowWrites => self.is_replaced(),
            _ => true,
        }
    }

    fn save_standby(&self, standby: StandbyRecord) -> Result<Vec<Record>> {
        let must_check = self.standby.as_ref().is_some_and(|saved| saved.checks_promotion);
        if must_check && !standby.checks_promotion {
            return Err(invalid(
                "this `skerry` is too old for this standby, and could erase it after a promotion; upgrade it",
            ));
        }
        Ok(vec![Record::Standby(Some(standby))])
    }

    fn set_schedule(&self, schedule: BackupSchedule) -> Result<Vec<Record>> {
        self.check_not_standby()?;
        if schedule.interval_seconds == 0 {
            return Err(invalid("the interval must be at least a second"));
        }
        Ok(vec![Record::BackupSchedule(Some(schedule)), Record::RecoveryWindow(None)])
    }

    /// Saves the progress of a restore. At [`RESTORES_MAX`], a new record evicts the oldest disarmed one.
    fn save_restore(
        &self,
        name: String,
        record: RestoreRecord,
        now: Moment,
    ) -> Result<Vec<Record>> {
        limits::RESTORE_BYTES.check(name.len() + limits::json_bytes(&record))?;

        let restores = &self.restores;
        let mut records = Vec::new();
        if restores.len() >= RESTORES_MAX && !restores.contains_key(&name) {
            let disarmed = restores.iter().filter(|(_, restore)| restore.is_disarmed);
            let Some((oldest, _)) = disarmed.min_by_key(|(_, restore)| restore.updated_ms) else {
                return Err(invalid(
                    "too many restores have not ended; resume them, or disarm their alarms",
                ));
            };
            records.push(Record::Restore(oldest.clone(), None));
        }

        let record = RestoreRecord { updated_ms: now.wall_ms, ..record };
        records.push(Record::Restore(name, Some(record)));
        Ok(records)
    }

    fn allow_writes(&self) -> Vec<Record> {
        let mut records = vec![Record::Replaced(None)];
        // Otherwise the schedule would find the promotion again.
        if self.replaced.as_ref().is_some_and(|replaced| self.is_scheduled(&replaced.url)) {
            records.extend([Record::BackupSchedule(None), Record::RecoveryWindow(None)]);
        }
        records
    }

    fn retry_schedule(&self, now: Moment) -> Vec<Record> {
        // Updating `set_ms` makes the schedule retry at once.
        let schedule = self.schedule.clone();
        let schedule = schedule.map(|schedule| BackupSchedule { set_ms: now.wall_ms, ..schedule });
        vec![Record::BackupSchedule(schedule), Record::RecoveryWindow(None)]
    }

    /// Returns the restores that have stopped without finishing and have not been disarmed, with their names.
    pub(super) fn interrupted_restores(
        &self,
        now: Moment,
    ) -> impl Iterator<Item = (&String, &RestoreRecord)> {
        // A standby serves no clients, and its health is reported by a separate finding.
        self.restores.iter().filter(move |(name, restore)| {
            *name != STANDBY_RESTORE && !restore.is_disarmed && !restore.is_running(now.wall_ms)
        })
    }

    /// Returns the records that make it safe to continue from a [stale copy](super::stale_copy). `was_standby` is what
    /// a store remembers, and timestamps continue above `floor_ms`.
    pub(super) fn recover_from_stale_copy(&self, was_standby: bool, floor_ms: u64) -> Vec<Record> {
        // A restore may have ended since, and resuming it would overwrite what clients have written after that.
        let restores = self.restores.keys().filter(|name| *name != STANDBY_RESTORE);
        let mut records: Vec<_> =
            restores.map(|name| Record::Restore(name.clone(), None)).collect();

        // The cluster may have been promoted since, or have become a standby, which must stay closed to clients.
        let standby = match &self.standby {
            Some(standby) => Some(StandbyRecord { checks_promotion: true, ..standby.clone() }),
            None => was_standby.then(|| StandbyRecord::without_progress(floor_ms)),
        };
        records.extend(standby.map(|standby| Record::Standby(Some(standby))));
        records
    }
}

impl Cluster {
    pub fn backups(&self) -> &Backups {
        &self.backups
    }

    /// Returns all that a backup needs to know before it writes or deletes anything.
    pub fn backup_state(&self) -> BackupState {
        BackupState {
            may_be_outdated: self.may_have_lost_state(),
            last_range_deletion_ts: self.range_deletions.keys().next_back().copied().unwrap_or(0),
            ..self.backups.state()
        }
    }

    /// Returns the quotas and the settings that were changed at runtime.
    pub fn online_settings(&self) -> OnlineSettings {
        OnlineSettings {
            quotas: self.quotas_by_name(),
            scheduler: self.placement.schedule_settings().overrides().clone(),
            stores: self.records.overrides.all.clone(),
            grants: None,
        }
    }

    /// Applies `change`. The response is `false` if it was ignored, because its condition does not hold.
    pub fn change_backups(&self, change: BackupChange, now: Moment) -> Result<Decision<bool>> {
        let is_applicable = match change {
            BackupChange::ConfirmMove => self.history.has_moved(),
            _ => self.backups.is_applicable(&change),
        };
        if !is_applicable {
            return Ok(Decision::unchanged(false));
        }

        if matches!(change, BackupChange::SaveRestore { .. } | BackupChange::TakeOverStandby { .. })
        {
            self.backups.check_not_replaced()?;
        }

        let records = match change {
            BackupChange::SetSchedule(schedule) => self.backups.set_schedule(schedule)?,
            BackupChange::StopSchedule => {
                vec![Record::BackupSchedule(None), Record::RecoveryWindow(None)]
            }
            BackupChange::SaveStatus(status) => vec![Record::BackupStatus(status)],
            BackupChange::SaveLog(log) => vec![Record::BackupLog(Some(log))],
            BackupChange::SaveWindow(window) => vec![Record::RecoveryWindow(Some(window))],
            BackupChange::ForgetLog => vec![Record::BackupLog(None)],
            BackupChange::TakeOverStandby { standby, .. } | BackupChange::SaveStandby(standby) => {
                self.backups.save_standby(standby)?
            }
            BackupChange::EndStandby { .. } => vec![Record::Standby(None)],
            BackupChange::SaveRestore { name, record } => {
                self.backups.save_restore(name, record, now)?
            }
            BackupChange::EndRestore { name } => vec![Record::Restore(name, None)],
            BackupChange::MarkReplaced(replaced) => vec![Record::Replaced(Some(replaced))],
            BackupChange::AllowWrites => self.backups.allow_writes(),
            BackupChange::ConfirmMove => {
                [vec![self.history.confirm_move()], self.backups.retry_schedule(now)].concat()
            }
            BackupChange::RestoreQuotas(quotas) => vec![self.with_missing_quotas(quotas)?],
            BackupChange::RestoreSettings(settings) => return self.restore_settings(settings),
        };
        Ok(Decision { response: true, changes: records.into_iter().map(Change::Record).collect() })
    }

    fn restore_settings(&self, settings: OnlineSettings) -> Result<Decision<bool>> {
        let values = settings.stores.into_iter().map(|(name, value)| (name, Some(value))).collect();
        let mut changes = self.change_overrides(&OverridesChange { store: None, values })?.changes;
        if !settings.scheduler.is_empty() {
            changes.extend(self.placement.change_settings(&settings.scheduler)?.changes);
        }
        Ok(Decision { response: true, changes })
    }
}
