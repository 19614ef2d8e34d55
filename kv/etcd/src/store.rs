//! Decides where a request runs: a read on this store's replica, a write at the sequencer, or either at the leader's
//! store. etcd's clients do not repeat a write that has reached a server, so refusals are retried here.
//!
//! **Invariant.** A write whose outcome is unknown is never repeated. Checked by
//! `a_lost_response_is_a_timeout_for_a_write_and_a_retry_for_a_read`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use prost::Message as _;
use skerry_base::backoff::Backoff;
use skerry_base::time::MonotonicTime;
use skerry_proto::etcd::{TXN_OPS_DEFAULT, TenantId};
use skerry_proto::etcdpb::Credentials;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdserverpb::range_request::SortOrder;
use skerry_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use skerry_raftstore::message::RegionView;

use crate::auth;
use crate::batch::ClientRequest;
use crate::error::{Error, Result, require};
use crate::host::{AcknowledgedRevisions, Consistency, Host, Lane, MemoryAllowance, READ_TIME_MAX};
use crate::large_response::{Outcome, ResponseMemory};
use crate::listing::{CountCache, has_filters, needs_sorting};
use crate::planted::planted_bug;
use crate::read_index::ReadIndexBatcher;
use crate::reader::{TenantReader, key_after};
use crate::reads::{self, ReadTask};
use crate::sequencer::Sequencers;
use crate::validate::{self, validate};
use crate::value_cache::ValueCache;

/// The bounds of the backoff between two attempts of a request.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(2);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(50);
/// The number of election timeouts between two checks of the caller of an idle stream.
const USER_CHECK_TIMEOUTS: u32 = 3;
/// The number of pairs in the first chunk of a RangeStream. Later chunks adapt to the size of the pairs.
const FIRST_CHUNK_PAIRS: i64 = 16;
const CHUNK_PAIRS_MAX: i64 = 4_096;
/// The largest factor by which the number of pairs in a chunk grows or shrinks in one step.
const CHUNK_RESIZE_FACTOR: i64 = 4;

/// etcd's API on one store, for all tenants.
pub struct Etcd {
    pub host: Arc<Host>,
    sequencers: Sequencers,
    read_indexes: ReadIndexBatcher,
    count_cache: Arc<CountCache>,
    value_cache: Arc<ValueCache>,
}

/// The result of an attempt that has succeeded.
enum ServeProgress {
    Done(Outcome),
    /// A read has its view, and needs further [slices](crate::scan). The request timeout does not apply to these
    /// slices.
    Reading(Box<ReadTask>),
}

impl Etcd {
    pub fn new(host: Arc<Host>) -> Arc<Etcd> {
        Arc::new(Etcd {
            sequencers: Sequencers::default(),
            read_indexes: ReadIndexBatcher::default(),
            count_cache: Arc::default(),
            value_cache: Arc::new(ValueCache::new(host.config.value_cache_bytes)),
            host,
        })
    }

    /// Returns the memory of the values that are cached for reads.
    pub fn cached_bytes(&self) -> usize {
        self.value_cache.bytes()
    }

    /// Validates a client's request, serves or forwards it, and retries refusals. Fills the whole header.
    pub async fn execute(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
    ) -> Result<Response> {
        self.check_request(tenant, &request)?;

        let request = Arc::new(request);
        let memory = ResponseMemory { buffered: allowance.clone(), streamed: None };
        let progress = self.serve_with_retries(tenant, credentials, &request, &memory).await?;
        let response = self.finish_read(tenant, progress, None).await?.into_buffered();

        // A physical compaction returns only after its rows are removed, which is what Defragment waits for.
        if matches!(&*request, Request::Compact(compact) if compact.physical) {
            let defragment = Request::Defragment(Default::default());
            let removed = Box::pin(self.execute(tenant, credentials, defragment, allowance)).await;

            // The compaction has happened, and any other error would claim that the request had no effect.
            removed.map_err(|_| Error::TIMEOUT)?;
        }

        // Watches and serializable reads are checked against this store's replica. Let it catch up, so that the client
        // sees its own change of permissions.
        if matches!(&*request, Request::Auth(command) if !auth::is_query(command)) {
            let deadline = self.host.runtime.now() + self.host.config.election_timeout;
            let catching_up = self.host.replicas.view(tenant, Consistency::Linearizable);
            self.host.timeout_at(deadline, catching_up).await;
        }
        Ok(response)
    }

