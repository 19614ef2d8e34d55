//! The Grafana dashboard: a table of panels, and its translation to Grafana's JSON.

use serde_json::{Value, json};

/// A title, one of Grafana's units, and queries with their legends. In a query, `{}` selects the chosen cluster.
type Panel = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

/// The width of Grafana's grid.
const COLUMNS: usize = 24;
/// The width and height of a panel with a single number.
const STAT_SIZE: usize = 4;
/// The width and height of a graph.
const GRAPH_SIZE: usize = 8;

/// The numbers at the top of the dashboard that are red unless they are 0.
#[rustfmt::skip]
const ALERT_PANELS: [Panel; 3] = [
    ("Regions without a leader", "none", &[(r#"sum(skerry_scheduler_faulty_regions{job="$job",fault="no-leader"})"#, "")]),
    ("Stores not responding", "none", &[("sum(skerry_scheduler_store_heartbeat_age_seconds{} > bool 20)", "")]),
    ("Schedulers not responding", "none", &[("sum(1 - skerry_scheduler_member_up{})", "")]),
];

/// The numbers at the top of the dashboard that have no threshold.
#[rustfmt::skip]
const INFO_PANELS: [Panel; 3] = [
    ("Regions", "none", &[("sum(skerry_scheduler_regions{})", "")]),
    ("Data of all replicas", "bytes", &[("sum(skerry_scheduler_store_replica_bytes{})", "")]),
    ("Versions running", "none", &[("count(count by (version, commit) (skerry_build_info{}))", "")]),
];

/// Graphs by row. `[]` is the interval for rates. A histogram's name alone stands for its 99th percentile.
#[rustfmt::skip]
const ROWS: [(&str, [Panel; 3]); 9] = [
    ("Clients", [
        ("Requests", "reqps", &[
            ("sum by (access) (rate(skerry_request_seconds_count{}[]))", "{{access}}"),
            ("sum(rate(skerry_scheduler_timestamps_total{}[]))", "timestamps"),
        ]),
        ("Latency", "s", &[
            ("histogram_quantile(0.5, sum by (access, le) (rate(skerry_request_seconds_bucket{}[])))", "{{access}} p50"),
            ("histogram_quantile(0.99, sum by (access, le) (rate(skerry_request_seconds_bucket{}[])))", "{{access}} p99"),
        ]),
        ("Calls by gRPC status (0 is success)", "reqps", &[
            ("sum by (code) (rate(skerry_rpc_requests_total{}[]))", "{{code}}"),
            ("sum(rate(skerry_storage_unanswered_total{}[]))", "unanswered (a bug)"),
        ]),
    ]),
    ("The steps of a write", [
        ("Log sync, p99", "s", &[("skerry_raft_log_sync_seconds", "{{instance}}")]),
        ("Propose to commit, p99", "s", &[("skerry_raft_commit_seconds", "{{instance}}")]),
        ("Commit to apply, p99", "s", &[("skerry_raft_apply_seconds", "{{instance}}")]),
    ]),
    ("Transactions", [
        ("Lock wait, p99", "s", &[("skerry_lock_wait_seconds", "{{instance}}")]),
        ("Requests waiting for a lock", "none", &[("skerry_lock_waiters{}", "{{instance}}")]),
        ("Conflicts", "ops", &[("sum by (kind) (rate(skerry_txn_conflicts_total{}[]))", "{{kind}}")]),
    ]),
    ("Regions", [
        ("Leaders and replicas", "none", &[
            ("skerry_raft_leaders{}", "leaders {{instance}}"),
            ("skerry_raft_replicas{}", "replicas {{instance}}"),
        ]),
        ("Faulty regions", "none", &[("sum by (fault) (skerry_scheduler_faulty_regions{})", "{{fault}}")]),
        ("Elections and moves", "ops", &[
            ("sum(rate(skerry_raft_elections_won_total{}[]))", "new leaders"),
            ("sum by (result) (rate(skerry_scheduler_operators_ended_total{}[]))", "operators {{result}}"),
        ]),
    ]),
    ("Raft messages", [
        ("Messages sent", "ops", &[("sum by (type) (rate(skerry_raft_sent_messages_total{}[]))", "{{type}}")]),
        ("Messages dropped", "ops", &[
            ("sum(rate(skerry_raft_unsent_messages_total{}[]))", "by the sender"),
            ("sum(rate(skerry_raft_dropped_messages_total{}[]))", "by the receiver"),
        ]),
        ("Hibernating replicas", "none", &[("skerry_raft_sleeping_replicas{}", "{{instance}}")]),
    ]),
    ("Disks", [
        ("Free space", "bytes", &[("skerry_disk_free_bytes{}", "{{instance}}")]),
        ("Compaction backlog", "bytes", &[
            ("sum by (instance) (skerry_engine_pending_compaction_bytes{})", "{{instance}}"),
        ]),
        ("Writes stopped by the engine", "none", &[("skerry_engine_write_stopped{}", "{{instance}}")]),
    ]),
    ("Old versions", [
        ("Age of the safe point", "s", &[
            ("max(skerry_scheduler_gc_lag_seconds{})", "safe point"),
            ("max(skerry_scheduler_gc_life_time_seconds{})", "life time"),
        ]),
        ("Records collected", "ops", &[("rate(skerry_gc_dropped_records_total{}[])", "{{instance}}")]),
        ("Age of the resolved timestamp", "s", &[("max(skerry_scheduler_resolved_ts_lag_seconds{})", "oldest")]),
    ]),
    ("Backups", [
        ("Age of the recovery point", "s", &[("max(skerry_scheduler_recovery_point_age_seconds{})", "recovery point")]),
        ("Age of the last backup", "s", &[("max(skerry_scheduler_backup_age_seconds{})", "last backup")]),
        ("Log and standby lag", "s", &[("max by (copy) (skerry_scheduler_backup_lag_seconds{})", "{{copy}}")]),
    ]),
    ("Processes", [
        ("CPU cores", "none", &[("rate(process_cpu_seconds_total{}[])", "{{instance}}")]),
        ("Memory", "bytes", &[("process_resident_memory_bytes{}", "{{instance}}")]),
        ("File descriptor usage", "percentunit", &[("process_open_fds{} / process_max_fds{}", "{{instance}}")]),
    ]),
];

/// Returns the dashboard in the JSON format that Grafana imports.
pub(super) fn dashboard() -> Value {
    let mut grid = Grid::default();

    let color = |color: &str, from: Option<u32>| json!({ "color": color, "value": from });
    let alarming = ALERT_PANELS
        .map(|definition| (definition, json!([color("green", None), color("red", Some(1))])));
    let neutral = INFO_PANELS.map(|definition| (definition, json!([color("text", None)])));
    for (definition, steps) in alarming.into_iter().chain(neutral) {
        let mut stat = panel("stat", definition);
        stat["fieldConfig"]["defaults"]["thresholds"] =
            json!({ "mode": "absolute", "steps": steps });
        stat["options"] = json!({ "reduceOptions": { "calcs": ["last"] }, "graphMode": "none" });
        grid.place(stat, STAT_SIZE, STAT_SIZE);
    }

    for (title, graphs) in ROWS {
        let heading = json!({ "type": "row", "title": title, "collapsed": false, "panels": [] });
        grid.place(heading, COLUMNS, 1);
        for graph in graphs {
            grid.place(panel("timeseries", graph), GRAPH_SIZE, GRAPH_SIZE);
        }
    }

    json!({
        "uid": "skerry",
        "title": "Skerry",
        "tags": ["skerry"],
        "schemaVersion": 39,
        "refresh": "30s",
        // The cursor is shown in all graphs at once.
        "graphTooltip": 1,
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [
            { "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus" },
            {
                "name": "job", "label": "Cluster", "type": "query", "datasource": datasource(),
                "query": "label_values(skerry_build_info, job)", "refresh": 2,
            },
        ] },
        "panels": grid.panels,
    })
}

/// Lays out panels from left to right. All panels of a line must be equally high, and fill it.
#[derive(Default)]
struct Grid {
    panels: Vec<Value>,
    x: usize,
    y: usize,
}

impl Grid {
    fn place(&mut self, mut panel: Value, width: usize, height: usize) {
        panel["id"] = json!(self.panels.len() + 1);
        panel["gridPos"] = json!({ "x": self.x, "y": self.y, "w": width, "h": height });
        self.panels.push(panel);

        self.x += width;
        if self.x == COLUMNS {
            self.x = 0;
            self.y += height;
        }
    }
}

fn panel(kind: &str, (title, unit, queries): Panel) -> Value {
    let targets = queries.iter().zip('A'..).map(|((query, legend), id)| {
        json!({ "refId": id, "expr": expand_query(query), "legendFormat": legend, "datasource": datasource() })
    });
    json!({
        "type": kind,
        "title": title,
        "datasource": datasource(),
        "fieldConfig": { "defaults": { "unit": unit, "min": 0 }, "overrides": [] },
        "targets": targets.collect::<Value>(),
    })
}

/// Expands `{}`, `[]` and a bare histogram name into PromQL; see [`Panel`] and [`ROWS`].
fn expand_query(query: &str) -> String {
    let query = if query.contains('{') {
        query.to_string()
    } else {
        format!("histogram_quantile(0.99, rate({query}_bucket{{}}[]))")
    };
    query.replace("{}", r#"{job="$job"}"#).replace("[]", "[$__rate_interval]")
}

fn datasource() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}
