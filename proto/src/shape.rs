//! Estimates the memory that a request will take, without decoding it.
//!
//! The length of a message says little: two bytes on the wire can be a pair in a list, which becomes a struct, a latch,
//! a lock and an operation of a log entry. So the fields are counted, by tables that `build.rs` derives from the
//! `.proto` files. A new field or call is covered without a change here.

use prost::encoding::{WireType, decode_key, decode_varint};

/// Counted for any field. It also bounds the time for decoding one that is repeated without end.
const FIELD_BYTES: usize = 16;
/// Counted for each key of a list, and twice for each message of a list.
const KEY_BYTES: usize = 256;
/// Counted for each command of a `BatchCommands` stream, which runs like a call, and for the equally large `KeyError`.
pub const COMMAND_BYTES: usize = 4 << 10;
/// Some messages may contain themselves. Just below the limit of the decoder, which is 100.
const DEPTH_MAX: usize = 96;

#[derive(Clone, Copy)]
enum Field {
    /// With its place in `MESSAGES`, and the bytes that are counted for it.
    Message(usize, usize),
    Keys,
    Numbers,
}

include!(concat!(env!("OUT_DIR"), "/shapes.rs"));

/// The requests of a gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    message: usize,
    /// Whether a call has many requests.
    pub is_stream: bool,
}

impl Shape {
    /// Returns the shape of the method at `path`, such as `/tikvpb.Tikv/RawGet`.
    pub fn for_method(path: &str) -> Option<Shape> {
        of_path(path)
    }

    /// Returns the memory that `request` takes besides its own bytes, or `None` if it is malformed. Stops counting
    /// above `bytes_max`.
    pub fn decoded_bytes(self, request: &[u8], bytes_max: usize) -> Option<usize> {
        estimate_decoded_bytes(self.message, request, bytes_max, DEPTH_MAX)
    }
}

fn estimate_decoded_bytes(
    message: usize,
    mut rest: &[u8],
    bytes_max: usize,
    depth: usize,
) -> Option<usize> {
    let mut bytes = 0;
    while !rest.is_empty() && bytes <= bytes_max {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => decode_varint(&mut rest).ok()?.try_into().ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let content = rest.split_off(..length)?;
        let more = match MESSAGES[message].iter().find(|field| field.0 == number) {
            Some((_, Field::Message(nested, own))) => {
                own + estimate_decoded_bytes(
                    *nested,
                    content,
                    bytes_max - bytes,
                    depth.checked_sub(1)?,
                )?
            }
            Some((_, Field::Keys)) => KEY_BYTES,
            // Each byte of a packed list can be a number.
            Some((_, Field::Numbers)) => FIELD_BYTES * content.len(),
            None => 0,
        };
        bytes += FIELD_BYTES + more;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::kvrpcpb::{BatchGetRequest, Context, RawPutRequest};
    use crate::tikvpb::BatchCommandsRequest;
    use crate::tikvpb::batch_commands_request::{Request, request::Cmd};

    fn counted(method: &str, request: &[u8]) -> Option<usize> {
        Shape::for_method(&format!("/tikvpb.Tikv/{method}"))
            .unwrap()
            .decoded_bytes(request, 1 << 20)
    }

    #[test]
    fn lists_count_at_any_depth_and_values_do_not() {
        let context = Some(Context { resolved_locks: vec![1; 100], ..Context::default() });
        let get = BatchGetRequest { context, keys: vec!["k".into(); 10], ..Default::default() };
        let alone = 10 * KEY_BYTES + (10 + 2 + 100) * FIELD_BYTES;
        assert_eq!(counted("KvBatchGet", &get.encode_to_vec()), Some(alone));
        let requests = vec![Request { cmd: Some(Cmd::BatchGet(Box::new(get))) }];
        let frame = BatchCommandsRequest { requests, ..Default::default() }.encode_to_vec();
        assert_eq!(counted("BatchCommands", &frame), Some(alone + COMMAND_BYTES + 2 * FIELD_BYTES));
        let put = RawPutRequest { value: frame.into(), ..Default::default() };
        assert_eq!(counted("RawPut", &put.encode_to_vec()), Some(FIELD_BYTES));
    }

    #[test]
    fn counting_stops_at_the_limit() {
        let bytes = counted("RawBatchPut", &b"\x12\0".repeat(100_000)).unwrap();
        assert!((1..1_000).contains(&(bytes - (1 << 20))), "{bytes}");
    }

    #[test]
    fn groups_cut_fields_and_endless_nesting_are_malformed() {
        assert_eq!(counted("RawPut", b"\x13\x14"), None);
        assert_eq!(counted("RawPut", b"\x12\x05a"), None);
        let get = Shape::for_method("/tikvpb.Tikv/KvGet").unwrap().message;
        assert_eq!(
            [0, 1].map(|depth| estimate_decoded_bytes(get, b"\x0a\0", 100, depth)),
            [None, Some(FIELD_BYTES)]
        );
    }
}
