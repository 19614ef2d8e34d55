//! Implements the cluster interfaces of `skerry-backup` for a [site](super::site). The production counterpart is
//! `kv/admin/src/cluster.rs`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use skerry_backup::cluster::{Admin, CallFuture, Cluster, KeyspaceChange};
use skerry_backup::jobs::StoreWorkers;
use skerry_backup::manifest::{ClusterMetadata, KeyspaceSettings};
use skerry_backup::{Error, Repository, Result};
use skerry_base::time::Clock;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::KeyspaceState;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::format;
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::KeyspaceSource;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::state::backup::BackupState;

use super::lock;
use super::network::{SiteTransport, cluster_down_error, latency};
use super::runtime::{
    VirtualClock, between, count_event, deliver, percent, should_inject_fault, trace_event,
    unique_number,
};
use super::scheduler::current_moment;
use super::site::Site;
use super::store::store_stats;
use crate::trace::{Moment, SECOND};

/// The longest time that an admin call takes to reach its site.
pub(super) const DELAY_MAX: Moment = 2 * SECOND;

/// The server side of an admin call. It runs again if the call is retried.
type Handler<T> = Rc<dyn Fn(&Site) -> Result<T>>;

/// A connection to one site, whose calls may be delayed, be repeated, or lose their responses.
pub(super) struct AdminConnection {
    site: Arc<Site>,
    client: Client,
    /// The id under which this connection writes to a standby, or 0 for an ordinary connection.
    standby_writer: u64,
}

impl AdminConnection {
    pub(super) fn new(site: &Arc<Site>) -> AdminConnection {
        let transport = Arc::new(SiteTransport { site: site.clone() });
        let client = Client::new(transport, site.default_keyspace());
        AdminConnection { site: site.clone(), client, standby_writer: 0 }
    }

    /// Makes a call that may be retried if its response is lost.
    fn call<T: 'static>(
        &self,
        handler: impl Fn(&Site) -> Result<T> + 'static,
    ) -> CallFuture<'_, T> {
        Box::pin(self.exchange(Rc::new(handler), true))
    }

    /// Makes a call that changes tenants or keyspaces. A standby accepts it only from its current writer, and it is
    /// never retried.
    fn call_as_writer<T: 'static>(
        &self,
        handler: impl Fn(&Site) -> Result<T> + 'static,
    ) -> CallFuture<'_, T> {
        let writer = self.standby_writer;
        let checked_handler = move |site: &Site| {
            lock(&site.scheduler)
                .cluster
                .backups()
                .check_standby_writer(writer)
                .map_err(refused)?;
            handler(site)
        };
        Box::pin(self.exchange(Rc::new(checked_handler), false))
    }

    /// Runs `handler` on the site after a network delay, even if the caller has crashed by then.
    async fn exchange<T: 'static>(&self, handler: Handler<T>, may_retry: bool) -> Result<T> {
        let draw_fault = || !self.site.is_reliable && should_inject_fault(10);
        loop {
            let site = self.site.clone();
            let handler = handler.clone();
            let serve = move || {
                if site.is_running() { handler(&site) } else { Err(cluster_down_error().into()) }
            };
            let delay = if draw_fault() { between(1, DELAY_MAX) } else { latency() };
            let response = deliver(delay, Box::new(serve)).await;
            if !draw_fault() {
                return response;
            }

            count_event(&self.site.name, "fault: response to an admin call lost");
            if !may_retry || percent(30) {
                return Err(skerry_client::Error::Unknown("the response was lost".into()).into());
            }
        }
    }
}

impl Cluster for AdminConnection {
    fn client(&self) -> &Client {
        &self.client
    }

    fn id(&self) -> u64 {
        self.site.cluster_id
    }

    fn random(&self) -> u64 {
        unique_number()
    }

    fn check_owner(&self, check: OwnerCheck) -> CallFuture<'_, OwnerVerdict> {
        self.call(move |site| {
            let verdict = lock(&site.scheduler).decide(|cluster| cluster.check_owner(&check));
            match verdict {
                Ok(OwnerVerdict::Diverged) => count_event(&site.name, "owner: diverged"),
                Ok(OwnerVerdict::Moved) => count_event(&site.name, "owner: moved"),
                _ => {}
            }
            verdict.map_err(refused)
        })
    }

    fn set_barrier(&self, name: String, ts: u64, ttl: Duration) -> CallFuture<'_, bool> {
        let ttl_seconds = ttl.as_secs() as i64;
        self.call(move |site| {
            let min_safe_point = lock(&site.scheduler).decide(|cluster| {
                cluster.update_service_safe_point(None, &name, ttl_seconds, ts, current_moment())
            });
            Ok(min_safe_point.map_err(refused)?.ts <= ts)
        })
    }

    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> CallFuture<'a, Vec<RangeDeletion>> {
        // The handler may outlive `range`, so it needs its own copy of the bounds.
        let query = RangeDeletion::new(range, ts);
        self.call(move |site| Ok(site.range_deletions(query.bounds(), ts)))
    }

    fn metadata(&self) -> CallFuture<'_, ClusterMetadata> {
        self.call(|site| Ok(cluster_info(site)))
    }

    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>> {
        self.call(|site| Ok(lock(&site.tenants).list()))
    }

    fn etcd_changes(&self, request: ChangesRequest) -> CallFuture<'_, ChangesResponse> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(request.tenant_id)?.changes(request)))
    }

    fn export_etcd(&self, request: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>> {
        let export = self.call(move |site| {
            let mut tenants = lock(&site.tenants);
            Ok(tenants.by_id(request.tenant_id).map(|tenant| tenant.export()).unwrap_or_default())
        });
        Box::pin(
            stream::once(export).map_ok(|responses| stream::iter(responses).map(Ok)).try_flatten(),
        )
    }
}

