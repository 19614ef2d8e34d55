//! The checks behind the [verdict](super), and the advice that goes with each finding.

use std::collections::BTreeSet;
use std::time::Duration;

use skerry_net::validity::{RenewalStatus, describe_time_left};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::quota_scope::QuotaScope;
use skerry_proto::types::Ts;
use skerry_raftstore::region::has_quorum;

use super::{Finding, FindingLevel, HealthInputs, RegionCondition, SuggestedCommand, suggest};
use crate::cluster::corruption::HealingState;
use crate::cluster::explain::format_short_duration;
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::saved_time::{ClockConflict, is_behind};
use crate::cluster::summaries::StoreSummary;
use crate::cluster::watches::named_watches;
use crate::gc::GcPhase;
use crate::health::backups;
use crate::state::backup::SCHEDULED_BARRIER_PREFIX;
use crate::state::stores::{Liveness, SLOW_SCORE_MIN};

/// The most regions that a finding names.
const EXAMPLES_MAX: usize = 5;
/// The time that leaders have to report to a new scheduler, and the parts of a split to any.
const REPORT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// A clock that is further from the cluster's time is named.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(5);
/// A recovery puts timestamps a minute ahead.
const TIMESTAMP_LEAD_MAX: Duration = Duration::from_secs(120);
/// A named watch that is further behind gets a warning.
const WATCH_LAG_SECONDS_MAX: u64 = 600;
const DAY: Duration = Duration::from_secs(86_400);

