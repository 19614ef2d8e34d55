//! Serves a watch as a stream of server-sent events.
//!
//! A task fetches the next event only after the connection has accepted the previous one, so a slow reader slows its
//! watch down and no events accumulate. The port closes a connection that is not read or whose certificate is revoked,
//! which ends the task.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use futures_util::StreamExt as _;
use serde::Serialize;
use serde_json::json;
use skerry_client::{Client, Error, Start, WatchOptions};
use skerry_client_core::{ClientExt as _, WatchExt as _};
use skerry_net::Peer;
use skerry_net::admission::{AdmittedCall, Budget, Reservation};
use skerry_net::calls::Access;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::client_pool::ClientPool;
use super::reply::{Refusal, Reply, Result};
use super::watch_messages::{TOKEN_BYTES_MAX, WatchMessageBody, WatchMessages};

const CONTENT_TYPE: &str = "text/event-stream";
/// The memory reserved for each watch's tasks and in-flight responses, in addition to its changes and cursors.
const BASE_BYTES: usize = 128 << 10;
/// The limit on a watch's buffered changes. A larger transaction is delivered as a reload. The limit equals the largest
/// reservation that the smallest budget allows.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// The memory for commits that wait for earlier ones. It is below the hard limit, [`BUFFERED_BYTES_MAX`], because a
/// single transaction may exceed it.
const WAITING_COMMITS_BYTES_MAX: usize = BUFFERED_BYTES_MAX / 2;
/// The size limit of a store's response to a watch that has no backlog, or finds no spare memory. [`BASE_BYTES`] has to
/// cover such responses in flight.
const RESPONSE_BYTES_MAX: u32 = BASE_BYTES as u32 / 4;
/// The size of changes and cursors that [`BASE_BYTES`] already covers, so that small commits are delivered even when
/// the budget is exhausted.
const UNACCOUNTED_BYTES_MAX: usize = 16 << 10;
/// The limit on rescans before a reload. The buffer is small, so reloading is faster than scanning for a backlog of
/// many buffers.
const RESCANS_MAX: usize = 4;
/// A stalled watch ends after this long, because another node may be able to serve it.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A comment is sent after this long without a message, so that proxies do not close the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The state that all watches on a port share.
#[derive(Clone)]
pub(super) struct WatchService {
    /// The part of the budget for decoded bodies that watches may take. They keep it for days, unlike requests.
    pub(super) budget: Arc<Budget>,
    /// Becomes true when the node shuts down, which ends all watches.
    pub(super) stopping: watch::Receiver<bool>,
}

/// The caller of one watch.
pub(super) struct Subscriber {
    pub(super) client_pool: Arc<ClientPool>,
    pub(super) peer: Peer,
    pub(super) call: Arc<AdmittedCall>,
    pub(super) keyspace: Option<String>,
}

impl WatchService {
    /// Opens a watch, spawns the task that sends its events, and returns the streaming response.
    pub(super) async fn open(
        &self,
        subscriber: Subscriber,
        client: &Client,
        mut options: WatchOptions,
    ) -> Result<Reply> {
        // The permission for a named watch is checked here, because the scheduler sees the node's identity and not the
        // caller's.
        if options.name.is_some() {
            subscriber.peer.require(Access::UnlimitedClient)?;
        }
        if matches!(&options.from, Start::Token(token) if token.len() > TOKEN_BYTES_MAX) {
            return Err(Refusal::malformed("the token is too long"));
        }

        subscriber.call.mark_as_watch();
        let mut memory = WatchMemory::new(subscriber.call.clone(), &self.budget);
        // The watch has no changes or regions yet, so this reserves only `BASE_BYTES`.
        memory
            .reserve(0, 0)
            .map_err(|error| Refusal::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()))?;

        options.buffer_bytes_max = WAITING_COMMITS_BYTES_MAX;
        options.rescans_max = RESCANS_MAX;
        options.stall_timeout = STALL_TIMEOUT;
        let mut watch = client.with_response_limit(RESPONSE_BYTES_MAX).watch(options).await?;
        watch.set_memory_callback(move |change_bytes, region_bytes| {
            memory.reserve(change_bytes, region_bytes)
        });
        let mut response_memory = WatchMemory::new(subscriber.call.clone(), &self.budget);
        watch.allow_large_responses(move |bytes| response_memory.resize_if_spare(bytes));

        let (sender, frames) = mpsc::channel(1);
        let mut stopping = self.stopping.clone();
        tokio::spawn(async move {
            let work = pin!(subscriber.send_all(WatchMessages::new(watch), &sender));
            tokio::select! {
                () = subscriber.call.time_slices().run(work) => {}
                () = sender.closed() => {}
                _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
            }
        });

        let stream =
            axum::body::Body::from_stream(ReceiverStream::new(frames).map(Ok::<_, Infallible>));
        // This header stops nginx from buffering events.
        let reply = Reply::with_content_type(CONTENT_TYPE, Bytes::new())
            .with_header(header::HeaderName::from_static("x-accel-buffering"), "no");
        Ok(Reply { stream: Some(stream), ..reply })
    }
}

/// The memory of one watch. It counts against the budget of watches, and against that of decoded bodies.
struct WatchMemory {
    call: Arc<AdmittedCall>,
    reservations: [Reservation; 2],
}

impl WatchMemory {
    fn new(call: Arc<AdmittedCall>, budget: &Arc<Budget>) -> WatchMemory {
        let decoded = call.decoded_memory();
        WatchMemory {
            call,
            reservations: [budget.empty_reservation(decoded.holder().clone()), decoded],
        }
    }

