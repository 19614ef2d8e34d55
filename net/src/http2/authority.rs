//! Replaces an `:authority` that is a URL or a list of addresses by its first address. `inbound` uses it.
//!
//! | client | sends |
//! | --- | --- |
//! | gRPC's C core, given `ipv4:///A,B` | `A,B`, in newer versions percent-encoded |
//! | etcd's Go client 3.4, for maintenance calls | `http://A` |
//! | etcd's Go client 3.5.0 | `#initially=[A;B]` |
//!
//! etcd and TiKV serve these, but `h2` resets the stream. The host is kept, because it may name an etcd tenant.
//!
//! Header compression (HPACK, RFC 7541) has a table at both ends, yet this needs no state. The value is spelled out
//! once, and later requests refer to its entry, which in the server's table holds the replacement. The replacement is
//! never longer than the original, so the server evicts no entry before the client does. Entries are numbered from the
//! newest, so an entry that stays longer changes no index.

use std::ops::Range;

use hyper::http::uri::Authority;
use percent_encoding::percent_decode_str;

use crate::frames::{FrameHeader, PAYLOAD_BYTES_MAX, flag, kind};

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The size of the priority fields of a HEADERS frame.
const PRIORITY_BYTES: usize = 5;
/// The pseudo-headers come first: at most five, after at most two updates of the table's size.
const LEADING_FIELDS: usize = 7;

/// The symbols of HPACK's Huffman code by the length of their codes, from 1 to 15 bits. The code is canonical, so this
/// determines it. No address has a symbol with a longer code.
#[rustfmt::skip]
const HUFFMAN_SYMBOLS: [&[u8]; 15] = [
    b"", b"", b"", b"", b"012aceiost", b" %-./3456789=A_bdfghlmnpru", b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ", b"", b"!\"()?", b"'+|", b"#>", b"\0$@[]~", b"^}", b"<`{",
];

/// Returns a new payload for a frame, or `None` if it has no authority that needs and allows a repair.
pub(super) fn repair(header: FrameHeader, payload: &[u8]) -> Option<Vec<u8>> {
    if header.kind != kind::HEADERS {
        return None;
    }

    // The header block follows the optional padding length and priority.
    let position = usize::from(header.has_flag(flag::PADDED))
        + PRIORITY_BYTES * usize::from(header.has_flag(flag::PRIORITY));
    let (range, value) = HpackCursor { payload, position }.find_authority()?;
    if Authority::try_from(&value[..]).is_ok() {
        return None;
    }
    let address = first_address(str::from_utf8(&value).ok()?)?;

    let mut repaired = payload[..range.start].to_vec();
    encode_string(address.as_str(), &mut repaired);
    repaired.extend_from_slice(&payload[range.end..]);
    (repaired.len() <= PAYLOAD_BYTES_MAX).then_some(repaired)
}

/// Extracts the first address from a URL or a list of addresses.
fn first_address(value: &str) -> Option<Authority> {
    let value = percent_decode_str(value).decode_utf8().ok()?;
    let bracketed = value.strip_prefix("#initially=[").and_then(|rest| rest.strip_suffix(']'));
    let first = bracketed.unwrap_or(&value).split([',', ';']).next()?;
    let without_scheme = first.split_once("://").map_or(first, |(_, rest)| rest);
    without_scheme.split('/').find(|part| !part.is_empty())?.parse().ok()
}

/// A cursor over the fields of a header block. Its methods return `None` at the end of the frame.
struct HpackCursor<'a> {
    payload: &'a [u8],
    position: usize,
}

impl<'a> HpackCursor<'a> {
    /// Returns the position and the text of the authority, if it is spelled out.
    fn find_authority(mut self) -> Option<(Range<usize>, Vec<u8>)> {
        for _ in 0..LEADING_FIELDS {
            let (prefix_bits, is_literal) = match self.payload.get(self.position)? {
                0x80.. => (7, false), // A reference to a table entry.
                0x40.. => (6, true),  // A literal that enters the table.
                0x20.. => (5, false), // An update of the table's size.
                _ => (4, true),       // Any other literal.
            };
            let index = self.integer(prefix_bits)?;
            if !is_literal {
                continue;
            }

            let is_authority = match index {
                // Index 0 means that the name follows as a string.
                0 => self.string()?.decode()? == b":authority",
                index => index == AUTHORITY_INDEX,
            };
            let start = self.position;
            let value = self.string()?;
            if is_authority {
                return Some((start..self.position, value.decode()?));
            }
        }
        None
    }

    fn byte(&mut self) -> Option<usize> {
        let byte = *self.payload.get(self.position)?;
        self.position += 1;
        Some(byte.into())
    }

    /// Reads an integer that begins in the low `prefix_bits` of the next byte (RFC 7541, section 5.1).
    fn integer(&mut self, prefix_bits: u32) -> Option<usize> {
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = self.byte()? & prefix_max;
        if value < prefix_max {
            return Some(value);
        }
        // Three more bytes cover every length within a frame.
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += (byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a string literal without decoding it (RFC 7541, section 5.2).
    fn string(&mut self) -> Option<Literal<'a>> {
        let is_huffman = *self.payload.get(self.position)? >= 0x80;
        let length = self.integer(7)?;
        let bytes = self.payload.get(self.position..self.position + length)?;
        self.position += length;
        Some(Literal { bytes, is_huffman })
    }
}

/// A string as it is encoded in a header block.
struct Literal<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl Literal<'_> {
    /// Returns the text, or `None` if it has a symbol that [`HUFFMAN_SYMBOLS`] lacks.
    fn decode(&self) -> Option<Vec<u8>> {
        if !self.is_huffman {
            return Some(self.bytes.to_vec());
        }

        let mut text = Vec::new();
        // The number of bits of the current code so far, and its rank among the codes that are longer than that.
        let mut length = 0;
        let mut rank = 0;
        let bits =
            self.bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| (byte >> shift) & 1));
        for bit in bits {
            let symbols = HUFFMAN_SYMBOLS.get(length)?;
            rank = 2 * rank + usize::from(bit);
            if let Some(symbol) = symbols.get(rank) {
                text.push(*symbol);
                length = 0;
                rank = 0;
            } else {
                length += 1;
                rank -= symbols.len();
            }
        }
        Some(text)
    }
}

/// Appends `text` as a string literal without Huffman coding.
pub(super) fn encode_string(text: &str, output: &mut Vec<u8>) {
    // The length is an HPACK integer with a prefix of 7 bits.
    let mut length = text.len();
    if length >= 0x7F {
        output.push(0x7F);
        length -= 0x7F;
        while length >= 0x80 {
            output.push(0x80 | (length & 0x7F) as u8);
            length >>= 7;
        }
    }
    output.push(length as u8);
    output.extend_from_slice(text.as_bytes());
}
