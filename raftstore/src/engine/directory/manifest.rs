//! `skerry-manifest.toml`: a human-readable description of a data directory. Only [`super::DataDirectory`] writes and
//! checks it.
//!
//! The last line is a checksum of the lines above. Without it, a truncated file would look like that of a store that
//! never joined a cluster, and the store would join a second time.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{DirectoryIdentity, DirectoryKind, LogEngineKind, MANIFEST, ReplicationMode, mismatch};
use crate::engine::format;
use crate::{Error, Result};

const HEADER: &str =
    "# What this directory holds. Read at every start of skerry; not to be edited.\n";

/// The decoded contents of a manifest file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The newest format that the directory may hold ([`crate::engine::format`]).
    pub format: u32,
    /// What kind of process owns the directory.
    pub kind: DirectoryKind,
    pub mode: ReplicationMode,
    pub log: LogEngineKind,
    pub identity: DirectoryIdentity,
}

/// The TOML form of a [`Manifest`]. Ids are decimal strings, because TOML's integers end at 2^63.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct ManifestFile {
    format_version: u32,
    kind: DirectoryKind,
    mode: ReplicationMode,
    data_engine: DataEngineKind,
    log_engine: LogEngineKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    api_version: Option<u32>,
}

/// Every data engine ever supported.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum DataEngineKind {
    Rocksdb,
}

impl Manifest {
    /// Returns the contents of the file, including the checksum line.
    pub(super) fn encode(&self) -> Vec<u8> {
        let fields = ManifestFile {
            format_version: self.format,
            kind: self.kind,
            mode: self.mode,
            data_engine: DataEngineKind::Rocksdb,
            log_engine: self.log,
            cluster_id: self.identity.cluster_id.map(|id| id.to_string()),
            store_id: self.identity.store_id.map(|id| id.to_string()),
            api_version: self.identity.api_version,
        };
        let fields = toml::to_string(&fields).expect("strings and small numbers fit into TOML");

        let body = format!("{HEADER}{fields}");
        let checksum = checksum_line(body.as_bytes());
        format!("{body}{checksum}").into_bytes()
    }

    /// Decodes the file's contents. `path` is used in errors.
    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<Manifest> {
        let corrupted = |reason: &str| {
            Error::corrupted_file(
                path,
                format!("{reason}; restore the file from a copy of this directory"),
            )
        };

        let text = std::str::from_utf8(bytes).map_err(|_| corrupted("it is not valid UTF-8"))?;
        let body = text.rfind("checksum = ").map_or(text, |start| &text[..start]);
        let is_intact = text.strip_prefix(body) == Some(&checksum_line(body.as_bytes()));

        // Check the version first, because a later one may have other fields or no checksum. But if the checksum is
        // wrong, the version cannot be trusted either.
        let has_checksum = body != text;
        if is_intact || !has_checksum {
            check_version(text, path)?;
        }
        if !is_intact {
            return Err(corrupted("it was truncated or modified after it was written"));
        }

        let fields: ManifestFile =
            toml::from_str(body).map_err(|error| unknown_contents_error(path, error.message()))?;
        let parse_id = |text: Option<String>| {
            let id = text.map(|digits| digits.parse()).transpose();
            id.map_err(|_| corrupted("it contains an id that is not a number"))
        };
        let identity = DirectoryIdentity {
            cluster_id: parse_id(fields.cluster_id)?,
            store_id: parse_id(fields.store_id)?,
            api_version: fields.api_version,
        };

        Ok(Manifest {
            format: fields.format_version,
            kind: fields.kind,
            mode: fields.mode,
            log: fields.log_engine,
            identity,
        })
    }
}

/// Refuses formats that this program does not know.
fn check_version(text: &str, path: &Path) -> Result<()> {
    let table: Option<toml::Table> = text.parse().ok();
    let version = table.as_ref().and_then(|table| table.get("format-version")?.as_integer());

    match version.map(|version| u32::try_from(version).unwrap_or(u32::MAX)) {
        Some(old) if format::is_too_old(old) => {
            Err(mismatch(directory_of(path), format::too_old_reason(old)))
        }
        Some(..=format::NEWEST) => Ok(()),
        Some(other) => Err(mismatch(
            directory_of(path),
            format!(
                "its format version is {other} and this skerry knows only those up to {}; start the \
                 skerry that wrote it, or a newer one",
                format::NEWEST
            ),
        )),
        None => Err(Error::corrupted_file(
            path,
            "it has no format version; restore the file from a copy of this directory",
        )),
    }
}

