//! Finds out whether the engine can still read from its disk, for the [store check](crate::shared::store_check).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::random::Rng;
use skerry_base::time::{Clock as _, MonotonicTime, SystemClock, entropy};

use crate::{Error, Result};

/// For how long the check fails after RocksDB has failed to read.
const FAILURE_MEMORY: Duration = Duration::from_secs(30);

struct FailedRead {
    /// Identifies the engine. A process may have several.
    directory: PathBuf,
    reason: String,
    at: MonotonicTime,
}

static LAST_FAILED_READ: Mutex<Option<FailedRead>> = Mutex::new(None);

/// Records an I/O error of the engine in `directory`. A random sample would rarely find the same bad block.
pub(super) fn record_failure(directory: &Path, reason: String) {
    let at = SystemClock.monotonic();
    *LAST_FAILED_READ.lock() = Some(FailedRead { directory: directory.to_path_buf(), reason, at });
}

/// Fails if a read of the engine in `directory` has failed lately, or fails now.
pub(super) fn check(directory: &Path) -> Result<()> {
    let operation = "reading a table file";
    if let Some(failed) = &*LAST_FAILED_READ.lock()
        && failed.directory == directory
        && SystemClock.monotonic() < failed.at + FAILURE_MEMORY
    {
        return Err(Error::Engine { operation, reason: failed.reason.clone() });
    }
    read_random_block(directory).map_err(|error| Error::engine(operation, directory, error))
}

/// Reads one block of one of the table files in `directory`, both chosen at random.
pub(super) fn read_random_block(directory: &Path) -> io::Result<()> {
    let mut tables = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            tables.push(path);
        }
    }
    let mut rng = Rng::new(entropy());
    let Some(path) = rng.choose(&tables) else { return Ok(()) };

    let file = match File::open(path) {
        // A compaction has just removed it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let mut block = [0; 4_096];
    let block_bytes = block.len() as u64;
    let offset = block_bytes * rng.below(1 + file.metadata()?.len() / block_bytes);

    // The page cache would hide a dead disk until a client needs something that is not cached.
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, offset, block_bytes.try_into().ok(), rustix::fs::Advice::DontNeed)?;
    file.read_at(&mut block, offset).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_fails_for_an_unreadable_table_and_after_a_failed_read_of_the_same_engine() {
        let [one, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        assert!(check(one.path()).is_ok(), "there is nothing to read");
        fs::write(one.path().join("000001.sst"), [0; 10_000]).unwrap();
        assert!(check(one.path()).is_ok());

        record_failure(one.path(), "a bad block".to_string());
        assert!(check(one.path()).unwrap_err().to_string().contains("a bad block"));
        assert!(check(other.path()).is_ok());

        fs::create_dir(other.path().join("000001.sst")).unwrap();
        assert!(check(other.path()).is_err());
    }
}
