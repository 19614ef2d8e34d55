//! Bounds the memory of requests and responses at a port, and shares it between [resource groups](ResourceGroup).
//!
//! There are three [`Budget`]s of equal size. A message uses them in the order below, and never waits for a budget in
//! which it already holds memory, so messages cannot deadlock:
//!
//! | budget | is reserved | until |
//! | --- | --- | --- |
//! | received | for an open call, and for a message before it is read ([`RequestReader`]) | each is dropped |
//! | decoded | before a message is decompressed and decoded ([`skerry_proto::shape`]) | the message is dropped |
//! | responses | by a store while it builds a response, and at the latest once that is encoded | it is sent |
//!
//! A reservation is attached to the [`Bytes`] that it covers. It lasts as long as any slice of them, even in a write
//! whose caller has gone or in the queue of an HTTP/2 connection. A connection whose responses stay unsent is closed.
//!
//! Three smaller budgets come in addition:
//!
//! * Half the size, for the data that HTTP/2 buffers while a message waits (`backlog`).
//! * A quarter, for the responses of watches. So a client that stops reading its watches takes no memory from reads,
//!   and `slow_readers` keeps it from starving other watches.
//! * An eighth, for the responses to lease keep-alives. A lease could expire while they waited behind watches.
//!
//! A client that goes short of any of this memory gets it from much larger holders, whose connections are closed.
//! Calls that have no identity yet use none of it, but [budgets of their own](Admission::for_unauthenticated).
//!
//! CPU time is shared in [`TimeSlices`].
//!
//! A scheduler applies admission as one layer ([`crate::AdmissionLayer`]). A store and the HTTP API for keys call it
//! directly.
//!
//! **Invariant.** No resource group can take all of a budget. Checked by
//! `a_group_gets_a_quarter_of_the_budget_whatever_another_holds`.
//!
//! Calls that only nodes may make are not counted. Writes hold their memory until they are replicated, so replication
//! must not wait for that memory.

mod backlog;
mod body;
mod body_reader;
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
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use hyper::{HeaderMap, Uri};
use parking_lot::Mutex;
use skerry_base::budget::Eviction;
pub use skerry_base::budget::{
    Budget, Holder, Reclaim, Reservation, ResourceGroup, UNACCOUNTED_BYTES_MAX,
};
use skerry_base::runtime::{BoxFuture, Runtime};
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock};
use skerry_proto::method::Method;
use tonic::Status;

pub(crate) use self::backlog::Backlog;
use self::backlog::BodyReaders;
pub(crate) use self::body::{admit_body, take_body};
pub use self::requests::{GRPC_HEADER_BYTES, ReceivedMessage, RequestReader};
use self::slow_readers::{Progress, StreamBudget};
pub use self::time_slices::TimeSlices;
use crate::calls::{self, Access};

/// The memory that is reserved for each open call. It covers the call's task and small messages.
const CALL_BYTES: usize = 8 << 10;
/// The memory of a header besides its text, with the copy that a handler gets. [`CALL_BYTES`] covers the usual ones.
const HEADER_OVERHEAD_BYTES: usize = 384;
/// How long a refused client is asked to wait before it retries.
pub(crate) const RETRY_PUSHBACK_MS: u32 = 100;
/// The smallest backlog budget. It fits several busy connections, whose windows do not shrink with the budgets.
const BACKLOGS_BYTES_MIN: usize = 64 << 20;
/// The size of each main budget for calls without an identity, and the longest request of such a call.
const UNAUTHENTICATED_BYTES: usize = 4 << 20;
const UNAUTHENTICATED_REQUEST_BYTES_MAX: usize = 16 << 10;

/// The admission state of one holder on one connection.
pub struct AdmissionClient {
    holder: Holder,
    connection: Arc<ConnectionState>,
    /// The group's share of CPU time. Set when the client's first call is admitted.
    time_slices: OnceLock<Arc<TimeSlices>>,
}

