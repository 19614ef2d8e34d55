//! Releases a store from replicas that it has found corrupted.
//!
//! The store does not run its replicas meanwhile, and repeats its request until none is left:
//!
//! 1. Nothing happens unless every region concerned has a leader and a healthy majority elsewhere.
//! 2. Each region removes the replica by an ordinary membership change. That commit *proves* the majority, however
//!    stale the scheduler's view is, and even if two stores ask at once.
//! 3. The store deletes the data, and the checkers make up for the missing replicas, under new ids.
//!
//! A store that gives up *all* replicas has lost its tombstones too. It is buried, and joins as a new store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_proto::metapb::{Region, RegionEpoch};
use skerry_proto::types::{PeerId, RegionId, StoreId};
use skerry_raftstore::region::is_joint;

use super::store_life::{changes_of, offline};
use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::schedule::operator::{Goal, Kind, Plan, Priority, Task};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;

/// The most removals that one request starts.
const STARTS_MAX: usize = 256;

/// For how long corruption is shown to operators.
const SHOWN_FOR: Duration = Duration::from_secs(86_400);

/// A store's request to be released.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// These two keep a copied directory from giving up the replicas of the original.
    pub cluster_id: u64,
    pub address: String,
    /// What is corrupted, without any key of a user.
    pub what: String,
    /// `None` for all.
    pub replicas: Option<Vec<CorruptedReplica>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CorruptedReplica {
    region_id: u64,
    peer_id: u64,
    conf_ver: u64,
    version: u64,
    start_key: Vec<u8>,
}

impl CorruptedReplica {
    /// The replica of `region` on `store`.
    pub fn of(region: &Region, store: StoreId) -> CorruptedReplica {
        let peer_id = region.peer_on_store(store).map_or(0, |peer| peer.id);
        let (RegionEpoch { conf_ver, version }, start_key) =
            (region.epoch(), region.start_key.to_vec());
        CorruptedReplica { region_id: region.id, peer_id, conf_ver, version, start_key }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Release {
    /// The store may delete the replicas.
    Done,
    /// This many are still members.
    Waiting { left: usize, reason: String },
    /// Waiting would not help.
    Refused(String),
}

/// Corruption that a store has asked to give up replicas for.
#[derive(Clone, Debug)]
pub struct Corruption {
    request: Request,
    /// Of the latest request; while the store waits, of the first.
    at: Moment,
    is_waiting: bool,
    /// Why the store keeps the replicas, and so cannot run.
    pub refusal: Option<String>,
}

/// `store at 10.0.0.1:20160 has given up 2 replicas, because table 000012.sst is corrupted`.
impl fmt::Display for Corruption {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request { address, what, replicas, .. } = &self.request;
        let count = match replicas.as_deref() {
            None => "all its replicas".to_string(),
            Some([_]) => "1 replica".to_string(),
            Some(several) => format!("{} replicas", several.len()),
        };
        match self.refusal {
            None => write!(
                formatter,
                "store at {address} has given up {count}, because {what} is corrupted"
            ),
            Some(_) => {
                write!(formatter, "store at {address} cannot run, because {what} is corrupted")
            }
        }
    }
}

impl Cluster {
    /// Takes the next step in releasing `store`. Safe to repeat.
    pub fn release(
        &mut self,
        store: StoreId,
        request: &Request,
        now: Moment,
    ) -> Result<Decision<Release>> {
        let known = self.store(store)?.clone();
        if request.cluster_id != self.id.get() || request.address != known.store.address {
            let reason = format!("{store} of this cluster is at {}", known.store.address);
            return Ok(Decision { answer: Release::Refused(reason), changes: vec![] });
        }
        if request.what.len() > 200 {
            return Err(invalid("the name of the corruption is too long"));
        }
        let members = self.members_among(store, request);
        if known.is_tombstone() && !members.is_empty() {
            // It was declared lost, and may have the last copy of these regions.
            let reason = format!("{store} was removed while regions still had replicas on it");
            return Ok(Decision { answer: Release::Refused(reason), changes: vec![] });
        }
        // An unknown region is missing from `members`, although it may still count the replica.
        if let Some(unknown) =
            request.replicas.iter().flatten().find(|it| self.has_not_reported(it))
        {
            let reason = format!("region {} has not reported to the scheduler", unknown.region_id);
            let answer = Release::Waiting { left: members.len() + 1, reason };
            return Ok(Decision { answer, changes: vec![] });
        }
        if let Some(answer) = self.hindrance(store, &members, now).filter(|_| !known.is_tombstone())
        {
            let is_waiting = matches!(answer, Release::Waiting { .. });
            if let Release::Waiting { reason, .. } | Release::Refused(reason) = &answer {
                self.note_corruption(store, request, Some(reason.clone()), is_waiting, now);
            }
            return Ok(Decision { answer, changes: vec![] });
        }
        self.note_corruption(store, request, None, false, now);
        let (mut changes, is_whole) = (Vec::new(), request.replicas.is_none());
        // Every region has committed the removal, so no quorum counts on this data any more.
        if members.is_empty() {
            let gone = self.bury_emptied(&offline(&known.store, true));
            changes.extend(changes_of(&known, gone).into_iter().filter(|_| is_whole));
            return Ok(Decision { answer: Release::Done, changes });
        }
        // An offline store gets no new replicas.
        changes.extend(
            changes_of(&known, offline(&known.store, false)).into_iter().filter(|_| is_whole),
        );
        let is_free =
            |it: &&Arc<RegionRecord>| self.operators.has_capacity(it.id(), Priority::Admin);
        let free: Vec<_> = members.iter().filter(is_free).take(STARTS_MAX).collect();
        // Steps cannot be built in a joint configuration. The store asks again after a checker has left it.
        for record in free.into_iter().filter(|record| !is_joint(&record.region)) {
            changes.extend(self.start(removal(record, store), record, now)?);
        }
        let reason = "their regions have not removed them yet".to_string();
        Ok(Decision { answer: Release::Waiting { left: members.len(), reason }, changes })
    }

