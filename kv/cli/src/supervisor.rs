//! Starts and watches the server processes of a benchmark or a demo.
//!
//! A parent that is killed cannot stop its servers. So each is started through the hidden command `skerry guarded`,
//! which asks the kernel for a parent-death signal and then execs the program. The setting survives `exec`.
//!
//! **Invariant.** Servers are started from the main thread, because the kernel sends the signal when the parent
//! *thread* exits. Checked by `a_killed_benchmark_leaves_no_server_running` and
//! `the_failover_scenario_sees_every_region_recover`.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::TcpListener;
use std::ops::Range;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use clap::Args;
use rustix::process::getppid;

use crate::error::{Error, Result};

/// The number of ports at which [`free_ports`] may start its search. The process id selects one.
const PORT_SEARCH_STARTS: u32 = 500;
/// The distance between two such starting ports.
const PORT_SEARCH_SPACING: u16 = 20;

/// A child process that is killed with SIGKILL when it is dropped.
pub(crate) struct Process {
    name: String,
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Process {
    /// Starts a process, without waiting for it to be ready. Its output replaces any earlier one in `directory`.
    pub(crate) fn start(
        name: &str,
        program: &OsStr,
        arguments: &[OsString],
        directory: &Path,
    ) -> Result<Process> {
        let to_error = |error| Error(format!("cannot start {name}: {error}"));
        let stdout = directory.join(format!("{name}.stdout"));
        let stderr = directory.join(format!("{name}.stderr"));

        let mut command = Command::new(std::env::current_exe().map_err(to_error)?);
        command.args(["guarded", &std::process::id().to_string(), "--"]);
        command.arg(program).args(arguments).stdin(Stdio::null());
        command.stdout(File::create(&stdout).map_err(to_error)?);
        command.stderr(File::create(&stderr).map_err(to_error)?);

        // A separate process group keeps Ctrl-C from the servers: they must run until their parent has finished.
        let child = command.process_group(0).spawn().map_err(to_error)?;
        Ok(Process { name: name.to_string(), child, stdout, stderr })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the process has exited. The error includes the last line of its stderr.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        let Ok(Some(status)) = self.child.try_wait() else { return Ok(()) };

        let stderr = std::fs::read_to_string(&self.stderr).unwrap_or_default();
        let last_line = stderr.lines().last().unwrap_or("no output");
        Err(Error(format!("{} ended with {status}: {last_line}", self.name)))
    }

    pub(crate) fn has_printed(&self, text: &str) -> bool {
        std::fs::read_to_string(&self.stdout).is_ok_and(|output| output.contains(text))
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
