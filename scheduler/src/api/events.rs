//! `/events`, and the task that observes the cluster for the [event log](crate::state::events).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use skerry_net::Dialer;

use super::handler::{Api, Json};
use super::nodes::NodeStatus;
use super::settings::overridden_settings;
use crate::cluster::Decision;
use crate::cluster::overrides::Overrides;
use crate::health::{Finding, FindingLevel, HealthInputs};
use crate::leader_state::{LeaderState, run_blocking};
use crate::state::events::{Event, EventLog, Observation, Observations, PROBLEM_PREFIX, Severity};
use crate::state::records::Record;
use crate::state::stores::Liveness;

/// The base interval between two observations of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Added to the interval for each region, because an observation visits all of them.
const POLL_INTERVAL_PER_REGION: Duration = Duration::from_micros(200);

/// Lists the recorded events, newest first.
pub(super) async fn list(State(api): State<Api>) -> Json<Vec<Event>> {
    Json(api.event_log().into_events())
}

/// Observes the cluster periodically and records what has changed, until the future is dropped.
pub(crate) async fn record_events(leader_state: Arc<LeaderState>, address: &str, dialer: Dialer) {
    // Only the embedded library lacks a `MajorityClock`. That library has no web UI, and should use no CPU time while
    // idle.
    if leader_state.majority_clock.is_none() {
        return std::future::pending().await;
    }
    if leader_state.wait_for_regions().await.is_err() {
        return std::future::pending().await;
    }

    let api = Api { leader_state, address: address.into(), dialer };
    let mut log = api.event_log();
    let mut interval = POLL_INTERVAL;
    let mut problems = ProblemTracker::inherited_from(&log);

    loop {
        tokio::time::sleep(interval).await;

        let task_api = api.clone();
        let evaluation = run_blocking(move || {
            task_api.survey().map(|survey| (survey, task_api.health_inputs()))
        });
        let Ok((survey, inputs)) = evaluation.await else { continue };
        let findings = inputs.evaluate_with(&survey).findings;
        interval = POLL_INTERVAL + POLL_INTERVAL_PER_REGION.mul_f64(survey.regions.len() as f64);

        let now_ms = inputs.now.wall_ms;
        // A new leader cannot know that a store is silent until the disconnect timeout has passed.
        let is_settled = {
            let cluster = api.leader_state.cluster();
            inputs.now.since(cluster.placement.started_at())
                > cluster.placement.store_timeouts().disconnected
        };
        let mut observations = problems.observe(findings, is_settled, now_ms);
        for node in api.nodes(&inputs) {
            observations.insert(node.name.clone(), observe_process(node, now_ms));
        }
        observations.extend(api.observe_cluster(&inputs));

        if log.observe(observations, now_ms) {
            let decision = Decision::from_record(Record::Events(log.clone()));
            // The error can be ignored: a failed write ends this leader state, and the next one sees the same changes.
            let _ = api.leader_state.decide(|_, _| Ok(decision)).await;
        }
    }
}

impl Api {
    /// Returns a copy of the event log.
    pub(super) fn event_log(&self) -> EventLog {
        self.leader_state.cluster().records().events.clone()
    }

    /// Observes the leader, the changed settings, the etcd tenants, and the stores that are being emptied.
    fn observe_cluster(&self, inputs: &HealthInputs) -> Observations {
        let mut observations = Observations::new();
        let now_ms = inputs.now.wall_ms;
        let leader = self.leader_state.leader(&self.address).name;
        let cluster = self.leader_state.cluster();

        if self.leader_state.group().is_some() {
            let text = format!("Scheduler {leader} became the leader");
            let since_ms = cluster.placement.started_at().wall_ms;
            let observation = info_observation(&leader, since_ms, text, String::new());
            observations.insert("leader".into(), observation);
        }

        let Overrides { all: mut settings, stores } = cluster.overrides();
        for (store_id, store_settings) in stores {
            for (key, value) in store_settings {
                settings.insert(format!("{key} of store {store_id}"), value);
            }
        }
        let placement = overridden_settings(&cluster, &self.leader_state.config);
        settings
            .extend(placement.into_iter().map(|setting| (setting.name, setting.value.to_string())));
        for (name, value) in settings {
            let name = format!("Setting {name}");
            let text = format!("{name} was changed to {value}");
            let end_message = format!("{name} was reset");
            observations.insert(name, info_observation(value, now_ms, text, end_message));
        }

        // All tenants share one subject, because there may be thousands and the log is saved as a whole.
        if let Some(newest) = cluster.etcd_tenants().iter().last() {
            let count = cluster.etcd_tenants().iter().len();
            let name = &newest.name;
            let text = format!("The number of etcd tenants is {count}; the newest is {name}");
            let end_message = "The last etcd tenant was deleted".to_string();
            let state = format!("{count} {}", newest.id);
            observations.insert("etcd".into(), info_observation(state, now_ms, text, end_message));
        }

        for store in inputs.stores.iter().filter(|store| store.liveness == Liveness::Offline) {
            let name = format!("Store {}", store.record.display_name());
            let text = format!("{name} is being emptied");
            let end_message = format!("{name} is no longer being emptied");
            let observation = info_observation("", now_ms, text, end_message);
            observations.insert(format!("Emptying {name}"), observation);
        }

        observations
    }
}

