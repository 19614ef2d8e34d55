//! Counts the work of a long command, reports it, and limits its rate.

use std::cell::Cell;

use skerry_base::rate::RateLimiter;
use skerry_base::runtime::Runtime;

/// How far a command has come in its current stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageProgress {
    /// Such as "reading raw keys".
    pub stage: &'static str,
    /// The stage's steps that are done, and all of them. `total` is 0 if it is not known.
    pub done: u64,
    pub total: u64,
    /// The bytes of this stage.
    pub bytes: u64,
}

pub struct ProgressMeter<'a> {
    report: &'a dyn Fn(StageProgress),
    progress: Cell<StageProgress>,
    /// With the clock that it goes by.
    limit: Option<(&'a dyn Runtime, RateLimiter)>,
    consumed_bytes: Cell<u64>,
}

impl<'a> ProgressMeter<'a> {
    /// Calls `report` at every change.
    pub fn new(report: &'a dyn Fn(StageProgress)) -> ProgressMeter<'a> {
        ProgressMeter {
            report,
            progress: Cell::default(),
            limit: None,
            consumed_bytes: Cell::default(),
        }
    }

    pub fn silent() -> ProgressMeter<'static> {
        ProgressMeter::new(&|_| {})
    }

    /// 0 bytes per second is no limit.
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

    pub fn begin_stage(&self, stage: &'static str, steps: usize) {
        self.update(|progress| {
            *progress = StageProgress { stage, total: steps as u64, done: 0, bytes: 0 }
        });
    }

    /// Returns the bytes of all stages that were a load on a cluster.
    pub(crate) fn consumed_bytes(&self) -> u64 {
        self.consumed_bytes.get()
    }

    pub(crate) fn bytes_per_second(&self) -> usize {
        let rate = self.limit.as_ref().map(|(_, limit)| limit.bytes_per_second());
        rate.and_then(|rate| rate.try_into().ok()).unwrap_or(usize::MAX)
    }

    pub fn step(&self) {
        self.update(|progress| progress.done += 1);
    }

    /// Counts bytes that are no load on a cluster.
    pub fn add_bytes(&self, bytes: u64) {
        self.update(|progress| progress.bytes += bytes);
    }

    /// Counts bytes, and waits for as long as the limit demands.
    pub async fn consume(&self, bytes: u64) {
        self.add_bytes(bytes);
        self.consumed_bytes.update(|spent| spent + bytes);
        let Some((clock, limit)) = &self.limit else { return };
        let wait = limit.take_on_credit(clock.now(), bytes);
        if !wait.is_zero() {
            clock.sleep(wait).await;
        }
    }

    fn update(&self, change: impl FnOnce(&mut StageProgress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
        (self.report)(progress);
    }
}
