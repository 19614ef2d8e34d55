//! One process of a [`Cluster`](super::Cluster), running or not, with its addresses, disk and clock.

use std::fs::DirEntry;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::process::Signal;
use skerry_base::metrics::process::resident_bytes_of;

use crate::process::{Addresses, Launcher, Process, ProcessOutput};
use crate::skewed_clock::SkewedClock;
use crate::slow_disk::SlowDisk;
use crate::small_disk::SmallDisk;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Node,
    Scheduler,
    Store,
}

/// One process of a cluster. Starting it while it runs does nothing, and neither does stopping or killing it twice.
pub struct Instance {
    pub(super) role: Role,
    /// Its position among all instances.
    pub(super) index: usize,
    pub(super) name: String,
    /// The addresses that others connect to: those of its proxies, if it has any.
    pub(super) advertised: Addresses,
    pub(super) launch: Mutex<Launcher>,
    /// Declared before the disks, so that it is killed before they are unmounted.
    pub(super) process: Mutex<Option<Process>>,
    pub(super) directory: PathBuf,
    pub(super) small_disk: Option<SmallDisk>,
    pub(super) slow_disk: Option<SlowDisk>,
    pub(super) clock: Option<SkewedClock>,
}

impl Instance {
    /// Returns a name such as `node-1` or `store-3`.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn host(&self) -> IpAddr {
        self.advertised.store.ip()
    }

    /// Returns the advertised address of its scheduler.
    pub fn scheduler_address(&self) -> SocketAddr {
        self.advertised.scheduler
    }

    /// Returns the advertised address of its store.
    pub fn store_address(&self) -> SocketAddr {
        self.advertised.store
    }

    /// Returns the addresses that it listens on, which bypass any proxy.
    pub fn addresses(&self) -> Addresses {
        self.launch().addresses()
    }

    pub fn etcd_address(&self) -> SocketAddr {
        self.process.lock().as_ref().expect("it runs").etcd_address()
    }

    /// Returns its `--data-dir`.
    pub fn directory(&self) -> PathBuf {
        self.directory.clone()
    }

    pub fn small_disk(&self) -> &SmallDisk {
        self.small_disk.as_ref().expect("the cluster was built with small or ext4 disks")
    }

    pub fn slow_disk(&self) -> &SlowDisk {
        self.slow_disk.as_ref().expect("the cluster was built with slow disks")
    }

    pub fn clock(&self) -> &SkewedClock {
        self.clock.as_ref().expect("the cluster was built with wrong clocks")
    }

    /// Returns a copy of its command line.
    pub fn launch(&self) -> Launcher {
        self.launch.lock().clone()
    }

    /// Replaces the command line for all later starts.
    pub fn set_launch(&self, launch: Launcher) {
        *self.launch.lock() = launch;
    }

    /// Sets a flag for all later starts.
    pub fn set_flag(&self, flag: &str, value: &str) {
        self.set_launch(self.launch().flag(flag, value));
    }

    /// Starts the process, and waits until it is ready.
    #[track_caller]
    pub fn start(&self) {
        if let Err(output) = self.try_start() {
            panic!("{} failed to start: {output:#?}", self.name);
        }
    }

    /// Like [`Instance::start`], for a process that may refuse to start.
    pub fn try_start(&self) -> Result<(), ProcessOutput> {
        if !self.is_started() {
            let process = self.launch().try_start()?;
            *self.process.lock() = Some(process);
        }
        Ok(())
    }

    /// Starts the process without waiting. A node or scheduler may need other members before it is ready.
    pub fn spawn(&self) {
        self.process.lock().get_or_insert_with(|| self.launch().spawn());
    }

    pub(super) fn wait_until_ready(&self) {
        self.process.lock().as_mut().expect("it was spawned").wait_until_ready();
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&self) {
        if let Some(process) = self.take_process() {
            process.kill();
        }
    }

    /// Sends SIGTERM and waits for the exit, which must be clean.
    #[track_caller]
    pub fn stop(&self) {
        if let Some(process) = self.take_process() {
            process.stop().assert_success();
        }
    }

    /// Kills the process and deletes its data.
    pub fn wipe(&self) {
        self.kill();
        std::fs::remove_dir_all(&self.directory).expect("it had data");
    }

    /// Suspends the process without warning, like a machine that is swapping.
    pub fn freeze(&self) {
        self.process.lock().as_ref().expect("it runs").signal(Signal::STOP);
    }

    pub fn thaw(&self) {
        self.process.lock().as_ref().expect("it runs").signal(Signal::CONT);
    }

    /// Hands the process over to a test that ends it in another way.
    pub fn take_process(&self) -> Option<Process> {
        self.process.lock().take()
    }

    /// Returns whether it has a process. That includes one whose exit [`Instance::take_exit`] has not yet returned.
    pub fn is_started(&self) -> bool {
        self.process.lock().is_some()
    }

    /// Returns the result of the process if it has exited by itself. The instance can then be started again.
    pub fn take_exit(&self) -> Option<ProcessOutput> {
        self.process.lock().take_if(|process| !process.is_running()).map(Process::wait_for_exit)
    }

    /// Returns the stderr of the current process so far.
    pub fn log(&self) -> String {
        self.process.lock().as_ref().map(Process::stderr).unwrap_or_default()
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.lock().as_ref().map(Process::id)
    }

    /// Returns the resident memory of the process, or 0 if there is none.
    pub fn resident_bytes(&self) -> u64 {
        self.pid().and_then(resident_bytes_of).unwrap_or(0)
    }

    /// Returns the total size of its files.
    pub fn disk_bytes(&self) -> u64 {
        directory_size(&self.directory)
    }
}

/// Returns the total size of the files below a directory, skipping those that disappear meanwhile.
fn directory_size(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    let size = |entry: DirEntry| match entry.metadata() {
        Ok(data) if data.is_dir() => directory_size(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(size).sum()
}
