//! Bounds the memory of requests and responses at a port, and shares it between tenants.
//!
//! There are three [`Budget`]s of equal size. A message uses them in this order, and never waits for one of which it
//! holds a part, so messages cannot deadlock:
//!
//! | budget | is reserved | until |
//! | --- | --- | --- |
//! | received | for an open call, and for a message before it is read ([`Requests`]) | their ends |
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
//! A scheduler has all of this in one layer ([`crate::Admitting`]). A store drives it itself, and so does the HTTP
//! API for keys.
//!
//! **Invariant.** No tenant can take all of a budget. Checked by `whatever_one_tenant_holds_another_gets_a_quarter`.
//!
//! What it does not do: it does not count the calls that only nodes may make, because writes hold their memory until
//! they are replicated.

mod backlog;
mod body;
mod budget;
mod http;
mod requests;
mod responses;
mod slices;
mod slow_readers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use hyper::{HeaderMap, Uri};
use skerry_proto::shape::Shape;
use tonic::Status;

pub(crate) use self::backlog::Backlog;
use self::backlog::Readers;
pub(crate) use self::body::{admit, take_body};
pub use self::budget::{Budget, Reservation};
pub use self::requests::{HEADER_BYTES, Received, Requests};
pub use self::slices::TimeSlices;
use self::slow_readers::{Progress, StreamBudget};
use crate::locked;
use crate::table::{self, Access};

/// Reserved for each open call: its task, and small messages.
const CALL_BYTES: usize = 8 << 10;
/// The memory of a header besides its text, with the copy that a handler gets. [`CALL_BYTES`] covers the usual ones.
const FIELD_BYTES: usize = 384;
/// Enough for some busy connections, whose windows do not shrink with the budgets.
const BACKLOGS_BYTES_MIN: usize = 64 << 20;
/// A request or response up to this size needs no reservation of its own.
pub const FREE_BYTES: usize = 4 << 10;

/// Who gets a share of a server's memory, threads and permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant {
    /// The server's own work, and backups.
    Background,
    /// By a hash of its name.
    Certificate(u64),
    Keyspace(u32),
    Connection(u64),
    /// A tenant of etcd's API, by its id.
    Etcd(u32),
}

/// What admission knows of one tenant on one connection.
pub struct Client {
    tenant: Tenant,
    link: Arc<Link>,
    /// Set by its first call.
    time: OnceLock<Arc<TimeSlices>>,
}

/// The state of a connection. A node's connection carries the calls of many tenants.
#[derive(Default)]
struct Link {
    /// Has a clone for each large message that has begun to arrive.
    arriving: Arc<()>,
    /// Has a clone for each unsent response since [`Client::take_unsent`].
    unsent: Mutex<Arc<()>>,
    /// Set when other watches need the memory of its unsent responses.
    is_slow_reader: AtomicBool,
    progress: Mutex<Progress>,
    /// The task of the connection.
    task: AtomicWaker,
    /// Has a clone for each guard of [`Client::await_admission`].
    unadmitted: Arc<()>,
    readers: Mutex<Readers>,
    /// Set by its first call.
    backlogs: OnceLock<Arc<Budget>>,
}

