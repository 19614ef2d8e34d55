//! Hexadecimal keys for JSON. Used by the HTTP API, and by placement rules as `#[serde(with)]`.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serializer, de};

/// Bytes as upper-case hexadecimal digits.
pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Decodes digits of either case.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let pairs = text.as_bytes().chunks(2);
    pairs.map(|pair| Some(hex_digit(*pair.first()?)? << 4 | hex_digit(*pair.get(1)?)?)).collect()
}

/// Decodes `\xNN` and a doubled backslash in a printed key. Any other backslash is literal.
pub fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, behind)) = rest.split_first() {
        let (byte, left) = match rest {
            [b'\\', b'\\', left @ ..] => (b'\\', left),
            [b'\\', b'x', high, low, left @ ..] => match (hex_digit(*high), hex_digit(*low)) {
                (Some(high), Some(low)) => (16 * high + low, left),
                _ => (first, behind),
            },
            _ => (first, behind),
        };
        bytes.push(byte);
        rest = left;
    }
    bytes
}

/// The value of one digit.
pub fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

/// Writes lower case, like the tools that set rules: they read rules back and compare them as text.
pub fn serialize<S: Serializer>(key: &Bytes, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&to_hex(key).to_lowercase())
}

/// Reads either case.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
    let text = String::deserialize(from)?;
    let wrong = || de::Error::custom(format!("{text:?} is not a key in hexadecimal"));
    from_hex(&text).map(Bytes::from).ok_or_else(wrong)
}
