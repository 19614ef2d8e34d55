//! Shows the progress of a backup, restore, import or export: its stage, its bytes, their rate and the time left.

use std::cell::RefCell;
use std::time::Duration;

use skerry_backup::meter::{ProgressMeter, StageProgress};
use skerry_base::size::format_size;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};

use crate::output::progress::{ProgressBar, ProgressCount};
use crate::process::print_stdout;

/// The time between two updates. A command that is quicker than this shows none.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const MIB: u64 = 1 << 20;

/// The progress bar of the current stage.
struct ProgressDisplay {
    is_silent: bool,
    bar: ProgressBar,
    stage: &'static str,
    stage_started_at: MonotonicTime,
    /// When the bar was last updated, on the monotonic clock.
    shown_at: MonotonicTime,
}

/// Runs `work` with a meter whose progress is shown, unless the output is JSON.
pub(super) async fn with_progress<T>(
    is_json: bool,
    work: impl AsyncFnOnce(ProgressMeter<'_>) -> T,
) -> T {
    let now = SystemClock.monotonic();
    let display = RefCell::new(ProgressDisplay {
        is_silent: is_json,
        bar: ProgressBar::new(is_json),
        stage: "",
        stage_started_at: now,
        shown_at: now,
    });

    let result = work(ProgressMeter::new(&|progress| display.borrow_mut().show(progress))).await;
    print_stdout(display.borrow().bar.line_terminator());
    result
}

impl ProgressDisplay {
    /// Updates the bar, at most once per [`REFRESH_INTERVAL`]. Without a total, only a line of text is shown.
    fn show(&mut self, StageProgress { stage, done, total, bytes }: StageProgress) {
        let now = SystemClock.monotonic();
        if stage != self.stage {
            // Each stage gets a new bar, so that its remaining time is estimated separately.
            print_stdout(self.bar.line_terminator());
            self.bar = ProgressBar::new(self.is_silent);
            self.stage = stage;
            self.stage_started_at = now;
        }

        if now < self.shown_at.max(self.stage_started_at) + REFRESH_INTERVAL {
            return;
        }
        self.shown_at = now;

        let mib_per_second =
            bytes as f64 / MIB as f64 / (now - self.stage_started_at).as_secs_f64();
        let message = match bytes {
            0 => stage.to_string(),
            _ => format!("{stage}: {} at {mib_per_second:.0} MiB/s", format_size(bytes)),
        };
        match total {
            0 => self.bar.show_line(&message),
            _ => self.bar.show(ProgressCount { done, total }, &message),
        }
    }
}
