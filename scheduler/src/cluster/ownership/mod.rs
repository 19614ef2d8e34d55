//! Decides whether this cluster owns a backup location, and issues the [stamps](crate::state::history) of its objects.
//!
//! A *location* is the URL under which backups are stored. A backup sends the stamps of the newest objects in the
//! location. The cluster is not the owner:
//!
//! * if its history lacks one of them. It was rolled back, or a copy of it has written there;
//! * if the stores were rolled back without the scheduler, as their [generations](super::stale_copy) reveal;
//! * if all stores are on other hosts or paths than at the last stamp. It may be a copy that has started before the
//!   original, and only an operator can tell that from a move.
//!
//! **Invariant.** A stamp that the history lacks never becomes a part of it, unless the stores prove that only the
//! scheduler was rolled back. Checked by `a_rolled_back_cluster_never_regains_its_location`.

use serde::{Deserialize, Serialize};
use skerry_proto::metapb::Store;
use skerry_proto::types::{StoreId, Ts};

use super::{Cluster, Decision};
use crate::Result;
use crate::persist::Change;
use crate::state::history::{HistoryStamp, Ownership, StoreLocation, Timeline};
use crate::state::records::Record;
use crate::state::stores::{StoreRecord, Stores};

mod timelines;

/// The most timelines that are remembered. A location that was last written in an older one is no longer recognised.
const TIMELINES_MAX: usize = 1_000;
/// The most timelines in a stamp. Few are needed: two branches can only meet in a location just after their fork.
const TIMELINES_IN_STAMP: usize = 8;

/// A backup writer's request to check that this cluster owns a location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OwnerCheck {
    /// The newest objects in the location. Empty for a new location.
    pub found: Vec<StampedObject>,
    /// Whether the caller is about to write an object.
    pub wants_stamp: bool,
    /// A random number, for the id of a new timeline.
    pub nonce: u64,
}

impl OwnerCheck {
    /// Whether `decision` only lets the owner continue. A refusal, the claim of a new location, and the takeover by a
    /// new leader, which begins a timeline, all belong in the audit log.
    pub(crate) fn is_routine(&self, decision: &Decision<OwnerVerdict>) -> bool {
        let is_granted = matches!(decision.response, OwnerVerdict::Owner(_));
        let is_claim = self.wants_stamp && self.found.iter().all(|object| object.stamp.is_none());
        let changes_timelines = decision
            .changes
            .iter()
            .any(|change| matches!(change, Change::Record(Record::Timelines(_))));
        is_granted && !is_claim && !changes_timelines
    }
}

/// The origin of an object in a backup location.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StampedObject {
    /// `None` for an object without a stamp, which is older than all stamped ones.
    pub stamp: Option<HistoryStamp>,
    /// A timestamp from the time at which the object was written.
    pub ts: u64,
}

/// The response to an [`OwnerCheck`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OwnerVerdict {
    /// The cluster owns the location, and may write to it.
    Owner(OwnerGrant),
    /// The location has a stamp that is not in this cluster's history.
    Diverged,
    /// All stores have changed host or path, and no operator has confirmed the move.
    Moved,
    /// Too few stores have reported to this scheduler to tell whether the cluster has moved.
    TooEarly,
}

/// The details that the owner of a location needs in order to write to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerGrant {
    /// The newest stamp of the cluster: a new one, if the caller wants one.
    pub stamp: HistoryStamp,
    /// The stores may lack a few seconds of the data in objects that were written up to this Unix millisecond. It is 0
    /// unless the scheduler was started from an old copy.
    pub uncertain_until_ms: u64,
}

/// The cluster's [history](crate::state::history), and where its stores were when it issued the last stamp.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The cluster's timelines, oldest first.
    timelines: Vec<Timeline>,
    ownership: Ownership,
    /// The timeline that this leader has begun. Not persisted.
    own_timeline: Option<u64>,
}

impl Cluster {
    /// Decides whether the cluster owns the location that `check` describes. If so, issues a new stamp on request.
    pub fn check_owner(&mut self, check: &OwnerCheck) -> Result<Decision<OwnerVerdict>> {
        self.check_bootstrapped()?;
        self.backups.check_not_standby()?;
        Ok(self.history.check_owner(check, self.placement.store_records()))
    }
}

impl History {
    pub(super) fn install_timelines(&mut self, timelines: Vec<Timeline>) {
        self.timelines = timelines;
    }

