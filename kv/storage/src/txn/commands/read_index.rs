//! ReadIndex: returns the index that another replica must have applied before it may serve a transactional read.
//!
//! It runs on the leader, as a read. It raises `max_ts`, so that nothing outside the log can still commit at or below
//! the read timestamp, and it fails on a blocking in-memory lock. Every write that the read must see is then applied on
//! the leader, as an acknowledged commit or as a lock, so the leader's applied index is enough.
//!
//! The command guarantees nothing for reads without a timestamp. A follower may have applied more than its
//! leader; only raft's own ReadIndex keeps the leader from falling behind that.

use prost::Message as _;
use skerry_proto::kvrpcpb::KeyRange;
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::types::Ts;
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::{ColumnFamily, keys};

use crate::mvcc::ReadRules;
use crate::storage::RegionView;
use crate::txn::error::Result;
use crate::txn::timestamps::concurrency::ConcurrencyManager;
use crate::txn::{ReadCommand, encode_range};

/// Prepares the leader for a read at another replica, and returns the index that the replica must apply.
#[derive(Clone, Debug)]
pub struct ReadIndex {
    /// The rules of the upcoming read.
    pub rules: ReadRules,
    /// The ranges of user keys that the upcoming read covers.
    pub ranges: Vec<KeyRange>,
}

impl ReadCommand for ReadIndex {
    /// The applied index; 0 on a store without a log.
    type Output = u64;

    fn required_max_ts(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        for KeyRange { start_key, end_key } in &self.ranges {
            concurrency.check_range(&encode_range(start_key, end_key), &self.rules)?;
        }
        Ok(())
    }

    fn run(&self, view: &RegionView) -> Result<u64> {
        let encoded = view.data.get(ColumnFamily::Raft, &keys::apply_state(view.region.id))?;
        let Some(encoded) = encoded else { return Ok(0) };

        let state = RaftApplyState::decode(encoded).map_err(|error| {
            let subject = format!("the apply state of {}", view.region);
            skerry_raftstore::Error::corrupted(CorruptionKind::Record, subject, error)
        })?;
        Ok(state.applied_index)
    }
}
