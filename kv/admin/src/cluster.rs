//! [`AdminClient`]: implements the [`Cluster`] and [`Admin`] traits of `skerry-backup` for a running cluster.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, LocalBoxFuture, try_join_all};
use futures_util::stream::{LocalBoxStream, TryStreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skerry_backup::Repository;
use skerry_backup::cluster::{Admin, CallFuture, Cluster, KeyspaceChange};
use skerry_backup::encryption::EncryptionKey;
use skerry_backup::jobs::StoreWorkers;
use skerry_backup::manifest::{ClusterMetadata, KeyspaceSettings};
use skerry_base::time::{Clock, ClusterClock, SystemClock, entropy};
use skerry_client::{Client, Options};
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_net::Dialer;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{KeyspaceId, StoreId};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{
    KeyspaceConfigRequest, KeyspaceStateRequest, NewKeyspace, RenameKeyspaceRequest, ResetTsRequest,
};
use skerry_scheduler::api::responses::{KeyspaceInfo, KeyspaceList, SchedulerStatus};
use skerry_scheduler::cluster::backups::BackupChange;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerVerdict};
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::state::backup::BackupState;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::etcd::EtcdAdmin;
use crate::http::{HttpClient, decode_json};

/// The timeout of a data request. It outlasts the restart of a store, so that a backup waits instead of starting over.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one attempt. It is long because a restore keeps the disks busy, and retries would add to the load.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request to the scheduler is retried. This outlasts an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a restore waits for regions to split and move. A later move has data to copy, but does no harm.
const SCATTER_TIMEOUT: Duration = Duration::from_secs(20);
const SCATTER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Scattering is retried because a region that was just split may not be ready to move. The retries are limited because
/// a region may have no other store to move to.
const SCATTER_ATTEMPTS_MAX: usize = 5;

/// The connections to one cluster that backups, restores and standbys (clusters that follow a backup) need.
pub struct AdminClient {
    pub client: Client,
    pub scheduler: Arc<SchedulerClient>,
    http: HttpClient,
    etcd: EtcdAdmin,
    cluster_id: u64,
    /// The data format in use; 0 for TiKV's PD, which reports none.
    format: Cell<u32>,
    /// The cluster's time, as last reported by the scheduler.
    clock: Arc<ClusterClock>,
    /// Set in the process of the leading scheduler, whose backup state and time are then read without a request.
    local_leader: Option<Weak<LeaderState>>,
}

impl AdminClient {
    /// Connects to the cluster of `schedulers`, and reads its data format and time.
    pub async fn connect(schedulers: &[String], dialer: Dialer) -> Result<AdminClient> {
        let http = HttpClient::new(schedulers.to_vec(), dialer.clone());
        AdminClient::connect_with(schedulers, dialer, http).await
    }

    async fn connect_with(
        schedulers: &[String],
        dialer: Dialer,
        http: HttpClient,
    ) -> Result<AdminClient> {
        let scheduler = Arc::new(SchedulerClient::connect_with(schedulers, dialer).await?);
        let options =
            Options::default().with_timeout(REQUEST_TIMEOUT).with_attempt_timeout(ATTEMPT_TIMEOUT);
        let client = Client::from_scheduler(Arc::clone(&scheduler), GrpcOptions::UNARY).await?;

        let admin = AdminClient {
            client: client.with_options(options),
            etcd: EtcdAdmin::new(Arc::clone(&scheduler), http.clone()),
            cluster_id: scheduler.cluster_id().await?,
            scheduler,
            http,
            format: Cell::new(0),
            clock: Arc::new(ClusterClock::new(Arc::new(SystemClock))),
            local_leader: None,
        };
        admin.refresh_status().await?;
        Ok(admin)
    }

    /// Connects the leading scheduler at `address` to its own cluster. Its node may not reach every store directly.
    pub(crate) async fn connect_on_leader(
        address: String,
        dialer: Dialer,
        leader: Weak<LeaderState>,
    ) -> Result<AdminClient> {
        let http = HttpClient::local(address.clone(), dialer.clone());
        let admin = AdminClient::connect_with(&[address], dialer, http).await?;
        Ok(AdminClient {
            client: admin.client.with_forwarding(),
            local_leader: Some(leader),
            ..admin
        })
    }

