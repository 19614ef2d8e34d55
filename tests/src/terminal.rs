//! Runs the binary in a pseudo-terminal, to read its output and press keys.
//!
//! A pseudo-terminal has two ends: the process has one for its input and output, the test reads and writes the other.
//! The output is the bytes that a terminal would interpret; tests look for text and control sequences in them.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Termios, Winsize, tcgetattr, tcsetwinsize};
use skerry_base::time::spawn;

use crate::process::binary;
use crate::wait;

/// The sequence that enters the alternate screen.
pub const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h";
/// The sequence that leaves the alternate screen.
pub const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[?1049l";

/// A process that runs in a pseudo-terminal. Dropping it kills the process.
pub struct Terminal {
    child: Child,
    keyboard: File,
    /// The process's end of the terminal, kept open to inspect its settings.
    child_tty: OwnedFd,
    settings_before: Termios,
    output: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
}

impl Terminal {
    /// Runs the binary with these arguments in a terminal of this size, with this directory for temporary files.
    pub fn run(words: &[&str], columns: u16, rows: u16, temporary: &std::path::Path) -> Terminal {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a pseudo-terminal");
        grantpt(&master).expect("this process owns the terminal");
        unlockpt(&master).expect("this process owns the terminal");

        let name = ptsname(&master, Vec::new()).expect("it has a name");
        let name = name.into_string().expect("a name is text");
        let slave = File::options().read(true).write(true).open(name).expect("the other end");

        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&slave, size).expect("a terminal has a size");
        let settings_before = tcgetattr(&slave).expect("a terminal has settings");

        let end = || Stdio::from(slave.try_clone().expect("a file can be had twice"));
        let child = Command::new(binary())
            .args(words)
            .env("TMPDIR", temporary)
            .env("SKERRY_HISTORY_FILE", temporary.join("history"))
            .env("TERM", "xterm-256color")
            .stdin(end())
            .stdout(end())
            .stderr(end())
            .spawn()
            .expect("the binary can be executed");

        let keyboard = File::from(master);
        let mut screen = keyboard.try_clone().expect("a file can be had twice");

        let output = Arc::new(Mutex::new(String::new()));
        let seen = Arc::clone(&output);
        let reader = spawn("terminal", move || {
            let mut chunk = [0; 4096];
            // It fails when all other ends are closed.
            while let Ok(count @ 1..) = screen.read(&mut chunk) {
                let text = String::from_utf8_lossy(&chunk[..count]);
                seen.lock().push_str(&text);
            }
        });

        let child_tty = OwnedFd::from(slave);
        Terminal { child, keyboard, child_tty, settings_before, output, reader: Some(reader) }
    }

    /// The output so far.
    pub fn output(&self) -> String {
        self.output.lock().clone()
    }

    /// Waits until the output contains `words`.
    #[track_caller]
    pub fn wait_for_output(&mut self, words: &str) {
        wait::until(words, || {
            let ended = self.child.try_wait().expect("a child can be asked");
            assert!(ended.is_none(), "the process exited: {ended:?}: {}", self.output());
            self.output().contains(words).then_some(())
        });
    }

    /// Presses keys.
    pub fn press(&mut self, keys: &[u8]) {
        self.keyboard.write_all(keys).expect("a terminal takes keys");
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        let id = Pid::from_child(&self.child);
        kill_process(id, signal).expect("a child can be sent a signal");
    }

    /// Waits for the exit, checks that the terminal modes were restored, and returns the status and all output.
    #[track_caller]
    pub fn wait_for_exit(mut self) -> (ExitStatus, String) {
        let ended = || self.child.try_wait().expect("a child can be asked");
        let mut ended = ended;
        let status = wait::until("the process ends", &mut ended);
        let settings = tcgetattr(&self.child_tty).expect("it is still open");
        let modes = |settings: &Termios| {
            (settings.local_modes, settings.input_modes, settings.output_modes)
        };
        assert_eq!(modes(&settings), modes(&self.settings_before), "the terminal was changed");
        let all = self.drain_output();
        (status, all)
    }

    /// Waits until no more output arrives, and returns it.
    fn drain_output(&mut self) -> String {
        // Read the last output before the terminal is closed.
        wait::until("all was read", || {
            let before = self.output().len();
            wait::sleep_for(std::time::Duration::from_millis(50));
            (self.output().len() == before).then_some(())
        });
        self.output()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // It may have ended by itself; then there is nothing to kill.
        let _ = self.child.kill();
        let _ = self.child.wait();
        // Do not join: the reader ends only when `self.line` is closed, which happens after this.
        drop(self.reader.take());
    }
}
