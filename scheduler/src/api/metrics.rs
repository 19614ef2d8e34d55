//! `/metrics`: the scheduler's state in Prometheus format. Only the leader describes the cluster, so a sum over all
//! members counts nothing twice.
//!
//! Counting faulty regions visits all regions, in chunks and on a blocking thread. Everything else comes from tallies.

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use skerry_base::metrics::{Reading, process, render};
use skerry_proto::types::Ts;

use super::handler::Api;
use super::shapes::RecoveryPointShape;
use crate::Result;
use crate::cluster::Cluster;
use crate::cluster::quotas::TenantUsage;
use crate::cluster::summaries::{Fault, StoreSummary};
use crate::health::{Condition, Facts, Level};
use crate::schedule::operator::Kind;
use crate::state::moment::Moment;
use crate::state::region_tree::tally::Tally;
use crate::state::stores::Liveness;

/// A per-store gauge: name, help text and getter.
type OfStore = (&'static str, &'static str, fn(&StoreSummary, &Tally) -> u64);

const MIB: u64 = 1 << 20;
/// Further tenants are added up under one label.
const TENANTS_MAX: usize = 100;

const KINDS: [Kind; 7] = [
    Kind::Admin,
    Kind::Replica,
    Kind::Region,
    Kind::Leader,
    Kind::HotRegion,
    Kind::Split,
    Kind::Merge,
];

const FAULTS: [(&str, Fault); 3] = [
    ("miss-peer", Fault::MissPeer),
    ("down-peer", Fault::DownPeer),
    ("pending-peer", Fault::PendingPeer),
];

