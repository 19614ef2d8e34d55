//! `/page/overview`: one field for each section of the page. Its size does not grow with the number of regions.
//!
//! `/page/activity`: the [requests of the last hour](crate::state::activity).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use serde_json::Value;
use skerry_proto::activitypb::SlowRequest;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::Ts;

use super::commands;
use super::shapes::{
    Activity, BalancerRow, BarrierRow, Collection, HotKeyRow, MemberRow, Operators, Overview,
    SlowRow, StoreRow, Tenants,
};
use crate::api::handler::{Api, Refusal, compact, sorted};
use crate::api::input::Parameters;
use crate::api::shapes::{EndedShape, OperatorShape};
use crate::cluster::collection::GcStatus;
use crate::cluster::summaries::StoreSummary;
use crate::health::{Condition, Facts, command};
use crate::leader_state::members::Listed;
use crate::schedule::balance::BalancerStatus;
use crate::schedule::operator::{Ended, Operator};
use crate::state::activity::{Hot, STEP};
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
        Ok(sorted(Overview {
            cluster_id: api.leader_state.id.get().to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            now_ms: facts.now.wall_ms,
            findings: facts.verdict().findings,
            region_count: facts.regions.len(),
            stores: facts.stores.iter().map(|it| store(&facts, &work, it)).collect(),
            operators: Operators {
                count: work.running_count,
                running: running.collect(),
                ended: work.ended.iter().map(EndedShape::new).collect(),
            },
            balancers: work.balancers.iter().map(balancer).collect(),
            tenants: Tenants {
                count: facts.tenants.len(),
                first: Vec::from_iter(facts.tenants.iter().take(TENANTS_MAX).cloned()),
                command: command("Show all", "quota list"),
            },
            members: api.leader_state.members(&api.address).iter().map(member).collect(),
            collection: facts.collection.as_ref().map(|it| collection(it, facts.now)),
        }))
    })
    .await
}

fn store(facts: &Facts, work: &Work, summary: &StoreSummary) -> StoreRow {
    let (record, is_silent, none) =
        (&summary.record, facts.is_silent(summary), StoreStats::default());
    let stats = record.heartbeat.as_ref().map_or(&none, |heartbeat| &heartbeat.stats);
    let load = work.loads.get(&record.store.id).filter(|_| !is_silent).copied();
    let load = load.unwrap_or_default();
    let labels = record.store.labels.iter().filter(|label| !is_reserved_label(&label.key));
    StoreRow {
        id: record.store.id,
        address: record.store.address.clone(),
        labels: labels.map(|label| format!("{}={}", label.key, label.value)).collect(),
        state: summary.liveness.to_string(),
        silent_seconds: is_silent.then(|| record.silence(facts.now).as_secs()),
        leaving: summary.leaving.as_ref().map(ToString::to_string),
        replicas: summary.replicas,
        leaders: summary.leaders,
        capacity: stats.capacity,
        available: stats.available,
        used: stats.used_size,
        is_short: stats.disk_usage() > DiskUsage::Enough,
        read_bytes: load.bytes_read,
        written_bytes: load.bytes_written,
        commands: commands::of_store(summary, &work.balancers),
    }
}

fn balancer(status: &BalancerStatus) -> BalancerRow {
    BalancerRow {
        name: status.spec.name.text().into(),
        paused_seconds: status.pauses_for.map(|pause| pause.as_secs()),
        summary: status.report.summary.clone(),
        reasons: status.report.reasons.clone(),
        command: commands::of_balancer(status),
    }
}

fn member(listed: &Listed) -> MemberRow {
    MemberRow {
        name: listed.member.name.clone(),
        url: listed.member.client_urls.first().cloned(),
        role: listed.role().into(),
        is_healthy: listed.is_healthy,
        command: commands::of_member(listed),
    }
}

fn collection(status: &GcStatus, now: Moment) -> Collection {
    let physical_ms = |ts: u64| (ts > 0).then(|| Ts::from(ts).physical_ms());
    let barriers = status.marks.barriers(now.wall_ms);
    let barriers = barriers.map(|(name, barrier)| BarrierRow {
        name: name.to_string(),
        at_ms: physical_ms(barrier.ts),
    });
    Collection {
        phase: status.phase.name().into(),
        safe_point_ms: physical_ms(status.marks.gc()),
        last_round_ms: status.last.as_ref().map(|last| last.wall_ms),
        life_time_seconds: status.gc_schedule.life_time.as_secs(),
        held_back_by: status.obstacle.clone(),
        barriers: barriers.collect(),
        command: command("Start a round now", "gc run"),
    }
}

pub(super) async fn activity(State(api): State<Api>, uri: Uri) -> axum::Json<Value> {
    let shows_keys = Parameters::of(&uri).key("keys") == b"show";
    let key = |key: &[u8]| shows_keys.then(|| key.escape_ascii().to_string());
    let (samples, slow, hot_keys) = {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        (history.samples(), history.slow(), history.hot_keys())
    };
    let slow = slow.into_iter().map(|(store, request): (u64, SlowRequest)| SlowRow {
        at_ms: request.at_ms,
        store,
        region: request.region_id,
        method: request.method,
        key: key(&request.key),
        total_us: request.total_us,
        queue_us: request.queue_us,
        latch_us: request.latch_us,
        lock_us: request.lock_us,
        log_us: request.log_us,
        apply_us: request.apply_us,
    });
    let hot_keys = hot_keys.into_iter().map(|Hot { store, key: hot, reads, writes }| HotKeyRow {
        store,
        region: hot.region_id,
        key: key(&hot.key),
        reads,
        writes,
    });
    axum::Json(sorted(Activity {
        step_seconds: STEP.as_secs(),
        samples,
        slow: slow.collect(),
        hot_keys: hot_keys.collect(),
    }))
}
