//! The side effects that an actor requests, as plain values. The actor's driver (a thread or the simulator) delivers
//! them to the queues, the network and the disk.

use std::ops::Range;
use std::sync::Arc;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::region::compare_ends;
use skerry_proto::types::{PeerId, RegionId};

use crate::message::{
    ApplyMessage, ApplyResult, BackgroundTask, LogTask, Persisted, SnapshotBuildTask, StoreMessage,
    WorkerMessage,
};
use crate::region::size::{DataAmount, SizeEstimate};

/// The effects of one round, in the order they arose.
#[derive(Debug, Default)]
pub struct Effects {
    /// Raft messages for other stores.
    pub send: Vec<RaftMessage>,
    /// Tasks for the log writer.
    pub log: Vec<LogTask>,
    /// Messages for the apply workers.
    pub apply: Vec<ApplyMessage>,
    /// Messages for the store worker.
    pub store: Vec<StoreMessage>,
    /// Messages for raft workers. Each goes to the worker that owns its region.
    pub workers: Vec<WorkerMessage>,
    /// Results of the log writer, for raft workers.
    pub persisted: Vec<Persisted>,
    /// Results of an apply worker, for raft workers.
    pub applied: Vec<ApplyResult>,
    /// Tasks for the background worker.
    pub background: Vec<BackgroundTask>,
    /// Tasks for the snapshot builder.
    pub snapshot_builds: Vec<SnapshotBuildTask>,
    /// Region heartbeats for the scheduler.
    pub reports: Vec<RegionReport>,
    /// Requests to the scheduler for the ids that splits need.
    pub split_requests: Vec<AskSplit>,
    /// Requests to the scheduler to check the membership of replicas that hear from no peer.
    pub orphaned: Vec<OrphanedPeer>,
}

/// A leaderless replica that has asked all its known peers whether it is still a member, with no response. Their stores
/// may all be gone.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OrphanedPeer {
    pub region_id: RegionId,
    pub peer: metapb::Peer,
}

impl OrphanedPeer {
    /// Returns a tombstone message if the scheduler's `region` does not list the replica. The replica acts on it only
    /// if that region is newer than its own.
    pub fn tombstone_if_removed(&self, region: &metapb::Region) -> Option<RaftMessage> {
        let is_member = region.peer_by_id(self.peer.peer_id()).is_some();
        if region.region_id() != self.region_id || is_member {
            return None;
        }
        Some(RaftMessage { region_epoch: region.region_epoch, ..self.tombstone() })
    }

    /// Returns a tombstone message if newer regions cover all keys of `local_region`, the region as the replica knows
    /// it. `scheduler_regions` are the scheduler's regions in key order, from the start of `local_region` on.
    pub fn tombstone_if_superseded(
        &self,
        local_region: &metapb::Region,
        scheduler_regions: &[metapb::Region],
    ) -> Option<RaftMessage> {
        let mut covered_until = &local_region.start_key;
        for region in scheduler_regions {
            let is_newer = region.id != local_region.id
                && region.epoch().version > local_region.epoch().version;
            if !is_newer || !region.contains_key(covered_until) {
                return None;
            }

            if compare_ends(&region.end_key, &local_region.end_key).is_ge() {
                return Some(RaftMessage { is_region_gone: true, ..self.tombstone() });
            }
            covered_until = &region.end_key;
        }
        None
    }

    fn tombstone(&self) -> RaftMessage {
        RaftMessage {
            region_id: self.region_id.get(),
            // The sender is not a replica.
            from_peer: Some(metapb::Peer::default()),
            to_peer: Some(self.peer),
            is_tombstone: true,
            ..RaftMessage::default()
        }
    }
}

/// A request to the scheduler for the ids to split a region at `keys`.
#[derive(Clone, Debug, PartialEq)]
pub struct AskSplit {
    pub region: Arc<metapb::Region>,
    /// The region's leader.
    pub peer: metapb::Peer,
    pub keys: Vec<bytes::Bytes>,
}

/// A leader's region heartbeat to the scheduler.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionReport {
    pub region: metapb::Region,
    pub leader: metapb::Peer,
    /// The leader's term.
    pub term: u64,
    /// Replicas that need a snapshot to catch up.
    pub pending: Vec<PeerId>,
    /// Replicas that have been silent, and for how many ticks.
    pub down: Vec<(PeerId, u64)>,
    /// The region's approximate size, or `None` if the leader does not know it yet.
    pub size: Option<SizeEstimate>,
    /// Data written since the last report.
    pub written: DataAmount,
    /// Data read at the leader since the last report.
    pub read: DataAmount,
    /// The period that `written` and `read` cover, on the monotonic clock.
    pub interval: Range<MonotonicTime>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica that receives a tombstone deletes its data.
    #[test]
    fn only_a_replica_that_its_own_region_does_not_list_gets_a_tombstone() {
        let peer = |id| metapb::Peer { id, store_id: id, ..metapb::Peer::default() };
        let region_epoch = Some(metapb::RegionEpoch { conf_ver: 7, version: 3 });
        let region =
            metapb::Region { id: 1, region_epoch, peers: vec![peer(2)], ..Default::default() };
        let verdict = |region_id, id| {
            OrphanedPeer { region_id: RegionId::new(region_id), peer: peer(id) }
                .tombstone_if_removed(&region)
        };

        assert_eq!(verdict(1, 2), None, "it is a member");
        assert_eq!(verdict(9, 3), None, "of another region");

        let tombstone = verdict(1, 3).expect("it is none");
        assert!(tombstone.is_tombstone && tombstone.region_id == 1);
        assert_eq!((tombstone.to_peer, tombstone.region_epoch), (Some(peer(3)), region_epoch));
    }

    #[test]
    fn a_region_is_gone_only_if_newer_ones_have_all_its_keys() {
        let region = |id, start: &'static str, end: &'static str, version| metapb::Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            peers: Vec::new(),
        };
        let orphan = OrphanedPeer { region_id: RegionId::new(1), peer: metapb::Peer::default() };
        let is_gone =
            |known: &[_]| orphan.tombstone_if_superseded(&region(1, "c", "m", 5), known).is_some();

        assert!(is_gone(&[region(2, "", "", 6)]));
        assert!(is_gone(&[region(2, "a", "f", 7), region(3, "f", "m", 7)]));

        assert!(!is_gone(&[region(2, "a", "f", 7)]), "its other part may not have reported yet");
        assert!(!is_gone(&[region(2, "a", "f", 7), region(3, "g", "z", 7)]), "there is a hole");
        assert!(!is_gone(&[region(2, "a", "f", 7), region(1, "f", "m", 7)]), "it was split");
        assert!(!is_gone(&[region(2, "", "", 4)]), "the scheduler is behind");
    }
}