    /// Like [`Etcd::execute`], but leaves a large response to be read in chunks. It must not be used for a compaction.
    /// `streamed_allowance` covers the memory that the response holds until it is read. Fails with
    /// [`Error::NEEDS_RELAY`] if only another store has the view for the response.
    pub async fn execute_streaming(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
        streamed_allowance: MemoryAllowance,
    ) -> Result<Outcome> {
        self.check_request(tenant, &request)?;
        let memory = ResponseMemory { buffered: allowance, streamed: Some(streamed_allowance) };
        let progress =
            self.serve_with_retries(tenant, credentials, &Arc::new(request), &memory).await?;
        self.finish_read(tenant, progress, None).await
    }

    /// Makes one attempt on this store, for a forwarded request.
    pub async fn execute_locally(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Request,
        allowance: MemoryAllowance,
    ) -> Result<Response> {
        self.check_request(tenant, &request)?;
        let deadline = self.host.runtime.now() + self.host.config.request_timeout;

        // The sender must learn before its timeout that a read is long, so that it can relay the call instead.
        let (_, read_deadline) = self.host.read_deadline();

        let memory = ResponseMemory { buffered: allowance, streamed: None };
        let serving = self.serve(tenant, credentials, Arc::new(request), memory);
        let progress = self.host.timeout_at(deadline, serving).await.ok_or(Error::TIMEOUT)??;
        Ok(self.finish_read(tenant, progress, Some(read_deadline)).await?.into_buffered())
    }

    /// Runs the remaining slices of a read, until `deadline` or for [`READ_TIME_MAX`].
    async fn finish_read(
        &self,
        tenant: TenantId,
        progress: ServeProgress,
        deadline: Option<MonotonicTime>,
    ) -> Result<Outcome> {
        let read = match progress {
            ServeProgress::Done(outcome) => return Ok(outcome),
            ServeProgress::Reading(read) => read,
        };

        let deadline = deadline.unwrap_or_else(|| self.host.runtime.now() + READ_TIME_MAX);
        let reading = self.host.read_in_slices(tenant, read, |read| read.advance());
        let (_, outcome) =
            self.host.timeout_at(deadline, reading).await.ok_or(Error::TOO_MANY_KEYS)??;
        Ok(outcome)
    }

    /// Returns the reason once `credentials` name no user any more. This ends a stream whose requests are each checked,
    /// but which sends none. It polls, because this store need not have a replica.
    pub async fn wait_for_revocation(
        self: Arc<Self>,
        tenant: TenantId,
        credentials: Credentials,
    ) -> Error {
        // A store of 0.2.0 does not know the request, and refuses it with other errors.
        let reasons = [
            Error::USER_EMPTY,
            Error::USER_NOT_FOUND,
            Error::INVALID_TOKEN,
            Error::CERTIFICATE_REQUIRED,
        ];
        loop {
            self.host.runtime.sleep(USER_CHECK_TIMEOUTS * self.host.config.election_timeout).await;

            let check = auth::check_user();
            // Boxed, so that an idle stream needs no space for it.
            match Box::pin(self.execute(tenant, &credentials, check, Arc::new(|_| true))).await {
                Err(error) if reasons.contains(&error) => return error,
                _ => {}
            }
        }
    }

    /// Wakes the tenant's sequencer, which expires leases, compacts, or removes the data of a deleted tenant.
    ///
    /// Call it after [`crate::host::Replicas::status`] shows that this store has gained or lost leadership or has a new
    /// term, and after the tenant's record has changed. It does not block, and may be called on any thread.
    pub fn wake(&self, tenant: TenantId) {
        self.sequencers.wake(&self.host, tenant);
    }

    /// Waits briefly until the tenants whose leadership this store has transferred have handed over their leases.
    pub async fn finish_handovers(&self) {
        let host = &self.host;
        let deadline = host.runtime.now() + host.config.election_timeout;
        while self.sequencers.is_handing_over(host) && host.runtime.now() < deadline {
            host.runtime.sleep(RETRY_DELAY_MIN).await;
        }
    }

    /// Refuses an invalid request, and any write to a cluster that a promoted standby has replaced.
    fn check_request(&self, tenant: TenantId, request: &Request) -> Result<()> {
        let Host { cluster, config, .. } = &*self.host;
        let ops_max =
            || cluster.tenant(tenant).map_or(TXN_OPS_DEFAULT, |record| record.txn_ops_limit());
        validate(request, config, ops_max)?;
        if cluster.is_replaced() && reads::is_write(request) {
            return Err(Error::REPLACED);
        }
        Ok(())
    }

