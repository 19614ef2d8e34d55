//! Progress display for long-running commands.
//!
//! On a terminal it is one line with a bar, redrawn in place and truncated to fit. Otherwise each change is printed as
//! a new line without a bar, so logs stay readable.

use std::io::{IsTerminal, Write, stdout};
use std::time::Duration;

use ratatui::crossterm::terminal;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};

/// The width of the bar, in columns.
const BAR_WIDTH: u64 = 30;
/// The width to assume if the terminal's is unknown.
const DEFAULT_WIDTH: usize = 80;
/// How long progress must be observed before the time left is estimated.
const ESTIMATE_DELAY: Duration = Duration::from_secs(1);

/// How much of the work is done, in any unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProgressCount {
    pub(crate) done: u64,
    pub(crate) total: u64,
}

/// Shows the progress of one command on stdout.
pub(crate) struct ProgressBar {
    is_terminal: bool,
    is_silent: bool,
    /// The last line shown.
    last_line: String,
    /// The time and value of the first update.
    first_update: Option<(MonotonicTime, ProgressCount)>,
}

impl ProgressBar {
    pub(crate) fn new(is_silent: bool) -> ProgressBar {
        ProgressBar {
            is_terminal: stdout().is_terminal(),
            is_silent,
            last_line: String::new(),
            first_update: None,
        }
    }

    /// Updates the display; `message` describes the progress.
    pub(crate) fn show(&mut self, count: ProgressCount, message: &str) {
        let now = SystemClock.monotonic();
        let (started_at, first) = *self.first_update.get_or_insert((now, count));

        if self.is_terminal {
            let width = terminal::size().map_or(DEFAULT_WIDTH, |(columns, _)| columns.into());
            let remaining = time_left(first, count, now - started_at);
            self.show_line(&render_line(count, remaining, message, width));
        } else {
            self.show_line(message);
        }
    }

    /// Updates the display without a bar, for work of unknown size.
    pub(crate) fn show_line(&mut self, line: &str) {
        if self.is_silent || line == self.last_line {
            return;
        }

        let mut output = stdout().lock();
        // Ignore errors, such as a closed pipe.
        let _ = if self.is_terminal {
            write!(output, "\r\x1b[K{line}")
        } else {
            writeln!(output, "{line}")
        };
        let _ = output.flush();
        self.last_line = line.to_string();
    }

    /// Returns the newline, if any, that must end the progress line before other output.
    pub(crate) fn line_terminator(&self) -> &'static str {
        if self.is_terminal && !self.last_line.is_empty() { "\n" } else { "" }
    }
}

/// Estimates the remaining time from the rate since the first update. Returns `None` if there is no rate yet, or if the
/// work is done.
fn time_left(first: ProgressCount, current: ProgressCount, elapsed: Duration) -> Option<Duration> {
    let completed = current.done.saturating_sub(first.done);
    let remaining = current.total.saturating_sub(current.done);
    if completed == 0 || remaining == 0 || elapsed < ESTIMATE_DELAY {
        return None;
    }
    Some(elapsed.mul_f64(remaining as f64 / completed as f64))
}

/// Renders the line for a terminal of `width` columns.
fn render_line(
    count: ProgressCount,
    remaining: Option<Duration>,
    message: &str,
    width: usize,
) -> String {
    let ProgressCount { done, total } = count;
    let done = done.min(total);
    let filled = (done * BAR_WIDTH).checked_div(total).unwrap_or(BAR_WIDTH);
    let percent = (done * 100).checked_div(total).unwrap_or(100);
    let bar = "█".repeat(filled as usize) + &"░".repeat((BAR_WIDTH - filled) as usize);

    let estimate =
        remaining.map_or(String::new(), |time| format!(", about {} s", time.as_secs().max(1)));
    let line = format!("{bar} {percent:>3}%  {message}{estimate}");
    // A line that wraps cannot be redrawn in place.
    line.chars().take(width.saturating_sub(1)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn part(done: u64, total: u64) -> ProgressCount {
        ProgressCount { done, total }
    }

    #[test]
    fn a_progress_line_shows_a_bar_a_percentage_a_message_and_the_time_left() {
        let line =
            render_line(part(9, 12), Some(Duration::from_secs(4)), "3 of 12 regions left", 80);
        let bar = "█".repeat(22) + &"░".repeat(8);
        assert_eq!(line, format!("{bar}  75%  3 of 12 regions left, about 4 s"));
        let begun = render_line(part(0, 12), None, "12 of 12 regions left", 80);
        assert!(begun.ends_with("░   0%  12 of 12 regions left"), "{begun}");
        assert!(render_line(part(0, 0), None, "nothing", 80).contains(" 100%  nothing"));
    }

    #[test]
    fn a_progress_line_fits_the_terminal_width() {
        let line = render_line(part(9, 12), None, &"long ".repeat(40), 60);
        assert_eq!(line.chars().count(), 59);
        assert_eq!(render_line(part(9, 12), None, "x", 0), "");
    }

    #[test]
    fn the_time_left_is_estimated_from_the_rate() {
        let left =
            |done, seconds| time_left(part(10, 100), part(done, 100), Duration::from_secs(seconds));
        assert_eq!(left(40, 10), Some(Duration::from_secs(20)));
        assert_eq!(left(10, 10), None, "nothing has moved");
        assert_eq!(left(5, 10), None, "it has gone back");
        assert_eq!(left(100, 10), None, "it is over");
        assert_eq!(left(40, 0), None, "too early to say");
    }
}
