//! The application of a disaster seed. It makes one write at a time, and no two values are equal, even across clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_backup::cluster::{Admin as _, Cluster as _, KeyspaceChange};
use skerry_client::{Client, Result};
use skerry_proto::kvrpcpb::{self, Context, DeleteRangeRequest};
use skerry_proto::tikvpb::tikv_server::Tikv as _;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;

use super::admin::{AdminConnection, cluster_info};
use super::history::{ACCOUNTS, ClusterContents, DOCUMENTS, escape_bytes};
use super::lock;
use super::runtime::{between, count_event, now, percent, pick, sleep, trace_event, unique_number};
use super::site::Site;
use crate::trace::{MILLISECOND, Moment, SECOND};

const RAW_KEYS: [&str; 5] = ["raw1", "raw2", "raw3", "raw4", "raw5"];
/// The limit of a scan. It exceeds the number of keys that a cluster ever has.
const PAIRS_MAX: usize = 1_000;

/// Makes random writes until the site stops, at a lower rate after `busy_until`.
pub(super) async fn run(site: Arc<Site>, busy_until: Moment) {
    let connection = AdminConnection::new(&site);
    let client = connection.client();
    loop {
        let pause_max = if now() < busy_until { SECOND } else { 4 * SECOND };
        sleep(between(MILLISECOND, pause_max)).await;

        // A write may fail. The history then allows both outcomes.
        match between(0, 99) {
            0..20 => {
                let _ = transfer(client).await;
            }
            20..30 => {
                let _ = write_document(client).await;
            }
            30..32 => delete_documents(&site).await,
            32..55 => {
                let _ = write_raw(&site, client).await;
            }
            55 => {
                let change = KeyspaceChange::Create(BTreeMap::new());
                let _ = connection.change_keyspace("shop", change).await;
            }
            _ => write_tenant(&site),
        }
    }
}

/// Moves a random amount between two accounts. Accounts begin at 0 and may be overdrawn, so their sum is always 0.
async fn transfer(client: &Client) -> Result<()> {
    let amount = between(1, 100) as i64;
    let mut txn = client.begin().await?;
    for change in [-amount, amount] {
        let account = pick(&ACCOUNTS);
        let old_balance = txn.get(account).await?.map_or(0, |value| balance(&escape_bytes(&value)));
        txn.put(account, format!("{} {}", old_balance + change, unique_number()))?;
    }
    txn.commit().await.map(drop)
}

/// Parses the balance from an account's value, which has the form `<balance> <unique number>`.
pub(super) fn balance(value: &str) -> i64 {
    value
        .split(' ')
        .next()
        .and_then(|number| number.parse().ok())
        .expect("an account's value starts with its balance")
}

async fn write_document(client: &Client) -> Result<()> {
    let mut txn = client.begin().await?;
    match value_or_delete() {
        Some(value) => txn.put(pick(&DOCUMENTS), value)?,
        None => txn.delete(pick(&DOCUMENTS))?,
    }
    txn.commit().await.map(drop)
}

/// Deletes a range of documents. It calls the store directly, because the client library has no request to delete a
/// transactional range.
async fn delete_documents(site: &Site) {
    let region = site.regions.last().expect("a site has regions");
    let api_version =
        site.default_keyspace().map_or(kvrpcpb::ApiVersion::V1, |_| kvrpcpb::ApiVersion::V2);
    let context = Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(region.peers[0]),
        api_version: api_version.into(),
        ..Context::default()
    };
    let request = DeleteRangeRequest {
        context: Some(context),
        start_key: site.txn_keys().to_wire(pick(&DOCUMENTS).as_bytes()),
        end_key: site.txn_keys().to_wire(b"document9"),
        ..DeleteRangeRequest::default()
    };

    let store =
        lock(&site.running).as_ref().expect("the workload ends with its site").store.clone();
    let response = store.drive(store.service.kv_delete_range(tonic::Request::new(request))).await;
    if response.is_ok_and(|response| response.into_inner() == Default::default()) {
        count_event(&site.name, "workload: range deleted");
    }
}

