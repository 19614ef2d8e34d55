//! This store's replicas of [reserved ranges](crate::region::policy), for the threads that serve clients. Raft workers
//! publish them if their policy says so (`peer/policy.rs`), and an [`Observer`] is notified of every change.
//!
//! **Invariant.** A view is taken under the lock of its replica's entry. A raft worker changes that entry before the
//! data is replaced or removed, so the view shows the whole range. Checked by
//! `a_range_has_no_view_while_its_data_is_replaced_or_removed`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use dashmap::DashMap;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};

use crate::engine::{Engine, View};
use crate::message::RegionView;
use crate::region::policy::RangeId;
use crate::region::size::FlowCounter;

/// Receives the changes of published replicas. It is called on the store's threads with no lock held, and must not
/// block.
pub trait Observer: Send + Sync {
    /// A write or a snapshot has been applied, and is visible in new views.
    fn on_apply(&self, range: RangeId);

    /// The replica is new, or has another leader or term.
    fn on_role_change(&self, range: RangeId);

    /// This store no longer serves the range.
    fn on_remove(&self, range: RangeId);
}

/// Returns whether a view shows the range as deleted. This crate cannot decode its rows.
pub type IsDeleted = fn(Arc<dyn View>, RangeId) -> bool;

/// A voter of a region whose policy publishes its replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct PublishedReplica {
    pub region: Arc<Region>,
    /// The leader's store, or `None` if the leader is unknown or has been silent for an election timeout.
    pub leader: Option<StoreId>,
    pub term: Term,
    /// How many times a leader has gone silent or lost its majority. Leader transfers do not count.
    pub leaders_lost: u64,
    /// The last term in which this replica has begun a planned transfer of its leadership, unless that failed.
    pub transferred_term: Option<Term>,
    /// Whether a snapshot is replacing the replica's data.
    pub is_installing: bool,
}

/// The published replicas of one store, by reserved range.
#[derive(Default)]
pub struct PublishedReplicas {
    /// Each replica with its applied index.
    replicas: DashMap<RangeId, (PublishedReplica, AtomicU64)>,
    /// Weak, because the observer has a handle of the store.
    observer: OnceLock<Weak<dyn Observer>>,
    is_deleted: OnceLock<IsDeleted>,
}

impl PublishedReplicas {
    /// Sets the one observer, and notifies it of the replicas that are here already.
    pub fn observe(&self, observer: Weak<dyn Observer>) {
        assert!(self.observer.set(observer).is_ok(), "a store has one observer");
        for range in self.ids() {
            self.notify(|observer| observer.on_role_change(range));
        }
    }

    /// Sets the function that recognises deleted ranges, which allows their regions to be merged.
    pub fn allow_merges(&self, is_deleted: IsDeleted) {
        let _ = self.is_deleted.set(is_deleted);
    }

    /// Returns the ranges that have a published replica here, in ascending order.
    pub fn ids(&self) -> Vec<RangeId> {
        let mut ids: Vec<_> = self.replicas.iter().map(|entry| *entry.key()).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the replica and its applied index.
    pub fn get(&self, range: RangeId) -> Option<(PublishedReplica, u64)> {
        let (replica, applied) = &*self.replicas.get(&range)?;
        Some((replica.clone(), applied.load(Ordering::Relaxed)))
    }

    /// Takes a view of a range. Returns `None` if it is not published here, or a snapshot is replacing its data.
    pub(crate) fn view(
        &self,
        range: RangeId,
        engine: &dyn Engine,
        reads: &Arc<FlowCounter>,
    ) -> Option<RegionView> {
        let (replica, _) = &*self.replicas.get(&range)?;
        if replica.is_installing {
            return None;
        }

        // The entry is still locked, so the raft worker cannot start to replace or remove the data.
        Some(RegionView {
            data: engine.view(),
            region: replica.region.clone(),
            term: replica.term,
            reads: reads.clone(),
            pessimistic_locks: None,
        })
    }

    /// Whether `view` shows the range as deleted. Always false before [`PublishedReplicas::allow_merges`] is called.
    pub(crate) fn is_deleted(&self, view: Arc<dyn View>, range: RangeId) -> bool {
        self.is_deleted.get().is_some_and(|is_deleted| is_deleted(view, range))
    }

    /// Publishes a replica's current state, and notifies the observer of any change.
    pub(crate) fn set(&self, range: RangeId, replica: &PublishedReplica, applied_index: u64) {
        let mut former = None;
        self.replicas
            .entry(range)
            .and_modify(|(current, applied)| {
                former = Some(std::mem::replace(current, replica.clone()));
                applied.fetch_max(applied_index, Ordering::Relaxed);
            })
            .or_insert_with(|| (replica.clone(), applied_index.into()));

        // The entry is unlocked by now, so the observer may read it.
        let has_role_changed = former
            .as_ref()
            .is_none_or(|former| former.leader != replica.leader || former.term != replica.term);
        if has_role_changed {
            self.notify(|observer| observer.on_role_change(range));
        }

        let was_installing = former.is_some_and(|former| former.is_installing);
        if was_installing && !replica.is_installing {
            self.notify(|observer| observer.on_apply(range));
        }
    }

    pub(crate) fn remove(&self, range: RangeId) {
        self.replicas.remove(&range);
        self.notify(|observer| observer.on_remove(range));
    }

    /// Raises a replica's applied index. Called by an apply worker after it has written its batch.
    pub(crate) fn applied(&self, range: RangeId, index: u64, has_written: bool) {
        let Some(entry) = self.replicas.get(&range) else { return };
        let (_, applied_index) = entry.value();
        applied_index.fetch_max(index, Ordering::Relaxed);
        // The observer must be called with no lock held.
        drop(entry);

        if has_written {
            self.notify(|observer| observer.on_apply(range));
        }
    }

    fn notify(&self, call: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = self.observer.get().and_then(Weak::upgrade) {
            call(&*observer);
        }
    }
}
