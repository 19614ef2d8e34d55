//! A store's copy of the scheduler's *tenant records* ([`Tenant`]). A tenant is one etcd that the cluster serves, and
//! its record holds its id, name and settings.
//!
//! 1. One task works in *rounds*. Each round reports on the tenants that are led here and have changed, and fetches the
//!    records that have changed. An idle tenant therefore costs nothing.
//! 2. A lookup that misses waits for the next round. All lookups share it, so unknown names cannot flood the scheduler.
//! 3. A store that starts without a scheduler takes the records from the data of its own replicas.
//!
//! **Invariant.** A scheduler that has lost a record does not make a store drop it.
//! Checked by `a_record_is_dropped_only_by_a_scheduler_that_knows_all_tenants`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use skerry_etcd::host::Consistency;
use skerry_etcd::reader::TenantReader;
use skerry_etcd::{Error, Host, Result, TenantId};
use skerry_net::etcd_clients::TenantTrust;
use skerry_proto::etcd::{DEFAULT_NAME, check_name};
use skerry_proto::etcdpb::{Cursor, Report, SyncRequest, SyncResponse, Tenant, Usage};
use skerry_proto::types::StoreId;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::SchedulerClient;

/// The shortest pause between rounds, even if lookups are waiting.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The usual pause between rounds.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between rounds in a cluster without tenants.
const IDLE_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// How long a lookup waits for the scheduler. This is long enough for an election among the schedulers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of the reports of one round, which keeps a request far below the scheduler's size limit.
const REPORTS_BYTES_MAX: usize = 512 << 10;

const NO_SCHEDULER: Error = Error::new(
    Code::Unavailable as i32,
    "skerry: this store does not know the etcd tenant, and no scheduler can say whether it exists",
);

/// Caches the records of etcd tenants, and reports the usage of those that this store leads.
pub struct EtcdTenants {
    scheduler: Arc<SchedulerClient>,
    store_id: StoreId,
    records: RwLock<TenantCache>,
    /// The tenants to report on in the next round.
    dirty: Mutex<BTreeSet<TenantId>>,
    /// Whether the next round should have the scheduler create the default tenant.
    is_default_requested: AtomicBool,
    /// Starts the next round early.
    sync_requested: Notify,
    rounds_started: AtomicU64,
    /// The last round in which the scheduler responded.
    last_round: watch::Sender<SyncRound>,
}

/// Whether a lookup has the scheduler create the default tenant if the record is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    ReturnNone,
    CreateDefault,
}

/// The result of a round, for the lookups that wait for it.
#[derive(Clone, Default)]
struct SyncRound {
    /// Counts from 1. It is 0 before the scheduler's first response.
    number: u64,
    /// Whether the scheduler is certain that it has lost no record.
    is_complete: bool,
    /// Why the default tenant was not created. Empty if there was no refusal.
    default_refusal: String,
}

impl EtcdTenants {
    pub fn new(scheduler: Arc<SchedulerClient>, store_id: StoreId) -> Arc<EtcdTenants> {
        Arc::new(EtcdTenants {
            scheduler,
            store_id,
            records: RwLock::default(),
            dirty: Mutex::default(),
            is_default_requested: AtomicBool::new(false),
            sync_requested: Notify::new(),
            rounds_started: AtomicU64::new(0),
            last_round: watch::Sender::default(),
        })
    }

    /// Returns the cached record of a tenant, even if the tenant is being deleted.
    pub fn get(&self, id: TenantId) -> Option<Arc<Tenant>> {
        self.records.read().by_id.get(&id).cloned()
    }

    /// Returns the clients that the tenants admit to the etcd port. It follows the records.
    pub fn trust(&self) -> Arc<TenantTrust> {
        self.records.read().trust.clone()
    }

    /// Whether a promoted standby has replaced this cluster.
    pub fn is_cluster_replaced(&self) -> bool {
        self.scheduler.fence().is_replaced()
    }

    /// Returns the cached record of a tenant, unless the tenant is being deleted.
    pub fn get_by_name(&self, name: &str) -> Option<Arc<Tenant>> {
        self.records.read().by_name.get(name).cloned()
    }

