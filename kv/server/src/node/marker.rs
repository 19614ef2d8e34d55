//! The file `DAMAGED`, which records corruption from the moment it is detected until the store has healed.
//!
//! It has one line: a sentence for people, a tab, and the [`Corruption`] as JSON.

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
        | CorruptionKind::OldCopy => true,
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
        Some(decode(&String::from_utf8_lossy(&bytes)))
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
    format!("the store is corrupted\t{}", serde_json::json!(corruption))
}

/// Decodes a marker. If it cannot be understood, its kind is unknown, so that the store deletes nothing.
fn decode(text: &str) -> Corruption {
    // JSON escapes tabs, so the last one is the separator.
    let decoded = text.rsplit_once('\t').and_then(|(_, json)| serde_json::from_str(json).ok());
    decoded.unwrap_or_else(|| Corruption { kind: CorruptionKind::Unknown, message: text.into() })
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::CorruptionKind::*;

    use super::*;

    #[test]
    fn every_kind_keeps_its_stored_form() {
        let cases = [
            (r#""table","path":"/s/data/000012.sst""#, Table { path: "/s/data/000012.sst".into() }),
            (r#""file","path":"/s/data""#, File { path: "/s/data".into() }),
            (r#""record""#, Record),
            (r#""raft-log","region_id":7"#, RaftLog { region_id: 7 }),
            (r#""lost-entries","region_id":7"#, LostEntries { region_id: 7 }),
            (r#""diverged","region_id":7"#, Diverged { region_id: 7 }),
            (r#""outvoted","region_id":7"#, Outvoted { region_id: 7 }),
            (r#""old-copy""#, OldCopy),
        ];
        for (fields, kind) in cases {
            let corruption = Corruption { kind, message: "a\tb".into() };
            let json = format!(r#"{{"kind":{fields},"message":"a\tb"}}"#);
            assert_eq!(decode(&format!("ignored\t{json}")), corruption);
            assert_eq!(decode(&encode(&corruption)), corruption);
        }
    }

    #[test]
    fn a_newer_or_malformed_record_has_an_unknown_kind() {
        for json in [r#"{"kind":"new","message":""}"#, r#"{"kind":"table","message":""}"#, "{"] {
            let text = format!("the store is corrupted\t{json}");
            assert_eq!(decode(&text).kind, Unknown, "{json}");
        }
        assert_eq!(decode("the raft log is corrupted").kind, Unknown);
    }
}
