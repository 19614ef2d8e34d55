//! A [site](super::site) as `skerry-backup` needs it. The counterpart of `kv/admin/src/cluster.rs`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use skerry_backup::cluster::{Admin, Call, Cluster, KeyspaceChange};
use skerry_backup::jobs::Workers;
use skerry_backup::manifest::{About, KeyspaceSettings};
use skerry_backup::{Error, Repository, Result};
use skerry_base::time::Clock;
use skerry_client::Client;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::KeyspaceState;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::format;
use skerry_scheduler::api::etcd::EtcdTenantShape;
use skerry_scheduler::cluster::KeyspaceSource;
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::state::backup::BackupState;

use super::lock;
use super::network::{Network, down, latency};
use super::runtime::{
    VirtualClock, between, count, deliver, is_unlucky, percent, tell, unique_number,
};
use super::scheduler::reading;
use super::site::Site;
use super::store::stats;
use crate::trace::{Moment, SECOND};

/// The longest time for which an admin call is on its way.
pub(super) const DELAY_MAX: Moment = 2 * SECOND;

type Handler<T> = Rc<dyn Fn(&Site) -> Result<T>>;

pub(super) struct Connection {
    site: Arc<Site>,
    client: Client,
    standby_writer: u64,
}

impl Connection {
    pub(super) fn to(site: &Arc<Site>) -> Connection {
        let client = Client::new(Arc::new(Network(site.clone())), site.default_keyspace());
        Connection { site: site.clone(), client, standby_writer: 0 }
    }

    fn call<T: 'static>(&self, handler: impl Fn(&Site) -> Result<T> + 'static) -> Call<'_, T> {
        Box::pin(self.exchange(Rc::new(handler), true))
    }

    /// A change of tenants or keyspaces. A standby takes it only from its writer, and it is not repeated.
    fn call_as_writer<T: 'static>(
        &self,
        handler: impl Fn(&Site) -> Result<T> + 'static,
    ) -> Call<'_, T> {
        let writer = self.standby_writer;
        let guarded = move |site: &Site| {
            lock(&site.scheduler).cluster.check_standby_writer(writer).map_err(refused)?;
            handler(site)
        };
        Box::pin(self.exchange(Rc::new(guarded), false))
    }

    async fn exchange<T: 'static>(&self, handler: Handler<T>, may_repeat: bool) -> Result<T> {
        let has_fault = || !self.site.is_reliable && is_unlucky(10);
        loop {
            let site = self.site.clone();
            let handler = handler.clone();
            let serve = move || if site.is_running() { handler(&site) } else { Err(down().into()) };
            let delay = if has_fault() { between(1, DELAY_MAX) } else { latency() };
            let response = deliver(delay, Box::new(serve)).await;
            if !has_fault() {
                return response;
            }

            count(&self.site.name, "fault: response to an admin call lost");
            if !may_repeat || percent(30) {
                return Err(
                    skerry_client::Error::Unknown("the response was lost".to_string()).into()
                );
            }
        }
    }
}

impl Cluster for Connection {
    fn client(&self) -> &Client {
        &self.client
    }

    fn id(&self) -> u64 {
        self.site.cluster_id
    }

    fn random(&self) -> u64 {
        unique_number()
    }

    fn check_owner(&self, check: OwnerCheck) -> Call<'_, OwnerVerdict> {
        self.call(move |site| {
            let verdict = lock(&site.scheduler).decide(|cluster| cluster.check_owner(&check));
            match verdict {
                Ok(OwnerVerdict::Diverged) => count(&site.name, "owner: diverged"),
                Ok(OwnerVerdict::Moved) => count(&site.name, "owner: moved"),
                _ => {}
            }
            verdict.map_err(refused)
        })
    }

    fn set_barrier(&self, name: String, ts: u64, time: Duration) -> Call<'_, bool> {
        let seconds = time.as_secs() as i64;
        self.call(move |site| {
            let lowest = lock(&site.scheduler).decide(|cluster| {
                cluster.update_service_safe_point(None, &name, seconds, ts, reading())
            });
            Ok(lowest.map_err(refused)?.ts <= ts)
        })
    }

    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> Call<'a, Vec<RangeDeletion>> {
        let after = RangeDeletion::new(range, ts);
        self.call(move |site| Ok(site.range_deletions(after.bounds(), ts)))
    }

    fn about(&self) -> Call<'_, About> {
        self.call(|site| Ok(about(site)))
    }

    fn etcd_tenants(&self) -> Call<'_, Vec<EtcdTenantShape>> {
        self.call(|site| Ok(lock(&site.tenants).list()))
    }

    fn etcd_changes(&self, request: ChangesRequest) -> Call<'_, ChangesResponse> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(request.tenant_id)?.changes(request)))
    }

    fn export_etcd(&self, request: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>> {
        let export = self.call(move |site| {
            Ok(lock(&site.tenants)
                .by_id(request.tenant_id)
                .map(|tenant| tenant.export())
                .unwrap_or_default())
        });
        Box::pin(
            stream::once(export).map_ok(|responses| stream::iter(responses).map(Ok)).try_flatten(),
        )
    }
}

