//! All that this crate needs from the outside, apart from the object store. The crate `skerry-admin` implements it over
//! the network, and the simulator in memory. Time passes only through the client's transport.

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

/// A call that may fail.
pub type CallFuture<'a, T> = LocalBoxFuture<'a, Result<T>>;

/// What a backup needs from the cluster that it reads.
pub trait Cluster {
    fn client(&self) -> &Client;

    fn id(&self) -> u64;

    /// Returns a number that no other process, and no copy of this one, returns.
    fn random(&self) -> u64;

    fn check_owner(&self, check: OwnerCheck) -> CallFuture<'_, OwnerVerdict>;

    /// Keeps all versions from `ts` on for `time`, or removes the barrier if that is zero. Returns `false` if some of
    /// them may have been collected already.
    fn set_barrier(&self, name: String, ts: u64, time: Duration) -> CallFuture<'_, bool>;

    /// Returns the parts of `range` that may have been deleted with all their versions after `ts`.
    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> CallFuture<'a, Vec<RangeDeletion>>;

    fn metadata(&self) -> CallFuture<'_, ClusterMetadata>;

    /// Returns the scheduler's records of etcd's tenants. Wakes none.
    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>>;

    /// Makes one attempt at `etcdpb.Backup/Changes`.
    fn etcd_changes(&self, request: ChangesRequest) -> CallFuture<'_, ChangesResponse>;

    /// Makes one attempt at `etcdpb.Backup/Export`.
    fn export_etcd(&self, request: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>>;
}

/// What schedules, restores and standbys need besides.
pub trait Admin: Cluster {
    /// Has the cluster's time. This machine's clock may be wrong.
    fn clock(&self) -> Arc<dyn Clock>;

    /// Whether that clock is confirmed. A new leader's own may be wrong, until it has heard the other nodes.
    fn knows_time(&self) -> bool;

    /// Returns the data format in use, or 0 for a cluster of TiKV.
    fn format(&self) -> u32;

    /// Returns a connection whose requests are those of a standby's writer; with 0, of an ordinary client.
    fn as_standby_writer(&self, writer: u64) -> Box<dyn Admin>;

    fn backup_state(&self) -> CallFuture<'_, BackupState>;

    /// Returns `false` if the change was ignored, because its condition does not hold.
    fn change_backups(&self, change: BackupChange) -> CallFuture<'_, bool>;

    /// Returns the last report of each store. Of a store that has not reported, only the id is set.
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

    /// Returns when the tenant serves, or takes loads.
    fn create_tenant(&self, new: NewEtcdTenant) -> CallFuture<'_, EtcdTenantInfo>;

    fn configure_tenant<'a>(&'a self, name: &'a str, settings: EtcdSettings) -> CallFuture<'a, ()>;

    fn delete_tenant<'a>(&'a self, name: &'a str) -> CallFuture<'a, ()>;

    /// Asks the tenant itself, because the scheduler hears late of the end of a load.
    fn is_tenant_loading(&self, tenant_id: u32) -> CallFuture<'_, bool>;

    fn count_tenant_keys(&self, tenant_id: u32) -> CallFuture<'_, u64>;

    /// Writes leases and keys, in as many commands as it takes.
    fn load_tenant(&self, tenant_id: u32, load: Load) -> CallFuture<'_, ()>;
}

#[derive(Clone, Debug)]
pub enum KeyspaceChange {
    /// With this configuration.
    Create(BTreeMap<String, String>),
    /// `None` removes a key of the configuration.
    Configure(BTreeMap<String, Option<String>>),
    SetState(&'static str),
    Rename(String),
}

/// Returns the clock by which raw keys expire in a cluster.
pub fn wall_clock(cluster: &dyn Admin) -> WallClock {
    let clock = cluster.clock();
    Rc::new(move || clock.wall_ms() / 1_000)
}

pub(crate) async fn sleep(cluster: &dyn Cluster, time: Duration) {
    cluster.client().runtime().sleep(time).await;
}
