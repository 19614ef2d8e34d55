//! The clients of a tenant. They run as tasks of their store and die with it. With no network in between, each call
//! is as short as possible, which makes the check of real-time order as strict as possible.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use prost::Message;
use skerry_base::random::Rng;
use skerry_etcd::auth::TRUSTED;
use skerry_etcd::host::MemoryAllowance;
use skerry_etcd::large_response::{LargeResponse, Outcome};
use skerry_etcd::{Error, Request, Response, TenantId};
use skerry_proto::etcdserverpb::RangeResponse;

use super::history::History;
use super::permissions::Grant;
use super::requests::RequestGenerator;
use super::server::{Effect, Service};
use crate::invariants::InvariantViolation;
use crate::timeline::hooks;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// Most pauses end at a multiple of this period, so that requests overlap although there are few of them.
const ALIGNMENT_PERIOD: Moment = 250 * MILLISECOND;
/// The memory limit of the few requests that are meant to run out of memory.
const LOW_MEMORY_BYTES: usize = 500;
/// The memory limit for each chunk of a RangeStream.
const CHUNK_MEMORY_BYTES: usize = 1_000;

/// The state that the world shares with all clients.
pub(crate) struct SharedState {
    /// The history of each tenant, in the order of their ids.
    pub(super) histories: [RefCell<History>; 3],
    /// The true time of the current poll.
    pub(super) now: Cell<Moment>,
    /// Whether clients send requests.
    pub(super) has_active_clients: Cell<bool>,
    /// The state of each permission that was ever requested, by the number in its key.
    pub(super) grants: RefCell<Vec<Grant>>,
}

impl SharedState {
    pub(super) fn history(&self, tenant: TenantId) -> RefMut<'_, History> {
        self.histories[tenant.0 as usize - 1].borrow_mut()
    }
}

/// A client of one tenant on one store. It records its calls in the tenant's [`History`].
pub(super) struct Client {
    /// The index of the client's store.
    pub(super) node: usize,
    pub(super) tenant: TenantId,
    pub(super) service: Arc<Service>,
    pub(super) shared: Rc<SharedState>,
    pub(super) rng: Rng,
}

/// Returns an allowance that permits up to `bytes_max` bytes.
pub(super) fn allowance(bytes_max: usize) -> MemoryAllowance {
    Arc::new(move |bytes| bytes <= bytes_max)
}

