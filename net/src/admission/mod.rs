//! Bounds the memory of requests and responses at a port, and shares it between resource groups.
//!
//! There are three [`Budget`]s of equal size. A message uses them in this order, and never waits for one of which it
//! holds a part, so messages cannot deadlock:
//!
//! | budget | is reserved | until |
//! | --- | --- | --- |
//! | received | for an open call, and for a message before it is read ([`RequestReader`]) | their ends |
//! | decoded | for what a message unpacks and decodes to, before it does ([`Shape`]) | the message's end |
//! | responses | by a store while it builds a response, and at the latest once that is encoded | it is sent |
//!
//! A reservation belongs to the [`Bytes`] that it is for. So it lasts as long as any slice of them, be that in a write
//! whose caller has gone or in the queue of an HTTP/2 connection. `connection` closes one whose responses do not leave.
//!
//! A fourth budget of half the size is for what HTTP/2 buffers while a message waits (`backlog`). Processor time is
//! shared in [`TimeSlices`].
//!
//! The responses of watches have a budget of their own, of a quarter of the size. So a client that stops reading its
//! watches takes no memory from reads, and `slow_readers` keeps it from starving other watches. The responses to
//! lease keep-alives have another, of an eighth of the size: a lease could expire while they waited behind watches.
//!
//! A scheduler has all of this in one layer ([`crate::AdmissionLayer`]). A store drives it itself, and so does the HTTP
//! API for keys.
//!
//! **Invariant.** No resource group can take all of a budget. Checked by
//! `whatever_one_group_holds_another_gets_a_quarter`.
//!
//! What it does not do: it does not count the calls that only nodes may make, because writes hold their memory until
//! they are replicated.

mod backlog;
mod body;
mod http;
mod requests;
mod responses;
mod slow_readers;
#[cfg(test)]
mod tests;
mod time_slices;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::{HeaderMap, Uri};
use parking_lot::Mutex;
pub use skerry_base::budget::{Budget, Reservation, ResourceGroup, UNACCOUNTED_BYTES_MAX};
use skerry_proto::shape::Shape;
use tonic::Status;

pub(crate) use self::backlog::Backlog;
use self::backlog::BodyReaders;
pub(crate) use self::body::{admit_body, take_body};
pub use self::requests::{GRPC_HEADER_BYTES, ReceivedMessage, RequestReader};
use self::slow_readers::{Progress, StreamBudget};
pub use self::time_slices::TimeSlices;
use crate::access_table::{self, Access};

/// Reserved for each open call: its task, and small messages.
const CALL_BYTES: usize = 8 << 10;
/// The memory of a header besides its text, with the copy that a handler gets. [`CALL_BYTES`] covers the usual ones.
const HEADER_OVERHEAD_BYTES: usize = 384;
/// Enough for some busy connections, whose windows do not shrink with the budgets.
const BACKLOGS_BYTES_MIN: usize = 64 << 20;

/// What admission knows of one resource group on one connection.
pub struct AdmissionClient {
    resource_group: ResourceGroup,
    connection: Arc<ConnectionState>,
    /// Set by its first call.
    time_slices: OnceLock<Arc<TimeSlices>>,
}

/// The state of a connection. A node's connection carries the calls of many resource groups.
#[derive(Default)]
struct ConnectionState {
    /// Has a clone for each large message that has begun to arrive.
    arriving: Arc<()>,
    /// Has a clone for each unsent response since [`AdmissionClient::take_unsent`].
    unsent: Mutex<Arc<()>>,
    /// Set when other watches need the memory of its unsent responses.
    is_slow_reader: AtomicBool,
    progress: Mutex<Progress>,
    /// The task of the connection.
    waker: AtomicWaker,
    /// Has a clone for each guard of [`AdmissionClient::pending_call_guard`].
    pending_calls: Arc<()>,
    readers: Mutex<BodyReaders>,
    /// Set by its first call.
    backlogs: OnceLock<Arc<Budget>>,
}

