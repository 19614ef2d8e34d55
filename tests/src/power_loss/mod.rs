//! Cutting the power of a process: what would its files be if the machine had died at this moment?
//!
//! `kill -9` shows nothing about durability, because the operating system keeps every page that the dead
//! process wrote. A [`PowerCut`] removes unsynced data from the files:
//!
//! 1. [`PowerCut::record`] notes what a directory holds, which counts as synced;
//! 2. the process under test is started with [`PowerCut::environment`], which loads a small library
//!    (`shim.c`) into it that keeps a second copy of every file, as of its last sync, and a journal of
//!    changed names and synced directories (`names`);
//! 3. the test kills the process with SIGKILL whenever it likes, or has it die at some operation on its
//!    files ([`PowerCut::environment_crashing_at`]), which reaches moments that cannot be seen from outside;
//! 4. [`PowerCut::cut`] replaces the directory with a state that a power cut might have left, chosen by a seed. Synced
//!    bytes survive; of the rest none, some or all, with a torn end or in any order of pages (`image`). Synced name
//!    changes survive, and a random prefix of the rest;
//! 5. the process is started again and must have everything that it acknowledged.
//!
//! ```text
//! let cut = PowerCut::record(&data_directory).expect("Linux with a C compiler");
//! let mut child = Command::new(binary).envs(cut.environment()).spawn()?;
//! // ... let it acknowledge something ...
//! child.kill()?;
//! child.wait()?;
//! println!("{}", cut.cut(seed));
//! // ... start it again without the environment, or with that of a new PowerCut ...
//! ```
//!
//! **Invariant.** A mistake in the model shows as a loss: data that the library does not see counts as unsynced. A name
//! change that it does not see fails the test.
//!
//! What it does not do: it does not lose or reorder synced data (a lying disk), and it knows only Linux.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use skerry_base::random::Rng;

use crate::preload;
use image::after_power_loss;
use names::{DirectoryTree, Inode, Journal, Node};

mod image;
mod names;

/// The library's source; compiled when the first test needs it.
const SHIM: &str = include_str!("shim.c");

/// A directory whose every change is recorded until the power is cut.
pub struct PowerCut {
    directory: PathBuf,
    shim: PathBuf,
    /// Beside the directory, on the same file system, because it holds hard links.
    trace: PathBuf,
    root: Inode,
    before: DirectoryTree,
    /// Held open so that the directories' inode numbers are not reused.
    _open: Vec<File>,
}

impl PowerCut {
    /// Begins recording below `directory`, which must exist, for the process started next. Prints the reason and
    /// returns `None` without Linux or a C compiler.
    pub fn record(directory: &Path) -> Option<PowerCut> {
        let shim = match preload::compile("power-loss", SHIM) {
            Ok(shim) => shim,
            Err(reason) => {
                crate::report_skipped("power loss", &reason);
                return None;
            }
        };

        let directory = directory.canonicalize().expect("the directory exists");
        let trace = sibling_path(&directory, ".trace");
        for kind in ["live", "durable"] {
            fs::create_dir_all(trace.join(kind)).expect("the trace is made");
        }
        fs::write(trace.join("journal"), "").expect("the journal is made");

        let root = fs::metadata(&directory).expect("the directory exists").ino();
        let (before, open) = DirectoryTree::scan(&directory);
        for (path, node) in before.paths(root) {
            if let Node::File(inode) = node {
                let path = directory.join(path);
                let live = trace.join("live").join(inode.to_string());
                if !live.exists() {
                    fs::hard_link(&path, live).expect("a second name");
                    fs::copy(&path, trace.join("durable").join(inode.to_string())).expect("a copy");
                }
            }
        }

        Some(PowerCut { directory, shim, trace, root, before, _open: open })
    }

