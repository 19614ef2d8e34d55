//! Runs a demo: polls and displays the cluster ten times a second, until each step's condition holds.
//!
//! 1. [`Director::begin`] starts the cluster and opens the screen.
//! 2. A step has a caption and a condition. [`Director::until`] displays the cluster until the condition holds. On a
//!    timeout the demo fails and reports the last state.
//! 3. The user may quit at any time ([`Stop::Quit`]). Dropping the director stops the cluster and restores the
//!    terminal.

use std::time::Duration;

use serde_json::{Map, Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::shapes::SplitOutcome;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::cluster_view::ClusterView;
use super::crowd::{Check, ClientLoad, ClientStats, DemoClients};
use super::frame::{self, Scene};
use super::screen::Screen;
use super::stage::DemoCluster;
use crate::error::{Error, Result};
use crate::http::{Http, WithJson, http_client};
use crate::process::{StopSignals, say};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one step: many times its normal duration.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// The cluster is quiet after this long without operators: longer than balancers need to create one.
const QUIET: Duration = Duration::from_millis(1_500);

/// Why a demo stops early.
#[derive(Debug)]
pub(super) enum Stop {
    /// The user quit.
    Quit,
    Failed(Error),
}

impl From<skerry_admin::Error> for Stop {
    fn from(error: skerry_admin::Error) -> Stop {
        Stop::Failed(error.into())
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error)
    }
}

pub(super) struct Director {
    // Dropped in this order: the clients, then the terminal, then the cluster.
    crowd: Option<DemoClients>,
    screen: Screen,
    stage: DemoCluster,
    http: Http,
    signals: Signals,
    scene: Scene,
    began: Duration,
    /// The clients' final statistics, once they have stopped.
    last_count: Option<ClientStats>,
    /// Results for the JSON summary.
    facts: Map<String, Value>,
}

struct Signals {
    stop: StopSignals,
    /// The terminal is gone.
    hangup: Signal,
}