    pub(super) fn install_ownership(&mut self, ownership: Ownership) {
        self.ownership = ownership;
    }

    /// Whether all stores have changed host or path, and no operator has confirmed that.
    pub(super) fn has_moved(&self) -> bool {
        self.ownership.moved_after.is_some()
    }

    pub(super) fn confirm_move(&self) -> Record {
        Record::Ownership(Ownership { moved_after: None, ..self.ownership.clone() })
    }

    fn check_owner(&mut self, check: &OwnerCheck, stores: &Stores) -> Decision<OwnerVerdict> {
        let mut ownership = self.ownership.clone();
        if !update_store_locations(stores, &mut ownership, check.wants_stamp) {
            return Decision::unchanged(OwnerVerdict::TooEarly);
        }

        let mut history =
            HistoryStamp { sequence: ownership.sequence, timelines: self.timelines.clone() };
        for object in &check.found {
            recover_lost_stamps(&mut history, object, ownership.forgotten_until_ms);
        }

        // A process that is resumed from a snapshot of its memory keeps its timeline. It must leave that timeline, or
        // it would issue the lost stamps again and then mistake them for its own.
        let mut stamps = check.found.iter().filter_map(|object| object.stamp.as_ref());
        let has_lost_own_stamps = stamps.any(|stamp| {
            stamp.sequence > history.sequence
                && stamp.timelines.iter().any(|timeline| Some(timeline.id) == self.own_timeline)
        });
        let last_timeline = history.timelines.last().map(|timeline| timeline.id);
        if has_lost_own_stamps || self.own_timeline.is_none() || self.own_timeline != last_timeline
        {
            self.begin_timeline(&mut history, check.nonce);
        }

        let response = match refusal(&history, &ownership, &check.found) {
            Some(verdict) => verdict,
            None => {
                if check.wants_stamp {
                    history.sequence += 1;
                }
                OwnerVerdict::Owner(OwnerGrant {
                    stamp: truncated_stamp(&history),
                    uncertain_until_ms: ownership.forgotten_until_ms,
                })
            }
        };
        ownership.sequence = history.sequence;

        let mut changes = Vec::new();
        if history.timelines != self.timelines {
            changes.push(Change::Record(Record::Timelines(history.timelines)));
        }
        if ownership != self.ownership {
            changes.push(Change::Record(Record::Ownership(ownership)));
        }
        Decision { response, changes }
    }

    /// Returns the changes that record a rollback of `store`, if its directory is older than at the last stamp.
    pub(super) fn record_rolled_back_store(&self, store: &Store, replicas_max: u32) -> Vec<Change> {
        let mut ownership = self.ownership.clone();
        let location = ownership.stores.get_mut(&store.id);
        let Some(location) = location.filter(|location| store.generation < location.generation)
        else {
            return Vec::new();
        };
        location.generation = store.generation;
        ownership.rolled_back_stores.insert(store.id);

        // Raft repairs a minority of a region's replicas. Beyond that, it is unknown how much of the history is
        // left, so the cluster disowns all of it.
        let replicas = ownership.stores.len().min(replicas_max as usize);
        let has_lost_writes = 2 * ownership.rolled_back_stores.len() > replicas;
        let mut changes = vec![Change::Record(Record::Ownership(ownership))];
        if has_lost_writes {
            let unknown = Timeline { id: 0, first_sequence: 0, end_ms: Some(0) };
            changes.push(Change::Record(Record::Timelines(vec![unknown])));
        }
        changes
    }

    /// Returns the row that lets a scheduler from an old copy recognise its forgotten stamps.
    pub(super) fn record_lost_stamps(&self, forgotten_until_ms: u64) -> Change {
        Change::Record(Record::Ownership(Ownership {
            forgotten_until_ms,
            ..self.ownership.clone()
        }))
    }

    /// Appends a timeline for this leader to `history`, and drops the oldest ones beyond [`TIMELINES_MAX`].
    fn begin_timeline(&mut self, history: &mut HistoryStamp, id: u64) {
        history.timelines.push(Timeline { id, first_sequence: history.sequence + 1, end_ms: None });
        history.timelines.drain(..history.timelines.len().saturating_sub(TIMELINES_MAX));
        self.own_timeline = Some(id);
    }

