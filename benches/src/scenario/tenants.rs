//! Measures the latency of many etcd tenants that each write rarely. Each has its own region and its own connection.

use std::time::Duration;

use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skerry_cli::error::{Error, Result};
use skerry_cli::http::{HttpClient, http_client};
use skerry_cli::security::dialer;
use skerry_net::DialerExt as _;
use skerry_proto::etcdserverpb::PutRequest;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use skerry_server::scheduler_client::SchedulerClient;
use tonic::transport::{Channel, Endpoint, Uri};

use super::paced::measure_during;
use super::quiet::wait_until_settled;
use super::scene::{Report, Scene};

/// About the size of a Kubernetes lease.
const VALUE_BYTES: usize = 600;
/// How many tenants are created at a time.
const CONCURRENT_CREATIONS: usize = 16;
/// How long a new tenant may take to accept its first write.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn play(scene: &Scene<'_>, report: &mut Report) -> Result<()> {
    // The connections may exceed the usual limit of 1,024 open files. If it cannot be raised, connecting fails later.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });

    let schedulers = scene.servers.addresses();
    let stores = SchedulerClient::connect_with(&schedulers, dialer()).await?.stores().await?;
    let http = http_client(schedulers);
    let tenants: Vec<_> = (0..scene.arguments.tenants).zip(stores.iter().cycle()).collect();
    let mut channels = Vec::new();
    for group in tenants.chunks(CONCURRENT_CREATIONS) {
        let creations =
            group.iter().map(|(number, store)| create(&http, *number, &store.etcd_address));
        channels.extend(try_join_all(creations).await?);
    }
    wait_until_settled(scene).await;

    let label = format!("{} tenants: put", channels.len());
    let request = |number: u64| put(channels[number as usize % channels.len()].clone(), number);
    let observe = async {
        tokio::time::sleep(scene.watched()).await;
        Ok(())
    };
    measure_during(report, &label, scene.arguments.rate, request, observe).await
}

/// Creates a tenant, and returns a connection to it through the etcd port `address` once it accepts writes.
async fn create(http: &HttpClient, number: u16, address: &str) -> Result<Channel> {
    let name = format!("bench{number}");
    let tenant = NewEtcdTenant { name: name.clone(), ..NewEtcdTenant::default() };
    http.post(paths::ETCD_TENANTS, &tenant).await?;

    let origin: Uri = format!("http://{name}.localhost").parse()?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.origin(origin);
    let channel = skerry_net::Dialer::default().connect_lazy(&endpoint);

    let first_write = async {
        while !put(channel.clone(), 0).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    tokio::time::timeout(START_TIMEOUT, first_write)
        .await
        .map_err(|_| Error(format!("the tenant {name} accepts no writes at {address}")))?;
    Ok(channel)
}

/// Writes pair `number`, and returns whether that succeeded.
async fn put(channel: Channel, number: u64) -> bool {
    let request = PutRequest {
        key: crate::key(number).into(),
        value: crate::value(number, VALUE_BYTES).into(),
        ..PutRequest::default()
    };
    KvClient::new(channel).put(request).await.is_ok()
}
