//! Estimates the memory that a request will take, without decoding it.
//!
//! The length of a message says little: two bytes on the wire can be a pair in a list, which becomes a struct, a latch,
//! a lock and an operation of a log entry. So the fields are counted, by tables that `build.rs` derives from the
//! `.proto` files. A new field or call is covered without a change here.

use prost::encoding::{WireType, decode_key, decode_varint};

/// The cost of every field. It also bounds the time spent on a request that repeats one field endlessly.
const FIELD_BYTES: usize = 16;
/// The cost of each key in a list. Each message in a list costs twice as much.
const KEY_BYTES: usize = 256;
/// The cost of each command in a `BatchCommands` stream, which runs like a call, and of the equally large `KeyError`.
pub const COMMAND_BYTES: usize = 4 << 10;
/// The deepest nesting allowed, since some messages can contain themselves. The decoder's own limit is 100.
const DEPTH_MAX: usize = 96;

/// A field that can cost more than [`FIELD_BYTES`].
#[derive(Clone, Copy)]
enum Field {
    /// A nested message, with the index of its type in `MESSAGES`, and its cost without that of its fields.
    Message { index: usize, cost: usize },
    /// A list of strings or byte strings.
    Keys,
    /// A list of numbers.
    Numbers,
}

// Defines `MESSAGES`, which lists such fields by number for each message type.
include!(concat!(env!("OUT_DIR"), "/shapes.rs"));

/// The structure of a gRPC method's requests.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The index of the request type in `MESSAGES`.
    pub(crate) message: usize,
    /// Whether the client sends a stream of requests.
    pub is_stream: bool,
}

impl Shape {
    /// Returns the memory that `request` takes besides its own bytes, or `None` if it is malformed. Stops counting
    /// above `bytes_max`.
    pub fn decoded_bytes(self, request: &[u8], bytes_max: usize) -> Option<usize> {
        estimate_decoded_bytes(self.message, request, bytes_max, DEPTH_MAX)
    }
}

/// Adds up the costs of the encoded fields in `rest`, which belong to the type at index `message` of `MESSAGES`.
fn estimate_decoded_bytes(
    message: usize,
    mut rest: &[u8],
    bytes_max: usize,
    remaining_depth: usize,
) -> Option<usize> {
    let mut bytes = 0;
    while !rest.is_empty() && bytes <= bytes_max {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let length = match wire_type {
            WireType::Varint => {
                decode_varint(&mut rest).ok()?;
                0
            }
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::LengthDelimited => decode_varint(&mut rest).ok()?.try_into().ok()?,
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        let content = rest.split_off(..length)?;

        let field = MESSAGES[message].iter().find(|(field_number, _)| *field_number == number);
        let extra_bytes = match field {
            Some((_, Field::Message { index, cost })) => {
                let nested_depth = remaining_depth.checked_sub(1)?;
                cost + estimate_decoded_bytes(*index, content, bytes_max - bytes, nested_depth)?
            }
            Some((_, Field::Keys)) => KEY_BYTES,
            // Each byte of a packed list can be a number.
            Some((_, Field::Numbers)) => FIELD_BYTES * content.len(),
            None => 0,
        };
        bytes += FIELD_BYTES + extra_bytes;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::kvrpcpb::{BatchGetRequest, Context, RawPutRequest};
    use crate::method::StoreMethod;
    use crate::tikvpb::BatchCommandsRequest;
    use crate::tikvpb::batch_commands_request::{Request, request::Cmd};

    fn counted(method: &str, request: &[u8]) -> Option<usize> {
        let method = StoreMethod::from_path(&format!("/tikvpb.Tikv/{method}")).unwrap();
        method.descriptor().shape.decoded_bytes(request, 1 << 20)
    }

    #[test]
    fn repeated_fields_are_counted_at_any_depth_but_not_inside_values() {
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
        let get = StoreMethod::KvGet.descriptor().shape.message;
        assert_eq!(
            [0, 1].map(|depth| estimate_decoded_bytes(get, b"\x0a\0", 100, depth)),
            [None, Some(FIELD_BYTES)]
        );
    }
}
