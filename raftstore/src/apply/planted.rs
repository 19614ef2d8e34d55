//! The bodies of the apply worker's [planted bugs](crate::planted). Production runs none of them.

use raft::eraftpb::{Entry, EntryType};
use skerry_proto::metapb::Region;
use skerry_proto::raft_cmdpb::ChangePeerV2Request;

use super::applier::add_request_to_batch;
use super::decode::decode;
use crate::engine::WriteBatch;
use crate::message::Applier;

/// Increments `conf_ver` a second time, for `ConfChangeTwice`.
pub(super) fn count_again(region: Region) -> Region {
    let mut epoch = region.epoch();
    epoch.conf_ver += 1;
    Region { region_epoch: Some(epoch), ..region }
}

/// Leaves the joint configuration without waiting for the entry that does so, for `JointLeftEarly`.
pub(super) fn leave_joint(region: &Region) -> Region {
    crate::region::change_peers(region, &ChangePeerV2Request::default())
        .expect("the region is in a joint configuration")
}

impl Applier {
    /// Repeats the writes of an entry that was already applied, for `ApplyTwice`.
    pub(super) fn apply_again(&self, entry: &Entry, batch: &mut WriteBatch) {
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let command = decode(&self.region, entry.index, &entry.data);
            for request in command.map(|command| command.requests).unwrap_or_default() {
                add_request_to_batch(batch, request);
            }
        }
    }
}
