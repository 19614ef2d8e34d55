//! The snapshot that raft wants to send. It is built in the background while raft keeps asking for it. Raft asks
//! through a shared reference, hence the cells.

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
    /// Ready for raft to take. The number counts how often it was already sent.
    Built(Box<Snapshot>, u32),
}

/// How often a snapshot is sent before it is rebuilt: the follower may be refusing it because it is corrupt.
const SEND_ATTEMPTS_MAX: u32 = 5;

/// One replica's snapshot for its followers.
#[derive(Default)]
pub(crate) struct OutgoingSnapshot {
    build: RefCell<BuildState>,
    /// The last snapshot that raft took, and how often it was sent. Kept to retry a failed transfer.
    taken: RefCell<Option<(Box<Snapshot>, u32)>>,
    /// The index of the newest snapshot whose files are on disk.
    pub(crate) stored_index: Option<u64>,
}

impl OutgoingSnapshot {
    /// Returns the built snapshot if it `fits`. Otherwise notes that one is wanted.
    pub(super) fn take(&self, fits: impl Fn(&Snapshot) -> bool) -> Option<Snapshot> {
        let next = match self.build.take() {
            BuildState::Built(snapshot, times) if fits(&snapshot) => {
                self.taken.replace(Some((snapshot.clone(), times + 1)));
                return Some(*snapshot);
            }
            BuildState::Building => BuildState::Building,
            _ => BuildState::Requested,
        };
        self.build.replace(next);
        None
    }

    /// Returns true if the caller must request a build, and marks the build as started.
    pub(crate) fn start_build(&self) -> bool {
        let is_wanted = matches!(*self.build.borrow(), BuildState::Requested);
        if is_wanted {
            self.build.replace(BuildState::Building);
        }
        is_wanted
    }

    /// Records the result of a build. After a failure (`None`), raft may ask again.
    pub(crate) fn on_built(&self, snapshot: Option<Box<Snapshot>>) {
        self.build.replace(snapshot.map_or(BuildState::Idle, |it| BuildState::Built(it, 0)));
    }

    /// After a failed transfer, offers raft the same snapshot again if it still `fits`. A large one is offered for
    /// as long as its files are kept: a busy receiver must not cause minutes of building.
    pub(crate) fn offer_again(&self, is_large: bool, fits: impl Fn(&Snapshot) -> bool) {
        let Some((snapshot, times)) = self.taken.take() else { return };
        let has_newer =
            matches!(*self.build.borrow(), BuildState::Building | BuildState::Built(..));
        if fits(&snapshot) && (is_large || times < SEND_ATTEMPTS_MAX) && !has_newer {
            self.build.replace(BuildState::Built(snapshot, times));
        }
    }

    /// Whether a snapshot is wanted, being built, or waiting for raft to take it.
    pub(crate) fn is_pending(&self) -> bool {
        !matches!(*self.build.borrow(), BuildState::Idle)
    }

    /// Like [`OutgoingSnapshot::discard`], but also drops a request for which no build has started.
    pub(crate) fn cancel(&self) {
        if !matches!(*self.build.borrow(), BuildState::Building) {
            self.build.take();
        }
    }

    /// Discards a built snapshot that raft has not taken. Raft asks again if it still needs one.
    pub(crate) fn discard(&self) {
        if matches!(*self.build.borrow(), BuildState::Built(..)) {
            self.build.take();
        }
    }
}
