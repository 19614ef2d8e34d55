//! The file `DAMAGED`, which records corruption from the moment it is detected until the store has healed.
//!
//! It has one line: a fixed sentence for version 0.1.0, a tab, and the [`Corruption`] as JSON. Version 0.1.0 wrote only
//! its error message, and searches the file for certain phrases. The sentence makes it choose the same action as this
//! version, however the message is worded.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::{fs, io};

use skerry_raftstore::engine::files::replace_file;
use skerry_raftstore::{Corruption, CorruptionKind};

/// Whether a store that could not heal may run again. That is safe only if it will detect the corruption again before
/// it uses the data. Otherwise it might vote, or respond wrongly.
pub fn may_run_unhealed(kind: &CorruptionKind) -> bool {
    match kind {
        CorruptionKind::Table { .. }
        | CorruptionKind::File { .. }
        | CorruptionKind::Record
        | CorruptionKind::RaftLog { .. }
        | CorruptionKind::OldCopy
        | CorruptionKind::Other => true,
        CorruptionKind::LostEntries { .. }
        | CorruptionKind::Diverged { .. }
        | CorruptionKind::Outvoted { .. }
        | CorruptionKind::Unknown => false,
    }
}

/// Returns a function that records in `directory` only the corruption with which its store must not run again.
pub fn unsafe_corruption_recorder(directory: &Path) -> impl Fn(&Corruption) + Send + Sync + use<> {
    let marker = Marker::new(directory);
    let first = Once::new();
    move |corruption: &Corruption| {
        if !may_run_unhealed(&corruption.kind) {
            first.call_once(|| {
                // The caller exits with the corruption as its reason, even if this fails.
                let _ = marker.write(corruption);
            });
        }
    }
}

/// The marker file of one data directory. The file need not exist.
#[derive(Clone)]
pub struct Marker {
    pub path: PathBuf,
}

impl Marker {
    pub fn new(directory: &Path) -> Marker {
        Marker { path: directory.join("DAMAGED") }
    }

    /// Returns the recorded corruption, or `None` if the file is missing, empty or unreadable.
    pub fn read(&self) -> Option<Corruption> {
        let bytes = fs::read(&self.path).ok().filter(|bytes| !bytes.is_empty())?;
        Some(decode(&String::from_utf8_lossy(&bytes), &self.path.with_file_name("data")))
    }

