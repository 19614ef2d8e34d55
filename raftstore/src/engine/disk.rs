//! Disk space, and a data directory's *reserve*: a placeholder file that sets space aside for emergencies.
//!
//! 1. The reserve is created while space is plentiful, atomically through a rename.
//! 2. It is released (removed) when there is no space at startup ([`super::directory`]), or when a running process's
//!    disk is nearly full: deletions need space before they free any.
//!
//! **Invariant.** The reserve is never sparse. If the file system cannot preallocate, the file is written in full.
//! Checked by `a_reserve_takes_real_blocks_and_gives_them_back` and
//! `without_preallocation_the_reserve_is_filled_with_random_data`.
//!
//! This module has no policy. The running process decides when to create and release the reserve.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use skerry_base::time::splitmix64;

use super::files;

/// The name of the reserve file in a data directory.
const RESERVE: &str = "reserve";
/// The number of 64-bit words per write (1 MiB) on file systems that cannot preallocate.
const WORDS_PER_WRITE: u64 = 1 << 17;

/// A file system's size and free space, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    pub capacity: u64,
    pub free: u64,
}

impl DiskStats {
    /// Measures the file system that holds `path`.
    pub fn for_path(path: &Path) -> io::Result<DiskStats> {
        let stats = statvfs(path)?;

        // Like `df`, leave out reserved blocks. Counted as used, they make an empty disk look full.
        let reserved_blocks = stats.f_bfree.saturating_sub(stats.f_bavail);
        let usable_blocks = stats.f_blocks.saturating_sub(reserved_blocks);
        Ok(DiskStats {
            capacity: usable_blocks.saturating_mul(stats.f_frsize),
            free: stats.f_bavail.saturating_mul(stats.f_frsize),
        })
    }
}

/// A placeholder file that sets disk space aside.
#[derive(Clone, Debug)]
pub struct ReserveFile {
    path: PathBuf,
}

impl ReserveFile {
    /// The reserve of a data directory, whether or not the file exists.
    pub fn new(directory: &Path) -> ReserveFile {
        ReserveFile { path: directory.join(RESERVE) }
    }

    /// Returns the size of the reserve in bytes, or 0 if it does not exist.
    pub fn size(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |metadata| metadata.len())
    }

    /// Reserves `bytes`, replacing any existing reserve.
    pub fn create(&self, bytes: u64) -> io::Result<()> {
        // Check first: an oversized allocation fills the disk before it fails, which affects all other writers.
        let directory = self.path.parent().unwrap_or(&self.path);
        if DiskStats::for_path(directory)?.free < bytes {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "not enough space for the reserve",
            ));
        }

        let temporary = files::temporary_path(&self.path);
        let result = File::create(&temporary).and_then(|mut file| {
            preallocate(&mut file, bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, &self.path)
        });
        if result.is_err() {
            // The partial file may hold the last free blocks.
            let _ = fs::remove_file(&temporary);
        }
        result
    }

    /// Removes the reserve, if it exists.
    pub fn release(&self) -> io::Result<()> {
        files::remove_if_exists(&files::temporary_path(&self.path))?;
        files::remove_if_exists(&self.path)
    }
}

/// Extends an empty file to a length of `bytes`, and allocates all its blocks.
fn preallocate(file: &mut File, bytes: u64) -> io::Result<()> {
    match fallocate(&*file, FallocateFlags::empty(), 0, bytes) {
        // OPNOTSUPP and NOTSUP are the same code on Linux, but differ on macOS.
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS].contains(&error) => {
            write_random_data(file, bytes)
        }
        result => Ok(result?),
    }
}

/// Fills a file with incompressible data.
fn write_random_data(file: &mut File, bytes: u64) -> io::Result<()> {
    let mut written = 0;
    while written < bytes {
        let words = (written..written + WORDS_PER_WRITE).map(splitmix64);
        let chunk: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        let remaining = usize::try_from(bytes - written).unwrap_or(usize::MAX);
        file.write_all(&chunk[..remaining.min(chunk.len())])?;
        written += chunk.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    /// The bytes allocated to a file.
    fn blocks(path: &Path) -> u64 {
        512 * fs::metadata(path).expect("it is there").blocks()
    }

    #[test]
    fn a_reserve_takes_real_blocks_and_gives_them_back() {
        let directory = tempfile::tempdir().expect("a directory");
        let reserve = ReserveFile::new(directory.path());
        assert_eq!(reserve.size(), 0);
        reserve.release().expect("there is nothing to give back");
        for bytes in [3 << 20, 1 << 20] {
            reserve.create(bytes).expect("there is space");
            assert_eq!(reserve.size(), bytes);
            assert!(blocks(&directory.path().join(RESERVE)) >= bytes);
        }
        reserve.release().expect("it is there");
        assert_eq!(fs::read_dir(directory.path()).expect("it reads").count(), 0);
    }

    #[test]
    fn without_preallocation_the_reserve_is_filled_with_random_data() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("noise");
        let bytes = (1 << 20) + 5;
        write_random_data(&mut File::create(&path).expect("a file"), bytes)
            .expect("there is space");
        let found = fs::read(&path).expect("it reads");
        assert_eq!(found.len() as u64, bytes);
        assert_ne!(found[..4096], found[4096..8192]);
    }

    #[test]
    fn a_reserve_for_which_there_is_no_space_takes_none() {
        let directory = tempfile::tempdir().expect("a directory");
        let too_much = DiskStats::for_path(directory.path()).expect("a disk").capacity * 2;
        let refused = ReserveFile::new(directory.path())
            .create(too_much)
            .expect_err("more than the disk has");
        // An OS error code would mean that the file system itself refused, after allocating its last block.
        assert_eq!((refused.kind(), refused.raw_os_error()), (io::ErrorKind::StorageFull, None));
        assert_eq!(fs::read_dir(directory.path()).expect("it reads").count(), 0);
    }
}
