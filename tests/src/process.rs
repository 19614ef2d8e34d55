//! Starts, kills and restarts the real `skerry` binary.
//!
//! 1. [`TestEnv::new`] creates a temporary directory.
//! 2. [`TestEnv::playground`], [`TestEnv::scheduler`] and [`TestEnv::server`] prepare a [`Launcher`]: arguments, a data
//!    directory and three free ports. Starting a launch again is a restart, with the same ports and directory.
//! 3. [`Launcher::start`] runs the binary until it prints `Ready:` and returns a [`Process`]. [`Launcher::run_to_end`]
//!    is for commands that must exit: it waits and returns [`ProcessOutput`].
//! 4. A process ends by [`Process::stop`] (SIGTERM), [`Process::kill`] (SIGKILL) or, when a test fails first, by being
//!    dropped, which prints its stderr.
//!
//! **Invariants.** No process outlives its [`Process`]. Ports are below the ephemeral range, so a client of the last
//! run cannot hold a port of the next.
//!
//! What this does not do: it speaks no protocol ([`crate::client`] does), and it never uses a timer to guess that a
//! process is ready.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use skerry_base::time::spawn;
use tempfile::TempDir;

use crate::wait::{self, Stopwatch, WAIT_TIMEOUT};

/// The most stores that a playground may have. This many consecutive ports are reserved for it.
const STORES_MAX: u16 = 4;
/// Lines of stdout that wait for a reader; the binary prints a handful.
const STDOUT_LINES: usize = 256;
/// The ports of tests: below those that `skerry demo`, `skerry bench` and the kernel choose from.
const PORTS: Range<u16> = 4_000..10_000;
/// A test process reserves this many ports at once, by listening on the first of them.
const PORT_BLOCK_SIZE: u16 = 50;
/// A process that runs many tests gives its oldest block back beyond this many.
const PORT_BLOCKS_MAX: usize = 20;

/// Runs `skerry ctl` with these space-separated arguments against the scheduler at `address`.
#[track_caller]
pub fn ctl(address: SocketAddr, words: &str) -> ProcessOutput {
    Launcher::new("ctl").flag("--scheduler-addr", address.to_string()).args(words).run_to_end()
}

/// Returns the path of the binary under test, in the target directory.
pub fn binary() -> PathBuf {
    binary_named("skerry")
}

/// Returns the path of another binary of the project.
pub fn binary_named(program: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a running test knows its own path");
    let directory = test.parent().and_then(Path::parent).expect("tests lie in the directory deps/");
    let binary = directory.join(program);
    assert!(binary.exists(), "{} is missing: `cargo build` builds it", binary.display());
    binary
}

/// Returns cargo's target directory, where tests cache files between runs.
pub fn target_directory() -> PathBuf {
    let directory = binary().parent().and_then(Path::parent).map(Path::to_path_buf);
    directory.expect("the binary lies two directories below")
}

/// Returns a free port on 127.0.0.1 that no other test gets, in this process or another.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Like [`free_port`], but reserves `count` consecutive ports and returns the first.
pub fn free_ports(count: u16) -> u16 {
    /// The listeners on this process's blocks, and the unused ports of the newest.
    static RESERVED: Mutex<(VecDeque<TcpListener>, Range<u16>)> =
        Mutex::new((VecDeque::new(), 0..0));

    let (blocks, unused) = &mut *RESERVED.lock();
    let bind = |port| TcpListener::bind(("127.0.0.1", port)).ok();

    loop {
        if unused.len() < count.into() {
            // A block that another test has just given back may still have its clients.
            let firsts = PORTS.step_by(PORT_BLOCK_SIZE.into());
            let start = std::process::id() as usize + usize::from(unused.end / PORT_BLOCK_SIZE);
            let mut firsts = firsts.clone().cycle().skip(start % firsts.len()).take(firsts.len());
            let block = firsts.find_map(|first| Some((first, bind(first)?)));
            let (first, listener) = block.expect("a block of ports is free");
            *unused = first + 1..first + PORT_BLOCK_SIZE;
            blocks.push_front(listener);
            blocks.truncate(PORT_BLOCKS_MAX);
        }

        let first = unused.start;
        unused.start += count;
        if (first..unused.start).all(|port| bind(port).is_some()) {
            return first;
        }
    }
}

