//! A real Prometheus, with the configuration and the alert rules that `skerry monitoring` prints.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::process::{Launcher, free_port};
use crate::wait::{self, Stopwatch, WAIT_TIMEOUT};

/// The timeout with real timing. It exceeds the pending period and the time window of every alert rule.
const REAL_TIMING_TIMEOUT: Duration = Duration::from_secs(25 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertTiming {
    /// The files as they are printed.
    Real,
    /// The same thresholds, but seconds where the files say minutes.
    Accelerated,
}

impl AlertTiming {
    pub fn for_tier() -> AlertTiming {
        if crate::is_full_size() { AlertTiming::Real } else { AlertTiming::Accelerated }
    }

    /// Adapts the configuration or the rules.
    pub fn adapt(self, file: &str) -> String {
        let adapted = |line: &str| match line.split_once(": ") {
            _ if self == AlertTiming::Real => line.to_string(),
            Some((key, _)) if key.ends_with("_interval") || key.trim() == "for" => {
                format!("{key}: 1s")
            }
            _ => line.replace("[5m]", "[10s]"),
        };
        file.lines().map(|line| adapted(line) + "\n").collect()
    }
}

/// A running Prometheus server. Dropping it ends the process.
pub struct Prometheus {
    process: Child,
    port: u16,
    timing: AlertTiming,
    _directory: TempDir,
}

impl Prometheus {
    /// Starts Prometheus, and waits until it has scraped the schedulers and their stores. Prints the reason and returns
    /// `None` if it is not installed.
    pub fn start(
        schedulers: &[SocketAddr],
        stores: usize,
        timing: AlertTiming,
    ) -> Option<Prometheus> {
        if Command::new("prometheus").arg("--version").output().is_err() {
            crate::report_skipped("dashboard and alerts", "prometheus is not installed");
            return None;
        }

        // Not a `TestEnv`: only a few exist at a time, and the caller holds one.
        let directory = tempfile::tempdir().expect("a directory can be made");
        let port = free_port();

        let file = |name, text| {
            std::fs::write(directory.path().join(name), text).expect("the path is writable")
        };
        let list = schedulers.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
        file(
            "prometheus.yml",
            timing.adapt(&monitoring_output(&format!("prometheus --scheduler-addr {list}"))),
        );
        file("skerry-alerts.yml", timing.adapt(&monitoring_output("alerts")));

        let process = Command::new("prometheus")
            .current_dir(&directory)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args([&format!("--web.listen-address=127.0.0.1:{port}"), "--log.level=error"])
            .stdout(Stdio::null())
            .spawn()
            .expect("Prometheus starts");
        let prometheus = Prometheus { process, port, timing, _directory: directory };

        prometheus
            .wait_for_query(&format!("count(up == 1) == {}", schedulers.len() + stores), true);
        Some(prometheus)
    }

    /// Returns the series that a query finds now; none while Prometheus starts. Panics if the query is invalid.
    pub fn query(&self, query: &str) -> Vec<Value> {
        let output = Command::new("curl")
            .args(["--silent", "--noproxy", "*", "--data-urlencode", &format!("query={query}")])
            .arg(format!("http://127.0.0.1:{}/api/v1/query", self.port))
            .output()
            .expect("curl is installed");
        let response: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        assert_ne!(response["errorType"], "bad_data", "{query}: {response}");
        response["data"]["result"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until `query` matches some series, or none if `finds` is false. Returns the series.
    #[track_caller]
    pub fn wait_for_query(&self, query: &str, finds: bool) -> Vec<Value> {
        let timeout =
            if self.timing == AlertTiming::Real { REAL_TIMING_TIMEOUT } else { 2 * WAIT_TIMEOUT };
        let found = wait::poll(timeout, || {
            wait::sleep_for(POLL_INTERVAL);
            Some(self.query(query)).filter(|series| series.is_empty() != finds)
        });
        found.unwrap_or_else(|| panic!("{query} still finds {:?}", self.query(query)))
    }

    /// Checks that `alert` is neither pending nor firing before `cause`, and fires after it.
    #[track_caller]
    pub fn assert_fires_after(&self, alert: &str, cause: impl FnOnce()) {
        self.wait_until_inactive(alert);
        let watch = Stopwatch::start();
        cause();
        self.wait_for_query(&format!(r#"ALERTS{{alertname="{alert}",alertstate="firing"}}"#), true);
        println!("drill: {alert} fires after {:.0?}", watch.elapsed());
    }

    #[track_caller]
    pub fn wait_until_inactive(&self, alert: &str) {
        self.wait_for_query(&format!(r#"ALERTS{{alertname="{alert}"}}"#), false);
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Returns the output of `skerry monitoring WORDS`.
pub fn monitoring_output(words: &str) -> String {
    let output = words.split(' ').fold(Launcher::new("monitoring"), Launcher::arg).run_to_end();
    output.assert_success();
    output.stdout
}
