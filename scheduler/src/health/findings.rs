//! The checks behind the [verdict](super), and the advice that goes with each finding.

use std::collections::BTreeSet;
use std::time::Duration;

use skerry_net::validity::{RenewalStatus, describe_time_left};
use skerry_proto::metapb::{DiskUsage, Peer};
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::types::Ts;
use skerry_raftstore::region::has_quorum;

use super::{
    Finding, FindingLevel, HealthInputs, RegionCondition, SuggestedCommand, count_phrase, suggest,
};
use crate::cluster::corruption::HealingState;
use crate::cluster::placement::explain::format_short_duration;
use crate::cluster::placement::summaries::StoreSummary;
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::saved_time::{ClockConflict, is_behind};
use crate::cluster::watches::named_watches;
use crate::gc::GcPhase;
use crate::health::backups;
use crate::state::backup::BackupState;
use crate::state::backup::SCHEDULED_BARRIER_PREFIX;
use crate::state::stores::{Liveness, SLOW_SCORE_MIN};

/// The maximum number of regions that a finding lists, and of [quota scopes](crate::cluster::quotas) that get a
/// finding.
pub(super) const EXAMPLES_MAX: usize = 5;
/// The time that leaders have to report after a split.
const REPORT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// A clock that is further than this from the cluster's time is a fault.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(5);
/// How far timestamps may be ahead of the clock without a warning. A recovery puts them a minute ahead.
const TIMESTAMP_LEAD_MAX: Duration = Duration::from_secs(120);

/// A named watch that is further behind gets a warning.
const WATCH_LAG_SECONDS_MAX: u64 = 600;
const DAY: Duration = Duration::from_secs(86_400);