impl Signals {
    async fn next(&mut self) {
        tokio::select! {
            () = self.stop.next() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

impl Director {
    /// Starts a cluster of `stores` stores.
    pub(super) fn begin(
        title: &str,
        seed: u64,
        schedulers: usize,
        stores: u16,
        config: &str,
        has_tls: bool,
        screen: Screen,
    ) -> Result<Director> {
        let hangup = signal(SignalKind::hangup())
            .map_err(|error| Error(format!("signals cannot be caught: {error}")))?;
        let signals = Signals { stop: StopSignals::catch()?, hangup };
        let stage = DemoCluster::start(schedulers, stores, config, has_tls)?;
        let http = http_client(stage.schedulers());
        Ok(Director {
            crowd: None,
            screen,
            http,
            signals,
            stage,
            scene: Scene { title: title.to_string(), seed, ..Scene::default() },
            began: SystemClock.monotonic(),
            last_count: None,
            facts: Map::new(),
        })
    }

    /// The cluster's processes.
    pub(super) fn stage(&mut self) -> &mut DemoCluster {
        &mut self.stage
    }

    /// The cluster's state at the last poll.
    pub(super) fn view(&self) -> &ClusterView {
        &self.scene.view
    }

    pub(super) fn seed(&self) -> u64 {
        self.scene.seed
    }

    pub(super) fn count(&self) -> ClientStats {
        self.scene.count.clone().or_else(|| self.last_count.clone()).unwrap_or_default()
    }

    /// Displays the statistics of a demo's own clients.
    pub(super) fn show_count(&mut self, count: ClientStats) {
        self.last_count = Some(count);
    }

    /// Time since the demo began.
    fn passed(&self) -> Duration {
        SystemClock.monotonic() - self.began
    }

    /// Records a result for the JSON summary.
    pub(super) fn note(&mut self, name: &str, fact: impl Into<Value>) {
        self.facts.insert(name.to_string(), fact.into());
    }

    /// Sets the caption of the current step.
    pub(super) fn act(&mut self, sentence: impl Into<String>) {
        self.scene.act = sentence.into();
    }

    /// Displays the cluster until `holds`. Returns how long that took.
    pub(super) async fn until(
        &mut self,
        mut holds: impl FnMut(&ClusterView, &ClientStats) -> bool,
    ) -> std::result::Result<Duration, Stop> {
        let began = self.passed();
        loop {
            let seen = self.poll().await?;
            let took = self.passed() - began;
            let count = self.scene.count.clone().unwrap_or_default();
            if seen && holds(&self.scene.view, &count) {
                return Ok(took);
            }
            if took > PATIENCE {
                return Err(self.timed_out());
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.signals.next() => return Err(Stop::Quit),
            }
        }
    }

    pub(super) fn timed_out(&self) -> Stop {
        let (act, seen) = (&self.scene.act, frame::line(&self.scene));
        Stop::Failed(Error(format!("timed out after {PATIENCE:?}: {act}; last seen: {seen}")))
    }

    /// Displays the cluster for `time`.
    pub(super) async fn pass(&mut self, time: Duration) -> std::result::Result<(), Stop> {
        let end = SystemClock.monotonic() + time;
        self.until(|_, _| SystemClock.monotonic() >= end).await.map(drop)
    }

    /// Displays the cluster until `holds` has been true, with no operator running, for [`QUIET`]. Returns how long that
    /// took, excluding the quiet period.
    pub(super) async fn until_quiet(
        &mut self,
        mut holds: impl FnMut(&ClusterView) -> bool,
    ) -> std::result::Result<Duration, Stop> {
        let mut quiet_since = None;
        let took = self
            .until(|view, _| {
                let now = SystemClock.monotonic();
                if !view.operators.is_empty() || !holds(view) {
                    quiet_since = None;
                    return false;
                }
                now - *quiet_since.get_or_insert(now) >= QUIET
            })
            .await?;
        Ok(took.saturating_sub(QUIET))
    }

    /// Polls and redraws once. Returns false if the scheduler did not report a cluster.
    async fn poll(&mut self) -> std::result::Result<bool, Stop> {
        if self.screen.quit_requested()? {
            return Err(Stop::Quit);
        }
        self.stage.check()?;
        let seen = tokio::select! {
            seen = ClusterView::poll(&self.http) => seen,
            () = self.signals.next() => return Err(Stop::Quit),
        };
        // Polling fails until the scheduler is up and the first store has joined.
        let is_seen = seen.is_ok();
        self.scene.view = seen.unwrap_or_else(|_| std::mem::take(&mut self.scene.view));
        self.scene.passed = SystemClock.monotonic() - self.began;
        self.scene.count = match &mut self.crowd {
            Some(crowd) => Some(crowd.count()),
            None => self.last_count.clone(),
        };
        self.screen.show(&self.scene)?;
        Ok(is_seen)
    }

    /// Splits regions at hexadecimal keys.
    pub(super) async fn split(
        &mut self,
        keys: Vec<String>,
    ) -> std::result::Result<WithJson<SplitOutcome>, Stop> {
        tokio::select! {
            answer = self.http.split_regions(keys) => Ok(answer?),
            () = self.signals.next() => Err(Stop::Quit),
        }
    }

    pub(super) async fn start_clients(&mut self, load: ClientLoad) -> Result<()> {
        let scheduler = self.stage.scheduler().to_string();
        self.crowd = Some(DemoClients::start(&scheduler, load, self.scene.seed).await?);
        Ok(())
    }

    /// Resets the clients' longest wait.
    pub(super) fn mark(&self) {
        self.crowd.iter().for_each(DemoClients::mark);
    }

    /// Stops the clients, reads back their acknowledged writes, and records the results.
    pub(super) async fn stop_and_verify(&mut self) -> std::result::Result<Check, Stop> {
        self.poll().await?;
        let Some(mut crowd) = self.crowd.take() else { return Ok(Check::default()) };
        let reading = async {
            crowd.stop().await;
            (crowd.count(), crowd.check().await)
        };
        let (count, check) = tokio::select! {
            read = reading => read,
            () = self.signals.next() => return Err(Stop::Quit),
        };
        let check = check?;
        self.note("writes_acknowledged", count.acknowledged);
        self.note("writes_given_up", count.failed);
        self.note("keys_read_back", check.keys);
        self.note("lost", check.lost);
        self.last_count = Some(ClientStats { check: Some(check), ..count });
        Ok(check)
    }

    /// Prints the summary, unless the full-screen display is active. Returns whether it printed.
    pub(super) fn print_summary(&self, words: &str) -> bool {
        let is_free = matches!(self.screen, Screen::Lines(_));
        if is_free {
            say(words);
        }
        is_free
    }

    /// Displays the cluster until the user quits.
    pub(super) async fn hold(&mut self) -> Stop {
        loop {
            if let Err(stop) = self.pass(PATIENCE / 2).await {
                return stop;
            }
        }
    }

    /// Returns the recorded results and the last cluster state.
    pub(super) fn json(&self) -> Value {
        json!({
            "demo": self.scene.title,
            "seed": self.scene.seed,
            "seconds": self.scene.passed.as_secs_f64(),
            "scheduler": self.stage.scheduler(),
            "facts": self.facts,
            "view": self.scene.view.json(),
        })
    }
}
