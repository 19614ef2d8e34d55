//! The cost of coordinating cluster-wide background work: a GC round at the scheduler, the planning of a first backup,
//! and the segments of a continuous backup.
//!
//! The coordinators are real. The stores are synthetic: they respond in this process, and hold no data. Each reports
//! a new log position for one of its regions at every poll.
//!
//! Options: `make bench WHAT=background ARGS="stores=300 regions=1000000 segments=5"`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use skerry_backup::cluster::{CallFuture, Cluster};
use skerry_backup::create::{BackupOptions, create};
use skerry_backup::jobs::StoreWorkers;
use skerry_backup::log::{FlushPolicy, SegmentHeader, record};
use skerry_backup::manifest::ClusterMetadata;
use skerry_backup::{ProgressMeter, Repository};
use skerry_base::runtime::{BoxFuture, Runtime};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_client::{Client, Result};
use skerry_client_core::ClientExt as _;
use skerry_client_core::message::{Request, Response};
use skerry_client_core::transport::Transport;
use skerry_net::TokioRuntime;
use skerry_proto::backuppb::CutResponse;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::codec::encode_bytes;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse};
use skerry_proto::gcpb::{KeyRange, RangeDeletion, ReportRequest};
use skerry_proto::metapb::{Peer, Region, RegionEpoch};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{StoreId, Ts};
use skerry_proto::watchpb::{Position, RegionState, RegionsRequest, RegionsResponse};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerGrant, OwnerVerdict};
use skerry_scheduler::gc::{GcPhase, Round};
use skerry_scheduler::state::moment::Moment;
use skerry_server::metrics::cpu_seconds;
use tokio::sync::Notify;

/// The same allocator as in the binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLUSTER_ID: u64 = 1;
/// Long enough that a slow machine gives a high figure instead of a timeout.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Stores that take turns in leading the regions.
struct SyntheticStores {
    count: u64,
    /// In key order. The first peer of each is its leader.
    regions: Vec<Region>,
    timestamps_issued: AtomicU64,
    /// Notified when a backup has finished planning, and begins to read.
    export_started: Notify,
}

impl SyntheticStores {
    fn new(count: u64, region_count: u64) -> SyntheticStores {
        let boundary = |number: u64| {
            if number == 0 || number == region_count {
                return Bytes::new();
            }
            Bytes::from(encode_bytes(format!("key-{number:012}").as_bytes()))
        };
        let region = |number: u64| {
            // Vary the distance between the replicas, so that each store shares regions with many others.
            let distance = 1 + (number / count) % (count / 3);
            let peer = |index: u64| Peer {
                id: 3 * number + index + 1,
                store_id: 1 + (number + index * distance) % count,
                ..Peer::default()
            };
            Region {
                id: number + 1,
                start_key: boundary(number),
                end_key: boundary(number + 1),
                region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
                peers: (0..3).map(peer).collect(),
            }
        };

        SyntheticStores {
            count,
            regions: (0..region_count).map(region).collect(),
            timestamps_issued: AtomicU64::new(0),
            export_started: Notify::new(),
        }
    }

    fn led_by(&self, store: StoreId) -> impl Iterator<Item = &Region> {
        self.regions.iter().skip(store.get() as usize - 1).step_by(self.count as usize)
    }

    fn next_ts(&self) -> u64 {
        let now_ms = 1 + SystemClock.monotonic().as_millis() as u64;
        Ts::compose(now_ms, 0).get() + self.timestamps_issued.fetch_add(1, Ordering::Relaxed)
    }

    fn watch_regions(&self, store: StoreId, request: &RegionsRequest) -> RegionsResponse {
        let is_complete = request.session == 0;
        let sequence = request.sequence + 1;
        let changed = self.led_by(store).take(if is_complete { usize::MAX } else { 1 });
        let states = changed.map(|region| RegionState {
            start: region.start_key.clone(),
            end: region.end_key.clone(),
            position: Some(Position::new(region, sequence)),
            stores: region.peers.iter().map(|peer| peer.store_id).collect(),
            newest_commit: Some(0),
            ..RegionState::default()
        });

        RegionsResponse {
            cluster_id: CLUSTER_ID,
            session: 1,
            sequence,
            is_complete,
            ts: self.next_ts(),
            regions: states.collect(),
            ..RegionsResponse::default()
        }
    }
}

impl Transport for SyntheticStores {
    fn send(&self, store: StoreId, request: Request) -> BoxFuture<'_, Result<Response>> {
        let response = match request {
            Request::Cut(request) => {
                let mut response = CutResponse::default();
                if matches!(request.step(), Step::Prepare | Step::Pin) {
                    response.regions.extend(self.led_by(store).cloned());
                }
                Response::Cut(Box::new(response))
            }
            Request::Export(_) => {
                self.export_started.notify_one();
                return Box::pin(std::future::pending());
            }
            Request::WatchRegions(request) => {
                Response::WatchRegions(Box::new(self.watch_regions(store, &request)))
            }
            Request::WatchDeletions(_) => Response::WatchDeletions(Box::default()),
            other => panic!("synthetic stores do not serve {}", other.name()),
        };

        Box::pin(async move { Ok(response) })
    }

    fn region<'a>(&'a self, boundary: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
        let next = self.regions.partition_point(|region| region.start_key <= boundary);
        let region = &self.regions[next - 1];
        Box::pin(async move { Ok((region.clone(), Some(region.peers[0]))) })
    }

    fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
        Box::pin(async move { Ok(Ts::from(self.next_ts())) })
    }

    fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::current())
    }
}

