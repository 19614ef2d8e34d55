//! File names before and after a power cut, computed from the journal that `shim.c` writes.
//!
//! A name change is durable once its directory has been synced. Of the other changes a prefix survives: journaling file
//! systems keep their order, and none guarantee more.
//!
//! Directories are identified by inode number, so renaming one moves its contents too.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) type Inode = u64;

/// The target of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    File(Inode),
    Directory(Inode),
}

/// All directory entries, by their parent directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DirectoryTree {
    nodes: BTreeMap<(Inode, String), Node>,
}

impl DirectoryTree {
    /// Returns the current names below `root`, and open handles of its directories.
    pub(super) fn scan(root: &Path) -> (DirectoryTree, Vec<File>) {
        let mut names = DirectoryTree::default();
        let mut open = Vec::new();
        let mut directories = vec![root.to_path_buf()];

        while let Some(directory) = directories.pop() {
            let parent = fs::metadata(&directory).expect("a directory").ino();
            open.push(File::open(&directory).expect("a directory opens"));
            for entry in fs::read_dir(&directory).expect("a directory is listed") {
                let entry = entry.expect("an entry");
                let status = entry.metadata().expect("its status");
                let node = if status.is_dir() {
                    Node::Directory(status.ino())
                } else {
                    Node::File(status.ino())
                };
                if status.is_dir() {
                    directories.push(entry.path());
                }
                let name = entry.file_name().into_string().expect("names are UTF-8");
                names.nodes.insert((parent, name), node);
            }
        }

        (names, open)
    }

    /// Everything that can be reached from `root`, parents before children.
    pub(super) fn paths(&self, root: Inode) -> BTreeMap<PathBuf, Node> {
        let mut paths = BTreeMap::new();
        let mut directories = vec![(root, PathBuf::new())];

        while let Some((directory, path)) = directories.pop() {
            let inside = self.nodes.range((directory, String::new())..);
            for ((_, name), node) in inside.take_while(|((parent, _), _)| *parent == directory) {
                let path = path.join(name);
                if let Node::Directory(inode) = node {
                    directories.push((*inode, path.clone()));
                }
                paths.insert(path, *node);
            }
        }

        paths
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Add { parent, name, node } => {
                self.nodes.insert((*parent, name.clone()), *node);
            }
            Change::Remove { parent, name } => {
                self.nodes.remove(&(*parent, name.clone()));
            }
            Change::Rename { from, to, node } => {
                let node = node.or_else(|| self.nodes.get(from).copied());
                if self.nodes.get(from).copied() == node {
                    self.nodes.remove(from);
                }
                self.nodes.extend(node.map(|node| (to.clone(), node)));
            }
        }
    }
}

/// One change of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    Add {
        parent: Inode,
        name: String,
        node: Node,
    },
    Remove {
        parent: Inode,
        name: String,
    },
    Rename {
        from: (Inode, String),
        to: (Inode, String),
        /// The renamed node. Filled in during replay.
        node: Option<Node>,
    },
}

impl Change {
    fn is_in(&self, directory: Inode) -> bool {
        match self {
            Change::Add { parent, .. } | Change::Remove { parent, .. } => *parent == directory,
            // A rename is atomic: syncing either directory makes both ends durable.
            Change::Rename { from, to, .. } => from.0 == directory || to.0 == directory,
        }
    }
}

/// Name changes, in order.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// Each change, and whether its directory was synced afterwards.
    changes: Vec<(Change, bool)>,
}

impl Journal {
    /// Reads the lines that the library wrote. The last one may be incomplete: it was written while the
    /// process died, and so before anything could be synced after it.
    pub(super) fn read(bytes: &[u8]) -> Journal {
        let mut journal = Journal::default();
        let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let text = std::str::from_utf8(&bytes[..whole]).expect("names are UTF-8");
        for line in text.lines() {
            journal.read_line(line).unwrap_or_else(|| panic!("invalid journal line: {line:?}"));
        }
        journal
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        let words: Vec<&str> = line.split('\t').collect();
        let inode = |word: &str| word.parse::<Inode>().ok();

        let change = match words[..] {
            ["create" | "link", directory, node, name] => {
                let node = Node::File(inode(node)?);
                Change::Add { parent: inode(directory)?, name: name.to_string(), node }
            }
            ["mkdir", directory, node, name] => {
                let node = Node::Directory(inode(node)?);
                Change::Add { parent: inode(directory)?, name: name.to_string(), node }
            }
            ["remove", directory, name] => {
                Change::Remove { parent: inode(directory)?, name: name.to_string() }
            }
            ["rename", from, to, old, new] => Change::Rename {
                from: (inode(from)?, old.to_string()),
                to: (inode(to)?, new.to_string()),
                node: None,
            },
            ["sync", directory] => {
                let directory = inode(directory)?;
                for (change, synced) in &mut self.changes {
                    *synced |= change.is_in(directory);
                }
                return Some(());
            }
            _ => return None,
        };

        self.changes.push((change, false));
        Some(())
    }