/// The name of a check, and the function that runs it.
type Check = (&'static str, fn(&HealthInputs) -> Vec<Finding>);

/// All checks, the most urgent first.
pub(super) const CHECKS: [Check; 18] = [
    ("alarms", alarms),
    ("regions", regions),
    ("corruption", corruption),
    ("stores", stores),
    ("links", super::links::findings),
    ("replicas", replicas),
    ("schedulers", schedulers),
    ("clocks", clocks),
    ("zones", super::zones::findings),
    ("backups", |inputs| {
        backups::findings(&inputs.backups, inputs.leading_since_ms, inputs.now.wall_ms)
    }),
    ("certificates", certificates),
    ("gc", |inputs| garbage_collection(inputs).into_iter().collect()),
    ("locks", |inputs| old_lock(inputs).into_iter().collect()),
    ("watches", watches),
    ("quotas", quotas),
    ("tenants", closed_tenants),
    ("boundaries", super::boundaries::findings),
    ("scheduling", scheduling),
];

/// The checks that read [`HealthInputs::regions`]. The server runs them once for each [survey](super::survey).
pub(super) const REGION_CHECKS: [&str; 4] = ["regions", "replicas", "zones", "boundaries"];

impl Finding {
    pub(super) fn new(
        level: FindingLevel,
        title: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        Finding { level, title: title.into(), advice: advice.into(), ..Finding::default() }
    }

    pub(super) fn fault(title: impl Into<String>, advice: impl Into<String>) -> Finding {
        Finding::new(FindingLevel::Fault, title, advice)
    }

    pub(super) fn warning(title: impl Into<String>, advice: impl Into<String>) -> Finding {
        Finding::new(FindingLevel::Warning, title, advice)
    }

    pub(super) fn with_command(self, command: SuggestedCommand) -> Finding {
        Finding { command: Some(command), ..self }
    }

    pub(super) fn with_subject(self, subject: impl ToString) -> Finding {
        Finding { subject: Some(subject.to_string()), ..self }
    }

    /// Sets the subject, lists the first few `regions`, and suggests the command that explains the first of them.
    pub(super) fn with_regions(
        self,
        subject: &str,
        regions: impl IntoIterator<Item = u64>,
    ) -> Finding {
        let regions: Vec<u64> = regions.into_iter().take(EXAMPLES_MAX).collect();
        let explain = |id| suggest("Explain the first", format!("operator explain {id}"));
        Finding { command: regions.first().map(explain), regions, ..self.with_subject(subject) }
    }
}

/// Reports each alarm that no operator has disarmed yet.
fn alarms(inputs: &HealthInputs) -> Vec<Finding> {
    let mut findings = Vec::new();
    for alarm in &inputs.alarms {
        let disarm = suggest("When that is done", "alarm disarm");
        findings.push(Finding::fault(&alarm.title, &alarm.advice).with_command(disarm));
    }
    findings
}

/// Checks that every key belongs to a region that can serve it.
fn regions(inputs: &HealthInputs) -> Vec<Finding> {
    let findings = [holes(inputs), leaderless(inputs), out_of_space(inputs), unreported(inputs)];
    findings.into_iter().flatten().collect()
}

/// Checks that regions have all their replicas, that these have caught up, and that missing ones can be replaced.
fn replicas(inputs: &HealthInputs) -> Vec<Finding> {
    let mut findings = super::catch_up::findings(inputs);
    findings.extend(degraded(inputs));
    findings.extend(stuck_repairs(inputs));
    findings
}

/// Reports keys that belong to no region: between two regions, before the first or after the last.
fn holes(inputs: &HealthInputs) -> Option<Finding> {
    // Pair each region with the next one. `None` stands for either end of the key space.
    let records = || inputs.regions.iter().map(|(record, _)| Some(record));
    let pairs = [None].into_iter().chain(records()).zip(records().chain([None]));

    let mut adjacent_ids = Vec::new();
    for (previous, next) in pairs {
        let end = previous.map_or(&[][..], |record| &record.region.end_key);
        let start = next.map_or(&[][..], |record| &record.region.start_key);
        if end == start {
            continue;
        }

        // After a split, a hole is normal until all parts have reported.
        let mut neighbors = previous.iter().chain(&next);
        if neighbors.all(|record| inputs.now.since(record.split_at) > REPORT_GRACE_PERIOD) {
            adjacent_ids.extend(previous.or(next).map(|record| record.region.id));
        }
    }

    let title = count_phrase(
        adjacent_ids.len(),
        "range of keys has no region",
        "ranges of keys have no region",
    )?;
    let advice = "Clients cannot find these keys. Start the stores that had them; `skerry ctl recover` rebuilds what is lost.";
    Some(Finding::fault(title, advice).with_regions("holes", adjacent_ids))
}

/// Reports the corruption that stores have found, and regions whose replicas differ.
fn corruption(inputs: &HealthInputs) -> Vec<Finding> {
    let mut findings = Vec::new();
    for corruption in &inputs.corruptions {
        let title = format!("The {corruption}");
        findings.push(match &corruption.state {
            HealingState::Waiting(reason) => Finding::warning(
                title,
                format!("It waits until its regions can do without it: {reason}."),
            ),
            HealingState::Released => Finding::warning(
                title,
                "Its regions get new replicas automatically. Check its disk and memory.",
            ),
            HealingState::Stuck(reason) => {
                Finding::fault(title, format!("It cannot heal: {reason}. Its log says what to do."))
            }
        });
    }

    let regions: BTreeSet<_> =
        inputs.stores.iter().flat_map(|store| &store.record.report.inconsistent_regions).collect();
    if let Some(title) = count_phrase(
        regions.len(),
        "region has replicas that disagree",
        "regions have replicas that disagree",
    ) {
        let advice = "No majority shows which is right. Start the missing stores, or remove the replica that you distrust.";
        findings.push(
            Finding::fault(title, advice)
                .with_regions("inconsistent", regions.into_iter().copied()),
        );
    }
    findings
}

/// Reports each scheduler that does not keep up with the leader.
fn schedulers(inputs: &HealthInputs) -> Vec<Finding> {
    let advice = "Start it again, or check its network. The cluster stops when half of its schedulers are lost.";
    let finding =
        |member| Finding::fault(format!("Scheduler {member} is not responding or lagging"), advice);
    inputs.silent_members.iter().map(finding).collect()
}

/// Reports wrong clocks, and timestamps that are ahead of the cluster's time.
fn clocks(inputs: &HealthInputs) -> Vec<Finding> {
    // In the first two cases the cluster has no time yet against which the clocks could be compared.
    if !inputs.is_time_settled {
        let advice = "It issues no timestamps until then. Start a store on another machine, or declare those stores lost.";
        return vec![Finding::fault(
            "The scheduler waits for a store to confirm its clock",
            advice,
        )];
    }
    if let Some(ClockConflict::BehindSavedTime { saved_ms }) = inputs.clock_conflict {
        return clocks_behind(inputs, saved_ms);
    }

    let mut findings = Vec::new();
    let now_ms = inputs.now.wall_ms;
    if inputs.clock_conflict == Some(ClockConflict::NoMajority) {
        let advice = "Stores that start refuse keys with a TTL. Start a third machine, or set the wrong clock and \
            restart its processes.";
        findings
            .push(Finding::fault("Clocks differ, and no majority shows which is right", advice));
    }

    for (node, report) in &inputs.nodes {
        let offset = Duration::from_millis(report.wall_ms.abs_diff(now_ms));
        if offset > CLOCK_OFFSET_MAX {
            let direction = if report.wall_ms > now_ms { "ahead" } else { "behind" };
            let advice = format!(
                "It differs by {} from the cluster's time, which is used instead. Set that clock. If it is right, and \
                 most clocks agree with it, run `skerry ctl clock confirm`.",
                format_short_duration(offset)
            );
            findings.push(Finding::fault(format!("The clock of {node} is {direction}"), advice));
        }
    }

    let lead = Duration::from_millis(inputs.timestamp_limit_ms.saturating_sub(now_ms));
    if lead > TIMESTAMP_LEAD_MAX {
        let advice = format!(
            "They lead by {}, so a scheduler has run with a wrong clock, or does now. Until the clock has caught up, \
             locks and old versions stay twice as long, and `restore --at` needs a timestamp.",
            format_short_duration(lead)
        );
        findings.push(Finding::warning("Timestamps are ahead of the clock", advice));
    }
    findings
}

/// Reports the clocks that are behind the [saved time](crate::cluster::saved_time). Other clocks cannot be judged while
/// the cluster has no time.
fn clocks_behind(inputs: &HealthInputs, saved_ms: u64) -> Vec<Finding> {
    let title = "Most clocks are behind the time that the cluster had reached";
    let advice = "Stores refuse keys with a TTL. Set the clocks; no restart is needed.";
    let confirm = suggest("If they are right, and were ahead before", "clock confirm");
    let mut findings = vec![Finding::fault(title, advice).with_command(confirm)];

    for (node, report) in &inputs.nodes {
        if !is_behind(report.wall_ms, saved_ms) {
            continue;
        }
        let offset = format_short_duration(Duration::from_millis(saved_ms - report.wall_ms));
        let advice =
            format!("It is {offset} behind the cluster's last known time. Set that clock.");
        findings.push(Finding::fault(format!("The clock of {node} is behind"), advice));
    }
    findings
}

/// Warns about the oldest long-lived lock that any store reports.
fn old_lock(inputs: &HealthInputs) -> Option<Finding> {
    let lock = inputs.oldest_lock.as_ref()?;
    let mut location = format!("region {}", lock.region_id);
    if !lock.tenants.is_empty() {
        location += &format!(", among the keys of {}", lock.tenants.join(" and "));
    }

    let advice = format!(
        "Transaction {} began {} ago, and has a lock in {location}. It can delay reads, watches and backups. If its \
         client is stuck or gone, abort it.",
        lock.start_ts,
        format_short_duration(Duration::from_millis(lock.age_ms))
    );
    let finding = Finding::warning("A transaction holds an old lock", advice);
    Some(Finding {
        regions: vec![lock.region_id],
        ..finding.with_command(suggest("List the locks", "txn locks"))
    })
}

/// Reports the certificate that most urgently needs renewal, if its renewal is overdue.
fn certificate_expiry(inputs: &HealthInputs) -> Option<Finding> {
    let now_s = inputs.now.wall_ms / 1_000;
    let (holder, validity) =
        inputs.certificates().into_iter().min_by_key(|(_, validity)| validity.urgency(now_s))?;
    let level = match validity.renewal(now_s) {
        RenewalStatus::Critical => FindingLevel::Fault,
        RenewalStatus::Overdue => FindingLevel::Warning,
        RenewalStatus::NotDue => return None,
    };

    let time_left = describe_time_left(validity.seconds_left(now_s));
    let title = format!("The certificate of {holder} has {time_left}");
    let advice = "Renew it, or new connections will fail. No node needs a restart.";
    Some(Finding::new(level, title, advice).with_subject("expiry"))
}

/// Names one pair of nodes that cannot connect. One wrong file usually affects many pairs.
fn certificate_refusal(inputs: &HealthInputs) -> Option<Finding> {
    inputs.nodes.iter().find_map(|(node, report)| {
        let (server, reason) = report.refused_by.first_key_value()?;
        let title = format!("A certificate is refused between {node} and {server}");
        let advice = format!(
            "The first cannot connect to the second, because {reason}. Give all nodes the same authorities and \
             security.node-names. No node needs a restart."
        );
        Some(Finding::warning(title, advice).with_subject("refusal"))
    })
}

/// Reports certificates that expire soon or are refused, TLS files that a node could not reload, and doubtful roles.
fn certificates(inputs: &HealthInputs) -> Vec<Finding> {
    let mut findings: Vec<_> = certificate_expiry(inputs).into_iter().collect();
    findings.extend(certificate_refusal(inputs));
    findings.extend(super::etcd_clients::findings(inputs));

    for (node, report) in inputs.nodes.iter().filter(|(_, report)| !report.tls_error.is_empty()) {
        let advice =
            format!("It keeps the old ones, but would not start again: {}.", report.tls_error);
        findings.push(Finding::warning(
            format!("The new TLS files or roles of {node} cannot be used"),
            advice,
        ));
    }

    // All nodes should have the same entries, so one report is enough.
    let mut warnings =
        inputs.nodes.iter().map(|(node, report)| (node, &report.limited_client_warning));
    if let Some((node, warning)) = warnings.find(|(_, warning)| !warning.is_empty()) {
        let title = "The keyspace of a limited client needs attention".to_string();
        findings.push(Finding::warning(title, format!("On {node}, {warning}.")));
    }
    findings
}

/// Warns if the GC safe point does not advance, or if a store does not finish collecting.
fn garbage_collection(inputs: &HealthInputs) -> Option<Finding> {
    let gc = inputs.gc.as_ref()?;
    let now = inputs.now;
    // A round is stuck if it has not begun to collect after three intervals. A store may collect for twice as long.
    let timeout = 3 * gc.gc_schedule.interval.max(REPORT_GRACE_PERIOD);
    let is_stuck = matches!(gc.phase, GcPhase::Announce | GcPhase::Resolve) && gc.age > timeout;

    // A barrier is meant to hold the safe point, so only a very old one counts. The barrier of a backup schedule never
    // counts, because it stays for as long as the schedule's interval.
    let has_forgotten_barrier = gc.safe_points.barriers(now.wall_ms).any(|(name, barrier)| {
        let age =
            Duration::from_millis(now.wall_ms.saturating_sub(Ts::from(barrier.ts).physical_ms()));
        age > DAY + gc.gc_schedule.life_time && !name.name.starts_with(SCHEDULED_BARRIER_PREFIX)
    });

    let title = if is_stuck || has_forgotten_barrier {
        "The GC safe point stands still".to_string()
    } else {
        let (store, _) = gc
            .stores
            .iter()
            .find(|(_, progress)| progress.reported_at.since(progress.done_at) > 2 * timeout)?;
        format!("Garbage collection on store {} does not finish", store.get())
    };
    let cause = gc.blocked_by.as_ref().map_or(String::new(), |obstacle| format!(": {obstacle}"));
    Some(
        Finding::warning(title, format!("Old versions pile up{cause}."))
            .with_command(suggest("Show its progress", "gc status")),
    )
}

/// Warns about named watches that are far behind, because they hold back garbage collection.
fn watches(inputs: &HealthInputs) -> Vec<Finding> {
    let Some(gc) = &inputs.gc else { return Vec::new() };

    let mut findings = Vec::new();
    for watch in named_watches(&gc.safe_points, inputs.now) {
        if watch.lag_seconds <= WATCH_LAG_SECONDS_MAX {
            continue;
        }

        // The lag stays out of the title, where each change of it would be recorded as an event.
        let title = format!("The watch {} is behind", watch.name);
        let minutes = watch.lag_seconds / 60;
        let advice = format!(
            "Old versions of {minutes} minutes are kept for it. Start its consumer, or remove it."
        );
        let command = suggest("Show all named watches", "watches");
        findings.push(Finding::warning(title, advice).with_command(command));
    }
    findings
}

/// Warns about the quota scopes that are near or over their quota, or have an etcd alarm.
fn quotas(inputs: &HealthInputs) -> Vec<Finding> {
    // The scopes are sorted with the worst first, so the first one without a finding ends the search.
    inputs.quota_usages.iter().map_while(check_quota).take(EXAMPLES_MAX).collect()
}

fn check_quota(usage: &QuotaUsage) -> Option<Finding> {
    let scope = &usage.scope;

    // Only an etcd tenant can have an alarm.
    if let Some(alarm) = &usage.raised_alarm {
        let title = format!("A client of the tenant {scope} has raised the alarm {alarm}");
        let advice = "Its puts fail until `etcdctl alarm disarm`.";
        let command = suggest("Show the etcd tenants", "etcd list");
        return Some(Finding::warning(title, advice).with_subject(scope).with_command(command));
    }

    let state = match usage.percent()? {
        0..90 => return None,
        90..100 => "near",
        _ => "over",
    };
    let finding = match scope {
        QuotaScope::Etcd(_) => Finding::warning(
            format!("The tenant {scope} is {state} its quota"),
            "Above the quota, puts fail. Compact its history, or raise the quota.",
        ),
        QuotaScope::Client(_) | QuotaScope::Keyspace(_) => Finding::warning(
            format!("The quota scope {scope} is {state} its quota"),
            "Above the quota, only reads and deletes work. Delete data, or raise the quota.",
        ),
    };
    Some(finding.with_subject(scope).with_command(suggest("Show all quotas", "quota list")))
}

/// Warns about the etcd tenants that a restore, a promotion or an import has not opened. A standby opens none.
fn closed_tenants(inputs: &HealthInputs) -> Vec<Finding> {
    let BackupState { standby, restores, .. } = &inputs.backups;
    if standby.is_some() || restores.values().any(|restore| restore.is_running(inputs.now.wall_ms))
    {
        return Vec::new();
    }

    let warn = |name| {
        let advice = "Its restore or import has not ended. Unless that is still running, repeat it or delete the \
                      tenant.";
        Finding::warning(format!("The etcd tenant {name} is closed"), advice)
            .with_command(suggest("Show the etcd tenants", "etcd list"))
    };
    inputs.loading_tenants.iter().take(EXAMPLES_MAX).map(warn).collect()
}

/// Warns while an operator has halted scheduling.
fn scheduling(inputs: &HealthInputs) -> Vec<Finding> {
    if !inputs.is_halted {
        return Vec::new();
    }

    let advice = "No replica is repaired or moved until it is resumed.";
    let resume = suggest("Resume it", "config set halt-scheduling false");
    vec![Finding::warning("Scheduling is halted", advice).with_command(resume)]
}

/// Reports the stores that are down, unresponsive, short of disk space or slow.
fn stores(inputs: &HealthInputs) -> Vec<Finding> {
    if inputs.stores.is_empty() {
        let advice =
            "Start a store with this scheduler's address. The first one creates the cluster.";
        return vec![Finding::fault("No store has joined yet", advice)];
    }
    inputs.stores.iter().filter_map(|store| check_store(inputs, store)).collect()
}

/// Returns the most serious problem of one store.
fn check_store(inputs: &HealthInputs, summary: &StoreSummary) -> Option<Finding> {
    let record = &summary.record;
    let id = record.store.id;
    let finding = |level, state, advice: &str| {
        Finding::new(level, format!("Store {} {state}", record.display_name()), advice)
            .with_subject(id)
    };

    if summary.liveness == Liveness::Down {
        let advice = if summary.replicas == 0 {
            "Its replicas were rebuilt on other stores. Start it again, or remove it."
        } else {
            "Its replicas are rebuilt on other stores, where there is space. Start it again, or remove it."
        };
        let remove = suggest("Remove it", format!("store offline {id}"));
        return Some(finding(FindingLevel::Fault, "is down", advice).with_command(remove));
    }

    if inputs.is_silent(summary) {
        let state = if record.has_stopped() { "has stopped" } else { "is not responding" };
        let advice = format!(
            "Start the store at {} again, or check its network. After {} without a heartbeat, its replicas are rebuilt on \
             other stores.",
            record.store.address,
            format_short_duration(inputs.store_timeouts.down)
        );
        return Some(finding(FindingLevel::Fault, state, &advice));
    }

    match record.stats()?.disk_usage() {
        DiskUsage::Full | DiskUsage::Exhausted => {
            let advice = "Its replicas take no new data, so their regions tolerate fewer failures. Free space on its disk, \
                or add a store.";
            Some(finding(FindingLevel::Fault, "has a full disk", advice))
        }
        DiskUsage::Short => {
            let advice = "Free space on its disk, or add a store, before the disk is full.";
            Some(finding(FindingLevel::Warning, "is low on disk space", advice))
        }
        DiskUsage::Enough if record.slow_score() >= SLOW_SCORE_MIN => {
            Some(finding(FindingLevel::Warning, "is slow", "Check its disk and its CPU load."))
        }
        DiskUsage::Enough => None,
    }
}

fn leaderless(inputs: &HealthInputs) -> Option<Finding> {
    let regions = inputs.region_ids(RegionCondition::Leaderless);
    let title = count_phrase(regions.len(), "region has no leader", "regions have no leader")?;
    let advice = "Their keys can be neither read nor written. A region elects a leader within seconds once most of its \
        stores run.";
    Some(Finding::fault(title, advice).with_regions("leaderless", regions))
}

/// Reports the regions whose responding stores form a majority only if those without space are counted.
fn out_of_space(inputs: &HealthInputs) -> Option<Finding> {
    let responding = inputs.stores.iter().filter(|store| !inputs.is_silent(store));
    let responding: BTreeSet<_> = responding.map(|store| store.record.id()).collect();
    let full = inputs.stores.iter().filter(|store| store.record.has_full_disk());
    let full: BTreeSet<_> = full.map(|store| store.record.id()).collect();
    let without_space = inputs.peers_without_snapshot_space();
    if full.is_empty() && without_space.is_empty() {
        return None;
    }

    let is_responding = |peer: &Peer| responding.contains(&peer.store());
    let is_writable = |peer: &Peer| {
        is_responding(peer) && !full.contains(&peer.store()) && !without_space.contains(&peer.id)
    };
    let mut refusing = Vec::new();
    for (record, _) in &inputs.regions {
        if !has_quorum(&record.region, is_writable) && has_quorum(&record.region, is_responding) {
            refusing.push(record.region.id);
        }
    }

    let title = count_phrase(refusing.len(), "region refuses new data", "regions refuse new data")?;
    let advice = "No majority of their stores responds and has disk space. Free space, delete data, start the stores \
        that have stopped, or add a store.";
    Some(Finding::fault(title, advice).with_regions("no-space", refusing))
}

/// Reports regions that lack a replica. That is only a warning if the cluster has too few stores for all replicas.
fn degraded(inputs: &HealthInputs) -> Option<Finding> {
    let regions = inputs.region_ids(RegionCondition::Degraded);
    let title = count_phrase(regions.len(), "region lacks a replica", "regions lack a replica")?;

    let expected = inputs.expected_replicas;
    let finding = if inputs.stores.len() < expected {
        let advice =
            format!("{expected} replicas are required, each on its own store. Add a store.");
        Finding::warning(title, advice)
    } else {
        let advice =
            "A replica is missing, behind or on a faulty store, so they tolerate fewer failures.";
        Finding::fault(title, advice)
    };
    Some(finding.with_regions("degraded", regions))
}

/// Warns about repairs for which no store qualifies.
fn stuck_repairs(inputs: &HealthInputs) -> Option<Finding> {
    let (first, blocked) = inputs.stuck_repairs.examples.first()?;
    let title = match inputs.stuck_repairs.count {
        1 => "The repair of 1 region is stuck".to_string(),
        count => format!("The repairs of {count} regions are stuck"),
    };
    let advice = format!(
        "Region {} is waiting to {blocked}. Add a store that qualifies, or make one of these qualify.",
        first.get()
    );
    let regions = inputs.stuck_repairs.examples.iter().map(|(id, _)| id.get());
    Some(Finding::warning(title, advice).with_regions("stuck", regions))
}

/// Reports regions whose leaders have not sent a heartbeat to this scheduler yet. Any of their replicas may be behind.
fn unreported(inputs: &HealthInputs) -> Option<Finding> {
    let regions = inputs.region_ids(RegionCondition::Unreported);
    let title =
        count_phrase(regions.len(), "region has not reported", "regions have not reported")?;
    let advice = "This is normal for some seconds after a scheduler has started or taken over.";
    Some(Finding::fault(title, advice).with_regions("unreported", regions))
}
