//! Hexadecimal keys for JSON. Used by the HTTP API, and by placement rules as `#[serde(with)]`.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer, de};

/// Encodes bytes as upper-case hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Decodes hexadecimal digits of either case. Returns `None` for any other character, or an odd number of digits.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let decode_pair = |pair: &[u8]| match *pair {
        [high, low] => Some(16 * hex_digit(high)? + hex_digit(low)?),
        _ => None,
    };
    text.as_bytes().chunks(2).map(decode_pair).collect()
}

/// Decodes `\xNN` and a doubled backslash in a printed key. Any other backslash is literal.
pub fn unescape(text: impl AsRef<[u8]>) -> Vec<u8> {
    let mut rest = text.as_ref();
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some((&first, after_first)) = rest.split_first() {
        let (byte, tail) = match rest {
            [b'\\', b'\\', tail @ ..] => (b'\\', tail),
            [b'\\', b'x', high, low, tail @ ..] => match (hex_digit(*high), hex_digit(*low)) {
                (Some(high), Some(low)) => (16 * high + low, tail),
                _ => (first, after_first),
            },
            _ => (first, after_first),
        };
        bytes.push(byte);
        rest = tail;
    }
    bytes
}

/// Returns the value of one hexadecimal digit.
pub fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

/// Serializes a key in lower case, like the tools that set rules: they read rules back and compare them as text.
pub fn serialize<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&to_hex(key).to_lowercase())
}

/// Deserializes a key from hexadecimal digits of either case.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = String::deserialize(deserializer)?;
    from_hex(&text)
        .map(Bytes::from)
        .ok_or_else(|| de::Error::custom(format!("{text:?} is not a key in hexadecimal")))
}