    /// How many changes were not synced.
    pub(super) fn unsynced_count(&self) -> usize {
        self.changes.iter().filter(|(_, synced)| !synced).count()
    }

    /// Returns the names after all synced changes and the first `survivors` unsynced ones.
    pub(super) fn replay(&self, before: DirectoryTree, survivors: usize) -> DirectoryTree {
        let mut everything = before.clone();
        let mut after = before;
        let mut left = survivors;

        for (change, synced) in &self.changes {
            let mut change = change.clone();
            // Find the source in the full history: the change that created it may be among the lost ones.
            if let Change::Rename { from, node, .. } = &mut change {
                *node = everything.nodes.get(from).copied();
            }

            everything.apply(&change);
            if *synced {
                after.apply(&change);
            } else if left > 0 {
                left -= 1;
                after.apply(&change);
            }
        }

        after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Directory 1 is the root; it holds directory 2 and the file `old`.
    fn before() -> DirectoryTree {
        let mut names = DirectoryTree::default();
        names.nodes.insert((1, "directory".into()), Node::Directory(2));
        names.nodes.insert((1, "old".into()), Node::File(10));
        names
    }

    fn after(journal: &str, survivors: usize) -> Vec<String> {
        let journal = Journal::read(journal.replace(' ', "\t").as_bytes());
        let paths = journal.replay(before(), survivors).paths(1);
        let text = |(path, node): (PathBuf, Node)| match node {
            Node::File(inode) => format!("{}={inode}", path.display()),
            Node::Directory(_) => path.display().to_string(),
        };
        paths.into_iter().map(text).collect()
    }

    #[test]
    fn a_new_name_survives_if_its_directory_is_synced_afterwards() {
        let created = "create 2 11 new\n";
        assert_eq!(after(created, 0), ["directory", "old=10"]);
        assert_eq!(after(created, 1), ["directory", "directory/new=11", "old=10"]);
        assert_eq!(after(&format!("{created}sync 1\n"), 0), ["directory", "old=10"]);
        assert_eq!(after(&format!("sync 2\n{created}"), 0), ["directory", "old=10"]);
        assert_eq!(
            after(&format!("{created}sync 2\n"), 0),
            ["directory", "directory/new=11", "old=10"]
        );
    }

    #[test]
    fn a_replaced_file_is_the_old_or_the_new_one() {
        let replaced = "create 1 11 old.tmp\nrename 1 1 old.tmp old\n";
        assert_eq!(after(replaced, 0), ["directory", "old=10"]);
        assert_eq!(after(replaced, 1), ["directory", "old=10", "old.tmp=11"]);
        assert_eq!(after(replaced, 2), ["directory", "old=11"]);
        assert_eq!(after(&format!("{replaced}sync 1\n"), 0), ["directory", "old=11"]);
    }

    #[test]
    fn files_follow_their_directory() {
        let moved = "mkdir 1 3 made\ncreate 3 11 a\nsync 3\nrename 1 1 made kept\n";
        assert_eq!(after(moved, 0), ["directory", "old=10"]);
        assert_eq!(after(moved, 1), ["directory", "made", "made/a=11", "old=10"]);
        assert_eq!(after(moved, 2), ["directory", "kept", "kept/a=11", "old=10"]);
    }

    #[test]
    fn a_removed_name_comes_back_unless_the_removal_was_synced() {
        assert_eq!(after("remove 1 old\n", 0), ["directory", "old=10"]);
        assert_eq!(after("remove 1 old\nsync 1\n", 0), ["directory"]);
    }

    #[test]
    fn a_rename_keeps_its_file_even_if_the_source_name_was_lost() {
        // The new name's directory was synced, the old one's never.
        let moved = "create 1 11 a\nrename 1 2 a b\nsync 2\n";
        assert_eq!(after(moved, 0), ["directory", "directory/b=11", "old=10"]);
    }

    #[test]
    fn an_incomplete_last_journal_line_is_ignored() {
        assert_eq!(after("remove 1 old\nsync 1\ncreate 2 11", 9), ["directory"]);
    }
}