/// The error for an intact file with unknown contents, which a newer version must have written.
fn unknown_contents_error(path: &Path, message: &str) -> Error {
    let reason =
        format!("its {MANIFEST} has contents that this version does not understand: {message}");
    mismatch(directory_of(path), reason)
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn checksum_line(body: &[u8]) -> String {
    format!("checksum = \"{:08x}\"\n", crc32fast::hash(body))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn path() -> &'static Path {
        Path::new("data/skerry-manifest.toml")
    }

    fn full() -> Manifest {
        let identity = DirectoryIdentity {
            cluster_id: Some(u64::MAX),
            store_id: Some(4),
            api_version: Some(2),
        };
        let kind = DirectoryKind::Store;
        let mode = ReplicationMode::Replicated;
        let log = LogEngineKind::RaftEngine;
        Manifest { format: format::UNMARKED, kind, mode, log, identity }
    }

    #[test]
    fn the_manifest_is_readable_and_survives_a_round_trip() {
        let text = String::from_utf8(full().encode()).expect("text");
        let expected = "# What this directory holds. Read at every start of skerry; not to be edited.\n\
            format-version = 1\n\
            kind = \"store\"\n\
            mode = \"replicated\"\n\
            data-engine = \"rocksdb\"\n\
            log-engine = \"raft-engine\"\n\
            cluster-id = \"18446744073709551615\"\n\
            store-id = \"4\"\n\
            api-version = 2\n";
        assert_eq!(text.rsplit_once("checksum = ").expect("guarded").0, expected);
        assert_eq!(Manifest::decode(text.as_bytes(), path()).expect("decode"), full());
    }

    #[test]
    fn a_manifest_truncated_anywhere_is_corrupted() {
        let bytes = full().encode();
        for length in 0..bytes.len() {
            let refused = Manifest::decode(&bytes[..length], path()).expect_err("cut short");
            assert!(matches!(refused, Error::Corrupted { .. }), "{length}: {refused}");
        }
    }

    #[test]
    fn a_manifest_of_another_format_is_refused_by_its_version_alone() {
        let refused = Manifest::decode(b"format-version = 7\nshape = \"new\"\n", path());
        assert_eq!(
            refused.expect_err("version 7").to_string(),
            "data cannot be opened: its format version is 7 and this skerry knows only those up to 6; start \
             the skerry that wrote it, or a newer one"
        );
    }

    #[test]
    fn an_old_format_is_refused_with_advice_and_an_unmarked_directory_is_not() {
        let decode = |format| Manifest::decode(&Manifest { format, ..full() }.encode(), path());
        for format in [1, 6] {
            assert_eq!(decode(format).expect("0.2.0 writes it").format, format);
        }
        for format in [0, 2, 3, 4, 5] {
            let refused = decode(format).expect_err("too old").to_string();
            assert!(refused.contains("skerry ctl upgrade finish"), "{refused}");
        }
    }

    #[test]
    fn an_unknown_engine_is_refused_by_name() {
        let bytes = full().encode();
        let text = String::from_utf8(bytes).expect("text").replace("raft-engine", "paper-tape");
        let guarded = text.rsplit_once("checksum = ").expect("guarded").0;
        let text = format!("{guarded}{}", checksum_line(guarded.as_bytes()));
        let refused = Manifest::decode(text.as_bytes(), path()).expect_err("paper").to_string();
        assert!(refused.starts_with("data cannot be opened: ") && refused.contains("paper-tape"));
    }

    proptest! {
        #[test]
        fn garbage_never_panics_and_never_reads_as_a_manifest(bytes in any::<Vec<u8>>()) {
            prop_assert!(Manifest::decode(&bytes, path()).is_err());
        }

        #[test]
        fn one_changed_byte_in_a_manifest_is_detected(position in 0..200_usize, change in 1..=255_u8) {
            let mut bytes = full().encode();
            let position = position % bytes.len();
            bytes[position] ^= change;
            prop_assert!(Manifest::decode(&bytes, path()).is_err());
        }
    }
}
