//! Runs a demo: polls and displays the cluster ten times a second, until each step's condition holds.
//!
//! 1. [`DemoRunner::start`] starts the cluster and opens the screen.
//! 2. A step has a caption and a condition. [`DemoRunner::run_until`] displays the cluster until the condition holds. On a
//!    timeout the demo fails and reports the last state.
//! 3. The user may quit at any time ([`StopReason::Quit`]). Dropping the director stops the cluster and restores the
//!    terminal.

use std::time::Duration;

use serde_json::{Map, Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::responses::SplitOutcome;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::clients::{ClientLoad, ClientStats, DemoClients, Verification};
use super::cluster::DemoCluster;
use super::cluster_view::ClusterView;
use super::frame::{self, Scene};
use super::screen::Screen;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson, http_client};
use crate::process::{StopSignals, print_stdout};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one step: many times its normal duration.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The cluster is quiet after this long without operators: longer than balancers need to create one.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);

/// Why a demo stops early.
#[derive(Debug)]
pub(super) enum StopReason {
    /// The user quit.
    Quit,
    Failed(Error),
}

impl From<skerry_admin::Error> for StopReason {
    fn from(error: skerry_admin::Error) -> StopReason {
        StopReason::Failed(error.into())
    }
}

impl From<Error> for StopReason {
    fn from(error: Error) -> StopReason {
        StopReason::Failed(error)
    }
}

pub(super) struct DemoRunner {
    // Dropped in this order: the clients, then the terminal, then the cluster.
    clients: Option<DemoClients>,
    screen: Screen,
    cluster: DemoCluster,
    http: HttpClient,
    signals: Signals,
    scene: Scene,
    started_at: Duration,
    /// The clients' final statistics, once they have stopped.
    last_stats: Option<ClientStats>,
    /// Results for the JSON summary.
    results: Map<String, Value>,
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

impl DemoRunner {
    /// Starts a cluster of `stores` stores.
    pub(super) fn start(
        title: &str,
        seed: u64,
        schedulers: usize,
        stores: u16,
        config: &str,
        has_tls: bool,
        screen: Screen,
    ) -> Result<DemoRunner> {
        let hangup = signal(SignalKind::hangup())
            .map_err(|error| Error(format!("signals cannot be caught: {error}")))?;
        let signals = Signals { stop: StopSignals::install()?, hangup };
        let cluster = DemoCluster::start(schedulers, stores, config, has_tls)?;
        let http = http_client(cluster.schedulers());
        Ok(DemoRunner {
            clients: None,
            screen,
            http,
            signals,
            cluster,
            scene: Scene { title: title.to_string(), seed, ..Scene::default() },
            started_at: SystemClock.monotonic(),
            last_stats: None,
            results: Map::new(),
        })
    }

    /// The cluster's processes.
    pub(super) fn cluster(&mut self) -> &mut DemoCluster {
        &mut self.cluster
    }

    /// The cluster's state at the last poll.
    pub(super) fn view(&self) -> &ClusterView {
        &self.scene.view
    }

    pub(super) fn seed(&self) -> u64 {
        self.scene.seed
    }

    pub(super) fn client_stats(&self) -> ClientStats {
        self.scene.client_stats.clone().or_else(|| self.last_stats.clone()).unwrap_or_default()
    }

    /// Displays the statistics of a demo's own clients.
    pub(super) fn set_client_stats(&mut self, count: ClientStats) {
        self.last_stats = Some(count);
    }

    /// Time since the demo began.
    fn elapsed(&self) -> Duration {
        SystemClock.monotonic() - self.started_at
    }

    /// Records a result for the JSON summary.
    pub(super) fn record_result(&mut self, name: &str, fact: impl Into<Value>) {
        self.results.insert(name.to_string(), fact.into());
    }

    /// Sets the caption of the current step.
    pub(super) fn set_caption(&mut self, sentence: impl Into<String>) {
        self.scene.caption = sentence.into();
    }

    /// Displays the cluster until `holds`. Returns how long that took.
    pub(super) async fn run_until(
        &mut self,
        mut holds: impl FnMut(&ClusterView, &ClientStats) -> bool,
    ) -> std::result::Result<Duration, StopReason> {
        let began = self.elapsed();
        loop {
            let seen = self.poll().await?;
            let took = self.elapsed() - began;
            let count = self.scene.client_stats.clone().unwrap_or_default();
            if seen && holds(&self.scene.view, &count) {
                return Ok(took);
            }
            if took > STEP_TIMEOUT {
                return Err(self.timeout_error());
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.signals.next() => return Err(StopReason::Quit),
            }
        }
    }

