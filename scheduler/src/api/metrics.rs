//! `/metrics`: the scheduler's state in Prometheus format. Only the leader describes the cluster, so a sum over all
//! members counts nothing twice.
//!
//! The counts of regions come from the shared [survey](crate::health::survey), and all else from running totals.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use skerry_base::metrics::{MetricSample, process, render};
use skerry_proto::types::Ts;

use super::handler::Api;
use super::responses::RecoveryPointInfo;
use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::placement::summaries::StoreSummary;
use crate::cluster::quotas::QuotaUsage;
use crate::health::survey::RegionSurvey;
use crate::health::{FindingLevel, HealthInputs};
use crate::schedule::operator::OperatorKind;
use crate::state::links::percentile;
use crate::state::moment::Moment;
use crate::state::region_tree::totals::StoreTotals;
use crate::state::stores::Liveness;

/// A gauge that has one sample for each store.
struct StoreGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&StoreSummary, &StoreTotals) -> u64,
}

const MIB: u64 = 1 << 20;
/// The maximum number of [quota scopes](crate::cluster::quotas) with a label of their own. The rest are summed under
/// the label `other`.
const QUOTA_SCOPES_MAX: usize = 100;
/// The maximum number of bad links with a sample of their own.
const BAD_LINKS_MAX: usize = 100;

const OPERATOR_KINDS: [OperatorKind; 7] = [
    OperatorKind::Admin,
    OperatorKind::Replica,
    OperatorKind::Region,
    OperatorKind::Leader,
    OperatorKind::HotRegion,
    OperatorKind::Split,
    OperatorKind::Merge,
];

const STORE_GAUGES: [StoreGauge; 8] = [
    StoreGauge {
        name: "skerry_scheduler_store_up",
        help: "1 while the store sends heartbeats and is not being emptied.",
        value: |summary, _| u64::from(summary.liveness == Liveness::Up),
    },
    StoreGauge {
        name: "skerry_scheduler_store_replicas",
        help: "Replicas on the store.",
        value: |_, totals| totals.replicas.len() as u64,
    },
    StoreGauge {
        name: "skerry_scheduler_store_leaders",
        help: "Regions led by the store.",
        value: |_, totals| totals.leaders.len() as u64,
    },
    StoreGauge {
        name: "skerry_scheduler_store_replica_bytes",
        help: "Data size of the store's replicas.",
        value: |_, totals| totals.size_mib * MIB,
    },
    StoreGauge {
        name: "skerry_scheduler_store_pending_replicas",
        help: "Replicas on the store that lack much of their region.",
        value: |_, totals| totals.pending.len() as u64,
    },
    StoreGauge {
        name: "skerry_scheduler_store_capacity_bytes",
        help: "Capacity of the store's disk.",
        value: |summary, _| summary.record.stats().map_or(0, |stats| stats.capacity),
    },
    StoreGauge {
        name: "skerry_scheduler_store_available_bytes",
        help: "Free space on the store's disk.",
        value: |summary, _| summary.record.stats().map_or(0, |stats| stats.available),
    },
    StoreGauge {
        name: "skerry_scheduler_store_slow_score",
        help: "The store's slow score, from 1 (healthy) to 100.",
        value: |summary, _| summary.record.slow_score(),
    },
];

/// Serves the leader's metrics, which describe the cluster and this process.
pub(super) async fn leader_metrics(State(api): State<Api>) -> Response {
    let samples = tokio::task::spawn_blocking(move || leader_samples(&api)).await;
    let is_leader = true;
    respond(is_leader, samples.unwrap_or_default())
}

/// Serves a follower's metrics, which describe only its process.
pub(crate) fn follower_metrics() -> Response {
    let is_leader = false;
    respond(is_leader, Vec::new())
}

/// Renders `samples` together with the metrics that every member has.
fn respond(is_leader: bool, mut samples: Vec<MetricSample>) -> Response {
    let help = "1 on the leader. Only the leader describes the cluster.";
    samples.push(MetricSample::new("skerry_scheduler_leads", help, u64::from(is_leader)));
    samples.extend(process::process_samples());

    let content_type = (header::CONTENT_TYPE, "text/plain; version=0.0.4");
    ([content_type], render(Vec::new(), &samples)).into_response()
}

