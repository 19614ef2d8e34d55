//! Creates raft-engine's files and checks that they are complete and unchanged. [`super::RaftEngineLog`] does this
//! before the crate opens them.
//!
//! The crate tolerates corruption that a store must not: it skips the files before a gap in their numbers, and
//! truncates the newest file at the first unreadable record. Truncating is right after a crash, but wrong if the log
//! was corrupted at rest. So a clean stop records the newest files, and the next start expects to find them unchanged.

use std::path::{Path, PathBuf};
use std::{fs, io};

use skerry_base::time::entropy;

use crate::engine::files::{self, FileDigest};
use crate::{Error, Result};

/// The name of the file that a clean stop writes. It has one line per queue: the newest file's name, length and CRC.
const CLEAN_STOP: &str = "clean-stop";

/// File extensions of the crate's two queues: appended entries, and old entries it has rewritten.
const QUEUES: [&str; 2] = ["raftlog", "rewrite"];

/// The size of each log's range of file numbers. No log ever writes this many files.
const FILE_NUMBERS_PER_LOG: u64 = 1_000_000;
/// How many such ranges fit in a file name.
const FILE_NUMBER_RANGES: u64 = 1_000_000_000;

/// One line of the clean-stop record: a file as it was when the log was closed.
struct RecordedFile<'a> {
    name: &'a str,
    length: u64,
    checksum: u32,
}

impl<'a> RecordedFile<'a> {
    fn parse(line: &'a str) -> Option<RecordedFile<'a>> {
        let mut words = line.split(' ');
        Some(RecordedFile {
            name: words.next()?,
            length: words.next()?.parse().ok()?,
            checksum: u32::from_str_radix(words.next()?, 16).ok()?,
        })
    }
}

/// Creates a log directory. `open_and_close` must have the crate initialise a log in the given path.
///
/// File numbers start at a random value. The crate caches each thread's last block by file number and offset alone. If
/// two logs in one process both started at file 1, a thread reading both could get the wrong log's entries.
pub(super) fn create(
    directory: &Path,
    open_and_close: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    files::create_directory_atomically(directory, |staging| {
        open_and_close(staging)?;

        let first_number = (1 + entropy() % FILE_NUMBER_RANGES) * FILE_NUMBERS_PER_LOG;
        for queue in QUEUES {
            let from = file_name(1, queue);
            let to = file_name(first_number, queue);
            fs::rename(staging.join(from), staging.join(to))
                .map_err(|error| Error::directory(staging, error))?;
        }
        Ok(())
    })
}

/// Fails if files are missing, or if the newest ones differ from the clean-stop record. Read-only.
pub(super) fn check(directory: &Path) -> Result<()> {
    for queue in QUEUES {
        let numbers = file_numbers(directory, queue)?;
        let Some(first) = numbers.first() else {
            let missing = directory.join(format!("*.{queue}"));
            return Err(corrupted(&missing, "all files of this kind are missing"));
        };
        for (expected, actual) in (*first..).zip(&numbers) {
            if expected != *actual {
                let missing = directory.join(file_name(expected, queue));
                return Err(corrupted(&missing, "the file is missing from the middle of the log"));
            }
        }
    }

    check_clean_stop(directory)
}

/// Removes the clean-stop record, since the files are about to change.
pub(super) fn remove_clean_stop(directory: &Path) -> Result<()> {
    let record = directory.join(CLEAN_STOP);
    files::remove_file(&record).map_err(|error| Error::directory(&record, error))
}

/// Records the newest files, which must be closed and stay unchanged until the next start.
pub(super) fn record_clean_stop(directory: &Path) -> Result<()> {
    let mut lines = String::new();
    for queue in QUEUES {
        let Some(last) = file_numbers(directory, queue)?.last().copied() else { continue };
        let name = file_name(last, queue);
        let path = directory.join(&name);
        let FileDigest { size, checksum } =
            files::digest(&path).map_err(|error| Error::directory(&path, error))?;
        lines.push_str(&format!("{name} {size} {checksum:08x}\n"));
    }

    let record = directory.join(CLEAN_STOP);
    files::replace_file(&record, lines.as_bytes()).map_err(|error| Error::directory(&record, error))
}

/// Lists all files of the log, oldest first within each queue.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for queue in QUEUES {
        let numbers = file_numbers(directory, queue)?;
        paths.extend(numbers.into_iter().map(|number| directory.join(file_name(number, queue))));
    }
    Ok(paths)
}

/// Fails if a file has changed since the last clean stop. After a crash there is no record, and nothing to check.
fn check_clean_stop(directory: &Path) -> Result<()> {
    let record = directory.join(CLEAN_STOP);
    let text = match fs::read_to_string(&record) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(Error::directory(&record, error)),
    };

    let recorded_files: Option<Vec<_>> = text.lines().map(RecordedFile::parse).collect();
    let Some(recorded_files) = recorded_files else {
        return Err(corrupted(&record, "expected a file name, length and checksum on each line"));
    };

    for RecordedFile { name, length, checksum } in recorded_files {
        let path = directory.join(name);
        if !path.exists() {
            return Err(corrupted(&path, "the file has disappeared since the log was closed"));
        }

        let actual = files::digest(&path).map_err(|error| Error::directory(&path, error))?;
        if actual.size != length {
            let reason = format!(
                "it had {length} bytes when the log was closed and has {} now",
                actual.size
            );
            return Err(corrupted(&path, &reason));
        }
        if actual.checksum != checksum {
            return Err(corrupted(&path, "its contents have changed since the log was closed"));
        }
    }
    Ok(())
}

/// The numbers of a queue's files, ascending.
fn file_numbers(directory: &Path, queue: &str) -> Result<Vec<u64>> {
    let entries = fs::read_dir(directory).map_err(|error| Error::directory(directory, error))?;
    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry.map_err(|error| Error::directory(directory, error))?.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(queue)?.strip_suffix('.'));
        if let Some(number) = stem.and_then(|digits| digits.parse::<u64>().ok()) {
            numbers.push(number);
        }
    }

    numbers.sort_unstable();
    Ok(numbers)
}

fn file_name(number: u64, queue: &str) -> String {
    format!("{number:016}.{queue}")
}

fn corrupted(path: &Path, reason: &str) -> Error {
    let reason = format!(
        "{reason}; restore the log from a copy, or let the cluster replace this store with a new one"
    );
    Error::corrupted_file(path, reason)
}
