//! Extracts the writes from log entries without applying them. Watches use this, and so does the recovery of a region
//! that has lost its majority and can no longer commit the end of its log.
//!
//! In a recovery, the lost replicas may have committed and acknowledged any of these entries, so all writes are kept.
//! Extraction stops at the first change of the region's range or version. That loses nothing: a write that was accepted
//! after such a change arrives with a commit index that covers the change, which is then applied in the normal way.

use raft::eraftpb::{Entry, EntryType};
use skerry_proto::raft_cmdpb::admin_request::Command;

use super::Region;
use super::applier::add_request_to_batch;
use super::decode::decode;
use crate::Result;
use crate::engine::WriteBatch;

/// Returns the writes in `entries`, up to the first split or merge step. `region` must have the version that it had
/// before the first entry.
pub(crate) fn extract_writes(region: &Region, entries: &[Entry]) -> Result<WriteBatch> {
    let mut batch = WriteBatch::new();
    for entry in entries.iter().filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
        let command = decode(region, entry.index, &entry.data)?;
        let admin = command.admin_request.and_then(|request| request.command);
        if matches!(admin, Some(Command::Splits(_) | Command::Merge(_))) {
            break;
        }

        // The applier would refuse a write that was proposed at another version.
        let epoch = command.header.and_then(|header| header.region_epoch).unwrap_or_default();
        if epoch.version == region.epoch().version {
            for request in command.requests {
                add_request_to_batch(&mut batch, request);
            }
        }
    }
    Ok(batch)
}