/// Builds an informational observation. `text` is logged when `state` changes, and `end_message` when the subject
/// disappears.
fn info_observation(
    state: impl ToString,
    at_ms: u64,
    text: String,
    end_message: String,
) -> Option<Observation> {
    Some(Observation {
        state: state.to_string(),
        event: Event { at_ms, level: Severity::Info, text, ..Event::default() },
        end_message,
    })
}

/// Observes a node's process id, which changes with every restart. Returns `None` if the node has not reported.
fn observe_process(
    NodeStatus { name, host, report, store_started_s, .. }: NodeStatus,
    now_ms: u64,
) -> Option<Observation> {
    let report = report?;
    let stats = report.stats?;

    // A store that was added to a playground is younger than its process. The bounds guard against a wrong clock.
    let process_started_ms = now_ms.saturating_sub(stats.uptime_ms);
    let started_ms = store_started_s.saturating_mul(1_000).clamp(process_started_ms, now_ms);
    let text = format!("{name} started on {host}, version {}", stats.version);
    info_observation(report.process, started_ms, text, format!("{name} was removed"))
}

/// Turns health findings into observations for the event log.
struct ProblemTracker {
    /// The subjects of the previous round's findings. A problem is logged only when found twice in a row, because every
    /// election and split causes a brief one.
    previous: BTreeSet<String>,
    /// Problems that an earlier leader logged and this one has not found yet. They stay open at first, because a new
    /// leader needs time to notice that a store is silent.
    inherited: BTreeSet<String>,
}

impl ProblemTracker {
    /// Starts with the problems that are open in `log`.
    fn inherited_from(log: &EventLog) -> ProblemTracker {
        let inherited =
            log.subjects().filter(|subject| subject.starts_with(PROBLEM_PREFIX)).cloned().collect();
        ProblemTracker { previous: BTreeSet::new(), inherited }
    }

    /// Converts one round of findings. `is_settled` means that this leader has run long enough to find every problem.
    fn observe(&mut self, findings: Vec<Finding>, is_settled: bool, at_ms: u64) -> Observations {
        let mut observations = Observations::new();
        for Finding { check, subject, level, title, regions, .. } in findings {
            let subject =
                format!("{PROBLEM_PREFIX} {check} {}", subject.as_ref().unwrap_or(&title));
            if !self.previous.contains(&subject) {
                observations.insert(subject, None);
                continue;
            }

            let level =
                if level == FindingLevel::Fault { Severity::Fault } else { Severity::Warning };
            // A title that counts regions changes with each repair, which is not worth a new event.
            let stable_title = if regions.is_empty() { title.as_str() } else { "" };
            let observation = Observation {
                state: format!("{level:?} {stable_title}"),
                end_message: format!("Cleared: {title}"),
                event: Event { at_ms, level, text: title, ..Event::default() },
            };
            observations.insert(subject, Some(observation));
        }
        self.previous = observations.keys().cloned().collect();

        // A subject without an observation is neither logged again nor cleared.
        self.inherited.retain(|subject| !is_settled && !observations.contains_key(subject));
        observations.extend(self.inherited.iter().map(|subject| (subject.clone(), None)));
        observations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a new leader for one round per title, where an empty title means no finding. The leader is settled from the
    /// third round on. Returns all events, oldest first.
    fn lead(log: &mut EventLog, titles: &[&str]) -> Vec<String> {
        let mut problems = ProblemTracker::inherited_from(log);
        for (round, title) in titles.iter().enumerate() {
            let finding = (!title.is_empty()).then(|| Finding {
                subject: Some("one".into()),
                title: title.to_string(),
                regions: title.contains("regions").then_some(2).into_iter().collect(),
                ..Finding::default()
            });
            log.observe(
                problems.observe(finding.into_iter().collect::<Vec<_>>(), round >= 2, 0),
                0,
            );
        }
        log.clone().into_events().into_iter().rev().map(|event| event.text).collect()
    }

    #[test]
    fn a_problem_is_recorded_when_it_lasts_changes_and_ends() {
        let events = |titles| lead(&mut EventLog::default(), titles);
        assert_eq!(events(&["slow", "", "slow", ""]), [""; 0]);
        assert_eq!(events(&["slow", "slow", "down", ""]), ["slow", "down", "Cleared: down"]);
        assert_eq!(events(&["9 regions", "8 regions", "7 regions"]), ["8 regions"]);
    }

    #[test]
    fn a_new_leader_neither_repeats_a_problem_nor_clears_it_before_it_can_know() {
        let log = &mut EventLog::default();
        assert_eq!(lead(log, &["down", "down"]), ["down"]);
        assert_eq!(lead(log, &["", "", "down", "down"]), ["down"]);
        assert_eq!(lead(&mut log.clone(), &["down", ""]), ["down", "Cleared: down"]);
        assert_eq!(lead(log, &["", "", ""]), ["down", "Cleared: down"]);
    }
}
