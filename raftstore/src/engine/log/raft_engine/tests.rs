//! Tests specific to raft-engine: corruption that the crate would ignore is detected, a torn tail is tolerated, and the
//! workarounds hold. The contract is tested in `engine::log::tests`.

use std::fs;
use std::path::{Path, PathBuf};

use super::*;
use crate::CorruptionKind;
use crate::engine::log::tests::{copy_as_killed, entry, small_files};

/// A log with a region of `count` entries, each synced, in files of 4 KiB.
fn filled(directory: &Path, count: u64) -> RaftEngineLog {
    let log = RaftEngineLog::open(directory, &small_files()).expect("opens");
    for index in 1..=count {
        append(&log, 1, index, b'a');
    }
    log
}

fn append(log: &RaftEngineLog, region: u64, index: u64, letter: u8) {
    let data = vec![letter; 300];
    let batch = vec![LogOperation::Append(region, vec![entry(index, 1, data)])];
    log.write(batch, Durability::Synced).expect("writes");
}

fn reopened(directory: &Path) -> Result<RaftEngineLog> {
    RaftEngineLog::open(directory, &small_files())
}

/// The files of entries, oldest first.
fn entry_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = log_files::list(directory).expect("list");
    files.retain(|path| path.extension().is_some_and(|ending| ending == "raftlog"));
    files
}

/// Everything in a directory, to see that nothing was touched.
fn content(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(directory).expect("list").map(|entry| entry.expect("entry").path());
    let mut content: Vec<_> =
        entries.map(|path| (path.clone(), fs::read(path).expect("read"))).collect();
    content.sort();
    content
}

/// Opening must fail, name `file`, and change nothing.
fn assert_refused(directory: &Path, file: &Path) {
    let before = content(directory);
    let refused = reopened(directory).err().expect("refused");
    let path = directory.join(file).display().to_string();
    assert_eq!(refused.corruption_kind(), Some(&CorruptionKind::File { path }), "{refused}");
    assert!(content(directory) == before, "opening a corrupted log changed it");
}

#[test]
fn a_missing_file_is_found_wherever_it_was() {
    let root = tempfile::tempdir().expect("a directory");
    let original = root.path().join("log");
    drop(filled(&original, 60));
    let files = entry_files(&original);
    assert!(files.len() >= 4, "{files:?}");

    for number in [1, files.len() - 1] {
        let copy = root.path().join(format!("without-{number}"));
        copy_as_killed(&original, &copy);
        let victim = copy.join(files[number].file_name().expect("a name"));
        fs::remove_file(&victim).expect("remove");
        assert_refused(&copy, &victim);
    }

    let copy = root.path().join("without-any");
    copy_as_killed(&original, &copy);
    for file in entry_files(&copy) {
        fs::remove_file(file).expect("remove");
    }
    assert_refused(&copy, Path::new("*.raftlog"));
}

#[test]
fn corruption_at_rest_is_found_after_a_clean_stop() {
    let root = tempfile::tempdir().expect("a directory");
    let original = root.path().join("log");
    drop(filled(&original, 5));
    let name = entry_files(&original)[0].file_name().expect("a name").to_owned();
    let whole = fs::read(original.join(&name)).expect("read");

    type Corruption = fn(&mut Vec<u8>);
    let corruption: [(&str, Corruption); 3] = [
        ("cut", |bytes| bytes.truncate(bytes.len() - 1)),
        ("grown", |bytes| bytes.push(0)),
        ("flipped", |bytes| *bytes.last_mut().expect("bytes") ^= 1),
    ];
    for (kind, change) in corruption {
        let copy = root.path().join(kind);
        copy_as_killed(&original, &copy);
        let mut bytes = whole.clone();
        change(&mut bytes);
        fs::write(copy.join(&name), bytes).expect("write");
        assert_refused(&copy, Path::new(&name));
    }
    assert_eq!(reopened(&original).expect("intact").bounds(1).expect("read").expect("5").last, 5);
}

#[test]
fn a_torn_tail_after_a_crash_is_dropped_and_nothing_before_it_is_lost() {
    let root = tempfile::tempdir().expect("a directory");
    let log = filled(&root.path().join("log"), 5);
    let file = entry_files(&root.path().join("log")).pop().expect("a file");

    // Four complete entries, part of the fifth, then garbage. An entry's header precedes its data.
    let bytes = fs::read(&file).expect("read");
    let data = bytes.windows(300).rposition(|window| window == [b'a'; 300]).expect("the fifth");

    for tear in [data - 20, data, data + 100, data + 299] {
        let copy = root.path().join(format!("torn-{tear}"));
        copy_as_killed(&root.path().join("log"), &copy);

        let mut bytes = bytes.clone();
        let mut garbage = 1;
        for byte in &mut bytes[tear..] {
            garbage = skerry_base::time::splitmix64(garbage);
            *byte = garbage as u8;
        }
        fs::write(copy.join(file.file_name().expect("a name")), bytes).expect("write");

        let bounds = reopened(&copy).expect("a crash is no corruption").bounds(1).expect("read");
        assert_eq!(bounds, Some(LogBounds { first: 1, last: 4 }));
    }

    drop(log);
}

#[test]
fn corruption_before_the_newest_file_names_the_file_also_after_a_crash() {
    let root = tempfile::tempdir().expect("a directory");
    let log = filled(&root.path().join("log"), 60);
    let copy = root.path().join("copy");
    copy_as_killed(&root.path().join("log"), &copy);
    drop(log);

    let victim = entry_files(&copy).remove(1);
    let mut bytes = fs::read(&victim).expect("read");
    // The end of a record holds its checksum.
    *bytes.last_mut().expect("bytes") ^= 1;
    fs::write(&victim, bytes).expect("write");

    let refused = reopened(&copy).err().expect("refused").to_string();
    let name = victim.file_name().expect("a name").to_string_lossy();
    assert!(refused.contains(&*name), "{refused}");
}

