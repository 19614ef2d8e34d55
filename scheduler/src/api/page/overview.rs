//! `/page/overview`: one field for each section of the page. Its size does not grow with the number of regions.
//!
//! `/page/activity` and `/page/history`: the [recent requests](crate::state::activity).

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use serde_json::Value;
use skerry_proto::activitypb::SlowRequest;
use skerry_proto::metapb::DiskUsage;
use skerry_proto::pdpb::StoreStats;
use skerry_proto::types::Ts;

use super::shapes::{
    Activity, BalancerRow, BarrierRow, Collection, HotKeyRow, MachineRow, MemberRow, Operators,
    Overview, SlowRow, StoreRow, Tenants, Usage,
};
use super::{backups, commands};
use crate::api::handler::{Api, Refusal, compact, sorted};
use crate::api::input::{Parameters, refused, store_id};
use crate::api::nodes::Node;
use crate::api::shapes::{EndedShape, OperatorShape};
use crate::cluster::collection::GcStatus;
use crate::cluster::summaries::StoreSummary;
use crate::cluster::watches::named_watches;
use crate::health::{Facts, command};
use crate::leader_state::members::Listed;
use crate::schedule::balance::BalancerStatus;
use crate::schedule::operator::{Ended, Operator};
use crate::state::activity::{Hot, Span};
use crate::state::host::host_name;
use crate::state::moment::Moment;
use crate::state::stores::{Liveness, is_reserved_label};

/// The most running operators that are listed.
const RUNNING_MAX: usize = 20;
/// The most finished operators that are listed.
const ENDED_MAX: usize = 5;
/// The most tenants that are listed.
const TENANTS_MAX: usize = 10;

/// What the page shows besides the [`Facts`], copied so that it can be formatted without the mutex.
struct Work {
    running_count: usize,
    running: Vec<Operator>,
    ended: Vec<Ended>,
    balancers: Vec<BalancerStatus>,
}

impl Work {
    fn gather(api: &Api, facts: &Facts) -> Work {
        let cluster = api.leader_state.cluster();
        // These queries fail only before bootstrap, when there is nothing to list.
        let running = || cluster.operators().into_iter().flatten();
        let ended = cluster.ended_operators().into_iter().flatten();
        Work {
            running_count: running().count(),
            running: running().take(RUNNING_MAX).cloned().collect(),
            ended: ended.take(ENDED_MAX).cloned().collect(),
            balancers: cluster.balancers(facts.now).unwrap_or_default(),
        }
    }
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
            stores: facts.stores.iter().map(|it| store(&api, &facts, &work, it)).collect(),
            machines: machines(api.nodes(&facts)),
            events: api.event_log().into_events(),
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
            backups: backups::section(&facts.backups, facts.now.wall_ms),
        }))
    })
    .await
}

fn store(api: &Api, facts: &Facts, work: &Work, summary: &StoreSummary) -> StoreRow {
    let (record, is_silent, none) =
        (&summary.record, facts.is_silent(summary), StoreStats::default());
    let stats = record.heartbeat.as_ref().map_or(&none, |heartbeat| &heartbeat.stats);
    let load = api.leader_state.activity().latest(record.store.id).filter(|_| !is_silent);
    let load = load.unwrap_or_default();
    let labels = record.store.labels.iter().filter(|label| !is_reserved_label(&label.key));
    let state = match summary.liveness {
        Liveness::Down | Liveness::Tombstone => "Down",
        _ if record.has_stopped() => "Stopped",
        _ if is_silent => "Not responding",
        Liveness::Disconnected => "Not reported yet",
        Liveness::Offline => "Being emptied",
        Liveness::Up => "Up",
    };
    StoreRow {
        id: record.store.id,
        host: host_name(&record.store.address).map(String::from),
        address: record.store.address.clone(),
        labels: labels.map(|label| format!("{}={}", label.key, label.value)).collect(),
        state: state.into(),
        silent_seconds: is_silent.then(|| record.silence(facts.now).as_secs()),
        leaving: summary.leaving.as_ref().map(ToString::to_string),
        replicas: summary.replicas,
        leaders: summary.leaders,
        capacity: stats.capacity,
        available: stats.available,
        used: stats.used_size,
        is_short: stats.disk_usage() > DiskUsage::Enough,
        read_bytes: load.read_bytes as u64,
        written_bytes: load.written_bytes as u64,
        commands: commands::of_store(summary, &work.balancers),
    }
}

/// Returns a row for each process. Nodes without a report are grouped by their host.
fn machines(nodes: Vec<Node>) -> Vec<MachineRow> {
    let mut rows: Vec<(_, MachineRow)> = Vec::new();
    for Node { name, host, is_responding, report } in nodes {
        let key = report.as_ref().map(|it| it.process).ok_or((host.clone(), is_responding));
        if let Some((_, row)) = rows.iter_mut().find(|(known, _)| *known == key) {
            row.runs.push(name);
            continue;
        }
        let usage = report.and_then(|it| it.stats).map(|stats| Usage {
            version: stats.version,
            uptime_seconds: stats.uptime_ms / 1_000,
            used_cores: stats.used_millicores as f64 / 1_000.0,
            cores: stats.cores,
            resident_bytes: stats.resident_bytes,
            memory_bytes: stats.memory_bytes,
        });
        rows.push((key, MachineRow { host, runs: vec![name], is_responding, usage }));
    }
    rows.sort_by(|(_, one), (_, other)| one.host.cmp(&other.host));
    rows.into_iter().map(|(_, row)| row).collect()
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
        watches: named_watches(&status.marks, now).collect(),
        command: command("Start a round now", "gc run"),
    }
}

pub(super) async fn history(State(api): State<Api>, uri: Uri) -> Result<Response, Refusal> {
    let parameters = Parameters::of(&uri);
    let span = match parameters.key("span") {
        b"" | b"hour" => Span::Hour,
        b"day" => Span::Day,
        _ => return Err(refused("span is hour or day")),
    };
    let store = match parameters.key("store") {
        b"" => None,
        id => Some(store_id(&String::from_utf8_lossy(id))?.get()),
    };
    compact(move || {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        let (step_seconds, samples) = (span.step().as_secs(), history.samples(span, store));
        Ok(Activity { step_seconds, samples, ..Activity::default() })
    })
    .await
}

pub(super) async fn activity(State(api): State<Api>, uri: Uri) -> axum::Json<Value> {
    let shows_keys = Parameters::of(&uri).key("keys") == b"show";
    let formatter = super::key_formatter(&api.leader_state.cluster());
    let key = |key: &[u8]| shows_keys.then(|| formatter.key(key));
    let (samples, slow, hot_keys) = {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        (history.samples(Span::Hour, None), history.slow(), history.hot_keys())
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
        step_seconds: Span::Hour.step().as_secs(),
        samples,
        slow: slow.collect(),
        hot_keys: hot_keys.collect(),
    }))
}
