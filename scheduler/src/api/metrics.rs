//! `/metrics`: the scheduler's state in Prometheus format. Only the leader describes the cluster, so a sum over all
//! members counts nothing twice.
//!
//! Counting faulty regions visits all regions, in chunks and on a blocking thread. Everything else comes from tallies.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use skerry_base::metrics::{MetricSample, process, render};
use skerry_proto::types::Ts;

use super::handler::Api;
use super::responses::RecoveryPointInfo;
use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::summaries::{RegionFault, StoreSummary};
use crate::health::{FindingLevel, HealthInputs, RegionCondition};
use crate::schedule::operator::OperatorKind;
use crate::state::moment::Moment;
use crate::state::region_tree::totals::StoreTotals;
use crate::state::stores::Liveness;

/// A per-store gauge: name, help text and getter.
type StoreGauge = (&'static str, &'static str, fn(&StoreSummary, &StoreTotals) -> u64);

const MIB: u64 = 1 << 20;
/// Further quota scopes are added up under one label.
const QUOTA_SCOPES_MAX: usize = 100;

const KINDS: [OperatorKind; 7] = [
    OperatorKind::Admin,
    OperatorKind::Replica,
    OperatorKind::Region,
    OperatorKind::Leader,
    OperatorKind::HotRegion,
    OperatorKind::Split,
    OperatorKind::Merge,
];

const FAULTS: [(&str, RegionFault); 3] = [
    ("miss-peer", RegionFault::MissPeer),
    ("down-peer", RegionFault::DownPeer),
    ("pending-peer", RegionFault::PendingPeer),
];

const STORE_GAUGES: [StoreGauge; 8] = [
    (
        "skerry_scheduler_store_up",
        "1 while the store sends heartbeats and is not being emptied.",
        |summary, _| u64::from(summary.liveness == Liveness::Up),
    ),
    ("skerry_scheduler_store_replicas", "Replicas on the store.", |_, held| {
        held.replicas.len() as u64
    }),
    ("skerry_scheduler_store_leaders", "Regions led by the store.", |_, held| {
        held.leaders.len() as u64
    }),
    ("skerry_scheduler_store_replica_bytes", "Data size of the store's replicas.", |_, held| {
        held.size_mib * MIB
    }),
    (
        "skerry_scheduler_store_pending_replicas",
        "Replicas on the store that lack much of their region.",
        |_, held| held.pending.len() as u64,
    ),
    ("skerry_scheduler_store_capacity_bytes", "Capacity of the store's disk.", |summary, _| {
        summary.record.heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.stats.capacity)
    }),
    ("skerry_scheduler_store_available_bytes", "Free space on the store's disk.", |summary, _| {
        summary.record.heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.stats.available)
    }),
    (
        "skerry_scheduler_store_slow_score",
        "The store's slow score, from 1 (healthy) to 100.",
        |summary, _| {
            summary.record.heartbeat.as_ref().map_or(0, |heartbeat| heartbeat.stats.slow_score)
        },
    ),
];

pub(super) async fn leader_metrics(State(api): State<Api>) -> Response {
    let readings = tokio::task::spawn_blocking(move || leader_readings(&api)).await;
    respond(true, readings.unwrap_or_default())
}

/// The page of a member that does not lead.
pub(crate) fn follower_metrics() -> Response {
    respond(false, Vec::new())
}

fn respond(leads: bool, mut readings: Vec<MetricSample>) -> Response {
    let help = "1 on the leader. Only the leader describes the cluster.";
    readings.push(MetricSample::new("skerry_scheduler_leads", help, u64::from(leads)));
    readings.extend(process::process_samples());
    let kind = (header::CONTENT_TYPE, "text/plain; version=0.0.4");
    ([kind], render(Vec::new(), &readings)).into_response()
}