/// The state of a connection. A node's connection carries the calls of many resource groups.
#[derive(Default)]
struct ConnectionState {
    /// Has a clone for each large message that has begun to arrive.
    arriving: Arc<()>,
    /// Has a clone for each unsent response since [`AdmissionClient::take_unsent`].
    unsent: Mutex<Arc<()>>,
    eviction: Arc<Eviction>,
    progress: Mutex<Progress>,
    /// Has a clone for each guard of [`AdmissionClient::pending_call_guard`].
    pending_calls: Arc<()>,
    readers: Mutex<BodyReaders>,
    /// The port's budget for backlogs. Set when the connection's first call is admitted.
    backlogs: OnceLock<Arc<Budget>>,
    /// The etcd user that has last used the connection, and pays for its backlog.
    etcd_user: Mutex<Option<Holder>>,
}

impl AdmissionClient {
    /// Returns the client for a new connection. Connections with the same certificate `name` form one resource group,
    /// and a connection without a name is a group of its own.
    pub fn new(name: Option<&str>) -> Arc<AdmissionClient> {
        let connection = Arc::<ConnectionState>::default();
        let group = name.map_or_else(new_connection_group, certificate_group);
        let holder = Holder { group, user: 0, connection: Some(connection.eviction.clone()) };
        Arc::new(AdmissionClient { holder, connection, time_slices: OnceLock::new() })
    }

    /// Returns the client for a caller at `address`, whose calls arrive on this connection. The connection also serves
    /// other callers, so it is not closed for this one's memory.
    pub(crate) fn for_caller(
        &self,
        name: Option<&str>,
        address: SocketAddr,
    ) -> Arc<AdmissionClient> {
        self.with_holder(
            name.map_or(ResourceGroup::Connection(hash(address)), certificate_group).into(),
        )
    }

    /// Returns a client for the calls on this connection that have no identity yet. It is a resource group of its own.
    pub fn for_unauthenticated(&self) -> Arc<AdmissionClient> {
        self.with_holder(new_connection_group().into())
    }

    /// Returns the client for the calls of an etcd tenant's user on this connection.
    pub fn for_etcd_user(&self, tenant: u32, user: u64) -> Arc<AdmissionClient> {
        let connection = Some(self.connection.eviction.clone());
        let holder = Holder { group: ResourceGroup::Etcd(tenant), user, connection };
        *self.connection.etcd_user.lock() = Some(holder.clone());
        self.with_holder(holder)
    }

    fn with_holder(&self, holder: Holder) -> Arc<AdmissionClient> {
        let connection = self.connection.clone();
        Arc::new(AdmissionClient { holder, connection, time_slices: OnceLock::new() })
    }

    pub fn holder(&self) -> &Holder {
        &self.holder
    }

    /// Returns the holder of the connection's unread data.
    fn backlog_holder(&self) -> Holder {
        self.connection.etcd_user.lock().as_ref().unwrap_or(&self.holder).clone()
    }

    /// Returns the signal that closes the connection.
    pub(crate) fn eviction(&self) -> &Arc<Eviction> {
        &self.connection.eviction
    }

    /// Records that the connection has accepted `bytes` for sending.
    pub(crate) fn record_written(&self, bytes: usize) {
        self.connection.progress.lock().record(bytes);
    }

    /// Returns a guard for a call that must wait for something before it can be admitted. No budget covers such calls,
    /// so the connection is not read while there are many. The wait must therefore not depend on the client.
    pub fn pending_call_guard(&self) -> impl Send + use<> {
        self.connection.pending_calls.clone()
    }

    /// Returns the number of calls on this connection that are waiting to be admitted.
    pub(crate) fn pending_calls(&self) -> usize {
        Arc::strong_count(&self.connection.pending_calls) - 1
    }

    /// Whether request data may be buffered for a call that is not admitted yet, or is not reading.
    pub(crate) fn may_hold_input(&self) -> bool {
        self.pending_calls() > 0 || self.connection.readers.lock().has_busy_readers()
    }

    /// Returns true while very many small frames of this connection wait for handlers that are busy.
    pub(crate) fn is_congested(&self) -> bool {
        self.connection.readers.lock().is_congested
    }

