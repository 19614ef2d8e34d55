//! `skerry guarded`: runs a program that dies with its parent, however the parent ends.
//!
//! A benchmark that is killed cannot stop its servers. So it starts each through this hidden, internal command, which
//! asks the kernel for a parent-death signal and then execs the program. The setting survives `exec`.
//!
//! **Invariant.** Servers are started from the main thread, because the kernel sends the signal when the parent
//! *thread* exits. Checked by `servers_end_even_if_it_is_killed` and
//! `a_killed_store_is_found_to_be_replaced_in_every_region`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use clap::Args;
use rustix::process::getppid;

use crate::error::{Error, Result};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The parent's process id
    parent: i32,
    /// What to run
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

pub(super) fn run(arguments: Arguments) -> Result<()> {
    ends_with_parent()?;
    // The parent may have exited before the signal was set up.
    if getppid().map(|parent| parent.as_raw_pid()) != Some(arguments.parent) {
        return Err(Error(format!("process {} has ended", arguments.parent)));
    }
    let (program, words) = arguments.command.split_first().expect("clap wants at least one");
    let failure = Command::new(program).args(words).exec();
    Err(Error(format!("{} cannot be run: {failure}", program.display())))
}

/// Uses SIGKILL: benchmark data is discarded, so a clean shutdown is not needed.
#[cfg(any(target_os = "linux", target_os = "freebsd"))]
fn ends_with_parent() -> Result<()> {
    use rustix::process::{Signal, set_parent_process_death_signal};
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| Error(format!("the kernel will not guard a process: {error}")))
}

/// Other systems have no parent-death signal; there, only a clean exit stops the servers.
#[cfg(not(any(target_os = "linux", target_os = "freebsd")))]
fn ends_with_parent() -> Result<()> {
    Ok(())
}

/// Returns a command that runs `program` through `skerry guarded`.
pub(super) fn command(program: impl Into<OsString>) -> std::io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("guarded").arg(std::process::id().to_string()).arg("--").arg(program.into());
    Ok(command)
}
