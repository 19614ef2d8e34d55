//! The problems of a cluster, the worst first, each with advice. They come from heartbeats alone, so a dead store shows
//! some seconds later than in `skerry ctl health`, which probes the stores.

use serde::Serialize;
use skerry_proto::metapb::DiskRoom;

use super::commands::{Command, command};
use super::overview::Facts;
use super::survey::Condition;
use crate::cluster::explain::short;
use crate::cluster::summaries::StoreSummary;
use crate::stores::{Liveness, SLOW};

/// The most regions that a finding names.
const EXAMPLES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// Data is unavailable or less safe than it should be.
    Fault,
    Warning,
}

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    level: Level,
    /// Has no running time in it, because a screen reader announces every change.
    title: String,
    advice: String,
    /// Some of the affected regions.
    regions: Vec<u64>,
    command: Option<Command>,
}

impl Finding {
    fn new(level: Level, title: impl Into<String>, advice: impl Into<String>) -> Finding {
        let (title, advice) = (title.into(), advice.into());
        Finding { level, title, advice, regions: Vec::new(), command: None }
    }

    fn with(self, command: Command) -> Finding {
        Finding { command: Some(command), ..self }
    }

    fn about(self, regions: impl Iterator<Item = u64>) -> Finding {
        let regions: Vec<u64> = regions.take(EXAMPLES_MAX).collect();
        let explain = |id| command("Explain the first", format!("operator explain {id}"));
        Finding { command: regions.first().map(explain), regions, ..self }
    }
}

pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::from_iter(leaderless(facts));
    findings.extend(facts.stores.iter().filter_map(|store| of_store(facts, store)));
    findings.extend([degraded(facts), stuck(facts), unreported(facts)].into_iter().flatten());
    for listed in facts.members.iter().filter(|listed| !listed.is_healthy) {
        let title = format!("Scheduler {} is silent or behind", listed.member.name);
        let advice = "Start it again. The cluster stops when half of its schedulers are lost.";
        findings.push(Finding::new(Level::Fault, title, advice));
    }
    for damage in &facts.damages {
        let advice = format!(
            "The {damage}. Its regions get new replicas by themselves. Check its disk and memory."
        );
        findings.push(Finding::new(Level::Warning, "A store has found damaged data", advice));
    }
    if facts.is_halted {
        let advice = "No replica is repaired or moved until it is resumed.";
        let resume = command("Resume it", "config set halt-scheduling false");
        findings.push(Finding::new(Level::Warning, "Scheduling is halted", advice).with(resume));
    }
    if facts.stores.is_empty() {
        let advice =
            "Start a store with this scheduler's address. The first one creates the cluster.";
        findings.push(Finding::new(Level::Warning, "No store has joined yet", advice));
    }
    findings.sort_by_key(|finding| finding.level);
    findings
}

fn of_store(facts: &Facts, summary: &StoreSummary) -> Option<Finding> {
    let (record, id) = (&summary.record, summary.record.store.id);
    let finding =
        |level, state, advice: &str| Finding::new(level, format!("Store {id} {state}"), advice);
    if summary.liveness == Liveness::Down {
        let advice = match summary.replicas {
            0 => "Its replicas were rebuilt on other stores. Start it again, or remove it.",
            _ => {
                "Its replicas are rebuilt on other stores, where there is room. Start it again, or remove it."
            }
        };
        let remove = command("Remove it", format!("store offline {id}"));
        return Some(finding(Level::Fault, "is down", advice).with(remove));
    }
    if facts.is_silent(summary) {
        let state = if record.has_stopped() { "has stopped" } else { "is silent" };
        let advice = format!(
            "Start the store at {} again, or check its network. After {} of silence, its replicas are rebuilt on \
             other stores.",
            record.store.address,
            short(facts.patience.down)
        );
        return Some(finding(Level::Fault, state, &advice));
    }
    match record.heartbeat.as_ref()?.stats.disk_room() {
        DiskRoom::Full | DiskRoom::Exhausted => {
            let advice = "Its regions accept only deletes. Free space on its disk, or add a store.";
            Some(finding(Level::Fault, "has a full disk", advice))
        }
        DiskRoom::Short => {
            let advice = "Free space on its disk, or add a store, before writes are refused.";
            Some(finding(Level::Warning, "is low on disk space", advice))
        }
        DiskRoom::Enough => (record.slow_score() >= SLOW)
            .then(|| finding(Level::Warning, "is slow", "Check its disk and its processor load.")),
    }
}

fn leaderless(facts: &Facts) -> Option<Finding> {
    let title = counted(facts, Condition::Leaderless, "has no leader", "have no leader")?;
    let advice = "Their keys can be neither read nor written. A region elects a leader within seconds once most of its \
        stores run.";
    Some(Finding::new(Level::Fault, title, advice).about(facts.ids(Condition::Leaderless)))
}

fn degraded(facts: &Facts) -> Option<Finding> {
    let title = counted(facts, Condition::Degraded, "lacks a replica", "lack a replica")?;
    let (wanted, stores) = (facts.replicas_wanted, facts.stores.len());
    let finding = if stores < wanted {
        let advice = format!("{wanted} replicas are wanted, each on its own store. Add a store.");
        Finding::new(Level::Warning, title, advice)
    } else {
        let advice = "They still serve clients, but a replica is missing or silent, so they tolerate fewer failures.";
        Finding::new(Level::Fault, title, advice)
    };
    Some(finding.about(facts.ids(Condition::Degraded)))
}

fn stuck(facts: &Facts) -> Option<Finding> {
    let (first, blocked) = facts.stuck.examples.first()?;
    let title = match facts.stuck.count {
        1 => "The repair of 1 region is stuck".to_string(),
        count => format!("The repairs of {count} regions are stuck"),
    };
    let advice = format!(
        "Region {} is waiting to {blocked}. Add a store that qualifies, or make one of these qualify.",
        first.get()
    );
    let regions = facts.stuck.examples.iter().map(|(id, _)| id.get());
    Some(Finding::new(Level::Warning, title, advice).about(regions))
}

fn unreported(facts: &Facts) -> Option<Finding> {
    let title = counted(facts, Condition::Unreported, "has not reported", "have not reported")?;
    let advice = "This is normal for some seconds after a scheduler has started or taken over.";
    Some(Finding::new(Level::Warning, title, advice).about(facts.ids(Condition::Unreported)))
}

/// Returns a title such as "2 regions have no leader", if any region is in this condition.
fn counted(facts: &Facts, condition: Condition, one: &str, several: &str) -> Option<String> {
    match facts.ids(condition).count() {
        0 => None,
        1 => Some(format!("1 region {one}")),
        count => Some(format!("{count} regions {several}")),
    }
}