/// A cluster with API version 1 and no etcd tenants, whose scheduler grants every request.
struct SyntheticCluster(Client);

impl Cluster for SyntheticCluster {
    fn client(&self) -> &Client {
        &self.0
    }

    fn id(&self) -> u64 {
        CLUSTER_ID
    }

    fn random(&self) -> u64 {
        0
    }

    fn check_owner(&self, _: OwnerCheck) -> CallFuture<'_, OwnerVerdict> {
        Box::pin(async { Ok(OwnerVerdict::Owner(OwnerGrant::default())) })
    }

    fn set_barrier(&self, _: String, _: u64, _: Duration) -> CallFuture<'_, bool> {
        Box::pin(async { Ok(true) })
    }

    fn range_deletions<'a>(
        &'a self,
        _: KeyBounds<'a>,
        _: u64,
    ) -> CallFuture<'a, Vec<RangeDeletion>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn metadata(&self) -> CallFuture<'_, ClusterMetadata> {
        Box::pin(async { Ok(ClusterMetadata::default()) })
    }

    fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn etcd_changes(&self, _: ChangesRequest) -> CallFuture<'_, ChangesResponse> {
        unreachable!("there are no tenants")
    }

    fn export_etcd(
        &self,
        _: ExportRequest,
    ) -> LocalBoxStream<'_, skerry_backup::Result<ExportResponse>> {
        unreachable!("there are no tenants")
    }
}

/// Prints the CPU time that the process has used since `cpu_before`.
fn print_row(work: &str, cpu_before: f64, details: &str) {
    println!("| {work} | {:.2} | {details} |", cpu_seconds(None) - cpu_before);
}

fn measure_gc_round(stores: &SyntheticStores) {
    let now = Moment { monotonic: Duration::ZERO, wall_ms: 0 };
    let ids: Vec<_> = (1..=stores.count).map(StoreId::new).collect();
    let done =
        ReportRequest { enforced: 1, resolved_to: 1, collecting_to: 1, ..ReportRequest::default() };
    let cpu_before = cpu_seconds(None);
    let mut longest = Duration::ZERO;

    let mut round = Round::new(now);
    round.begin(1, now);
    for phase in [GcPhase::Announce, GcPhase::Resolve, GcPhase::Collect] {
        assert_eq!(round.phase(), phase);
        for &store in &ids {
            let mut report = done.clone();
            if phase == GcPhase::Resolve {
                for region in stores.led_by(store) {
                    report.free_of_locks.push(KeyRange {
                        start_key: region.start_key.clone(),
                        end_key: region.end_key.clone(),
                    });
                }
            }
            let started_at = SystemClock.monotonic();
            round.record_report(store, report, now);
            longest = longest.max(SystemClock.monotonic() - started_at);
        }
        round.tick(&ids, now);
    }

    assert_eq!(round.phase(), GcPhase::Idle);
    print_row("GC round", cpu_before, &format!("the slowest report took {longest:.1?}"));
}

async fn measure_planning(cluster: &SyntheticCluster, stores: &SyntheticStores) {
    let repository = Repository::in_memory();
    let workers = StoreWorkers::default();
    let meter = ProgressMeter::silent();
    let cpu_before = cpu_seconds(None);
    tokio::select! {
        result = create(cluster, &repository, &workers, BackupOptions::default(), &meter) => {
            panic!("the backup has ended early: {result:?}");
        }
        () = stores.export_started.notified() => {}
    }
    print_row("backup planning", cpu_before, "until the first read");
}

async fn measure_segments(cluster: &SyntheticCluster, count: u64) {
    let repository = Repository::in_memory();
    let finished = Notify::new();
    let mut cpu_before = cpu_seconds(None);
    let mut started_at = SystemClock.monotonic();
    let report = async |header: &SegmentHeader, _: Option<skerry_backup::Error>| {
        let bytes = serde_json::json!(header).to_string().len();
        let elapsed = SystemClock.monotonic() - started_at;
        let details = format!("after {elapsed:.1?}, with a header of {bytes} bytes");
        print_row(&format!("segment {}", header.number), cpu_before, &details);

        cpu_before = cpu_seconds(None);
        started_at = SystemClock.monotonic();
        if header.number >= count {
            finished.notify_one();
        }
    };

    let policy = FlushPolicy { interval: Duration::from_secs(1), ..FlushPolicy::default() };
    tokio::select! {
        result = record(cluster, &repository, policy, report) => panic!("the log has ended: {result:?}"),
        () = finished.notified() => {}
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let is_filter = |argument: &&String| !argument.starts_with("--") && !argument.contains('=');
    if arguments.iter().filter(is_filter).any(|filter| filter != "background") {
        return;
    }
    let option = |prefix: &str, default: u64| {
        let given = arguments.iter().find_map(|argument| argument.strip_prefix(prefix));
        given.map_or(default, |text| text.parse().expect("an option's value is a number"))
    };
    let store_count = option("stores=", 30);
    let region_count = option("regions=", 100_000);
    assert!((3..=region_count).contains(&store_count), "stores must be between 3 and regions");

    let stores = Arc::new(SyntheticStores::new(store_count, region_count));
    println!("| {store_count} stores, {region_count} regions | CPU seconds | details |");
    println!("| --- | --- | --- |");
    measure_gc_round(&stores);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let client = Client::new(stores.clone(), None);
        let cluster = SyntheticCluster(client.with_options(client.options().with_timeout(TIMEOUT)));
        measure_planning(&cluster, &stores).await;
        measure_segments(&cluster, option("segments=", 5)).await;
    });
}
