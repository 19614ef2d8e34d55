//! The interface to a cluster, which is all that this crate needs besides the object store. `skerry-admin` implements
//! it over the network, and the simulator in memory. All waiting goes through the client's runtime.
//!
//! A *stamp* identifies a point in a cluster's history, so that diverged copies of the cluster can be told apart. A
//! [standby](crate::standby) is a cluster that continuously restores another's backup. The standby's *writer* is the
//! one command that may change it. A *tenant* is one virtual etcd cluster. *Loading* a tenant means filling it in bulk
//! before it is opened to clients.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::LocalBoxStream;
use skerry_base::time::Clock;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::state::backup::BackupState;

use crate::error::Result;
use crate::jobs::StoreWorkers;
use crate::manifest::ClusterMetadata;
use crate::repository::Repository;
use crate::target::WallClock;

/// The boxed future of a call that may fail.
pub type CallFuture<'a, T> = LocalBoxFuture<'a, Result<T>>;

/// What a backup needs from the cluster that it reads.
pub trait Cluster {
    fn client(&self) -> &Client;

    fn id(&self) -> u64;

    /// Returns a number that no other process, and no copy of this one, returns.
    fn random(&self) -> u64;

    /// Has the scheduler check that the cluster's history contains the given objects, and issue a stamp if requested.
    fn check_owner(&self, check: OwnerCheck) -> CallFuture<'_, OwnerVerdict>;

    /// Sets a GC barrier that keeps all versions from `ts` on, and expires after `ttl`. A `ttl` of zero removes the
    /// barrier. Returns `false` if some of those versions may have been collected already.
    fn set_barrier(&self, name: String, ts: u64, ttl: Duration) -> CallFuture<'_, bool>;

    /// Returns the parts of `range` that may have been deleted with all their versions after `ts`.
    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> CallFuture<'a, Vec<RangeDeletion>>;

    fn metadata(&self) -> CallFuture<'_, ClusterMetadata>;

    /// Returns the scheduler's records of the etcd tenants, without waking hibernated ones.
    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>>;

    /// Makes one attempt at `etcdpb.Backup/Changes`.
    fn etcd_changes(&self, request: ChangesRequest) -> CallFuture<'_, ChangesResponse>;

    /// Makes one attempt at `etcdpb.Backup/Export`.
    fn export_etcd(&self, request: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>>;
}

/// The further calls that backup schedules, restores and standbys need.
pub trait Admin: Cluster {
    /// Returns a clock that follows the cluster's time, because this machine's clock may be wrong.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Whether [`Admin::clock`] is confirmed. A new leader's time may be wrong until the other nodes have reported.
    fn knows_time(&self) -> bool;

    /// Returns the data format in use, or 0 for a cluster of TiKV.
    fn format(&self) -> u32;

    /// Returns a connection that sends its requests as the given standby writer, or as an ordinary client for 0.
    fn with_standby_writer(&self, writer: u64) -> Box<dyn Admin>;

    /// Returns the scheduler's records of backups.
    fn backup_state(&self) -> CallFuture<'_, BackupState>;

    /// Changes the scheduler's records of backups. Returns `false` if the change's precondition does not hold.
    fn change_backups(&self, change: BackupChange) -> CallFuture<'_, bool>;

    /// Returns the last report of each store. For a store that has not reported, only the id is set.
    fn stores(&self) -> CallFuture<'_, Vec<StoreStats>>;

    /// Returns the stores that write and read the files of `repository`.
    fn workers<'a>(&'a self, repository: &'a Repository) -> CallFuture<'a, StoreWorkers>;

    /// Starts a region at each boundary, and spreads these regions over the stores. A failure costs only time.
    fn split_and_scatter(&self, boundaries: Vec<Bytes>) -> LocalBoxFuture<'_, ()>;

    /// Makes all further timestamps higher than `ts`.
    fn raise_timestamps(&self, ts: u64) -> CallFuture<'_, ()>;

    /// Records that all keys may have changed without a trace, so that earlier watches reload.
    fn record_deletion_of_all_keys(&self) -> CallFuture<'_, ()>;

    /// Like [`Cluster::metadata`], but describes only the keyspaces, and needs no role.
    fn keyspaces(&self) -> CallFuture<'_, ClusterMetadata>;

    fn change_keyspace<'a>(&'a self, name: &'a str, change: KeyspaceChange) -> CallFuture<'a, ()>;

    /// Creates an etcd tenant, and waits until it serves requests or accepts [`Admin::load_tenant`].
    fn create_tenant(&self, new: NewEtcdTenant) -> CallFuture<'_, EtcdTenantInfo>;

    fn configure_tenant<'a>(&'a self, name: &'a str, settings: EtcdSettings) -> CallFuture<'a, ()>;

    /// Atomically deletes the tenant `name`, and gives its name and settings to the loaded tenant `id`.
    fn replace_tenant<'a>(&'a self, name: &'a str, id: u32) -> CallFuture<'a, ()>;

    fn delete_tenant<'a>(&'a self, name: &'a str) -> CallFuture<'a, ()>;

    /// Whether a tenant is still being loaded. Queries the tenant itself, because the scheduler's record lags behind.
    fn is_tenant_loading(&self, tenant_id: u32) -> CallFuture<'_, bool>;

    fn count_tenant_keys(&self, tenant_id: u32) -> CallFuture<'_, u64>;

    /// Writes leases and keys to a tenant that is being loaded, in as many commands as their size requires.
    fn load_tenant(&self, tenant_id: u32, load: Load) -> CallFuture<'_, ()>;
}

/// A change for [`Admin::change_keyspace`].
#[derive(Clone, Debug)]
pub enum KeyspaceChange {
    /// Creates the keyspace with this configuration.
    Create(BTreeMap<String, String>),
    /// Sets entries of the configuration. A value of `None` removes the entry.
    Configure(BTreeMap<String, Option<String>>),
    SetState(&'static str),
    Rename(String),
}

/// Returns the clock by which raw keys expire in a cluster.
pub fn wall_clock(cluster: &dyn Admin) -> WallClock {
    let clock = cluster.clock();
    Rc::new(move || clock.wall_ms() / 1_000)
}

pub(crate) async fn sleep(cluster: &dyn Cluster, duration: Duration) {
    cluster.client().runtime().sleep(duration).await;
}
