//! Counts the work of a long command, reports it, and limits its rate.

use std::cell::Cell;

use skerry_base::rate::RateLimit;
use skerry_client::Transport;

/// How far a command has come in its current stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Such as "reading raw keys".
    pub stage: &'static str,
    /// The stage's steps that are done, and all of them. `all` is 0 if it is not known.
    pub done: u64,
    pub all: u64,
    /// The bytes of this stage.
    pub bytes: u64,
}

pub struct Meter<'a> {
    report: &'a dyn Fn(Progress),
    progress: Cell<Progress>,
    /// With the clock that it goes by.
    limit: Option<(&'a dyn Transport, RateLimit)>,
    spent: Cell<u64>,
}

impl<'a> Meter<'a> {
    /// Calls `report` at every change.
    pub fn new(report: &'a dyn Fn(Progress)) -> Meter<'a> {
        Meter { report, progress: Cell::default(), limit: None, spent: Cell::default() }
    }

    pub fn silent() -> Meter<'static> {
        Meter::new(&|_| {})
    }

    /// 0 bytes per second is no limit.
    pub fn limited(self, clock: &'a dyn Transport, bytes_per_second: u64) -> Meter<'a> {
        Meter {
            limit: (bytes_per_second > 0).then(|| (clock, RateLimit::new(bytes_per_second))),
            ..self
        }
    }

    /// Returns a meter with the same rate limit that reports nothing.
    pub(crate) fn without_reports(&self) -> Meter<'a> {
        match &self.limit {
            Some((clock, limit)) => Meter::silent().limited(*clock, limit.bytes_per_second()),
            None => Meter::silent(),
        }
    }

    pub fn begin(&self, stage: &'static str, steps: usize) {
        self.change(|progress| {
            *progress = Progress { stage, all: steps as u64, done: 0, bytes: 0 }
        });
    }

    /// Returns the bytes of all stages that were a load on a cluster.
    pub(crate) fn spent(&self) -> u64 {
        self.spent.get()
    }

    pub(crate) fn bytes_per_second(&self) -> usize {
        let rate = self.limit.as_ref().map(|(_, limit)| limit.bytes_per_second());
        rate.and_then(|rate| rate.try_into().ok()).unwrap_or(usize::MAX)
    }

    pub fn step(&self) {
        self.change(|progress| progress.done += 1);
    }

    /// Counts bytes that are no load on a cluster.
    pub fn count(&self, bytes: u64) {
        self.change(|progress| progress.bytes += bytes);
    }

    /// Counts bytes, and waits for as long as the limit demands.
    pub async fn spend(&self, bytes: u64) {
        self.count(bytes);
        self.spent.update(|spent| spent + bytes);
        let Some((clock, limit)) = &self.limit else { return };
        let wait = limit.take_on_credit(clock.now(), bytes);
        if !wait.is_zero() {
            clock.sleep(wait).await;
        }
    }

    fn change(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.get();
        change(&mut progress);
        self.progress.set(progress);
        (self.report)(progress);
    }
}