impl Admin for Connection {
    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(VirtualClock)
    }

    fn knows_time(&self) -> bool {
        true
    }

    fn format(&self) -> u32 {
        format::NEWEST
    }

    fn as_standby_writer(&self, standby_writer: u64) -> Box<dyn Admin> {
        let client = self.client.as_standby_writer(standby_writer);
        Box::new(Connection { site: self.site.clone(), client, standby_writer })
    }

    fn backup_state(&self) -> Call<'_, BackupState> {
        self.call(|site| Ok(site.backup_state()))
    }

    fn change_backups(&self, change: BackupChange) -> Call<'_, bool> {
        self.call(move |site| {
            tell(&site.name, format_args!("{change:?}"));
            lock(&site.scheduler)
                .decide(|cluster| cluster.change_backups(change.clone(), reading()))
                .map_err(refused)
        })
    }

    fn stores(&self) -> Call<'_, Vec<StoreStats>> {
        self.call(|_| Ok(vec![stats()]))
    }

    fn workers<'a>(&'a self, _: &'a Repository) -> Call<'a, Workers> {
        Box::pin(async { Ok(Workers::default()) })
    }

    /// The regions of a site never change.
    fn split_and_scatter(&self, _: Vec<Bytes>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn raise_timestamps(&self, ts: u64) -> Call<'_, ()> {
        self.call(move |site| {
            lock(&site.scheduler).raise_timestamps(ts.into());
            Ok(())
        })
    }

    fn record_deletion_of_all_keys(&self) -> Call<'_, ()> {
        self.call(|site| {
            site.record_range_deletion(KeyBounds::ALL);
            Ok(())
        })
    }

    fn keyspaces(&self) -> Call<'_, About> {
        self.about()
    }

    fn change_keyspace<'a>(&'a self, name: &'a str, change: KeyspaceChange) -> Call<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            let changed = lock(&site.scheduler).decide(|cluster| match change.clone() {
                KeyspaceChange::Create(config) => {
                    cluster.create_keyspace(&name, config, KeyspaceSource::Backup, reading())
                }
                KeyspaceChange::Configure(config) => {
                    cluster.configure_keyspace(&name, config, KeyspaceSource::Backup)
                }
                KeyspaceChange::Rename(new_name) => cluster.rename_keyspace(&name, &new_name),
                KeyspaceChange::SetState(state) => {
                    let state =
                        KeyspaceState::from_str_name(state).expect("backups know the states");
                    cluster.set_keyspace_state(&name, state, reading())
                }
            });
            changed.map(drop).map_err(refused)
        })
    }

    fn create_tenant(&self, new: NewEtcdTenant) -> Call<'_, EtcdTenantShape> {
        self.call_as_writer(move |site| Ok(lock(&site.tenants).create(&new).shape(&new.name)))
    }

    fn configure_tenant<'a>(&'a self, name: &'a str, settings: EtcdSettings) -> Call<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            lock(&site.tenants)
                .by_name
                .entry(name.clone())
                .and_modify(|tenant| tenant.settings = settings);
            Ok(())
        })
    }

    fn delete_tenant<'a>(&'a self, name: &'a str) -> Call<'a, ()> {
        let name = name.to_string();
        self.call_as_writer(move |site| {
            lock(&site.tenants).by_name.remove(&name);
            Ok(())
        })
    }

    fn is_tenant_loading(&self, tenant_id: u32) -> Call<'_, bool> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(tenant_id)?.is_loading))
    }

    fn count_tenant_keys(&self, tenant_id: u32) -> Call<'_, u64> {
        self.call(move |site| Ok(lock(&site.tenants).by_id(tenant_id)?.keys.len() as u64))
    }

    fn load_tenant(&self, tenant_id: u32, load: Load) -> Call<'_, ()> {
        self.call_as_writer(move |site| lock(&site.tenants).by_id(tenant_id)?.load(&load))
    }
}

pub(super) fn about(site: &Site) -> About {
    let clock_lead_ms = site.timestamp().physical_ms().saturating_sub(reading().wall_ms);
    let cluster = &lock(&site.scheduler).cluster;
    let mut about =
        About { clock_lead_ms, online_settings: cluster.online_settings(), ..About::default() };
    if site.default_keyspace().is_none() {
        return about;
    }

    for keyspace in cluster.keyspaces(0, 100).expect("the cluster is bootstrapped") {
        let state = keyspace.state().as_str_name().to_string();
        about.keyspaces.insert(keyspace.name.clone(), keyspace.id.unwrap_or_default());
        about
            .keyspace_settings
            .insert(keyspace.name, KeyspaceSettings { state, config: keyspace.config });
    }
    about
}

fn refused(error: skerry_scheduler::Error) -> Error {
    Error::Refused(error.to_string())
}
