//! The files of the workspace, held in memory to be edited and written elsewhere.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{Error, Result};
use std::path::{Path, PathBuf};

/// The top-level entries that a copy needs. Others may be large, such as a playground's data.
#[rustfmt::skip]
const ENTRIES: [&str; 16] = [
    ".cargo", ".gitignore", "Cargo.lock", "Cargo.toml", "LICENSE", "README.md", "rustfmt.toml",
    "base", "benches", "docs", "kv", "net", "proto", "raftstore", "scheduler", "tests",
];

#[derive(Clone)]
struct SourceFile {
    content: Vec<u8>,
    permissions: Permissions,
}

/// Files by their path from the root of the workspace.
#[derive(Clone, Default)]
pub(crate) struct Sources(BTreeMap<PathBuf, SourceFile>);

impl Sources {
    /// Reads the workspace in `root`. A missing directory counts as empty.
    pub(crate) fn read(root: &Path) -> Result<Sources> {
        let mut sources = Sources::default();
        let mut pending = ENTRIES.map(PathBuf::from).to_vec();

        while let Some(relative) = pending.pop() {
            let path = root.join(&relative);
            if path.is_file() {
                let permissions = path.metadata()?.permissions();
                sources.0.insert(relative, SourceFile { content: fs::read(path)?, permissions });
            } else if path.is_dir() && !path.ends_with("target") && !path.ends_with("node_modules")
            {
                for entry in fs::read_dir(path)? {
                    pending.push(relative.join(entry?.file_name()));
                }
            }
        }

        Ok(sources)
    }

    /// Replaces the text of one file.
    pub(crate) fn edit(
        &mut self,
        path: &str,
        change: impl Fn(&str) -> Result<String>,
    ) -> Result<()> {
        let Some(file) = self.0.get_mut(Path::new(path)) else {
            return Err(Error::other(format!("{path} does not exist")));
        };
        file.content = change(&String::from_utf8_lossy(&file.content))?.into_bytes();
        Ok(())
    }

    /// Makes `root` hold exactly these files. Writes only those that differ, because cargo goes by modification times.
    pub(crate) fn write(&self, root: &Path) -> Result<()> {
        let Sources(existing) = Sources::read(root)?;
        let is_current = |path: &Path| match (self.0.get(path), existing.get(path)) {
            (Some(new), Some(old)) => new.content == old.content,
            _ => false,
        };

        for relative in existing.keys().filter(|path| !is_current(path)) {
            fs::remove_file(root.join(relative))?;
        }
        for (relative, file) in self.0.iter().filter(|(path, _)| !is_current(path)) {
            let path = root.join(relative);
            fs::create_dir_all(path.parent().expect("a file has a directory"))?;
            fs::write(&path, &file.content)?;
            fs::set_permissions(&path, file.permissions.clone())?;
        }
        Ok(())
    }
}
