//! `/metrics`: the scheduler's state in Prometheus format.
//!
//! Everything comes from tallies, so the cost grows with the number of stores, not of regions.

use std::fmt::{Display, Write as _};

use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;

use super::Api;
use crate::cluster::summaries::StoreSummary;
use crate::operator::Kind;
use crate::region_tree::tally::Tally;
use crate::stores::Liveness;

/// A per-store gauge: name, help text and getter.
type OfStore = (&'static str, &'static str, fn(&StoreSummary, &Tally) -> u64);

const MIB: u64 = 1 << 20;

const KINDS: [Kind; 6] =
    [Kind::Admin, Kind::Replica, Kind::Region, Kind::Leader, Kind::HotRegion, Kind::Split];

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

pub(super) async fn page(State(api): State<Api>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text(&api))
}

fn text(api: &Api) -> String {
    let mut page = Page::default();
    let now = api.tenure.now();
    let cluster = api.tenure.cluster();
    page.gauge("skerry_scheduler_leads", "1 on the leader. Other members have only this metric.");
    page.value("", 1);
    page.gauge("skerry_scheduler_bootstrapped", "1 if there is a cluster.");
    page.value("", u64::from(cluster.is_bootstrapped()));
    // There are no other metrics before bootstrap.
    let (Ok(summaries), Ok(regions)) = (cluster.summaries(now), cluster.region_count()) else {
        return page.text;
    };
    page.gauge("skerry_scheduler_regions", "Regions that are known.");
    page.value("", regions);
    for (name, help, number) in OF_STORES {
        page.gauge(name, help);
        for summary in &summaries {
            let id = summary.record.id();
            let number = cluster.holdings(id).map_or(0, |held| number(summary, held));
            page.value(&format!("{{store=\"{}\"}}", id.get()), number);
        }
    }
    page.gauge("skerry_scheduler_operators", "Changes of regions that are under way.");
    for kind in KINDS {
        let running = cluster.operators().map_or(0, |all| all.filter(|it| it.kind == kind).count());
        page.value(&format!("{{kind=\"{}\"}}", kind.name()), running);
    }
    page.text
}

/// Builds the response text, one metric at a time.
#[derive(Default)]
struct Page {
    text: String,
    name: &'static str,
}

impl Page {
    fn gauge(&mut self, name: &'static str, help: &str) {
        self.name = name;
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} gauge");
    }

    fn value(&mut self, labels: &str, value: impl Display) {
        let _ = writeln!(self.text, "{}{labels} {value}", self.name);
    }
}
