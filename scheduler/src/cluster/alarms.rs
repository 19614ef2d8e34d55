//! An *alarm* says that something was lost. Unlike other findings it does not go away by itself, so the cluster is
//! unhealthy until an operator disarms it. Alarms outlive a restart.
//!
//! A restore that was interrupted is an alarm too. That one also ends when the restore is resumed.

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::persist::Change;
use crate::state::backup::{RestoreRecord, STANDBY_RESTORE};
use crate::state::moment::Moment;
pub use crate::state::records::Alarm;
use crate::state::records::Record;

/// Limits for the alarms that other processes report. Every verdict on health carries all alarms.
pub(super) const ALARMS_MAX: usize = 256;
const ALARM_BYTES_MAX: usize = 8 << 10;

impl Cluster {
    pub fn alarms(&self, now: Moment) -> Vec<Alarm> {
        let of_restores = self.interrupted_restores(now).map(|(name, restore)| Alarm {
            name: format!("restore-{name}"),
            title: format!("The {} was interrupted", restore.describe()),
            advice: "Only a part of its keys is written. Keep applications away from them, and repeat the command \
                     with --resume."
                .to_string(),
        });
        self.records.alarms.values().cloned().chain(of_restores).collect()
    }

    /// Raises the alarm of another process, within the limits.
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

    pub fn raise_alarm(&self, alarm: &Alarm) -> Decision<()> {
        Decision::from_record(Record::Alarm(alarm.name.clone(), Some(alarm.clone())))
    }

    /// Removes all alarms, and returns them. An interrupted restore can still be resumed.
    pub fn disarm_alarms(&self, now: Moment) -> Decision<Vec<Alarm>> {
        let removed = self.records.alarms.keys().map(|name| Record::Alarm(name.clone(), None));
        let disarmed = self.interrupted_restores(now).map(|(name, restore)| {
            Record::Restore(
                name.clone(),
                Some(RestoreRecord { is_disarmed: true, ..restore.clone() }),
            )
        });
        let changes = removed.chain(disarmed).map(Change::Record).collect();
        Decision { response: self.alarms(now), changes }
    }

    fn interrupted_restores(&self, now: Moment) -> impl Iterator<Item = (&String, &RestoreRecord)> {
        // A standby serves no client, and has a finding of its own.
        self.records.restores.iter().filter(move |(name, restore)| {
            *name != STANDBY_RESTORE && !restore.is_disarmed && !restore.is_running(now.wall_ms)
        })
    }
}
