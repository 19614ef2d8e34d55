//! State that a single scheduler keeps only in memory, but a group saves for its next leader, because leaders change
//! far more often than a single scheduler restarts.
//!
//! | state | if it were lost |
//! | --- | --- |
//! | the last leader of each region | clients would use up their retries until the stores report |
//! | since when a store is silent | with frequent failovers, a dead store would never be replaced |
//! | temporary settings and paused balancers | a rolling restart would end them |
//! | network faults (`leader_state/links.rs`) | a leader that leaves a bad node would make the cluster look healthy |

use std::time::Duration;

use serde_json::Map;
use skerry_proto::types::RegionId;

use super::Placement;
use crate::cluster::Decision;
use crate::persist::{Change, TemporarySettings};
use crate::state::moment::Moment;

impl Placement {
    /// Returns the change that saves the store of the region's leader, or `None` for a single scheduler.
    pub(super) fn last_leader_change(&self, id: RegionId) -> Option<Change> {
        let leader = self.regions.get(id).and_then(|record| record.likely_leader());
        self.is_group.then(|| Change::LastLeader(id, leader.map(|peer| peer.store())))
    }

    /// In a group, returns a change for each store that has stopped or resumed sending heartbeats.
    pub(super) fn silence_changes(&self, now: Moment) -> impl Iterator<Item = Change> {
        self.stores.iter().filter(|_| self.is_group).filter_map(move |store| {
            let silence = store.heartbeat_age(now);
            let is_silent = silence > self.disconnect_timeout && !store.is_tombstone();
            // Write only when the state flips, not at every tick.
            if is_silent == store.silent_since_ms.is_some() {
                return None;
            }

            let since_ms =
                is_silent.then(|| now.wall_ms.saturating_sub(silence.as_millis() as u64));
            Some(Change::SilentSince(store.id(), since_ms))
        })
    }

    /// In a group, saves the temporary settings and balancer pauses. Call it after changing one.
    pub fn save_temporary_settings(&self, now: Moment) -> Decision<()> {
        if !self.is_group {
            return Decision::unchanged(());
        }

        // Deadlines are saved as wall-clock times, because the next leader has a different monotonic clock.
        let deadline_ms = |remaining: Duration| {
            now.wall_ms.saturating_add(remaining.as_millis().try_into().unwrap_or(u64::MAX))
        };
        let settings = self.schedule_settings.temporary(now).map(|(name, value, remaining)| {
            (name.to_string(), value.clone(), deadline_ms(remaining))
        });
        let statuses = self.balancers.statuses(now).into_iter();
        let pauses = statuses
            .filter_map(|status| Some((status.spec.name, deadline_ms(status.pause_remaining?))));

        let temporary =
            TemporarySettings { settings: settings.collect(), pauses: pauses.collect() };
        Decision { response: (), changes: vec![Change::TemporarySettings(temporary)] }
    }

    /// Applies saved temporary settings and pauses. Skips those that are no longer valid: a balancer may have been
    /// removed, and this member's configuration file may differ.
    pub(super) fn install_temporary_settings(
        &mut self,
        TemporarySettings { settings, pauses }: TemporarySettings,
        now: Moment,
    ) {
        let remaining = |end_ms: u64| Duration::from_millis(end_ms.saturating_sub(now.wall_ms));

        // Apply the list twice, because one setting may be valid only after another.
        for (name, value, end_ms) in settings.iter().chain(&settings).cloned() {
            let change: Map<_, _> = [(name, value)].into_iter().collect();
            // An error means that the setting is not valid here, so it is skipped.
            let _ = self.schedule_settings.set_temporary(&change, remaining(end_ms), now);
        }

        for (name, end_ms) in pauses {
            // An error means that the balancer is no longer enabled.
            let _ = self.pause_balancer(name, remaining(end_ms), now);
        }
    }
}