    /// Returns a client of the keyspace with this name.
    pub async fn in_keyspace(&self, name: &str) -> Result<Client> {
        let keyspace: KeyspaceInfo =
            self.http.query_keyspaces(&paths::with_parameter(paths::KEYSPACE, name)).await?;
        let id = keyspace_id(keyspace.id)
            .ok_or_else(|| Error::Refused(format!("there is no keyspace {name}")))?;
        Ok(self.client.in_keyspace(Some(id)))
    }

    /// Reads the cluster's data format and time again. A backup log or a standby runs for months, during which the
    /// clock drifts and the cluster may be upgraded.
    async fn refresh_status(&self) -> Result<SchedulerStatus> {
        let status: SchedulerStatus = self.http.get(paths::STATUS).await?;
        self.format.set(status.format);
        // TiKV's PD does not report its time.
        if let Some(now_ms) = status.now_ms {
            self.clock.set(now_ms);
        }
        Ok(status)
    }

    /// Sends a POST request with retries. The request must be idempotent.
    async fn post<T: DeserializeOwned>(&self, path: &str, body: impl Serialize) -> Result<T> {
        let body = json!(body);
        decode_json(with_retries(&|| Box::pin(self.http.post(path, &body))).await?)
    }

    /// Splits regions at `boundaries`, scatters them over the stores, and waits for the moves. It has no timeout.
    async fn prepare_regions(&self, mut boundaries: Vec<Bytes>) -> Result<()> {
        let scheduler = &self.scheduler;
        boundaries.sort();
        boundaries.dedup();
        while !scheduler.split_regions(boundaries.clone()).await? {
            sleep(SCATTER_POLL_INTERVAL).await;
        }

        if scheduler.stores().await?.len() == 1 {
            return Ok(());
        }

        let mut regions = Vec::new();
        for boundary in &boundaries {
            regions.push(self.client.look_up_region(boundary).await?.id);
        }

        let mut unmoved = regions.clone();
        for _ in 0..SCATTER_ATTEMPTS_MAX {
            unmoved = scheduler.scatter_regions("restore".to_string(), unmoved).await?;
            if unmoved.is_empty() {
                break;
            }
            sleep(SCATTER_POLL_INTERVAL).await;
        }

        for region in regions {
            while scheduler.has_operator(region).await.unwrap_or(false) {
                sleep(SCATTER_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Returns metadata in which only the keyspaces are set. A cluster with API V1 has none.
    async fn list_keyspaces(&self) -> Result<ClusterMetadata> {
        let mut metadata = ClusterMetadata::default();
        if self.client.keyspace().is_none() {
            return Ok(metadata);
        }

        let response: KeyspaceList = self.http.query_keyspaces(paths::KEYSPACES).await?;
        for KeyspaceInfo { id, name, state, config, .. } in response.keyspaces {
            let Some(id) = keyspace_id(id) else { continue };
            metadata.keyspaces.insert(name.clone(), id.get());
            metadata.keyspace_settings.insert(name, KeyspaceSettings { state, config });
        }
        Ok(metadata)
    }
}

impl Cluster for AdminClient {
    fn client(&self) -> &Client {
        &self.client
    }

    fn id(&self) -> u64 {
        self.cluster_id
    }

    fn random(&self) -> u64 {
        entropy()
    }

    fn check_owner(&self, check: OwnerCheck) -> CallFuture<'_, OwnerVerdict> {
        box_call(self.post(paths::BACKUP_OWNER, check))
    }

    fn set_barrier(&self, name: String, ts: u64, ttl: Duration) -> CallFuture<'_, bool> {
        let seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        box_call(async move { Ok(self.scheduler.set_barrier(&name, ts, seconds).await? <= ts) })
    }

    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> CallFuture<'a, Vec<RangeDeletion>> {
        box_call(async move { Ok(self.scheduler.range_deletions(range, ts).await?) })
    }

    fn metadata(&self) -> CallFuture<'_, ClusterMetadata> {
        box_call(async {
            let config: Value = self.http.get(paths::CONFIG).await?;
            let rules: Value = self.http.get(paths::RULES).await?;
            let status = self.refresh_status().await?;
            let now = self.client.timestamp().await?;

            Ok(ClusterMetadata {
                clock_lead_ms: now.physical_ms().saturating_sub(self.clock.wall_ms()),
                lacks_deletion_records: status.format == 0,
                timestamp_lead: status.timestamp_lead,
                settings: json!({ "config": config, "rules": rules }),
                online_settings: self.http.get(paths::BACKUP_SETTINGS).await?,
                ..self.list_keyspaces().await?
            })
        })
    }

    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>> {
        box_call(async {
            // TiKV's PD, which reports no data format, has no tenants.
            if self.format.get() == 0 {
                return Ok(Vec::new());
            }
            self.etcd.list().await
        })
    }