fn leader_samples(api: &Api) -> Vec<MetricSample> {
    let leader_state = &api.leader_state;
    let now = api.leader_state.now();
    let is_bootstrapped = leader_state.cluster().is_bootstrapped();
    let mut samples = vec![
        MetricSample::new(
            "skerry_scheduler_bootstrapped",
            "1 if there is a cluster.",
            u64::from(is_bootstrapped),
        ),
        MetricSample::new(
            "skerry_scheduler_timestamps_total",
            "Timestamps that this leader has allocated.",
            leader_state.timestamps_allocated.load(Ordering::Relaxed),
        ),
    ];

    let name = "skerry_scheduler_member_up";
    let help = "1 while the member responds to its leader.";
    samples.extend(leader_state.members(&api.address).iter().map(|status| {
        MetricSample::new(name, help, u64::from(status.is_healthy))
            .with_label("member", &status.member.name)
    }));

    // These fail before bootstrap, when there is nothing to describe.
    for collect_samples in [store_samples, operator_samples, gc_samples] {
        samples.extend(collect_samples(&leader_state.cluster(), now).unwrap_or_default());
    }
    if let Ok(survey) = api.survey() {
        let inputs = api.health_inputs();
        if is_bootstrapped {
            samples.extend(region_samples(&survey));
        }
        samples.extend(health_samples(&inputs, &survey));
        samples.extend(link_samples(&inputs));
        samples.extend(quota_samples(&inputs.quota_usages));
    }
    samples
}

fn store_samples(cluster: &Cluster, now: Moment) -> Result<Vec<MetricSample>> {
    let mut summaries = cluster.placement.store_summaries(now)?;
    summaries.retain(|summary| summary.liveness != Liveness::Tombstone);

    let mut samples = Vec::new();
    for gauge in STORE_GAUGES {
        for summary in &summaries {
            let id = summary.record.id();
            let value = (gauge.value)(summary, cluster.placement.store_totals(id)?);
            let sample = MetricSample::new(gauge.name, gauge.help, value);
            samples.push(sample.with_label("store", id.get()));
        }
    }

    let name = "skerry_scheduler_store_heartbeat_age_seconds";
    let help = "Time since the last heartbeat.";
    samples.extend(summaries.iter().map(|StoreSummary { record, .. }| {
        MetricSample::new(name, help, record.heartbeat_age(now).as_secs())
            .with_label("store", record.id().get())
            .with_label("address", &record.store.address)
    }));
    Ok(samples)
}

fn operator_samples(cluster: &Cluster, _: Moment) -> Result<Vec<MetricSample>> {
    let mut samples = Vec::new();
    let name = "skerry_scheduler_operators";
    let help = "Operators that are running.";
    for kind in OPERATOR_KINDS {
        let running =
            cluster.placement.operators()?.filter(|operator| operator.kind == kind).count();
        samples.push(MetricSample::new(name, help, running as u64).with_label("kind", kind.name()));
    }

    let name = "skerry_scheduler_operators_ended_total";
    let help = "Operators that have finished.";
    for kind in OPERATOR_KINDS {
        for (result, is_done) in [("done", true), ("abandoned", false)] {
            let sample = MetricSample::new(
                name,
                help,
                cluster.placement.finished_operator_count(kind, is_done),
            );
            samples.push(sample.with_label("kind", kind.name()).with_label("result", result));
        }
    }
    Ok(samples)
}

fn gc_samples(cluster: &Cluster, now: Moment) -> Result<Vec<MetricSample>> {
    let gc = cluster.gc_status(now)?;
    // A timestamp of 0 was never set, so it has lagged for at least as long as this leader has led.
    let lag = |ts: u64| match ts {
        0 => now.since(cluster.placement.started_at()).as_secs(),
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
            lag(cluster.placement.resolved_ts()?),
        ),
    ])
}

/// Describes each store's network, and names the bad links. A sample for every pair of stores would be too many.
fn link_samples(inputs: &HealthInputs) -> Vec<MetricSample> {
    let mut round_trips: BTreeMap<u64, Vec<Duration>> = BTreeMap::new();
    for link in inputs.links.matrix().links() {
        for store in link.ends {
            round_trips.entry(store).or_default().extend(link.round_trip);
        }
    }

    let mut samples = Vec::new();
    let name = "skerry_scheduler_store_round_trip_seconds";
    let help = "The median round trip from the store to those that share a region with it.";
    for (store, times) in round_trips {
        // Of two links, take the shorter: it decides how long a write waits.
        if let Some(median) = percentile(times, 49) {
            samples.push(
                MetricSample::seconds(name, help, median.as_secs_f64()).with_label("store", store),
            );
        }
    }

    let diagnosis = inputs.links.diagnosis();
    let name = "skerry_scheduler_store_bad_network";
    let help = "1 while most of the store's links are bad.";
    for store in inputs.stores.iter().map(|summary| summary.record.store.id) {
        let is_bad = diagnosis.bad_nodes.iter().any(|(id, _)| *id == store);
        samples.push(MetricSample::new(name, help, u64::from(is_bad)).with_label("store", store));
    }

    let name = "skerry_scheduler_bad_link";
    let help = "1 for a link between two stores that is slow, lossy, one-way or broken.";
    for ([store, peer], fault) in diagnosis.faults().into_iter().take(BAD_LINKS_MAX) {
        let sample = MetricSample::new(name, help, 1).with_label("store", store);
        samples.push(sample.with_label("peer", peer).with_label("fault", fault.name()));
    }
    samples
}

