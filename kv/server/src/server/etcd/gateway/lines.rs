//! Turns the responses of a stream into lines of JSON, for the gateway.
//!
//! Some clients take each chunk of the body for one response. So responses that share a frame are split, and the parts
//! of a large watch response are joined. Only if there is no memory for that does a line span several chunks.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::{TryStreamExt as _, stream};
use skerry_etcd::Result;
use skerry_net::admission::{AdmittedCall, GRPC_HEADER_BYTES, Reservation};

use super::super::call::MessageStream;
use super::{MALFORMED, printer};

const LINE_START: &[u8] = b"{\"result\":";
const LINE_END: &[u8] = b"}\n";
/// How the JSON of a later part begins, and how that of every part ends: the events are the last field.
const EVENTS_START: &[u8] = b"{\"events\":[";
const EVENTS_END: &[u8] = b"]}";

/// Returns the chunks for `frames`, whose messages have the type `name`.
pub(super) fn lines(
    call: Arc<AdmittedCall>,
    name: &'static str,
    frames: MessageStream,
) -> MessageStream {
    let lines = JsonLineEncoder { call, name, frames, frame: Bytes::new(), remaining_bytes: 0 };
    Box::pin(stream::try_unfold(lines, |mut lines| async {
        Ok(lines.next().await?.map(|chunk| (chunk, lines)))
    }))
}

struct JsonLineEncoder {
    call: Arc<AdmittedCall>,
    name: &'static str,
    frames: MessageStream,
    /// The rest of the last frame.
    frame: Bytes,
    /// What is left of the current message.
    remaining_bytes: usize,
}

impl JsonLineEncoder {
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let is_first = self.remaining_bytes == 0;
        let Some(mut part) = self.next_part().await? else { return Ok(None) };
        if is_first && self.remaining_bytes > 0 {
            // Most of the budget must stay free, because the further parts need their memory from it too.
            let length = part.len() + self.remaining_bytes;
            let mut memory = self.call.response_memory();
            if memory.can_spare(length) && memory.try_resize(length) {
                part = Box::pin(self.join(part, memory)).await?;
            }
        }

        let text = self.print(&part, is_first).ok_or(MALFORMED)?;
        // The text is sent in any case. Without memory of its own it keeps that of the part.
        let mut memory = self.call.response_memory();
        let kept = (!memory.try_resize(text.len())).then_some(part);
        Ok(Some(self.call.track_outgoing(text, (memory, kept))))
    }

    /// Returns a message without its gRPC header, or as much of it as one frame has.
    async fn next_part(&mut self) -> Result<Option<Bytes>> {
        if self.frame.is_empty() {
            let Some(frame) = self.frames.try_next().await? else { return Ok(None) };
            self.frame = frame;
        }
        if self.remaining_bytes == 0 {
            self.remaining_bytes =
                self.frame.get(1..GRPC_HEADER_BYTES).ok_or(MALFORMED)?.get_u32() as usize;
            self.frame.advance(GRPC_HEADER_BYTES);
        }
        let part = self.frame.split_to(self.frame.len().min(self.remaining_bytes));
        self.remaining_bytes -= part.len();
        Ok(Some(part))
    }

    /// Returns the whole message that begins with `first`.
    async fn join(&mut self, first: Bytes, memory: Reservation) -> Result<Bytes> {
        let mut message = Vec::with_capacity(first.len() + self.remaining_bytes);
        message.extend_from_slice(&first);
        drop(first);
        while self.remaining_bytes > 0 {
            message.extend_from_slice(&self.next_part().await?.ok_or(MALFORMED)?);
        }
        Ok(self.call.track_outgoing(message, memory))
    }

    fn print(&self, part: &[u8], is_first: bool) -> Option<Vec<u8>> {
        let mut object = Vec::new();
        printer::print(self.name, part, &mut object)?;
        let (start, middle) = if is_first {
            (LINE_START, &object[..])
        } else {
            (&b","[..], object.strip_prefix(EVENTS_START)?)
        };
        if self.remaining_bytes == 0 {
            Some([start, middle, LINE_END].concat())
        } else {
            Some([start, middle.strip_suffix(EVENTS_END)?].concat())
        }
    }
}