    fn etcd_changes(&self, request: ChangesRequest) -> CallFuture<'_, ChangesResponse> {
        box_call(self.etcd.changes(request))
    }

    fn export_etcd(
        &self,
        request: ExportRequest,
    ) -> LocalBoxStream<'_, skerry_backup::Result<ExportResponse>> {
        Box::pin(self.etcd.export(request).err_into())
    }
}

impl Admin for AdminClient {
    fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    fn knows_time(&self) -> bool {
        let Some(local) = &self.local_leader else { return true };
        local.upgrade().is_some_and(|leader| leader.is_time_settled())
    }

    fn format(&self) -> u32 {
        self.format.get()
    }

    fn with_standby_writer(&self, writer: u64) -> Box<dyn Admin> {
        let http = self.http.with_standby_writer(writer);
        Box::new(AdminClient {
            client: self.client.with_standby_writer(writer),
            scheduler: Arc::clone(&self.scheduler),
            etcd: EtcdAdmin::new(Arc::clone(&self.scheduler), http.clone()),
            http,
            cluster_id: self.cluster_id,
            format: self.format.clone(),
            clock: Arc::clone(&self.clock),
            local_leader: self.local_leader.clone(),
        })
    }

    fn backup_state(&self) -> CallFuture<'_, BackupState> {
        box_call(async {
            let Some(local) = &self.local_leader else {
                let response = with_retries(&|| Box::pin(self.http.get(paths::BACKUP))).await?;
                return decode_json(response);
            };

            let leader = local.upgrade().ok_or_else(|| {
                Error::Unavailable("this scheduler is no longer the leader".into())
            })?;
            self.clock.set(leader.now().wall_ms);
            Ok(leader.cluster().backup_state())
        })
    }

    fn change_backups(&self, change: BackupChange) -> CallFuture<'_, bool> {
        box_call(self.post(paths::BACKUP, change))
    }

    fn stores(&self) -> CallFuture<'_, Vec<StoreStats>> {
        box_call(async {
            let stats_of = async |store_id| {
                let stats = self.scheduler.store_and_stats(StoreId::new(store_id)).await?.stats;
                Ok(StoreStats { store_id, ..stats.unwrap_or_default() })
            };
            let stores = self.scheduler.stores().await?;
            try_join_all(stores.iter().map(|store| stats_of(store.id))).await
        })
    }

    fn workers<'a>(&'a self, repository: &'a Repository) -> CallFuture<'a, StoreWorkers> {
        box_call(async {
            let mut stores = self.scheduler.stores().await?;
            stores.retain(|store| {
                can_receive_secrets(&store.address, self.scheduler.dialer().is_tls())
            });

            let ids: Vec<StoreId> = stores.iter().map(|store| StoreId::new(store.id)).collect();
            Ok(StoreWorkers::new(repository, &self.client, self.cluster_id, &ids))
        })
    }

    fn split_and_scatter(&self, boundaries: Vec<Bytes>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            if !boundaries.is_empty() {
                // Errors are ignored, because a restore is only slower without this step.
                let _ = timeout(SCATTER_TIMEOUT, self.prepare_regions(boundaries)).await;
            }
        })
    }

    fn raise_timestamps(&self, ts: u64) -> CallFuture<'_, ()> {
        let body = ResetTsRequest { tso: ts.to_string(), force_use_larger: true };
        box_call(async {
            self.post::<Value>(paths::RESET_TS, body).await?;
            Ok(())
        })
    }

    fn record_deletion_of_all_keys(&self) -> CallFuture<'_, ()> {
        box_call(async {
            self.scheduler.record_range_deletion(KeyBounds::ALL).await?;
            Ok(())
        })
    }

    fn keyspaces(&self) -> CallFuture<'_, ClusterMetadata> {
        box_call(self.list_keyspaces())
    }

    fn change_keyspace<'a>(&'a self, name: &'a str, change: KeyspaceChange) -> CallFuture<'a, ()> {
        let (method, path, body) = match change {
            KeyspaceChange::Create(config) => (
                "POST",
                format!("{}?{}", paths::KEYSPACES, paths::FROM_BACKUP),
                json!(NewKeyspace { name: name.into(), config: Some(config) }),
            ),
            KeyspaceChange::Configure(config) => (
                "PATCH",
                format!(
                    "{}?{}",
                    paths::with_parameter(paths::KEYSPACE_CONFIG, name),
                    paths::FROM_BACKUP
                ),
                json!(KeyspaceConfigRequest { config }),
            ),
            KeyspaceChange::SetState(state) => (
                "PUT",
                paths::with_parameter(paths::KEYSPACE_STATE, name),
                json!(KeyspaceStateRequest { state: state.into() }),
            ),
            KeyspaceChange::Rename(new_name) => (
                "PUT",
                paths::with_parameter(paths::KEYSPACE_NAME, name),
                json!(RenameKeyspaceRequest { name: new_name }),
            ),
        };

        box_call(async move { self.http.change_keyspace(method, &path, &body).await })
    }

    fn create_tenant(&self, new: NewEtcdTenant) -> CallFuture<'_, EtcdTenantInfo> {
        box_call(self.etcd.create(new))
    }

    fn configure_tenant<'a>(&'a self, name: &'a str, settings: EtcdSettings) -> CallFuture<'a, ()> {
        box_call(async move {
            let path = paths::with_parameter(paths::ETCD_TENANT, name);
            self.post::<Value>(&path, settings).await?;
            Ok(())
        })
    }

    fn replace_tenant<'a>(&'a self, name: &'a str, id: u32) -> CallFuture<'a, ()> {
        box_call(self.etcd.replace(name, id))
    }

    fn delete_tenant<'a>(&'a self, name: &'a str) -> CallFuture<'a, ()> {
        box_call(async {
            self.etcd.delete(name).await?;
            Ok(())
        })
    }

    fn is_tenant_loading(&self, tenant_id: u32) -> CallFuture<'_, bool> {
        box_call(self.etcd.is_loading(tenant_id))
    }

    fn count_tenant_keys(&self, tenant_id: u32) -> CallFuture<'_, u64> {
        box_call(self.etcd.count_keys(tenant_id))
    }

    fn load_tenant(&self, tenant_id: u32, load: Load) -> CallFuture<'_, ()> {
        box_call(self.etcd.load(tenant_id, load))
    }
}

