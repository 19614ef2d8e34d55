//! Runs one row of the table on a new cluster, and judges it.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::metrics::process::cpu_seconds;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, target_directory};
use skerry_tests::wait::{Stopwatch, WAIT_TIMEOUT, sleep_for, until};

use super::Settings;
use super::clients::ClientKind;
use super::faults::{Expectation, Inflicted, Row};
use super::observers::Observers;
use super::report::{IdleWork, Outcome};
use super::setup::{self, HEALTHY, SICK, admin_request, key_in, put_all, region_count};
use crate::is_full_size;

const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// `RestartSec` of the packaged service.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// The longest round after the limit. Requests that wait for timeouts would make it last for minutes.
const LAST_ROUND_MAX: Duration = Duration::from_secs(15);
const IDLE_WINDOW: Duration = Duration::from_secs(2);
/// Regions may take this many windows to hibernate.
const IDLE_WINDOWS_MAX: usize = 8;
/// The messages per second that the healthy nodes may send beyond twice those after a kill. Twenty regions that stay
/// awake send more.
const EXTRA_MESSAGES: f64 = 100.0;
/// Enough for a snapshot of every region, and for TCP's backoff after a minute without packets.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(240);
/// The time for an election and a write in every region, on a quiet machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Healthy,
    Unhealthy,
    /// `health` has failed to ask the cluster.
    Missing,
}

struct Trial<'a> {
    cluster: &'a Cluster,
    settings: &'a Settings,
    observers: Observers,
    expectation: Expectation,
    is_supervised: bool,
    /// When the sick node has exited by itself, if it is still down.
    exited: Option<Stopwatch>,
    exits: usize,
    has_seen_effect: bool,
    /// When the last `health` began whose verdict was wrong or missing, counted from the fault.
    last_bad_verdict: Option<(Duration, Verdict)>,
    outcome: &'a mut Outcome,
}

/// Fills in `outcome` step by step, so that it keeps what was observed before a panic.
pub(super) fn run(
    cluster: &Cluster,
    row: Row,
    settings: &Settings,
    control: IdleWork,
    outcome: &mut Outcome,
) {
    let (name, expectation, fault) = row;
    let _may_be_missing = fs::remove_dir_all(log_directory(name));
    fault.prepare(cluster);
    setup::start(cluster);

    let gateway = Launcher::new(&cluster.endpoints()).arg(cluster.env().path("certs"));
    let gateway = gateway.program(&settings.go_gateway).start();
    let address = gateway.ready_line().trim_start_matches("Ready: ").parse();
    let observers = Observers::start(cluster, address.expect("it prints its address"));
    setup::resume_balancers(cluster);

    let is_supervised = fault.outlasts_process();
    let mut trial = Trial {
        cluster,
        settings,
        observers,
        expectation,
        is_supervised,
        exited: None,
        exits: 0,
        has_seen_effect: false,
        last_bad_verdict: None,
        outcome,
    };

    trial.observers.begin_round(third(0));
    let inflicted = fault.inflict(cluster);
    fault.provoke(cluster);
    trial.observe(&inflicted);
    trial.judge_service(inflicted.began);
    trial.judge_idle_work(control);

    // A node that returns has the oldest state, so reads are most likely to be stale now.
    trial.observers.begin_round(0..region_count());
    (inflicted.lift)();
    trial.judge_recovery();
    trial.judge_data();

    save_log(name, "go", &gateway.stderr());
}

/// Returns where the logs of a row's processes are kept until its next run.
pub(super) fn log_directory(row: &str) -> PathBuf {
    target_directory().join("sick-node").join(row)
}

pub(super) fn save_log(row: &str, process: &str, text: &str) {
    let directory = log_directory(row);
    fs::create_dir_all(&directory).expect("the target directory is writable");
    fs::write(directory.join(format!("{process}.log")), text)
        .expect("the target directory is writable");
}

fn third(number: usize) -> Range<usize> {
    let size = region_count() / 3;
    number * size..(number + 1) * size
}