    /// Lets a test stand in for a change of the leader, or for a snapshot of its memory.
    #[cfg(test)]
    pub(super) fn own_timeline_mut(&mut self) -> &mut Option<u64> {
        &mut self.own_timeline
    }
}

/// Records where the stores are, and whether all have moved. Returns `false` if too few have reported to decide.
fn update_store_locations(stores: &Stores, ownership: &mut Ownership, is_stamping: bool) -> bool {
    let record_of = |id: u64| stores.registered(StoreId::new(id)).ok();
    ownership.stores.retain(|id, _| record_of(*id).is_some());

    // Count only stores that have reported: in a copied cluster, the other records still describe the original.
    let mut reported_count = 0;
    let mut has_any_stayed = ownership.stores.is_empty();
    for (id, location) in &ownership.stores {
        if let Some(current) = record_of(*id).and_then(reported_location) {
            reported_count += 1;
            has_any_stayed |= location.is_same_location(&current);
        }
    }

    if !has_any_stayed {
        if 2 * reported_count <= ownership.stores.len() {
            return false;
        }
        ownership.moved_after = Some(ownership.sequence);
    }
    if is_stamping && reported_count == ownership.stores.len() {
        ownership.rolled_back_stores.clear();
    }

    for record in stores.without_tombstones() {
        let Some(mut location) = reported_location(record) else { continue };
        // The recorded generation is the one at the last stamp, so only a new stamp advances it.
        if !is_stamping {
            let recorded = ownership.stores.get(&record.store.id);
            location.generation = recorded.map_or(0, |recorded| recorded.generation);
        }
        ownership.stores.insert(record.store.id, location);
    }
    true
}

/// Returns the store's location and generation, or `None` if it has not sent this scheduler a heartbeat.
fn reported_location(record: &StoreRecord) -> Option<StoreLocation> {
    record.heartbeat.as_ref()?;
    let Store { address, deploy_path, .. } = &record.store;

    // The port is ignored, because a playground may choose a new one at each start.
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    Some(StoreLocation {
        host: host.to_string(),
        data_dir: deploy_path.clone(),
        generation: record.report.generation,
    })
}

/// Returns the reason why the cluster does not own a location with these objects, or `None` if it does.
fn refusal(
    history: &HistoryStamp,
    ownership: &Ownership,
    objects: &[StampedObject],
) -> Option<OwnerVerdict> {
    let sequence_of =
        |object: &StampedObject| object.stamp.as_ref().map_or(0, |stamp| stamp.sequence);
    let newest = objects.iter().map(sequence_of).max()?;

    // Only the newest stamp must be in the history. An older one may predate all remembered timelines, and the writer
    // of the newest has already checked it.
    let is_foreign = |stamp: &HistoryStamp| {
        history.conflicts_with(stamp) || (stamp.sequence == newest && !history.contains(stamp))
    };
    let has_foreign = objects.iter().filter_map(|object| object.stamp.as_ref()).any(is_foreign);
    if has_foreign {
        return Some(OwnerVerdict::Diverged);
    }

    (ownership.moved_after >= Some(newest)).then_some(OwnerVerdict::Moved)
}

/// Extends the history up to `object`, if the stores prove that only the scheduler has forgotten its stamp.
fn recover_lost_stamps(
    history: &mut HistoryStamp,
    object: &StampedObject,
    forgotten_until_ms: u64,
) {
    let Some(stamp) = &object.stamp else { return };
    let is_forgotten = stamp.sequence > history.sequence
        && Ts::from(object.ts).physical_ms() < forgotten_until_ms
        && !history.conflicts_with(stamp);
    if !is_forgotten {
        return;
    }

    let last_sequence = history.sequence;
    history.timelines.retain(|timeline| timeline.first_sequence <= last_sequence);
    history
        .timelines
        .extend(stamp.timelines.iter().filter(|timeline| timeline.first_sequence > last_sequence));
    history.sequence = stamp.sequence;
}

/// Returns the newest point of `history`, with only the last timelines that have issued stamps.
fn truncated_stamp(history: &HistoryStamp) -> HistoryStamp {
    let mut timelines: Vec<Timeline> = history.timelines.iter().rev().copied().collect();
    timelines.dedup_by_key(|timeline| timeline.first_sequence);
    timelines.truncate(TIMELINES_IN_STAMP);
    timelines.reverse();
    HistoryStamp { sequence: history.sequence, timelines }
}
