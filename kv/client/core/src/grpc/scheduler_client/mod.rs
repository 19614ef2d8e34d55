//! Calls to the scheduler, for clients and for stores.
//!
//! 1. A call goes to the address that responded last. If that fails, it tries each of the others once.
//! 2. Any member of a scheduler group serves calls. If a member is slow, the client queries all members for the leader,
//!    and switches.
//! 3. Once the cluster id is known, every request carries it and every response is checked against it.
//!
//! **Invariant.** Every call here is safe to repeat: skipped ids do no harm, and the other calls set or read state.
//! Checked by `calls_to_the_scheduler_can_be_repeated`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, TryFutureExt as _};
use parking_lot::RwLock;
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::etcdpb::tenants_client::TenantsClient;
use skerry_proto::gcpb::gc_client::GcClient;
use skerry_proto::health::HealthCheckRequest;
use skerry_proto::health::health_client::HealthClient;
use skerry_proto::keyspacepb::keyspace_client::KeyspaceClient;
use skerry_proto::keyspacepb::{KeyspaceMeta, LoadKeyspaceRequest};
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::{etcdpb, gcpb, metapb, pdpb};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::endpoint;
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::wire::{describe_status, refusal_error};

mod fence;
mod leader;

pub use self::fence::Fence;

/// How long one address may take to respond. Allocating ids may need a sync on a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How a call to the scheduler has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome {
    /// The scheduler served the call.
    Ok,
    /// The scheduler returned an error, or belongs to another cluster.
    Refused,
    /// No scheduler of this cluster responded.
    Unreachable,
}

/// Why a call to the scheduler failed.
#[derive(Debug, thiserror::Error)]
pub enum SchedulerError {
    /// No scheduler responded. The call may have been executed.
    #[error("the scheduler is not responding: {0}")]
    Unreachable(String),
    /// The scheduler refused the call.
    #[error("the scheduler refuses: {}", .0.message)]
    Refused(pdpb::Error),
    /// The requested item does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The scheduler belongs to another cluster.
    #[error("{0}")]
    WrongCluster(String),
    /// The caller's certificate lacks a role, or the port needs TLS.
    #[error("{0}")]
    PermissionDenied(String),
}

impl From<SchedulerError> for Error {
    fn from(failure: SchedulerError) -> Error {
        match failure {
            SchedulerError::WrongCluster(_) => {
                Error::Open(ErrorDetails::from_source(ErrorKind::Other, failure))
            }
            SchedulerError::PermissionDenied(_) => {
                Error::Invalid(ErrorDetails::from_source(ErrorKind::PermissionDenied, failure))
            }
            SchedulerError::Unreachable(_) => {
                Error::Busy(ErrorDetails::from_source(ErrorKind::Unavailable, failure))
            }
            _ => Error::Busy(ErrorDetails::from_source(ErrorKind::Other, failure)),
        }
    }
}

/// The result of a call to the scheduler.
pub type SchedulerResult<T> = Result<T, SchedulerError>;

/// The content of a response of any type.
type AnyResponse = Box<dyn std::any::Any + Send>;

/// A call to one scheduler.
type Attempt<'a> = BoxFuture<'a, AttemptResult>;
type AttemptResult = tonic::Result<(Option<pdpb::ResponseHeader>, AnyResponse)>;

