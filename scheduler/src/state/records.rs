//! The scheduler's own small records: alarms, quotas, online settings, the restart lock, and the state of backups.
//!
//! Each is one typed row, which only an admin call or the scheduler itself changes. A row is parsed when it is loaded,
//! and one that cannot be parsed is corruption. `persist.rs` says where they are stored.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, from_slice, json};

use super::backup::{
    BackupSchedule, BackupStatus, LogStatus, RecoveryWindow, ReplacedRecord, RestoreRecord,
    StandbyRecord,
};
use super::events::EventLog;
use super::history::{Ownership, Timeline};
use super::links::SavedFaults;

/// The names of the alarms of a scheduler that may have lost its latest state.
pub(crate) const OLD_SCHEDULER: &str = "old-scheduler";
pub(crate) const LOST_MAJORITY: &str = "lost-majority";
pub(crate) const REBUILT_SCHEDULER: &str = "rebuilt-scheduler";

/// A problem that health reports as a fault until an operator disarms it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alarm {
    /// Identifies the alarm. A new alarm replaces an earlier one of the same name.
    pub name: String,
    pub title: String,
    pub advice: String,
}

/// Values of settings as an operator writes them, by `section.key`.
pub type SettingValues = BTreeMap<String, String>;

/// The settings of stores that an operator has changed while the cluster runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overrides {
    /// The settings for all stores.
    pub all: SettingValues,
    /// The settings for single stores, by store id. They take precedence over `all`.
    pub stores: BTreeMap<u64, SettingValues>,
}

/// The lock that lets only one store restart at a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartLock {
    /// The address of the store that holds the lock.
    pub address: String,
    pub since_ms: u64,
}

/// A learner that an operator has added, and that the checkers must therefore not remove as surplus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManualLearner {
    pub region_id: u64,
    pub store_id: u64,
}

/// The new value of one record. `None` removes it.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    Alarm(String, Option<Alarm>),
    Events(EventLog),
    Overrides(Overrides),
    Quotas(BTreeMap<String, u64>),
    RestartLock(Option<RestartLock>),
    ReadyStores(BTreeMap<String, i64>),
    ManualLearners(BTreeSet<ManualLearner>),
    SavedTime(u64),
    StoreLinkFaults(SavedFaults),
    MemberLinkFaults(SavedFaults),
    Timelines(Vec<Timeline>),
    Ownership(Ownership),
    BackupSchedule(Option<BackupSchedule>),
    BackupStatus(BackupStatus),
    BackupLog(Option<LogStatus>),
    RecoveryWindow(Option<RecoveryWindow>),
    Standby(Option<StandbyRecord>),
    Replaced(Option<ReplacedRecord>),
    Restore(String, Option<RestoreRecord>),
}

/// The current values of the records that no part of the cluster keeps itself.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) alarms: BTreeMap<String, Alarm>,
    pub(crate) events: EventLog,
    pub(crate) overrides: Overrides,
    pub(crate) restart_lock: Option<RestartLock>,
    /// For each address, the `start_timestamp` of the last store that became ready there.
    pub(crate) ready_stores: BTreeMap<String, i64>,
    /// A recent reading of the cluster's time, in Unix milliseconds.
    pub(crate) saved_time_ms: Option<u64>,
    /// The network faults between stores, and between schedulers. Only a group saves them.
    pub(crate) store_link_faults: SavedFaults,
    pub(crate) member_link_faults: SavedFaults,
}

impl Record {
    /// Returns the name and the JSON value of the record's row. A null value removes the row.
    pub(crate) fn encode(&self) -> (String, Value) {
        match self {
            Record::Alarm(name, alarm) => (format!("alarms/{name}"), json!(alarm)),
            Record::Events(events) => ("events".into(), json!(events)),
            Record::Overrides(overrides) => ("overrides".into(), json!(overrides)),
            Record::Quotas(quotas) => ("quotas".into(), json!(quotas)),
            Record::RestartLock(lock) => ("restart-lock".into(), json!(lock)),
            Record::ReadyStores(stores) => ("ready-stores".into(), json!(stores)),
            Record::ManualLearners(learners) => ("manual-learners".into(), json!(learners)),
            Record::SavedTime(time_ms) => ("time".into(), json!(time_ms)),
            Record::StoreLinkFaults(faults) => ("links/stores".into(), json!(faults)),
            Record::MemberLinkFaults(faults) => ("links/members".into(), json!(faults)),
            Record::Timelines(timelines) => ("timelines".into(), json!(timelines)),
            Record::Ownership(ownership) => ("backup/ownership".into(), json!(ownership)),
            Record::BackupSchedule(schedule) => ("backup/schedule".into(), json!(schedule)),
            Record::BackupStatus(status) => ("backup/status".into(), json!(status)),
            Record::BackupLog(log) => ("backup/log".into(), json!(log)),
            Record::RecoveryWindow(window) => ("backup/window".into(), json!(window)),
            Record::Standby(standby) => ("backup/standby".into(), json!(standby)),
            Record::Replaced(replaced) => ("backup/replaced".into(), json!(replaced)),
            Record::Restore(name, restore) => (format!("restore/{name}"), json!(restore)),
        }
    }

    /// Parses the row called `name`. Returns `None` if no record has this name.
    pub(crate) fn decode(name: &str, json: &[u8]) -> serde_json::Result<Option<Record>> {
        let record = match name {
            "events" => Record::Events(from_slice(json)?),
            "overrides" => Record::Overrides(from_slice(json)?),
            "quotas" => Record::Quotas(from_slice(json)?),
            "restart-lock" => Record::RestartLock(Some(from_slice(json)?)),
            "ready-stores" => Record::ReadyStores(from_slice(json)?),
            "manual-learners" => Record::ManualLearners(from_slice(json)?),
            "time" => Record::SavedTime(from_slice(json)?),
            "links/stores" => Record::StoreLinkFaults(from_slice(json)?),
            "links/members" => Record::MemberLinkFaults(from_slice(json)?),
            "timelines" => Record::Timelines(from_slice(json)?),
            "backup/ownership" => Record::Ownership(from_slice(json)?),
            // An old directory may hold null in place of a schedule that was stopped.
            "backup/schedule" => Record::BackupSchedule(from_slice(json)?),
            "backup/status" => Record::BackupStatus(from_slice(json)?),
            "backup/log" => Record::BackupLog(Some(from_slice(json)?)),
            "backup/window" => Record::RecoveryWindow(Some(from_slice(json)?)),
            "backup/standby" => Record::Standby(Some(from_slice(json)?)),
            "backup/replaced" => Record::Replaced(Some(from_slice(json)?)),
            _ => match name.split_once('/') {
                Some(("alarms", name)) => Record::Alarm(name.into(), Some(from_slice(json)?)),
                Some(("restore", name)) => Record::Restore(name.into(), Some(from_slice(json)?)),
                _ => return Ok(None),
            },
        };
        Ok(Some(record))
    }
}
