//! What a store keeps for each tenant that has called it: counters, and the signal that ends its streams.
//!
//! Only admins create tenants, and a deleted one is forgotten. So a client cannot create a series of `/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_etcd::{Error, TenantId};
use tokio::sync::watch;
use tonic::Code;

use super::{EtcdService, STOPPED};
use crate::metrics::MetricSample;

/// Streams that require a leader end after this many election timeouts without one, as in etcd.
const LEADERLESS_CHECKS_MAX: u32 = 3;
/// How often a store with clients asks the scheduler for all stores.
const STORE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TenantStatus {
    #[default]
    Serving,
    Leaderless,
    Deleted,
    Stopping,
}

#[derive(Default)]
pub(super) struct TenantActivity {
    requests: AtomicU64,
    failures: AtomicU64,
    /// Has a receiver for each stream.
    status: watch::Sender<TenantStatus>,
    leaderless_checks: AtomicU32,
}

impl TenantActivity {
    /// Counts a call that has ended, or a stream that has begun, with this code.
    pub(super) fn record_call(&self, code: i32) {
        self.requests.fetch_add(1, Relaxed);
        if matches!(code.into(), Code::Unavailable | Code::ResourceExhausted) {
            self.failures.fetch_add(1, Relaxed);
        }
    }

    /// Resolves when a stream that is open now must end.
    pub(super) fn wait_for_stream_end(
        &self,
        needs_leader: bool,
    ) -> impl Future<Output = Error> + Send + use<> {
        let mut condition = self.status.subscribe();
        async move {
            while condition.changed().await.is_ok() {
                match *condition.borrow() {
                    TenantStatus::Leaderless if needs_leader => return Error::NO_LEADER,
                    TenantStatus::Serving | TenantStatus::Leaderless => {}
                    TenantStatus::Deleted => return Error::TENANT_DELETED,
                    TenantStatus::Stopping => break,
                }
            }
            STOPPED
        }
    }
}

#[derive(Default)]
pub(super) struct ActivityRegistry(Mutex<BTreeMap<TenantId, Arc<TenantActivity>>>);

impl ActivityRegistry {
    pub(super) fn get_or_create(&self, tenant: TenantId) -> Arc<TenantActivity> {
        self.0.lock().entry(tenant).or_default().clone()
    }

    pub(super) fn end_streams(&self, tenant: TenantId, condition: TenantStatus) {
        self.0.lock().remove(&tenant).map(|it| it.status.send_replace(condition));
    }

    pub(super) fn end_all_streams(&self) {
        for tenant in self.all().into_keys() {
            self.end_streams(tenant, TenantStatus::Stopping);
        }
    }

    fn all(&self) -> BTreeMap<TenantId, Arc<TenantActivity>> {
        self.0.lock().clone()
    }
}

impl EtcdService {
    /// Ends the streams that require a leader, at replicas that have long known none. Runs until it is dropped.
    pub(super) async fn check_leaders(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.host.config.election_timeout).await;
            // Under the lock, so that this never replaces a final condition.
            for (tenant, activity) in self.activities.0.lock().iter() {
                if !self.is_leaderless(*tenant) {
                    activity.leaderless_checks.store(0, Relaxed);
                } else if activity.leaderless_checks.fetch_add(1, Relaxed) + 1
                    >= LEADERLESS_CHECKS_MAX
                {
                    activity.status.send_replace(TenantStatus::Leaderless);
                }
            }
        }
    }

    /// Whether there is a replica here, which knows no leader.
    pub(super) fn is_leaderless(&self, tenant: TenantId) -> bool {
        self.host.replicas.status(tenant).is_some_and(|status| status.leader.is_none())
    }

    /// Keeps the addresses of all stores at hand, for a time without schedulers. Runs until it is dropped.
    pub(super) async fn refresh_stores(self: Arc<Self>) {
        loop {
            self.leaders.stores.list().await;
            tokio::time::sleep(STORE_REFRESH_INTERVAL).await;
            while self.activities.0.lock().is_empty() {
                tokio::time::sleep(STORE_REFRESH_INTERVAL).await;
            }
        }
    }

    pub(super) fn readings(&self) -> Vec<MetricSample> {
        let named = |(tenant, activity)| Some((self.tenant_record(tenant).ok()?, activity));
        let all: Vec<(_, Arc<TenantActivity>)> =
            self.activities.all().into_iter().filter_map(named).collect();
        let mut readings = Vec::new();
        let mut add = |name, help, value: fn(&TenantActivity) -> u64| {
            for (record, activity) in &all {
                readings.push(
                    MetricSample::new(name, help, value(activity))
                        .with_label("tenant", &record.name),
                );
            }
        };
        add("skerry_etcd_requests_total", "Calls of etcd's API.", |it| it.requests.load(Relaxed));
        let help = "Calls of etcd's API that failed for want of a leader, of memory or of space.";
        add("skerry_etcd_failures_total", help, |it| it.failures.load(Relaxed));
        let help = "Open streams of etcd's API, and calls that wait for a lock.";
        add("skerry_etcd_streams", help, |it| it.status.receiver_count() as u64);
        for (record, _) in &all {
            let count = self.watches.watcher_count(TenantId(record.id)) as u64;
            let reading = MetricSample::new(
                "skerry_etcd_watchers",
                "Watchers that this store serves.",
                count,
            );
            readings.push(reading.with_label("tenant", &record.name));
        }
        readings
    }
}