impl Trial<'_> {
    /// Lets the fault last until clients are served and `health` is right, or until after the limit.
    ///
    /// A client that visits a region corrects its route, and wakes it. That would hide a failure which awaits the
    /// first request to each region, however late it comes. So each verdict uses a third that was idle until then.
    fn observe(&mut self, inflicted: &Inflicted) {
        let Settings { limit, hold, .. } = *self.settings;
        let remaining = || limit.saturating_sub(inflicted.began.elapsed());

        while !remaining().is_zero() {
            if self.is_round_clean(third(0), remaining(), inflicted)
                && inflicted.began.elapsed() >= hold
            {
                if self.is_round_clean(third(1), remaining(), inflicted) {
                    return;
                }
                break;
            }
        }

        while !remaining().is_zero() {
            self.poll(inflicted);
        }
        self.observers.begin_round(third(2));
        let round = Stopwatch::start();
        while !self.observers.has_finished_round() && round.elapsed() < LAST_ROUND_MAX {
            self.poll(inflicted);
        }
    }

    /// Returns whether all clients are served in these regions within `timeout`, while `health` is right.
    fn is_round_clean(
        &mut self,
        regions: Range<usize>,
        timeout: Duration,
        inflicted: &Inflicted,
    ) -> bool {
        let failures = self.observers.failures().len();
        let bad_verdict = self.last_bad_verdict;
        let round = Stopwatch::start();
        self.observers.begin_round(regions);

        while round.elapsed() < timeout {
            self.poll(inflicted);
            let has_finished = self.observers.has_finished_round();
            if !self.has_seen_effect
                || self.last_bad_verdict != bad_verdict
                || self.observers.failures().len() > failures
            {
                return false;
            }
            if has_finished {
                return true;
            }
        }
        false
    }

    /// Waits for a moment, and then looks at the sick node and at `health`.
    fn poll(&mut self, inflicted: &Inflicted) {
        sleep_for(HEALTH_INTERVAL);
        self.has_seen_effect = self.has_seen_effect || (inflicted.is_in_effect)();
        self.supervise();

        let asked = inflicted.began.elapsed();
        let (verdict, summary) = self.ask_health();
        let is_wrong = verdict == Verdict::Healthy && self.expectation == Expectation::CannotServe;
        if is_wrong || verdict == Verdict::Missing {
            self.last_bad_verdict = Some((asked, verdict));
        }

        let since = self.outcome.unhealthy_since.unwrap_or(inflicted.began.elapsed());
        self.outcome.unhealthy_since = (verdict == Verdict::Unhealthy).then_some(since);
        self.outcome.health = summary;
    }

    /// Returns the verdict of `ctl health` at a healthy node, and its first line.
    fn ask_health(&self) -> (Verdict, String) {
        let output = self.cluster.ctl("health");
        let summary = output.stdout.lines().chain(output.stderr.lines()).next().unwrap_or_default();
        let verdict = if output.status.success() {
            Verdict::Healthy
        } else if output.stdout.is_empty() {
            Verdict::Missing
        } else {
            Verdict::Unhealthy
        };
        (verdict, summary.to_string())
    }

    /// Notices an exit of the sick node, and restarts it as systemd would.
    fn supervise(&mut self) {
        let node = self.cluster.store(SICK);
        if let Some(output) = node.take_exit() {
            if self.exits == 0 {
                let last_line = output.stderr.lines().last().unwrap_or_default();
                self.outcome
                    .notes
                    .push(format!("the node has ended with {}: {last_line:.200}", output.status));
            }
            self.exits += 1;
            self.exited = Some(Stopwatch::start());
            save_log(
                self.outcome.name,
                &format!("{}-exit-{}", node.name(), self.exits),
                &output.stderr,
            );
        }

        if self.is_supervised
            && self.exited.take_if(|exited| exited.elapsed() > RESTART_DELAY).is_some()
        {
            node.spawn();
        }
    }

    /// Judges the first half of promise A, and what `health` has said.
    fn judge_service(&mut self, began: Stopwatch) {
        self.observers.pause();
        let failures = self.observers.failures();
        let limit = self.settings.limit;
        let mut late = Vec::new();

        for (kind, served_after) in ClientKind::ALL.into_iter().zip(&mut self.outcome.served_after)
        {
            let own = || failures.iter().filter(|failure| failure.client == kind);
            *served_after =
                own().map(|failure| failure.span_since(began).end).max().unwrap_or_default();

            let own_late: Vec<_> =
                own().filter(|failure| failure.span_since(began).start >= limit).collect();
            self.outcome.late_failures += own_late.len();
            if let Some(last) = own_late.last() {
                let is_excused = self.expectation == Expectation::RespondsLate
                    && kind == ClientKind::Go
                    && own_late.iter().all(|failure| failure.was_only_slow());
                let list = if is_excused { &mut self.outcome.notes } else { &mut late };
                list.push(format!(
                    "{kind:?} was not served {} times after {limit:?}: {}",
                    own_late.len(),
                    last.reason
                ));
            }
        }

        if !self.has_seen_effect {
            self.outcome.violations.push("the fault has had no effect".to_string());
        }
        if self.expectation == Expectation::Undetectable {
            self.outcome.notes.extend(late);
            return;
        }

        if let Some((asked, verdict)) = self.last_bad_verdict
            && asked >= limit
        {
            let said = if verdict == Verdict::Healthy {
                "healthy, but the node cannot serve"
            } else {
                "nothing"
            };
            self.outcome.violations.push(format!("after {asked:.0?}, `health` said {said}"));
        }
        self.outcome.violations.extend(late);
    }

    /// Judges the second half of promise A by messages, which do not depend on the machine's speed as CPU time does.
    fn judge_idle_work(&mut self, control: IdleWork) {
        let allowed = 2.0 * control.messages_per_second + EXTRA_MESSAGES;

        for _ in 0..IDLE_WINDOWS_MAX {
            let (cpu_before, messages_before) = self.work_of_healthy_nodes();
            let window = Stopwatch::start();
            sleep_for(IDLE_WINDOW);
            let (cpu, messages) = self.work_of_healthy_nodes();
            let seconds = window.elapsed().as_secs_f64();

            let messages_per_second = (messages - messages_before) / seconds;
            self.outcome.idle_work =
                IdleWork { cores: (cpu - cpu_before) / seconds, messages_per_second };
            if messages_per_second <= allowed {
                return;
            }
            self.supervise();
        }

        let excess =
            format!("the idle healthy nodes send over {allowed:.0} raft messages a second");
        if self.expectation == Expectation::RespondsLate {
            self.outcome.notes.push(excess);
        } else {
            self.outcome.violations.push(excess);
        }
    }

    /// Returns the CPU seconds and the raft messages since the nodes have started.
    fn work_of_healthy_nodes(&self) -> (f64, f64) {
        let mut cpu = 0.0;
        let mut messages = 0.0;

        for node in HEALTHY.map(|node| self.cluster.store(node)) {
            let status = node.addresses().status;
            let page = until("a healthy node shows its metrics", || {
                admin_request(self.cluster, status, "GET /metrics", "")
            });
            let page = page.text();
            let counters =
                page.lines().filter(|line| line.starts_with("skerry_raft_sent_messages_total"));
            let sent: f64 =
                counters.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum();
            assert!(sent > 0.0, "{} counts no raft messages", node.name());

            messages += sent;
            cpu += cpu_seconds(node.pid());
        }
        (cpu, messages)
    }

    /// Judges promise B. Every write then needs the node that was sick, which also proves that the fault is lifted.
    fn judge_recovery(&mut self) {
        let lifted = Stopwatch::start();
        self.is_supervised = true;
        self.supervise();
        self.cluster.store(SICK).spawn();

        while let (Verdict::Unhealthy | Verdict::Missing, summary) = self.ask_health() {
            if lifted.elapsed() > REPAIR_TIMEOUT {
                self.outcome
                    .violations
                    .push(format!("no repair after the fault was lifted: {summary}"));
                return;
            }
            sleep_for(HEALTH_INTERVAL / 4);
            self.supervise();
        }
        self.outcome.healthy_after = Some(lifted.elapsed());

        let other = self.cluster.store(HEALTHY[0]);
        if let Some(output) = other.take_exit() {
            panic!("a healthy node has ended: {output:?}");
        }
        let log = other.log();
        other.kill();
        save_log(self.outcome.name, &format!("{}-killed", other.name()), &log);

        let pairs =
            (0..region_count()).map(|region| (key_in(region, "last"), Bytes::from("value")));
        let timeout = if is_full_size() { ELECTION_TIMEOUT } else { WAIT_TIMEOUT };
        if let Err(error) = put_all(self.cluster, pairs, timeout) {
            let violation = format!(
                "`health` said healthy, but a kill has stopped writes for {timeout:?}: {error}"
            );
            self.outcome.violations.push(violation);
            // The data can be judged only if it can be read.
            other.spawn();
        }
    }

    fn judge_data(&mut self) {
        self.observers.pause();
        if self.exits > 1 {
            self.outcome.notes.push(format!("the node has ended {} times", self.exits));
        }

        let wrong_reads = self.observers.wrong_reads();
        if let Some(first) = wrong_reads.first() {
            self.outcome
                .violations
                .push(format!("{} reads were stale or wrong, such as {first}", wrong_reads.len()));
        }
        let lost = self.observers.lost_writes(self.cluster);
        if let Some(first) = lost.first() {
            self.outcome
                .violations
                .push(format!("{} acknowledged writes are lost, such as {first}", lost.len()));
        }
    }
}
