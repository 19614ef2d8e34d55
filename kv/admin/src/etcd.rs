//! The admin client for etcd tenants (virtual etcd clusters). It reaches the tenants' metadata at the scheduler, and
//! their data through the main ports of the stores. `ctl etcd`, backups and restores use it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use skerry_backup::etcd::first_revision;
use skerry_base::backoff::Backoff;
use skerry_base::size::format_size;
use skerry_client::{ErrorDetails, ErrorKind};
use skerry_client_core::grpc::{SchedulerClient, describe_status, endpoint};
use skerry_etcd::{Request, Response, TenantId};
use skerry_net::DialerExt as _;
use skerry_net::pool::ConnectionPool;
use skerry_proto::etcdpb::backup_client::BackupClient;
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{
    ChangesRequest, ChangesResponse, Command, ExecuteRequest, ExportRequest, ExportResponse, Load,
    Reply,
};
use skerry_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use skerry_proto::metapb::Store;
use skerry_proto::types::StoreId;
use skerry_scheduler::api::etcd::{EtcdReplacement, EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::error::{Error, Result};
use crate::http::{HttpClient, decode_json};

/// How long to wait for a response. This is longer than the store's own retries of a command.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPTS_MAX: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout for announcing a new tenant to a store. After this time the store has learned of it anyway.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The initial size limit of a [`Load`] command, which writes one part of a bulk load (a restore or an import). A store
/// with the default settings accepts this size.
const LOAD_BYTES: usize = 1 << 20;

/// What becomes of the history of an imported tenant.
#[derive(Clone, Copy, Debug)]
pub enum LoadedHistory {
    /// Only the latest versions were loaded. The tenant starts at a much higher revision than its source.
    Absent,
    /// A history was loaded, but is compacted. The tenant starts at a much higher revision than its source.
    Discarded,
    /// The tenant continues at the revision of its source, and can be read from the revision `compacted` on.
    Kept { compacted: i64 },
}

/// Creates, loads, reads and deletes etcd tenants.
pub struct EtcdAdmin {
    pub scheduler: Arc<SchedulerClient>,
    pub http: HttpClient,
    /// The connections to stores, by address.
    channels: ConnectionPool<String>,
    /// The size limit of a load command. It shrinks when a store rejects a command as too large.
    load_bytes: Cell<usize>,
    /// The stores whose last backup read failed, from the oldest failure to the newest.
    failed_stores: RefCell<Vec<StoreId>>,
}

impl EtcdAdmin {
    pub fn new(scheduler: Arc<SchedulerClient>, http: HttpClient) -> EtcdAdmin {
        EtcdAdmin {
            scheduler,
            http,
            channels: ConnectionPool::default(),
            load_bytes: LOAD_BYTES.into(),
            failed_stores: RefCell::default(),
        }
    }

    pub async fn list(&self) -> Result<Vec<EtcdTenantInfo>> {
        self.http.get(paths::ETCD_TENANTS).await
    }

    pub async fn get(&self, name: &str) -> Result<EtcdTenantInfo> {
        self.http.get(&paths::with_parameter(paths::ETCD_TENANT, name)).await
    }

    pub async fn delete(&self, name: &str) -> Result<EtcdTenantInfo> {
        decode_json(self.http.delete(&paths::with_parameter(paths::ETCD_TENANT, name)).await?)
    }

    /// Creates a tenant, and waits until it serves clients or accepts a bulk load.
    pub async fn create(&self, new: NewEtcdTenant) -> Result<EtcdTenantInfo> {
        let tenant: EtcdTenantInfo = decode_json(self.http.post(paths::ETCD_TENANTS, &new).await?)?;

        // A store may have cached an earlier tenant of this name.
        self.refresh_stores(tenant.id).await?;

        // Either result shows that the tenant's region responds.
        self.is_loading(tenant.id).await.map_err(|error| {
            Error::Unavailable(format!(
                "the etcd tenant {} exists, but does not serve yet: {error}",
                new.name
            ))
        })?;
        Ok(tenant)
    }

    /// Atomically replaces the tenant `name` with the loaded tenant `id`.
    pub async fn replace(&self, name: &str, id: u32) -> Result<()> {
        let path = paths::with_parameter(paths::ETCD_TENANT_REPLACE, name);
        self.http.post(&path, &EtcdReplacement { id }).await?;

        // The tenant is replaced even if this fails, and the stores then learn of it within a second.
        let _ = self.refresh_stores(TenantId::END.0).await;
        Ok(())
    }

    /// Makes all stores fetch the tenants' records, by sending them a command for an id that they do not know.
    async fn refresh_stores(&self, unknown_id: u32) -> Result<()> {
        let announce = async |store: &Store| {
            let request = execute_request(unknown_id, probe_request());
            let mut client = EtcdClient::new(self.channel(&store.address).ok()?);
            timeout(ANNOUNCE_TIMEOUT, client.execute(request)).await.ok()
        };
        join_all(self.scheduler.stores().await?.iter().map(announce)).await;
        Ok(())
    }

    /// Whether the tenant is still being loaded. Queries the tenant itself, because the scheduler's tenant record lags
    /// behind.
    pub async fn is_loading(&self, tenant_id: u32) -> Result<bool> {
        match self.execute(tenant_id, probe_request()).await {
            Ok(_) => Ok(false),
            Err(status) if is_etcd_error(&status, skerry_etcd::Error::TENANT_LOADING) => Ok(true),
            Err(status) => Err(status_to_error(status)),
        }
    }

    /// Creates a tenant from data that was read at `revision`. `fill` receives the tenant's id, and writes the data
    /// with [`EtcdAdmin::load`]. If `fill` fails, the tenant is deleted.
    pub async fn create_and_load<E: From<Error>>(
        &self,
        new: NewEtcdTenant,
        revision: i64,
        history: LoadedHistory,
        fill: impl AsyncFnOnce(u32) -> Result<(), E>,
    ) -> Result<EtcdTenantInfo, E> {
        let tenant = self.create(NewEtcdTenant { needs_load: true, ..new }).await?;
        if let Err(error) = fill(tenant.id).await {
            // The name may belong to another tenant by now. A failed deletion is safe: a loading tenant serves nobody.
            if self.get(&tenant.name).await.is_ok_and(|current| current.id == tenant.id) {
                let _ = self.delete(&tenant.name).await;
            }
            return Err(error);
        }

        let revision = self.finish_load(tenant.id, revision, history).await?;
        Ok(EtcdTenantInfo {
            state: EtcdTenantState::Serving,
            revision: Some(revision),
            stored_bytes: self.stored_bytes(tenant.id).await,
            ..tenant
        })
    }

    /// Asks a tenant for its size, which the scheduler learns only later. Returns `None` if it does not respond.
    async fn stored_bytes(&self, tenant_id: u32) -> Option<u64> {
        match self.execute(tenant_id, Request::Status(Default::default())).await.ok()?.response? {
            Response::Status(status) => Some(status.db_size.unsigned_abs()),
            _ => None,
        }
    }

    /// Ends the bulk load of data that was read at `revision`. Returns the tenant's first revision.
    async fn finish_load(
        &self,
        tenant_id: u32,
        revision: i64,
        history: LoadedHistory,
    ) -> Result<i64> {
        let bumped = first_revision(revision, self.scheduler.timestamp().await?.physical_ms());
        let (revision, compacted) = match history {
            LoadedHistory::Absent => (bumped, None),
            LoadedHistory::Discarded => (bumped, Some(bumped)),
            LoadedHistory::Kept { compacted } => (revision, Some(compacted)),
        };
        self.load(tenant_id, Load { revision, compacted, ..Load::default() }).await?;
        Ok(revision)
    }

    /// Writes leases and keys into a loading tenant. A load that is too large is halved until its parts are accepted.
    pub async fn load(&self, tenant_id: u32, mut load: Load) -> Result<()> {
        if let Some(store) = load.auth.take() {
            let auth = Load { auth: Some(store), ..Load::default() };
            self.execute(tenant_id, Request::Load(auth)).await.map_err(status_to_error)?;
        }

        let mut stack = vec![load];
        while let Some(mut load) = stack.pop() {
            let half = match load.changes.len() + load.history.len() {
                0 => (load.leases.len() + load.kvs.len()) / 2,
                changes => changes / 2,
            };
            let can_split = half > 0;

            if !can_split || load.encoded_len() <= self.load_bytes.get() {
                match self.execute(tenant_id, Request::Load(load.clone())).await {
                    Ok(_) => continue,
                    Err(status) if is_too_large(&status) => {
                        if !can_split {
                            return Err(too_large_error(&load));
                        }
                        self.load_bytes.set(load.encoded_len() / 2);
                    }
                    // A load ignores the quota, so this is not about the tenant.
                    Err(status) if is_etcd_error(&status, skerry_etcd::Error::NO_SPACE) => {
                        let details =
                            ErrorDetails::new(ErrorKind::DiskFull, "a store has a full disk");
                        return Err(skerry_client::Error::Busy(details).into());
                    }
                    Err(status) => return Err(status_to_error(status)),
                }
            }

            // The second half is pushed first, so that the halves are sent in order.
            if !load.history.is_empty() {
                let history = load.history.split_off(half);
                stack.extend([Load { history, ..Load::default() }, load]);
                continue;
            }
            if !load.changes.is_empty() {
                // Each half of the changes carries the leases that it refers to.
                let halves = [load.changes.split_off(half), load.changes];
                stack.extend(halves.map(|changes| {
                    let lease_ids: BTreeSet<_> = changes.iter().map(|kv| kv.lease).collect();
                    let leases = load.leases.iter().filter(|lease| lease_ids.contains(&lease.id));
                    Load { leases: leases.copied().collect(), changes, ..Load::default() }
                }));
                continue;
            }

            // Split the sequence of all leases followed by all keys, so that no key arrives before its lease.
            let leases = load.leases.split_off(half.min(load.leases.len()));
            let kvs = load.kvs.split_off(half - load.leases.len());
            stack.extend([Load { leases, kvs, ..Load::default() }, load]);
        }
        Ok(())
    }

    pub(crate) async fn count_keys(&self, tenant_id: u32) -> Result<u64> {
        // In etcd's API, a zero byte as both `key` and `range_end` selects all keys.
        let all_keys = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            count_only: true,
            ..RangeRequest::default()
        };

        let response = self.range(tenant_id, all_keys).await.map_err(status_to_error)?;
        Ok(response.count.unsigned_abs())
    }

    /// Reads a range of a tenant's keys, with retries.
    pub async fn range(
        &self,
        tenant_id: u32,
        request: RangeRequest,
    ) -> tonic::Result<RangeResponse> {
        match self.execute(tenant_id, Request::Range(request)).await?.response {
            Some(Response::Range(response)) => Ok(response),
            _ => Err(Status::data_loss("unexpected response to a range request")),
        }
    }

    /// Executes a transaction in a tenant, at most once.
    pub async fn txn(&self, tenant_id: u32, request: TxnRequest) -> Result<TxnResponse> {
        // A write cannot be retried, so a read first waits out any election.
        self.execute(tenant_id, probe_request()).await.map_err(status_to_error)?;

        let mut client = self.leader_client(tenant_id).await?;
        let request = execute_request(tenant_id, Request::Txn(request));
        let result = with_timeout(client.execute(request)).await;
        match result.map(|reply| reply.into_inner().response) {
            Ok(Some(Response::Txn(response))) => Ok(response),
            Ok(_) => Err(Error::Unavailable("unexpected response to a transaction".to_string())),
            Err(status) if is_temporary(&status) => Err(Error::Unavailable(format!(
                "the outcome is unknown: {}",
                describe_status(&status)
            ))),
            Err(status) => Err(status_to_error(status)),
        }
    }

    /// Reads a tenant's changes for a backup or a watch, without retries.
    pub async fn changes(&self, request: ChangesRequest) -> Result<ChangesResponse> {
        let (store, mut client) = self.backup_client(request.tenant_id).await?;
        let response =
            self.read_from_store(store, request.tenant_id, client.changes(request)).await?;
        Ok(response.into_inner())
    }

    /// Streams a tenant's data for a backup, without retries.
    pub(crate) fn export(
        &self,
        request: ExportRequest,
    ) -> LocalBoxStream<'_, Result<ExportResponse>> {
        let tenant_id = request.tenant_id;
        let open = async move {
            let (store, mut client) = self.backup_client(tenant_id).await?;
            let responses =
                self.read_from_store(store, tenant_id, client.export(request)).await?.into_inner();
            Ok::<_, Error>(stream::try_unfold(responses, move |mut responses| async move {
                let response = self.read_from_store(store, tenant_id, responses.message()).await?;
                Ok(response.map(|response| (response, responses)))
            }))
        };
        stream::once(open).try_flatten().boxed_local()
    }

    /// Chooses the store from which a backup reads a tenant. Any voter can serve the read, so a voter that has not
    /// failed is preferred even to the leader, which may be unreachable from here.
    async fn backup_client(&self, tenant_id: u32) -> Result<(StoreId, BackupClient)> {
        let route = self.scheduler.region(&TenantId(tenant_id).start_key()).await?;
        let leader = route.leader.map(|leader| leader.store());
        let peers = route.region.map(|region| region.peers).unwrap_or_default();
        let voters = peers.iter().filter(|peer| !peer.is_learner()).map(|peer| peer.store());

        let last_failure =
            |store| self.failed_stores.borrow().iter().position(|failed| *failed == store);
        let store = voters.min_by_key(|store| (last_failure(*store), Some(*store) != leader));
        let store = store
            .ok_or_else(|| Error::Unavailable(format!("{} has no region", TenantId(tenant_id))))?;

        let channel = self.channel(&self.scheduler.store(store).await?.address)?;
        Ok((store, BackupClient::new(channel).max_decoding_message_size(usize::MAX)))
    }

    /// Awaits `call` with a timeout, and records its outcome in `failed_stores`.
    async fn read_from_store<T>(
        &self,
        store: StoreId,
        tenant_id: u32,
        call: impl Future<Output = tonic::Result<T>>,
    ) -> Result<T> {
        let result = with_timeout(call).await;

        let mut failed_stores = self.failed_stores.borrow_mut();
        failed_stores.retain(|failed| *failed != store);
        result.map_err(|status| {
            failed_stores.push(store);
            let reason =
                format!("{} cannot be read: {}", TenantId(tenant_id), describe_status(&status));
            if is_temporary(&status) { Error::Unavailable(reason) } else { Error::Refused(reason) }
        })
    }

    /// Executes `request` at the tenant's leader, with retries. The request must be idempotent.
    async fn execute(&self, tenant_id: u32, request: Request) -> tonic::Result<Reply> {
        let request = execute_request(tenant_id, request);
        let call = async || match self.leader_client(tenant_id).await {
            Ok(mut client) => client.execute(request.clone()).await,
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        Ok(with_retries(call).await?.into_inner())
    }

    async fn leader_client(&self, tenant_id: u32) -> Result<EtcdClient> {
        let route = self.scheduler.region(&TenantId(tenant_id).start_key()).await?;
        // Store id 0 means that the scheduler knows no leader.
        let leader = route.leader.filter(|leader| leader.store_id != 0);
        let leader =
            leader.ok_or_else(|| Error::Unavailable("its region has no leader".to_string()))?;
        let channel = self.channel(&self.scheduler.store(leader.store()).await?.address)?;
        Ok(EtcdClient::new(channel).max_decoding_message_size(usize::MAX))
    }

    fn channel(&self, address: &str) -> Result<Channel> {
        let pooled = self.channels.get_or_connect(address, address, |address| {
            endpoint(address).map(|endpoint| self.scheduler.dialer().connect_lazy(&endpoint))
        })?;
        Ok(pooled.connection().clone())
    }
}

