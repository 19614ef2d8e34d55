//! A running cluster as `skerry-backup` needs it. `ctl backup` and the [`schedule`] of a scheduler both use it.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::stream::{LocalBoxStream, TryStreamExt as _};
use serde_json::{Value, json};
use skerry_backup::Repository;
use skerry_backup::create::{Cluster, Reported};
use skerry_backup::encryption::Key;
use skerry_backup::jobs::Workers;
use skerry_backup::log::Head;
use skerry_backup::manifest::{About, EtcdTenant, KeyspaceSettings};
use skerry_backup::target::WallClock;
use skerry_base::time::{self, Clock, ClusterClock, SystemClock};
use skerry_client::grpc::{GrpcOptions, SchedulerClient, describe};
use skerry_client::{Client, Options};
use skerry_proto::etcd::{TenantId, is_reserved};
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{KeyspaceId, StoreId, Ts};
use skerry_raftstore::engine::format;
use skerry_scheduler::api::calendar;
use skerry_scheduler::api::etcd::EtcdTenantShape;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::NewKeyspace;
use skerry_scheduler::api::shapes::{KeyspaceShape, KeyspacesShape, StatusShape};
use skerry_scheduler::health::backup_log::LogStatus;
use skerry_scheduler::health::backups::Schedule;
use skerry_security::Dialer;
use tokio::sync::oneshot;

use crate::error::{Error, Result};
use crate::etcd::{EtcdAdmin, is_temporary};
use crate::http::Http;

pub(crate) mod log;
pub(crate) mod schedule;
pub(crate) mod worker;

/// Long enough for a store to restart. A backup would rather wait than begin again.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A restore keeps the disks busy, and sending its large writes again would not help them.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) struct Connected {
    pub(crate) client: Client,
    pub(crate) scheduler: Arc<SchedulerClient>,
    pub(crate) http: Http,
    pub(crate) etcd: EtcdAdmin,
    pub(crate) id: u64,
    /// The data format in use; 0 if the scheduler is too old to say.
    pub(crate) format: u32,
    /// The cluster's time. This machine's clock may be wrong.
    pub(crate) clock: Arc<ClusterClock>,
}

impl Connected {
    pub(crate) async fn to(schedulers: &[String], dialer: Dialer) -> Result<Connected> {
        let http = Http::new(schedulers.to_vec()).dialing(dialer.clone());
        let scheduler = Arc::new(SchedulerClient::connect_with(schedulers, dialer).await?);
        let options =
            Options { timeout: TIMEOUT, attempt_timeout: ATTEMPT_TIMEOUT, ..Options::default() };
        let client = Client::over_grpc(Arc::clone(&scheduler), GrpcOptions::CALLS).await?;
        let id = scheduler.cluster_id().await?;
        let clock = Arc::new(ClusterClock::new(Arc::new(SystemClock)));
        let status: StatusShape = http.get(paths::STATUS).await?;
        let format = status.format;
        // A PD does not tell the time.
        if let Some(now_ms) = status.now_ms {
            clock.set(now_ms);
        }
        let (client, etcd) =
            (client.with_options(options), EtcdAdmin::new(scheduler.clone(), schedulers));
        Ok(Connected { client, scheduler, http, etcd, id, format, clock })
    }

    /// Connects the scheduler at `address` to its own cluster. Its node may not reach every store directly.
    async fn on_node(address: String) -> Result<Connected> {
        let connected = Connected::to(&[address], crate::security::dialer()).await?;
        Ok(Connected { client: connected.client.with_forwarding(), ..connected })
    }

    /// Makes all further requests those of a standby's writer; with 0, of an ordinary client.
    pub(crate) fn set_standby_writer(&mut self, writer: u64) {
        self.client = self.client.as_standby_writer(writer);
        (self.http.standby_writer, self.etcd.http.standby_writer) = (writer, writer);
    }

    pub(crate) fn wall_clock(&self) -> WallClock {
        let clock = self.clock.clone();
        Rc::new(move || clock.wall_ms() / 1_000)
    }

    /// Returns the stores that write and read the files of `repository`.
    pub(crate) async fn workers(&self, repository: &Repository) -> Result<Workers> {
        let mut stores = self.scheduler.stores().await?;
        stores.retain(|store| may_get_secrets(&store.address, self.scheduler.dialer().is_tls()));
        let stores = Vec::from_iter(stores.iter().map(|store| StoreId::new(store.id)));
        Ok(Workers::new(repository, &self.client, self.id, &stores))
    }

