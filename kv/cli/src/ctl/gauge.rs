//! Shows the progress of a backup, restore, import or export: its stage, its bytes, their rate and the time left.

use std::cell::RefCell;
use std::time::Duration;

use skerry_backup::meter::{Meter, Progress as Reading};
use skerry_base::size::size;
use skerry_base::time::{Clock, SystemClock};

use crate::process::say;
use crate::progress::{Part, Progress};

/// The time between two updates. A command that is quicker than this shows none.
const INTERVAL: Duration = Duration::from_secs(1);

pub(super) const MIB: u64 = 1 << 20;

struct Gauge {
    is_silent: bool,
    display: Progress,
    stage: &'static str,
    stage_began: Duration,
    shown_at: Duration,
}

/// Runs `work` with a meter whose progress is shown, unless the output is JSON.
pub(super) async fn with_gauge<T>(is_json: bool, work: impl AsyncFnOnce(Meter<'_>) -> T) -> T {
    let now = SystemClock.monotonic();
    let display = Progress::new(is_json);
    let gauge = RefCell::new(Gauge {
        is_silent: is_json,
        display,
        stage: "",
        stage_began: now,
        shown_at: now,
    });
    let result = work(Meter::new(&|reading| gauge.borrow_mut().show(reading))).await;
    say(gauge.borrow().display.ending());
    result
}

impl Gauge {
    fn show(&mut self, Reading { stage, done, all, bytes }: Reading) {
        let now = SystemClock.monotonic();
        if stage != self.stage {
            // The time left is estimated for each stage on its own.
            say(self.display.ending());
            (self.display, self.stage, self.stage_began) =
                (Progress::new(self.is_silent), stage, now);
        }
        if now < self.shown_at.max(self.stage_began) + INTERVAL {
            return;
        }
        self.shown_at = now;
        let rate = bytes as f64 / MIB as f64 / (now - self.stage_began).as_secs_f64();
        let sentence = match bytes {
            0 => stage.to_string(),
            _ => format!("{stage}: {} at {rate:.0} MiB/s", size(bytes)),
        };
        match all {
            0 => self.display.show_line(&sentence),
            _ => self.display.show(Part { done, all }, &sentence),
        }
    }
}
