//! Tracks each tenant that has called this store: its metrics, and the signal that ends its streams.
//!
//! Only admins create tenants, and the entry of a deleted tenant is removed. A client therefore cannot add series to
//! `/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_etcd::{Error, TenantId};
use tokio::sync::watch;
use tonic::Code;

use super::metrics::TenantMetrics;
use super::{EtcdService, STOPPED};
use crate::metrics::MetricSample;

/// Streams that require a leader end after this many election timeouts without one, as in etcd.
const LEADERLESS_CHECKS_MAX: u32 = 3;
/// All watches end after this long without a leader, because the other replicas may be committing without this one.
const WATCH_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a store with etcd clients fetches the list of stores from the scheduler.
const STORE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The state of a tenant on this store, which determines whether its streams may stay open.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TenantStatus {
    #[default]
    Serving,
    /// The local replica has had no leader for [`LEADERLESS_CHECKS_MAX`] checks in a row.
    Leaderless,
    /// The local replica has also had no leader for [`WATCH_STALL_TIMEOUT`].
    Stalled,
    Deleted,
    /// This store is shutting down.
    Stopping,
}

/// The counters and open streams of one tenant on this store.
#[derive(Default)]
pub(super) struct TenantActivity {
    /// The counters that the tenant's own clients can read.
    pub(super) metrics: Arc<TenantMetrics>,
    requests: AtomicU64,
    /// The calls that failed for lack of a leader, memory or space.
    failures: AtomicU64,
    /// Each open stream holds one receiver, so the number of receivers is the number of streams.
    status: watch::Sender<TenantStatus>,
    /// How many consecutive checks have found no leader.
    leaderless_checks: AtomicU32,
}

impl TenantActivity {
    /// Counts a finished call or a newly opened stream. `code` is its gRPC status code.
    pub(super) fn record_call(&self, code: i32) {
        self.requests.fetch_add(1, Relaxed);
        if matches!(code.into(), Code::Unavailable | Code::ResourceExhausted) {
            self.failures.fetch_add(1, Relaxed);
        }
    }

    /// Returns a future that resolves with the error that must end a stream. It sees only the status changes that
    /// happen after this call.
    pub(super) fn wait_for_stream_end(
        &self,
        needs_leader: bool,
        is_watch: bool,
    ) -> impl Future<Output = Error> + Send + use<> {
        let mut status = self.status.subscribe();
        async move {
            while status.changed().await.is_ok() {
                match *status.borrow() {
                    TenantStatus::Leaderless | TenantStatus::Stalled if needs_leader => {
                        return Error::NO_LEADER;
                    }
                    // etcd's client resumes its watches after this error, whereas `NO_LEADER` would cancel them.
                    TenantStatus::Stalled if is_watch => return Error::TIMEOUT,
                    TenantStatus::Serving | TenantStatus::Leaderless | TenantStatus::Stalled => {}
                    TenantStatus::Deleted => return Error::TENANT_DELETED,
                    TenantStatus::Stopping => break,
                }
            }
            STOPPED
        }
    }
}

/// The activity of all tenants that have called this store.
#[derive(Default)]
pub(super) struct ActivityRegistry {
    tenants: Mutex<BTreeMap<TenantId, Arc<TenantActivity>>>,
}

impl ActivityRegistry {
    pub(super) fn get_or_create(&self, tenant: TenantId) -> Arc<TenantActivity> {
        self.tenants.lock().entry(tenant).or_default().clone()
    }

    /// Removes the tenant's entry, and ends its streams with the error for `status`.
    pub(super) fn end_streams(&self, tenant: TenantId, status: TenantStatus) {
        if let Some(activity) = self.tenants.lock().remove(&tenant) {
            activity.status.send_replace(status);
        }
    }

    pub(super) fn end_all_streams(&self) {
        for tenant in self.all().into_keys() {
            self.end_streams(tenant, TenantStatus::Stopping);
        }
    }

