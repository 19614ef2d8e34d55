//! A watch as server-sent events.
//!
//! A task takes the next event only once the connection has taken the last one, so a slow reader slows its watch and
//! nothing piles up. The port cuts a connection that is not read or whose certificate is revoked, which ends the task.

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
use skerry_net::access_table::Access;
use skerry_net::admission::{AdmittedCall, Budget, Reservation};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::client_pool::ClientPool;
use super::reply::{Refusal, Reply, Result};
use super::watch_messages::{TOKEN_BYTES_MAX, WatchMessageBody, WatchMessages};

const CONTENT_TYPE: &str = "text/event-stream";
/// Reserved for each watch besides its changes and cursors: for its tasks, and for responses under way.
const BASE_BYTES: usize = 128 << 10;
/// A larger transaction becomes a reload. It is the largest reservation of the smallest budget.
const BUFFERED_BYTES_MAX: usize = 8 << 20;
/// The changes and cursors that [`BASE_BYTES`] covers too, so that small commits pass when the memory is used up.
const UNACCOUNTED_BYTES_MAX: usize = 16 << 10;
/// The buffer is small, so a backlog of many buffers is reloaded sooner than it is scanned for.
const RESCANS_MAX: usize = 4;
/// Without checkpoints, a comment this often keeps proxies from closing the connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// What the watches of a port share.
#[derive(Clone)]
pub(super) struct WatchService {
    /// The part of the budget for decoded bodies that watches may take. They keep it for days, unlike requests.
    pub(super) budget: Arc<Budget>,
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
    pub(super) async fn open(
        &self,
        reader: Subscriber,
        client: &Client,
        mut options: WatchOptions,
    ) -> Result<Reply> {
        // The scheduler sees the node, not the caller.
        if options.name.is_some() {
            reader.peer.require(Access::UnlimitedClient)?;
        }
        if matches!(&options.from, Start::Token(token) if token.len() > TOKEN_BYTES_MAX) {
            return Err(Refusal::malformed("the token is too long"));
        }
        reader.call.mark_as_watch();
        let mut memory = WatchMemory::new(reader.call.clone(), &self.budget);
        memory
            .reserve(0, 0)
            .map_err(|error| Refusal::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()))?;
        options.buffer_bytes_max = BUFFERED_BYTES_MAX / 4;
        options.rescans_max = RESCANS_MAX;
        let mut watch = client
            .with_response_limit(BASE_BYTES as u32 / 4)
            .watch(options)
            .await
            .map_err(to_refusal)?;
        watch.set_memory_callback(move |change_bytes, region_bytes| {
            memory.reserve(change_bytes, region_bytes)
        });

        let (sender, frames) = mpsc::channel(1);
        let mut stopping = self.stopping.clone();
        tokio::spawn(async move {
            let work = pin!(reader.send_all(WatchMessages::new(watch), &sender));
            tokio::select! {
                () = reader.call.time_slices().run(work) => {}
                () = sender.closed() => {}
                _ = stopping.wait_for(|it| *it) => {}
            }
        });
        let stream =
            axum::body::Body::from_stream(ReceiverStream::new(frames).map(Ok::<_, Infallible>));
        // The header keeps nginx from holding events back.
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
            reservations: [budget.empty_reservation(decoded.resource_group()), decoded],
        }
    }

    /// Only changes have a limit of their own, because a watch can drop them and read them again. It cannot do with
    /// fewer regions. If those exceed the largest reservation, the budget admits one such watch at a time.
    fn reserve(&mut self, change_bytes: usize, region_bytes: usize) -> skerry_client::Result<()> {
        if change_bytes > BUFFERED_BYTES_MAX {
            return Err(Error::Busy("the watch holds too many changes".into()));
        }

        let bytes =
            BASE_BYTES + (change_bytes + region_bytes).saturating_sub(UNACCOUNTED_BYTES_MAX);
        if self.reservations.iter_mut().all(|reservation| reservation.try_resize(bytes)) {
            return Ok(());
        }

        // Watches that are not read may hold the memory. Then the next attempt gets it.
        self.call.disconnect_slowest_watch();
        Err(Error::Busy("this client's share of the memory for watches is used up".into()))
    }
}

impl Subscriber {
    async fn send_all(&self, mut messages: WatchMessages, sender: &mpsc::Sender<Bytes>) {
        while let Ok(place) = sender.reserve().await {
            let frame = match self.next_frame(&mut messages).await {
                Ok(frame) => frame,
                Err(refusal) => {
                    return place.send(self.call.track_outgoing(error_frame(refusal), ()));
                }
            };
            let memory = self.call.response_memory().resize(frame.len()).await;
            place.send(self.call.track_outgoing(frame, memory));
        }
    }

    async fn next_frame(&self, messages: &mut WatchMessages) -> Result<Bytes> {
        let Ok(message) = timeout(KEEPALIVE_INTERVAL, messages.next()).await else {
            return Ok(":\n\n".into());
        };
        let mut message = message.map_err(to_refusal)?;
        // The keyspace may have been disabled.
        if matches!(message.body, WatchMessageBody::Checkpoint)
            && let Err(refusal @ Refusal::Other(StatusCode::FORBIDDEN, _)) =
                self.client_pool.clients(&self.peer, self.keyspace.as_deref()).await
        {
            return Err(refusal);
        }
        Ok(event_frame(message.token.take(), &message))
    }
}

fn to_refusal(error: Error) -> Refusal {
    match error {
        Error::TooOld(details) => Refusal::new(StatusCode::GONE, details.message()),
        error => error.into(),
    }
}

fn event_frame(token: Option<String>, data: &impl Serialize) -> Bytes {
    let mut frame = match token {
        Some(token) if token.len() > TOKEN_BYTES_MAX => b"id: snapshot\ndata: ".to_vec(),
        Some(token) => format!("id: {token}\ndata: ").into_bytes(),
        None => b"data: ".to_vec(),
    };
    serde_json::to_writer(&mut frame, data).expect("it is plain data");
    frame.extend(b"\n\n");
    frame.into_boxed_slice().into()
}

fn error_frame(refusal: Refusal) -> Bytes {
    let (status, sentence) = refusal.status_and_message();
    event_frame(None, &json!({ "type": "error", "status": status.as_u16(), "error": sentence }))
}

pub(super) fn is_event_source(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).is_some_and(|accepted| accepted == CONTENT_TYPE)
}

/// An `EventSource` gives up for good at any status but 200, and connects again when a stream ends.
pub(super) fn refuse_event_source(refusal: Refusal) -> Reply {
    match refusal.status_and_message().0.as_u16() {
        429 | 503 | 504 => Reply::with_content_type(CONTENT_TYPE, error_frame(refusal)),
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
