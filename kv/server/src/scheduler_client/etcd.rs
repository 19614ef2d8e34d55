//! A store's copy of the scheduler's records of etcd's tenants.
//!
//! 1. One task works in *rounds*. Each reports on the tenants that are led here and have changed, and fetches the
//!    records that have changed. So a tenant at rest costs nothing.
//! 2. A lookup that misses waits for the next round. All lookups share it, so unknown names cannot flood the scheduler.
//! 3. A store that starts without a scheduler takes the records from the rows of its own replicas.
//!
//! **Invariant.** A scheduler that has lost a record does not make a store drop it.
//! Checked by `a_record_is_dropped_only_by_a_scheduler_that_knows_all_tenants`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use skerry_etcd::host::Consistency;
use skerry_etcd::reader::TenantReader;
use skerry_etcd::{Error, Host, Result, TenantId};
use skerry_proto::etcd::{DEFAULT_NAME, check_name};
use skerry_proto::etcdpb::{Cursor, Report, SyncRequest, SyncResponse, Tenant, Usage};
use skerry_proto::types::StoreId;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::SchedulerClient;

/// The pause between rounds: at least, usually, and in a cluster without tenants.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(20);
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Covers an election among the schedulers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps a request far below the scheduler's limit on its size.
const REPORTS_MAX: usize = 4_096;

const NO_SCHEDULER: Error = Error::new(
    Code::Unavailable as i32,
    "skerry: this store does not know the etcd tenant, and no scheduler can say whether it exists",
);

/// See the module docs.
pub struct EtcdTenants {
    scheduler: Arc<SchedulerClient>,
    store_id: StoreId,
    records: RwLock<TenantCache>,
    /// The tenants to report on.
    dirty: Mutex<BTreeSet<TenantId>>,
    is_default_requested: AtomicBool,
    sync_requested: Notify,
    rounds_started: AtomicU64,
    /// The last round that the scheduler answered.
    last_round: watch::Sender<SyncRound>,
}

#[derive(Clone, Default)]
struct SyncRound {
    number: u64,
    is_complete: bool,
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

    /// Also returns a tenant that is being deleted.
    pub fn get(&self, id: TenantId) -> Option<Arc<Tenant>> {
        self.records.read().by_id.get(&id).cloned()
    }

    /// Whether a promoted standby has taken the cluster's place.
    pub fn is_cluster_replaced(&self) -> bool {
        self.scheduler.fence().is_replaced()
    }

    pub fn get_by_name(&self, name: &str) -> Option<Arc<Tenant>> {
        self.records.read().by_name.get(name).cloned()
    }

    /// Returns a tenant that is not deleted. Asks the scheduler if it is not known here.
    pub async fn find(&self, id: TenantId) -> Result<Arc<Tenant>> {
        let found = self.look_up(|| self.get(id), false).await?;
        found.filter(|tenant| !tenant.is_deleted).ok_or(Error::TENANT_DELETED)
    }

    /// Returns the tenant that a certificate for this name and id opens: that tenant, or one restored in its place.
    pub async fn find_by_certificate(&self, name: &str, id: u32) -> Result<Arc<Tenant>> {
        let is_certified =
            |tenant: &Arc<Tenant>| tenant.id == id || (id != 0 && tenant.certificate_id == id);
        let found = self.look_up(|| self.get_by_name(name).filter(is_certified), false).await?;
        found.ok_or(Error::TENANT_DELETED)
    }

    /// Like [`EtcdTenants::find`], but creates the default tenant.
    pub async fn find_by_name(&self, name: &str) -> Result<Arc<Tenant>> {
        check_name(name).map_err(|error| refusal(Code::NotFound, &error.to_string()))?;
        self.look_up(|| self.get_by_name(name), name == DEFAULT_NAME).await?.ok_or_else(|| {
            let advice = format!("`skerry ctl etcd create {name}` creates it");
            refusal(Code::NotFound, &format!("there is no etcd tenant {name}; {advice}"))
        })
    }

    async fn look_up(
        &self,
        cached: impl Fn() -> Option<Arc<Tenant>>,
        is_default: bool,
    ) -> Result<Option<Arc<Tenant>>> {
        if let Some(tenant) = cached() {
            return Ok(Some(tenant));
        }
        let ask = async {
            loop {
                self.is_default_requested.fetch_or(is_default, Ordering::SeqCst);
                let round = timeout(SYNC_INTERVAL, self.next_round()).await.unwrap_or_default();
                match cached() {
                    None if is_default && !round.default_refusal.is_empty() => {
                        return Err(refusal(Code::FailedPrecondition, &round.default_refusal));
                    }
                    None if is_default || !round.is_complete => {}
                    found => return Ok(found),
                }
            }
        };
        Box::pin(timeout(LOOKUP_TIMEOUT, ask)).await.unwrap_or(Err(NO_SCHEDULER))
    }

    /// Waits for a round that begins after the call: an earlier one may lack a tenant that was just created.
    async fn next_round(&self) -> SyncRound {
        let begun = self.rounds_started.load(Ordering::SeqCst);
        let mut rounds = self.last_round.subscribe();
        self.sync_requested.notify_one();
        rounds.wait_for(|it| it.number > begun).await.expect("this has the sender").clone()
    }

    /// Call it when a tenant's replica has applied a write, or its role has changed. It does not block.
    pub fn mark_dirty(&self, id: TenantId) {
        let is_new = self.dirty.lock().insert(id);
        // A leader waits for the record of a new tenant, and an operator for the end of a deletion.
        if is_new && self.get(id).is_none_or(|tenant| tenant.is_deleted) {
            self.sync_requested.notify_one();
        }
    }