fn leader_readings(api: &Api) -> Vec<MetricSample> {
    let leader_state = &api.leader_state;
    let now = api.leader_state.now();
    let is_bootstrapped = u64::from(leader_state.cluster().is_bootstrapped());
    let mut readings = vec![
        MetricSample::new(
            "skerry_scheduler_bootstrapped",
            "1 if there is a cluster.",
            is_bootstrapped,
        ),
        MetricSample::new(
            "skerry_scheduler_timestamps_total",
            "Timestamps that this leader has allocated.",
            leader_state.timestamps_allocated(),
        ),
    ];
    let name = "skerry_scheduler_member_up";
    let help = "1 while the member responds to its leader.";
    readings.extend(leader_state.members(&api.address).iter().map(|listed| {
        MetricSample::new(name, help, u64::from(listed.is_healthy))
            .with_label("member", &listed.member.name)
    }));
    // These fail before bootstrap, when there is nothing to describe.
    for of_cluster in [store_readings, operator_readings, gc_readings] {
        readings.extend(of_cluster(&leader_state.cluster(), now).unwrap_or_default());
    }
    if let Ok(facts) = api.health_inputs() {
        readings.extend(region_readings(api, &facts).unwrap_or_default());
        readings.extend(health_readings(&facts));
        readings.extend(quota_readings(&facts.quota_usages));
    }
    readings
}

fn store_readings(cluster: &Cluster, now: Moment) -> Result<Vec<MetricSample>> {
    let mut summaries = cluster.store_summaries(now)?;
    summaries.retain(|summary| summary.liveness != Liveness::Tombstone);
    let mut readings = Vec::new();
    for (name, help, number) in STORE_GAUGES {
        for summary in &summaries {
            let id = summary.record.id();
            let number = number(summary, cluster.store_totals(id)?);
            readings.push(MetricSample::new(name, help, number).with_label("store", id.get()));
        }
    }
    let name = "skerry_scheduler_store_heartbeat_age_seconds";
    let help = "Time since the last heartbeat.";
    readings.extend(summaries.iter().map(|StoreSummary { record, .. }| {
        MetricSample::new(name, help, record.heartbeat_age(now).as_secs())
            .with_label("store", record.id().get())
            .with_label("address", &record.store.address)
    }));
    Ok(readings)
}

fn operator_readings(cluster: &Cluster, _: Moment) -> Result<Vec<MetricSample>> {
    let mut readings = Vec::new();
    let name = "skerry_scheduler_operators";
    let help = "Changes of regions that are under way.";
    for kind in KINDS {
        let running = cluster.operators()?.filter(|operator| operator.kind == kind).count();
        readings
            .push(MetricSample::new(name, help, running as u64).with_label("kind", kind.name()));
    }
    let name = "skerry_scheduler_operators_ended_total";
    let help = "Changes that are over.";
    for kind in KINDS {
        for (result, is_done) in [("done", true), ("abandoned", false)] {
            let reading =
                MetricSample::new(name, help, cluster.finished_operator_count(kind, is_done));
            readings.push(reading.with_label("kind", kind.name()).with_label("result", result));
        }
    }
    Ok(readings)
}

fn gc_readings(cluster: &Cluster, now: Moment) -> Result<Vec<MetricSample>> {
    let gc = cluster.gc_status(now)?;
    // A timestamp of 0 was never set, so it has lagged for at least as long as this leader has watched.
    let lag = |ts: u64| match ts {
        0 => now.since(cluster.started_at()).as_secs(),
        ts => now.wall_ms.saturating_sub(Ts::from(ts).physical_ms()) / 1_000,
    };
    Ok(vec![
        MetricSample::new(
            "skerry_scheduler_gc_lag_seconds",
            "The age of the safe point: younger versions are not collected.",
            lag(gc.safe_points.gc()),
        ),
        MetricSample::new(
            "skerry_scheduler_gc_life_time_seconds",
            "For how long old versions must stay; 0 if only clients start collections.",
            gc.gc_schedule.life_time.as_secs(),
        ),
        MetricSample::new(
            "skerry_scheduler_gc_regions_left",
            "Regions that stores have yet to collect in this round.",
            gc.stores
                .iter()
                .map(|(_, store)| store.report.regions_left)
                .fold(0, u64::saturating_add),
        ),
        MetricSample::new(
            "skerry_scheduler_resolved_ts_lag_seconds",
            "The age of the newest timestamp at which every replica serves stale reads.",
            lag(cluster.resolved_ts()?),
        ),
    ])
}

