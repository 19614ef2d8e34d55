//! Converts the gateway's protobuf responses to JSON, using the message descriptors. A message may arrive in chunks
//! that are split at any byte, so a large response never has to be in memory as a whole.
//!
//! It relies on prost's encoding, which leaves out defaults and keeps the elements of a list together.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto};

use super::schema::SCHEMA;

/// The maximum size of the two varints that begin a field: its key, and its value or length.
const PREFIX_BYTES_MAX: usize = 20;

/// Appends the JSON for a complete message of the type `name`. Returns `None` if the message is malformed.
pub(super) fn print(name: &str, message: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut printer = JsonPrinter::new(name, message.len(), out);
    printer.print(message, out)?;
    printer.is_done().then_some(())
}

/// Prints one message incrementally. Its methods return `None` if the message is malformed.
pub(super) struct JsonPrinter {
    /// The messages that have begun and not ended, the outermost first.
    stack: Vec<OpenMessage>,
    /// The number of input bytes that have been consumed.
    offset: usize,
    /// While a `bytes` field is being printed, the offset at which its content ends.
    content_end: Option<usize>,
    /// The tail of the previous chunk, which could not be printed without more input.
    leftover: Vec<u8>,
}

/// A message whose opening brace has been printed, but not yet its closing brace.
struct OpenMessage {
    descriptor: &'static DescriptorProto,
    /// The input offset at which the message ends.
    end: usize,
    /// The most recently printed field, which determines the punctuation before the next one.
    previous: Option<&'static FieldDescriptorProto>,
}

impl JsonPrinter {
    /// Begins a message of `length` bytes, whose type is called `name`.
    pub(super) fn new(name: &str, length: usize, out: &mut Vec<u8>) -> JsonPrinter {
        let stack = vec![OpenMessage::begin(name, length, out)];
        JsonPrinter { stack, offset: 0, content_end: None, leftover: Vec::new() }
    }

    pub(super) fn is_done(&self) -> bool {
        self.stack.is_empty()
    }

    /// Appends the text for the next bytes of the message.
    pub(super) fn print(&mut self, chunk: &[u8], out: &mut Vec<u8>) -> Option<()> {
        let mut joined = std::mem::take(&mut self.leftover);
        let mut input = if joined.is_empty() {
            chunk
        } else {
            joined.extend_from_slice(chunk);
            &joined
        };

        while let Some(message) = self.stack.last() {
            let consumed_bytes = match self.content_end {
                Some(end) if end == self.offset => {
                    out.push(b'"');
                    self.content_end = None;
                    continue;
                }
                Some(end) => print_content(input, end - self.offset, out),
                None if message.end == self.offset => {
                    message.end_list(out);
                    out.push(b'}');
                    self.stack.pop();
                    continue;
                }
                None => self.print_field(input, out)?,
            };

            if consumed_bytes == 0 {
                self.leftover = input.to_vec();
                return Some(());
            }
            self.offset += consumed_bytes;
            input = &input[consumed_bytes..];
        }
        input.is_empty().then_some(())
    }

    /// Prints the next field. Nested messages and `bytes` fields may be large, so they are only opened here. Returns
    /// the number of bytes consumed, which is 0 if more input is needed.
    fn print_field(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let message = self.stack.last_mut()?;
        if input.len() < PREFIX_BYTES_MAX.min(message.end - self.offset) {
            return Some(0);
        }

        let mut rest = input;
        let (tag, wire_type) = decode_key(&mut rest).ok()?;
        let number = decode_varint(&mut rest).ok()?;
        let prefix_bytes = input.len() - rest.len();
        let content_bytes = match wire_type {
            WireType::Varint => 0,
            WireType::LengthDelimited => usize::try_from(number).ok()?,
            _ => return None,
        };
        let end = (self.offset + prefix_bytes)
            .checked_add(content_bytes)
            .filter(|end| *end <= message.end)?;

        match message.descriptor.field.iter().find(|field| field.number() as u32 == tag) {
            Some(field) if field.r#type() == Type::Message => {
                message.begin_field(field, out)?;
                self.stack.push(OpenMessage::begin(field.type_name(), end, out));
                Some(prefix_bytes)
            }
            Some(field) if field.r#type() == Type::Bytes => {
                message.begin_field(field, out)?;
                out.push(b'"');
                self.content_end = Some(end);
                Some(prefix_bytes)
            }
            _ if rest.len() < content_bytes => Some(0),
            Some(field) => {
                message.begin_field(field, out)?;
                print_scalar(field, number, &rest[..content_bytes], out)?;
                Some(prefix_bytes + content_bytes)
            }
            // Skip an unknown field, which a store of a later version may have sent.
            None => Some(prefix_bytes + content_bytes),
        }
    }
}