    /// If responses wait to be sent, returns a reference that is alive until all those responses are gone.
    pub(crate) fn take_unsent(&self) -> Option<Weak<()>> {
        let mut unsent = self.connection.unsent.lock();
        if Arc::strong_count(&unsent) == 1 {
            return None;
        }

        // Later responses clone a new marker, so they do not keep this one alive.
        let marker = std::mem::take(&mut *unsent);
        Some(Arc::downgrade(&marker))
    }
}

/// The budgets of a port.
pub struct Admission {
    request_bytes_max: usize,
    /// How error messages refer to the limit that sizes the budgets.
    limit_name: &'static str,
    received: Arc<Budget>,
    decoded: Arc<Budget>,
    responses: Arc<Budget>,
    watches: StreamBudget,
    keep_alives: StreamBudget,
    backlogs: Arc<Budget>,
    /// The time slices of each resource group that can have several connections.
    time_slices: Mutex<BTreeMap<ResourceGroup, Arc<TimeSlices>>>,
}

impl Admission {
    /// Creates the budgets of a port. `budget_bytes` is the size of each of the three main budgets.
    pub fn new(
        request_bytes_max: usize,
        budget_bytes: usize,
        limit_name: &'static str,
    ) -> Arc<Admission> {
        Arc::new(Admission {
            request_bytes_max,
            limit_name,
            received: new_budget(budget_bytes, Reclaim::StalledHolders),
            decoded: new_budget(budget_bytes, Reclaim::StalledHolders),
            responses: new_budget(budget_bytes, Reclaim::StalledHolders),
            watches: StreamBudget::new(budget_bytes / 4),
            keep_alives: StreamBudget::new(budget_bytes / 8),
            backlogs: new_budget(
                (budget_bytes / 2).max(BACKLOGS_BYTES_MIN),
                Reclaim::StalledHolders,
            ),
            time_slices: Mutex::default(),
        })
    }

    /// Creates small budgets for the calls that anybody may make, such as logins and health checks. They close no
    /// connection, because each connection may always have a few calls, and their number is limited elsewhere.
    pub fn for_unauthenticated(&self) -> Arc<Admission> {
        Arc::new(Admission {
            request_bytes_max: UNAUTHENTICATED_REQUEST_BYTES_MAX,
            limit_name: "the memory for calls without a user",
            received: Budget::new(UNAUTHENTICATED_BYTES),
            decoded: Budget::new(UNAUTHENTICATED_BYTES),
            responses: Budget::new(UNAUTHENTICATED_BYTES),
            watches: StreamBudget::new(0),
            keep_alives: StreamBudget::new(0),
            // A connection keeps the budget of its first call after it has authenticated.
            backlogs: self.backlogs.clone(),
            time_slices: Mutex::default(),
        })
    }

