//! The tenants of etcd's API, as an admin reaches them: their records at the scheduler, and their data on the main
//! ports of stores. `ctl etcd`, backups and restores use it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use skerry_client::grpc::{SchedulerClient, describe, endpoint};
use skerry_etcd::{Request, TenantId};
use skerry_proto::etcdpb::backup_client::BackupClient;
use skerry_proto::etcdpb::etcd_client::EtcdClient;
use skerry_proto::etcdpb::{
    ChangesRequest, ChangesResponse, Command, ExecuteRequest, ExportRequest, ExportResponse, Load,
};
use skerry_proto::etcdserverpb::RangeRequest;
use skerry_proto::metapb::Store;
use skerry_scheduler::api::etcd::EtcdTenantShape;
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::error::{Error, Result};
use crate::http::{Http, decoded};

/// The revision of a restored or imported tenant follows the cluster's clock, faster than a tenant can be written. It
/// counts from 2026, and so for 30 years stays within the 14 digits that Lua prints.
const REVISIONS_PER_MS: i64 = 100;
const REVISIONS_SINCE_MS: u64 = 1_767_225_600_000;
/// For a clock that is far behind.
const REVISION_MIN: i64 = 1_000_000_000;

/// Longer than a store retries a command itself.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPTS_MAX: u32 = 20;
const PAUSE: Duration = Duration::from_millis(100);
/// After this time a store has heard of a new tenant by itself.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// What a store with the default settings takes at once.
const LOAD_BYTES: usize = 1 << 20;

pub(crate) struct EtcdAdmin {
    pub(crate) scheduler: Arc<SchedulerClient>,
    pub(crate) http: Http,
    /// By address.
    channels: RefCell<BTreeMap<String, Channel>>,
    /// Shrinks if the stores take less.
    load_bytes: Cell<usize>,
}

impl EtcdAdmin {
    pub(crate) fn new(scheduler: Arc<SchedulerClient>, addresses: &[String]) -> EtcdAdmin {
        let http = Http::new(addresses.to_vec()).dialing(scheduler.dialer().clone());
        EtcdAdmin { scheduler, http, channels: RefCell::default(), load_bytes: LOAD_BYTES.into() }
    }

    pub(crate) async fn list(&self) -> Result<Vec<EtcdTenantShape>> {
        self.http.get(paths::ETCD_TENANTS).await
    }

    pub(crate) async fn get(&self, name: &str) -> Result<EtcdTenantShape> {
        self.http.get(&paths::with(paths::ETCD_TENANT, name)).await
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<EtcdTenantShape> {
        decoded(self.http.delete(&paths::with(paths::ETCD_TENANT, name)).await?)
    }

    /// Returns when the tenant serves, or takes loads.
    pub(crate) async fn create(&self, new: NewEtcdTenant) -> Result<EtcdTenantShape> {
        let tenant: EtcdTenantShape = decoded(self.http.post(paths::ETCD_TENANTS, &new).await?)?;
        // A store may still have an earlier tenant of this name. A command for the new id makes it ask.
        let announce = async |store: &Store| {
            let request = ExecuteRequest { tenant_id: tenant.id, command: Some(any_read()) };
            let mut client = EtcdClient::new(self.channel(&store.address).ok()?);
            timeout(ANNOUNCE_TIMEOUT, client.execute(request)).await.ok()
        };
        join_all(self.scheduler.stores().await?.iter().map(announce)).await;
        self.is_loading(tenant.id).await.map_err(|error| {
            Error(format!("the etcd tenant {} exists, but does not serve yet: {error}", new.name))
        })?;
        Ok(tenant)
    }

    /// Asks the tenant itself, because the scheduler hears late of the end of a load.
    pub(crate) async fn is_loading(&self, tenant_id: u32) -> Result<bool> {
        match self.execute(tenant_id, any_read()).await {
            Ok(()) => Ok(false),
            Err(status) if is(&status, skerry_etcd::Error::TENANT_LOADING) => Ok(true),
            Err(status) => Err(Error(describe(&status))),
        }
    }

    /// Creates a tenant from data of this `revision`, which `fill` passes to [`EtcdAdmin::load`].
    pub(crate) async fn create_filled(
        &self,
        new: NewEtcdTenant,
        revision: i64,
        fill: impl AsyncFnOnce(u32) -> Result<()>,
    ) -> Result<EtcdTenantShape> {
        let tenant = self.create(NewEtcdTenant { needs_load: true, ..new }).await?;
        if let Err(error) = fill(tenant.id).await {
            // The name may be another tenant's by now. If this one stays, it serves no client.
            if self.get(&tenant.name).await.is_ok_and(|it| it.id == tenant.id) {
                let _ = self.delete(&tenant.name).await;
            }
            return Err(error);
        }
        let revision = self.open(tenant.id, revision).await?;
        let state = "serving".to_string();
        Ok(EtcdTenantShape { state, revision: Some(revision), stored_bytes: None, ..tenant })
    }

    /// Ends the load of data of this `revision`. Returns the tenant's first revision.
    pub(crate) async fn open(&self, tenant_id: u32, revision: i64) -> Result<i64> {
        let revision = first_revision(revision, self.scheduler.timestamp().await?.physical_ms());
        self.load(tenant_id, Load { revision, ..Load::default() }).await.map(|()| revision)
    }

    /// Writes leases and keys, in as many commands as it takes.
    pub(crate) async fn load(&self, tenant_id: u32, load: Load) -> Result<()> {
        let mut stack = vec![load];
        while let Some(mut load) = stack.pop() {
            let half = match load.changes.len() {
                0 => (load.leases.len() + load.kvs.len()) / 2,
                changes => changes / 2,
            };
            if half == 0 || load.encoded_len() <= self.load_bytes.get() {
                let command = Command { request: Some(Request::Load(load.clone())) };
                match self.execute(tenant_id, command).await {
                    Ok(()) => continue,
                    Err(status)
                        if half > 0 && is(&status, skerry_etcd::Error::REQUEST_TOO_LARGE) =>
                    {
                        self.load_bytes.set(load.encoded_len() / 2);
                    }
                    Err(status) => return Err(Error(describe(&status))),
                }
            }
            if !load.changes.is_empty() {
                let halves = [load.changes.split_off(half), load.changes];
                stack.extend(halves.map(|changes| {
                    let used = BTreeSet::from_iter(changes.iter().map(|kv| kv.lease));
                    let leases = load.leases.iter().filter(|lease| used.contains(&lease.id));
                    Load { leases: leases.copied().collect(), changes, ..Load::default() }
                }));
                continue;
            }
            // Leases stay before keys.
            let leases = load.leases.split_off(half.min(load.leases.len()));
            let kvs = load.kvs.split_off(half - load.leases.len());
            stack.extend([Load { leases, kvs, ..Load::default() }, load]);
        }
        Ok(())
    }

    /// Makes one attempt.
    pub(crate) async fn changes(&self, request: ChangesRequest) -> tonic::Result<ChangesResponse> {
        let client = BackupClient::new(self.leader(request.tenant_id).await?);
        let response = in_time(client.max_decoding_message_size(usize::MAX).changes(request)).await;
        Ok(response?.into_inner())
    }

    /// Makes one attempt.
    pub(crate) fn export(
        &self,
        request: ExportRequest,
    ) -> LocalBoxStream<'_, tonic::Result<ExportResponse>> {
        let open = async move {
            let client = BackupClient::new(self.leader(request.tenant_id).await?);
            let responses = client.max_decoding_message_size(usize::MAX).export(request).await?;
            Ok::<_, Status>(stream::try_unfold(responses.into_inner(), |mut responses| async {
                Ok(in_time(responses.message()).await?.map(|response| (response, responses)))
            }))
        };
        stream::once(open).try_flatten().boxed_local()
    }

