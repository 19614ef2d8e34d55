//! Shows the progress of a backup, restore, import or export: its stage, its bytes, their rate and the time left.

use std::cell::RefCell;
use std::time::Duration;

use skerry_backup::meter::{ProgressMeter, StageProgress as Reading};
use skerry_base::size::format_size;
use skerry_base::time::{Clock, SystemClock};

use crate::output::progress::{ProgressBar, ProgressCount};
use crate::process::print_stdout;

/// The time between two updates. A command that is quicker than this shows none.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const MIB: u64 = 1 << 20;

struct ProgressDisplay {
    is_silent: bool,
    display: ProgressBar,
    stage: &'static str,
    stage_started_at: Duration,
    shown_at: Duration,
}

/// Runs `work` with a meter whose progress is shown, unless the output is JSON.
pub(super) async fn with_progress<T>(
    is_json: bool,
    work: impl AsyncFnOnce(ProgressMeter<'_>) -> T,
) -> T {
    let now = SystemClock.monotonic();
    let display = ProgressBar::new(is_json);
    let gauge = RefCell::new(ProgressDisplay {
        is_silent: is_json,
        display,
        stage: "",
        stage_started_at: now,
        shown_at: now,
    });
    let result = work(ProgressMeter::new(&|reading| gauge.borrow_mut().show(reading))).await;
    print_stdout(gauge.borrow().display.line_terminator());
    result
}

impl ProgressDisplay {
    fn show(&mut self, Reading { stage, done, total, bytes }: Reading) {
        let now = SystemClock.monotonic();
        if stage != self.stage {
            // The time left is estimated for each stage on its own.
            print_stdout(self.display.line_terminator());
            (self.display, self.stage, self.stage_started_at) =
                (ProgressBar::new(self.is_silent), stage, now);
        }
        if now < self.shown_at.max(self.stage_started_at) + REFRESH_INTERVAL {
            return;
        }
        self.shown_at = now;
        let rate = bytes as f64 / MIB as f64 / (now - self.stage_started_at).as_secs_f64();
        let sentence = match bytes {
            0 => stage.to_string(),
            _ => format!("{stage}: {} at {rate:.0} MiB/s", format_size(bytes)),
        };
        match total {
            0 => self.display.show_line(&sentence),
            _ => self.display.show(ProgressCount { done, total }, &sentence),
        }
    }
}