/// Puts or deletes a raw key, or deletes a range of raw keys, in a random keyspace.
async fn write_raw(site: &Site, client: &Client) -> Result<()> {
    let (keyspace, client) = pick(&clients_by_keyspace(site, client));
    let value = value_or_delete();
    let first = between(0, RAW_KEYS.len() as u64 - 1) as usize;
    let is_range = value.is_none() && percent(30);
    let keys = if is_range { &RAW_KEYS[first..] } else { &RAW_KEYS[first..=first] };

    trace_event(&site.name, format_args!("{keyspace}/{keys:?} = {value:?}"));
    for key in keys {
        lock(&site.history).begin_write(&format!("{keyspace}/{key}"), value.clone());
    }
    match value {
        Some(value) => client.raw().put(keys[0], value).await?,
        None if is_range => {
            client.raw().delete_range(keys[0].."raw9").await?;
        }
        None => client.raw().delete_many(keys).await?,
    }

    let ts = site.timestamp().get();
    for key in keys {
        lock(&site.history).acknowledge(&format!("{keyspace}/{key}"), ts);
    }
    Ok(())
}

/// Writes a key of a random tenant, creating the tenant if needed. Sometimes deletes the tenant first, or instead.
fn write_tenant(site: &Site) {
    let name = pick(&["tenant1", "tenant2"]);
    let mut tenants = lock(&site.tenants);

    // Often a new tenant reuses the name at once, so that a backup and the log after it see different tenants.
    let is_deleted = percent(15);
    if is_deleted {
        tenants.by_name.remove(name);
        lock(&site.history).begin_write(name, None);
    }
    if !is_deleted || percent(70) {
        let tenant =
            tenants.create(&NewEtcdTenant { name: name.to_string(), ..NewEtcdTenant::default() });
        // A new tenant is empty at first, and a copy may contain that state too.
        lock(&site.history).begin_write(name, tenant.contents());
        tenant.write(pick(&["a", "b", "c", "d", "e"]), value_or_delete());
        if percent(10) {
            tenant.compact();
        }
    }

    let contents = tenants.by_name.get(name).and_then(|tenant| tenant.contents());
    trace_event(&site.name, format_args!("{name} = {contents:?}"));
    let mut history = lock(&site.history);
    history.begin_write(name, contents);
    history.acknowledge(name, site.timestamp().get());
}

/// Returns a unique value to put, or sometimes `None` for a delete.
fn value_or_delete() -> Option<String> {
    percent(80).then(|| unique_number().to_string())
}

/// Returns the name of each keyspace of the site, and a client for it.
fn clients_by_keyspace(site: &Site, client: &Client) -> Vec<(String, Client)> {
    let metadata = cluster_info(site);
    let keyspaces = metadata.all_keyspaces().into_iter();
    keyspaces
        .map(|(id, name)| (name.unwrap_or_default().to_string(), client.in_keyspace(id)))
        .collect()
}

/// Reads all data as an ordinary client.
pub(super) async fn read_all(site: &Arc<Site>) -> Result<ClusterContents> {
    let connection = AdminConnection::new(site);
    let mut contents = ClusterContents::default();
    for (keyspace, client) in clients_by_keyspace(site, connection.client()) {
        for (key, value) in client.begin().await?.scan(.., PAIRS_MAX).await? {
            contents.transactional.insert(escape_bytes(&key), escape_bytes(&value));
        }
        for (key, value) in client.raw().scan(.., PAIRS_MAX).await? {
            let register = format!("{keyspace}/{}", escape_bytes(&key));
            contents.registers.insert(register, escape_bytes(&value));
        }
    }

    for (name, tenant) in &lock(&site.tenants).by_name {
        if let Some(pairs) = tenant.contents() {
            contents.registers.insert(name.clone(), pairs);
        }
    }
    Ok(contents)
}
