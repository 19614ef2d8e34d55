//! The clients of a tenant. They are tasks of their store and die with it: with no network in between, each call is as
//! short as it can be, and so leaves the least room for a wrong order.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use prost::Message;
use skerry_base::random::Rng;
use skerry_etcd::host::MemoryAllowance;
use skerry_etcd::large_response::{LargeResponse, Outcome};
use skerry_etcd::{Error, Request, Response, TenantId};
use skerry_proto::etcdserverpb::RangeResponse;

use super::history::History;
use super::requests::RequestGenerator;
use super::server::{Effect, Service};
use crate::invariants::InvariantViolation;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// Most pauses end at a multiple of this, so that requests meet although there are few.
const ALIGNMENT_PERIOD: Moment = 250 * MILLISECOND;

/// What the world and all clients share.
pub(crate) struct SharedState {
    pub(super) histories: [RefCell<History>; 3],
    pub(super) now: Cell<Moment>,
    /// Whether clients send requests.
    pub(super) has_active_clients: Cell<bool>,
}

impl SharedState {
    pub(super) fn history(&self, tenant: TenantId) -> RefMut<'_, History> {
        self.histories[tenant.0 as usize - 1].borrow_mut()
    }
}

pub(super) struct Client {
    pub(super) node: usize,
    pub(super) tenant: TenantId,
    pub(super) service: Arc<Service>,
    pub(super) shared: Rc<SharedState>,
    pub(super) rng: Rng,
}

pub(super) fn allowance(bytes_max: usize) -> MemoryAllowance {
    Arc::new(move |bytes| bytes <= bytes_max)
}

impl Client {
    pub(super) fn history(&self) -> RefMut<'_, History> {
        self.shared.history(self.tenant)
    }

    pub(super) fn generate<T>(&mut self, draw: impl FnOnce(&mut RequestGenerator) -> T) -> T {
        draw(&mut RequestGenerator {
            rng: &mut self.rng,
            history: &self.shared.history(self.tenant),
        })
    }

    pub(super) async fn sleep_up_to(&mut self, span_max: Moment) {
        self.service.host.sleep_for(self.rng.below(span_max)).await;
    }

    /// Returns `None` if `future` takes longer than `span`.
    pub(super) async fn with_timeout<T>(
        &self,
        span: Moment,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let host = &self.service.etcd.host;
        host.timeout_at(host.runtime.now() + Duration::from_micros(span), future).await
    }

    pub(super) fn trace(&self, event: impl FnOnce() -> String) {
        if self.service.host.prints_trace {
            self.service.host.push(Effect::Trace(format!("{}: {}", self.tenant, event())));
        }
    }

    pub(super) async fn send_requests(mut self) -> Result<(), InvariantViolation> {
        while self.shared.has_active_clients.get() {
            if self.rng.percent(3) {
                self.stream_range().await?;
            } else {
                let request = self.generate(|draw| draw.request());
                self.call(request).await?;
            }
            match self.rng.below(10) {
                0..4 => {
                    self.service
                        .host
                        .sleep_for(ALIGNMENT_PERIOD - self.shared.now.get() % ALIGNMENT_PERIOD)
                        .await
                }
                4 => self.sleep_up_to(ALIGNMENT_PERIOD).await,
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) async fn call(&mut self, request: Request) -> Result<(), InvariantViolation> {
        let number = self.history().begin_call(request.clone(), self.shared.now.get());
        self.trace(|| format!("call {number} is {request:?}"));
        let is_read = matches!(
            request,
            Request::Range(_) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_)
        );
        let patience = match self.rng.below(100) {
            0..2 => self.rng.below(5 * MILLISECOND),
            2..5 => 10 * SECOND,
            _ => SECOND,
        };
        // A request that runs out of memory halfway must change nothing.
        let is_short = self.rng.percent(3);
        let allowance = allowance(if is_short { 500 } else { usize::MAX });
        let executing = self.execute(request, allowance);
        let result = self.with_timeout(patience, executing).await.unwrap_or(Err(Error::TIMEOUT));
        self.trace(|| format!("call {number} gives {result:?}"));
        let mut history = self.history();
        if let Ok(Response::Put(_)) = result {
            history.last_put_at.insert(self.node, self.shared.now.get());
        }
        match result {
            Err(error) if error == Error::TIMEOUT && !is_read => {}
            Err(error)
                if error == Error::TIMEOUT || error == Error::RESPONSE_TOO_LARGE && is_short =>
            {
                history.cancel_call(number);
            }
            result => history.end_call(number, result)?,
        }
        Ok(())
    }

    /// Executes a request as the etcd port does, except that it builds a response which the port would relay.
    async fn execute(&self, request: Request, memory: MemoryAllowance) -> Result<Response, Error> {
        let etcd = &self.service.etcd;
        let decode: fn(&[u8]) -> _ = match request {
            Request::Range(_) => |bytes| Message::decode(bytes).map(Response::Range),
            Request::Txn(_) => |bytes| Message::decode(bytes).map(Response::Txn),
            Request::DeleteRange(_) => |bytes| Message::decode(bytes).map(Response::DeleteRange),
            _ => return etcd.execute(self.tenant, request, memory).await,
        };

        let kept = allowance(usize::MAX);
        match etcd.execute_streaming(self.tenant, request.clone(), memory.clone(), kept).await {
            Ok(Outcome::Buffered(response)) => Ok(response),
            Ok(Outcome::Large(response)) => {
                self.history().trace_events.extend(["etcd: response in pieces"]);
                decode(&join_chunks(*response).await?).or(Err(Error::CORRUPT))
            }
            Err(error) if error == Error::NEEDS_RELAY => {
                etcd.execute(self.tenant, request, memory).await
            }
            Err(error) => Err(error),
        }
    }

    /// The chunks of a RangeStream together must be the response of a Range.
    async fn stream_range(&mut self) -> Result<(), InvariantViolation> {
        let range = self.generate(|draw| draw.plain_range());
        let number =
            self.history().begin_call(Request::Range(range.clone()), self.shared.now.get());
        let etcd = self.service.etcd.clone();
        let revision = self.history().last_applied().state.revision;
        let chunks = etcd.range_stream(self.tenant, range, || allowance(1_000));
        let joining = chunks.try_fold(RangeResponse::default(), async |before, chunk| {
            self.history()
                .trace_events
                .extend(chunk.header.is_none().then_some("etcd: range in chunks"));
            Ok(RangeResponse { kvs: [before.kvs, chunk.kvs].concat(), ..chunk })
        });
        let result = self.with_timeout(SECOND, joining).await.unwrap_or(Err(Error::TIMEOUT));
        let mut history = self.history();
        let is_overtaken = history.last_applied().state.compacted > revision;
        match result {
            Err(error) if error == Error::TIMEOUT || error == Error::COMPACTED && is_overtaken => {
                history.cancel_call(number)
            }
            result => history.end_call(number, result.map(Response::Range))?,
        }
        Ok(())
    }
}

async fn join_chunks(response: LargeResponse) -> Result<Vec<u8>, Error> {
    let mut pieces = response.count().await?.measure().await?;
    let mut message = Vec::new();
    while pieces.bytes_left() > 0 {
        let piece;
        (pieces, piece) = pieces.read_chunk().await?;
        message.extend(piece);
    }
    Ok(message)
}
