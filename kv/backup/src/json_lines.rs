//! Exports and imports pairs in the JSON Lines format, which any program can read and write:
//!
//! ```text
//! {"kind":"txn","key":"alice","value":"70"}
//! {"kind":"raw","key":"session","value_base64":"/wA=","expires_at":1798761600}
//! ```
//!
//! A key or value that is not UTF-8 is given in base64. `expires_at` is in seconds since 1970.
//!
//! The verbs `scan` and `load` of `ctl` use the same lines. They work on one kind of key, so they need no `kind`.

use std::io::{BufRead as _, BufReader, Write};
use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use serde_json::json;
use skerry_proto::backuppb::Space;

use crate::error::{Error, Result};
use crate::import::PairSource;
use crate::manifest::is_raw;
use crate::meter::ProgressMeter;
use crate::range::KeySelection;
use crate::target::Pair;

/// One line of a file. The key and the value are each given either as text or in base64.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    kind: Option<KeyKind>,
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    expires_at: Option<u64>,
}

/// The kind of key that a line has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyKind {
    Raw,
    Txn,
}

/// Writes the source's pairs to `output`. Returns how many there were.
pub fn export<'a>(
    source: &'a dyn PairSource,
    keys: &'a KeySelection,
    output: &'a mut dyn Write,
    meter: &'a ProgressMeter<'_>,
) -> LocalBoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let write_error = |source| Error::Io { action: "write the keys".to_string(), source };
        meter.begin_stage("writing keys", 0);

        let mut pairs = source.pairs(keys);
        let mut count = 0;
        while let Some(pair) = pairs.try_next().await? {
            meter.consume((pair.key.len() + pair.value.len()) as u64).await;
            writeln!(output, "{}", encode_line(&pair)).map_err(write_error)?;
            count += 1;
        }

        output.flush().map_err(write_error)?;
        Ok(count)
    })
}

/// The path of a JSON Lines file to import.
pub struct JsonLinesFile(pub PathBuf);

impl PairSource for JsonLinesFile {
    fn pairs<'a>(&'a self, keys: &'a KeySelection) -> LocalBoxStream<'a, Result<Pair>> {
        let path = self.0.display();
        let lines = match std::fs::File::open(&self.0) {
            Ok(file) => BufReader::new(file).lines().zip(1..),
            Err(error) => {
                let error = Error::Io { action: format!("read {path}"), source: error };
                return stream::iter([Err(error)]).boxed_local();
            }
        };

        let pairs = lines.map(move |(line, number): (_, u64)| {
            let pair = line.map_err(LineError::Read).and_then(|line| decode_line(&line));
            pair.map_err(|reason| Error::Refused(format!("line {number} of {path}: {reason}")))
        });
        let selected_pairs = pairs.filter(|result| match result {
            Ok(pair) => keys.contains(&pair.key),
            Err(_) => true,
        });
        stream::iter(selected_pairs).boxed_local()
    }
}

pub(crate) fn encode_line(Pair { space, key, value, expires_at }: &Pair) -> String {
    let kind = if is_raw(*space) { "raw" } else { "txn" };
    let mut members = encode_fields(&[("kind", kind.as_bytes()), ("key", key), ("value", value)]);
    if *expires_at != 0 {
        members += &format!(r#","expires_at":{expires_at}"#);
    }
    format!("{{{members}}}")
}

/// Encodes named fields as the members of a JSON object, in the given order and without the braces.
pub fn encode_fields(fields: &[(&str, &[u8])]) -> String {
    let encode = |(name, bytes): &(&str, &[u8])| match str::from_utf8(bytes) {
        Ok(text) => format!(r#""{name}":{}"#, json!(text)),
        Err(_) => format!(r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    };
    fields.iter().map(encode).collect::<Vec<_>>().join(",")
}

/// Why a line cannot be decoded. `name` is the affected field: `key` or `value`.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    #[error(transparent)]
    Read(std::io::Error),

    #[error(transparent)]
    Json(serde_json::Error),

    #[error("{name}_base64: {source}")]
    Base64 { name: &'static str, source: base64::DecodeError },

    #[error("it must have either {name} or {name}_base64")]
    MissingOrDuplicate { name: &'static str },

    #[error("only a raw key can expire")]
    TransactionalExpiry,

    #[error("it has no kind; `load` reads such lines")]
    MissingKind,

    #[error("it has another kind of key, or an expiry; `import` reads such lines")]
    NotLoadable,
}

/// Decodes a line for `import`, which must name its kind of key.
pub(crate) fn decode_line(line: &str) -> Result<Pair, LineError> {
    let line: Line = serde_json::from_str(line).map_err(LineError::Json)?;
    let space = match (line.kind, line.expires_at) {
        (None, _) => return Err(LineError::MissingKind),
        (Some(KeyKind::Raw), _) => Space::Raw,
        (Some(KeyKind::Txn), None) => Space::Transactional,
        (Some(KeyKind::Txn), Some(_)) => return Err(LineError::TransactionalExpiry),
    };

    Ok(Pair {
        space,
        key: decode_field("key", line.key, line.key_base64)?,
        value: decode_field("value", line.value, line.value_base64)?.into(),
        expires_at: line.expires_at.unwrap_or(0),
    })
}

/// Decodes a line for `load`, which writes keys of one `kind` (`None` for etcd keys) that never expire.
pub fn decode_pair(line: &[u8], kind: Option<KeyKind>) -> Result<skerry_client::Pair, LineError> {
    let line: Line = serde_json::from_slice(line).map_err(LineError::Json)?;
    if (line.kind.is_some() && line.kind != kind) || line.expires_at.is_some() {
        return Err(LineError::NotLoadable);
    }

    let key = decode_field("key", line.key, line.key_base64)?;
    Ok((key, decode_field("value", line.value, line.value_base64)?))
}

/// Decodes the field `name`, of which exactly one form must be present.
fn decode_field(
    name: &'static str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Vec<u8>, LineError> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(base64)) => {
            BASE64_STANDARD.decode(base64).map_err(|source| LineError::Base64 { name, source })
        }
        _ => Err(LineError::MissingOrDuplicate { name }),
    }
}
