//! A demo's output: a full-screen terminal, or lines of text.
//!
//! **Invariant.** The terminal is restored however the demo ends, even on a panic. Checked by
//! `the_q_key_restores_the_terminal_and_removes_all_files` and `signals_restore_the_terminal`.

use std::io::{IsTerminal, stdout};
use std::time::Duration;

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use super::frame::{self, Scene};
use crate::error::{Error, Result};
use crate::process::print_stdout;

/// Minimum interval between status lines.
const LINE_INTERVAL: Duration = Duration::from_millis(500);

/// Where a demo is displayed. Dropping this restores the terminal.
pub(super) enum Screen {
    /// Redraws the full screen for every scene.
    Terminal(Box<DefaultTerminal>),
    /// Prints a line whenever something has changed.
    Plain(PlainOutput),
}

/// Line-by-line output. It remembers what it printed last, to skip repeats.
#[derive(Debug, Default)]
pub(super) struct PlainOutput {
    /// Set when stdout is reserved for JSON.
    uses_stderr: bool,
    caption: String,
    /// The last status line, without its leading time.
    line: String,
    printed_at: Duration,
}

impl Screen {
    /// Goes full-screen if stdout is a terminal, unless plain or JSON output was requested.
    pub(super) fn open(is_plain: bool, is_json: bool) -> Result<Screen> {
        if is_plain || is_json || !stdout().is_terminal() {
            return Ok(Screen::Plain(PlainOutput {
                uses_stderr: is_json,
                ..PlainOutput::default()
            }));
        }

        Ok(Screen::Terminal(Box::new(ratatui::try_init().map_err(terminal_error)?)))
    }

    pub(super) fn show(&mut self, scene: &Scene) -> Result<()> {
        match self {
            Screen::Terminal(terminal) => {
                terminal.draw(|frame| frame::draw(frame, scene)).map_err(terminal_error)?;
            }
            Screen::Plain(output) => output.show(scene),
        }
        Ok(())
    }

    /// Whether a quit key was pressed. Never blocks.
    pub(super) fn quit_requested(&mut self) -> Result<bool> {
        let Screen::Terminal(_) = self else { return Ok(false) };
        while event::poll(Duration::ZERO).map_err(terminal_error)? {
            if let Event::Key(key) = event::read().map_err(terminal_error)?
                && is_quit_key(key)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if let Screen::Terminal(_) = self {
            ratatui::restore();
        }
    }
}

impl PlainOutput {
    /// Prints a new caption at once, and a changed status at most once per [`LINE_INTERVAL`].
    fn show(&mut self, scene: &Scene) {
        if self.caption != scene.caption {
            self.caption.clone_from(&scene.caption);
            self.print_line(&format!("{:>5.1} s  {}", scene.elapsed.as_secs_f64(), scene.caption));
        }

        let line = frame::status_line(scene);
        // Compare without the leading time.
        let (_, status) = line.split_once(" s  ").unwrap_or(("", &line));
        if status != self.line && scene.elapsed.saturating_sub(self.printed_at) >= LINE_INTERVAL {
            self.print_line(&line);
            self.line = status.to_string();
            self.printed_at = scene.elapsed;
        }
    }

    fn print_line(&self, line: &str) {
        if self.uses_stderr { eprintln!("{line}") } else { print_stdout(&format!("{line}\n")) }
    }
}

/// Whether `key` quits a full-screen display. This includes Ctrl-C, which in raw mode is a key rather than a signal.
pub(crate) fn is_quit_key(key: KeyEvent) -> bool {
    let is_interrupt = key.modifiers.contains(KeyModifiers::CONTROL)
        && matches!(key.code, KeyCode::Char('c') | KeyCode::Char('d'));
    let is_quit = matches!(key.code, KeyCode::Char('q') | KeyCode::Char('Q') | KeyCode::Esc);
    key.kind != KeyEventKind::Release && (is_interrupt || is_quit)
}

pub(crate) fn terminal_error(error: std::io::Error) -> Error {
    Error(format!("the terminal cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demo_ends_by_q_escape_or_interrupt() {
        let key = |code, modifiers| is_quit_key(KeyEvent::new(code, modifiers));
        assert!(key(KeyCode::Char('q'), KeyModifiers::NONE));
        assert!(key(KeyCode::Esc, KeyModifiers::NONE));
        assert!(key(KeyCode::Char('c'), KeyModifiers::CONTROL));
        assert!(!key(KeyCode::Char('c'), KeyModifiers::NONE));
        assert!(!key(KeyCode::Enter, KeyModifiers::NONE));
    }
}