    fn note_corruption(
        &mut self,
        store: StoreId,
        request: &Request,
        refusal: Option<String>,
        is_waiting: bool,
        now: Moment,
    ) {
        let earlier = self.corruptions.get(&store).filter(|it| it.is_waiting && is_waiting);
        let (request, at) = (request.clone(), earlier.map_or(now, |it| it.at));
        self.corruptions.insert(store, Corruption { request, at, is_waiting, refusal });
    }

    /// Returns the regions that may still count one of the corrupted replicas as a member.
    fn members_among(&self, store: StoreId, request: &Request) -> Vec<Arc<RegionRecord>> {
        let Some(replicas) = &request.replicas else {
            let all = self.regions.on(store).replicas.iter();
            return all.filter_map(|id| self.regions.get(id)).cloned().collect();
        };
        let counted = |replica: &CorruptedReplica| {
            let record = self.regions.get(RegionId::new(replica.region_id))?;
            // A record that is older than the replica may predate its addition, so its absence there proves nothing.
            let is_behind = record.region.epoch().conf_ver < replica.conf_ver;
            (is_behind || record.region.peer_by_id(PeerId::new(replica.peer_id)).is_some())
                .then(|| record.clone())
        };
        replicas.iter().filter_map(counted).collect()
    }

    /// An unknown region is either new, or was merged into one of a higher version.
    fn has_not_reported(&self, replica: &CorruptedReplica) -> bool {
        let successor = self.regions.by_key(&replica.start_key);
        self.regions.get(RegionId::new(replica.region_id)).is_none()
            && successor.is_none_or(|it| it.region.epoch().version <= replica.version)
    }

    /// Step 1.
    fn hindrance(
        &self,
        store: StoreId,
        members: &[Arc<RegionRecord>],
        now: Moment,
    ) -> Option<Release> {
        // First the one case in which waiting cannot help.
        let is_only_copy = |it: &&Arc<RegionRecord>| it.voters().all(|peer| peer.store() == store);
        if let Some(record) = members.iter().find(is_only_copy) {
            return Some(Release::Refused(format!("{} has no other replica", record.id())));
        }
        let reason = match members.iter().find(|record| self.needs(record, store, now)) {
            _ if !self.is_prepared => "too few regions have reported to the scheduler".to_string(),
            Some(record) => format!("{} has no healthy majority without this store", record.id()),
            None => return None,
        };
        Some(Release::Waiting { left: members.len(), reason })
    }

    /// The corruption of the last day. A refusal is over once the store runs again, or is removed.
    pub fn corruptions(&self, now: Moment) -> impl Iterator<Item = &Corruption> {
        let is_out = move |id: StoreId| {
            self.stores
                .get(id)
                .is_some_and(|it| !it.is_tombstone() && it.is_silent(now, self.patience()))
        };
        let grace = self.patience().disconnected;
        let shown =
            self.corruptions.iter().filter(move |(id, corruption)| match corruption.refusal {
                None => now.since(corruption.at) < SHOWN_FOR,
                // The regions that it led must first elect, and report. That is no fault.
                Some(_) if corruption.is_waiting && now.since(corruption.at) < grace => false,
                Some(_) => is_out(**id),
            });
        shown.map(|(_, corruption)| corruption)
    }
}

fn removal(record: &RegionRecord, store: StoreId) -> Plan {
    let task = Task::Reach(Goal::unchanged(record).without(store));
    // Above repairs, which would first copy the region to another store.
    let (name, kind, priority) = ("remove-corrupted-replica", Kind::Admin, Priority::Admin);
    Plan { region: record.id(), name, kind, priority, task }
}