const OF_STORES: [OfStore; 8] = [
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

pub(super) async fn page(State(api): State<Api>) -> Response {
    let readings = tokio::task::spawn_blocking(move || of_leader(&api)).await;
    respond(true, readings.unwrap_or_default())
}

/// The page of a member that does not lead.
pub(crate) fn page_of_follower() -> Response {
    respond(false, Vec::new())
}

fn respond(leads: bool, mut readings: Vec<Reading>) -> Response {
    let help = "1 on the leader. Only the leader describes the cluster.";
    readings.push(Reading::new("skerry_scheduler_leads", help, u64::from(leads)));
    readings.extend(process::readings());
    let kind = (header::CONTENT_TYPE, "text/plain; version=0.0.4");
    ([kind], render(Vec::new(), &readings)).into_response()
}

fn of_leader(api: &Api) -> Vec<Reading> {
    let (leader_state, now) = (&api.leader_state, api.leader_state.now());
    let is_bootstrapped = u64::from(leader_state.cluster().is_bootstrapped());
    let mut readings = vec![
        Reading::new("skerry_scheduler_bootstrapped", "1 if there is a cluster.", is_bootstrapped),
        Reading::new(
            "skerry_scheduler_timestamps_total",
            "Timestamps that this leader has allocated.",
            leader_state.timestamps_allocated(),
        ),
    ];
    let (name, help) = ("skerry_scheduler_member_up", "1 while the member responds to its leader.");
    readings.extend(leader_state.members(&api.address).iter().map(|listed| {
        Reading::new(name, help, u64::from(listed.is_healthy)).with("member", &listed.member.name)
    }));
    // These fail before bootstrap, when there is nothing to describe.
    for of_cluster in [of_stores, of_operators, of_collection] {
        readings.extend(of_cluster(&leader_state.cluster(), now).unwrap_or_default());
    }
    if let Ok(facts) = api.facts() {
        readings.extend(of_regions(api, &facts).unwrap_or_default());
        readings.extend(of_health(&facts));
        readings.extend(of_tenants(&facts.tenants));
    }
    readings
}

fn of_stores(cluster: &Cluster, now: Moment) -> Result<Vec<Reading>> {
    let mut summaries = cluster.summaries(now)?;
    summaries.retain(|summary| summary.liveness != Liveness::Tombstone);
    let mut readings = Vec::new();
    for (name, help, number) in OF_STORES {
        for summary in &summaries {
            let id = summary.record.id();
            let number = number(summary, cluster.holdings(id)?);
            readings.push(Reading::new(name, help, number).with("store", id.get()));
        }
    }
    let (name, help) =
        ("skerry_scheduler_store_heartbeat_age_seconds", "Time since the last heartbeat.");
    readings.extend(summaries.iter().map(|StoreSummary { record, .. }| {
        Reading::new(name, help, record.silence(now).as_secs())
            .with("store", record.id().get())
            .with("address", &record.store.address)
    }));
    Ok(readings)
}

fn of_operators(cluster: &Cluster, _: Moment) -> Result<Vec<Reading>> {
    let mut readings = Vec::new();
    let (name, help) = ("skerry_scheduler_operators", "Changes of regions that are under way.");
    for kind in KINDS {
        let running = cluster.operators()?.filter(|operator| operator.kind == kind).count();
        readings.push(Reading::new(name, help, running as u64).with("kind", kind.name()));
    }
    let (name, help) = ("skerry_scheduler_operators_ended_total", "Changes that are over.");
    for kind in KINDS {
        for (result, is_done) in [("done", true), ("abandoned", false)] {
            let reading = Reading::new(name, help, cluster.ended_count(kind, is_done));
            readings.push(reading.with("kind", kind.name()).with("result", result));
        }
    }
    Ok(readings)
}

fn of_collection(cluster: &Cluster, now: Moment) -> Result<Vec<Reading>> {
    let gc = cluster.gc_status(now)?;
    // A timestamp of 0 was never set, so it has lagged for at least as long as this leader has watched.
    let lag = |ts: u64| match ts {
        0 => now.since(cluster.began()).as_secs(),
        ts => now.wall_ms.saturating_sub(Ts::from(ts).physical_ms()) / 1_000,
    };
    Ok(vec![
        Reading::new(
            "skerry_scheduler_gc_lag_seconds",
            "The age of the safe point: younger versions are not collected.",
            lag(gc.marks.gc()),
        ),
        Reading::new(
            "skerry_scheduler_gc_life_time_seconds",
            "For how long old versions must stay; 0 if only clients start collections.",
            gc.gc_schedule.life_time.as_secs(),
        ),
        Reading::new(
            "skerry_scheduler_gc_regions_left",
            "Regions that stores have yet to collect in this round.",
            gc.stores
                .iter()
                .map(|(_, store)| store.report.regions_left)
                .fold(0, u64::saturating_add),
        ),
        Reading::new(
            "skerry_scheduler_resolved_ts_lag_seconds",
            "The age of the newest timestamp at which every replica serves stale reads.",
            lag(cluster.resolved_ts()?),
        ),
    ])
}

fn of_tenants(tenants: &[TenantUsage]) -> Vec<Reading> {
    let stored = |tenant: &str, bytes| {
        let help = "Keys and values of a keyspace or a limited client, in one replica.";
        Reading::new("skerry_scheduler_tenant_stored_bytes", help, bytes).with("tenant", tenant)
    };
    let quota = |it: &TenantUsage| {
        let reading = Reading::new(
            "skerry_scheduler_tenant_quota_bytes",
            "What the tenant may store.",
            it.quota_bytes?,
        );
        Some(reading.with("tenant", &it.tenant))
    };
    let (named, others) = tenants.split_at(tenants.len().min(TENANTS_MAX));
    let others = others.iter().map(|it| it.stored_bytes).reduce(u64::saturating_add);
    let mut readings = Vec::from_iter(named.iter().map(|it| stored(&it.tenant, it.stored_bytes)));
    readings.extend(others.map(|bytes| stored("other", bytes)));
    readings.extend(named.iter().filter_map(quota));
    readings
}

fn of_health(facts: &Facts) -> Vec<Reading> {
    let verdict = facts.verdict();
    let help = "1 while `skerry ctl health` says that the cluster is healthy.";
    let mut readings = vec![Reading::new("skerry_scheduler_healthy", help, verdict.healthy.into())];
    let (name, help) = (
        "skerry_scheduler_health_check",
        "0 if the check finds nothing, 1 for a warning, 2 for a fault.",
    );
    readings.extend(verdict.checks().map(|(check, worst)| {
        let number = worst.map_or(0, |level| if level == Level::Fault { 2 } else { 1 });
        Reading::new(name, help, number).with("check", check)
    }));
    if let Some(status) = &facts.backups.status
        && let Some(age) = status.age(facts.now.wall_ms)
    {
        let help = "The age of the last scheduled backup.";
        readings.push(Reading::new("skerry_scheduler_backup_age_seconds", help, age.as_secs()));
    }
    let recovery_point = RecoveryPointShape::of(&facts.backups, facts.now.wall_ms);
    if let Some(age) = recovery_point.and_then(|point| point.age_seconds) {
        let help = "The age of the newest moment that can be restored; absent if there is none.";
        readings.push(Reading::new("skerry_scheduler_recovery_point_age_seconds", help, age));
    }
    let standby = facts.backups.standby.as_ref().map(|standby| &standby.log);
    for (copy, log) in [("log", facts.backups.log.as_ref()), ("standby", standby)] {
        let help = "How far the continuous backup, or this standby, is behind; 0 without one.";
        let lag = log.map_or(0, |log| log.lag(facts.now.wall_ms).as_secs());
        let reading = Reading::new("skerry_scheduler_backup_lag_seconds", help, lag);
        readings.push(reading.with("copy", copy));
    }
    readings
}

fn of_regions(api: &Api, facts: &Facts) -> Result<Vec<Reading>> {
    let (check, regions) = (api.leader_state.cluster().fault_check(facts.now)?, &facts.regions);
    let faulty = |fault: &str, count: usize| {
        Reading::new("skerry_scheduler_faulty_regions", "Regions by fault.", count as u64)
            .with("fault", fault)
    };
    let leaderless = regions
        .iter()
        .filter(|(it, condition)| it.leader.is_none() || *condition == Condition::Leaderless);
    let mut readings = vec![
        Reading::new("skerry_scheduler_regions", "Regions that are known.", regions.len() as u64),
        faulty("no-leader", leaderless.count()),
    ];
    let count = |fault| regions.iter().filter(|(it, _)| check.is_broken(fault, it)).count();
    readings.extend(FAULTS.map(|(name, fault)| faulty(name, count(fault))));
    Ok(readings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_tenants_are_bounded() {
        let tenant = |id| TenantUsage {
            tenant: format!("client/{id}"),
            stored_bytes: 2,
            quota_bytes: Some(9),
            ..TenantUsage::default()
        };
        let readings = of_tenants(&Vec::from_iter((0..1_000).map(tenant)));
        assert_eq!(readings.len(), 201);
        assert!(render(Vec::new(), &readings).contains(r#"{tenant="other"} 1800"#));
    }
}
