//! The bodies of a replica's [planted bugs](crate::planted). Production runs none of them.

use raft::eraftpb::ConfChangeV2;

use super::Peer;
use crate::engine::{ColumnFamily, WriteBatch, keys};
use crate::message::effects::Effects;
use crate::message::reply::Refusal;

/// `AcknowledgeBeforePersist`: sends the acknowledgements that the log writer should send after its write.
pub(super) fn send_acknowledgements(effects: &mut Effects) {
    for task in &mut effects.log {
        effects.send.append(&mut task.acknowledgements);
    }
}

/// `TombstoneForgotten`: deletes the region's state instead of writing a tombstone.
pub(super) fn delete_state(region_id: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.delete(ColumnFamily::Raft, keys::region_state(region_id));
    batch
}

/// `JointLeftEarly`: makes raft leave a joint configuration without a log entry.
pub(super) fn leave_joint(peer: &mut Peer) {
    peer.raft_group
        .apply_conf_change(&ConfChangeV2::default())
        .expect("the configuration is joint");
}

/// `AnswersAtStepDown`: refuses proposals whose entries may still commit.
pub(super) fn refuse_proposals(peer: &mut Peer) {
    for proposal in peer.proposals.take_decided(u64::MAX, u64::MAX) {
        proposal.waiters.refuse(Refusal::StaleCommand);
    }
}
