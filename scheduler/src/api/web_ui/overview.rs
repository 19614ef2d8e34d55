//! `/page/overview`: one field for each section of the web UI. Its size does not grow with the number of regions.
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

use super::responses::{
    ActivityResponse, BalancerRow, BarrierRow, GcSection, HotKeyRow, MachineRow, MemberRow,
    OperatorsSection, Overview, ProcessUsage, QuotasSection, SlowRequestRow, StoreRow,
};
use super::{backups, commands, links};
use crate::api::handler::{Api, Refusal, compact_response, to_sorted_json};
use crate::api::input::{QueryParameters, bad_request, parse_store_id};
use crate::api::nodes::NodeStatus;
use crate::api::responses::{FinishedOperatorInfo, OperatorInfo};
use crate::cluster::gc::GcStatus;
use crate::cluster::placement::summaries::StoreSummary;
use crate::cluster::watches::named_watches;
use crate::health::{HealthInputs, suggest};
use crate::leader_state::members::MemberStatus;
use crate::schedule::balance::BalancerStatus;
use crate::schedule::operator::{FinishedOperator, Operator};
use crate::state::activity::{HotKeyLoad, Span};
use crate::state::host::host_name;
use crate::state::moment::Moment;
use crate::state::stores::{Liveness, is_reserved_label};

/// The maximum number of running operators that are listed.
const RUNNING_MAX: usize = 20;
/// The maximum number of finished operators that are listed.
const FINISHED_MAX: usize = 5;
/// The maximum number of [quota scopes](crate::cluster::quotas) that are listed.
const QUOTA_SCOPES_MAX: usize = 10;

/// The operators and balancers, copied so that they can be formatted without holding the cluster's mutex.
struct SchedulingStatus {
    running_count: usize,
    running: Vec<Operator>,
    finished: Vec<FinishedOperator>,
    balancers: Vec<BalancerStatus>,
}

impl SchedulingStatus {
    fn collect(api: &Api, inputs: &HealthInputs) -> SchedulingStatus {
        let cluster = api.leader_state.cluster();
        // These queries fail only before bootstrap, when there is nothing to list.
        let running = || cluster.placement.operators().into_iter().flatten();
        let finished = cluster.placement.finished_operators().into_iter().flatten();
        SchedulingStatus {
            running_count: running().count(),
            running: running().take(RUNNING_MAX).cloned().collect(),
            finished: finished.take(FINISHED_MAX).cloned().collect(),
            balancers: cluster.placement.balancers(inputs.now).unwrap_or_default(),
        }
    }
}

/// Serves `/page/overview`.
pub(super) async fn overview(State(api): State<Api>) -> Result<Response, Refusal> {
    compact_response(move || {
        let survey = api.survey()?;
        let inputs = api.health_inputs();
        let scheduling = SchedulingStatus::collect(&api, &inputs);
        let running =
            scheduling.running.iter().map(|operator| OperatorInfo::new(operator, inputs.now));

        Ok(to_sorted_json(Overview {
            cluster_id: api.leader_state.cluster_id.get().to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            now_ms: inputs.now.wall_ms,
            findings: inputs.evaluate_with(&survey).findings,
            region_count: survey.regions.len(),
            stores: inputs
                .stores
                .iter()
                .map(|store| store_row(&api, &inputs, &scheduling, store))
                .collect(),
            machines: machine_rows(api.nodes(&inputs)),
            links: links::section(&inputs),
            events: api.event_log().into_events(),
            operators: OperatorsSection {
                count: scheduling.running_count,
                running: running.collect(),
                ended: scheduling.finished.iter().map(FinishedOperatorInfo::new).collect(),
            },
            balancers: scheduling.balancers.iter().map(balancer_row).collect(),
            quotas: QuotasSection {
                count: inputs.quota_usages.len(),
                first: inputs.quota_usages.iter().take(QUOTA_SCOPES_MAX).cloned().collect(),
                command: suggest("Show all", "quota list"),
            },
            members: api.leader_state.members(&api.address).iter().map(member_row).collect(),
            collection: inputs.gc.as_ref().map(|status| gc_section(status, inputs.now)),
            backups: backups::section(&inputs.backups, inputs.now.wall_ms),
        }))
    })
    .await
}

fn store_row(
    api: &Api,
    inputs: &HealthInputs,
    scheduling: &SchedulingStatus,
    summary: &StoreSummary,
) -> StoreRow {
    let record = &summary.record;
    let is_silent = inputs.is_silent(summary);
    let empty_stats = StoreStats::default();
    let stats = record.stats().unwrap_or(&empty_stats);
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
        silent_seconds: is_silent.then(|| record.heartbeat_age(inputs.now).as_secs()),
        leaving: summary.drain_progress.as_ref().map(ToString::to_string),
        replicas: summary.replicas,
        leaders: summary.leaders,
        capacity: stats.capacity,
        available: stats.available,
        used: stats.used_size,
        is_short: stats.disk_usage() > DiskUsage::Enough,
        read_bytes: load.read_bytes as u64,
        written_bytes: load.written_bytes as u64,
        commands: commands::for_store(summary, &scheduling.balancers),
    }
}

