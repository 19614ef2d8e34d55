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
use crate::state::events::{Event, EventLog, Observation, Observations, Severity};
use crate::state::records::Record;
use crate::state::stores::Liveness;

/// The pause between two observations. Each visits all regions, so it is longer in a large cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL_PER_REGION: Duration = Duration::from_micros(200);
/// Begins the subject of a finding.
const PROBLEM_PREFIX: &str = "problem";

pub(super) async fn list(State(api): State<Api>) -> Json<Vec<Event>> {
    Json(api.event_log().into_events())
}

/// Records events for as long as it is polled.
pub(crate) async fn record_events(leader_state: Arc<LeaderState>, address: &str, dialer: Dialer) {
    // The library has no page, and should cost nothing while it is idle.
    if leader_state.majority_clock.is_none() {
        return std::future::pending().await;
    }
    let api = Api { leader_state, address: address.into(), dialer };
    let mut log = api.event_log();
    let mut pause = POLL_INTERVAL;
    let mut problems = ProblemTracker::inherited_from(&log);
    loop {
        tokio::time::sleep(pause).await;
        let shared = api.clone();
        let judged =
            run_blocking(move || shared.health_inputs().map(|it| (it.evaluate().findings, it)));
        let Ok((findings, facts)) = judged.await else { continue };
        pause = POLL_INTERVAL + POLL_INTERVAL_PER_REGION.mul_f64(facts.regions.len() as f64);
        let now_ms = facts.now.wall_ms;
        let is_settled = {
            let cluster = api.leader_state.cluster();
            facts.now.since(cluster.started_at()) > cluster.store_timeouts().disconnected
        };
        let mut seen = problems.observe(findings, is_settled, now_ms);
        seen.extend(
            api.nodes(&facts).into_iter().map(|it| (it.name.clone(), observe_process(it, now_ms))),
        );
        seen.extend(api.observe_cluster(&facts));
        if log.observe(seen, now_ms) {
            let save = Decision::from_record(Record::Events(log.clone()));
            // A failed write ends the leader state, and the next one sees the same differences.
            let _ = api.leader_state.decide(|_, _| Ok(save)).await;
        }
    }
}

impl Api {
    pub(super) fn event_log(&self) -> EventLog {
        self.leader_state.cluster().event_log().clone()
    }

    /// Observes the leader, the changed settings, and the stores that are being emptied.
    fn observe_cluster(&self, facts: &HealthInputs) -> Observations {
        let mut seen = Observations::new();
        let now_ms = facts.now.wall_ms;
        let leader = self.leader_state.leader(&self.address).name;
        let cluster = self.leader_state.cluster();
        if self.leader_state.group().is_some() {
            let text = format!("Scheduler {leader} became the leader");
            seen.insert(
                "leader".into(),
                info_observation(&leader, cluster.started_at().wall_ms, text, String::new()),
            );
        }
        let Overrides { all: mut settings, stores } = cluster.overrides();
        for (id, own) in stores {
            settings.extend(
                own.into_iter().map(|(key, value)| (format!("{key} of store {id}"), value)),
            );
        }
        let placement = overridden_settings(&cluster, &self.leader_state.config);
        settings.extend(placement.into_iter().map(|it| (it.name, it.value.to_string())));
        for (name, value) in settings {
            let name = format!("Setting {name}");
            let text = format!("{name} was changed to {value}");
            let ending = format!("{name} was reset");
            seen.insert(name, info_observation(value, now_ms, text, ending));
        }
        // One subject for all: the log is saved whole, and there may be thousands.
        if let Some(newest) = cluster.etcd_tenants().iter().last() {
            let count = cluster.etcd_tenants().iter().len();
            let name = &newest.name;
            let text = format!("The number of etcd tenants is {count}; the newest is {name}");
            let ending = "The last etcd tenant was deleted".to_string();
            seen.insert(
                "etcd".into(),
                info_observation(format!("{count} {}", newest.id), now_ms, text, ending),
            );
        }
        for store in facts.stores.iter().filter(|it| it.liveness == Liveness::Offline) {
            let name = format!("Store {}", store.record.display_name());
            let text = format!("{name} is being emptied");
            let ending = format!("{name} is no longer being emptied");
            seen.insert(format!("Emptying {name}"), info_observation("", now_ms, text, ending));
        }
        seen
    }
}

fn info_observation(
    state: impl ToString,
    at_ms: u64,
    text: String,
    end_message: String,
) -> Option<Observation> {
    Some(Observation {
        state: state.to_string(),
        event: Event { at_ms, level: Severity::Info, text },
        end_message,
    })
}

fn observe_process(
    NodeStatus { name, host, report, .. }: NodeStatus,
    now_ms: u64,
) -> Option<Observation> {
    let (process, stats) = report.and_then(|it| Some((it.process, it.stats?)))?;
    let text = format!("{name} started on {host}, version {}", stats.version);
    info_observation(
        process,
        now_ms.saturating_sub(stats.uptime_ms),
        text,
        format!("{name} was removed"),
    )
}

/// Turns findings into observations.
struct ProblemTracker {
    /// The subjects of the last findings. A problem must be found twice: every election and split leaves a brief one.
    last: BTreeSet<String>,
    /// An earlier leader's problems that this one has not found. It needs time to notice that a store is silent.
    inherited: BTreeSet<String>,
}

impl ProblemTracker {
    fn inherited_from(log: &EventLog) -> ProblemTracker {
        let inherited =
            log.subjects().filter(|it| it.starts_with(PROBLEM_PREFIX)).cloned().collect();
        ProblemTracker { last: BTreeSet::new(), inherited }
    }

    fn observe(&mut self, findings: Vec<Finding>, is_settled: bool, at_ms: u64) -> Observations {
        let mut seen = Observations::new();
        for Finding { check, subject, level, title, regions, .. } in findings {
            let subject =
                format!("{PROBLEM_PREFIX} {check} {}", subject.as_ref().unwrap_or(&title));
            let level =
                if level == FindingLevel::Fault { Severity::Fault } else { Severity::Warning };
            let observation = self.last.contains(&subject).then(|| Observation {
                // The number of regions in a title changes with each repair.
                state: format!("{level:?} {}", if regions.is_empty() { &title[..] } else { "" }),
                end_message: format!("Cleared: {title}"),
                event: Event { at_ms, level, text: title },
            });
            seen.insert(subject, observation);
        }
        self.last = seen.keys().cloned().collect();
        self.inherited.retain(|subject| !is_settled && !seen.contains_key(subject));
        seen.extend(self.inherited.iter().map(|subject| (subject.clone(), None)));
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new leader finds one problem, or none, in each round. It is settled from the third. Returns all events.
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
        log.clone().into_events().into_iter().rev().map(|it| it.text).collect()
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
