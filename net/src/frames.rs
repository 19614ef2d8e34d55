//! The framing of HTTP/2 (RFC 9113, section 4), as far as `http2`, `admission` and `ping_monitor` need it.

use crate::protocol::PREFACE_BYTES;

pub(crate) const HEADER_BYTES: usize = 9;
/// The largest payload of a frame. This is the protocol's default, which no port raises.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 << 10;

/// Frame types.
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 0;
    pub(crate) const HEADERS: u8 = 1;
    pub(crate) const PRIORITY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const SETTINGS: u8 = 4;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
    pub(crate) const WINDOW_UPDATE: u8 = 8;
    pub(crate) const CONTINUATION: u8 = 9;
}

/// Flags of PING, DATA and HEADERS frames.
pub(crate) mod flag {
    pub(crate) const ACK: u8 = 0x01;
    pub(crate) const END_STREAM: u8 = 0x01;
    pub(crate) const PADDED: u8 = 0x08;
    pub(crate) const PRIORITY: u8 = 0x20;
}

/// Error codes of RST_STREAM and GOAWAY frames.
pub(crate) mod code {
    pub(crate) const NO_ERROR: u32 = 0;
    pub(crate) const INTERNAL_ERROR: u32 = 2;
    pub(crate) const STREAM_CLOSED: u32 = 5;
    pub(crate) const FRAME_SIZE_ERROR: u32 = 6;
    pub(crate) const REFUSED_STREAM: u32 = 7;
    pub(crate) const CANCEL: u32 = 8;
    pub(crate) const ENHANCE_YOUR_CALM: u32 = 11;
}

const STREAM_ID_MAX: u32 = u32::MAX >> 1;

/// The fixed header with which every frame begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    /// The length of the payload.
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl FrameHeader {
    /// Returns the header at the start of `bytes`, or `None` if it is incomplete.
    pub(crate) fn parse(bytes: &[u8]) -> Option<FrameHeader> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        Some(FrameHeader {
            length: u32::from_be_bytes([0, bytes[0], bytes[1], bytes[2]]) as usize,
            kind: bytes[3],
            flags: bytes[4],
            stream: u32::from_be_bytes([bytes[5], bytes[6], bytes[7], bytes[8]]) & STREAM_ID_MAX,
        })
    }

    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..3].copy_from_slice(&(self.length as u32).to_be_bytes()[1..]);
        bytes[3] = self.kind;
        bytes[4] = self.flags;
        bytes[5..].copy_from_slice(&self.stream.to_be_bytes());
        bytes
    }

    pub(crate) fn has_flag(self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Returns a GOAWAY frame. It declares that any stream may have been processed, so the client repeats none by itself.
pub(crate) fn go_away(code: u32, reason: &str) -> Vec<u8> {
    let payload = [&STREAM_ID_MAX.to_be_bytes(), &code.to_be_bytes(), reason.as_bytes()].concat();
    let header = FrameHeader { length: payload.len(), kind: kind::GOAWAY, flags: 0, stream: 0 };
    [&header.encode()[..], &payload].concat()
}

/// Finds the frames in one direction of a connection, even if a frame spans several reads or writes.
#[derive(Default)]
pub(crate) struct FrameScanner {
    /// The current frame, up to the end of its header or error code.
    start: Vec<u8>,
    /// The bytes that remain of a frame that was already reported.
    skip: usize,
}

impl FrameScanner {
    /// Returns a scanner for the bytes of a client, which begin with the connection preface.
    pub(crate) fn after_preface() -> FrameScanner {
        FrameScanner { start: Vec::new(), skip: PREFACE_BYTES }
    }

    /// Calls `on_frame` with the header of each frame, and its error code if it has one.
    pub(crate) fn scan(
        &mut self,
        mut bytes: &[u8],
        mut on_frame: impl FnMut(FrameHeader, Option<u32>),
    ) {
        while let Some([byte, rest @ ..]) = bytes.get(self.skip..) {
            bytes = rest;
            self.skip = 0;
            self.start.push(*byte);

            let Some(header) = FrameHeader::parse(&self.start) else { continue };
            // The error code is the first word of RST_STREAM's payload, and the second of GOAWAY's.
            let code_end = match header.kind {
                kind::RST_STREAM => 4,
                kind::GOAWAY => 8,
                _ => 0,
            };
            let payload = &self.start[HEADER_BYTES..];
            if payload.len() == code_end.min(header.length) {
                on_frame(header, payload.last_chunk().copied().map(u32::from_be_bytes));
                self.skip = header.length - payload.len();
                self.start.clear();
            }
        }
        self.skip -= bytes.len();
    }

    /// Whether the bytes so far end with a complete frame, so that another frame can be inserted.
    pub(crate) fn is_between_frames(&self) -> bool {
        self.skip == 0 && self.start.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_and_their_codes_are_found_however_the_bytes_are_cut() {
        let frame = |kind, payload: &[u8]| {
            let header = FrameHeader { length: payload.len(), kind, flags: 0, stream: 1 };
            [&header.encode()[..], payload].concat()
        };
        let data = frame(kind::DATA, &[3; 40]);
        let cancel = frame(kind::RST_STREAM, &code::CANCEL.to_be_bytes());
        let bytes = [data, cancel, go_away(11, "why")].concat();

        for size in 1..=bytes.len() {
            let mut scanner = FrameScanner::default();
            let mut frames = Vec::new();
            for chunk in bytes.chunks(size) {
                scanner.scan(chunk, |header, code| frames.push((header.kind, code)));
            }
            assert_eq!(frames, [(0, None), (3, Some(8)), (7, Some(11))]);
            assert!(scanner.is_between_frames());
        }
    }
}