    fn all(&self) -> BTreeMap<TenantId, Arc<TenantActivity>> {
        self.tenants.lock().clone()
    }
}

impl EtcdService {
    /// Periodically ends the streams that require a leader, if the local replica has had none for too long. Runs until
    /// it is dropped.
    pub(super) async fn check_leaders(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.host.config.election_timeout).await;

            // The lock is held throughout, so that `Leaderless` never overwrites `Deleted` or `Stopping`.
            for (tenant, activity) in self.activities.tenants.lock().iter() {
                if let Some(status) = self.host.replicas.status(*tenant)
                    && status.leader.is_some()
                {
                    activity.metrics.observe_leader(status.term.get());
                }
                if !self.is_leaderless(*tenant) {
                    activity.leaderless_checks.store(0, Relaxed);
                    continue;
                }

                let failed_checks = activity.leaderless_checks.fetch_add(1, Relaxed) + 1;
                if failed_checks >= LEADERLESS_CHECKS_MAX {
                    let is_stalled =
                        self.host.config.election_timeout * failed_checks >= WATCH_STALL_TIMEOUT;
                    let status =
                        if is_stalled { TenantStatus::Stalled } else { TenantStatus::Leaderless };
                    activity.status.send_replace(status);
                }
            }
        }
    }

    /// Returns whether this store has a replica of the tenant, and that replica knows no leader.
    pub(super) fn is_leaderless(&self, tenant: TenantId) -> bool {
        self.host.replicas.status(tenant).is_some_and(|status| status.leader.is_none())
    }

    /// Caches the addresses of all stores, so that forwarding works while the schedulers are down. Runs until it is
    /// dropped.
    pub(super) async fn refresh_stores(self: Arc<Self>) {
        loop {
            self.leaders.stores.list().await;
            tokio::time::sleep(STORE_REFRESH_INTERVAL).await;
            while self.activities.tenants.lock().is_empty() {
                tokio::time::sleep(STORE_REFRESH_INTERVAL).await;
            }
        }
    }

    /// Returns the current metrics of all active tenants.
    pub(super) fn metric_samples(&self) -> Vec<MetricSample> {
        let mut tenants = Vec::new();
        for (tenant, activity) in self.activities.all() {
            if let Ok(record) = self.tenant_record(tenant) {
                tenants.push((record, activity));
            }
        }

        let mut samples = Vec::new();
        let mut add_metric = |name, help, value_of: fn(&TenantActivity) -> u64| {
            for (record, activity) in &tenants {
                let sample = MetricSample::new(name, help, value_of(activity));
                samples.push(sample.with_label("tenant", &record.name));
            }
        };
        add_metric("skerry_etcd_requests_total", "Calls of etcd's API.", |activity| {
            activity.requests.load(Relaxed)
        });
        add_metric(
            "skerry_etcd_failures_total",
            "Calls of etcd's API that failed for lack of a leader, memory or space.",
            |activity| activity.failures.load(Relaxed),
        );
        add_metric(
            "skerry_etcd_streams",
            "Open streams of etcd's API, and calls that wait for a lock.",
            |activity| activity.status.receiver_count() as u64,
        );

        for (record, _) in &tenants {
            let count = self.watches.watcher_count(TenantId(record.id)) as u64;
            let sample = MetricSample::new(
                "skerry_etcd_watchers",
                "Watchers that this store serves.",
                count,
            );
            samples.push(sample.with_label("tenant", &record.name));
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_stalled_replica_ends_even_the_watches_that_require_no_leader() {
        let end = |status, is_watch| {
            let activity = TenantActivity::default();
            let end = activity.wait_for_stream_end(false, is_watch);
            activity.status.send_replace(status);
            end.now_or_never()
        };
        assert_eq!(end(TenantStatus::Leaderless, true), None);
        assert_eq!(end(TenantStatus::Stalled, true), Some(Error::TIMEOUT));
        assert_eq!(end(TenantStatus::Stalled, false), None);
    }
}