    /// Serves or forwards a request until it succeeds, fails for good, or times out. After an unknown outcome, only a
    /// request that is safe to repeat is retried.
    async fn serve_with_retries(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: &Arc<Request>,
        memory: &ResponseMemory,
    ) -> Result<ServeProgress> {
        let host = &self.host;
        let mut backoff = Backoff::exponential(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let is_read = reads::required_consistency(request) != Consistency::Leader;
        let may_repeat = is_read
            || matches!(
                **request,
                Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_)
            );
        planted_bug!(UnknownWriteRetried if matches!(**request, Request::Put(_)), let may_repeat = true);

        let mut deadline = host.runtime.now() + host.config.request_timeout;
        while host.runtime.now() < deadline {
            let attempt = pin!(async {
                let status = host.replicas.status(tenant);
                let is_leader = status.is_some_and(|status| status.leader == Some(host.store_id));
                if is_leader || (is_read && status.is_some()) {
                    match self.serve(tenant, credentials, request.clone(), memory.clone()).await {
                        // This follower may be installing a snapshot for minutes, so try the leader.
                        Err(error) if error == Error::REFUSED && !is_leader => {}
                        result => return result,
                    }
                }
                let response = self.forward(tenant, credentials, request, memory).await?;
                Ok(ServeProgress::Done(Outcome::Buffered(response)))
            });

            match host.timeout_at(deadline, attempt).await.ok_or(Error::TIMEOUT)? {
                Err(error)
                    if error == Error::REFUSED || (error == Error::TIMEOUT && may_repeat) => {}
                // Removing compacted rows may take arbitrarily long, so the timeout starts again.
                Err(error) if error == Error::COMPACTING => {
                    deadline = host.runtime.now() + host.config.request_timeout
                }
                result => return result,
            }
            host.runtime.sleep(backoff.next_delay()).await;
        }
        Err(Error::TIMEOUT)
    }

    /// Makes one attempt to run a request on the leader's store.
    async fn forward(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: &Request,
        memory: &ResponseMemory,
    ) -> Result<Response> {
        let mut response = if memory.streamed.is_some() {
            self.forward_if_small(tenant, credentials, request, &memory.buffered).await?
        } else {
            let allowance = memory.buffered.clone();
            self.host.cluster.forward(tenant, credentials, request.clone(), allowance).await?
        };
        self.on_forwarded_response(tenant, request, response.header_mut().get_or_insert_default());
        Ok(response)
    }

    /// Forwards a request, but fails with [`Error::NEEDS_RELAY`] if its response is large or slow. Both stores would
    /// hold all of a forwarded response in memory.
    async fn forward_if_small(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: &Request,
        allowance: &MemoryAllowance,
    ) -> Result<Response> {
        let config = &self.host.config;
        let bytes_max = config.buffered_range_bytes_max();
        let unbounded = allowance.clone();
        let bounded = Arc::new(move |bytes| bytes <= bytes_max && unbounded(bytes));

        let response =
            self.host.cluster.forward(tenant, credentials, request.clone(), bounded).await;
        response.map_err(|error| {
            // If there is no memory even for a small response, the caller waits for some.
            let is_large =
                error == Error::RESPONSE_TOO_LARGE && allowance(config.buffered_txn_bytes_max());
            if is_large || error == Error::TOO_MANY_KEYS { Error::NEEDS_RELAY } else { error }
        })
    }

    /// Puts this member's id into the header of another store's response, and records its revision for
    /// [`Host::recent_view`].
    pub fn on_forwarded_response(
        &self,
        tenant: TenantId,
        request: &Request,
        header: &mut ResponseHeader,
    ) {
        header.member_id = self.host.store_id.get();

        let compacted = if let Request::Compact(compact) = request { compact.revision } else { -1 };
        let mut acknowledged = self.host.acknowledged.lock();
        let highest = acknowledged
            .entry(tenant)
            .or_insert(AcknowledgedRevisions { revision: 0, compacted: -1 });
        highest.revision = header.revision.max(highest.revision);
        highest.compacted = compacted.max(highest.compacted);
    }