    /// Returns a tenant that is not deleted. Queries the scheduler on a cache miss.
    pub async fn find(&self, id: TenantId) -> Result<Arc<Tenant>> {
        let record = self.look_up(|| self.get(id), IfMissing::ReturnNone).await?;
        record.filter(|tenant| !tenant.is_deleted).ok_or(Error::TENANT_DELETED)
    }

    /// Returns the tenant to which a certificate with this name and id grants access: the tenant that it was issued
    /// for, or a restored tenant that has replaced it.
    pub async fn find_by_certificate(&self, name: &str, id: u32) -> Result<Arc<Tenant>> {
        let is_certified = |tenant: &Arc<Tenant>| tenant.has_certificate_id(id);
        let record = self
            .look_up(|| self.get_by_name(name).filter(is_certified), IfMissing::ReturnNone)
            .await?;
        record.ok_or(Error::TENANT_DELETED)
    }

    /// Returns the tenant with this name, querying the scheduler on a cache miss. Creates the default tenant on demand.
    pub async fn find_by_name(&self, name: &str) -> Result<Arc<Tenant>> {
        check_name(name).map_err(|error| refusal(Code::NotFound, &error.to_string()))?;
        let if_missing =
            if name == DEFAULT_NAME { IfMissing::CreateDefault } else { IfMissing::ReturnNone };
        let record = self.look_up(|| self.get_by_name(name), if_missing).await?;
        record.ok_or_else(|| {
            let advice = format!("`skerry ctl etcd create {name}` creates it");
            refusal(Code::NotFound, &format!("there is no etcd tenant {name}; {advice}"))
        })
    }

    /// Calls `cached` after each round until it finds a record. Returns `None` once it is certain that there is none.
    async fn look_up(
        &self,
        cached: impl Fn() -> Option<Arc<Tenant>>,
        if_missing: IfMissing,
    ) -> Result<Option<Arc<Tenant>>> {
        if let Some(tenant) = cached() {
            return Ok(Some(tenant));
        }

        let is_default = if_missing == IfMissing::CreateDefault;
        let lookup = async {
            loop {
                self.is_default_requested.fetch_or(is_default, Ordering::SeqCst);
                let round = timeout(SYNC_INTERVAL, self.next_round()).await.unwrap_or_default();
                match cached() {
                    None if is_default && !round.default_refusal.is_empty() => {
                        return Err(refusal(Code::FailedPrecondition, &round.default_refusal));
                    }
                    // Try again: the default tenant is yet to be created, or the scheduler may yet find the record.
                    None if is_default || !round.is_complete => {}
                    record => return Ok(record),
                }
            }
        };
        Box::pin(timeout(LOOKUP_TIMEOUT, lookup)).await.unwrap_or(Err(NO_SCHEDULER))
    }

    /// Waits until the records are at least as new as this call, unless the scheduler does not respond.
    pub async fn refresh(self: Arc<Self>) {
        let _ = timeout(LOOKUP_TIMEOUT, self.next_round()).await;
    }

    /// Waits for a round that begins after the call: an earlier one may lack a tenant that was just created.
    async fn next_round(&self) -> SyncRound {
        let last_started = self.rounds_started.load(Ordering::SeqCst);
        let mut rounds = self.last_round.subscribe();
        self.sync_requested.notify_one();
        rounds
            .wait_for(|round| round.number > last_started)
            .await
            .expect("self holds the sender")
            .clone()
    }

    /// Schedules a report on a tenant whose replica has applied a write or changed its role. Does not block.
    pub fn mark_dirty(&self, id: TenantId) {
        let is_new = self.dirty.lock().insert(id);
        // Two cases are urgent: a leader waits for the record of a new tenant, and an operator for a deletion.
        if is_new && self.get(id).is_none_or(|tenant| tenant.is_deleted) {
            self.sync_requested.notify_one();
        }
    }

