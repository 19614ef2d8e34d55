//! Buffers the bytes from a client, and hands them on as whole frames in a form that `h2` accepts. `filter` drives it.
//!
//! `h2` closes a connection that has about 2,000 small DATA frames unread, or that has sent 100 empty ones in its life.
//! An etcd client that renews thousands of leases sends a small frame for each. Frame boundaries within a stream mean
//! nothing, so the small DATA frames that arrive together are merged by stream, and empty ones are dropped.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BytesMut};
use tokio::io::ReadBuf;

use super::authority;
use crate::frames::{FrameHeader, HEADER_BYTES, PAYLOAD_BYTES_MAX, flag, kind};
use crate::protocol::PREFACE_BYTES;

/// `h2` does not limit the number of DATA frames of at least this size.
const SMALL_BYTES: usize = 256;
/// How many reset streams are remembered. `h2` itself remembers far fewer.
const RESET_STREAMS_MAX: usize = 1_024;

#[derive(Debug, thiserror::Error)]
#[error("a frame is larger than 16 KiB")]
pub(super) struct FrameTooLarge;

/// Rewrites a client's frames for `h2`. Its buffers are freed when empty, because most connections are idle.
pub(super) struct InboundBuffer {
    /// The bytes from the socket that have not been processed.
    input: BytesMut,
    /// The processed bytes that `h2` has not read.
    output: BytesMut,
    /// The bytes of the connection preface that have not been handed on. `h2` checks them.
    preface_missing: usize,
    /// The newest streams that the server has reset.
    reset_streams: BTreeSet<u32>,
}

impl InboundBuffer {
    pub(super) fn new(received: &[u8]) -> InboundBuffer {
        InboundBuffer {
            input: received.into(),
            output: BytesMut::new(),
            preface_missing: PREFACE_BYTES,
            reset_streams: BTreeSet::new(),
        }
    }

    pub(super) fn push(&mut self, received: &[u8]) {
        self.input.extend_from_slice(received);
    }

    /// Records that the server has reset `stream`.
    pub(super) fn on_reset_sent(&mut self, stream: u32) {
        if self.reset_streams.len() >= RESET_STREAMS_MAX {
            self.reset_streams.pop_first();
        }
        self.reset_streams.insert(stream);
    }

    /// Moves output to `buffer`. Returns false if there is none.
    pub(super) fn pop(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        if self.output.is_empty() {
            return false;
        }
        let count = self.output.len().min(buffer.remaining());
        buffer.put_slice(&self.output[..count]);
        consume(&mut self.output, count);
        true
    }

    /// Turns up to `frames_max` complete frames of the input into output, and reports each to `on_frame`. Returns their
    /// number, in which a part of the preface counts as one.
    pub(super) fn process(
        &mut self,
        frames_max: usize,
        mut on_frame: impl FnMut(FrameHeader),
    ) -> Result<usize, FrameTooLarge> {
        if self.preface_missing > 0 {
            let count = self.preface_missing.min(self.input.len());
            self.output.extend_from_slice(&self.input[..count]);
            self.preface_missing -= count;
            consume(&mut self.input, count);
            return Ok(count.min(1));
        }

        // The content of the current run of small frames, by stream.
        let mut merged: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        let mut count = 0;
        while count < frames_max
            && let Some(header) = FrameHeader::parse(&self.input)
        {
            if header.length > PAYLOAD_BYTES_MAX {
                return Err(FrameTooLarge);
            }
            let end = HEADER_BYTES + header.length;
            let Some(payload) = self.input.get(HEADER_BYTES..end) else { break };
            on_frame(header);
            count += 1;

            self.output.reserve(self.input.len());
            if is_plain_data(header) && header.length < SMALL_BYTES {
                merged.entry(header.stream).or_default().extend_from_slice(payload);
            } else {
                // Any other frame may continue or end one of those streams, so it must not overtake them.
                append_data(&mut self.output, std::mem::take(&mut merged), &self.reset_streams);
                let repaired = authority::repair(header, payload);
                append(&mut self.output, header, repaired.as_deref().unwrap_or(payload));
            }
            consume(&mut self.input, end);
        }

        append_data(&mut self.output, merged, &self.reset_streams);
        Ok(count)
    }
}

/// Appends the merged content of each stream to `output`, in as few DATA frames as possible.
fn append_data(
    output: &mut BytesMut,
    by_stream: BTreeMap<u32, Vec<u8>>,
    reset_streams: &BTreeSet<u32>,
) {
    for (stream, content) in by_stream {
        // `h2` discards a frame that crossed its reset, yet counts it as unread for the life of the connection, unless
        // it ends its stream. Dropping it here instead would lose its share of the flow-control window.
        let flags = if reset_streams.contains(&stream) { flag::END_STREAM } else { 0 };
        for payload in content.chunks(PAYLOAD_BYTES_MAX) {
            let header = FrameHeader { length: payload.len(), kind: kind::DATA, flags, stream };
            append(output, header, payload);
        }
    }
}

/// Appends a frame to `output`, with the length in its header set to that of `payload`.
fn append(output: &mut BytesMut, header: FrameHeader, payload: &[u8]) {
    output.extend_from_slice(&FrameHeader { length: payload.len(), ..header }.encode());
    output.extend_from_slice(payload);
}

/// Returns true for a frame that carries bytes of a stream, and has no other effect.
fn is_plain_data(header: FrameHeader) -> bool {
    header.kind == kind::DATA && !header.has_flag(flag::END_STREAM | flag::PADDED)
}

/// Removes the first `count` bytes of `buffer`, and frees its memory if that empties it.
fn consume(buffer: &mut BytesMut, count: usize) {
    buffer.advance(count);
    if buffer.is_empty() {
        *buffer = BytesMut::new();
    }
}
