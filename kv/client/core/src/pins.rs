//! Tracks the oldest snapshot that the open transactions and watches of a client may read. An embedded database uses
//! this to collect garbage early when its disk is full.
//!
//! A reader holds a *pin*: a timestamp at or below its snapshot. Ordinary transactions share one pin, so that they
//! allocate nothing. [`SnapshotPins::advance`] gives later transactions a new one, and the old pin ends with the last
//! transaction that holds it.
//!
//! **Invariant.** The result of `advance` is never above the snapshot of an open transaction or watch. Checked by
//! `open_transactions_and_watches_hold_back_early_garbage_collection`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use skerry_proto::types::Ts;

/// Protects the snapshots at and above its timestamp, until all its clones are dropped.
#[derive(Clone)]
pub(crate) struct SnapshotPin(Arc<AtomicU64>);

impl SnapshotPin {
    pub(crate) fn move_to(&self, ts: Ts) {
        self.0.store(ts.get(), Ordering::SeqCst);
    }
}

/// The pins of a client and its clones; see [`Transport::snapshot_pins`](crate::Transport::snapshot_pins).
pub struct SnapshotPins {
    /// The pin for transactions that begin now.
    latest: RwLock<SnapshotPin>,
    all: Mutex<Vec<Weak<AtomicU64>>>,
}

impl Default for SnapshotPins {
    fn default() -> SnapshotPins {
        let latest = SnapshotPin(Arc::default());
        let all = Mutex::new(vec![Arc::downgrade(&latest.0)]);
        SnapshotPins { latest: RwLock::new(latest), all }
    }
}

impl SnapshotPins {
    /// Returns a pin for any timestamp that is requested after this call.
    pub(crate) fn pin_latest(&self) -> SnapshotPin {
        self.latest.read().clone()
    }

    /// Returns a pin for a snapshot in the past, which may have been collected already.
    pub(crate) fn pin_at(&self, ts: Ts) -> SnapshotPin {
        let pin = SnapshotPin(Arc::new(AtomicU64::new(ts.get())));
        let mut all = self.all.lock();
        all.retain(|pin| pin.strong_count() > 0);
        all.push(Arc::downgrade(&pin.0));
        pin
    }

    /// Returns the oldest pinned timestamp, which is at most `now`. The scheduler must have issued `now`.
    pub fn advance(&self, now: Ts) -> Ts {
        *self.latest.write() = self.pin_at(now);

        let all = self.all.lock();
        let pinned = all.iter().filter_map(Weak::upgrade).map(|ts| ts.load(Ordering::SeqCst));
        pinned.map(Ts::from).fold(now, Ts::min)
    }
}