    /// Runs rounds until the future is dropped. `local_tenants` lists the tenants with a replica on this store.
    /// `on_change` is called after a record was added, changed or removed.
    pub async fn run(
        self: Arc<Self>,
        host: Arc<Host>,
        local_tenants: impl Fn() -> Vec<TenantId>,
        on_change: impl Fn(TenantId),
    ) {
        let mut cursor = None;
        loop {
            let number = self.rounds_started.fetch_add(1, Ordering::SeqCst) + 1;
            if let Some(response) = self.sync(&host, cursor).await {
                cursor = response.cursor;
                for id in self.install(&response) {
                    on_change(id);
                }

                // A full listing may come from a new scheduler leader, which has no reports yet.
                if response.has_all {
                    for id in local_tenants() {
                        self.mark_dirty(id);
                    }
                }

                let SyncResponse { is_complete, default_refusal, .. } = response;
                self.last_round.send_replace(SyncRound { number, is_complete, default_refusal });
            } else if cursor.is_none() {
                // No scheduler has responded yet, so use the records in the local replicas. This is repeated in every
                // round, because replicas start one by one.
                let mut local_records = SyncResponse::default();
                for id in local_tenants() {
                    if self.get(id).is_none()
                        && let Ok(report) = self.report(&host, id).await
                    {
                        local_records.tenants.extend(report.record);
                    }
                }
                for id in self.install(&local_records) {
                    on_change(id);
                }
            }

            let is_unused = self.records.read().by_id.is_empty() && local_tenants().is_empty();
            sleep(SYNC_INTERVAL_MIN).await;
            let pause = if is_unused { IDLE_SYNC_INTERVAL } else { SYNC_INTERVAL };
            let _ = timeout(pause, self.sync_requested.notified()).await;
        }
    }

    /// Reports on the dirty tenants that this store leads, and fetches the records that changed since `cursor`.
    /// Tenants whose reports are not sent or not accepted stay dirty.
    async fn sync(&self, host: &Host, cursor: Option<Cursor>) -> Option<SyncResponse> {
        let dirty = std::mem::take(&mut *self.dirty.lock());
        let mut reports = Vec::new();
        let mut reports_bytes = 0;
        for id in dirty {
            if !host.is_leader(id) {
                continue;
            }
            if reports_bytes < REPORTS_BYTES_MAX
                && let Ok(report) = self.report(host, id).await
            {
                reports_bytes += report.encoded_len();
                reports.push(report);
            } else {
                self.dirty.lock().insert(id);
            }
        }

        let request = SyncRequest {
            header: self.scheduler.header(),
            store_id: self.store_id.get(),
            cursor,
            reports,
            wants_default: self.is_default_requested.swap(false, Ordering::SeqCst),
        };

        // The heartbeat task logs scheduler outages.
        let response = self.scheduler.sync_etcd_tenants(&request).await.ok().flatten();
        match &response {
            Some(response) => {
                self.dirty.lock().extend(response.report_again.iter().copied().map(TenantId))
            }
            None => self
                .dirty
                .lock()
                .extend(request.reports.iter().map(|report| TenantId(report.tenant_id))),
        }
        response
    }

    /// Reads a tenant's usage and record from the local replica, without waking a hibernating region.
    async fn report(&self, host: &Host, id: TenantId) -> Result<Report> {
        let view = host.replicas.view(id, Consistency::Serializable).await?.data;
        let cached_record = self.get(id);

        let read = move || {
            let reader = TenantReader::new(view.clone(), id)?;
            let usage = Usage {
                bytes: reader.state.bytes,
                revision: reader.state.revision,
                has_alarm: reader.state.is_over_quota(),
                raised_alarm: reader.state.raised_alarm().into(),
                is_loading: reader.check_open(cached_record.as_deref())
                    == Err(Error::TENANT_LOADING),
                is_deleted: reader.state.is_deleted,
                auth_stamp: reader.state.auth_stamp,
                is_auth_enabled: reader.state.is_auth_enabled,
            };
            let record = reader.tenant_record()?.or_else(|| cached_record.as_deref().cloned());
            Ok(Report { tenant_id: id.0, record, usage: Some(usage) })
        };
        host.read(id, read).await
    }