    /// Environment variables for the process under test.
    pub fn environment(&self) -> [(&'static str, OsString); 3] {
        [
            ("LD_PRELOAD", self.shim.clone().into()),
            ("SKERRY_POWER_LOSS_DIR", self.directory.clone().into()),
            ("SKERRY_POWER_LOSS_TRACE", self.trace.clone().into()),
        ]
    }

    /// Like [`PowerCut::environment`], but the process kills itself at the file operation with this number. Writes,
    /// syncs and name changes are counted.
    pub fn environment_crashing_at(
        &self,
        operation: u64,
    ) -> impl Iterator<Item = (&'static str, OsString)> {
        let operation = operation.to_string().into();
        self.environment().into_iter().chain([("SKERRY_POWER_LOSS_OPERATIONS", operation)])
    }

    /// Replaces the directory with a state that a power cut might have left, chosen by `seed`. The process must be
    /// dead.
    pub fn cut(self, seed: u64) -> LossSummary {
        let mut rng = Rng::new(seed);
        self.replace(&mut Survival::AtRandom(&mut rng))
    }

    /// Replaces the directory with its synced state only, the worst case of a power cut.
    pub fn cut_to_synced_state(self) -> LossSummary {
        self.replace(&mut Survival::Nothing)
    }

    fn replace(self, survival: &mut Survival<'_>) -> LossSummary {
        let journal = fs::read(self.trace.join("journal")).expect("the journal");
        let journal = Journal::read(&journal);
        let present = journal.replay(self.before.clone(), usize::MAX);
        self.assert_complete(&present);

        let pending = journal.unsynced_count();
        let survivors = match survival {
            Survival::Nothing => 0,
            Survival::AtRandom(rng) => match rng.below(3) {
                0 => 0,
                1 => pending,
                _ => rng.below(pending as u64 + 1) as usize,
            },
        };
        let after = journal.replay(self.before.clone(), survivors);
        let mut loss = LossSummary { names: pending - survivors, ..LossSummary::default() };

        let target = sibling_path(&self.directory, ".after");
        fs::create_dir(&target).expect("the new directory");
        let mut made: Vec<(Inode, PathBuf)> = Vec::new();
        for (path, node) in after.paths(self.root) {
            let path = target.join(path);
            match node {
                Node::Directory(_) => fs::create_dir(&path).expect("a directory"),
                Node::File(inode) => match made.iter().find(|(known, _)| *known == inode) {
                    Some((_, first)) => fs::hard_link(first, &path).expect("another name"),
                    None => {
                        fs::write(&path, self.content(inode, survival, &mut loss)).expect("a file");
                        made.push((inode, path));
                    }
                },
            }
        }

        fs::remove_dir_all(&self.directory).expect("the old directory goes");
        fs::rename(&target, &self.directory).expect("the new one takes its place");
        fs::remove_dir_all(&self.trace).expect("the trace goes");
        loss
    }

    /// Returns a file's content after the cut.
    fn content(
        &self,
        inode: Inode,
        survival: &mut Survival<'_>,
        loss: &mut LossSummary,
    ) -> Vec<u8> {
        let read =
            |kind: &str| fs::read(self.trace.join(kind).join(inode.to_string())).expect("traced");

        let live = read("live");
        let durable = read("durable");
        if live == durable {
            return durable;
        }

        let after = match survival {
            Survival::Nothing => durable,
            Survival::AtRandom(rng) => after_power_loss(&live, &durable, rng),
        };

        let kept = after.iter().zip(&live).filter(|(after, live)| after == live).count();
        if after != live {
            loss.files += 1;
            loss.bytes += live.len().max(after.len()) - kept;
        }

        after
    }

    /// The journal must explain every name, but for the one change during which the process was killed.
    fn assert_complete(&self, replayed: &DirectoryTree) {
        let replayed = replayed.paths(self.root);
        let (found, _open) = DirectoryTree::scan(&self.directory);
        let found = found.paths(self.root);
        let gone = replayed.iter().filter(|(path, node)| found.get(*path) != Some(node));
        let new = found.iter().filter(|(path, node)| replayed.get(*path) != Some(node));
        let differences: BTreeSet<&PathBuf> = gone.chain(new).map(|(path, _)| path).collect();
        // A rename changes two names.
        assert!(
            differences.len() <= 2,
            "names changed that the library did not see: {differences:?}"
        );
    }
}

/// How much unsynced data survives.
enum Survival<'a> {
    Nothing,
    AtRandom(&'a mut Rng),
}

/// The losses of a power cut.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossSummary {
    /// Files that changed.
    pub files: usize,
    /// Bytes that differ from those the process wrote.
    pub bytes: usize,
    /// Changes of names that were undone.
    pub names: usize,
}

impl fmt::Display for LossSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LossSummary { files, bytes, names } = self;
        write!(formatter, "power cut: {bytes} bytes of {files} files and {names} names were lost")
    }
}

/// Returns how many cut points a test tries: `SKERRY_POWER_LOSS_POINTS`, or `default`.
#[allow(clippy::disallowed_methods)] // Tests read the environment in this crate and nowhere else.
pub fn crash_points(default: u64) -> u64 {
    let wanted = std::env::var("SKERRY_POWER_LOSS_POINTS").ok();
    wanted.map_or(default, |text| text.parse().expect("SKERRY_POWER_LOSS_POINTS is a number"))
}

fn sibling_path(directory: &Path, ending: &str) -> PathBuf {
    let mut name = directory.file_name().expect("not the root").to_os_string();
    name.push(ending);
    directory.with_file_name(name)
}