impl Admin for AdminConnection {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(VirtualClock)
    }

    fn knows_time(&self) -> bool {
        true
    }

    fn format(&self) -> u32 {
        format::NEWEST
    }

    fn with_standby_writer(&self, standby_writer: u64) -> Box<dyn Admin> {
        let client = self.client.with_standby_writer(standby_writer);
        Box::new(AdminConnection { site: self.site.clone(), client, standby_writer })
    }

    fn backup_state(&self) -> CallFuture<'_, BackupState> {
        self.call(|site| Ok(site.backup_state()))
    }

    fn change_backups(&self, change: BackupChange) -> CallFuture<'_, bool> {
        self.call(move |site| {
            trace_event(&site.name, format_args!("{change:?}"));
            lock(&site.scheduler)
                .decide(|cluster| cluster.change_backups(change.clone(), current_moment()))
                .map_err(refused)
        })
    }

    fn stores(&self) -> CallFuture<'_, Vec<StoreStats>> {
        self.call(|_| Ok(vec![store_stats()]))
    }

    fn workers<'a>(&'a self, _: &'a Repository) -> CallFuture<'a, StoreWorkers> {
        Box::pin(async { Ok(StoreWorkers::default()) })
    }

    /// Does nothing, because the regions of a site never change.
    fn split_and_scatter(&self, _: Vec<Bytes>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn raise_timestamps(&self, ts: u64) -> CallFuture<'_, ()> {
        self.call(move |site| {
            lock(&site.scheduler).raise_timestamps(ts.into());
            Ok(())
        })
    }

    fn record_deletion_of_all_keys(&self) -> CallFuture<'_, ()> {
        self.call(|site| {
            site.record_range_deletion(KeyBounds::ALL);
            Ok(())
        })
    }

    fn keyspaces(&self) -> CallFuture<'_, ClusterMetadata> {
        self.metadata()
    }

    fn change_keyspace<'a>(&'a self, name: &'a str, change: KeyspaceChange) -> CallFuture<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            let result = lock(&site.scheduler).decide(|cluster| match change.clone() {
                KeyspaceChange::Create(config) => {
                    cluster.create_keyspace(&name, config, KeyspaceSource::Backup, current_moment())
                }
                KeyspaceChange::Configure(config) => {
                    cluster.configure_keyspace(&name, config, KeyspaceSource::Backup)
                }
                KeyspaceChange::Rename(new_name) => cluster.rename_keyspace(&name, &new_name),
                KeyspaceChange::SetState(state) => {
                    let state =
                        KeyspaceState::from_str_name(state).expect("backups use only valid states");
                    cluster.set_keyspace_state(&name, state, current_moment())
                }
            });
            result.map_err(refused)?;
            Ok(())
        })
    }

    fn create_tenant(&self, request: NewEtcdTenant) -> CallFuture<'_, EtcdTenantInfo> {
        self.call_as_writer(move |site| {
            Ok(lock(&site.tenants).create(&request).info(&request.name))
        })
    }

    fn configure_tenant<'a>(&'a self, name: &'a str, settings: EtcdSettings) -> CallFuture<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            if let Some(tenant) = lock(&site.tenants).by_name.get_mut(&name) {
                tenant.settings = settings.clone();
            }
            Ok(())
        })
    }

    fn replace_tenant<'a>(&'a self, name: &'a str, id: u32) -> CallFuture<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| lock(&site.tenants).replace(&name, id))
    }

    fn delete_tenant<'a>(&'a self, name: &'a str) -> CallFuture<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            lock(&site.tenants).by_name.remove(&name);
            Ok(())
        })
    }

    fn is_tenant_loading(&self, tenant_id: u32) -> CallFuture<'_, bool> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(tenant_id)?.is_loading))
    }

    fn count_tenant_keys(&self, tenant_id: u32) -> CallFuture<'_, u64> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(tenant_id)?.keys.len() as u64))
    }

    fn load_tenant(&self, tenant_id: u32, load: Load) -> CallFuture<'_, ()> {
        self.call_as_writer(move |site| lock(&site.tenants).by_id(tenant_id)?.load(&load))
    }
}

/// Returns the metadata that a backup records about a site: its clock lead, online settings and keyspaces.
pub(super) fn cluster_info(site: &Site) -> ClusterMetadata {
    let clock_lead_ms = site.timestamp().physical_ms().saturating_sub(current_moment().wall_ms);
    let cluster = &lock(&site.scheduler).cluster;
    let mut metadata = ClusterMetadata {
        clock_lead_ms,
        online_settings: cluster.online_settings(),
        ..ClusterMetadata::default()
    };
    if site.default_keyspace().is_none() {
        return metadata;
    }

    for keyspace in cluster.keyspaces(0, 100).expect("the cluster is bootstrapped") {
        let state = keyspace.state().as_str_name().to_string();
        metadata.keyspaces.insert(keyspace.name.clone(), keyspace.id.unwrap_or_default());
        metadata
            .keyspace_settings
            .insert(keyspace.name, KeyspaceSettings { state, config: keyspace.config });
    }
    metadata
}

fn refused(error: skerry_scheduler::Error) -> Error {
    Error::Refused(error.to_string())
}
