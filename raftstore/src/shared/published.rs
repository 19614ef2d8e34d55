//! This store's replicas of etcd's tenants, for the threads that serve clients. Raft workers publish them
//! (`peer/policy.rs`), and an [`Observer`] hears of every change.
//!
//! **Invariant.** A view is taken under the lock of its replica's entry. A raft worker changes that entry before the
//! data is replaced or removed, so the view shows the whole tenant. Checked by
//! `a_tenant_has_no_view_while_its_data_is_replaced_or_removed`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use dashmap::DashMap;
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};

use crate::engine::View;
use crate::message::RegionView;
use crate::shared::store_context::StoreContext;

/// Is called on the store's own threads, under no lock, and must not block.
pub trait Observer: Send + Sync {
    /// New views show a write or a snapshot.
    fn on_apply(&self, tenant: TenantId);

    /// The replica is new, or has another leader or term.
    fn on_role_change(&self, tenant: TenantId);

    /// This store no longer serves the tenant.
    fn on_remove(&self, tenant: TenantId);
}

/// Returns whether a view shows the tenant as deleted. This crate cannot decode its rows.
pub type IsDeleted = fn(Arc<dyn View>, TenantId) -> bool;

/// A voter whose range is exactly a tenant's.
#[derive(Clone, Debug, PartialEq)]
pub struct TenantReplica {
    pub region: Arc<Region>,
    /// `None` also if it has been silent for an election timeout.
    pub leader: Option<StoreId>,
    pub term: Term,
    /// Rises when a leader falls silent, or loses its majority, but not for a transfer.
    pub leaders_lost: u64,
    pub is_installing: bool,
}

#[derive(Default)]
pub struct Tenants {
    /// Each with its applied index.
    replicas: DashMap<TenantId, (TenantReplica, AtomicU64)>,
    /// Weak, because the observer has a handle of the store.
    observer: OnceLock<Weak<dyn Observer>>,
    is_deleted: OnceLock<IsDeleted>,
}

impl Tenants {
    /// Sets the one observer, and notifies it of the replicas that are here already.
    pub fn observe(&self, observer: Weak<dyn Observer>) {
        assert!(self.observer.set(observer).is_ok(), "a store has one observer");
        for tenant in self.ids() {
            self.notify(|observer| observer.on_role_change(tenant));
        }
    }

    /// Lets the regions of deleted tenants be merged.
    pub fn allow_merges(&self, is_deleted: IsDeleted) {
        let _ = self.is_deleted.set(is_deleted);
    }

    /// In ascending order.
    pub fn ids(&self) -> Vec<TenantId> {
        let mut ids: Vec<_> = self.replicas.iter().map(|entry| *entry.key()).collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the replica and its applied index.
    pub fn get(&self, tenant: TenantId) -> Option<(TenantReplica, u64)> {
        let (replica, applied) = &*self.replicas.get(&tenant)?;
        Some((replica.clone(), applied.load(Ordering::Relaxed)))
    }

    pub(crate) fn view(&self, tenant: TenantId, environment: &StoreContext) -> Option<RegionView> {
        let (replica, _) = &*self.replicas.get(&tenant)?;
        (!replica.is_installing).then(|| RegionView {
            view: environment.engine.view(),
            region: replica.region.clone(),
            term: replica.term,
            reads: environment.follower_reads.clone(),
        })
    }

    pub(crate) fn is_deleted(&self, view: Arc<dyn View>, tenant: TenantId) -> bool {
        self.is_deleted.get().is_some_and(|is_deleted| is_deleted(view, tenant))
    }

    pub(crate) fn set(&self, tenant: TenantId, replica: &TenantReplica, applied_index: u64) {
        let mut former = None;
        self.replicas
            .entry(tenant)
            .and_modify(|(known, applied)| {
                former = Some(std::mem::replace(known, replica.clone()));
                applied.fetch_max(applied_index, Ordering::Relaxed);
            })
            .or_insert_with(|| (replica.clone(), applied_index.into()));
        if former.as_ref().is_none_or(|it| (it.leader, it.term) != (replica.leader, replica.term)) {
            self.notify(|observer| observer.on_role_change(tenant));
        }
        if former.is_some_and(|former| former.is_installing && !replica.is_installing) {
            self.notify(|observer| observer.on_apply(tenant));
        }
    }

    pub(crate) fn remove(&self, tenant: TenantId) {
        self.replicas.remove(&tenant);
        self.notify(|observer| observer.on_remove(tenant));
    }

    /// Called by an apply worker after it has written its batch.
    pub(crate) fn applied(&self, tenant: TenantId, index: u64, has_written: bool) {
        let raised = self.replicas.get(&tenant).map(|it| it.1.fetch_max(index, Ordering::Relaxed));
        if raised.is_some() && has_written {
            self.notify(|observer| observer.on_apply(tenant));
        }
    }

    fn notify(&self, call: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = self.observer.get().and_then(Weak::upgrade) {
            call(&*observer);
        }
    }
}
