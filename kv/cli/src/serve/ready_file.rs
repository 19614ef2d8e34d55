//! `--ready-file`: the contents of the `Ready:` line, in a form for scripts.
//!
//! The file has `name=value` lines that a shell can source; values with spaces are quoted. It appears atomically when
//! the process is ready and is removed on exit. A file left by a killed process is removed at the next start, so a
//! waiting script never reads a stale one.
//!
//! | name | value |
//! | --- | --- |
//! | `scheduler` | the address at which clients find the cluster |
//! | `stores` | the addresses of the stores of this process, separated by commas |
//! | `status` | the addresses of their status pages, in the same order |
//! | `etcd` | their addresses for etcd's API |
//! | `data` | the data directory |
//! | `pid` | the process id; send it SIGTERM to stop it |

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use skerry_server::config::{Config, ServerConfig};

use crate::error::{Error, Result};
use crate::output::text::shell_quote;

/// The ready file of this process. Dropping it removes the file.
pub(super) struct ReadyFile {
    /// `None` if `--ready-file` was not given.
    path: Option<PathBuf>,
}

impl ReadyFile {
    /// Removes any file that an earlier process left at `path`.
    pub(super) fn new(path: Option<PathBuf>) -> Result<ReadyFile> {
        let file = ReadyFile { path };
        if let Some(path) = &file.path {
            file.remove().map_err(|error| write_error(path, &error))?;
        }
        Ok(file)
    }

    /// Writes the file, if a path was given. `stores` are the configurations of the stores in this process.
    pub(super) fn write(&self, scheduler: &str, stores: &[Config], data: &Path) -> Result<()> {
        let Some(path) = &self.path else { return Ok(()) };

        let mut temporary_path = path.clone().into_os_string();
        temporary_path.push(".tmp");
        fs::write(&temporary_path, contents(scheduler, stores, data))
            .and_then(|()| fs::rename(&temporary_path, path))
            .map_err(|error| write_error(path, &error))
    }

    fn remove(&self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

impl Drop for ReadyFile {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = self.remove();
    }
}

fn write_error(path: &Path, error: &io::Error) -> Error {
    Error(format!("--ready-file {} cannot be written: {error}", path.display()))
}

/// Returns the lines of the file. Empty values are omitted.
fn contents(scheduler: &str, stores: &[Config], data: &Path) -> String {
    let addresses = |address_of: fn(&ServerConfig) -> Option<String>| {
        stores.iter().filter_map(|store| address_of(&store.server)).collect::<Vec<_>>().join(",")
    };
    // The script may have a different working directory.
    let data = std::path::absolute(data).unwrap_or_else(|_| data.to_path_buf());
    let values = [
        ("scheduler", scheduler.to_string()),
        ("stores", addresses(|server| Some(server.advertised().to_string()))),
        ("status", addresses(|server| Some(server.advertised_status()))),
        ("etcd", addresses(ServerConfig::advertised_etcd)),
        ("data", data.display().to_string()),
        ("pid", std::process::id().to_string()),
    ];

    let known = values.iter().filter(|(_, value)| !value.is_empty());
    known.map(|(name, value)| format!("{name}={}\n", shell_quote(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ready_file_exists_only_while_the_process_is_ready_and_is_never_stale() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("ready");
        fs::write(&path, "scheduler=of-a-killed-one\n").expect("write");
        let file = ReadyFile::new(Some(path.clone())).expect("it can be removed");
        assert!(!path.exists(), "a script would take it for the new one");

        let stores = [20160, 20161].map(|port| {
            let mut config = Config::default();
            config.server.addr = format!("127.0.0.1:{port}");
            config.server.status_addr = format!("127.0.0.1:{}", port + 20);
            config.server.etcd_addr = "off".to_string();
            config
        });
        file.write("127.0.0.1:2379", &stores, Path::new("/a b")).expect("write");
        let text = fs::read_to_string(&path).expect("it is there");
        let expected = format!(
            "scheduler=127.0.0.1:2379\nstores=127.0.0.1:20160,127.0.0.1:20161\nstatus=127.0.0.1:20180,127.0.0.1:20181\n\
             data='/a b'\npid={}\n",
            std::process::id()
        );
        assert_eq!(text, expected);

        drop(file);
        assert_eq!(fs::read_dir(directory.path()).expect("list").count(), 0);
    }
}
