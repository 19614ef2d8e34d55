//! Converts the gateway's JSON requests to encoded protobuf, using the message descriptors. It builds no intermediate
//! tree, which could take a hundred times the memory of the text.
//!
//! It follows protobuf's JSON mapping with etcd's options: fields have the names of the `.proto` files, and unknown
//! fields are ignored.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto};
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::schema::SCHEMA;

/// An `f64` represents every integer below this value exactly.
const SAFE_INTEGER_MAX: f64 = (1_u64 << 53) as f64;

/// Encodes the first value in `json` as the message type `name`. Empty input gives an empty message.
pub(super) fn parse(name: &str, json: &[u8]) -> serde_json::Result<Vec<u8>> {
    if json.trim_ascii().is_empty() {
        return Ok(Vec::new());
    }
    serde_json::Deserializer::from_slice(json)
        .deserialize_any(MessageVisitor(&SCHEMA.messages[name]))
}

/// A part of a message that the JSON may set only once.
#[derive(PartialEq)]
enum FieldSlot {
    /// An ordinary field, by its number.
    Field(i32),
    /// All fields of a `oneof`, by its index.
    Oneof(i32),
}

/// Encodes a JSON object as the message with this descriptor.
struct MessageVisitor(&'static DescriptorProto);

impl<'de> Visitor<'de> for MessageVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    /// Rejects a string. serde's default error would quote the string, however long it is.
    fn visit_str<E: de::Error>(self, _: &str) -> Result<Vec<u8>, E> {
        Err(E::custom("expected an object"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let mut out = Vec::new();
        let mut filled_slots = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            let mut fields = self.0.field.iter();
            let Some(field) =
                fields.find(|field| field.name() == name || field.json_name() == name)
            else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };

            let previous_length = out.len();
            let is_list = field.label() == Label::Repeated;
            map.next_value_seed(FieldVisitor { field, is_list, out: &mut out })?;

            // A value that encodes nothing, such as `null`, does not count as setting the field.
            let slot = field.oneof_index.map_or(FieldSlot::Field(field.number()), FieldSlot::Oneof);
            if out.len() > previous_length {
                if filled_slots.contains(&slot) {
                    return Err(de::Error::custom(format!(
                        "{name} conflicts with an earlier field"
                    )));
                }
                filled_slots.push(slot);
            }
        }
        Ok(out)
    }
}

/// Encodes a JSON value as `field`, and appends it to `out`.
struct FieldVisitor<'a> {
    field: &'static FieldDescriptorProto,
    /// Whether an array is expected. This is false for the elements of a repeated field.
    is_list: bool,
    out: &'a mut Vec<u8>,
}

impl FieldVisitor<'_> {
    /// Returns the expected type of the value, or `None` if an array is expected.
    fn kind(&self) -> Option<Type> {
        if self.is_list { None } else { Some(self.field.r#type()) }
    }

    fn invalid<E: de::Error>(&self) -> E {
        E::custom(format!("invalid value for the field {}", self.field.name()))
    }

    /// Appends the field. `number` is the value of a varint field, or else the length of `content`.
    fn put<E>(self, wire_type: WireType, number: u64, content: &[u8]) -> Result<(), E> {
        encode_key(self.field.number() as u32, wire_type, self.out);
        encode_varint(number, self.out);
        self.out.extend_from_slice(content);
        Ok(())
    }

    fn put_bytes<E>(self, bytes: &[u8]) -> Result<(), E> {
        self.put(WireType::LengthDelimited, bytes.len() as u64, bytes)
    }
}

impl<'de> DeserializeSeed<'de> for FieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.field.name())
    }

    /// Handles `null`, which leaves a field unset but is not allowed in an array.
    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        let is_element = self.field.label() == Label::Repeated && !self.is_list;
        if is_element { Err(self.invalid()) } else { Ok(()) }
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        match self.kind() {
            Some(Type::Bool) => self.put(WireType::Varint, value.into(), &[]),
            _ => Err(self.invalid()),
        }
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<(), E> {
        let fits = match self.kind() {
            Some(Type::Int64) => i64::try_from(value).is_ok(),
            Some(Type::Uint64) => u64::try_from(value).is_ok(),
            Some(Type::Enum) => i32::try_from(value).is_ok(),
            _ => false,
        };
        if fits { self.put(WireType::Varint, value as u64, &[]) } else { Err(self.invalid()) }
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.visit_i128(value.into())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.visit_i128(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        let is_exact = value.fract() == 0.0 && value.abs() < SAFE_INTEGER_MAX;
        if is_exact { self.visit_i128(value as i128) } else { Err(self.invalid()) }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        match self.kind() {
            Some(Type::String) => self.put_bytes(text.as_bytes()),
            Some(Type::Bytes) => {
                let text = text.trim_end_matches('=');
                let bytes = STANDARD_NO_PAD.decode(text).or_else(|_| URL_SAFE_NO_PAD.decode(text));
                let bytes = bytes.map_err(|_| self.invalid::<E>())?;
                self.put_bytes(&bytes)
            }
            Some(Type::Enum) => {
                let mut values = SCHEMA.enums[self.field.type_name()].value.iter();
                match values.find(|value| value.name() == text) {
                    Some(value) => self.visit_i32(value.number()),
                    // An unknown enum name is ignored, like an unknown field.
                    None => Ok(()),
                }
            }
            // Numbers may be quoted. Any other text becomes NaN, which `visit_f64` rejects.
            _ => match text.parse() {
                Ok(integer) => self.visit_i128(integer),
                Err(_) => self.visit_f64(text.parse().unwrap_or(f64::NAN)),
            },
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let FieldVisitor { field, is_list: true, out } = self else { return Err(self.invalid()) };
        while list.next_element_seed(FieldVisitor { field, is_list: false, out })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        if self.kind() != Some(Type::Message) {
            return Err(self.invalid());
        }
        let message = MessageVisitor(&SCHEMA.messages[self.field.type_name()]).visit_map(map)?;
        self.put_bytes(&message)
    }
}
