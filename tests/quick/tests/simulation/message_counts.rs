//! Bounds the raft messages that gets, puts and idle time cost when most regions hibernate. The counts are the same on
//! every machine, and `--nocapture` prints them by type.

use bytes::Bytes;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::counts::MessageKind;
use skerry_raftstore::message::{Consistency, RequestContext};
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::script::{ScriptCommand, ScriptRequest, ScriptResponse};
use skerry_sim::trace::{MILLISECOND, Moment, SECOND};

// These bounds are for the whole cluster, and exclude the stores' liveness heartbeats.
const MESSAGES_PER_GET_MAX: f64 = 0.0;
const MESSAGES_PER_PUT_MAX: f64 = 6.0;
const MESSAGES_PER_IDLE_SECOND_MAX: f64 = 0.0;
const MESSAGES_PER_IDLE_SECOND_WITH_DEAD_STORE_MAX: f64 = 0.0;

/// Each of two followers gets an append, and responds to it.
const MESSAGES_PER_PUT_MIN: f64 = 4.0;
/// Each store sends five per second to both others. The rest is slack for the ends of the measurement.
const LIVENESS_HEARTBEATS_PER_SECOND_MAX: f64 = 36.0;

const STORES: usize = 3;
const REGIONS: usize = 64;
/// The number of gets, and of puts. Each goes to a different region.
const REQUESTS: usize = 16;
const REQUEST_INTERVAL: Moment = 200 * MILLISECOND;
/// The simulator loses a few responses, so a request may need several attempts.
const ATTEMPTS_MAX: usize = 3;
const IDLE_SECONDS: u64 = 3;
/// Long enough to notice a dead store, and to replace its leaders.
const FAILOVER_TIME: Moment = 5 * SECOND;
const HIBERNATE_TIMEOUT: Moment = 90 * SECOND;

/// Messages per request or per second.
struct Cost {
    region_messages: f64,
    liveness_heartbeats: f64,
}

/// Returns a setup with the production values of the intervals that cause messages.
fn setup() -> Setup {
    let defaults = RaftConfig::default();
    let mut setup = Setup::new(STORES);
    setup.config.tick_ms = defaults.tick_ms;
    setup.config.log_gc_ticks = defaults.log_gc_ticks;
    setup.config.stale_peer_ticks = defaults.stale_peer_ticks;
    setup.config.report_ticks = defaults.report_ticks;
    // The number of liveness heartbeats must not depend on this.
    setup.config.workers = 3;
    setup
}

fn key_in_region(number: usize) -> Bytes {
    Bytes::from(format!("k{number:03}"))
}

async fn create_idle_regions(lab: &Lab) {
    // Real connections keep their order.
    lab.make_ordered();

    let split_keys: Vec<Bytes> = (1..REGIONS).map(key_in_region).collect();
    lab.must_split_at_all(&split_keys).await;
    wait_until_all_hibernate(lab).await;

    // Leases must outlast the support that was known when the regions were last used.
    lab.sleep(2 * SECOND).await;
}

async fn wait_until_all_hibernate(lab: &Lab) {
    lab.wait_until("all replicas hibernate", HIBERNATE_TIMEOUT, |lab| {
        lab.hibernating_replicas() == STORES * REGIONS
    })
    .await;
}

/// Sends a command directly to a key's leader. A stale route from the scheduler would also wake other replicas.
async fn send_to_leader(lab: &Lab, key: &[u8], command: ScriptCommand) {
    let region = lab.region_of(key).await;
    let (leader, _) = lab.leader_of(region.id).expect("the region has a leader");
    let context = RequestContext::for_region(&region);
    let request = ScriptRequest { store: lab.store_id(leader), context, command };

    for _ in 0..ATTEMPTS_MAX {
        match lab.request(request.clone()).await {
            Some(ScriptResponse::View(_) | ScriptResponse::Written(_)) => return,
            Some(response) => panic!("{request:?} failed: {response:?}"),
            None => {}
        }
    }
    panic!("{request:?} got no response");
}

/// Measures the cost of a request, including all messages until its region hibernates again.
async fn measure_requests(lab: &Lab, unit: &str, command: fn(&[u8]) -> ScriptCommand) -> Cost {
    lab.take_message_counts();
    for key in (0..REQUESTS).map(key_in_region) {
        send_to_leader(lab, &key, command(&key)).await;
        lab.sleep(REQUEST_INTERVAL).await;
    }
    wait_until_all_hibernate(lab).await;
    take_cost(lab, unit, REQUESTS as f64)
}

async fn measure_idle_second(lab: &Lab, unit: &str) -> Cost {
    lab.take_message_counts();
    lab.sleep(IDLE_SECONDS * SECOND).await;
    take_cost(lab, unit, IDLE_SECONDS as f64)
}

/// Divides the messages since the counts were last taken by `unit_count`, and prints the result.
fn take_cost(lab: &Lab, unit: &str, unit_count: f64) -> Cost {
    let counts = lab.take_message_counts();
    let total: u64 = counts.by_label().map(|(_, count)| count).sum();
    let liveness = counts.get(MessageKind::StoreLiveness);
    let region_messages = (total - liveness) as f64 / unit_count;

    println!("messages per {unit}, without store liveness: {region_messages:.1}");
    for (label, count) in counts.by_label().filter(|(_, count)| *count > 0) {
        println!("  {label}: {:.1}", count as f64 / unit_count);
    }
    Cost { region_messages, liveness_heartbeats: liveness as f64 / unit_count }
}

fn put_command(key: &[u8]) -> ScriptCommand {
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Raw, data_key(key), Bytes::from_static(b"value"));
    ScriptCommand::Write(batch)
}

#[test]
fn requests_to_idle_regions_send_a_bounded_number_of_messages() {
    lab::run(&setup(), async |lab| {
        create_idle_regions(&lab).await;
        let get = measure_requests(&lab, "get", |_| ScriptCommand::Read(Consistency::Leader)).await;
        let put = measure_requests(&lab, "put", put_command).await;

        assert!(get.region_messages <= MESSAGES_PER_GET_MAX);
        assert!((MESSAGES_PER_PUT_MIN..=MESSAGES_PER_PUT_MAX).contains(&put.region_messages));
    });
}

#[test]
fn an_idle_cluster_sends_a_bounded_number_of_messages() {
    lab::run(&setup(), async |lab| {
        create_idle_regions(&lab).await;
        let healthy = measure_idle_second(&lab, "idle second").await;

        // Regions are mostly led from the store that split them. Stop another one.
        let region = lab.region_of(&key_in_region(0)).await;
        let (leader, _) = lab.leader_of(region.id).expect("the region has a leader");
        lab.power_off(leader % STORES + 1);
        lab.sleep(FAILOVER_TIME).await;
        let degraded = measure_idle_second(&lab, "idle second with a dead store").await;

        assert!(healthy.region_messages <= MESSAGES_PER_IDLE_SECOND_MAX);
        assert!(healthy.liveness_heartbeats > 0.0);
        assert!(healthy.liveness_heartbeats <= LIVENESS_HEARTBEATS_PER_SECOND_MAX);
        assert!(degraded.region_messages <= MESSAGES_PER_IDLE_SECOND_WITH_DEAD_STORE_MAX);
    });
}