impl AdmissionClient {
    /// Without a certificate's name, the connection is a resource group of its own.
    pub fn new(name: Option<&str>) -> Arc<AdmissionClient> {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        AdmissionClient::with_connection(
            Arc::default(),
            name,
            CONNECTIONS.fetch_add(1, Ordering::Relaxed),
        )
    }

    /// Returns the client for a caller at `address`, whose calls arrive on this connection.
    pub(crate) fn for_caller(
        &self,
        name: Option<&str>,
        address: SocketAddr,
    ) -> Arc<AdmissionClient> {
        AdmissionClient::with_connection(self.connection.clone(), name, hash(address))
    }

    /// Returns the client for the calls on this connection that belong to `resource_group`.
    pub fn for_resource_group(&self, resource_group: ResourceGroup) -> Arc<AdmissionClient> {
        Arc::new(AdmissionClient {
            resource_group,
            connection: self.connection.clone(),
            time_slices: OnceLock::new(),
        })
    }

    fn with_connection(
        link: Arc<ConnectionState>,
        name: Option<&str>,
        connection: u64,
    ) -> Arc<AdmissionClient> {
        let resource_group = name
            .map(hash)
            .map_or(ResourceGroup::Connection(connection), ResourceGroup::Certificate);
        Arc::new(AdmissionClient { resource_group, connection: link, time_slices: OnceLock::new() })
    }

    /// Records that the connection has accepted `bytes` for sending.
    pub(crate) fn record_written(&self, bytes: usize) {
        self.connection.progress.lock().record(bytes);
    }

    fn mark_as_slow_reader(&self) {
        self.connection.is_slow_reader.store(true, Ordering::SeqCst);
        self.connection.waker.wake();
    }

    /// Returns whether the connection must close to free its watch responses. Wakes `waker` once it must.
    pub(crate) fn is_slow_reader(&self, task: &Waker) -> bool {
        self.connection.waker.register(task);
        self.connection.is_slow_reader.load(Ordering::SeqCst)
    }

    /// Returns a guard for a call that must wait for something before it can be admitted. No budget covers such calls,
    /// so the connection is not read while there are many. The wait must therefore not depend on the client.
    pub fn pending_call_guard(&self) -> impl Send + use<> {
        self.connection.pending_calls.clone()
    }

    pub(crate) fn pending_calls(&self) -> usize {
        Arc::strong_count(&self.connection.pending_calls) - 1
    }

    /// Returns true while very many small frames of this connection wait for handlers that are busy.
    pub(crate) fn is_congested(&self) -> bool {
        self.connection.readers.lock().is_congested
    }

    /// If responses wait to be sent, returns a reference that is alive until all of those are gone.
    pub(crate) fn take_unsent(&self) -> Option<Weak<()>> {
        let mut unsent = self.connection.unsent.lock();
        (Arc::strong_count(&unsent) > 1).then(|| Arc::downgrade(&std::mem::take(&mut *unsent)))
    }
}

/// The budgets of a port.
pub struct Admission {
    request_bytes_max: usize,
    /// Names the budgets' size in errors.
    limit_name: &'static str,
    received: Arc<Budget>,
    decoded: Arc<Budget>,
    responses: Arc<Budget>,
    watches: StreamBudget,
    keep_alives: StreamBudget,
    backlogs: Arc<Budget>,
    /// Of the resource groups that can have several connections.
    time_slices: Mutex<BTreeMap<ResourceGroup, Arc<TimeSlices>>>,
}

impl Admission {
    pub fn new(
        request_bytes_max: usize,
        budget_bytes: usize,
        limit: &'static str,
    ) -> Arc<Admission> {
        let [received, decoded, responses] = [budget_bytes; 3].map(Budget::new);
        let backlogs = Budget::new((budget_bytes / 2).max(BACKLOGS_BYTES_MIN));
        let times = Mutex::default();
        Arc::new(Admission {
            request_bytes_max,
            limit_name: limit,
            received,
            decoded,
            responses,
            watches: StreamBudget::new(budget_bytes / 4),
            keep_alives: StreamBudget::new(budget_bytes / 8),
            backlogs,
            time_slices: times,
        })
    }