/// Returns the size and quota of each quota scope. For compatibility, these metrics call a scope `tenant`.
fn quota_samples(usages: &[QuotaUsage]) -> Vec<MetricSample> {
    let stored_sample = |scope: &str, bytes| {
        let help = "Keys and values of a keyspace or a limited client, in one replica.";
        MetricSample::new("skerry_scheduler_tenant_stored_bytes", help, bytes)
            .with_label("tenant", scope)
    };
    let (labelled, others) = usages.split_at(usages.len().min(QUOTA_SCOPES_MAX));

    let mut samples = Vec::new();
    for usage in labelled {
        samples.push(stored_sample(&usage.scope.to_string(), usage.stored_bytes));
    }
    if let Some(bytes) = others.iter().map(|usage| usage.stored_bytes).reduce(u64::saturating_add) {
        samples.push(stored_sample("other", bytes));
    }

    let name = "skerry_scheduler_tenant_quota_bytes";
    let help = "The storage quota of a keyspace, a client or an etcd tenant.";
    for usage in labelled {
        if let Some(quota) = usage.quota_bytes {
            samples.push(MetricSample::new(name, help, quota).with_label("tenant", &usage.scope));
        }
    }
    samples
}

/// Returns the results of the health checks, and the age and lag of backups.
fn health_samples(inputs: &HealthInputs, survey: &RegionSurvey) -> Vec<MetricSample> {
    let report = inputs.evaluate_with(survey);
    let help = "1 while `skerry ctl health` says that the cluster is healthy.";
    let mut samples =
        vec![MetricSample::new("skerry_scheduler_healthy", help, report.healthy.into())];

    let name = "skerry_scheduler_health_check";
    let help = "0 if the check finds nothing, 1 for a warning, 2 for a fault.";
    samples.extend(report.checks().map(|(check, worst)| {
        let value = match worst {
            None => 0,
            Some(FindingLevel::Fault) => 2,
            Some(_) => 1,
        };
        MetricSample::new(name, help, value).with_label("check", check)
    }));

    if let Some(status) = &inputs.backups.status
        && let Some(age) = status.age(inputs.now.wall_ms)
    {
        let help = "The age of the last scheduled backup.";
        samples.push(MetricSample::new("skerry_scheduler_backup_age_seconds", help, age.as_secs()));
    }

    let recovery_point = RecoveryPointInfo::from_state(&inputs.backups, inputs.now.wall_ms);
    if let Some(age) = recovery_point.and_then(|point| point.age_seconds) {
        let help = "The age of the newest moment that can be restored; absent if there is none.";
        samples.push(MetricSample::new("skerry_scheduler_recovery_point_age_seconds", help, age));
    }

    let standby = inputs.backups.standby.as_ref().map(|standby| &standby.log);
    for (copy, log) in [("log", inputs.backups.log.as_ref()), ("standby", standby)] {
        let help = "How far the continuous backup, or this standby, is behind; 0 without one.";
        let lag = log.map_or(0, |log| log.lag(inputs.now.wall_ms).as_secs());
        let sample = MetricSample::new("skerry_scheduler_backup_lag_seconds", help, lag);
        samples.push(sample.with_label("copy", copy));

        for tenant in log.iter().flat_map(|log| &log.lagging_tenants) {
            let lag = inputs.now.wall_ms.abs_diff(tenant.reached_ms) / 1_000;
            let sample = MetricSample::new("skerry_scheduler_backup_lag_seconds", help, lag);
            samples.push(sample.with_label("copy", copy).with_label("tenant", &tenant.name));
        }
    }
    samples
}

/// Returns the number of regions, in total and by fault.
fn region_samples(survey: &RegionSurvey) -> Vec<MetricSample> {
    let fault_sample = |fault: &str, count: u64| {
        MetricSample::new("skerry_scheduler_faulty_regions", "Regions by fault.", count)
            .with_label("fault", fault)
    };

    let total = survey.regions.len() as u64;
    let counts = &survey.fault_counts;
    vec![
        MetricSample::new("skerry_scheduler_regions", "Regions that are known.", total),
        fault_sample("no-leader", counts.no_leader),
        fault_sample("miss-peer", counts.miss_peer),
        fault_sample("down-peer", counts.down_peer),
        fault_sample("pending-peer", counts.pending_peer),
        fault_sample("at-risk", counts.at_risk),
    ]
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
        let samples = quota_samples(&(0..1_000).map(usage).collect::<Vec<_>>());
        assert_eq!(samples.len(), 201);
        assert!(render(Vec::new(), &samples).contains(r#"{tenant="other"} 1800"#));
    }
}