/// Calls an etcd, and retries with backoff after temporary failures.
pub async fn with_retries<T>(call: impl AsyncFn() -> tonic::Result<T>) -> tonic::Result<T> {
    let mut backoff = Backoff::linear(RETRY_DELAY, RETRY_DELAY);
    for _ in 1..ATTEMPTS_MAX {
        match with_timeout(call()).await {
            Err(status) if is_temporary(&status) => sleep(backoff.next_delay()).await,
            result => return result,
        }
    }
    with_timeout(call()).await
}

/// Awaits `call`, and reports a timeout as the status `Unavailable`.
pub async fn with_timeout<T>(call: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
    timeout(RESPONSE_TIMEOUT, call)
        .await
        .map_err(|_| Status::unavailable("timed out waiting for a response"))?
}

/// Explains why the stores refuse a load that has only one key.
fn too_large_error(load: &Load) -> Error {
    let from_history = load.history.first().and_then(|entry| entry.kv.as_ref());
    let pair = load.kvs.first().or(load.changes.first()).or(from_history);
    let key = pair.map(|pair| pair.key.escape_ascii().to_string()).unwrap_or_default();
    Error::Refused(format!(
        "the key \"{key}\" with its value takes {}, which is too large for the stores; raise \
         server.etcd-request-size-max above that, and storage.entry-size-max to six times as much",
        format_size(load.encoded_len() as u64)
    ))
}