    /// Describes only the keyspaces. A cluster of API V1 has none.
    pub(crate) async fn keyspaces(&self) -> Result<About> {
        let mut about = About::default();
        if self.client.keyspace().is_none() {
            return Ok(about);
        }
        let listed: KeyspacesShape = self.http.of_keyspaces(paths::KEYSPACES).await?;
        for KeyspaceShape { id, name, state, config, .. } in listed.keyspaces {
            let Some(id) = keyspace_id(id) else { continue };
            about.keyspaces.insert(name.clone(), id.get());
            about.keyspace_settings.insert(name, KeyspaceSettings { state, config });
        }
        Ok(about)
    }

    /// Returns a client of the keyspace with this name.
    pub(crate) async fn in_keyspace(&self, name: &str) -> Result<Client> {
        let found: KeyspaceShape =
            self.http.of_keyspaces(&paths::with(paths::KEYSPACE, name)).await?;
        let id =
            keyspace_id(found.id).ok_or_else(|| Error(format!("there is no keyspace {name}")))?;
        Ok(self.client.in_keyspace(Some(id)))
    }

    /// Returns a client that writes to the keyspace with this name, which is created if need be. Without a name, that
    /// is DEFAULT, or no keyspace in a cluster of API V1.
    pub(crate) async fn writing_to(&self, name: Option<&str>) -> Result<Client> {
        let Some(name) = name else { return Ok(self.client.clone()) };
        if self.client.keyspace().is_none() {
            return Err(Error(format!("this cluster has API V1, and so no keyspace {name}")));
        }
        if !self.keyspaces().await?.keyspaces.contains_key(name) {
            let new = NewKeyspace { name: name.into(), config: None };
            self.http.change_keyspace("POST", paths::KEYSPACES, &new).await?;
        }
        self.in_keyspace(name).await
    }

    async fn describe(&self) -> Result<About> {
        let (config, rules): (Value, Value) =
            (self.http.get(paths::CONFIG).await?, self.http.get(paths::RULES).await?);
        let status: StatusShape = self.http.get(paths::STATUS).await?;
        // A log and a standby run for months.
        status.now_ms.into_iter().for_each(|now_ms| self.clock.set(now_ms));
        let now = self.client.timestamp().await?;
        Ok(About {
            clock_lead_ms: now.physical_ms().saturating_sub(self.clock.wall_ms()),
            lacks_deletion_records: self.format < format::HISTORY,
            timestamp_lead: status.timestamp_lead,

            settings: json!({ "config": config, "rules": rules }),
            ..self.keyspaces().await?
        })
    }
}

impl Cluster for Connected {
    fn client(&self) -> &Client {
        &self.client
    }

    fn id(&self) -> u64 {
        self.id
    }

    fn set_barrier(
        &self,
        name: String,
        ts: u64,
        time: Duration,
    ) -> LocalBoxFuture<'_, skerry_backup::Result<bool>> {
        Box::pin(async move {
            let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
            let lowest = self.scheduler.set_barrier(&name, ts, seconds).await;
            Ok(lowest.map_err(skerry_client::Error::from)? <= ts)
        })
    }

    fn range_deletions<'a>(
        &'a self,
        range: KeyBounds<'a>,
        ts: u64,
    ) -> LocalBoxFuture<'a, skerry_backup::Result<Vec<RangeDeletion>>> {
        Box::pin(async move {
            Ok(self
                .scheduler
                .range_deletions(range, ts)
                .await
                .map_err(skerry_client::Error::from)?)
        })
    }

    fn about(&self) -> LocalBoxFuture<'_, skerry_backup::Result<About>> {
        Box::pin(async { self.describe().await.map_err(|it| skerry_backup::Error::Refused(it.0)) })
    }

    fn etcd_tenants(&self) -> LocalBoxFuture<'_, skerry_backup::Result<Vec<EtcdTenant>>> {
        Box::pin(async {
            // An older scheduler has no such list. But a rebuilt one also has an old format, until it finds a tenant.
            let regions = self.scheduler.region(&TenantId::END.start_key()).await;
            let last = regions.map_err(skerry_client::Error::from)?.region;
            if self.format < format::ETCD && last.is_some_and(|it| !is_reserved(&it.start_key)) {
                return Ok(Vec::new());
            }
            let listed = self.etcd.list().await.map_err(|it| skerry_client::Error::Busy(it.0))?;
            Ok(listed.into_iter().map(tenant_of).collect())
        })
    }

    fn etcd_revisions(&self) -> LocalBoxFuture<'_, skerry_backup::Result<Vec<Reported>>> {
        Box::pin(async {
            let listed = self.etcd.list().await.map_err(|it| skerry_client::Error::Busy(it.0))?;
            let reported = |shape: EtcdTenantShape| {
                let revision = match &*shape.state {
                    "deleting" => return None,
                    "loading" => shape.revision.and(Some(0)),
                    _ => shape.revision,
                };
                Some((tenant_of(shape), revision))
            };
            Ok(listed.into_iter().filter_map(reported).collect())
        })
    }

    fn etcd_changes(
        &self,
        request: ChangesRequest,
    ) -> LocalBoxFuture<'_, skerry_backup::Result<ChangesResponse>> {
        Box::pin(async move {
            self.etcd.changes(request).await.map_err(|it| unreadable(request.tenant_id, &it))
        })
    }

    fn export_etcd(
        &self,
        request: ExportRequest,
    ) -> LocalBoxStream<'_, skerry_backup::Result<ExportResponse>> {
        let tenant_id = request.tenant_id;
        Box::pin(self.etcd.export(request).map_err(move |status| unreadable(tenant_id, &status)))
    }
}