    /// Returns the shape of the requests at `path`, if it is a gRPC call that needs admission.
    pub fn shape_of(path: &str) -> Option<Shape> {
        Shape::for_method(path)
            .filter(|_| access_table::required_for_rpc(path) != Some(Access::Node))
    }

    /// Admits a call. It cannot wait for that, because it has its task already.
    pub fn admit(
        self: &Arc<Self>,
        client: &Arc<AdmissionClient>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<AdmittedCall>, Status> {
        self.admit_with_budget(&self.received, client, uri, headers)
    }

    /// Returns a budget for so many open calls. Those that idle for days must not use up the memory of requests.
    pub fn budget_for_calls(count: usize) -> Arc<Budget> {
        Budget::new(count * CALL_BYTES)
    }

    /// Returns empty reservations for a request that a node has forwarded for `resource_group`, and for its response.
    pub fn empty_reservations(&self, group: ResourceGroup) -> [Reservation; 2] {
        [self.received.empty_reservation(group), self.responses.empty_reservation(group)]
    }

    /// Like [`Admission::admit`], but the call itself counts against `calls`.
    pub fn admit_with_budget(
        self: &Arc<Self>,
        calls: &Arc<Budget>,
        client: &Arc<AdmissionClient>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<AdmittedCall>, Status> {
        let uri =
            uri.host().map_or(0, str::len) + uri.path_and_query().map_or(0, |it| it.as_str().len());
        let fields = headers
            .iter()
            .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let head_bytes = uri + fields.sum::<usize>();
        let mut memory = calls.empty_reservation(client.resource_group);
        if !memory.try_resize(CALL_BYTES + head_bytes.saturating_sub(UNACCOUNTED_BYTES_MAX)) {
            return Err(self.refusal("one more call"));
        }
        client.connection.backlogs.get_or_init(|| self.backlogs.clone());
        client.time_slices.get_or_init(|| self.time_slices_for(client.resource_group));
        Ok(Arc::new(AdmittedCall {
            admission: self.clone(),
            client: client.clone(),
            stream_budget: OnceLock::new(),
            _memory: memory,
        }))
    }

    /// The connections of a resource group have their time in common.
    fn time_slices_for(&self, group: ResourceGroup) -> Arc<TimeSlices> {
        let new = || Arc::new(TimeSlices::new());
        if matches!(group, ResourceGroup::Connection(_)) {
            return new();
        }
        let mut times = self.time_slices.lock();
        times.retain(|other, time| *other == group || Arc::strong_count(time) > 1);
        times.entry(group).or_insert_with(new).clone()
    }

    /// Like [`Admission::exhausted_error`], for a request that has had no effect.
    fn refusal(&self, what: &str) -> Status {
        let mut status = self.exhausted_error(what);
        status.metadata_mut().insert(skerry_proto::grpc::RETRY_HEADER, 100.into());
        status
    }

    fn exhausted_error(&self, what: &str) -> Status {
        Status::resource_exhausted(format!(
            "no memory for {what}: this client has used up its share of {}",
            self.limit_name
        ))
    }
}

/// An open call.
pub struct AdmittedCall {
    admission: Arc<Admission>,
    client: Arc<AdmissionClient>,
    /// Set if the call's responses do not count against the budget of reads.
    stream_budget: OnceLock<StreamBudget>,
    _memory: Reservation,
}

impl AdmittedCall {
    /// Returns the slices in which the call's tasks must run.
    pub fn time_slices(&self) -> &TimeSlices {
        self.client.time_slices.get().expect("opening a call sets it")
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns `bytes`, which keep `guard` until their last slice is dropped.
pub(crate) fn attach_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<G>(Bytes, G);

    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Owner(bytes, guard))
}
