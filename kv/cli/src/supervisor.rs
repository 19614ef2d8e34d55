//! The server processes of a benchmark or a demo, with their data and output in one scratch directory.
//!
//! A parent that is killed cannot stop its servers. So each is started through the hidden command `skerry guarded`,
//! which asks the kernel for a parent-death signal and then execs the program. The setting survives `exec`.
//!
//! **Invariant.** Servers are started from the main thread, because the kernel sends the signal when the parent
//! *thread* exits. Checked by `a_killed_benchmark_leaves_no_server_running` and
//! `the_failover_scenario_sees_every_region_recover`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use clap::Args;
use rustix::process::getppid;
use tempfile::TempDir;

use crate::error::{Error, Result};
use crate::security;

/// The number of ports at which [`free_ports`] may start its search. The process id selects one.
const PORT_SEARCH_STARTS: u32 = 500;
/// The distance between two such starting ports.
const PORT_SEARCH_SPACING: u16 = 20;

/// Owns the server processes and their scratch directory. Dropping it kills the processes and removes the directory.
pub(crate) struct Supervisor {
    /// The processes by name. Declared before `directory`, so that they are killed before it is removed.
    running: BTreeMap<String, Process>,
    directory: TempDir,
}

/// A child process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Supervisor {
    /// Creates the scratch directory in `parent`. If `has_tls`, also creates certificates in it.
    pub(crate) fn new(parent: &Path, has_tls: bool) -> Result<Supervisor> {
        let directory = tempfile::Builder::new()
            .prefix("skerry-servers-")
            .tempdir_in(parent)
            .map_err(|error| {
                Error(format!("cannot create a scratch directory in {}: {error}", parent.display()))
            })?;
        if has_tls {
            security::create_scratch_certs(directory.path())?;
        }
        Ok(Supervisor { running: BTreeMap::new(), directory })
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Starts a process, without waiting for it to be ready.
    pub(crate) fn start(
        &mut self,
        name: &str,
        program: &OsStr,
        arguments: &[OsString],
    ) -> Result<()> {
        let to_error = |error| Error(format!("cannot start {name}: {error}"));
        let output_file = |stream| File::create(self.output_path(name, stream)).map_err(to_error);

        let mut command = Command::new(std::env::current_exe().map_err(to_error)?);
        command
            .arg("guarded")
            .arg(std::process::id().to_string())
            .arg("--")
            .arg(program)
            .args(arguments);
        command.stdin(Stdio::null()).stdout(output_file("stdout")?).stderr(output_file("stderr")?);

        // A separate process group keeps Ctrl-C from the servers: they must run until their parent has finished.
        let child = command.process_group(0).spawn().map_err(to_error)?;
        self.running.insert(name.to_string(), Process(child));
        Ok(())
    }

    /// Kills a process with SIGKILL.
    pub(crate) fn kill(&mut self, name: &str) {
        self.running.remove(name);
    }

    /// Returns the id of the named process, or `None` if it was killed.
    pub(crate) fn process_id(&self, name: &str) -> Option<u32> {
        self.running.get(name).map(|process| process.0.id())
    }

    /// Fails if the process has exited unexpectedly. The error includes the last line of its stderr.
    pub(crate) fn check_running(&mut self, name: &str) -> Result<()> {
        let Some(Process(child)) = self.running.get_mut(name) else { return Ok(()) };
        let Ok(Some(status)) = child.try_wait() else { return Ok(()) };

        let stderr = self.output(name, "stderr");
        let last_line = stderr.lines().last().unwrap_or("no output");
        Err(Error(format!("{name} ended with {status}: {last_line}")))
    }

    /// Returns what a process has written to `stdout` or `stderr` since it was last started.
    pub(crate) fn output(&self, name: &str, stream: &str) -> String {
        std::fs::read_to_string(self.output_path(name, stream)).unwrap_or_default()
    }

    fn output_path(&self, name: &str, stream: &str) -> PathBuf {
        self.directory().join(format!("{name}.{stream}"))
    }
}

/// Returns the first of `count` consecutive ports in `range` that are neither bound nor assigned.
pub fn free_ports(range: Range<u16>, count: u16, is_taken: impl Fn(u16) -> bool) -> Result<u16> {
    let is_free = |port| !is_taken(port) && TcpListener::bind(("127.0.0.1", port)).is_ok();

    // Concurrent runs start searching at different ports.
    let start =
        range.start + (std::process::id() % PORT_SEARCH_STARTS) as u16 * PORT_SEARCH_SPACING;
    let mut candidates = (start..range.end).chain(range.start..start).step_by(usize::from(count));
    candidates
        .find(|first| (0..count).all(|offset| is_free(first + offset)))
        .ok_or_else(|| Error(format!("cannot find {count} consecutive free ports")))
}

// The arguments of `skerry guarded`.
#[derive(Debug, Args)]
pub struct Arguments {
    /// The parent's process id
    parent: i32,
    /// The program to run, and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Runs `skerry guarded`: replaces this process with the given program. Returns only on failure.
pub fn run(arguments: Arguments) -> Result<()> {
    exit_with_parent()?;
    // The parent may have exited before the signal was set up.
    if getppid().map(|parent| parent.as_raw_pid()) != Some(arguments.parent) {
        return Err(Error(format!("process {} has ended", arguments.parent)));
    }

    let (program, program_arguments) =
        arguments.command.split_first().expect("clap requires a program");
    let error = Command::new(program).args(program_arguments).exec();
    Err(Error(format!("cannot run {}: {error}", program.display())))
}

/// Has the kernel send SIGKILL when the parent exits. The data is discarded, so a clean shutdown is not needed.
#[cfg(any(target_os = "linux", target_os = "freebsd"))]
fn exit_with_parent() -> Result<()> {
    use rustix::process::{Signal, set_parent_process_death_signal};
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| Error(format!("cannot set the parent-death signal: {error}")))
}

/// Other systems have no parent-death signal; there, only a clean exit stops the servers.
#[cfg(not(any(target_os = "linux", target_os = "freebsd")))]
fn exit_with_parent() -> Result<()> {
    Ok(())
}
