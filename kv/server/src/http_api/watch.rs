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
use skerry_security::Peer;
use skerry_security::admission::{Admitted, Budget, Reservation};
use skerry_security::table::Access;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::callers::Callers;
use super::messages::{Body, Messages, TOKEN_BYTES_MAX};
use super::reply::{Refusal, Reply, Result};

const CONTENT_TYPE: &str = "text/event-stream";
/// Reserved for each watch besides its changes and cursors: for its tasks, and for responses under way.
const BASE_BYTES: usize = 128 << 10;
/// A larger transaction becomes a reload. It is the largest reservation of the smallest budget.
const HELD_BYTES_MAX: usize = 8 << 20;
/// The changes and cursors that [`BASE_BYTES`] covers too, so that small commits pass when the memory is used up.
const HELD_BYTES_FREE: usize = 16 << 10;
/// The buffer is small, so a backlog of many buffers is reloaded sooner than it is scanned for.
const RESCANS_MAX: usize = 4;
/// Without checkpoints, a comment this often keeps proxies from closing the connection.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// What the watches of a port share.
#[derive(Clone)]
pub(super) struct Watches {
    /// The part of the budget for decoded bodies that watches may take. They keep it for days, unlike requests.
    pub(super) budget: Arc<Budget>,
    pub(super) stopping: watch::Receiver<bool>,
}

/// The caller of one watch.
pub(super) struct Reader {
    pub(super) callers: Arc<Callers>,
    pub(super) peer: Peer,
    pub(super) call: Arc<Admitted>,
    pub(super) keyspace: Option<String>,
}

impl Watches {
    pub(super) async fn open(
        &self,
        reader: Reader,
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
        options.buffer_bytes_max = HELD_BYTES_MAX / 4;
        options.rescans_max = RESCANS_MAX;
        let mut watch = client
            .with_response_limit(BASE_BYTES as u32 / 4)
            .watch(options)
            .await
            .map_err(refusal)?;
        watch.reserve_with(move |change_bytes, region_bytes| {
            memory.reserve(change_bytes, region_bytes)
        });

        let ((sender, frames), mut stopping) = (mpsc::channel(1), self.stopping.clone());
        tokio::spawn(async move {
            let work = pin!(reader.send_all(Messages::new(watch), &sender));
            tokio::select! {
                () = reader.call.time().run(work) => {}
                () = sender.closed() => {}
                _ = stopping.wait_for(|it| *it) => {}
            }
        });
        let stream =
            axum::body::Body::from_stream(ReceiverStream::new(frames).map(Ok::<_, Infallible>));
        // The header keeps nginx from holding events back.
        let reply = Reply::typed(CONTENT_TYPE, Bytes::new())
            .with(header::HeaderName::from_static("x-accel-buffering"), "no");
        Ok(Reply { stream: Some(stream), ..reply })
    }
}

/// The memory of one watch. It counts against the budget of watches, and against that of decoded bodies.
struct WatchMemory {
    call: Arc<Admitted>,
    reservations: [Reservation; 2],
}

impl WatchMemory {
    fn new(call: Arc<Admitted>, budget: &Arc<Budget>) -> WatchMemory {
        let decoded = call.decoded_memory();
        WatchMemory { call, reservations: [budget.nothing(decoded.tenant()), decoded] }
    }

    /// Only changes have a limit of their own, because a watch can drop them and read them again. It cannot do with
    /// fewer regions. If those exceed the largest reservation, the budget admits one such watch at a time.
    fn reserve(&mut self, change_bytes: usize, region_bytes: usize) -> skerry_client::Result<()> {
        if change_bytes > HELD_BYTES_MAX {
            return Err(Error::Busy("the watch holds too many changes".into()));
        }

        let bytes = BASE_BYTES + (change_bytes + region_bytes).saturating_sub(HELD_BYTES_FREE);
        if self.reservations.iter_mut().all(|reservation| reservation.try_resize(bytes)) {
            return Ok(());
        }

        // Watches that are not read may hold the memory. Then the next attempt gets it.
        self.call.disconnect_slowest_watch();
        Err(Error::Busy("this client's share of the memory for watches is used up".into()))
    }
}

impl Reader {
    async fn send_all(&self, mut messages: Messages, sender: &mpsc::Sender<Bytes>) {
        while let Ok(place) = sender.reserve().await {
            let frame = match self.next_frame(&mut messages).await {
                Ok(frame) => frame,
                Err(refusal) => return place.send(self.call.outgoing(error_frame(refusal), ())),
            };
            let memory = self.call.response_memory().resized(frame.len()).await;
            place.send(self.call.outgoing(frame, memory));
        }
    }

    async fn next_frame(&self, messages: &mut Messages) -> Result<Bytes> {
        let Ok(message) = timeout(SILENCE_MAX, messages.next()).await else {
            return Ok(":\n\n".into());
        };
        let mut message = message.map_err(refusal)?;
        // The keyspace may have been disabled.
        if matches!(message.body, Body::Checkpoint)
            && let Err(refusal @ Refusal::Other(StatusCode::FORBIDDEN, _)) =
                self.callers.clients(&self.peer, self.keyspace.as_deref()).await
        {
            return Err(refusal);
        }
        Ok(frame(message.token.take(), &message))
    }
}

fn refusal(error: Error) -> Refusal {
    match error {
        Error::TooOld(sentence) => Refusal::new(StatusCode::GONE, sentence),
        error => error.into(),
    }
}

fn frame(token: Option<String>, data: &impl Serialize) -> Bytes {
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
    let (status, sentence) = refusal.explained();
    frame(None, &json!({ "type": "error", "status": status.as_u16(), "error": sentence }))
}

pub(super) fn is_event_source(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).is_some_and(|accepted| accepted == CONTENT_TYPE)
}

/// An `EventSource` gives up for good at any status but 200, and connects again when a stream ends.
pub(super) fn refuse_event_source(refusal: Refusal) -> Reply {
    match refusal.explained().0.as_u16() {
        429 | 503 | 504 => Reply::typed(CONTENT_TYPE, error_frame(refusal)),
        _ => refusal.into(),
    }
}

#[cfg(test)]
mod tests {
    use skerry_security::admission::{self, Admission};

    use super::*;

    #[test]
    fn a_token_that_fits_no_header_resumes_with_a_snapshot() {
        assert!(frame(Some("t".repeat(TOKEN_BYTES_MAX)), &1).ends_with(b"tt\ndata: 1\n\n"));
        assert_eq!(frame(Some("t".repeat(TOKEN_BYTES_MAX + 1)), &1), "id: snapshot\ndata: 1\n\n");
    }

    #[test]
    fn a_watch_may_cover_any_number_of_regions() {
        let admission = Admission::new(1 << 20, 32 << 20, "the limit");
        let budget = Budget::new(16 << 20);
        let open = || {
            let client = admission::Client::new(None);
            let call = admission.open(&client, &Default::default(), &Default::default()).unwrap();
            WatchMemory::new(call, &budget)
        };
        let region_bytes = 5 * HELD_BYTES_MAX;

        let mut wide = open();
        assert!(wide.reserve(HELD_BYTES_MAX, region_bytes).is_ok());
        assert!(wide.reserve(HELD_BYTES_MAX + 1, region_bytes).is_err());
        assert!(open().reserve(0, region_bytes).is_err(), "only one at a time");
        assert!(open().reserve(0, 0).is_ok());
    }
}
