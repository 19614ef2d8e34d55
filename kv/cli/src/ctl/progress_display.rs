//! Shows the progress of a backup, restore, import, export or load: its stage, its bytes, their rate and the time left.

use std::cell::RefCell;
use std::io::{IsTerminal as _, stdout};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_backup::meter::{ProgressMeter, StageProgress};
use skerry_base::size::format_size;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_client::Client;
use skerry_client_core::{BatchProgress, ClientExt as _};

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
    let display = RefCell::new(ProgressDisplay::new(is_json));
    let result = work(ProgressMeter::new(&|progress| display.borrow_mut().show(progress))).await;
    print_stdout(display.borrow().bar.line_terminator());
    result
}

/// Runs `work` with a clone of `client` whose progress is shown on a terminal, unless the output is JSON.
pub(super) async fn with_client_progress<T>(
    is_json: bool,
    client: &Client,
    work: impl AsyncFnOnce(Client) -> T,
) -> T {
    let display = Arc::new(Mutex::new(ProgressDisplay::new(is_json || !stdout().is_terminal())));
    let shared_display = Arc::clone(&display);
    let client = client.with_progress(move |BatchProgress { method, done, total }| {
        let stage = match method {
            "kv_commit" => "committing",
            "kv_batch_rollback" => "rolling back",
            "kv_resolve_lock" | "kv_pessimistic_rollback" => "resolving locks",
            _ => "writing",
        };
        let progress = StageProgress { stage, done: done as u64, total: total as u64, bytes: 0 };
        shared_display.lock().show(progress);
    });

    let result = work(client).await;
    print_stdout(display.lock().bar.line_terminator());
    result
}

impl ProgressDisplay {
    fn new(is_silent: bool) -> ProgressDisplay {
        let now = SystemClock.monotonic();
        let bar = ProgressBar::new(is_silent);
        ProgressDisplay { is_silent, bar, stage: "", stage_started_at: now, shown_at: now }
    }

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

        // A bar that is on the screen gets its last update, or it would stay there unfinished.
        let completes_bar = total > 0 && done == total && !self.bar.line_terminator().is_empty();
        if now < self.shown_at.max(self.stage_started_at) + REFRESH_INTERVAL && !completes_bar {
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