#[test]
fn corruption_inside_an_entry_is_an_error_when_it_is_read() {
    let root = tempfile::tempdir().expect("a directory");
    let log = filled(&root.path().join("log"), 20);
    let file = entry_files(&root.path().join("log")).remove(0);
    let mut bytes = fs::read(&file).expect("read");
    let inside = bytes.windows(20).position(|window| window == [b'a'; 20]).expect("an entry");
    bytes[inside + 10] ^= 1;
    fs::write(&file, bytes).expect("write");
    let refused = log.entries(1, 1, 5, usize::MAX).expect_err("corrupted");
    assert_eq!(refused.corruption_kind(), Some(&CorruptionKind::RaftLog { region_id: 1 }));
}

#[test]
fn a_log_whose_creation_was_interrupted_is_created_again() {
    let root = tempfile::tempdir().expect("a directory");
    let staging = root.path().join("log.new");
    fs::create_dir(&staging).expect("create");
    fs::write(staging.join("0000000000000001.raftlog"), b"half a head").expect("write");
    let log = filled(&root.path().join("log"), 2);
    assert_eq!(log.bounds(1).expect("read"), Some(LogBounds { first: 1, last: 2 }));
    assert!(!staging.exists());
}

/// The crate syncs nothing if there is nothing to write.
#[test]
fn an_empty_synced_write_still_writes_to_the_log() {
    let root = tempfile::tempdir().expect("a directory");
    let log = filled(&root.path().join("log"), 1);
    assert!(log.write(Vec::new(), Durability::Synced).expect("writes") > 0);
    assert_eq!(log.regions().expect("reads"), [1], "and begins no region");
}

#[test]
fn a_thread_that_reads_two_logs_is_given_the_entries_of_each() {
    let root = tempfile::tempdir().expect("a directory");
    let logs: Vec<RaftEngineLog> = [b'x', b'y']
        .into_iter()
        .map(|letter| {
            let log = reopened(&root.path().join(format!("log-{letter}"))).expect("opens");
            append(&log, 1, 1, letter);
            log
        })
        .collect();
    let letters = logs.iter().map(|log| log.entry(1, 1).expect("reads").expect("there").data[0]);
    assert_eq!(letters.collect::<Vec<_>>(), [b'x', b'y']);
}

#[test]
fn compacted_entries_do_not_return_when_the_compaction_record_is_purged() {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path().join("log");
    let log = filled(&directory, 20);

    // A purge rewrites region 1's few entries. Then the compaction is recorded, and that record's file is purged while
    // the rewritten entries stay.
    let fill = |from: u64, to: u64| {
        for index in from..to {
            append(&log, 2, index, b'b');
            let batch = vec![LogOperation::CompactTo(2, index)];
            log.write(batch, Durability::Buffered).expect("writes");
        }
        log.purge().expect("purges");
    };
    let oldest = |directory: &Path| entry_files(directory).remove(0);
    let first_file = oldest(&directory);

    fill(1, 100);
    assert_ne!(oldest(&directory), first_file, "nothing was purged");

    let batch = vec![LogOperation::CompactTo(1, 15)];
    log.write(batch, Durability::Synced).expect("writes");
    let compaction_file = entry_files(&directory).pop().expect("a file");
    fill(100, 200);
    fill(200, 300);
    assert!(!compaction_file.exists(), "the record was not purged");

    drop(log);
    let bounds = reopened(&directory).expect("opens").bounds(1).expect("read");
    assert_eq!(bounds, Some(LogBounds { first: 15, last: 20 }));
}

#[test]
fn entries_that_a_region_keeps_pin_no_files_and_are_rewritten_only_once() {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path().join("log");
    let log = filled(&directory, 40);
    let kept_size = 40 * 300;

    for first in (1..1_000).step_by(100) {
        for index in first..first + 100 {
            let operations = vec![
                LogOperation::Append(2, vec![entry(index, 1, vec![b'b'; 300])]),
                LogOperation::CompactTo(2, index),
            ];
            log.write(operations, Durability::Buffered).expect("writes");
        }
        log.purge().expect("purges");
        assert!(log.engine.get_used_size() < 4 * kept_size, "after entry {first}");
    }

    let mut rewritten = log_files::list(&directory).expect("list");
    rewritten.retain(|path| path.extension().is_some_and(|ending| ending == "rewrite"));
    let holds_entries = |path: &&PathBuf| {
        fs::read(path).expect("reads").windows(300).any(|bytes| bytes == [b'a'; 300])
    };
    assert_eq!(rewritten.iter().find(holds_entries), rewritten.first(), "they were moved again");

    drop(log);
    let entries = reopened(&directory).expect("opens").entries(1, 1, 41, usize::MAX);
    assert_eq!(entries.expect("reads").len(), 40);
}

#[test]
fn a_full_disk_is_distinguished_from_corruption_and_other_failures() {
    let path = Path::new("raft");
    let full = std::io::Error::new(std::io::ErrorKind::StorageFull, "nospace");
    let convert = |error: raft_engine::Error| engine_error("writing the raft log", path, error);
    assert!(matches!(convert(full.into()), Error::DiskFull { .. }));
    let again = raft_engine::Error::TryAgain("error when append: nospace".to_string());
    assert!(matches!(convert(again), Error::DiskFull { .. }));
    let corrupt = raft_engine::Error::Corruption("checksum".to_string());
    assert!(matches!(convert(corrupt), Error::Corrupted { .. }));
    assert!(matches!(convert(raft_engine::Error::Full), Error::Engine { .. }));
}