fn quota_readings(usages: &[QuotaUsage]) -> Vec<MetricSample> {
    let stored = |scope: &str, bytes| {
        let help = "Keys and values of a keyspace or a limited client, in one replica.";
        MetricSample::new("skerry_scheduler_tenant_stored_bytes", help, bytes)
            .with_label("tenant", scope)
    };
    let quota = |it: &QuotaUsage| {
        let reading = MetricSample::new(
            "skerry_scheduler_tenant_quota_bytes",
            "What the tenant may store.",
            it.quota_bytes?,
        );
        Some(reading.with_label("tenant", &it.scope))
    };
    let (named, others) = usages.split_at(usages.len().min(QUOTA_SCOPES_MAX));
    let others = others.iter().map(|it| it.stored_bytes).reduce(u64::saturating_add);
    let mut readings: Vec<_> =
        named.iter().map(|it| stored(&it.scope.to_string(), it.stored_bytes)).collect();
    readings.extend(others.map(|bytes| stored("other", bytes)));
    readings.extend(named.iter().filter_map(quota));
    readings
}

fn health_readings(facts: &HealthInputs) -> Vec<MetricSample> {
    let verdict = facts.evaluate();
    let help = "1 while `skerry ctl health` says that the cluster is healthy.";
    let mut readings =
        vec![MetricSample::new("skerry_scheduler_healthy", help, verdict.healthy.into())];
    let name = "skerry_scheduler_health_check";
    let help = "0 if the check finds nothing, 1 for a warning, 2 for a fault.";
    readings.extend(verdict.checks().map(|(check, worst)| {
        let number = worst.map_or(0, |level| if level == FindingLevel::Fault { 2 } else { 1 });
        MetricSample::new(name, help, number).with_label("check", check)
    }));
    if let Some(status) = &facts.backups.status
        && let Some(age) = status.age(facts.now.wall_ms)
    {
        let help = "The age of the last scheduled backup.";
        readings.push(MetricSample::new(
            "skerry_scheduler_backup_age_seconds",
            help,
            age.as_secs(),
        ));
    }
    let recovery_point = RecoveryPointInfo::from_state(&facts.backups, facts.now.wall_ms);
    if let Some(age) = recovery_point.and_then(|point| point.age_seconds) {
        let help = "The age of the newest moment that can be restored; absent if there is none.";
        readings.push(MetricSample::new("skerry_scheduler_recovery_point_age_seconds", help, age));
    }
    let standby = facts.backups.standby.as_ref().map(|standby| &standby.log);
    for (copy, log) in [("log", facts.backups.log.as_ref()), ("standby", standby)] {
        let help = "How far the continuous backup, or this standby, is behind; 0 without one.";
        let lag = log.map_or(0, |log| log.lag(facts.now.wall_ms).as_secs());
        let reading = MetricSample::new("skerry_scheduler_backup_lag_seconds", help, lag);
        readings.push(reading.with_label("copy", copy));
    }
    readings
}

fn region_readings(api: &Api, facts: &HealthInputs) -> Result<Vec<MetricSample>> {
    let check = api.leader_state.cluster().fault_check(facts.now)?;
    let regions = &facts.regions;
    let faulty = |fault: &str, count: usize| {
        MetricSample::new("skerry_scheduler_faulty_regions", "Regions by fault.", count as u64)
            .with_label("fault", fault)
    };
    let leaderless = regions
        .iter()
        .filter(|(it, condition)| it.leader.is_none() || *condition == RegionCondition::Leaderless);
    let mut readings = vec![
        MetricSample::new(
            "skerry_scheduler_regions",
            "Regions that are known.",
            regions.len() as u64,
        ),
        faulty("no-leader", leaderless.count()),
    ];
    let count = |fault| regions.iter().filter(|(it, _)| check.has_fault(fault, it)).count();
    readings.extend(FAULTS.map(|(name, fault)| faulty(name, count(fault))));
    Ok(readings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_quota_scopes_are_bounded() {
        let usage = |id: u32| QuotaUsage {
            scope: skerry_proto::quota_scope::QuotaScope::Client(id.to_string()),
            stored_bytes: 2,
            quota_bytes: Some(9),
            has_alarm: false,
            raised_alarm: None,
        };
        let readings = quota_readings(&(0..1_000).map(usage).collect::<Vec<_>>());
        assert_eq!(readings.len(), 201);
        assert!(render(Vec::new(), &readings).contains(r#"{tenant="other"} 1800"#));
    }
}
