//! Corrupts the files of a stopped store as disks and operators do, and restores them.
//!
//! What it does not do: it does not check how the store reacts.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// One bit is flipped in the middle of the written data.
    BitInTheMiddle,
    /// One bit is flipped in the last bytes that were written.
    BitAtTheEnd,
    /// The last bytes are missing.
    Truncated,
    /// The file is missing.
    Removed,
}

/// How many bytes count as the end of a file.
const TAIL_BYTES: usize = 24;

/// A file that was corrupted.
pub struct CorruptedFile {
    path: PathBuf,
    original: Vec<u8>,
}

pub fn corrupt(path: &Path, corruption: Corruption) -> CorruptedFile {
    let original = fs::read(path).expect("a file of the store");
    // Ignore trailing zeros: the store preallocates space.
    let written = original.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    assert!(written > 2 * TAIL_BYTES, "{} holds too little to be corrupted", path.display());

    let mut after = original.clone();
    match corruption {
        Corruption::BitInTheMiddle => after[written / 2] ^= 0x10,
        Corruption::BitAtTheEnd => after[written - TAIL_BYTES] ^= 0x10,
        Corruption::Truncated => after.truncate(written - TAIL_BYTES),
        Corruption::Removed => after.clear(),
    }

    match corruption {
        Corruption::Removed => fs::remove_file(path).expect("a file can be removed"),
        _ => replace(path, &after).expect("a file can be written"),
    }
    CorruptedFile { path: path.to_path_buf(), original }
}

/// Overwrites in place, so that a process with the file open never sees it shorter than its final length.
fn replace(path: &Path, after: &[u8]) -> std::io::Result<()> {
    let file = fs::File::options().write(true).open(path)?;
    file.write_all_at(after, 0)?;
    file.set_len(after.len() as u64)
}

impl CorruptedFile {
    /// The file name, which error messages must mention.
    pub fn name(&self) -> String {
        self.path.file_name().expect("a file").to_string_lossy().into_owned()
    }

    /// Restores the original content.
    pub fn undo(self) {
        fs::write(&self.path, self.original).expect("a file can be written");
    }
}

/// Returns a directory's files with this extension, sorted by name; for numbered files that is by age.
pub fn files_with_extension(directory: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("a directory of the store");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let mut found: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|found| found == ending)).collect();
    found.sort();
    found
}

/// Returns the directory's largest file with this extension, which holds most of the data.
pub fn largest_file(directory: &Path, ending: &str) -> PathBuf {
    let size = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
    let largest = files_with_extension(directory, ending).into_iter().max_by_key(size);
    largest.unwrap_or_else(|| panic!("no *.{ending} in {}", directory.display()))
}

/// Copies a directory with everything below it.
pub fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a new directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() {
            copy_directory(&path, &target);
        } else {
            fs::copy(&path, &target).expect("the file can be copied");
        }
    }
}

/// Swaps two files or directories.
pub fn swap_paths(one: &Path, other: &Path) {
    let aside = one.with_extension("aside");
    fs::rename(one, &aside).expect("a rename");
    fs::rename(other, one).expect("a rename");
    fs::rename(&aside, other).expect("a rename");
}
