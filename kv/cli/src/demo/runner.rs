//! Runs a demo: polls and displays the cluster ten times a second, until each step's condition holds.
//!
//! 1. [`DemoRunner::start`] starts the cluster and takes over the screen.
//! 2. A step has a caption and a condition. [`DemoRunner::run_until`] displays the cluster until the condition holds.
//!    On a timeout the demo fails and reports the last state.
//! 3. The user may quit at any time ([`StopReason::Quit`]). Dropping the runner stops the cluster and restores the
//!    terminal. No process or file outlives the demo. Checked by `q_leaves_the_terminal_as_it_was_and_nothing_behind`.

use std::time::Duration;

use serde_json::{Map, Value, json};
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_scheduler::api::responses::SplitOutcome;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::clients::{ClientLoad, ClientStats, DemoClients, Verification};
use super::cluster_view::ClusterView;
use super::frame::{self, Scene};
use super::screen::Screen;
use crate::bench::servers::Servers;
use crate::bench::servers::commands::ServerSpec;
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

/// Owns a demo's cluster, clients and screen.
pub(super) struct DemoRunner {
    // Dropped in this order: the clients, then the terminal, then the cluster.
    clients: Option<DemoClients>,
    screen: Screen,
    cluster: Servers,
    http: HttpClient,
    signals: Signals,
    scene: Scene,
    started_at: MonotonicTime,
    /// The statistics displayed while `clients` is `None`: their final ones, or those of a demo's own clients.
    last_stats: Option<ClientStats>,
    /// Results for the JSON summary.
    results: Map<String, Value>,
}

/// The signals that end a demo.
struct Signals {
    stop: StopSignals,
    /// SIGHUP, which arrives when the terminal is closed.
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
    /// Starts the cluster, without waiting for it to be ready.
    pub(super) fn start(
        title: &str,
        seed: u64,
        spec: &ServerSpec,
        screen: Screen,
    ) -> Result<DemoRunner> {
        let hangup = signal(SignalKind::hangup())
            .map_err(|error| Error(format!("cannot install the SIGHUP handler: {error}")))?;
        let signals = Signals { stop: StopSignals::install()?, hangup };

        let cluster = Servers::start(spec)?;
        let http = http_client(cluster.addresses());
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
    pub(super) fn cluster(&mut self) -> &mut Servers {
        &mut self.cluster
    }

    /// Kills the process at `address` with SIGKILL.
    pub(super) fn kill(&mut self, address: &str) -> Result<()> {
        self.cluster.kill(&self.cluster.name_at(address)?)
    }

    /// Starts the killed process at `address` again, on its data.
    pub(super) fn restart(&mut self, address: &str) -> Result<()> {
        self.cluster.restart(&self.cluster.name_at(address)?)
    }

    /// The cluster's state at the last poll.
    pub(super) fn view(&self) -> &ClusterView {
        &self.scene.view
    }

    pub(super) fn seed(&self) -> u64 {
        self.scene.seed
    }

    /// The clients' statistics at the last poll.
    pub(super) fn client_stats(&self) -> ClientStats {
        self.scene.client_stats.clone().or_else(|| self.last_stats.clone()).unwrap_or_default()
    }

    /// Displays the statistics of a demo's own clients.
    pub(super) fn set_client_stats(&mut self, stats: ClientStats) {
        self.last_stats = Some(stats);
    }

    /// Time since the demo began.
    fn elapsed(&self) -> Duration {
        SystemClock.monotonic() - self.started_at
    }

    /// Records a result for the JSON summary.
    pub(super) fn record_result(&mut self, name: &str, value: impl Into<Value>) {
        self.results.insert(name.to_string(), value.into());
    }

    /// Sets the caption of the current step.
    pub(super) fn set_caption(&mut self, caption: impl Into<String>) {
        self.scene.caption = caption.into();
    }

    /// Displays the cluster until `condition` holds for a newly polled state. Returns how long that took.
    pub(super) async fn run_until(
        &mut self,
        mut condition: impl FnMut(&ClusterView, &ClientStats) -> bool,
    ) -> Result<Duration, StopReason> {
        let started_at = self.elapsed();
        loop {
            let is_fresh = self.poll().await?;
            let elapsed = self.elapsed() - started_at;
            let stats = self.scene.client_stats.clone().unwrap_or_default();
            if is_fresh && condition(&self.scene.view, &stats) {
                return Ok(elapsed);
            }
            if elapsed > STEP_TIMEOUT {
                return Err(self.timeout_error());
            }

            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                () = self.signals.next() => return Err(StopReason::Quit),
            }
        }
    }