fn tenant_of(EtcdTenantShape { id, name, settings, .. }: EtcdTenantShape) -> EtcdTenant {
    EtcdTenant { id, name, settings: json!(settings), ..EtcdTenant::default() }
}

fn unreadable(tenant_id: u32, status: &tonic::Status) -> skerry_backup::Error {
    let reason = format!("{} cannot be read: {}", TenantId(tenant_id), describe(status));
    match is_temporary(status) {
        true => skerry_client::Error::Busy(reason).into(),
        false => skerry_backup::Error::Refused(reason),
    }
}

/// Notes that a log, or a standby, has a further segment.
pub(crate) fn note_segment(status: &mut LogStatus, head: &Head) {
    // While timestamps are ahead of the clock, the time of a checkpoint that stands would seem to move.
    if status.ts != head.checkpoint() {
        (status.ts, status.reached_ms) = (head.checkpoint(), head.checkpoint_ms());
    }
    (status.since, status.segment, status.error) = (head.since, head.number, None);
}

/// The client of an object store panics on some settings. That must not end one scheduler after the other.
async fn without_panic<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = AssertUnwindSafe(work).catch_unwind().await;
    result.unwrap_or_else(|_| Err(Error("it panicked; see the scheduler's log".to_string())))
}

fn repository_of(schedule: &Schedule) -> Result<Repository> {
    let key = schedule.key_file.as_deref().map(Key::read).transpose()?;
    Ok(Repository::open_or_create(&schedule.url)?.with_key(key))
}

/// Compressing and hashing would delay the scheduler's timestamps. Dropping the receiver abandons the work.
fn on_own_thread(
    work: impl AsyncFnOnce() -> Result<()> + Send + 'static,
) -> oneshot::Receiver<Result<()>> {
    let (mut sender, receiver) = oneshot::channel();
    time::spawn("skerry-backup", move || {
        let result = crate::process::runtime(1).and_then(|runtime| {
            runtime.block_on(async {
                tokio::select! {
                    result = work() => result,
                    () = sender.closed() => Err(Error("it was abandoned".to_string())),
                }
            })
        });
        let _ = sender.send(result);
    });
    receiver
}

fn may_get_secrets(address: &str, is_tls: bool) -> bool {
    is_tls || address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
}

/// For [`Repository::with_threads`].
pub(crate) fn on_blocking_thread(work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
    Box::pin(async { drop(tokio::task::spawn_blocking(work).await) })
}

fn keyspace_id(id: Option<u32>) -> Option<KeyspaceId> {
    id?.try_into().ok()
}

pub(crate) fn time_of(ts: u64) -> String {
    calendar(Ts::from(ts).physical_ms())
}

/// Returns the first timestamp of the moment that lies `time` before `wall_ms`.
pub(crate) fn ts_before(wall_ms: u64, time: Duration) -> u64 {
    let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Ts::compose(wall_ms.saturating_sub(time_ms).min(Ts::PHYSICAL_MS_MAX), 0).get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_leave_the_machine_only_with_tls() {
        assert!(may_get_secrets("127.0.0.1:1", false) && may_get_secrets("10.0.0.1:1", true));
        assert!(!may_get_secrets("10.0.0.1:1", false) && !may_get_secrets("store:1", false));
    }
}
