//! `/page/overview`: one field for each section of the page. Its size does not grow with the number of regions.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use serde_json::{Value, json};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::Ts;

use super::{commands, compact};
use crate::api::operators::{EndedShape, OperatorShape};
use crate::api::{Api, Refusal};
use crate::cluster::collection::GcStatus;
use crate::cluster::summaries::StoreSummary;
use crate::health::{Condition, Facts, command};
use crate::schedule::balance::BalancerStatus;
use crate::schedule::operator::{Ended, Operator};
use crate::server::members::Listed;
use crate::state::moment::Moment;
use crate::state::region_tree::{Flow, RegionRecord};
use crate::state::stores::is_reserved_label;

/// The most running operators that are listed.
const RUNNING_MAX: usize = 20;
/// The most finished operators that are listed.
const ENDED_MAX: usize = 5;
/// The most tenants that are listed.
const TENANTS_MAX: usize = 10;

/// What the page shows besides the [`Facts`], copied so that it can be formatted without the mutex.
struct Work {
    /// Bytes per second, by store.
    loads: BTreeMap<u64, Flow>,
    running_count: usize,
    running: Vec<Operator>,
    ended: Vec<Ended>,
    balancers: Vec<BalancerStatus>,
}

impl Work {
    fn gather(api: &Api, facts: &Facts) -> Work {
        let (loads, cluster) = (loads(&facts.regions), api.leader_state.cluster());
        // These queries fail only before bootstrap, when there is nothing to list.
        let running = || cluster.operators().into_iter().flatten();
        let ended = cluster.ended_operators().into_iter().flatten();
        Work {
            loads,
            running_count: running().count(),
            running: running().take(RUNNING_MAX).cloned().collect(),
            ended: ended.take(ENDED_MAX).cloned().collect(),
            balancers: cluster.balancers(facts.now).unwrap_or_default(),
        }
    }
}

/// Adds up the rates of regions: reads load the leader, and writes every replica. A store's own heartbeats would not
/// do, because most of them fall between two reports of its regions and count nothing.
fn loads(regions: &[(Arc<RegionRecord>, Condition)]) -> BTreeMap<u64, Flow> {
    let mut loads = BTreeMap::<u64, Flow>::new();
    for (record, _) in regions {
        let rates = record.rates();
        for peer in &record.region.peers {
            let load = loads.entry(peer.store_id).or_default();
            load.bytes_written = load.bytes_written.saturating_add(rates.bytes_written);
            if record.is_led_from(peer.store()) {
                load.bytes_read = load.bytes_read.saturating_add(rates.bytes_read);
            }
        }
    }
    loads
}

pub(super) async fn overview(State(api): State<Api>) -> Result<Response, Refusal> {
    compact(move || {
        let facts = api.facts()?;
        let work = Work::gather(&api, &facts);
        let running = work.running.iter().map(|it| OperatorShape::new(it, facts.now));
        Ok(json!({
            // A string, because JavaScript would round the number.
            "cluster_id": api.leader_state.id.get().to_string(),
            "version": env!("CARGO_PKG_VERSION"),
            "now_ms": facts.now.wall_ms,
            "findings": facts.verdict().findings,
            "region_count": facts.regions.len(),
            "stores": facts.stores.iter().map(|it| store(&facts, &work, it)).collect::<Value>(),
            "operators": {
                "count": work.running_count,
                "running": running.collect::<Vec<_>>(),
                "ended": work.ended.iter().map(EndedShape::new).collect::<Vec<_>>(),
            },
            "balancers": work.balancers.iter().map(balancer).collect::<Value>(),
            "tenants": {
                "count": facts.tenants.len(),
                "first": Vec::from_iter(facts.tenants.iter().take(TENANTS_MAX)),
                "command": command("Show all", "quota list"),
            },
            "members": api.leader_state.members(&api.address).iter().map(member).collect::<Value>(),
            "collection": facts.collection.as_ref().map(|it| collection(it, facts.now)),
        }))
    })
    .await
}

fn store(facts: &Facts, work: &Work, summary: &StoreSummary) -> Value {
    let (record, is_silent, none) =
        (&summary.record, facts.is_silent(summary), StoreStats::default());
    let stats = record.heartbeat.as_ref().map_or(&none, |heartbeat| &heartbeat.stats);
    let load = work.loads.get(&record.store.id).filter(|_| !is_silent).copied();
    let load = load.unwrap_or_default();
    let labels = record.store.labels.iter().filter(|label| !is_reserved_label(&label.key));
    json!({
        "id": record.store.id,
        "address": record.store.address,
        "labels": labels.map(|label| format!("{}={}", label.key, label.value)).collect::<Value>(),
        "state": summary.liveness.to_string(),
        "silent_seconds": is_silent.then(|| record.silence(facts.now).as_secs()),
        "leaving": summary.leaving.as_ref().map(ToString::to_string),
        "replicas": summary.replicas,
        "leaders": summary.leaders,
        "capacity": stats.capacity,
        "available": stats.available,
        "used": stats.used_size,
        "is_short": stats.disk_usage() > DiskUsage::Enough,
        "read_bytes": load.bytes_read,
        "written_bytes": load.bytes_written,
        "commands": commands::of_store(summary, &work.balancers),
    })
}

fn balancer(status: &BalancerStatus) -> Value {
    json!({
        "name": status.spec.name.text(),
        "paused_seconds": status.pauses_for.map(|pause| pause.as_secs()),
        "summary": status.report.summary,
        "reasons": status.report.reasons,
        "command": commands::of_balancer(status),
    })
}

fn member(listed: &Listed) -> Value {
    json!({
        "name": listed.member.name,
        "url": listed.member.client_urls.first(),
        "role": listed.role(),
        "is_healthy": listed.is_healthy,
        "command": commands::of_member(listed),
    })
}

fn collection(status: &GcStatus, now: Moment) -> Value {
    let physical_ms = |ts: u64| (ts > 0).then(|| Ts::from(ts).physical_ms());
    let barriers = status.marks.barriers(now.wall_ms);
    let barriers = barriers.map(
        |(name, barrier)| json!({ "name": name.to_string(), "at_ms": physical_ms(barrier.ts) }),
    );
    json!({
        "phase": status.phase.name(),
        "safe_point_ms": physical_ms(status.marks.gc()),
        "last_round_ms": status.last.as_ref().map(|last| last.wall_ms),
        "life_time_seconds": status.gc_schedule.life_time.as_secs(),
        "held_back_by": status.obstacle,
        "barriers": barriers.collect::<Value>(),
        "command": command("Start a round now", "gc run"),
    })
}