/// Takes the named lock across processes. It guards the tools that tests install below the target directory.
pub fn install_lock(name: &str) -> File {
    let file = File::create(target_directory().join(format!("{name}.lock")));
    file.and_then(|file| file.lock().map(|()| file)).expect("the target directory is writable")
}

/// A temporary directory for the processes of a test.
pub struct TestEnv {
    directory: TempDir,
    /// The program that schedulers and stores run, if not the binary under test.
    pub program: Option<PathBuf>,
}

impl Drop for TestEnv {
    /// Keeps the directory of a failed test if `SKERRY_KEEP_FAILED` is set.
    fn drop(&mut self) {
        if std::thread::panicking() && crate::text_from_environment("SKERRY_KEEP_FAILED").is_some()
        {
            self.directory.disable_cleanup(true);
            eprintln!("keeping the test's directory: {}", self.directory.path().display());
        }
    }
}

impl TestEnv {
    #[allow(clippy::new_without_default)] // It touches the disk: nothing like a default.
    pub fn new() -> TestEnv {
        let directory = tempfile::Builder::new().prefix("skerry-test-").tempdir();
        let directory = directory.expect("a temporary directory can be made");
        TestEnv { directory, program: None }
    }

    /// Returns a path below the directory, without creating it.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file below the directory and returns its path.
    pub fn write_file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, text).expect("a file can be written below the temporary directory");
        path
    }

    /// A scheduler and one store in one process, with their data in `data`.
    pub fn playground(&self) -> Launcher {
        let ports = Addresses::free();
        self.launch("playground")
            .flag("--stores", "1")
            .flag("--scheduler-addr", ports.scheduler.to_string())
            .flag("--store-addr", ports.store.to_string())
            .flag("--status-addr", ports.status.to_string())
            .flag("--data-dir", self.path("data"))
            .with_addresses(ports)
    }

    /// A scheduler and three stores in one process, with three replicas of every region; `--stores` may say four.
    /// Leaders are not balanced, so that they stay where a test found them. Lock requests may wait for a minute, so
    /// that tests can observe them.
    pub fn replicated_playground(&self) -> Launcher {
        let port = |first| SocketAddr::from(([127, 0, 0, 1], first));
        let store = port(free_ports(STORES_MAX));
        let status = port(free_ports(STORES_MAX));
        let ports = Addresses { scheduler: port(free_port()), store, status };
        let still = self.write_file(
            "still.toml",
            "[scheduler]\nleader-schedule-limit = 0\n[storage]\nlock-wait-timeout = '1m'\n",
        );

        Launcher::new("playground")
            .flag("--config", still)
            .flag("--scheduler-addr", ports.scheduler.to_string())
            .flag("--store-addr", ports.store.to_string())
            .flag("--status-addr", ports.status.to_string())
            .flag("--data-dir", self.path("data"))
            .with_addresses(ports)
    }

    /// Like [`Launcher::new`], but runs this environment's program.
    pub fn launch(&self, verb: &str) -> Launcher {
        Launcher { program: self.program.clone(), ..Launcher::new(verb) }
    }

    /// A scheduler alone, with its data in `scheduler`.
    pub fn scheduler(&self) -> Launcher {
        let ports = Addresses::free();
        self.launch("scheduler")
            .flag("--addr", ports.scheduler.to_string())
            .flag("--data-dir", self.path("scheduler"))
            .with_addresses(ports)
    }

    /// One store of several, with its data in `name`, under the scheduler at `scheduler`.
    pub fn named_server(&self, scheduler: SocketAddr, name: &str) -> Launcher {
        let ports = Addresses { scheduler, ..Addresses::free() };
        self.launch("server")
            .flag("--addr", ports.store.to_string())
            .flag("--status-addr", ports.status.to_string())
            .flag("--scheduler-addr", scheduler.to_string())
            .flag("--data-dir", self.path(name))
            .with_addresses(ports)
    }

    /// A store with its data in `store`, under the scheduler at `scheduler`.
    pub fn server(&self, scheduler: SocketAddr) -> Launcher {
        self.named_server(scheduler, "store")
    }
}

/// The listen addresses of a process. A lone scheduler or store uses only some of them.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// gRPC and HTTP of the scheduler.
    pub scheduler: SocketAddr,
    /// gRPC of the store.
    pub store: SocketAddr,
    /// HTTP of the store: metrics, status, configuration.
    pub status: SocketAddr,
}

