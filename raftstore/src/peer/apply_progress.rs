//! How far the apply worker has got with a replica's log. It runs on another thread, so it may be further by now.

use raft::eraftpb::Entry;
use skerry_proto::raft_serverpb::RaftApplyState;

/// The entries that the apply worker has been given, and those that it has reported as applied.
#[derive(Debug)]
pub(super) struct ApplyProgress {
    state: RaftApplyState,
    applied_term: u64,
    scheduled_index: u64,
}

impl ApplyProgress {
    /// Starts from a state in the data engine, whose last applied entry is of `applied_term`.
    pub(super) fn new(state: RaftApplyState, applied_term: u64) -> ApplyProgress {
        ApplyProgress { state, applied_term, scheduled_index: state.applied_index }
    }

    /// The state that the apply worker last reported.
    pub(super) fn state(&self) -> RaftApplyState {
        self.state
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.state.applied_index
    }

    /// The term of the last applied entry.
    pub(super) fn applied_term(&self) -> u64 {
        self.applied_term
    }

    /// The index of the last entry handed to the apply worker.
    pub(super) fn scheduled_index(&self) -> u64 {
        self.scheduled_index
    }

    /// Whether the apply worker has reported on all entries that it was given.
    pub(super) fn is_idle(&self) -> bool {
        self.scheduled_index == self.state.applied_index
    }

    /// Records that `entries` go to the apply worker next.
    pub(super) fn on_scheduled(&mut self, entries: &[Entry]) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        assert_eq!(first.index, self.scheduled_index + 1, "entries for apply have a gap");
        self.scheduled_index = last.index;
    }

    /// Records a result of the apply worker.
    pub(super) fn on_applied(&mut self, state: RaftApplyState, applied_term: u64) {
        self.state = state;
        self.applied_term = applied_term;
    }
}