    /// Makes one attempt to serve a request from this store's replica. A read runs only its first slice here.
    async fn serve(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        request: Arc<Request>,
        memory: ResponseMemory,
    ) -> Result<ServeProgress> {
        if let Request::LeaseKeepAlive(request) = &*request
            && let Some(response) = self.keep_alive(tenant, credentials, request.id).await?
        {
            return Ok(ServeProgress::Done(Outcome::Buffered(Response::LeaseKeepAlive(response))));
        }

        if let Request::LeaseHandover(handover) = &*request {
            require(credentials.is_trusted, Error::PERMISSION_DENIED)?;
            let deadlines = self.sequencers.deadlines(tenant).ok_or(Error::REFUSED)?;
            deadlines.lock().take_over(handover, self.host.runtime.now())?;
            // The next lease may expire sooner now.
            self.wake(tenant);
            return Ok(ServeProgress::Done(Outcome::Buffered(Response::LeaseHandover(
                Default::default(),
            ))));
        }

        let view = match reads::required_consistency(&request) {
            Consistency::Leader => {
                let input = ClientRequest { request, credentials: credentials.clone(), memory };
                let outcome = self.sequencers.submit(&self.host, tenant, input).await?;
                return Ok(ServeProgress::Done(outcome));
            }
            Consistency::Linearizable if !self.host.is_leader(tenant) => {
                self.read_indexes.view(&self.host, tenant).await?
            }
            Consistency::Linearizable => {
                self.host.replicas.view(tenant, Consistency::Linearizable).await?
            }

            // Boxed, so that the futures of other requests need no space for it.
            Consistency::Serializable => Box::pin(self.host.recent_view(tenant)).await?,
        };

        let host = self.host.clone();
        let counts = self.count_cache.clone();
        let values = self.value_cache.clone();
        let credentials = credentials.clone();
        self.host
            .read_in_lane(tenant, Lane::Scans, move || {
                let mut read =
                    ReadTask::new(&host, &counts, &values, tenant, &view, &request, &memory)?;
                read.authorize(&credentials)?;
                match read.advance()? {
                    Some(outcome) => Ok(ServeProgress::Done(outcome)),
                    None => Ok(ServeProgress::Reading(Box::new(read))),
                }
            })
            .await
    }

    /// Renews a short lease without waiting for the sequencer, which may be busy for longer than the lease lasts.
    /// Returns `None` if the request must go to the sequencer after all.
    async fn keep_alive(
        &self,
        tenant: TenantId,
        credentials: &Credentials,
        id: i64,
    ) -> Result<Option<LeaseKeepAliveResponse>> {
        let host = &self.host;
        let consistency = Consistency::Leader;
        planted_bug!(KeepAliveAtDeposedLeader, let consistency = Consistency::Serializable);
        let Some(deadlines) = self.sequencers.deadlines(tenant) else { return Ok(None) };

        // Confirm leadership first: a new leader would not know about a renewal at a deposed one.
        let view = host.replicas.view(tenant, consistency).await?;

        let read_host = host.clone();
        let credentials = credentials.clone();
        let authorize = move || {
            let mut reader = TenantReader::new(view.data.clone(), tenant)?;
            reader.rows.deadline = Some(read_host.read_deadline());
            let request = Request::LeaseKeepAlive(LeaseKeepAliveRequest { id });
            auth::authorize(&read_host, &reader, &credentials, &request)?;
            Ok(reader.state.revision)
        };
        let revision = host.read(tenant, authorize).await?;

        let renewed = deadlines.lock().keep_alive(id, view.term, host.runtime.now(), &host.config);
        let Some(ttl_s) = renewed else { return Ok(None) };

        Ok(Some(LeaseKeepAliveResponse {
            header: Some(host.header(tenant, revision, view.term)),
            id,
            ttl: ttl_s as i64,
        }))
    }

    /// Whether this RangeStream must be served like a Range, in one chunk. etcd accepts a sort target without a sort
    /// order, and pages cannot follow such a sort. [`Etcd::execute_streaming`] serves such a request at any size.
    pub fn is_single_chunk(request: &RangeRequest) -> bool {
        needs_sorting(request) && request.sort_order() == SortOrder::None && !has_filters(request)
    }

    /// Serves RangeStream as pages of about `batch_bytes`, at the revision of the first. Each is read when it is polled
    /// for, with a new allowance, so a slow client holds neither memory nor a view.
    pub fn range_stream(
        self: Arc<Self>,
        tenant: TenantId,
        credentials: &Credentials,
        request: RangeRequest,
        allowance: impl FnMut() -> MemoryAllowance + Send + 'static,
    ) -> BoxStream<'static, Result<RangeResponse>> {
        let remaining = if request.limit > 0 { request.limit } else { i64::MAX };
        let page = RangeRequest { limit: FIRST_CHUNK_PAIRS, ..request };
        let chunks = RangeStreamState {
            etcd: self,
            tenant,
            credentials: credentials.clone(),
            page,
            remaining,
            first_page: None,
            new_allowance: Box::new(allowance),
        };

        let next = async |mut chunks: RangeStreamState| {
            if chunks.remaining == 0 {
                return Ok(None);
            }
            Ok(Some((chunks.next().await?, chunks)))
        };
        stream::try_unfold(chunks, next).boxed()
    }
}

