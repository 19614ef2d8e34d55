//! Tracks and reports the progress of a long-running command, and limits its rate.

use std::cell::Cell;

use skerry_base::rate::RateLimiter;
use skerry_base::runtime::Runtime;

/// The progress of a command in its current stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageProgress {
    /// The name of the stage, such as "reading raw keys".
    pub stage: &'static str,
    /// The number of completed steps.
    pub done: u64,
    /// The number of steps in the stage, or 0 if it is unknown.
    pub total: u64,
    /// The bytes processed in this stage.
    pub bytes: u64,
}

/// Counts the steps and bytes of one command. All concurrent tasks of the command share it.
pub struct ProgressMeter<'a> {
    report: &'a dyn Fn(StageProgress),
    progress: Cell<StageProgress>,
    /// The rate limiter, and the runtime that provides its clock.
    limit: Option<(&'a dyn Runtime, RateLimiter)>,
    consumed_bytes: Cell<u64>,
}

impl<'a> ProgressMeter<'a> {
    /// Returns a meter that calls `report` whenever the progress changes.
    pub fn new(report: &'a dyn Fn(StageProgress)) -> ProgressMeter<'a> {
        ProgressMeter {
            report,
            progress: Cell::default(),
            limit: None,
            consumed_bytes: Cell::default(),
        }
    }

    /// Returns a meter that reports nothing.
    pub fn silent() -> ProgressMeter<'static> {
        ProgressMeter::new(&|_| {})
    }

    /// Limits the rate of [`ProgressMeter::consume`]. A rate of 0 means no limit.
    pub fn with_rate_limit(
        self,
        clock: &'a dyn Runtime,
        bytes_per_second: u64,
    ) -> ProgressMeter<'a> {
        ProgressMeter {
            limit: (bytes_per_second > 0).then(|| (clock, RateLimiter::new(bytes_per_second))),
            ..self
        }
    }

    /// Returns a meter with the same rate limit that reports nothing.
    pub(crate) fn without_reports(&self) -> ProgressMeter<'a> {
        match &self.limit {
            Some((clock, limit)) => {
                ProgressMeter::silent().with_rate_limit(*clock, limit.bytes_per_second())
            }
            None => ProgressMeter::silent(),
        }
    }

    /// Resets the progress for a new stage. `steps` is 0 if the number of steps is unknown.
    pub fn begin_stage(&self, stage: &'static str, steps: usize) {
        self.update(|progress| {
            *progress = StageProgress { stage, total: steps as u64, done: 0, bytes: 0 }
        });
    }

    /// Returns the bytes passed to [`ProgressMeter::consume`] in all stages.
    pub(crate) fn consumed_bytes(&self) -> u64 {
        self.consumed_bytes.get()
    }

    /// Returns the rate limit, or `usize::MAX` if there is none.
    pub(crate) fn bytes_per_second(&self) -> usize {
        let Some((_, limiter)) = &self.limit else { return usize::MAX };
        limiter.bytes_per_second().try_into().unwrap_or(usize::MAX)
    }

    /// Counts one completed step.
    pub fn step(&self) {
        self.update(|progress| progress.done += 1);
    }

    /// Counts bytes that put no load on a cluster, and so are exempt from the rate limit.
    pub fn add_bytes(&self, bytes: u64) {
        self.update(|progress| progress.bytes += bytes);
    }

    /// Counts bytes that a cluster has read or written, and waits as long as the rate limit requires.
    pub async fn consume(&self, bytes: u64) {
        self.add_bytes(bytes);
        self.consumed_bytes.update(|total| total + bytes);

        let Some((clock, limiter)) = &self.limit else { return };
        let delay = limiter.take_on_credit(clock.now(), bytes);
        if !delay.is_zero() {
            clock.sleep(delay).await;
        }
    }

    fn update(&self, change: impl FnOnce(&mut StageProgress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
        (self.report)(progress);
    }
}