/// A client of the scheduler.
pub struct SchedulerClient {
    /// The addresses that were given, then those of other members. Never shrinks.
    endpoints: RwLock<Vec<(String, Channel)>>,
    /// The index of the address that responded last.
    current: AtomicUsize,
    /// The expected cluster id, or 0 until [`SchedulerClient::expect_cluster`] is called.
    cluster_id: AtomicU64,
    fence: Arc<Fence>,
    dialer: Dialer,
    /// Receives the name and the outcome of each call.
    observer: Box<dyn Fn(&'static str, CallOutcome) + Send + Sync>,
}

/// Calls a method of the placement service with a request of the given fields.
macro_rules! call {
    ($self:ident.$method:ident($request:ident { $($fields:tt)* })) => {{
        let request = &pdpb::$request { header: $self.header(), $($fields)* };
        let call = |channel| async move {
            let mut client = PdClient::new(channel).max_decoding_message_size(usize::MAX);
            let response = client.$method(request.clone()).await?.into_inner();
            Ok((response.header.clone(), response))
        };
        $self.exchange(stringify!($method), call).await
    }};
}

/// Calls a method of a Skerry-specific service. Yields `None` if the scheduler lacks the method, as PD does.
macro_rules! call_extension {
    ($client:ident, $prefix:literal, $self:ident.$method:ident($request:ident)) => {{
        let call = |channel| async move {
            let mut client = $client::new(channel).max_decoding_message_size(usize::MAX);
            match client.$method($request.clone()).await.map(tonic::Response::into_inner) {
                Ok(response) => Ok((response.header.clone(), Some(response))),
                Err(status) if status.code() == Code::Unimplemented => {
                    let cluster_id = $self.cluster_id.load(Ordering::SeqCst);
                    Ok((Some(pdpb::ResponseHeader { cluster_id, error: None }), None))
                }
                Err(status) => Err(status),
            }
        };
        $self.exchange(concat!($prefix, stringify!($method)), call).await
    }};
}

/// Splits a list of addresses at its commas, drops `http://` and `https://`, and adds the default port.
pub fn parse_addresses(list: &str) -> Vec<String> {
    let host_and_port = |address: &str| {
        let address = address.trim().trim_start_matches("http://").trim_start_matches("https://");
        let address = address.trim_end_matches('/');
        // The colons inside the brackets of an IPv6 address do not introduce a port.
        let lacks_port = address.ends_with(']') || (!address.is_empty() && !address.contains(':'));
        if lacks_port { format!("{address}:2379") } else { address.to_string() }
    };
    list.split(',').map(host_and_port).collect()
}

impl SchedulerClient {
    /// Creates a client of the schedulers at `addresses` (`HOST:PORT`), without connecting.
    pub fn with_dialer(addresses: &[String], dialer: Dialer) -> Result<SchedulerClient> {
        if addresses.is_empty() {
            return Err(Error::Invalid("no scheduler address was given".into()));
        }

        let connect =
            |address: &String| Ok((address.clone(), dialer.connect_lazy(&endpoint(address)?)));
        let endpoints = addresses.iter().map(connect).collect::<Result<_>>()?;
        Ok(SchedulerClient { dialer, ..SchedulerClient::from_channels(endpoints) })
    }

    /// Returns the dialer for all servers of this cluster.
    pub fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Creates a client over existing channels, each with a name for error messages.
    pub fn from_channels(endpoints: Vec<(String, Channel)>) -> SchedulerClient {
        assert!(!endpoints.is_empty(), "a cluster has at least one scheduler");
        SchedulerClient {
            endpoints: RwLock::new(endpoints),
            current: 0.into(),
            cluster_id: 0.into(),
            fence: Arc::default(),
            dialer: Dialer::default(),
            observer: Box::new(|_, _| {}),
        }
    }

    /// Connects, and ties the client to the cluster that it finds.
    pub async fn connect_with(addresses: &[String], dialer: Dialer) -> Result<SchedulerClient> {
        let scheduler = SchedulerClient::with_dialer(addresses, dialer)?;
        match scheduler.cluster_id().await {
            Err(SchedulerError::Unreachable(reason)) => {
                let message = format!("no scheduler is responding; is a cluster running? {reason}");
                return Err(Error::Open(ErrorDetails::new(ErrorKind::Unavailable, message)));
            }
            cluster_id => scheduler.expect_cluster(cluster_id?),
        }
        Ok(scheduler)
    }

