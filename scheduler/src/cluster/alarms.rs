//! An *alarm* reports that something was lost. Unlike other health findings, it does not clear by itself: the cluster
//! is unhealthy until an operator disarms it. Alarms survive a restart.
//!
//! An interrupted restore is also reported as an alarm, which clears when it is disarmed or the restore is resumed.

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::persist::Change;
use crate::state::backup::RestoreRecord;
use crate::state::moment::Moment;
pub use crate::state::records::Alarm;
use crate::state::records::{LOST_MAJORITY, OLD_SCHEDULER, REBUILT_SCHEDULER, Record};

/// The most alarms that other processes may report. Every health response carries all alarms.
pub(super) const ALARMS_MAX: usize = 256;
/// The limit on the combined length of a reported alarm's name, title and advice.
const ALARM_BYTES_MAX: usize = 8 << 10;

impl Cluster {
    /// Whether the scheduler may have lost changes, and no operator has checked its state since. Its settings and
    /// barriers may then keep less than was meant, so old versions and backups are not deleted automatically.
    pub(super) fn may_have_lost_state(&self) -> bool {
        let names = [OLD_SCHEDULER, LOST_MAJORITY, REBUILT_SCHEDULER];
        names.iter().any(|name| self.records.alarms.contains_key(*name))
    }

    /// Returns the saved alarms, followed by one for each interrupted restore.
    pub fn alarms(&self, now: Moment) -> Vec<Alarm> {
        let restore_alarms = self.backups.interrupted_restores(now).map(|(name, restore)| Alarm {
            name: format!("restore-{name}"),
            title: format!("The {} was interrupted", restore.describe()),
            advice: "Only a part of its keys is written. Keep applications away from them, and repeat the command \
                     with --resume."
                .to_string(),
        });
        self.records.alarms.values().cloned().chain(restore_alarms).collect()
    }

    /// Raises an alarm on behalf of another process, subject to the limits on count and size.
    pub fn report_alarm(&self, alarm: &Alarm) -> Result<Decision<()>> {
        if alarm.name.len() + alarm.title.len() + alarm.advice.len() > ALARM_BYTES_MAX {
            return Err(invalid(format!("an alarm has at most {ALARM_BYTES_MAX} bytes")));
        }

        let alarms = &self.records.alarms;
        if alarms.len() >= ALARMS_MAX && !alarms.contains_key(&alarm.name) {
            return Err(invalid(format!("there are {ALARMS_MAX} alarms already")));
        }
        Ok(self.raise_alarm(alarm))
    }

    /// Saves `alarm`, replacing any alarm with the same name.
    pub fn raise_alarm(&self, alarm: &Alarm) -> Decision<()> {
        Decision::from_record(Record::Alarm(alarm.name.clone(), Some(alarm.clone())))
    }

    /// Removes all alarms, and returns them. An interrupted restore can still be resumed.
    pub fn disarm_alarms(&self, now: Moment) -> Decision<Vec<Alarm>> {
        let removed = self.records.alarms.keys().map(|name| Record::Alarm(name.clone(), None));
        let disarmed = self.backups.interrupted_restores(now).map(|(name, restore)| {
            Record::Restore(
                name.clone(),
                Some(RestoreRecord { is_disarmed: true, ..restore.clone() }),
            )
        });

        let changes = removed.chain(disarmed).map(Change::Record).collect();
        Decision { response: self.alarms(now), changes }
    }
}