    /// Replaces the file atomically.
    pub fn write(&self, corruption: &Corruption) -> io::Result<()> {
        replace_file(&self.path, encode(corruption).as_bytes())
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

fn encode(corruption: &Corruption) -> String {
    format!("{}\t{}", legacy::sentence(&corruption.kind), serde_json::json!(corruption))
}

/// Decodes a marker of any version. `data_path` is the directory of the data engine.
fn decode(text: &str, data_path: &Path) -> Corruption {
    let with_kind = |kind| Corruption { kind, message: text.to_string() };
    // JSON escapes tabs, so the last one is the separator.
    match text.rsplit_once('\t') {
        Some((_, json)) if json.starts_with('{') => {
            serde_json::from_str(json).unwrap_or_else(|_| with_kind(CorruptionKind::Unknown))
        }
        _ => with_kind(legacy::parse(text, data_path)),
    }
}

/// The format of version 0.1.0. **Its strings are a disk format: never reword them.**
mod legacy {
    use std::path::Path;

    use skerry_raftstore::CorruptionKind;

    const DIVERGED: &str = "its leader lacks committed entries";
    const LOST_ENTRIES: &str = "has lost acknowledged entries";
    const OLD_COPY: &str = "is an old copy";
    const OUTVOTED_PREFIX: &str = "the replica of region ";

    /// Classifies a message by the rules of version 0.1.0.
    pub(super) fn parse(text: &str, data_path: &Path) -> CorruptionKind {
        let with_region = |kind: fn(u64) -> CorruptionKind| {
            first_region_id(text).map_or(CorruptionKind::Unknown, kind)
        };
        if text.contains(DIVERGED) {
            with_region(|region_id| CorruptionKind::Diverged { region_id })
        } else if text.starts_with(OUTVOTED_PREFIX) {
            with_region(|region_id| CorruptionKind::Outvoted { region_id })
        } else if text.contains(LOST_ENTRIES) {
            with_region(|region_id| CorruptionKind::LostEntries { region_id })
        } else if text.contains(OLD_COPY) {
            CorruptionKind::OldCopy
        } else if let Some(path) = first_table(text, data_path) {
            CorruptionKind::Table { path }
        } else {
            CorruptionKind::Other
        }
    }

    fn first_region_id(text: &str) -> Option<u64> {
        let (_, rest) = text.split_once("region ")?;
        rest.split(' ').next()?.parse().ok()
    }

    /// Returns the path of the first table file in `data_path` that `text` mentions.
    fn first_table(text: &str, data_path: &Path) -> Option<String> {
        let prefix = format!("{}/", data_path.display());
        text.split(&prefix).skip(1).find_map(|rest| {
            let (number, _) = rest.split_once(".sst")?;
            number.parse::<u64>().is_ok().then(|| format!("{prefix}{number}.sst"))
        })
    }

    /// Returns a message that makes version 0.1.0 take the right action for `kind`.
    pub(super) fn sentence(kind: &CorruptionKind) -> String {
        match kind {
            CorruptionKind::Diverged { region_id } => {
                format!("region {region_id} is corrupted: {DIVERGED}")
            }
            // This is the only phrase for which version 0.1.0 deletes nothing.
            CorruptionKind::Unknown => format!("a region is corrupted: perhaps {DIVERGED}"),
            CorruptionKind::Outvoted { region_id } => {
                format!("{OUTVOTED_PREFIX}{region_id} is corrupted")
            }
            CorruptionKind::LostEntries { region_id } => {
                format!("region {region_id} {LOST_ENTRIES}")
            }
            CorruptionKind::OldCopy => format!("the data directory {OLD_COPY}"),
            CorruptionKind::Table { path } => format!("{path} is corrupted"),
            CorruptionKind::File { .. }
            | CorruptionKind::Record
            | CorruptionKind::RaftLog { .. }
            | CorruptionKind::Other => "the store is corrupted".to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::CorruptionKind::*;

    use super::*;

    fn data_path() -> &'static Path {
        Path::new("/s/data")
    }

    fn table() -> CorruptionKind {
        Table { path: "/s/data/000012.sst".into() }
    }

    #[test]
    fn every_kind_keeps_its_stored_form_and_is_understood_by_the_first_release() {
        let cases = [
            (r#""table","path":"/s/data/000012.sst""#, table()),
            (r#""file","path":"/s/data""#, File { path: "/s/data".into() }),
            (r#""record""#, Record),
            (r#""raft-log","region_id":7"#, RaftLog { region_id: 7 }),
            (r#""lost-entries","region_id":7"#, LostEntries { region_id: 7 }),
            (r#""diverged","region_id":7"#, Diverged { region_id: 7 }),
            (r#""outvoted","region_id":7"#, Outvoted { region_id: 7 }),
            (r#""old-copy""#, OldCopy),
            (r#""other""#, Other),
        ];
        for (fields, kind) in cases {
            let corruption = Corruption { kind: kind.clone(), message: "a\tb".into() };
            let json = format!(r#"{{"kind":{fields},"message":"a\tb"}}"#);
            assert_eq!(decode(&format!("ignored\t{json}"), data_path()), corruption);

            let encoded = encode(&corruption);
            assert_eq!(decode(&encoded, data_path()), corruption);

            let legacy_kind = match kind {
                File { .. } | Record | RaftLog { .. } => Other,
                kind => kind,
            };
            assert_eq!(legacy::parse(&encoded, data_path()), legacy_kind);
        }
    }

    /// These are messages of version 0.1.0, and must not be reworded.
    #[test]
    fn markers_of_the_first_release_are_understood() {
        let cases = [
            (
                "region 7 is corrupted: its leader lacks committed entries: entry 9",
                Diverged { region_id: 7 },
            ),
            (
                "the replica of region 7 is corrupted: its column family raw",
                Outvoted { region_id: 7 },
            ),
            (
                "the raft log of region 7 is corrupted: it has lost acknowledged entries",
                LostEntries { region_id: 7 },
            ),
            ("the data directory is corrupted: it is an old copy: store 4", OldCopy),
            ("/s/data is corrupted: Corruption: in /s/data/000012.sst offset 0", table()),
            ("/s/raft/rocksdb is corrupted: Corruption: in /s/raft/rocksdb/000012.sst", Other),
            ("the raft log of region 7 is corrupted: entry 1 is missing", Other),
        ];
        for (text, kind) in cases {
            assert_eq!(decode(text, data_path()).kind, kind, "{text}");
        }
    }

    #[test]
    fn a_newer_or_malformed_record_has_an_unknown_kind() {
        for json in [r#"{"kind":"new","message":""}"#, r#"{"kind":"table","message":""}"#, "{"] {
            let text = format!("the store is corrupted\t{json}");
            assert_eq!(decode(&text, data_path()).kind, Unknown, "{json}");
        }
    }
}