fn status_to_error(status: Status) -> Error {
    let reason = describe_status(&status);
    if is_temporary(&status) { Error::Unavailable(reason) } else { Error::Refused(reason) }
}

fn is_temporary(status: &Status) -> bool {
    // A broken connection can produce any of these codes.
    let is_unavailable = matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
    );
    let is_loading = is_etcd_error(status, skerry_etcd::Error::TENANT_LOADING);
    let is_overloaded = is_etcd_error(status, skerry_etcd::Error::TOO_MANY_REQUESTS);
    (is_unavailable && !is_loading) || is_overloaded
}

/// Whether `status` is the given error. etcd's protocol has many errors per gRPC code, and only their text differs.
pub fn is_etcd_error(status: &Status, error: skerry_etcd::Error) -> bool {
    status.message() == error.message
}

/// Whether a request was refused for its length, or by the store's port for the memory of its many entries.
fn is_too_large(status: &Status) -> bool {
    let is_from_port =
        status.code() == Code::OutOfRange && !status.message().starts_with("etcdserver");
    is_from_port || is_etcd_error(status, skerry_etcd::Error::REQUEST_TOO_LARGE)
}

/// Returns a cheap read, which shows whether a tenant serves requests.
fn probe_request() -> Request {
    Request::Range(RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() })
}

fn execute_request(tenant_id: u32, request: Request) -> ExecuteRequest {
    ExecuteRequest { tenant_id, command: Some(Command { request: Some(request) }) }
}