    /// Updates the cache, and schedules a report on each tenant in `response`. Returns the tenants whose records
    /// changed.
    fn install(&self, response: &SyncResponse) -> Vec<TenantId> {
        let changed = self.records.write().install(response);
        let ids =
            response.tenants.iter().map(|tenant| tenant.id).chain(response.gone.iter().copied());
        self.dirty.lock().extend(ids.map(TenantId));
        changed
    }
}

fn refusal(code: Code, reason: &str) -> Error {
    Error { code: code as i32, message: format!("skerry: {reason}").into() }
}

/// The tenant records, indexed by id and by name.
#[derive(Default)]
struct TenantCache {
    by_id: BTreeMap<TenantId, Arc<Tenant>>,
    /// This index leaves out tenants that are being deleted.
    by_name: BTreeMap<String, Arc<Tenant>>,
    /// Cached tenants that were missing from the scheduler's last full listing. It may yet recover their records.
    unconfirmed: BTreeSet<TenantId>,
    /// The TLS settings of the tenants in `by_name`.
    trust: Arc<TenantTrust>,
}

impl TenantCache {
    /// Applies a response of the scheduler. Returns the tenants whose records were added, changed or removed.
    fn install(&mut self, response: &SyncResponse) -> Vec<TenantId> {
        if response.has_all {
            self.unconfirmed = self.by_id.keys().copied().collect();
        }
        for tenant in &response.tenants {
            self.unconfirmed.remove(&TenantId(tenant.id));
        }

        // A record that the scheduler merely lacks is dropped only once the scheduler is sure to have lost none.
        let mut changed: Vec<_> = response.gone.iter().copied().map(TenantId).collect();
        if response.is_complete {
            changed.extend(std::mem::take(&mut self.unconfirmed));
        }
        let mut changed_names: BTreeSet<_> = changed
            .iter()
            .filter_map(|id| self.by_id.get(id))
            .map(|tenant| tenant.name.clone())
            .collect();
        changed.retain(|id| self.remove(*id).is_some());

        for tenant in &response.tenants {
            let id = TenantId(tenant.id);
            let tenant = Arc::new(tenant.clone());
            let previous = self.remove(id);
            if previous.as_ref() != Some(&tenant) {
                changed_names.extend(previous.map(|previous| previous.name.clone()));
                changed_names.insert(tenant.name.clone());
                changed.push(id);
            }

            // A scheduler restored from an old copy may list an earlier tenant of this name. The higher id wins.
            let is_newest = self.by_name.get(&tenant.name).is_none_or(|other| other.id < tenant.id);
            if !tenant.is_deleted && is_newest {
                self.by_name.insert(tenant.name.clone(), tenant.clone());
            }
            self.by_id.insert(id, tenant);
        }

        // This comes last, so that connections stay open when a restored tenant takes over a name.
        self.trust.update(
            changed_names.iter().map(|name| (name.clone(), self.by_name.get(name).cloned())),
        );
        changed
    }

    fn remove(&mut self, id: TenantId) -> Option<Arc<Tenant>> {
        let removed = self.by_id.remove(&id)?;
        // The name may belong to a newer tenant by now.
        if self.by_name.get(&removed.name) == Some(&removed) {
            self.by_name.remove(&removed.name);
        }
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_dropped_only_by_a_scheduler_that_knows_all_tenants() {
        let mut records = TenantCache::default();
        let mut install = |tenants: &[(u32, &str)], has_all, is_complete| {
            let tenant =
                |&(id, name): &(u32, &str)| Tenant { id, name: name.into(), ..Tenant::default() };
            let tenants = tenants.iter().map(tenant).collect();
            let response = SyncResponse { tenants, has_all, is_complete, ..Default::default() };
            let changed: Vec<_> = records.install(&response).into_iter().map(|id| id.0).collect();
            (changed, records.by_name.values().map(|tenant| tenant.id).collect::<Vec<_>>())
        };
        assert_eq!(install(&[(2, "a"), (3, "b")], true, true), (vec![2, 3], vec![2, 3]));
        assert_eq!(install(&[(1, "a")], true, false), (vec![1], vec![2, 3]));
        assert_eq!(install(&[(2, "a")], false, true), (vec![3], vec![2]));
    }
}