    /// Runs until the future is dropped. `local` lists the tenants with a replica here. `changed` is called after a
    /// record has come, changed or gone.
    pub async fn run(
        self: Arc<Self>,
        host: Arc<Host>,
        local: impl Fn() -> Vec<TenantId>,
        changed: impl Fn(TenantId),
    ) {
        let mut cursor = None;
        loop {
            let number = self.rounds_started.fetch_add(1, Ordering::SeqCst) + 1;
            if let Some(response) = self.sync(&host, cursor).await {
                cursor = response.cursor;
                self.install(&response).into_iter().for_each(&changed);
                // A new leader of the schedulers has no reports.
                if response.has_all {
                    for id in local() {
                        self.mark_dirty(id);
                    }
                }
                let SyncResponse { is_complete, default_refusal, .. } = response;
                self.last_round.send_replace(SyncRound { number, is_complete, default_refusal });
            } else if cursor.is_none() {
                // In every round, because replicas start one by one.
                let mut own = SyncResponse::default();
                for id in local() {
                    if self.get(id).is_some() {
                        continue;
                    }
                    own.tenants.extend(self.report(&host, id).await.ok().and_then(|it| it.record));
                }
                self.install(&own).into_iter().for_each(&changed);
            }
            let is_unused = self.records.read().by_id.is_empty() && local().is_empty();
            sleep(SYNC_INTERVAL_MIN).await;
            let pause = if is_unused { IDLE_SYNC_INTERVAL } else { SYNC_INTERVAL };
            let _ = timeout(pause, self.sync_requested.notified()).await;
        }
    }

    async fn sync(&self, host: &Host, cursor: Option<Cursor>) -> Option<SyncResponse> {
        let touched = std::mem::take(&mut *self.dirty.lock());
        let mut reports = Vec::new();
        for id in touched {
            if !host.is_leader(id) {
                continue;
            }
            if reports.len() < REPORTS_MAX
                && let Ok(report) = self.report(host, id).await
            {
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
            Some(it) => self.dirty.lock().extend(it.report_again.iter().copied().map(TenantId)),
            None => {
                self.dirty.lock().extend(request.reports.iter().map(|it| TenantId(it.tenant_id)))
            }
        }
        response
    }

    /// Does not wake the region.
    async fn report(&self, host: &Host, id: TenantId) -> Result<Report> {
        let view = host.replicas.view(id, Consistency::Serializable).await?.view;
        let known = self.get(id);
        let read = move || {
            let reader = TenantReader::new(view.clone(), id)?;
            let usage = Usage {
                bytes: reader.state.bytes,
                revision: reader.state.revision,
                has_alarm: reader.state.is_over_quota(),
                raised_alarm: reader.state.raised_alarm().into(),
                is_loading: reader.check_open(known.as_deref()) == Err(Error::TENANT_LOADING),
                is_deleted: reader.state.is_deleted,
            };
            let record = reader.tenant_record()?.or_else(|| known.as_deref().cloned());
            Ok(Report { tenant_id: id.0, record, usage: Some(usage) })
        };
        host.read(id, read).await
    }

    fn install(&self, response: &SyncResponse) -> Vec<TenantId> {
        let changed = self.records.write().install(response);
        let ids = response.tenants.iter().map(|it| it.id).chain(response.gone.iter().copied());
        self.dirty.lock().extend(ids.map(TenantId));
        changed
    }
}

fn refusal(code: Code, reason: &str) -> Error {
    Error { code: code as i32, message: format!("skerry: {reason}").into() }
}

#[derive(Default)]
struct TenantCache {
    by_id: BTreeMap<TenantId, Arc<Tenant>>,
    /// Without those that are being deleted.
    by_name: BTreeMap<String, Arc<Tenant>>,
    /// The records that the scheduler lacks, and may yet find.
    unconfirmed: BTreeSet<TenantId>,
}

impl TenantCache {
    /// Returns the tenants that have changed.
    fn install(&mut self, response: &SyncResponse) -> Vec<TenantId> {
        if response.has_all {
            self.unconfirmed = self.by_id.keys().copied().collect();
        }
        let mut changed: Vec<_> = response.gone.iter().copied().map(TenantId).collect();
        for tenant in &response.tenants {
            self.unconfirmed.remove(&TenantId(tenant.id));
        }
        if response.is_complete {
            changed.extend(std::mem::take(&mut self.unconfirmed));
        }
        changed.retain(|id| self.remove(*id).is_some());
        for tenant in &response.tenants {
            let id = TenantId(tenant.id);
            let tenant = Arc::new(tenant.clone());
            if self.remove(id).as_ref() != Some(&tenant) {
                changed.push(id);
            }
            // An old copy of the scheduler may know an earlier tenant of this name.
            if !tenant.is_deleted && self.by_name.get(&tenant.name).is_none_or(|it| it.id < id.0) {
                self.by_name.insert(tenant.name.clone(), tenant.clone());
            }
            self.by_id.insert(id, tenant);
        }
        changed
    }

    fn remove(&mut self, id: TenantId) -> Option<Arc<Tenant>> {
        let old = self.by_id.remove(&id)?;
        if self.by_name.get(&old.name) == Some(&old) {
            self.by_name.remove(&old.name);
        }
        Some(old)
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
            (changed, records.by_name.values().map(|it| it.id).collect::<Vec<_>>())
        };
        assert_eq!(install(&[(2, "a"), (3, "b")], true, true), (vec![2, 3], vec![2, 3]));
        assert_eq!(install(&[(1, "a")], true, false), (vec![1], vec![2, 3]));
        assert_eq!(install(&[(2, "a")], false, true), (vec![3], vec![2]));
    }
}
