//! The cluster of one row: three nodes with TLS, many regions, and more data than their block caches hold.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use skerry_base::time::splitmix64;
use skerry_client::{Client, Options};
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::SchedulerClient;
use skerry_proto::codec::encode_bytes;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::http::{HttpConnection, Response};
use skerry_tests::text_from_environment;
use skerry_tests::wait::{WAIT_TIMEOUT, sleep_for, until, until_ok};
use skerry_tests::workload::numbered_value;

use crate::is_full_size;

/// The node with the fault. It comes first in every client's list of addresses.
pub(super) const SICK: usize = 0;
pub(super) const HEALTHY: [usize; 2] = [1, 2];

/// Timeouts are the defaults. Sizes are small, so that reads need the disk.
const CONFIGURATION: &str = "rocksdb = { write-buffer-size = '4MiB', block-cache-size = '1MiB' }";
const DISK_MIB: u64 = 512;
/// With 300 regions, the cold values fill the write buffer four times.
const COLD_VALUES: usize = 1_200;
const COLD_VALUE_BYTES: usize = 14 << 10;
const PARALLEL_PUTS: usize = 16;

/// Returns the number of regions. It is a multiple of twelve, so that a third of them divides evenly among workers.
pub(super) fn region_count() -> usize {
    if is_full_size() { 300 } else { 60 }
}

/// Returns a key that lies in this region, both as a raw and as a transactional key.
pub(super) fn key_in(region: usize, name: &str) -> String {
    format!("k{region:05}/{name}")
}

/// Returns one of a region's raw pairs that were written before the drill, and are mostly in table files.
pub(super) fn cold_pair(region: usize, choice: u64) -> (String, Bytes) {
    let number = splitmix64(choice) as usize % (COLD_VALUES / region_count());
    numbered_cold_pair(number * region_count() + region)
}

fn numbered_cold_pair(number: usize) -> (String, Bytes) {
    let key = key_in(number % region_count(), &format!("cold-{number}"));
    (key, numbered_value(number as u64, COLD_VALUE_BYTES))
}

/// Returns a cluster that does not run yet, or `None` if this machine cannot provide it.
pub(super) fn build(more_configuration: &str) -> Option<Cluster> {
    let configuration = format!("{CONFIGURATION}\n{more_configuration}");
    let mut builder = Cluster::builder().config(&configuration).namespaces();
    if let Some(program) = text_from_environment("SKERRY_PROGRAM") {
        builder = builder.program(program.as_ref());
    }
    builder.small_disks(&[DISK_MIB; 3]).slow_disks().skewed_clocks().try_build()
}

/// Starts and fills the cluster. The sick node then leads every third region, the etcd tenant and the schedulers.
pub(super) fn start(cluster: &Cluster) {
    cluster.start();

    let etcd =
        EtcdTestClient::with_dialer(cluster.store(SICK).etcd_address(), cluster.dialer("client"));
    until_ok("the etcd tenant exists", || etcd.put("first", "value"));
    place_scheduler_leader(cluster);

    cluster.ctl_ok("scheduler pause all 600");
    split(cluster);
    place_leaders(cluster);
    put_all(cluster, (0..COLD_VALUES).map(numbered_cold_pair), WAIT_TIMEOUT)
        .expect("the cluster serves");
    until("the cluster is healthy", || cluster.ctl("health").status.success().then_some(()));
}

/// Puts back the leaders that a busy machine has displaced, and lets the balancers work as they do in production.
pub(super) fn resume_balancers(cluster: &Cluster) {
    place_scheduler_leader(cluster);
    place_leaders(cluster);
    cluster.ctl_ok("scheduler pause all 0");
}

fn boundaries() -> Vec<Bytes> {
    (0..=region_count())
        .map(|region| encode_bytes(format!("k{region:05}").as_bytes()).into())
        .collect()
}

fn split(cluster: &Cluster) {
    let schedulers = [cluster.address().to_string()];
    let scheduler = block_on(SchedulerClient::connect_with(&schedulers, cluster.dialer("admin")));
    let scheduler = scheduler.expect("the cluster serves");

    for keys in boundaries().chunks(100) {
        until("the regions are split", || {
            block_on(scheduler.split_regions(keys.to_vec())).ok()?.then_some(())
        });
    }
}

fn place_scheduler_leader(cluster: &Cluster) {
    until("the sick node leads the schedulers", || {
        let address = cluster.store(SICK).scheduler_address();
        cluster.ctl(&format!("scheduler members transfer {address}"));
        (cluster.scheduler_leader() == SICK).then_some(())
    });
}

/// Gives the drill's regions to the nodes in turn, and all others to the sick node. The etcd tenant is among those.
fn place_leaders(cluster: &Cluster) {
    let store_ids = [0, 1, 2].map(|node| cluster.store_id(node));
    let starts = &boundaries()[..region_count()];

    until("the leaders are in place", || {
        let mut are_placed = true;
        for route in cluster.regions().ok()? {
            let region = route.region?;
            let node = starts.binary_search(&region.start_key).map_or(SICK, |number| number % 3);
            if route.leader?.store_id != store_ids[node] {
                let operator = json!({
                    "name": "transfer-leader",
                    "region_id": region.id,
                    "to_store_id": store_ids[node],
                });
                let head = "POST /pd/api/v1/operators\nContent-Type: application/json";
                admin_request(cluster, cluster.address(), head, &operator.to_string());
                are_placed = false;
            }
        }
        if !are_placed {
            sleep_for(Duration::from_millis(500));
        }
        are_placed.then_some(())
    });
}

/// Sends an HTTP request on a new connection. Returns `None` unless a response comes within a few seconds.
pub(super) fn admin_request(
    cluster: &Cluster,
    address: SocketAddr,
    head: &str,
    body: &str,
) -> Option<Response> {
    let request = async {
        let mut http = HttpConnection::open(&cluster.dialer("admin"), address).await?;
        http.request(head, body.as_bytes()).await
    };
    block_on(async { tokio::time::timeout(Duration::from_secs(3), request).await }).ok()?.ok()
}

/// Returns a new client that knows only the last node, and repeats a write whose outcome is unknown.
pub(super) fn connect(cluster: &Cluster) -> skerry_client::Result<Client> {
    let address = cluster.store(HEALTHY[1]).scheduler_address().to_string();
    let client = block_on(Client::connect_with(&address, cluster.dialer("client")))?;
    Ok(client
        .with_options(Options::default().with_repeat_raw_writes(true).with_timeout(WAIT_TIMEOUT)))
}

/// Puts raw pairs, several at a time. All of them must be acknowledged within `timeout`.
pub(super) fn put_all(
    cluster: &Cluster,
    pairs: impl Iterator<Item = (String, Bytes)>,
    timeout: Duration,
) -> skerry_client::Result<()> {
    let client = connect(cluster)?.with_deadline(timeout);
    let puts = stream::iter(pairs).map(|(key, value)| client.raw().put(key, value));
    block_on(puts.buffer_unordered(PARALLEL_PUTS).try_collect())
}