/// A RangeStream between two chunks.
struct RangeStreamState {
    etcd: Arc<Etcd>,
    tenant: TenantId,
    credentials: Credentials,
    /// The request for the next page.
    page: RangeRequest,
    /// The number of pairs that the client still wants. It starts at `i64::MAX` if there is no limit.
    remaining: i64,
    /// The first page without its pairs. Its header and count go into the last chunk.
    first_page: Option<RangeResponse>,
    new_allowance: Box<dyn FnMut() -> MemoryAllowance + Send>,
}

impl RangeStreamState {
    /// Reads the next chunk, and prepares the request for the one after it.
    async fn next(&mut self) -> Result<RangeResponse> {
        let allowance = (self.new_allowance)();
        validate::check_range(&self.page)?;
        let is_sorted = needs_sorting(&self.page);
        require(!is_sorted || self.page.sort_order() == SortOrder::None, Error::STREAM_SORTED)?;
        require(!has_filters(&self.page), Error::STREAM_FILTERED)?;

        if Etcd::is_single_chunk(&self.page) {
            self.page.limit = if self.remaining == i64::MAX { 0 } else { self.remaining };
            self.remaining = 0;
            return self.execute_page(allowance).await;
        }

        self.page.limit = self.page.limit.min(self.remaining);
        let mut response = self.read_page(allowance).await?;
        let bytes = response.encoded_len() as i64;
        let chunk_bytes = self.etcd.host.config.batch_bytes as i64;
        let kvs = std::mem::take(&mut response.kvs);
        let more = response.more;

        let first_page = self.first_page.get_or_insert(response);
        self.remaining = if more { self.remaining - self.page.limit } else { 0 };
        let Some(last) = kvs.last().filter(|_| self.remaining > 0) else {
            return Ok(RangeResponse { kvs, more, ..*first_page });
        };

        // All pages read the revision of the first. The limit is scaled so that a page has about `chunk_bytes`.
        if self.page.revision <= 0 {
            self.page.revision = first_page.header.unwrap_or_default().revision;
        }
        self.page.key = key_after(&last.key);
        self.page.limit = (self.page.limit * chunk_bytes / bytes)
            .clamp(1, (CHUNK_RESIZE_FACTOR * self.page.limit).min(CHUNK_PAIRS_MAX));
        Ok(RangeResponse { kvs, ..RangeResponse::default() })
    }

    /// Reads one page. Retries with a lower limit if it exceeds three times its target size, because its pairs are much
    /// larger than those of the previous page.
    async fn read_page(&mut self, allowance: MemoryAllowance) -> Result<RangeResponse> {
        loop {
            let is_single_pair = self.page.limit == 1;
            let allowance = allowance.clone();
            let bytes_max = 3 * self.etcd.host.config.batch_bytes;
            let allowance =
                Arc::new(move |bytes| (is_single_pair || bytes <= bytes_max) && allowance(bytes));

            match self.execute_page(allowance).await {
                Err(error) if error == Error::RESPONSE_TOO_LARGE && !is_single_pair => {
                    self.page.limit = (self.page.limit / CHUNK_RESIZE_FACTOR).max(1)
                }
                result => return result,
            }
        }
    }

    async fn execute_page(&mut self, allowance: MemoryAllowance) -> Result<RangeResponse> {
        let range = Request::Range(self.page.clone());
        match self.etcd.execute(self.tenant, &self.credentials, range, allowance).await? {
            Response::Range(response) => Ok(response),
            _ => Err(Error::CORRUPT),
        }
    }
}

impl Host {
    /// Returns a local view that has the writes which this store has acknowledged, unless there is no leader.
    ///
    /// A forwarded write is acknowledged before this replica has applied it, but etcd's clients expect to read their
    /// own writes on the same member.
    pub async fn recent_view(&self, tenant: TenantId) -> Result<RegionView> {
        let acknowledged = self.acknowledged.lock().get(&tenant).copied();
        let local = self.replicas.view(tenant, Consistency::Serializable).await?;
        let Some(AcknowledgedRevisions { revision, compacted }) = acknowledged else {
            return Ok(local);
        };

        let view = local.data.clone();
        let state =
            self.read(tenant, move || Ok(TenantReader::new(view.clone(), tenant)?.state)).await?;
        if state.revision >= revision && state.compacted >= compacted {
            return Ok(local);
        }

        // The replica is behind. A linearizable view waits for it to catch up, but needs a leader.
        let deadline = self.runtime.now() + self.config.election_timeout;
        let confirmed =
            self.timeout_at(deadline, self.replicas.view(tenant, Consistency::Linearizable)).await;
        Ok(confirmed.and_then(Result::ok).unwrap_or(local))
    }
}
