//! State that a single scheduler keeps only in memory, but a group saves for its next leader, because leaders change
//! far more often than a single scheduler restarts.
//!
//! | state | if it were lost |
//! | --- | --- |
//! | the last leader of each region | clients would use up their retries until the stores report |
//! | since when a store is silent | with frequent failovers, a dead store would never be replaced |
//! | temporary settings and paused balancers | a rolling restart would end them |

use std::time::Duration;

use serde_json::Map;
use skerry_proto::types::RegionId;

use super::{Cluster, Decision};
use crate::persist::{Change, TemporarySettings};
use crate::state::member_list::MemberList;
use crate::state::moment::Moment;

impl Cluster {
    pub fn member_list(&self) -> &MemberList {
        &self.member_list
    }

    pub(super) fn is_group(&self) -> bool {
        !self.member_list.members.is_empty()
    }

    pub(super) fn last_leader_change(&self, id: RegionId) -> Option<Change> {
        let leader = self.regions.get(id).and_then(|record| record.likely_leader());
        self.is_group().then(|| Change::LastLeader(id, leader.map(|peer| peer.store())))
    }

    /// Returns a change for each store that has fallen silent, or is back.
    pub(super) fn silence_changes(&self, now: Moment) -> impl Iterator<Item = Change> {
        self.stores.iter().filter(|_| self.is_group()).filter_map(move |store| {
            let silence = store.heartbeat_age(now);
            let is_silent = silence > self.disconnect_timeout && !store.is_tombstone();
            let since_ms =
                is_silent.then(|| now.wall_ms.saturating_sub(silence.as_millis() as u64));
            // Write only when the state flips, not at every tick.
            (is_silent != store.silent_since_ms.is_some())
                .then(|| Change::SilentSince(store.id(), since_ms))
        })
    }

    /// Saves the temporary settings and pauses. Call it after changing one.
    pub fn save_temporary_settings(&self, now: Moment) -> Decision<()> {
        let end = |left: Duration| {
            now.wall_ms.saturating_add(left.as_millis().try_into().unwrap_or(u64::MAX))
        };
        let settings = self
            .schedule_settings
            .temporary(now)
            .map(|(name, value, left)| (name.to_string(), value.clone(), end(left)));
        let statuses = self.balancers.statuses(now).into_iter();
        let pauses =
            statuses.filter_map(|status| Some((status.spec.name, end(status.pause_remaining?))));
        let temporary =
            TemporarySettings { settings: settings.collect(), pauses: pauses.collect() };
        Decision {
            response: (),
            changes: self
                .is_group()
                .then_some(Change::TemporarySettings(temporary))
                .into_iter()
                .collect(),
        }
    }

    /// Skips what is no longer valid: a balancer may have been removed, and this member's file may differ.
    pub(super) fn install_temporary_settings(
        &mut self,
        TemporarySettings { settings, pauses }: TemporarySettings,
        now: Moment,
    ) {
        let left = |end_ms: u64| Duration::from_millis(end_ms.saturating_sub(now.wall_ms));
        // Twice, because one setting may be valid only after another.
        for (name, value, end_ms) in settings.iter().chain(&settings).cloned() {
            let _ = self.schedule_settings.set_temporary(
                &Map::from_iter([(name, value)]),
                left(end_ms),
                now,
            );
        }
        for (name, end_ms) in pauses {
            let _ = self.pause_balancer(name, left(end_ms), now);
        }
    }
}