    /// Returns the bytes that are reserved now, by their purpose.
    pub fn memory_usage(&self) -> [(&'static str, usize); 4] {
        [
            ("requests", self.received.used_bytes() + self.decoded.used_bytes()),
            ("responses", self.responses.used_bytes() + self.keep_alives.responses.used_bytes()),
            ("watch_responses", self.watches.responses.used_bytes()),
            ("connection_buffers", self.backlogs.used_bytes()),
        ]
    }

    /// Whether the calls of `method` go through admission.
    pub fn applies_to(method: Method) -> bool {
        calls::access(method) != Access::Node
    }

    /// Admits a call, or refuses it at once. It never waits, because the call's task already takes memory.
    pub fn admit(
        self: &Arc<Self>,
        client: &Arc<AdmissionClient>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<AdmittedCall>, Status> {
        self.admit_with_budget(&self.received, client, uri, headers)
    }

    /// Returns a separate budget for `count` open calls, so that calls that idle for days leave memory for requests.
    pub fn budget_for_calls(count: usize) -> Arc<Budget> {
        new_budget(count * CALL_BYTES, Reclaim::LargestHolders)
    }

    /// Returns empty reservations for a request of `holder`, and for its response.
    pub fn empty_reservations(&self, holder: Holder) -> [Reservation; 2] {
        [self.received.empty_reservation(holder.clone()), self.responses.empty_reservation(holder)]
    }

    /// Like [`Admission::admit`], but the call itself counts against `calls`.
    pub fn admit_with_budget(
        self: &Arc<Self>,
        calls: &Arc<Budget>,
        client: &Arc<AdmissionClient>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<AdmittedCall>, Status> {
        let host_bytes = uri.host().map_or(0, str::len);
        let path_bytes = uri.path_and_query().map_or(0, |path| path.as_str().len());
        let header_bytes: usize = headers
            .iter()
            .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len())
            .sum();
        let head_bytes = host_bytes + path_bytes + header_bytes;

        let mut memory = calls.empty_reservation(client.holder.clone());
        if !memory.resize_or_reclaim(CALL_BYTES + head_bytes.saturating_sub(UNACCOUNTED_BYTES_MAX))
        {
            return Err(self.refusal("one more call"));
        }

        // A client is created without access to its port's `Admission`, so its first call links the two.
        client.connection.backlogs.get_or_init(|| self.backlogs.clone());
        client.time_slices.get_or_init(|| self.time_slices_for(client.holder.group));
        Ok(Arc::new(AdmittedCall {
            admission: self.clone(),
            client: client.clone(),
            stream_budget: OnceLock::new(),
            _memory: memory,
        }))
    }

    /// Returns the time slices that all connections of `group` share.
    fn time_slices_for(&self, group: ResourceGroup) -> Arc<TimeSlices> {
        if matches!(group, ResourceGroup::Connection(_)) {
            return Arc::new(TimeSlices::new());
        }

        // Forget the groups that have no client left, so that the map does not grow without bound.
        let mut by_group = self.time_slices.lock();
        by_group.retain(|other, slices| *other == group || Arc::strong_count(slices) > 1);
        by_group.entry(group).or_insert_with(|| Arc::new(TimeSlices::new())).clone()
    }

    /// Returns the out-of-memory error for a request that has had no effect, with a header that invites a retry.
    fn refusal(&self, purpose: &str) -> Status {
        let mut status = self.exhausted_error(purpose);
        status.metadata_mut().insert(skerry_proto::grpc::RETRY_HEADER, RETRY_PUSHBACK_MS.into());
        status
    }

    /// Returns the error for a client that has no memory left for `purpose`.
    fn exhausted_error(&self, purpose: &str) -> Status {
        Status::resource_exhausted(format!(
            "no memory for {purpose}: this client has used up its share of {}",
            self.limit_name
        ))
    }
}

/// An open call. Its memory stays reserved until it is dropped.
pub struct AdmittedCall {
    admission: Arc<Admission>,
    client: Arc<AdmissionClient>,
    /// Set if the call's responses do not count against the budget of reads.
    stream_budget: OnceLock<StreamBudget>,
    _memory: Reservation,
}

impl AdmittedCall {
    pub fn holder(&self) -> &Holder {
        &self.client.holder
    }

    /// Returns the slices in which the call's tasks must run.
    pub fn time_slices(&self) -> &TimeSlices {
        self.client.time_slices.get().expect("admitting a call sets its client's time slices")
    }
}

/// Returns a budget that takes memory back by the system's clock and tokio's timers.
pub fn new_budget(capacity: usize, reclaim: Reclaim) -> Arc<Budget> {
    Budget::reclaiming(capacity, reclaim, Arc::new(CallersRuntime))
}

/// The tokio runtime of whichever task uses it. Budgets are created before there is one.
struct CallersRuntime;

impl Runtime for CallersRuntime {
    fn now(&self) -> MonotonicTime {
        SystemClock.monotonic()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }
}

fn certificate_group(name: &str) -> ResourceGroup {
    ResourceGroup::Certificate(hash(name))
}

fn new_connection_group() -> ResourceGroup {
    static NEXT_CONNECTION_ID: AtomicU64 = AtomicU64::new(0);
    ResourceGroup::Connection(NEXT_CONNECTION_ID.fetch_add(1, Ordering::Relaxed))
}

pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Wraps `bytes` so that `guard` stays alive until their last slice is dropped.
pub(crate) fn attach_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<G> {
        bytes: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Owner { bytes, _guard: guard })
}