    /// `command` must be safe to repeat.
    async fn execute(&self, tenant_id: u32, command: Command) -> tonic::Result<()> {
        let request = ExecuteRequest { tenant_id, command: Some(command) };
        let call =
            async || EtcdClient::new(self.leader(tenant_id).await?).execute(request.clone()).await;
        with_retries(call).await.map(drop)
    }

    async fn leader(&self, tenant_id: u32) -> tonic::Result<Channel> {
        let find = async {
            let found = self.scheduler.region(&TenantId(tenant_id).start_key()).await?;
            let leader = found.leader.filter(|leader| leader.store_id != 0);
            let leader = leader.ok_or_else(|| Error("its region has no leader".to_string()))?;
            self.channel(&self.scheduler.store(leader.store()).await?.address)
        };
        find.await.map_err(|Error(reason)| Status::unavailable(reason))
    }

    fn channel(&self, address: &str) -> Result<Channel> {
        let (endpoint, mut channels) = (endpoint(address)?, self.channels.borrow_mut());
        let connect = || self.scheduler.dialer().lazy(&endpoint);
        Ok(channels.entry(address.to_string()).or_insert_with(connect).clone())
    }
}

/// Returns a revision that neither the source nor an earlier copy has reached, so that no client's cache passes for
/// current.
fn first_revision(of_source: i64, now_ms: u64) -> i64 {
    let by_clock =
        REVISION_MIN + now_ms.saturating_sub(REVISIONS_SINCE_MS) as i64 * REVISIONS_PER_MS;
    if of_source < by_clock { by_clock } else { of_source.saturating_add(by_clock) }
}

/// Repeats a call to an etcd while it fails for a reason that may pass.
pub(crate) async fn with_retries<T>(call: impl AsyncFn() -> tonic::Result<T>) -> tonic::Result<T> {
    for attempt in 1..ATTEMPTS_MAX {
        match in_time(call()).await {
            Err(status) if is_temporary(&status) => sleep(PAUSE * attempt).await,
            result => return result,
        }
    }
    in_time(call()).await
}

pub(crate) async fn in_time<T>(call: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
    timeout(RESPONSE_TIMEOUT, call)
        .await
        .map_err(|_| Status::unavailable("there is no response"))?
}

pub(crate) fn is_temporary(status: &Status) -> bool {
    // A connection that breaks has any of these codes.
    let is_lost = matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
    );
    is_lost && !is(status, skerry_etcd::Error::TENANT_LOADING)
        || is(status, skerry_etcd::Error::TOO_MANY_REQUESTS)
}

pub(crate) fn is(status: &Status, error: skerry_etcd::Error) -> bool {
    status.message() == error.message
}

/// Checks a name on the command line, where it may become part of a path.
pub(crate) fn parse_name(text: &str) -> std::result::Result<String, String> {
    skerry_proto::etcd::check_name(text).map(|()| text.to_string())
}

fn any_read() -> Command {
    let range = RangeRequest { key: "\0".into(), count_only: true, ..RangeRequest::default() };
    Command { request: Some(Request::Range(range)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_is_ahead_of_the_clock_is_overtaken_too() {
        let [early, late] =
            [0, REVISIONS_SINCE_MS + 1].map(|now_ms| first_revision(1 << 50, now_ms));
        assert_eq!([early - (1 << 50), late - early], [REVISION_MIN, REVISIONS_PER_MS]);
    }
}