/// Opens the backup repository in a directory or a bucket. Its files are compressed and hashed on blocking threads.
pub fn open_location(url: &str, key_file: Option<&Path>) -> skerry_backup::Result<Repository> {
    let key = key_file.map(EncryptionKey::read).transpose()?;
    Ok(Repository::open(url)?.with_key(key).with_spawn_blocking(on_blocking_thread))
}

/// Like [`open_location`], but creates a missing directory.
pub fn open_or_create_location(
    url: &str,
    key_file: Option<&Path>,
) -> skerry_backup::Result<Repository> {
    let key = key_file.map(EncryptionKey::read).transpose()?;
    Ok(Repository::open_or_create(url)?.with_key(key).with_spawn_blocking(on_blocking_thread))
}

fn on_blocking_thread(work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
    Box::pin(async {
        let _ = tokio::task::spawn_blocking(work).await;
    })
}

/// Boxes a future, and converts its error to the error type of `skerry-backup`.
fn box_call<'a, T>(work: impl Future<Output = Result<T>> + 'a) -> CallFuture<'a, T> {
    Box::pin(async { Ok(work.await?) })
}

/// Calls `attempt` until it succeeds, fails permanently, or [`RETRY_TIMEOUT`] has passed.
async fn with_retries<'a>(
    attempt: &dyn Fn() -> LocalBoxFuture<'a, Result<Value>>,
) -> Result<Value> {
    let deadline = SystemClock.monotonic() + RETRY_TIMEOUT;
    loop {
        let result = timeout(ATTEMPT_TIMEOUT, attempt())
            .await
            .unwrap_or_else(|_| Err(Error::Unavailable("the scheduler is not responding".into())));
        match result {
            Err(error) if error.is_temporary() && SystemClock.monotonic() < deadline => {
                sleep(RETRY_DELAY).await
            }
            result => return result,
        }
    }
}

/// Whether the repository's credentials may be sent to the store at `address`: only over TLS or loopback.
fn can_receive_secrets(address: &str, is_tls: bool) -> bool {
    is_tls || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

fn keyspace_id(id: Option<u32>) -> Option<KeyspaceId> {
    id?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_leave_the_machine_only_with_tls() {
        assert!(can_receive_secrets("127.0.0.1:1", false));
        assert!(can_receive_secrets("10.0.0.1:1", true));
        assert!(!can_receive_secrets("10.0.0.1:1", false));
        assert!(!can_receive_secrets("store:1", false));
    }
}
