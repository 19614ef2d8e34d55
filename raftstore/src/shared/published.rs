//! This store's replicas of reserved ranges, for the threads that serve clients. Raft workers publish them if their
//! policy says so (`peer/policy.rs`), and an [`Observer`] hears of every change.
//!
//! **Invariant.** A view is taken under the lock of its replica's entry. A raft worker changes that entry before the
//! data is replaced or removed, so the view shows the whole range. Checked by
//! `a_range_has_no_view_while_its_data_is_replaced_or_removed`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use dashmap::DashMap;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};

use crate::engine::View;
use crate::message::RegionView;
use crate::region::policy::RangeId;
use crate::shared::store_context::StoreContext;

/// Is called on the store's own threads, under no lock, and must not block.
pub trait Observer: Send + Sync {
    /// New views show a write or a snapshot.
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
    /// `None` also if it has been silent for an election timeout.
    pub leader: Option<StoreId>,
    pub term: Term,
    /// Rises when a leader falls silent, or loses its majority, but not for a transfer.
    pub leaders_lost: u64,
    pub is_installing: bool,
}

#[derive(Default)]
pub struct PublishedReplicas {
    /// Each with its applied index.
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

    /// Lets the regions of deleted ranges be merged.
    pub fn allow_merges(&self, is_deleted: IsDeleted) {
        let _ = self.is_deleted.set(is_deleted);
    }

    /// In ascending order.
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

    pub(crate) fn view(&self, range: RangeId, environment: &StoreContext) -> Option<RegionView> {
        let (replica, _) = &*self.replicas.get(&range)?;
        (!replica.is_installing).then(|| RegionView {
            view: environment.engine.view(),
            region: replica.region.clone(),
            term: replica.term,
            reads: environment.follower_reads.clone(),
        })
    }

    pub(crate) fn is_deleted(&self, view: Arc<dyn View>, range: RangeId) -> bool {
        self.is_deleted.get().is_some_and(|is_deleted| is_deleted(view, range))
    }

    pub(crate) fn set(&self, range: RangeId, replica: &PublishedReplica, applied_index: u64) {
        let mut former = None;
        self.replicas
            .entry(range)
            .and_modify(|(known, applied)| {
                former = Some(std::mem::replace(known, replica.clone()));
                applied.fetch_max(applied_index, Ordering::Relaxed);
            })
            .or_insert_with(|| (replica.clone(), applied_index.into()));
        if former.as_ref().is_none_or(|it| (it.leader, it.term) != (replica.leader, replica.term)) {
            self.notify(|observer| observer.on_role_change(range));
        }
        if former.is_some_and(|former| former.is_installing && !replica.is_installing) {
            self.notify(|observer| observer.on_apply(range));
        }
    }

    pub(crate) fn remove(&self, range: RangeId) {
        self.replicas.remove(&range);
        self.notify(|observer| observer.on_remove(range));
    }

    /// Called by an apply worker after it has written its batch.
    pub(crate) fn applied(&self, range: RangeId, index: u64, has_written: bool) {
        let raised = self.replicas.get(&range).map(|it| it.1.fetch_max(index, Ordering::Relaxed));
        if raised.is_some() && has_written {
            self.notify(|observer| observer.on_apply(range));
        }
    }

    fn notify(&self, call: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = self.observer.get().and_then(Weak::upgrade) {
            call(&*observer);
        }
    }
}