impl Addresses {
    /// Three free addresses on 127.0.0.1.
    pub fn free() -> Addresses {
        let free = || SocketAddr::from(([127, 0, 0, 1], free_port()));
        Addresses { scheduler: free(), store: free(), status: free() }
    }
}

/// A reusable command line for the binary. Starting it a second time is a restart.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// The network namespace that it runs in, if not that of the test.
    namespace: Option<String>,
    /// The program to run, if not the binary under test.
    program: Option<PathBuf>,
    arguments: Vec<OsString>,
    environment: Vec<(OsString, OsString)>,
    addresses: Addresses,
}

impl Launcher {
    /// `skerry VERB` with no flags. It has no addresses until [`Launcher::with_addresses`].
    pub fn new(verb: &str) -> Launcher {
        let arguments = vec![OsString::from(verb)];
        let none = SocketAddr::from(([127, 0, 0, 1], 0));
        let addresses = Addresses { scheduler: none, store: none, status: none };
        Launcher { namespace: None, program: None, arguments, environment: Vec::new(), addresses }
    }

    /// Appends one argument.
    pub fn arg(mut self, word: impl Into<OsString>) -> Launcher {
        self.arguments.push(word.into());
        self
    }

    /// Appends space-separated arguments.
    pub fn args(self, words: &str) -> Launcher {
        words.split(' ').fold(self, Launcher::arg)
    }

    /// Sets a flag: its former value is replaced, so a test says only what differs.
    pub fn flag(mut self, flag: &str, value: impl Into<OsString>) -> Launcher {
        if let Some(index) = self.arguments.iter().position(|word| word == flag) {
            self.arguments[index + 1] = value.into();
            return self;
        }
        self.arg(flag).arg(value)
    }

    /// Sets environment variables for the child process only. Preloaded libraries add up.
    pub fn environment<N, V>(mut self, variables: impl IntoIterator<Item = (N, V)>) -> Launcher
    where
        N: Into<OsString>,
        V: Into<OsString>,
    {
        for (name, value) in variables {
            let name = name.into();
            let value = value.into();
            match self
                .environment
                .iter_mut()
                .find(|(existing, _)| *existing == name && name == "LD_PRELOAD")
            {
                Some((_, libraries)) => libraries.extend([OsString::from(":"), value]),
                None => self.environment.push((name, value)),
            }
        }

        self
    }

    /// Runs another release, or another program.
    pub fn program(self, path: &Path) -> Launcher {
        Launcher { program: Some(path.to_path_buf()), ..self }
    }

    /// Runs it in a network namespace.
    pub fn in_namespace(self, namespace: String) -> Launcher {
        Launcher { namespace: Some(namespace), ..self }
    }

    /// Notes where the process will listen, for the test's clients.
    pub fn with_addresses(mut self, addresses: Addresses) -> Launcher {
        self.addresses = addresses;
        self
    }

    /// Where the process listens once it is started.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Runs the binary and waits for its line `Ready:`.
    #[track_caller]
    pub fn start(&self) -> Process {
        self.try_start()
            .unwrap_or_else(|output| panic!("the process exited before it was ready: {output:#?}"))
    }

    /// Like [`Launcher::start`], for a process that may die before it is ready.
    #[track_caller]
    pub fn try_start(&self) -> Result<Process, ProcessOutput> {
        let watch = Stopwatch::start();
        let mut process = Process::spawn(self, Stdio::null());
        let Some(line) = process.try_next_line() else { return Err(process.wait_for_exit()) };
        process.ready_line = line;
        process.startup_time = watch.elapsed();
        assert!(process.ready_line.starts_with("Ready:"), "printed {:?}", process.ready_line);
        Ok(process)
    }

    /// Runs the binary and waits until its stderr contains `words`, ready or not.
    #[track_caller]
    pub fn start_until_logged(&self, words: &str) -> Process {
        let mut process = Process::spawn(self, Stdio::null());
        wait::until("the process logs the expected text", || {
            assert!(process.is_running(), "the process exited; stderr: {}", process.stderr());
            process.stderr().contains(words).then_some(())
        });
        process
    }

