//! The snapshot that raft wants to send. It is built in the background while raft polls for it. Raft polls through a
//! shared reference, so the state is kept in cells.

use std::cell::RefCell;

use raft::eraftpb::Snapshot;

/// The progress of a snapshot that raft wants to send to a follower.
#[derive(Debug, Default)]
enum BuildState {
    #[default]
    Idle,
    /// Raft asked for one, but the build has not been requested yet.
    Requested,
    Building,
    /// Ready for raft to take.
    Built(BuiltSnapshot),
}

#[derive(Debug)]
struct BuiltSnapshot {
    snapshot: Box<Snapshot>,
    /// How many times it was sent.
    attempts: u32,
}

/// How many times a snapshot is sent before it is rebuilt: the follower may be refusing it because it is corrupt.
const SEND_ATTEMPTS_MAX: u32 = 5;

/// One replica's snapshot for its followers.
#[derive(Default)]
pub(crate) struct OutgoingSnapshot {
    build: RefCell<BuildState>,
    /// The last snapshot that raft took. Kept to retry a failed transfer.
    taken: RefCell<Option<BuiltSnapshot>>,
    /// The index of the newest snapshot whose files are on disk.
    pub(crate) stored_index: Option<u64>,
}

impl OutgoingSnapshot {
    /// Returns the built snapshot if it `is_usable`. Otherwise requests a new one, unless a build is running.
    pub(super) fn take(&self, is_usable: impl Fn(&Snapshot) -> bool) -> Option<Snapshot> {
        let next = match self.build.take() {
            BuildState::Built(built) if is_usable(&built.snapshot) => {
                let snapshot = Snapshot::clone(&built.snapshot);
                self.taken.replace(Some(BuiltSnapshot { attempts: built.attempts + 1, ..built }));
                return Some(snapshot);
            }
            BuildState::Building => BuildState::Building,
            _ => BuildState::Requested,
        };
        self.build.replace(next);
        None
    }

    /// Whether raft has asked for a snapshot whose build has not started.
    pub(crate) fn is_requested(&self) -> bool {
        matches!(*self.build.borrow(), BuildState::Requested)
    }

    /// Returns true if the caller must request a build, and marks the build as started.
    pub(crate) fn start_build(&self) -> bool {
        let is_requested = self.is_requested();
        if is_requested {
            self.build.replace(BuildState::Building);
        }
        is_requested
    }

    /// Records the result of a build. After a failure (`None`), raft may ask again.
    pub(crate) fn on_built(&self, snapshot: Option<Box<Snapshot>>) {
        let built = snapshot.map(|snapshot| BuiltSnapshot { snapshot, attempts: 0 });
        self.build.replace(built.map_or(BuildState::Idle, BuildState::Built));
    }

    /// After a failed transfer, offers raft the same snapshot again if it still `is_usable`. A large one is offered for
    /// as long as its files are kept: a busy receiver must not cause minutes of building.
    pub(crate) fn offer_again(&self, is_large: bool, is_usable: impl Fn(&Snapshot) -> bool) {
        let Some(taken) = self.taken.take() else { return };
        let has_newer =
            matches!(*self.build.borrow(), BuildState::Building | BuildState::Built(..));
        if is_usable(&taken.snapshot)
            && (is_large || taken.attempts < SEND_ATTEMPTS_MAX)
            && !has_newer
        {
            self.build.replace(BuildState::Built(taken));
        }
    }

    /// Whether a snapshot is requested, being built, or waiting for raft to take it.
    pub(crate) fn is_pending(&self) -> bool {
        !matches!(*self.build.borrow(), BuildState::Idle)
    }

    /// Drops a built snapshot, or a request for which no build has started. A running build continues.
    pub(crate) fn cancel(&self) {
        if !matches!(*self.build.borrow(), BuildState::Building) {
            self.build.replace(BuildState::Idle);
        }
    }

    /// Discards a built snapshot that raft has not taken. Raft asks again if it still needs one.
    pub(crate) fn discard(&self) {
        if matches!(*self.build.borrow(), BuildState::Built(..)) {
            self.build.replace(BuildState::Idle);
        }
    }
}