    /// Resizes the reservations for memory that the watch can do without. They grow only while their budgets are mostly
    /// free, so that other watches can still open.
    fn resize_if_spare(&mut self, bytes: usize) -> bool {
        self.reservations.iter_mut().all(|reservation| {
            let extra = bytes.saturating_sub(reservation.bytes());
            (extra == 0 || reservation.can_spare(extra)) && reservation.try_resize(bytes)
        })
    }

    /// Resizes the reservations for the watch's buffered changes and per-region state, without waiting.
    ///
    /// Only changes have their own limit, because a watch can drop them and read them again, whereas it needs all its
    /// regions. If the regions exceed the largest reservation, the budget admits one such watch at a time.
    fn reserve(&mut self, change_bytes: usize, region_bytes: usize) -> skerry_client::Result<()> {
        if change_bytes > BUFFERED_BYTES_MAX {
            return Err(Error::Busy("the watch holds too many changes".into()));
        }

        let bytes =
            BASE_BYTES + (change_bytes + region_bytes).saturating_sub(UNACCOUNTED_BYTES_MAX);
        if self.reservations.iter_mut().all(|reservation| reservation.resize_or_reclaim(bytes)) {
            return Ok(());
        }

        // Stalled watches may be holding the memory. Disconnecting one frees it for the next attempt.
        self.call.disconnect_slowest_watch();
        Err(Error::Busy("this client's share of the memory for watches is used up".into()))
    }
}

impl Subscriber {
    /// Sends events until the connection closes or the watch fails. An error is sent as the last event.
    async fn send_all(&self, mut messages: WatchMessages, sender: &mpsc::Sender<Bytes>) {
        while let Ok(permit) = sender.reserve().await {
            let frame = match self.next_frame(&mut messages).await {
                Ok(frame) => frame,
                Err(refusal) => {
                    permit.send(self.call.track_outgoing(error_frame(refusal), ()));
                    return;
                }
            };

            let memory = self.call.response_memory().resize(frame.len()).await;
            permit.send(self.call.track_outgoing(frame, memory));
        }
    }

    /// Returns the next event, or a keep-alive comment if none arrives in time.
    async fn next_frame(&self, messages: &mut WatchMessages) -> Result<Bytes> {
        let Ok(message) = timeout(KEEPALIVE_INTERVAL, messages.next()).await else {
            return Ok(":\n\n".into());
        };
        let mut message = message?;

        // At each checkpoint, verify that the keyspace has not been disabled.
        if matches!(message.body, WatchMessageBody::Checkpoint)
            && let Err(refusal @ Refusal::Other(StatusCode::FORBIDDEN, _)) =
                self.client_pool.clients(&self.peer, self.keyspace.as_deref()).await
        {
            return Err(refusal);
        }
        Ok(event_frame(message.token.take(), &message))
    }
}

/// Formats a server-sent event whose id is the resume token. A token that is too long for a header is replaced by
/// `snapshot`, so that the client resumes with a snapshot.
fn event_frame(token: Option<String>, data: &impl Serialize) -> Bytes {
    let mut frame = match token {
        Some(token) if token.len() > TOKEN_BYTES_MAX => b"id: snapshot\ndata: ".to_vec(),
        Some(token) => format!("id: {token}\ndata: ").into_bytes(),
        None => b"data: ".to_vec(),
    };
    serde_json::to_writer(&mut frame, data).expect("events serialize to JSON");
    frame.extend(b"\n\n");
    frame.into_boxed_slice().into()
}

fn error_frame(refusal: Refusal) -> Bytes {
    let (status, message) = refusal.status_and_message();
    event_frame(None, &json!({ "type": "error", "status": status.as_u16(), "error": message }))
}

/// Returns whether the request has the `Accept` header of a browser's `EventSource`.
pub(super) fn is_event_source(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).is_some_and(|accepted| accepted == CONTENT_TYPE)
}

/// Reports a refusal to an `EventSource`, which gives up permanently on any status but 200 and reconnects when a stream
/// ends. A temporary error is therefore sent as an event with status 200.
pub(super) fn refuse_event_source(refusal: Refusal) -> Reply {
    let (status, _) = refusal.status_and_message();
    match status {
        StatusCode::TOO_MANY_REQUESTS
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT => {
            Reply::with_content_type(CONTENT_TYPE, error_frame(refusal))
        }
        _ => refusal.into(),
    }
}

#[cfg(test)]
mod tests {
    use skerry_net::admission::{self, Admission};

    use super::*;

    #[test]
    fn a_token_that_fits_no_header_resumes_with_a_snapshot() {
        assert!(event_frame(Some("t".repeat(TOKEN_BYTES_MAX)), &1).ends_with(b"tt\ndata: 1\n\n"));
        assert_eq!(
            event_frame(Some("t".repeat(TOKEN_BYTES_MAX + 1)), &1),
            "id: snapshot\ndata: 1\n\n"
        );
    }

    #[test]
    fn a_watch_may_cover_any_number_of_regions() {
        let admission = Admission::new(1 << 20, 32 << 20, "the limit");
        let budget = Budget::new(16 << 20);
        let open = || {
            let client = admission::AdmissionClient::new(None);
            let call = admission.admit(&client, &Default::default(), &Default::default()).unwrap();
            WatchMemory::new(call, &budget)
        };
        let region_bytes = 5 * BUFFERED_BYTES_MAX;

        let mut wide = open();
        assert!(wide.reserve(BUFFERED_BYTES_MAX, region_bytes).is_ok());
        assert!(wide.reserve(BUFFERED_BYTES_MAX + 1, region_bytes).is_err());
        assert!(open().reserve(0, region_bytes).is_err(), "only one at a time");
        assert!(open().reserve(0, 0).is_ok());
    }
}