    /// Runs the binary and waits for nothing.
    pub fn spawn(&self) -> Process {
        Process::spawn(self, Stdio::null())
    }

    /// Like [`Launcher::spawn`], for a program that reads what [`Process::write_line`] sends.
    pub fn spawn_with_stdin(&self) -> Process {
        Process::spawn(self, Stdio::piped())
    }

    /// Runs the binary and waits until it exits by itself.
    #[track_caller]
    pub fn run_to_end(&self) -> ProcessOutput {
        Process::spawn(self, Stdio::null()).wait_for_exit()
    }
}

/// A running binary. Dropping it kills it.
pub struct Process {
    child: Child,
    addresses: Addresses,
    stdout: Receiver<String>,
    stderr: Arc<Mutex<String>>,
    readers: Vec<JoinHandle<()>>,
    ready_line: String,
    startup_time: Duration,
    /// Whether the child has been reaped.
    is_reaped: bool,
}

impl Process {
    fn spawn(launch: &Launcher, stdin: Stdio) -> Process {
        let program = launch.program.clone().unwrap_or_else(binary);
        let mut command = match &launch.namespace {
            None => Command::new(program),
            Some(namespace) => {
                // `ip` execs the binary, so killing this child kills the binary.
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(program);
                command
            }
        };

        let mut child = command
            .args(&launch.arguments)
            // The developer's own setting would point the test at another cluster.
            .env_remove("SKERRY_SCHEDULER_ADDR")
            .env_remove("SKERRY_CERTS")
            .envs(launch.environment.iter().map(|(name, value)| (name, value)))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary can be executed");

        let (lines, stdout) = sync_channel(STDOUT_LINES);
        let stderr = Arc::new(Mutex::new(String::new()));
        let out = child.stdout.take().expect("stdout was asked for as a pipe");
        let err = child.stderr.take().expect("stderr was asked for as a pipe");
        let shared_stderr = Arc::clone(&stderr);
        let readers = vec![
            spawn("child-stdout", move || read_lines(out, &lines)),
            spawn("child-stderr", move || read_text(err, &shared_stderr)),
        ];

        Process {
            child,
            addresses: launch.addresses,
            stdout,
            stderr,
            readers,
            ready_line: String::new(),
            startup_time: Duration::ZERO,
            is_reaped: false,
        }
    }

    /// Returns the addresses that the process listens on.
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Waits for the `Ready:` line of a process that was [spawned](Launcher::spawn).
    #[track_caller]
    pub fn wait_until_ready(&mut self) {
        if self.ready_line.is_empty() {
            self.ready_line = self.next_line();
            assert!(self.ready_line.starts_with("Ready:"), "printed {:?}", self.ready_line);
        }
    }

    /// Returns the `Ready:` line that the process printed.
    pub fn ready_line(&self) -> &str {
        &self.ready_line
    }

    /// Returns the address of etcd's API, from the `Ready:` line.
    pub fn etcd_address(&self) -> SocketAddr {
        let address = self.ready_line.split(", ").find_map(|part| part.strip_prefix("etcd "));
        address
            .and_then(|address| address.parse().ok())
            .expect("the ready line has an etcd address")
    }

    /// The time from starting the binary to its line `Ready:`.
    pub fn startup_time(&self) -> Duration {
        self.startup_time
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to the stdin of a process from [`Launcher::spawn_with_stdin`].
    pub fn write_line(&mut self, line: &str) {
        let stdin = self.child.stdin.as_mut().expect("stdin was asked for as a pipe");
        writeln!(stdin, "{line}").expect("the process is still running");
    }

    /// Returns the next line of stdout. Panics if the process exits, or on a timeout.
    #[track_caller]
    pub fn next_line(&mut self) -> String {
        self.try_next_line()
            .unwrap_or_else(|| panic!("the process exited; stderr: {}", self.stderr()))
    }

    /// Returns the next line of stdout, or `None` if the process has exited. Panics on a timeout.
    #[track_caller]
    pub fn try_next_line(&mut self) -> Option<String> {
        match self.stdout.recv_timeout(WAIT_TIMEOUT) {
            Ok(line) => Some(line),
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => panic!("nothing was printed for {WAIT_TIMEOUT:?}"),
        }
    }

    /// Returns everything that the process has written to stderr so far.
    pub fn stderr(&self) -> String {
        self.stderr.lock().clone()
    }

    /// Whether the process has not exited yet.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("a child can be asked").is_none()
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(mut self) -> ExitStatus {
        self.child.kill().expect("a child that was not waited for can be killed");
        self.reap().status
    }

    /// Sends SIGTERM without waiting.
    pub fn request_stop(&self) {
        self.signal(Signal::TERM);
    }

    pub fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(id.expect("a child has a positive number"), signal)
            .expect("a child can be sent a signal");
    }

