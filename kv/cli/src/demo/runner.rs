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

impl<E: Into<Error>> From<E> for StopReason {
    fn from(error: E) -> StopReason {
        StopReason::Failed(error.into())
    }
}

/// Owns a demo's cluster, clients and screen.
pub(super) struct DemoRunner {
    // Dropped in this order: the clients, then the terminal, then the cluster.
    clients: Option<DemoClients>,
    screen: Screen,
    pub(super) cluster: Servers,
    http: HttpClient,
    signals: Signals,
    scene: Scene,
    started_at: MonotonicTime,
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
    /// Runs `work`, unless a signal arrives first.
    async fn or_quit<T>(&mut self, work: impl Future<Output = T>) -> Result<T, StopReason> {
        tokio::select! {
            output = work => Ok(output),
            () = self.stop.next() => Err(StopReason::Quit),
            _ = self.hangup.recv() => Err(StopReason::Quit),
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
            results: Map::new(),
        })
    }

    /// Returns the address of a store, as of the last poll. It is empty if there is no such store.
    pub(super) fn store_address(&self, id: u64) -> String {
        let store = self.scene.view.stores.iter().find(|store| store.id == id);
        store.map(|store| store.address.clone()).unwrap_or_default()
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
        self.scene.client_stats.clone().unwrap_or_default()
    }

    /// Displays the statistics of a demo's own clients.
    pub(super) fn set_client_stats(&mut self, stats: ClientStats) {
        self.scene.client_stats = Some(stats);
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
            if is_fresh && condition(&self.scene.view, &self.client_stats()) {
                return Ok(elapsed);
            }
            if elapsed > STEP_TIMEOUT {
                return Err(self.timeout_error());
            }

            self.signals.or_quit(tokio::time::sleep(POLL_INTERVAL)).await?;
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

        let result = self.signals.or_quit(ClusterView::poll(&self.http)).await?;
        // Polling fails until the scheduler is up and the first store has joined.
        let is_fresh = result.is_ok();
        if let Ok(view) = result {
            self.scene.view = view;
        }
        self.scene.elapsed = self.elapsed();
        if let Some(clients) = &mut self.clients {
            self.scene.client_stats = Some(clients.stats());
        }

        self.screen.show(&self.scene)?;
        Ok(is_fresh)
    }

    /// Splits regions at hexadecimal keys.
    pub(super) async fn split(&mut self, keys: Vec<String>) -> Result<(), StopReason> {
        let WithJson { decoded, json } =
            self.signals.or_quit(self.http.split_regions(keys)).await??;
        if decoded.processed_percentage != 100 {
            return Err(Error(format!("the region was not split: {json}")).into());
        }
        Ok(())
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
        self.set_caption("reading back every acknowledged write");
        self.poll().await?;
        let Some(mut clients) = self.clients.take() else { return Ok(Verification::default()) };

        let stop_and_read = async {
            clients.stop().await;
            (clients.stats(), clients.verify().await)
        };
        let (stats, verification) = self.signals.or_quit(stop_and_read).await?;
        let verification = verification?;

        self.record_result("writes_acknowledged", stats.acknowledged);
        self.record_result("writes_given_up", stats.failed);
        self.record_result("keys_read_back", verification.keys);
        self.record_result("lost", verification.lost);
        self.set_client_stats(ClientStats { verification: Some(verification), ..stats });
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
