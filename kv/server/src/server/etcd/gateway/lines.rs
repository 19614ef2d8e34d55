//! Converts the responses of a stream into lines of JSON for the gateway.
//!
//! Some clients treat each chunk of the HTTP body as one response. Responses that share a frame are therefore split,
//! and the parts of a large watch response are joined. A line spans several chunks only if there is no memory to join
//! them.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::{TryStreamExt as _, stream};
use skerry_etcd::Result;
use skerry_net::admission::{AdmittedCall, GRPC_HEADER_BYTES, Reservation};

use super::super::messages::MessageStream;
use super::{MALFORMED, printer};

const LINE_START: &[u8] = b"{\"result\":";
const LINE_END: &[u8] = b"}\n";
/// The JSON of every part of a watch response but the first begins with this text.
const EVENTS_START: &[u8] = b"{\"events\":[";
/// The JSON of every part ends with this text, because the events are the last field.
const EVENTS_END: &[u8] = b"]}";

/// Converts `frames`, whose messages have the type `type_name`, into the chunks of an HTTP body.
pub(super) fn lines(
    call: Arc<AdmittedCall>,
    type_name: &'static str,
    frames: MessageStream,
) -> MessageStream {
    let encoder =
        JsonLineEncoder { call, type_name, frames, frame: Bytes::new(), remaining_bytes: 0 };
    Box::pin(stream::try_unfold(encoder, |mut encoder| async {
        Ok(encoder.next().await?.map(|chunk| (chunk, encoder)))
    }))
}

/// The state of the conversion of one response stream.
struct JsonLineEncoder {
    call: Arc<AdmittedCall>,
    type_name: &'static str,
    frames: MessageStream,
    /// The unread bytes of the current frame.
    frame: Bytes,
    /// The number of unread bytes of the current message, or 0 between messages.
    remaining_bytes: usize,
}

impl JsonLineEncoder {
    /// Returns the next chunk of the body, or `None` at the end of the stream.
    async fn next(&mut self) -> Result<Option<Bytes>> {
        let is_first = self.remaining_bytes == 0;
        let Some(mut part) = self.next_part().await? else { return Ok(None) };

        if is_first && self.remaining_bytes > 0 {
            // Join the parts only if most of the budget stays free, because the remaining parts reserve from it too.
            let length = part.len() + self.remaining_bytes;
            let mut memory = self.call.response_memory();
            if memory.can_spare(length) && memory.try_resize(length) {
                part = Box::pin(self.join(part, memory)).await?;
            }
        }

        let text = self.print(&part, is_first).ok_or(MALFORMED)?;

        // The text is always sent. If no memory can be reserved for it, it holds on to the part's reservation.
        let mut memory = self.call.response_memory();
        let retained_part = (!memory.try_resize(text.len())).then_some(part);
        Ok(Some(self.call.track_outgoing(text, (memory, retained_part))))
    }

    /// Returns as much of the current message as one frame contains, without the gRPC header.
    async fn next_part(&mut self) -> Result<Option<Bytes>> {
        if self.frame.is_empty() {
            let Some(frame) = self.frames.try_next().await? else { return Ok(None) };
            self.frame = frame;
        }

        if self.remaining_bytes == 0 {
            // The length follows the one-byte compression flag.
            self.remaining_bytes =
                self.frame.get(1..GRPC_HEADER_BYTES).ok_or(MALFORMED)?.get_u32() as usize;
            self.frame.advance(GRPC_HEADER_BYTES);
        }

        let part = self.frame.split_to(self.frame.len().min(self.remaining_bytes));
        self.remaining_bytes -= part.len();
        Ok(Some(part))
    }

    /// Reads the remaining parts of the message that begins with `first`, and returns the whole message.
    async fn join(&mut self, first: Bytes, memory: Reservation) -> Result<Bytes> {
        let mut message = Vec::with_capacity(first.len() + self.remaining_bytes);
        message.extend_from_slice(&first);
        // Release the memory of the first part before waiting for the others.
        drop(first);

        while self.remaining_bytes > 0 {
            message.extend_from_slice(&self.next_part().await?.ok_or(MALFORMED)?);
        }
        Ok(self.call.track_outgoing(message, memory))
    }

    /// Prints a part so that the texts of all parts form one line with a single array of events. Returns `None` if the
    /// part is malformed.
    fn print(&self, part: &[u8], is_first: bool) -> Option<Vec<u8>> {
        let mut object = Vec::new();
        printer::print(self.type_name, part, &mut object)?;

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