    /// Sends SIGTERM and waits for the exit.
    #[track_caller]
    pub fn stop(self) -> ProcessOutput {
        self.request_stop();
        self.wait_for_exit()
    }

    /// Waits until the process exits by itself.
    #[track_caller]
    pub fn wait_for_exit(mut self) -> ProcessOutput {
        wait::until("the process ends", || (!self.is_running()).then_some(()));
        self.reap()
    }

    fn reap(&mut self) -> ProcessOutput {
        let status = self.child.wait().expect("a child can be waited for");
        // Both pipes are closed now, so the reader threads finish.
        let stdout: Vec<String> = self.stdout.iter().collect();
        for reader in self.readers.drain(..) {
            // A reader that failed has ended the test process already.
            let _ = reader.join();
        }
        self.is_reaped = true;
        ProcessOutput { status, stdout: stdout.join("\n"), stderr: self.stderr() }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_reaped {
            return;
        }
        // It may have ended by itself in between; then there is nothing to kill.
        let _ = self.child.kill();
        let output = self.reap();
        if std::thread::panicking() {
            eprintln!("the process exited with {}; stderr:\n{}", output.status, output.stderr);
        }
    }
}

/// Forwards lines until the pipe or the channel closes.
fn read_lines(pipe: impl Read, lines: &SyncSender<String>) {
    for line in BufReader::new(pipe).lines() {
        let Ok(line) = line else { return };
        if lines.send(line).is_err() {
            return;
        }
    }
}

/// Collects a pipe until it closes. All of it is kept: a failing test wants the beginning and the end.
fn read_text(mut pipe: impl Read, text: &Mutex<String>) {
    let mut chunk = [0; 4096];
    while let Ok(count) = pipe.read(&mut chunk) {
        if count == 0 {
            return;
        }
        let piece = String::from_utf8_lossy(&chunk[..count]);
        text.lock().push_str(&piece);
    }
}

/// The exit status and output of a finished process.
#[derive(Debug)]
pub struct ProcessOutput {
    pub status: ExitStatus,
    /// Everything on stdout that was not read before.
    pub stdout: String,
    /// Everything on stderr.
    pub stderr: String,
}

impl ProcessOutput {
    /// Whether it was ended by `SIGKILL`.
    pub fn was_killed(&self) -> bool {
        self.status.signal() == Some(Signal::KILL.as_raw())
    }

    /// Returns the error messages on stderr, as opposed to logs and panics.
    pub fn error_messages(&self) -> Vec<&str> {
        self.stderr.lines().filter(|line| line.starts_with("skerry: ")).collect()
    }

    /// Checks that it refused to start: exit code 1, one error line containing all `words`, no panic, no `Ready:`.
    #[track_caller]
    pub fn assert_refused(&self, words: &[&str]) {
        self.assert_failed(words);
        assert!(
            !self.stdout.contains("Ready:"),
            "the process became ready before it failed: {self:#?}"
        );
    }

    /// Like [`ProcessOutput::assert_refused`], for a process that had been ready before.
    #[track_caller]
    pub fn assert_failed(&self, words: &[&str]) {
        assert_eq!(self.status.code(), Some(1), "{self:#?}");
        assert!(!self.stderr.contains("panicked"), "the process panicked: {self:#?}");
        let messages = self.error_messages();
        assert_eq!(messages.len(), 1, "expected exactly one error message: {self:#?}");
        for word in words {
            assert!(messages[0].contains(word), "no {word:?} in {:?}", messages[0]);
        }
    }

    /// Checks for exit code 0, with no error message and no panic.
    #[track_caller]
    pub fn assert_success(&self) {
        assert!(self.status.success(), "{self:#?}");
        assert!(self.error_messages().is_empty(), "{self:#?}");
        assert!(!self.stderr.contains("panicked"), "{self:#?}");
    }
}
