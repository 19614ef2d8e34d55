//! Disk invariants: every disk could survive a power loss now, and replicas at the same applied index hold equal data.

use prost::Message as _;
use skerry_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState};
use skerry_raftstore::engine::keys::{self, DataSpace};
use skerry_raftstore::engine::{ColumnFamily, View};

use super::replicas::{describe_replica, has_region_data};
use super::*;
use crate::node::Node;
use crate::trace::Digest;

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
                let first_digest = *self.data_digests.entry((region.id, applied)).or_insert(digest);
                let may_be_ahead = self.ingested.contains(&(region.id, applied + 1));
                ensure(first_digest == digest || may_be_ahead, SAME_DATA, || {
                    format!("{}: {region} {} at applied index {applied}", node.id, region.bounds())
                })?;
            }
        }
        Ok(())
    }
}

/// Checks that a replica's log covers everything between its truncated and applied indexes, and still has the entries
/// that would be applied again after a power loss.
fn check_log(node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
    let region_id = status.region.id;
    let bounds = node.disk().log().bounds(region_id).expect("in-memory reads succeed");
    let evidence = || {
        let entries = bounds.map_or("no entries".into(), |bounds| {
            format!("entries {} to {}", bounds.first, bounds.last)
        });
        format!("{}; its log has {entries}", describe_replica(node, status))
    };
    let state = apply_state(node.disk().engine().view().as_ref(), region_id);

    let has_no_gap = match bounds {
        Some(bounds) => {
            bounds.first <= status.truncated + 1
                && status.applied <= bounds.last.max(status.truncated)
        }
        None => status.applied <= status.truncated,
    };
    ensure(has_no_gap, LOG_HAS_NO_GAP, evidence)?;

    let last = bounds.map_or(0, |bounds| bounds.last);
    let covered_index = state.truncated_state.unwrap_or_default().index.max(last);
    ensure(state.applied_index <= covered_index, APPLIED_IS_LOGGED, evidence)?;

    let removed_index = bounds.map_or(0, |bounds| bounds.first - 1);
    let key = keys::apply_state(region_id);
    let durable_applied = node.disk().get_durable(ColumnFamily::Raft, &key).map_or(0, |bytes| {
        RaftApplyState::decode(bytes).expect("stores write valid data").applied_index
    });
    ensure(removed_index <= durable_applied, TRUNCATION_IS_SAFE, || {
        format!("{}, and its durable applied index is {durable_applied}", evidence())
    })
}

/// Reads a region's apply state, or returns the default if none is stored.
pub(crate) fn apply_state(view: &dyn View, region_id: u64) -> RaftApplyState {
    let bytes = view
        .get(ColumnFamily::Raft, &keys::apply_state(region_id))
        .expect("in-memory reads succeed");
    bytes.map_or_else(RaftApplyState::default, |bytes| {
        RaftApplyState::decode(bytes).expect("stores write valid data")
    })
}

/// Returns every initialised region in the normal state, with a digest of its data and its applied index.
pub(crate) fn region_digests(view: &dyn View) -> Vec<(Region, u64, u64)> {
    let range = keys::region_state_range();
    let mut cursor = view.cursor(ColumnFamily::Raft, &range).expect("in-memory reads succeed");

    let mut is_valid = cursor.seek_to_first().expect("in-memory reads succeed");
    let mut digests = Vec::new();
    while is_valid {
        let state = RegionLocalState::decode(cursor.value()).expect("stores write valid data");
        let region = state.region.clone().unwrap_or_default();
        if state.state() == PeerState::Normal && !region.peers.is_empty() {
            let applied = apply_state(view, region.id).applied_index;
            let digest = region_digest(view, &region);
            digests.push((region, digest, applied));
        }
        is_valid = cursor.next().expect("in-memory reads succeed");
    }
    digests
}

/// Hashes a region's metadata and all pairs in its range.
fn region_digest(view: &dyn View, region: &Region) -> u64 {
    let mut digest = Digest::default();
    digest.write_bytes(&region.encode_to_vec());

    for family in ColumnFamily::DATA {
        for space in DataSpace::ALL {
            let range = space.range(&region.start_key, &region.end_key);
            let mut cursor = view.cursor(family, &range).expect("in-memory reads succeed");
            let mut is_valid = cursor.seek_to_first().expect("in-memory reads succeed");
            while is_valid {
                digest.write_bytes(cursor.key());
                digest.write_bytes(cursor.value());
                is_valid = cursor.next().expect("in-memory reads succeed");
            }
        }
    }
    digest.value()
}
