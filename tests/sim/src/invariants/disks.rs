//! Disk invariants: every disk could survive a power loss now, and replicas at the same applied index hold equal data.

use prost::Message as _;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, View};

use super::super::node::Node;
use super::super::trace::Digest;
use super::replicas::{describe_replica, has_region_data};
use super::*;

impl Invariants {
    /// Checks the disks of all running stores.
    pub fn check_disks(&mut self, nodes: &[Node]) -> Result<(), InvariantViolation> {
        self.ingested.extend(nodes.iter().flat_map(|node| node.disk().take_ingested()));
        for node in nodes.iter().filter(|node| node.store.is_some()) {
            let view = node.disk().engine().view();
            for status in self.statuses[node.number].values() {
                if has_region_data(status) && !status.is_destroying {
                    check_log(node, status)?;
                }
            }
            for (region, digest, applied) in region_digests(&*view) {
                let known = *self.data_digests.entry((region.id, applied)).or_insert(digest);
                let may_be_ahead = self.ingested.contains(&(region.id, applied + 1));
                ensure(known == digest || may_be_ahead, SAME_DATA, || {
                    format!("{}: {region} {} at applied index {applied}", node.id, region.bounds())
                })?;
            }
        }
        Ok(())
    }
}

fn check_log(node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
    let region_id = status.region.id;
    let bounds = node.disk().log().bounds(region_id).expect("memory is read");
    let told = || format!("{}; its log has {bounds:?}", describe_replica(node, status));
    let applied = apply_state(node.disk().engine().view().as_ref(), region_id);
    let is_whole = match bounds {
        Some(bounds) => {
            bounds.first <= status.truncated + 1
                && status.applied <= bounds.last.max(status.truncated)
        }
        None => status.applied <= status.truncated,
    };
    ensure(is_whole, LOG_HAS_NO_GAP, told)?;
    let last = bounds.map_or(0, |bounds| bounds.last);
    let reach = applied.truncated_state.unwrap_or_default().index.max(last);
    ensure(applied.applied_index <= reach, APPLIED_IS_LOGGED, told)?;
    let cut = bounds.map_or(0, |bounds| bounds.first - 1);
    let key = keys::apply_state(region_id);
    let durable = node
        .disk()
        .get_durable(ColumnFamily::Raft, &key)
        .map_or(0, |bytes| RaftApplyState::decode(bytes).expect("a store wrote it").applied_index);
    ensure(cut <= durable, TRUNCATION_IS_SAFE, || {
        format!("{}, durably applied is {durable}", told())
    })
}

pub(crate) fn apply_state(view: &dyn View, region_id: u64) -> RaftApplyState {
    let bytes =
        view.get(ColumnFamily::Raft, &keys::apply_state(region_id)).expect("memory is read");
    bytes.map_or_else(RaftApplyState::default, |bytes| {
        RaftApplyState::decode(bytes).expect("a store wrote it")
    })
}

/// Returns every initialised region in the normal state, with a digest of its data and its applied index.
pub(crate) fn region_digests(view: &dyn View) -> Vec<(Region, u64, u64)> {
    let (start, end) = keys::region_state_range();
    let range = KeyRange::new(start, end);
    let mut cursor = view.cursor(ColumnFamily::Raft, &range).expect("memory is read");
    let mut stands = cursor.seek_to_first().expect("memory is read");
    let mut found = Vec::new();
    while stands {
        let state = RegionLocalState::decode(cursor.value()).expect("a store wrote it");
        let region = state.region.clone().unwrap_or_default();
        if state.state() == PeerState::Normal && !region.peers.is_empty() {
            let applied = apply_state(view, region.id).applied_index;
            let digest = region_digest(view, &region);
            found.push((region, digest, applied));
        }
        stands = cursor.next().expect("memory is read");
    }
    found
}

/// Hashes a region's metadata and all pairs in its range.
fn region_digest(view: &dyn View, region: &Region) -> u64 {
    let mut digest = Digest::default();
    digest.write_bytes(&region.encode_to_vec());
    for family in ColumnFamily::DATA {
        for space in DataSpace::ALL {
            let (start, end) = space.range(&region.start_key, &region.end_key);
            let range = KeyRange::new(start, end);
            let mut cursor = view.cursor(family, &range).expect("memory is read");
            let mut stands = cursor.seek_to_first().expect("memory is read");
            while stands {
                digest.write_bytes(cursor.key());
                digest.write_bytes(cursor.value());
                stands = cursor.next().expect("memory is read");
            }
        }
    }
    digest.value()
}