impl Client {
    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.shared.history(self.tenant)
    }

    /// Calls `draw` with a generator that sees the tenant's current state.
    pub(super) fn generate<T>(&mut self, draw: impl FnOnce(&mut RequestGenerator) -> T) -> T {
        draw(&mut RequestGenerator {
            rng: &mut self.rng,
            history: &self.shared.history(self.tenant),
        })
    }

    pub(super) async fn sleep_up_to(&mut self, duration_max: Moment) {
        self.service.host.sleep_for(self.rng.below(duration_max)).await;
    }

    /// Runs `future`. Returns `None` if it takes longer than `timeout`.
    pub(super) async fn with_timeout<T>(
        &self,
        timeout: Moment,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let host = &self.service.etcd.host;
        host.timeout_at(host.runtime.now() + Duration::from_micros(timeout), future).await
    }

    /// Adds a line to the trace. `event` is only called if the run is recorded.
    pub(super) fn trace(&self, event: impl FnOnce() -> String) {
        if hooks::is_recording() {
            self.service.host.push(Effect::Trace(format!("{}: {}", self.tenant, event())));
        }
    }

    /// Sends random requests, one at a time, until the run stops its clients.
    pub(super) async fn send_requests(mut self) -> Result<(), InvariantViolation> {
        while self.shared.has_active_clients.get() {
            if self.rng.percent(3) {
                self.stream_range().await?;
            } else {
                let request = self.generate(|generator| generator.request());
                self.call(request).await?;
            }

            match self.rng.below(10) {
                0..4 => {
                    let until_aligned = ALIGNMENT_PERIOD - self.shared.now.get() % ALIGNMENT_PERIOD;
                    self.service.host.sleep_for(until_aligned).await;
                }
                4 => self.sleep_up_to(ALIGNMENT_PERIOD).await,
                _ => {}
            }
        }
        Ok(())
    }

    /// Sends one request with a random timeout, and checks its result against the history.
    pub(super) async fn call(&mut self, request: Request) -> Result<(), InvariantViolation> {
        let number = self.history().begin_call(request.clone(), self.shared.now.get());
        self.trace(|| format!("call {number} sends {request:?}"));
        let is_read = matches!(
            request,
            Request::Range(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_)
        );

        let timeout = match self.rng.below(100) {
            0..2 => self.rng.below(5 * MILLISECOND),
            2..5 => 10 * SECOND,
            _ => SECOND,
        };
        // A request that runs out of memory halfway must change nothing.
        let is_low_on_memory = self.rng.percent(3);
        let allowance = allowance(if is_low_on_memory { LOW_MEMORY_BYTES } else { usize::MAX });
        let execution = self.execute(request, allowance);
        let result = self.with_timeout(timeout, execution).await.unwrap_or(Err(Error::TIMEOUT));
        self.trace(|| format!("call {number} returns {result:?}"));

        let mut history = self.history();
        if let Ok(Response::Put(_)) = result {
            history.last_put_at.insert(self.node, self.shared.now.get());
        }
        match result {
            // The write may still take effect, so its call stays open.
            Err(error) if error == Error::TIMEOUT && !is_read => {}
            Err(error) if error == Error::TIMEOUT => history.cancel_call(number),
            Err(error) if error == Error::RESPONSE_TOO_LARGE && is_low_on_memory => {
                history.cancel_call(number);
            }
            result => history.end_call(number, result)?,
        }
        Ok(())
    }

    /// Executes a request as the etcd port does. Where the port would relay a large response from another store, this
    /// function fetches the response whole.
    async fn execute(&self, request: Request, memory: MemoryAllowance) -> Result<Response, Error> {
        let etcd = &self.service.etcd;
        let decode: fn(&[u8]) -> _ = match request {
            Request::Range(_) => |bytes| Message::decode(bytes).map(Response::Range),
            Request::Txn(_) => |bytes| Message::decode(bytes).map(Response::Txn),
            Request::DeleteRange(_) => |bytes| Message::decode(bytes).map(Response::DeleteRange),
            _ => return etcd.execute(self.tenant, &TRUSTED, request, memory).await,
        };

        let unlimited = allowance(usize::MAX);
        match etcd
            .execute_streaming(self.tenant, &TRUSTED, request.clone(), memory.clone(), unlimited)
            .await
        {
            Ok(Outcome::Buffered(response)) => Ok(response),
            Ok(Outcome::Large(response)) => {
                self.history().trace_events.push("etcd: response in pieces");
                decode(&join_chunks(*response).await?).or(Err(Error::CORRUPT))
            }
            Err(error) if error == Error::NEEDS_RELAY => {
                etcd.execute(self.tenant, &TRUSTED, request, memory).await
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a RangeStream, and checks that its chunks add up to the response of a Range.
    async fn stream_range(&mut self) -> Result<(), InvariantViolation> {
        let range = self.generate(|generator| generator.plain_range());
        let number =
            self.history().begin_call(Request::Range(range.clone()), self.shared.now.get());

        let etcd = self.service.etcd.clone();
        let start_revision = self.history().last_applied().state.revision;
        let chunks =
            etcd.range_stream(self.tenant, &TRUSTED, range, || allowance(CHUNK_MEMORY_BYTES));
        let response = chunks.try_fold(RangeResponse::default(), async |joined, chunk| {
            if chunk.header.is_none() {
                self.history().trace_events.push("etcd: range in chunks");
            }
            Ok(RangeResponse { kvs: [joined.kvs, chunk.kvs].concat(), ..chunk })
        });
        let result = self.with_timeout(SECOND, response).await.unwrap_or(Err(Error::TIMEOUT));

        let mut history = self.history();
        let is_start_compacted = history.last_applied().state.compacted > start_revision;
        match result {
            Err(error) if error == Error::TIMEOUT => history.cancel_call(number),
            // Unlike a Range, a stream can be overtaken by a compaction between two chunks.
            Err(error) if error == Error::COMPACTED && is_start_compacted => {
                history.cancel_call(number)
            }
            result => history.end_call(number, result.map(Response::Range))?,
        }
        Ok(())
    }
}

/// Reads all chunks of a large response, and returns the encoded message.
async fn join_chunks(response: LargeResponse) -> Result<Vec<u8>, Error> {
    let mut reader = response.count().await?.measure().await?;
    let mut message = Vec::new();
    while reader.bytes_left() > 0 {
        let chunk;
        (reader, chunk) = reader.read_chunk().await?;
        message.extend(chunk);
    }
    Ok(message)
}