    /// Returns the error for a step that has timed out, with its caption and the last cluster state.
    pub(super) fn timeout_error(&self) -> StopReason {
        let caption = &self.scene.caption;
        let status = frame::status_line(&self.scene);
        StopReason::Failed(Error(format!(
            "timed out after {STEP_TIMEOUT:?}: {caption}; last seen: {status}"
        )))
    }

    /// Displays the cluster for `duration`.
    pub(super) async fn run_for(&mut self, duration: Duration) -> Result<(), StopReason> {
        let end = SystemClock.monotonic() + duration;
        self.run_until(|_, _| SystemClock.monotonic() >= end).await?;
        Ok(())
    }

    /// Displays the cluster until `condition` has held, with no operator running, for [`QUIET_PERIOD`]. Returns how
    /// long that took, excluding the quiet period.
    pub(super) async fn run_until_quiet(
        &mut self,
        mut condition: impl FnMut(&ClusterView) -> bool,
    ) -> Result<Duration, StopReason> {
        let mut quiet_since = None;
        let elapsed = self
            .run_until(|view, _| {
                let now = SystemClock.monotonic();
                if !view.operators.is_empty() || !condition(view) {
                    quiet_since = None;
                    return false;
                }
                now - *quiet_since.get_or_insert(now) >= QUIET_PERIOD
            })
            .await?;
        Ok(elapsed.saturating_sub(QUIET_PERIOD))
    }

    /// Polls and redraws once. Returns false if the scheduler did not report a cluster.
    async fn poll(&mut self) -> Result<bool, StopReason> {
        if self.screen.quit_requested()? {
            return Err(StopReason::Quit);
        }
        self.cluster.check_running()?;

        let result = tokio::select! {
            result = ClusterView::poll(&self.http) => result,
            () = self.signals.next() => return Err(StopReason::Quit),
        };
        // Polling fails until the scheduler is up and the first store has joined.
        let is_fresh = result.is_ok();
        if let Ok(view) = result {
            self.scene.view = view;
        }
        self.scene.elapsed = self.elapsed();
        self.scene.client_stats = match &mut self.clients {
            Some(clients) => Some(clients.stats()),
            None => self.last_stats.clone(),
        };

        self.screen.show(&self.scene)?;
        Ok(is_fresh)
    }

    /// Splits regions at hexadecimal keys.
    pub(super) async fn split(
        &mut self,
        keys: Vec<String>,
    ) -> Result<WithJson<SplitOutcome>, StopReason> {
        tokio::select! {
            response = self.http.split_regions(keys) => Ok(response?),
            () = self.signals.next() => Err(StopReason::Quit),
        }
    }

    pub(super) async fn start_clients(&mut self, load: ClientLoad) -> Result<()> {
        let schedulers = self.cluster.addresses();
        self.clients = Some(DemoClients::start(&schedulers, load, self.scene.seed).await?);
        Ok(())
    }

    /// Resets the clients' longest wait.
    pub(super) fn reset_latency_max(&self) {
        if let Some(clients) = &self.clients {
            clients.reset_latency_max();
        }
    }

    /// Stops the clients, reads back their acknowledged writes, and records the results.
    pub(super) async fn stop_and_verify(&mut self) -> Result<Verification, StopReason> {
        self.poll().await?;
        let Some(mut clients) = self.clients.take() else { return Ok(Verification::default()) };

        let stop_and_read = async {
            clients.stop().await;
            (clients.stats(), clients.verify().await)
        };
        let (stats, verification) = tokio::select! {
            results = stop_and_read => results,
            () = self.signals.next() => return Err(StopReason::Quit),
        };
        let verification = verification?;

        self.record_result("writes_acknowledged", stats.acknowledged);
        self.record_result("writes_given_up", stats.failed);
        self.record_result("keys_read_back", verification.keys);
        self.record_result("lost", verification.lost);
        self.last_stats = Some(ClientStats { verification: Some(verification), ..stats });
        Ok(verification)
    }

    /// Prints the summary, unless the full-screen display is active. Returns whether it printed.
    pub(super) fn print_summary(&self, summary: &str) -> bool {
        let is_plain = matches!(self.screen, Screen::Plain(_));
        if is_plain {
            print_stdout(summary);
        }
        is_plain
    }

    /// Displays the cluster until the user quits.
    pub(super) async fn run_until_quit(&mut self) -> StopReason {
        loop {
            // Any duration well below the timeout works here; a longer step would fail the demo.
            if let Err(reason) = self.run_for(STEP_TIMEOUT / 2).await {
                return reason;
            }
        }
    }

    /// Returns the recorded results and the last cluster state.
    pub(super) fn json(&self) -> Value {
        json!({
            "demo": self.scene.title,
            "seed": self.scene.seed,
            "seconds": self.scene.elapsed.as_secs_f64(),
            "scheduler": self.cluster.addresses()[0],
            "facts": self.results,
            "view": self.scene.view.json(),
        })
    }
}