/// Decides which nodes share a row in the table of machines.
#[derive(PartialEq)]
enum MachineKey {
    /// The process id from the node's report.
    Process(u64),
    /// The fallback for a node without a report.
    Host { host: String, is_responding: bool },
}

/// Returns a row for each process. Nodes without a report are grouped by their host.
fn machine_rows(nodes: Vec<NodeStatus>) -> Vec<MachineRow> {
    let mut rows: Vec<(MachineKey, MachineRow)> = Vec::new();
    for NodeStatus { name, host, is_responding, report, .. } in nodes {
        let key = match &report {
            Some(report) => MachineKey::Process(report.process),
            None => MachineKey::Host { host: host.clone(), is_responding },
        };
        if let Some((_, row)) = rows.iter_mut().find(|(row_key, _)| *row_key == key) {
            row.runs.push(name);
            continue;
        }

        let usage = report.and_then(|report| report.stats).map(|stats| ProcessUsage {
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

fn balancer_row(status: &BalancerStatus) -> BalancerRow {
    BalancerRow {
        name: status.spec.name.as_str().into(),
        paused_seconds: status.pause_remaining.map(|pause| pause.as_secs()),
        summary: status.report.summary.clone(),
        reasons: status.report.reasons.clone(),
        command: commands::for_balancer(status),
    }
}

fn member_row(status: &MemberStatus) -> MemberRow {
    MemberRow {
        name: status.member.name.clone(),
        url: status.member.client_urls.first().cloned(),
        role: status.role().into(),
        is_healthy: status.is_healthy,
        command: commands::for_member(status),
    }
}

fn gc_section(status: &GcStatus, now: Moment) -> GcSection {
    // A timestamp of 0 was never set.
    let physical_ms = |ts: u64| (ts > 0).then(|| Ts::from(ts).physical_ms());
    let barriers = status.safe_points.barriers(now.wall_ms);
    let barriers = barriers.map(|(name, barrier)| BarrierRow {
        name: name.to_string(),
        at_ms: physical_ms(barrier.ts),
    });

    GcSection {
        phase: status.phase.name().into(),
        safe_point_ms: physical_ms(status.safe_points.gc()),
        last_round_ms: status.last_round.as_ref().map(|last| last.wall_ms),
        life_time_seconds: status.gc_schedule.life_time.as_secs(),
        held_back_by: status.blocked_by.clone(),
        barriers: barriers.collect(),
        watches: named_watches(&status.safe_points, now).collect(),
        command: suggest("Start a round now", "gc run"),
    }
}

/// Serves `/page/history`: the rates of the last hour or day, for the cluster or for one store.
pub(super) async fn history(State(api): State<Api>, uri: Uri) -> Result<Response, Refusal> {
    let parameters = QueryParameters::from_uri(&uri);
    let span = match parameters.bytes("span") {
        b"" | b"hour" => Span::Hour,
        b"day" => Span::Day,
        _ => return Err(bad_request("span must be hour or day")),
    };
    let store = match parameters.bytes("store") {
        b"" => None,
        id => Some(parse_store_id(&String::from_utf8_lossy(id))?.get()),
    };

    compact_response(move || {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        let step_seconds = span.step().as_secs();
        let samples = history.samples(span, store);
        Ok(ActivityResponse { step_seconds, samples, ..ActivityResponse::default() })
    })
    .await
}

/// Serves `/page/activity`: the rates of the last hour, slow requests and hot keys.
pub(super) async fn activity(State(api): State<Api>, uri: Uri) -> axum::Json<Value> {
    let shows_keys = QueryParameters::from_uri(&uri).bytes("keys") == b"show";
    let formatter = api.leader_state.cluster().placement.key_formatter();
    let format_key = |key: &[u8]| shows_keys.then(|| formatter.key(key));

    let (samples, slow, hot_keys) = {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        (history.samples(Span::Hour, None), history.slow_requests(), history.hot_keys())
    };

    let slow = slow.into_iter().map(|(store, request): (u64, SlowRequest)| SlowRequestRow {
        at_ms: request.at_ms,
        store,
        region: request.region_id,
        method: request.method,
        key: format_key(&request.key),
        total_us: request.total_us,
        queue_us: request.queue_us,
        latch_us: request.latch_us,
        lock_us: request.lock_us,
        log_us: request.log_us,
        apply_us: request.apply_us,
    });
    let hot_keys = hot_keys.into_iter().map(|HotKeyLoad { store, key: hot_key, reads, writes }| {
        HotKeyRow { store, region: hot_key.region_id, key: format_key(&hot_key.key), reads, writes }
    });

    axum::Json(to_sorted_json(ActivityResponse {
        step_seconds: Span::Hour.step().as_secs(),
        samples,
        slow: slow.collect(),
        hot_keys: hot_keys.collect(),
    }))
}