    pub(super) fn timeout_error(&self) -> StopReason {
        let act = &self.scene.caption;
        let seen = frame::status_line(&self.scene);
        StopReason::Failed(Error(format!(
            "timed out after {STEP_TIMEOUT:?}: {act}; last seen: {seen}"
        )))
    }

    /// Displays the cluster for `time`.
    pub(super) async fn run_for(&mut self, time: Duration) -> std::result::Result<(), StopReason> {
        let end = SystemClock.monotonic() + time;
        self.run_until(|_, _| SystemClock.monotonic() >= end).await.map(drop)
    }

    /// Displays the cluster until `holds` has been true, with no operator running, for [`QUIET_PERIOD`]. Returns how long that
    /// took, excluding the quiet period.
    pub(super) async fn run_until_quiet(
        &mut self,
        mut holds: impl FnMut(&ClusterView) -> bool,
    ) -> std::result::Result<Duration, StopReason> {
        let mut quiet_since = None;
        let took = self
            .run_until(|view, _| {
                let now = SystemClock.monotonic();
                if !view.operators.is_empty() || !holds(view) {
                    quiet_since = None;
                    return false;
                }
                now - *quiet_since.get_or_insert(now) >= QUIET_PERIOD
            })
            .await?;
        Ok(took.saturating_sub(QUIET_PERIOD))
    }

    /// Polls and redraws once. Returns false if the scheduler did not report a cluster.
    async fn poll(&mut self) -> std::result::Result<bool, StopReason> {
        if self.screen.quit_requested()? {
            return Err(StopReason::Quit);
        }
        self.cluster.check_running()?;
        let seen = tokio::select! {
            seen = ClusterView::poll(&self.http) => seen,
            () = self.signals.next() => return Err(StopReason::Quit),
        };
        // Polling fails until the scheduler is up and the first store has joined.
        let is_seen = seen.is_ok();
        self.scene.view = seen.unwrap_or_else(|_| std::mem::take(&mut self.scene.view));
        self.scene.elapsed = SystemClock.monotonic() - self.started_at;
        self.scene.client_stats = match &mut self.clients {
            Some(crowd) => Some(crowd.stats()),
            None => self.last_stats.clone(),
        };
        self.screen.show(&self.scene)?;
        Ok(is_seen)
    }

    /// Splits regions at hexadecimal keys.
    pub(super) async fn split(
        &mut self,
        keys: Vec<String>,
    ) -> std::result::Result<WithJson<SplitOutcome>, StopReason> {
        tokio::select! {
            answer = self.http.split_regions(keys) => Ok(answer?),
            () = self.signals.next() => Err(StopReason::Quit),
        }
    }

    pub(super) async fn start_clients(&mut self, load: ClientLoad) -> Result<()> {
        let scheduler = self.cluster.scheduler().to_string();
        self.clients = Some(DemoClients::start(&scheduler, load, self.scene.seed).await?);
        Ok(())
    }

    /// Resets the clients' longest wait.
    pub(super) fn reset_latency_max(&self) {
        self.clients.iter().for_each(DemoClients::reset_latency_max);
    }

    /// Stops the clients, reads back their acknowledged writes, and records the results.
    pub(super) async fn stop_and_verify(
        &mut self,
    ) -> std::result::Result<Verification, StopReason> {
        self.poll().await?;
        let Some(mut crowd) = self.clients.take() else { return Ok(Verification::default()) };
        let reading = async {
            crowd.stop().await;
            (crowd.stats(), crowd.verify().await)
        };
        let (count, check) = tokio::select! {
            read = reading => read,
            () = self.signals.next() => return Err(StopReason::Quit),
        };
        let check = check?;
        self.record_result("writes_acknowledged", count.acknowledged);
        self.record_result("writes_given_up", count.failed);
        self.record_result("keys_read_back", check.keys);
        self.record_result("lost", check.lost);
        self.last_stats = Some(ClientStats { verification: Some(check), ..count });
        Ok(check)
    }

    /// Prints the summary, unless the full-screen display is active. Returns whether it printed.
    pub(super) fn print_summary(&self, words: &str) -> bool {
        let is_free = matches!(self.screen, Screen::Plain(_));
        if is_free {
            print_stdout(words);
        }
        is_free
    }

    /// Displays the cluster until the user quits.
    pub(super) async fn run_until_quit(&mut self) -> StopReason {
        loop {
            if let Err(stop) = self.run_for(STEP_TIMEOUT / 2).await {
                return stop;
            }
        }
    }

    /// Returns the recorded results and the last cluster state.
    pub(super) fn json(&self) -> Value {
        json!({
            "demo": self.scene.title,
            "seed": self.scene.seed,
            "seconds": self.scene.elapsed.as_secs_f64(),
            "scheduler": self.cluster.scheduler(),
            "facts": self.results,
            "view": self.scene.view.json(),
        })
    }
}