impl OpenMessage {
    fn begin(name: &str, end: usize, out: &mut Vec<u8>) -> OpenMessage {
        out.push(b'{');
        OpenMessage { descriptor: &SCHEMA.messages[name], end, previous: None }
    }

    /// Prints the punctuation and, unless it continues a list, the name that precede a value of `field`.
    fn begin_field(
        &mut self,
        field: &'static FieldDescriptorProto,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        if self.previous.is_some_and(|previous| previous.number == field.number) {
            out.push(b',');
            return Some(());
        }

        self.end_list(out);
        if self.previous.replace(field).is_some() {
            out.push(b',');
        }
        let bracket = if field.label() == Label::Repeated { "[" } else { "" };
        write!(out, "\"{}\":{bracket}", field.name()).ok()
    }

    /// Closes the array of the previous field, if that field is repeated.
    fn end_list(&self, out: &mut Vec<u8>) {
        if self.previous.is_some_and(|previous| previous.label() == Label::Repeated) {
            out.push(b']');
        }
    }
}

/// Prints the available content of a `bytes` field that has `bytes_left` to go. Returns the number of bytes consumed.
fn print_content(input: &[u8], bytes_left: usize, out: &mut Vec<u8>) -> usize {
    // Base64 pads input that is not a multiple of three bytes, and padding is valid only at the end.
    let length = if input.len() >= bytes_left { bytes_left } else { input.len() / 3 * 3 };
    out.extend_from_slice(STANDARD.encode(&input[..length]).as_bytes());
    length
}

/// Prints a string from `content`, or any other scalar from `number`. Protobuf's JSON mapping quotes 64-bit integers.
fn print_scalar(
    field: &FieldDescriptorProto,
    number: u64,
    content: &[u8],
    out: &mut Vec<u8>,
) -> Option<()> {
    match field.r#type() {
        Type::String => serde_json::to_writer(out, str::from_utf8(content).ok()?).ok(),
        Type::Int64 => write!(out, "\"{}\"", number as i64).ok(),
        Type::Uint64 => write!(out, "\"{number}\"").ok(),
        Type::Uint32 => write!(out, "{number}").ok(),
        Type::Bool => write!(out, "{}", number != 0).ok(),
        Type::Enum => {
            let mut values = SCHEMA.enums[field.type_name()].value.iter();
            match values.find(|value| value.number() == number as i32) {
                Some(value) => write!(out, "\"{}\"", value.name()).ok(),
                None => write!(out, "{}", number as i32).ok(),
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use skerry_proto::etcdserverpb::{KeyValue, RangeResponse};

    use super::*;

    #[test]
    fn printed_json_is_the_same_wherever_the_input_is_split() {
        let pair = KeyValue {
            key: "a".into(),
            value: vec![0; 31].into(),
            lease: -1,
            ..Default::default()
        };
        let response = RangeResponse {
            header: Some(Default::default()),
            kvs: vec![pair; 2],
            more: true,
            count: 300,
        };
        let message = response.encode_to_vec();
        let pair = format!(r#"{{"key":"YQ==","value":"{}==","lease":"-1"}}"#, "A".repeat(42));
        let expected =
            format!(r#"{{"header":{{}},"kvs":[{pair},{pair}],"more":true,"count":"300"}}"#);

        for chunk_bytes in 1..=message.len() {
            let mut text = Vec::new();
            let mut printer =
                JsonPrinter::new(".etcdserverpb.RangeResponse", message.len(), &mut text);
            for chunk in message.chunks(chunk_bytes) {
                assert!(!printer.is_done());
                printer.print(chunk, &mut text).unwrap();
            }
            assert!(printer.is_done());
            assert_eq!(String::from_utf8(text).unwrap(), expected);
        }
    }
}