type Check = (&'static str, fn(&HealthInputs) -> Vec<Finding>);

/// The most urgent first.
pub(super) const CHECKS: [Check; 16] = [
    ("alarms", alarms),
    ("regions", |facts| {
        [holes(facts), leaderless(facts), out_of_space(facts), unreported(facts)]
            .into_iter()
            .flatten()
            .collect()
    }),
    ("corruption", corruption),
    ("stores", stores),
    ("replicas", |facts| degraded(facts).into_iter().chain(stuck_repairs(facts)).collect()),
    ("schedulers", schedulers),
    ("clocks", clocks),
    ("zones", super::zones::findings),
    ("backups", |facts| {
        let mut findings =
            backups::findings(&facts.backups, facts.leading_since_ms, facts.now.wall_ms);
        findings.extend(foreign_etcd_keys(facts));
        findings
    }),
    ("certificates", certificates),
    ("gc", |facts| garbage_collection(facts).into_iter().collect::<Vec<_>>()),
    ("locks", |facts| old_lock(facts).into_iter().collect::<Vec<_>>()),
    ("watches", watches),
    ("quotas", quotas),
    ("boundaries", super::boundaries::findings),
    ("scheduling", scheduling),
];

impl Finding {
    pub(super) fn new(
        level: FindingLevel,
        title: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        let title = title.into();
        let advice = advice.into();
        Finding {
            check: "",
            subject: None,
            level,
            title,
            advice,
            regions: Vec::new(),
            command: None,
        }
    }

    pub(super) fn with_command(self, command: SuggestedCommand) -> Finding {
        Finding { command: Some(command), ..self }
    }

    pub(super) fn with_subject(self, subject: impl ToString) -> Finding {
        Finding { subject: Some(subject.to_string()), ..self }
    }

    pub(super) fn with_regions(self, subject: &str, regions: impl Iterator<Item = u64>) -> Finding {
        let regions: Vec<u64> = regions.take(EXAMPLES_MAX).collect();
        let explain = |id| suggest("Explain the first", format!("operator explain {id}"));
        Finding { command: regions.first().map(explain), regions, ..self.with_subject(subject) }
    }
}

fn alarms(facts: &HealthInputs) -> Vec<Finding> {
    let findings =
        facts.alarms.iter().map(|it| Finding::new(FindingLevel::Fault, &it.title, &it.advice));
    findings.map(|it| it.with_command(suggest("When that is done", "alarm disarm"))).collect()
}

/// Looks for keys between two regions, before the first and after the last.
fn holes(facts: &HealthInputs) -> Option<Finding> {
    let regions = || facts.regions.iter().map(|(record, _)| Some(record));
    let mut beside = Vec::new();
    for (left, right) in [None].into_iter().chain(regions()).zip(regions().chain([None])) {
        let end = left.map_or(&[][..], |it| &it.region.end_key);
        let start = right.map_or(&[][..], |it| &it.region.start_key);
        if end != start
            && left
                .iter()
                .chain(&right)
                .all(|it| facts.now.since(it.split_at) > REPORT_GRACE_PERIOD)
        {
            beside.extend(left.or(right).map(|it| it.region.id));
        }
    }
    let title =
        count_phrase(beside.len(), "range of keys has no region", "ranges of keys have no region")?;
    let advice = "Clients cannot find these keys. Start the stores that had them; `skerry ctl recover` rebuilds what is lost.";
    Some(Finding::new(FindingLevel::Fault, title, advice).with_regions("holes", beside.into_iter()))
}

fn corruption(facts: &HealthInputs) -> Vec<Finding> {
    let mut findings: Vec<_> = facts
        .corruptions
        .iter()
        .map(|corruption| {
            let (level, advice) = match &corruption.state {
                HealingState::Waiting(reason) => (
                    FindingLevel::Warning,
                    format!("It waits until its regions can do without it: {reason}."),
                ),
                HealingState::Released => (
                    FindingLevel::Warning,
                    "Its regions get new replicas by themselves. Check its disk and memory.".into(),
                ),
                HealingState::Stuck(reason) => (
                    FindingLevel::Fault,
                    format!("It cannot heal: {reason}. Its log says what to do."),
                ),
            };
            Finding::new(level, format!("The {corruption}"), advice)
        })
        .collect();
    let regions: BTreeSet<_> =
        facts.stores.iter().flat_map(|it| &it.record.report.inconsistent_regions).collect();
    if let Some(title) = count_phrase(
        regions.len(),
        "region has replicas that disagree",
        "regions have replicas that disagree",
    ) {
        let advice = "No majority shows which is right. Start the missing stores, or remove the replica that you distrust.";
        findings.push(
            Finding::new(FindingLevel::Fault, title, advice)
                .with_regions("inconsistent", regions.into_iter().copied()),
        );
    }
    findings
}

fn schedulers(facts: &HealthInputs) -> Vec<Finding> {
    let advice = "Start it again, or check its network. The cluster stops when half of its schedulers are lost.";
    let finding = |member| {
        Finding::new(
            FindingLevel::Fault,
            format!("Scheduler {member} is not responding or lagging"),
            advice,
        )
    };
    facts.silent_members.iter().map(finding).collect()
}

fn clocks(facts: &HealthInputs) -> Vec<Finding> {
    if !facts.is_time_settled {
        let advice = "It issues no timestamps until then. Start a store on another machine, or declare those stores lost.";
        return vec![Finding::new(
            FindingLevel::Fault,
            "The scheduler waits for a store to confirm its clock",
            advice,
        )];
    }
    if let Some(ClockConflict::BehindSavedTime { saved_ms }) = facts.clock_conflict {
        return clocks_behind(facts, saved_ms);
    }
    let mut findings = Vec::new();
    let now_ms = facts.now.wall_ms;
    if facts.clock_conflict == Some(ClockConflict::NoMajority) {
        let advice = "Stores that start refuse keys with a TTL. Start a third machine, or set the wrong clock and \
            restart its processes.";
        findings.push(Finding::new(
            FindingLevel::Fault,
            "Clocks differ, and no majority shows which is right",
            advice,
        ));
    }
    for (node, report) in &facts.nodes {
        let offset = Duration::from_millis(report.wall_ms.abs_diff(now_ms));
        if offset > CLOCK_OFFSET_MAX {
            let way = if report.wall_ms > now_ms { "ahead" } else { "behind" };
            let advice = format!(
                "It differs by {} from the cluster's time, which is used instead. Set that clock. If it is right, and \
                 most clocks agree with it, run `skerry ctl clock confirm`.",
                format_short_duration(offset)
            );
            findings.push(Finding::new(
                FindingLevel::Fault,
                format!("The clock of {node} is {way}"),
                advice,
            ));
        }
    }
    let lead = Duration::from_millis(facts.timestamp_limit_ms.saturating_sub(now_ms));
    if lead > TIMESTAMP_LEAD_MAX {
        let advice = format!(
            "They lead by {}, so a scheduler has run with a wrong clock, or does now. Until the clock has caught up, \
             locks and old versions stay twice as long, and `restore --at` needs a timestamp.",
            format_short_duration(lead)
        );
        findings.push(Finding::new(
            FindingLevel::Warning,
            "Timestamps are ahead of the clock",
            advice,
        ));
    }
    findings
}

/// Names only the clocks that contradict the saved time. Without a cluster's time, no other can be judged.
fn clocks_behind(facts: &HealthInputs, saved_ms: u64) -> Vec<Finding> {
    let title = "Most clocks are behind the time that the cluster had reached";
    let advice = "Stores refuse keys with a TTL. Set the clocks; no restart is needed.";
    let confirm = suggest("If they are right, and were ahead before", "clock confirm");
    let mut findings = vec![Finding::new(FindingLevel::Fault, title, advice).with_command(confirm)];

    for (node, report) in
        facts.nodes.iter().filter(|(_, report)| is_behind(report.wall_ms, saved_ms))
    {
        let offset = format_short_duration(Duration::from_millis(saved_ms - report.wall_ms));
        let advice =
            format!("It is {offset} behind the cluster's last known time. Set that clock.");
        findings.push(Finding::new(
            FindingLevel::Fault,
            format!("The clock of {node} is behind"),
            advice,
        ));
    }
    findings
}

fn old_lock(facts: &HealthInputs) -> Option<Finding> {
    let lock = facts.oldest_lock.as_ref()?;
    let mut place = format!("region {}", lock.region_id);
    if !lock.tenants.is_empty() {
        place += &format!(", among the keys of {}", lock.tenants.join(" and "));
    }
    let advice = format!(
        "Transaction {} began {} ago, and has a lock in {place}. It can delay reads, watches and backups. If its \
         client is stuck or gone, abort it.",
        lock.start_ts,
        format_short_duration(Duration::from_millis(lock.age_ms))
    );
    let finding = Finding::new(FindingLevel::Warning, "A transaction holds an old lock", advice);
    Some(Finding {
        regions: vec![lock.region_id],
        ..finding.with_command(suggest("List the locks", "txn locks"))
    })
}

fn foreign_etcd_keys(facts: &HealthInputs) -> Option<Finding> {
    let count = facts.foreign_etcd_keys;
    if count == 0 {
        return None;
    }

    let title = "The scheduler holds etcd keys that are in no backup";
    let advice = format!(
        "An etcd client has written to the scheduler's port (keys: {count}). Copy its keys to the etcd port of a \
         store, usually 20200. When you have checked the copy, delete them at the scheduler's port."
    );
    Some(Finding::new(FindingLevel::Warning, title, advice).with_subject("etcd-keys"))
}

fn certificate_expiry(facts: &HealthInputs) -> Option<Finding> {
    let now_s = facts.now.wall_ms / 1_000;
    let (holder, validity) =
        facts.certificates().into_iter().min_by_key(|(_, validity)| validity.urgency(now_s))?;
    let level = match validity.renewal(now_s) {
        RenewalStatus::Critical => FindingLevel::Fault,
        RenewalStatus::Overdue => FindingLevel::Warning,
        RenewalStatus::NotDue => return None,
    };

    let time_left = describe_time_left(validity.seconds_left(now_s));
    let title = format!("The certificate of {holder} has {time_left}");
    let advice = "Renew it, or no new connection is made. No node needs a restart.";
    Some(Finding::new(level, title, advice).with_subject("expiry"))
}

/// Names one pair of nodes that cannot connect. One wrong file usually affects many pairs.
fn certificate_refusal(facts: &HealthInputs) -> Option<Finding> {
    facts.nodes.iter().find_map(|(node, report)| {
        let (server, reason) = report.refused_by.first_key_value()?;
        let title = format!("A certificate is refused between {node} and {server}");
        let advice = format!(
            "The first cannot connect to the second, because {reason}. Give all nodes the same authorities and \
             security.node-names. No node needs a restart."
        );
        Some(Finding::new(FindingLevel::Warning, title, advice).with_subject("refusal"))
    })
}

fn certificates(facts: &HealthInputs) -> Vec<Finding> {
    let mut findings: Vec<_> = certificate_expiry(facts).into_iter().collect();
    findings.extend(certificate_refusal(facts));
    for (node, report) in facts.nodes.iter().filter(|(_, report)| !report.tls_error.is_empty()) {
        let advice =
            format!("It keeps the old ones, but would not start again: {}.", report.tls_error);
        findings.push(Finding::new(
            FindingLevel::Warning,
            format!("The new TLS files or roles of {node} cannot be used"),
            advice,
        ));
    }
    findings
}

fn garbage_collection(facts: &HealthInputs) -> Option<Finding> {
    let gc = facts.gc.as_ref()?;
    let now = facts.now;
    let patience = (3 * gc.gc_schedule.interval).max(3 * REPORT_GRACE_PERIOD);
    let is_stuck = matches!(gc.phase, GcPhase::Announce | GcPhase::Resolve) && gc.age > patience;
    // Barriers are meant to hold the safe point, and a schedule's for as long as its interval.
    let is_forgotten = gc.safe_points.barriers(now.wall_ms).any(|(name, barrier)| {
        let age =
            Duration::from_millis(now.wall_ms.saturating_sub(Ts::from(barrier.ts).physical_ms()));
        age > DAY + gc.gc_schedule.life_time && !name.name.starts_with(SCHEDULED_BARRIER_PREFIX)
    });
    let title =
        match gc.stores.iter().find(|(_, it)| it.reported_at.since(it.done_at) > 2 * patience) {
            _ if is_stuck || is_forgotten => "The GC safe point stands still".to_string(),
            behind => format!("Garbage collection on store {} does not finish", behind?.0.get()),
        };
    let cause = gc.blocked_by.as_ref().map_or(String::new(), |obstacle| format!(": {obstacle}"));
    Some(
        Finding::new(FindingLevel::Warning, title, format!("Old versions pile up{cause}."))
            .with_command(suggest("Show its progress", "gc status")),
    )
}

fn watches(facts: &HealthInputs) -> Vec<Finding> {
    let all = facts.gc.iter().flat_map(|gc| named_watches(&gc.safe_points, facts.now));
    let late = all.filter(|watch| watch.lag_seconds > WATCH_LAG_SECONDS_MAX);
    late.map(|watch| {
        // Not in the title, where each change would be an event.
        let minutes = watch.lag_seconds / 60;
        let advice = format!(
            "Old versions of {minutes} minutes are kept for it. Start its consumer, or remove it."
        );
        Finding::new(FindingLevel::Warning, format!("The watch {} is behind", watch.name), advice)
            .with_command(suggest("Show all named watches", "watches"))
    })
    .into_iter()
    .collect::<Vec<_>>()
}

fn quotas(facts: &HealthInputs) -> Vec<Finding> {
    let finding = |usage: &QuotaUsage| {
        if let Some(alarm) = &usage.raised_alarm {
            let title =
                format!("A client of the tenant {} has raised the alarm {alarm}", usage.scope);
            let advice = "Its puts fail until `etcdctl alarm disarm`.";
            return Some(
                Finding::new(FindingLevel::Warning, title, advice)
                    .with_subject(&usage.scope)
                    .with_command(suggest("Show the etcd tenants", "etcd list")),
            );
        }
        let state = match usage.percent()? {
            0..90 => return None,
            90..100 => "near",
            _ => "over",
        };
        let title = format!("The tenant {} is {state} its quota", usage.scope);
        let advice = if matches!(usage.scope, QuotaScope::Etcd(_)) {
            "Beyond it, puts fail. Compact its history, or raise the quota."
        } else {
            "Beyond it, only reads and deletes work. Delete data, or raise the quota."
        };
        Some(
            Finding::new(FindingLevel::Warning, title, advice)
                .with_subject(&usage.scope)
                .with_command(suggest("Show all tenants", "quota list")),
        )
    };
    facts.quota_usages.iter().map_while(finding).take(EXAMPLES_MAX).collect()
}

fn scheduling(facts: &HealthInputs) -> Vec<Finding> {
    let advice = "No replica is repaired or moved until it is resumed.";
    let resume = suggest("Resume it", "config set halt-scheduling false");
    facts
        .is_halted
        .then(|| {
            Finding::new(FindingLevel::Warning, "Scheduling is halted", advice).with_command(resume)
        })
        .into_iter()
        .collect::<Vec<_>>()
}

fn stores(facts: &HealthInputs) -> Vec<Finding> {
    if facts.stores.is_empty() {
        let advice =
            "Start a store with this scheduler's address. The first one creates the cluster.";
        return vec![Finding::new(FindingLevel::Fault, "No store has joined yet", advice)];
    }
    facts.stores.iter().filter_map(|store| check_store(facts, store)).collect()
}

fn check_store(facts: &HealthInputs, summary: &StoreSummary) -> Option<Finding> {
    let record = &summary.record;
    let id = summary.record.store.id;
    let finding = |level, state, advice: &str| {
        Finding::new(level, format!("Store {} {state}", record.display_name()), advice)
            .with_subject(id)
    };
    if summary.liveness == Liveness::Down {
        let advice = match summary.replicas {
            0 => "Its replicas were rebuilt on other stores. Start it again, or remove it.",
            _ => {
                "Its replicas are rebuilt on other stores, where there is space. Start it again, or remove it."
            }
        };
        let remove = suggest("Remove it", format!("store offline {id}"));
        return Some(finding(FindingLevel::Fault, "is down", advice).with_command(remove));
    }
    if facts.is_silent(summary) {
        let state = if record.has_stopped() { "has stopped" } else { "is not responding" };
        let advice = format!(
            "Start the store at {} again, or check its network. After {} without a heartbeat, its replicas are rebuilt on \
             other stores.",
            record.store.address,
            format_short_duration(facts.store_timeouts.down)
        );
        return Some(finding(FindingLevel::Fault, state, &advice));
    }
    match record.heartbeat.as_ref()?.stats.disk_usage() {
        DiskUsage::Full | DiskUsage::Exhausted => {
            let advice = "Its replicas take no new data, so their regions tolerate fewer failures. Free space on its disk, \
                or add a store.";
            Some(finding(FindingLevel::Fault, "has a full disk", advice))
        }
        DiskUsage::Short => {
            let advice = "Free space on its disk, or add a store, before the disk is full.";
            Some(finding(FindingLevel::Warning, "is low on disk space", advice))
        }
        DiskUsage::Enough => (record.slow_score() >= SLOW_SCORE_MIN).then(|| {
            finding(FindingLevel::Warning, "is slow", "Check its disk and its processor load.")
        }),
    }
}

fn leaderless(facts: &HealthInputs) -> Option<Finding> {
    let title = count_phrase(
        facts.region_ids(RegionCondition::Leaderless).count(),
        "region has no leader",
        "regions have no leader",
    )?;
    let advice = "Their keys can be neither read nor written. A region elects a leader within seconds once most of its \
        stores run.";
    Some(
        Finding::new(FindingLevel::Fault, title, advice)
            .with_regions("leaderless", facts.region_ids(RegionCondition::Leaderless)),
    )
}

/// Finds the regions that would have a majority, but for full disks.
fn out_of_space(facts: &HealthInputs) -> Option<Finding> {
    let mut full = BTreeSet::new();
    let mut writable = BTreeSet::new();
    for store in facts.stores.iter().filter(|store| !facts.is_silent(store)) {
        let stores = if store.record.has_full_disk() { &mut full } else { &mut writable };
        stores.insert(store.record.id());
    }
    if full.is_empty() {
        return None;
    }

    let regions = facts.regions.iter().map(|(record, _)| &record.region);
    let refusing: Vec<u64> = regions
        .filter(|region| !has_quorum(region, |peer| writable.contains(&peer.store())))
        .filter(|region| {
            has_quorum(region, |peer| {
                writable.contains(&peer.store()) || full.contains(&peer.store())
            })
        })
        .map(|region| region.id)
        .collect();
    let title = count_phrase(refusing.len(), "region refuses new data", "regions refuse new data")?;
    let advice = "No majority of their stores responds and has disk space. Free space, delete data, start the stores \
        that have stopped, or add a store.";
    Some(
        Finding::new(FindingLevel::Fault, title, advice)
            .with_regions("no-space", refusing.into_iter()),
    )
}

fn degraded(facts: &HealthInputs) -> Option<Finding> {
    let title = count_phrase(
        facts.region_ids(RegionCondition::Degraded).count(),
        "region lacks a replica",
        "regions lack a replica",
    )?;
    let wanted = facts.expected_replicas;
    let stores = facts.stores.len();
    let finding = if stores < wanted {
        let advice = format!("{wanted} replicas are wanted, each on its own store. Add a store.");
        Finding::new(FindingLevel::Warning, title, advice)
    } else {
        let advice = "They still serve clients, but a replica is missing or not responding, so they tolerate fewer failures.";
        Finding::new(FindingLevel::Fault, title, advice)
    };
    Some(finding.with_regions("degraded", facts.region_ids(RegionCondition::Degraded)))
}

fn stuck_repairs(facts: &HealthInputs) -> Option<Finding> {
    let (first, blocked) = facts.stuck_repairs.examples.first()?;
    let title = match facts.stuck_repairs.count {
        1 => "The repair of 1 region is stuck".to_string(),
        count => format!("The repairs of {count} regions are stuck"),
    };
    let advice = format!(
        "Region {} is waiting to {blocked}. Add a store that qualifies, or make one of these qualify.",
        first.get()
    );
    let regions = facts.stuck_repairs.examples.iter().map(|(id, _)| id.get());
    Some(Finding::new(FindingLevel::Warning, title, advice).with_regions("stuck", regions))
}

fn unreported(facts: &HealthInputs) -> Option<Finding> {
    let title = count_phrase(
        facts.region_ids(RegionCondition::Unreported).count(),
        "region has not reported",
        "regions have not reported",
    )?;
    let advice = "This is normal for some seconds after a scheduler has started or taken over.";
    // A group remembers the last leaders, which clients can try meanwhile.
    let has_hints = facts.regions.iter().all(|(record, _)| record.likely_leader().is_some());
    let is_late = facts.regions.iter().any(|(record, it)| {
        *it == RegionCondition::Unreported && facts.now.since(record.split_at) > REPORT_GRACE_PERIOD
    });
    let level = if has_hints && !is_late { FindingLevel::Warning } else { FindingLevel::Fault };
    Some(
        Finding::new(level, title, advice)
            .with_regions("unreported", facts.region_ids(RegionCondition::Unreported)),
    )
}

/// Returns a title such as "2 regions have no leader", unless the count is 0.
pub(super) fn count_phrase(count: usize, one: &str, several: &str) -> Option<String> {
    match count {
        0 => None,
        1 => Some(format!("1 {one}")),
        count => Some(format!("{count} {several}")),
    }
}