    /// Reports the name of each call and its outcome to `observer`.
    pub fn with_observer(
        self,
        observer: impl Fn(&'static str, CallOutcome) + Send + Sync + 'static,
    ) -> SchedulerClient {
        SchedulerClient { observer: Box::new(observer), ..self }
    }

    /// Returns the addresses, for messages.
    pub fn addresses(&self) -> String {
        let endpoints = self.endpoints.read();
        let addresses: Vec<_> = endpoints.iter().map(|(address, _)| address.as_str()).collect();
        addresses.join(",")
    }

    /// From now on, accepts only responses from this cluster.
    pub fn expect_cluster(&self, cluster_id: u64) {
        self.cluster_id.store(cluster_id, Ordering::SeqCst);
    }

    /// Returns the header for the next request.
    pub fn header(&self) -> Option<pdpb::RequestHeader> {
        let cluster_id = self.cluster_id.load(Ordering::SeqCst);
        Some(pdpb::RequestHeader { cluster_id, ..Default::default() })
    }

    /// Returns the connection to the address that responded last, for streams.
    pub fn connection(&self) -> PdClient {
        let endpoints = self.endpoints.read();
        let (_, channel) = &endpoints[self.current_index()];
        PdClient::new(channel.clone())
    }

    /// Returns the id of the scheduler's cluster, and learns the addresses of its members.
    pub async fn cluster_id(&self) -> SchedulerResult<u64> {
        let pdpb::GetMembersResponse { header, members, .. } =
            call!(self.get_members(GetMembersRequest {}))?;
        self.add_members(&members);

        let cluster_id = header.map(|header| header.cluster_id).filter(|id| *id != 0);
        cluster_id.ok_or_else(|| {
            SchedulerError::Unreachable("it does not know its cluster yet".to_string())
        })
    }

    /// Returns a timestamp above all earlier ones.
    pub async fn timestamp(&self) -> SchedulerResult<Ts> {
        let call = |channel| async move {
            let request = tokio_stream::once(pdpb::TsoRequest { header: self.header(), count: 1 });
            let response = PdClient::new(channel).tso(request).await?.get_mut().message().await?;
            let response = response.ok_or_else(|| Status::unavailable("the stream was closed"))?;
            Ok((response.header.clone(), largest_timestamp(&response)))
        };
        let ts = self.exchange("tso", call).await?;
        ts.ok_or_else(|| SchedulerError::NotFound("the scheduler issued no timestamp".to_string()))
    }

    /// Returns the keyspace of this name.
    pub async fn keyspace(&self, name: &str) -> SchedulerResult<KeyspaceMeta> {
        let call = |channel| async move {
            let request = LoadKeyspaceRequest { header: self.header(), name: name.to_string() };
            let response = KeyspaceClient::new(channel).load_keyspace(request).await?.into_inner();
            Ok((response.header, response.keyspace.unwrap_or_default()))
        };
        self.exchange("load_keyspace", call).await
    }

    /// Returns the region that contains `boundary`, and its leader.
    pub async fn region(&self, boundary: &[u8]) -> SchedulerResult<pdpb::GetRegionResponse> {
        call!(self.get_region(GetRegionRequest { region_key: Bytes::copy_from_slice(boundary) }))
    }

    /// Returns a region and its leader.
    pub async fn region_by_id(&self, region_id: u64) -> SchedulerResult<pdpb::GetRegionResponse> {
        call!(self.get_region_by_id(GetRegionByIdRequest { region_id }))
    }

    /// Returns at most `limit` regions, starting with the one that contains `boundary`.
    pub async fn scan_regions(
        &self,
        boundary: &[u8],
        limit: i32,
    ) -> SchedulerResult<Vec<pdpb::Region>> {
        let start_key = Bytes::copy_from_slice(boundary);
        let response = call!(self.scan_regions(ScanRegionsRequest {
            start_key,
            limit,
            ..Default::default()
        }))?;
        Ok(response.regions)
    }

    /// Returns a store's address and state.
    pub async fn store(&self, store_id: StoreId) -> SchedulerResult<metapb::Store> {
        let store = self.store_and_stats(store_id).await?.store;
        store.ok_or_else(|| {
            SchedulerError::NotFound(format!("the scheduler does not know {store_id}"))
        })
    }

    /// Returns a store with its last heartbeat.
    pub async fn store_and_stats(
        &self,
        store_id: StoreId,
    ) -> SchedulerResult<pdpb::GetStoreResponse> {
        call!(self.get_store(GetStoreRequest { store_id: store_id.get() }))
    }

    /// Returns all stores that have not been removed.
    pub async fn stores(&self) -> SchedulerResult<Vec<metapb::Store>> {
        let response =
            call!(self.get_all_stores(GetAllStoresRequest { exclude_tombstone_stores: true }))?;
        Ok(response.stores)
    }

    /// Splits regions at these boundaries, and waits for about a second. Returns whether all are done.
    pub async fn split_regions(&self, split_keys: Vec<Bytes>) -> SchedulerResult<bool> {
        // A `retry_limit` of 0 selects the scheduler's shortest wait.
        let response =
            call!(self.split_regions(SplitRegionsRequest { split_keys, retry_limit: 0 }))?;
        Ok(response.finished_percentage == 100)
    }

    /// Begins to spread regions over the stores, evenly within their group. Returns the regions that cannot move now.
    pub async fn scatter_regions(
        &self,
        group: String,
        regions_id: Vec<u64>,
    ) -> SchedulerResult<Vec<u64>> {
        let response = call!(self.scatter_region(ScatterRegionRequest {
            group,
            regions_id,
            skip_store_limit: true,
            ..Default::default()
        }))?;
        Ok(response.failed_regions_id)
    }

    /// Whether an operator is running on a region. Fails if the region has had no operator.
    pub async fn has_operator(&self, region_id: u64) -> SchedulerResult<bool> {
        let response = call!(self.get_operator(GetOperatorRequest { region_id }))?;
        Ok(response.status() == pdpb::OperatorStatus::Running)
    }

    /// Returns the timestamp below which old versions may be gone.
    pub async fn gc_safe_point(&self) -> SchedulerResult<u64> {
        Ok(call!(self.get_gc_safe_point(GetGcSafePointRequest {}))?.safe_point)
    }

    /// Makes the scheduler keep the versions after a named watch's checkpoint. `None` removes the barrier.
    pub async fn set_watch_barrier(&self, name: &str, checkpoint: Option<Ts>) -> Result<()> {
        let request = &gcpb::SetWatchBarrierRequest {
            header: self.header(),
            name: name.to_string(),
            checkpoint: checkpoint.map(Ts::get),
        };
        match call_extension!(GcClient, "gc_", self.set_watch_barrier(request)) {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(Error::Invalid("this scheduler does not support named watches".into())),
            Err(SchedulerError::Refused(error)) => Err(refusal_error(error.message)),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Checks whether the cluster's history contains `timeline`, the tenure of one scheduler leader, up to `ts`.
    /// Returns `None` if the scheduler does not support timelines.
    pub async fn check_timeline(
        &self,
        timeline: u64,
        ts: Ts,
    ) -> Result<Option<gcpb::CheckTimelineResponse>> {
        let request = &gcpb::CheckTimelineRequest { header: self.header(), timeline, ts: ts.get() };
        Ok(call_extension!(GcClient, "gc_", self.check_timeline(request))?)
    }

    /// Keeps all versions from `ts` on for `seconds`. Returns the lowest timestamp that is kept.
    pub async fn set_barrier(&self, name: &str, ts: u64, seconds: i64) -> SchedulerResult<u64> {
        let response = call!(self.update_service_gc_safe_point(UpdateServiceGcSafePointRequest {
            service_id: name.to_string().into(),
            ttl: seconds,
            safe_point: ts,
        }))?;
        Ok(response.min_safe_point)
    }

    /// Returns the parts of `range` that may have been deleted with all their versions after `after_ts`.
    pub async fn range_deletions(
        &self,
        range: KeyBounds<'_>,
        after_ts: u64,
    ) -> SchedulerResult<Vec<gcpb::RangeDeletion>> {
        Ok(self.list_range_deletions(range, after_ts).await?.deletions)
    }

    /// Like [`SchedulerClient::range_deletions`], but the response also has the GC safe point.
    pub async fn list_range_deletions(
        &self,
        range: KeyBounds<'_>,
        after_ts: u64,
    ) -> SchedulerResult<gcpb::ListRangeDeletionsResponse> {
        let request = &gcpb::ListRangeDeletionsRequest {
            header: self.header(),
            start_key: Bytes::copy_from_slice(range.start),
            end_key: Bytes::copy_from_slice(range.end),
            after_ts,
        };
        Ok(call_extension!(GcClient, "gc_", self.list_range_deletions(request))?
            .unwrap_or_default())
    }

    /// Makes one call, at each address until one responds. `call` returns the response's header and its content.
    async fn exchange<T, F>(
        &self,
        name: &'static str,
        call: impl Fn(Channel) -> F + Sync,
    ) -> SchedulerResult<T>
    where
        T: Send + 'static,
        F: Future<Output = tonic::Result<(Option<pdpb::ResponseHeader>, T)>> + Send,
    {
        let erase = |(header, content): (_, T)| (header, Box::new(content) as AnyResponse);
        let attempt = |channel| -> Attempt<'_> { Box::pin(call(channel).map_ok(erase)) };
        let content = self.exchange_any(name, &attempt).await?;
        Ok(*content.downcast().expect("`call` returns this type"))
    }

    /// Tries `call` at each address until one responds. The response type is erased, so that this loop is compiled once
    /// for all kinds of calls.
    async fn exchange_any<'a>(
        &self,
        name: &'static str,
        call: &(dyn Fn(Channel) -> Attempt<'a> + Sync),
    ) -> SchedulerResult<AnyResponse> {
        let first = self.current.load(Ordering::Relaxed);
        let count = self.endpoints.read().len();
        // A leader that is found meanwhile gets one more attempt: its first may have come before its election.
        let new_leader = std::iter::once_with(|| self.current_index())
            .filter(|leader| count > 1 && *leader != first);

        // A former member's address may belong to another cluster by now, so that is no reason to stop. The call fails
        // with `WrongCluster` only if all addresses do.
        let mut wrong_cluster = None;
        let mut may_be_ours = false;
        let mut reasons = Vec::new();
        for index in (first..first + count).map(|index| index % count).chain(new_leader) {
            let (address, channel) = &self.endpoints.read()[index].clone();
            let on_cancel = FailoverOnDrop { current: &self.current, next: (index + 1) % count };
            let attempt = self.unless_leader_moves(index, call(channel.clone()));
            let result = tokio::time::timeout(RESPONSE_TIMEOUT, attempt).await;
            std::mem::forget(on_cancel);

            let reason = match result {
                Ok(Ok((header, response))) => {
                    match self.check_header(address, header.unwrap_or_default()) {
                        Err(SchedulerError::WrongCluster(reason)) => {
                            wrong_cluster.insert(reason).clone()
                        }
                        result => {
                            self.switch_endpoint(first, index);
                            let outcome =
                                if result.is_ok() { CallOutcome::Ok } else { CallOutcome::Refused };
                            (self.observer)(name, outcome);
                            return result.map(|()| response);
                        }
                    }
                }
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                    let reason =
                        format!("the scheduler at {address} refuses: {}", status.message());
                    wrong_cluster.insert(reason).clone()
                }
                Ok(Err(status)) if status.code() == Code::PermissionDenied => {
                    return Err(SchedulerError::PermissionDenied(describe_status(&status)));
                }
                // The message is too large, so no retry can succeed.
                Ok(Err(status)) if status.code() == Code::OutOfRange => {
                    return Err(SchedulerError::Refused(pdpb::Error {
                        r#type: pdpb::ErrorType::InvalidValue.into(),
                        message: describe_status(&status),
                    }));
                }
                Ok(Err(status)) => diagnose(status, channel.clone()).await,
                Err(_) => format!("no response within {} s", RESPONSE_TIMEOUT.as_secs()),
            };
            may_be_ours |= wrong_cluster.as_ref() != Some(&reason);
            reasons.push(format!("{address}: {reason}"));
        }

        if !may_be_ours && let Some(reason) = wrong_cluster {
            (self.observer)(name, CallOutcome::Refused);
            return Err(SchedulerError::WrongCluster(reason));
        }
        (self.observer)(name, CallOutcome::Unreachable);
        Err(SchedulerError::Unreachable(reasons.join("; ")))
    }

    /// Waits for an attempt at the address at `index`. Fails early if it stalls and another member is the leader.
    async fn unless_leader_moves(&self, index: usize, attempt: Attempt<'_>) -> AttemptResult {
        tokio::select! {
            biased;
            result = attempt => result,
            () = self.wait_for_other_leader(index) => {
                Err(Status::unavailable("no response, and another member is the leader"))
            }
        }
    }

    /// Sends later calls to the address at index `to` first. Does nothing if the current index is no longer `from`,
    /// because the leader may have been found meanwhile.
    fn switch_endpoint(&self, from: usize, to: usize) {
        let _ = self.current.compare_exchange(from, to, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Fails if a response comes from another cluster or reports an error.
    fn check_header(&self, address: &str, header: pdpb::ResponseHeader) -> SchedulerResult<()> {
        let expected = self.cluster_id.load(Ordering::SeqCst);
        if expected != 0 && header.cluster_id != expected {
            return Err(SchedulerError::WrongCluster(format!(
                "the scheduler at {address} serves cluster {}, not cluster {expected}",
                header.cluster_id
            )));
        }
        match header.error {
            Some(error) if error.r#type() != pdpb::ErrorType::Ok => {
                Err(SchedulerError::Refused(error))
            }
            _ => Ok(()),
        }
    }
}

/// The calls that only stores make.
impl SchedulerClient {
    /// Returns `count` ids that have never been used in the cluster.
    pub async fn allocate_ids(&self, count: u32) -> SchedulerResult<Vec<u64>> {
        let last = call!(self.alloc_id(AllocIdRequest { count }))?.id;
        match last.checked_sub(count.into()) {
            Some(before) => Ok((before + 1..=last).collect()),
            None => Err(SchedulerError::Unreachable(format!(
                "it returned {last} as the last of {count} ids"
            ))),
        }
    }

    /// Returns whether the cluster has its first store and region.
    pub async fn is_bootstrapped(&self) -> SchedulerResult<bool> {
        Ok(call!(self.is_bootstrapped(IsBootstrappedRequest {}))?.bootstrapped)
    }

    /// Registers the cluster's first store and region. Returns `false` if the cluster was already bootstrapped.
    pub async fn bootstrap(
        &self,
        store: metapb::Store,
        region: metapb::Region,
    ) -> SchedulerResult<bool> {
        match call!(self.bootstrap(BootstrapRequest { store: Some(store), region: Some(region) })) {
            Err(SchedulerError::Refused(error))
                if error.r#type() == pdpb::ErrorType::AlreadyBootstrapped =>
            {
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Registers a store, or its new address.
    pub async fn put_store(&self, store: metapb::Store) -> SchedulerResult<()> {
        let response = call!(self.put_store(PutStoreRequest { store: Some(store) }))?;
        self.fence.set(response.standby_writer, response.is_replaced);
        Ok(())
    }

    /// Returns the [`Fence`] of the store that registers and sends heartbeats through this client.
    pub fn fence(&self) -> &Arc<Fence> {
        &self.fence
    }

    /// Reports that a store is alive, and how full it is.
    pub async fn store_heartbeat(
        &self,
        stats: pdpb::StoreStats,
    ) -> SchedulerResult<pdpb::StoreHeartbeatResponse> {
        let response = call!(self.store_heartbeat(StoreHeartbeatRequest { stats: Some(stats) }))?;
        self.fence.set(response.standby_writer, response.is_replaced);
        Ok(response)
    }

    /// Reports the lowest resolved timestamp of a store's replicas.
    pub async fn report_min_resolved_ts(&self, store_id: StoreId, ts: Ts) -> SchedulerResult<()> {
        call!(self.report_min_resolved_ts(ReportMinResolvedTsRequest {
            store_id: store_id.get(),
            min_resolved_ts: ts.get()
        }))?;
        Ok(())
    }

    /// Returns the ids for splitting `region` at `split_count` keys.
    pub async fn ask_split(
        &self,
        region: metapb::Region,
        split_count: u32,
    ) -> SchedulerResult<Vec<pdpb::SplitId>> {
        let response = call!(self.ask_batch_split(AskBatchSplitRequest {
            region: Some(region),
            split_count,
            ..Default::default()
        }))?;
        Ok(response.ids)
    }

    /// Reports that a region has split into `regions`, in key order.
    pub async fn report_split(&self, regions: Vec<metapb::Region>) -> SchedulerResult<()> {
        call!(self.report_batch_split(ReportBatchSplitRequest { regions }))?;
        Ok(())
    }

    /// Reports a store's progress in garbage collection. Returns its next task, or `None` from a PD, which has none.
    pub async fn report_gc(
        &self,
        request: &gcpb::ReportRequest,
    ) -> SchedulerResult<Option<gcpb::ReportResponse>> {
        call_extension!(GcClient, "gc_", self.report(request))
    }

    /// Reports on etcd's tenants, and returns the tenant records that have changed.
    pub async fn sync_etcd_tenants(
        &self,
        request: &etcdpb::SyncRequest,
    ) -> SchedulerResult<Option<etcdpb::SyncResponse>> {
        call_extension!(TenantsClient, "etcd_", self.sync(request))
    }

    /// Announces that `range` is about to lose all its versions. Returns the timestamp of the deletion, or 0 from a
    /// scheduler that records none, such as PD.
    pub async fn record_range_deletion(&self, range: KeyBounds<'_>) -> SchedulerResult<Ts> {
        let request = &gcpb::RecordRangeDeletionRequest {
            header: self.header(),
            start_key: Bytes::copy_from_slice(range.start),
            end_key: Bytes::copy_from_slice(range.end),
        };
        let response = call_extension!(GcClient, "gc_", self.record_range_deletion(request))?;
        Ok(response.unwrap_or_default().ts.into())
    }
}

/// Selects the next address if a call is cancelled. Callers with a short timeout would otherwise never get past a
/// silent one.
struct FailoverOnDrop<'a> {
    current: &'a AtomicUsize,
    next: usize,
}

impl Drop for FailoverOnDrop<'_> {
    fn drop(&mut self) {
        self.current.store(self.next, Ordering::Relaxed);
    }
}

/// Returns the largest of the consecutive timestamps that a response issues, or `None` if it issues none.
pub(super) fn largest_timestamp(response: &pdpb::TsoResponse) -> Option<Ts> {
    let timestamp = response.timestamp.filter(|timestamp| timestamp.physical > 0)?;
    Some(Ts::from(
        timestamp.physical.unsigned_abs() << Ts::LOGICAL_BITS | timestamp.logical.unsigned_abs(),
    ))
}

/// Describes a failed call. Ports are easy to mix up, so this checks whether another kind of server listens there.
async fn diagnose(status: Status, channel: Channel) -> String {
    let is_store = async {
        let request = HealthCheckRequest { service: "tikvpb.Tikv".to_string() };
        let mut client = HealthClient::new(channel);
        matches!(tokio::time::timeout(RESPONSE_TIMEOUT, client.check(request)).await, Ok(Ok(_)))
    };
    if status.code() == Code::Unimplemented && is_store.await {
        "the server there is a store, not a scheduler".to_string()
    } else if status.code() == Code::Internal && status.message().contains("compression flag") {
        "the server there is not a scheduler, perhaps a status page".to_string()
    } else {
        describe_status(&status)
    }
}