impl Client {
    /// Without a certificate's name, the connection is a tenant of its own.
    pub fn new(name: Option<&str>) -> Arc<Client> {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        Client::on(Arc::default(), name, CONNECTIONS.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the client for a caller at `address`, whose calls arrive on this connection.
    pub(crate) fn for_caller(&self, name: Option<&str>, address: SocketAddr) -> Arc<Client> {
        Client::on(self.link.clone(), name, hash(address))
    }

    /// Returns the client for the calls on this connection that belong to `tenant`.
    pub fn for_tenant(&self, tenant: Tenant) -> Arc<Client> {
        Arc::new(Client { tenant, link: self.link.clone(), time: OnceLock::new() })
    }

    fn on(link: Arc<Link>, name: Option<&str>, connection: u64) -> Arc<Client> {
        let tenant = name.map(hash).map_or(Tenant::Connection(connection), Tenant::Certificate);
        Arc::new(Client { tenant, link, time: OnceLock::new() })
    }

    /// Records that the connection has accepted `bytes` for sending.
    pub(crate) fn record_written(&self, bytes: usize) {
        locked(&self.link.progress).record(bytes);
    }

    fn mark_as_slow_reader(&self) {
        self.link.is_slow_reader.store(true, Ordering::SeqCst);
        self.link.task.wake();
    }

    /// Returns whether the connection must close to free its watch responses. Wakes `task` once it must.
    pub(crate) fn is_slow_reader(&self, task: &Waker) -> bool {
        self.link.task.register(task);
        self.link.is_slow_reader.load(Ordering::SeqCst)
    }

    /// Returns a guard for a call that must wait for something before it can be admitted. No budget covers such calls,
    /// so the connection is not read while there are many. The wait must therefore not depend on the client.
    pub fn await_admission(&self) -> impl Send + use<> {
        self.link.unadmitted.clone()
    }

    pub(crate) fn unadmitted_calls(&self) -> usize {
        Arc::strong_count(&self.link.unadmitted) - 1
    }

    /// Returns true while very many small frames of this connection wait for handlers that are busy.
    pub(crate) fn is_congested(&self) -> bool {
        locked(&self.link.readers).is_congested
    }

    /// If responses wait to be sent, returns a reference that is alive until all of those are gone.
    pub(crate) fn take_unsent(&self) -> Option<Weak<()>> {
        let mut unsent = locked(&self.link.unsent);
        (Arc::strong_count(&unsent) > 1).then(|| Arc::downgrade(&std::mem::take(&mut *unsent)))
    }
}

/// The budgets of a port.
pub struct Admission {
    request_bytes_max: usize,
    /// Names the budgets' size in errors.
    limit: &'static str,
    received: Arc<Budget>,
    decoded: Arc<Budget>,
    responses: Arc<Budget>,
    watches: StreamBudget,
    keep_alives: StreamBudget,
    backlogs: Arc<Budget>,
    /// Of the tenants that can have several connections.
    times: Mutex<BTreeMap<Tenant, Arc<TimeSlices>>>,
}

impl Admission {
    pub fn new(
        request_bytes_max: usize,
        budget_bytes: usize,
        limit: &'static str,
    ) -> Arc<Admission> {
        let [received, decoded, responses] = [budget_bytes; 3].map(Budget::new);
        let (backlogs, times) =
            (Budget::new((budget_bytes / 2).max(BACKLOGS_BYTES_MIN)), Mutex::default());
        Arc::new(Admission {
            request_bytes_max,
            limit,
            received,
            decoded,
            responses,
            watches: StreamBudget::new(budget_bytes / 4),
            keep_alives: StreamBudget::new(budget_bytes / 8),
            backlogs,
            times,
        })
    }

    /// Returns the shape of the requests at `path`, if it is a gRPC call that needs admission.
    pub fn shape_of(path: &str) -> Option<Shape> {
        Shape::of(path).filter(|_| table::of_call(path) != Some(Access::Node))
    }

    /// Admits a call. It cannot wait for that, because it has its task already.
    pub fn open(
        self: &Arc<Self>,
        client: &Arc<Client>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<Admitted>, Status> {
        self.open_in(&self.received, client, uri, headers)
    }

    /// Returns a budget for so many open calls. Those that idle for days must not use up the memory of requests.
    pub fn budget_for_calls(count: usize) -> Arc<Budget> {
        Budget::new(count * CALL_BYTES)
    }

    /// Returns empty reservations for a request that a node has forwarded for `tenant`, and for its response.
    pub fn memory_of(&self, tenant: Tenant) -> [Reservation; 2] {
        [self.received.nothing(tenant), self.responses.nothing(tenant)]
    }

    /// Like [`Admission::open`], but the call itself counts against `calls`.
    pub fn open_in(
        self: &Arc<Self>,
        calls: &Arc<Budget>,
        client: &Arc<Client>,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Arc<Admitted>, Status> {
        let uri =
            uri.host().map_or(0, str::len) + uri.path_and_query().map_or(0, |it| it.as_str().len());
        let fields =
            headers.iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value.len());
        let head_bytes = uri + fields.sum::<usize>();
        let mut memory = calls.nothing(client.tenant);
        if !memory.try_resize(CALL_BYTES + head_bytes.saturating_sub(FREE_BYTES)) {
            return Err(self.refusal("one more call"));
        }
        client.link.backlogs.get_or_init(|| self.backlogs.clone());
        client.time.get_or_init(|| self.time_of(client.tenant));
        Ok(Arc::new(Admitted {
            admission: self.clone(),
            client: client.clone(),
            stream_budget: OnceLock::new(),
            _memory: memory,
        }))
    }

    /// The connections of a tenant have their time in common.
    fn time_of(&self, tenant: Tenant) -> Arc<TimeSlices> {
        let new = || Arc::new(TimeSlices::new());
        if matches!(tenant, Tenant::Connection(_)) {
            return new();
        }
        let mut times = locked(&self.times);
        times.retain(|other, time| *other == tenant || Arc::strong_count(time) > 1);
        times.entry(tenant).or_insert_with(new).clone()
    }

    /// Like [`Admission::exhausted`], for a request that has had no effect.
    fn refusal(&self, what: &str) -> Status {
        let mut status = self.exhausted(what);
        status.metadata_mut().insert(skerry_proto::grpc::RETRY_HEADER, 100.into());
        status
    }

    fn exhausted(&self, what: &str) -> Status {
        Status::resource_exhausted(format!(
            "no memory for {what}: this client has used up its share of {}",
            self.limit
        ))
    }
}

/// An open call.
pub struct Admitted {
    admission: Arc<Admission>,
    client: Arc<Client>,
    /// Set if the call's responses do not count against the budget of reads.
    stream_budget: OnceLock<StreamBudget>,
    _memory: Reservation,
}

impl Admitted {
    /// Returns the slices in which the call's tasks must run.
    pub fn time(&self) -> &TimeSlices {
        self.client.time.get().expect("opening a call sets it")
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns `bytes`, which keep `guard` until their last slice is dropped.
pub(crate) fn holding(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Owner<G>(Bytes, G);

    impl<G> AsRef<[u8]> for Owner<G> {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    Bytes::from_owner(Owner(bytes, guard))
}
