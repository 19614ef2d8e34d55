//! Simulates disaster recovery with several clusters and their backup locations: `make sim KIND=disaster SEED=7`.
//!
//! The schedule, the restore, the standby and its promotion are the shipped code, and so are each cluster's scheduler
//! state, store and client.
//!
//! 1. A primary serves a `workload`, and backs up to a `bucket`.
//! 2. `faults` restart, clone and roll back clusters, and disturb and damage the location. Meanwhile `restores` and the
//!    commands of a `standby` run, crash and are repeated. Each result is compared with the true `history`.
//! 3. The faults end. The primary must become healthy, and the standby must catch up.
//! 4. The standby is promoted (`promotion`). Before and after that, its scheduler or its store may be rolled back
//!    alone (`rollbacks`).
//!
//! Limitations: a `site` has one store and two fixed regions, collects no garbage, and has a correct clock.
//! Other kinds of seed cover those. Etcd's `tenants` are a model, and no run is long enough for segments to expire.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join4;
use parking_lot::{Mutex, MutexGuard};
use skerry_backup::isolation::TenantFailures;
use skerry_backup::service;
use skerry_raftstore::engine::Engine as _;
use skerry_scheduler::health::backups::DETECTION_TIME;
use skerry_scheduler::state::backup::BackupSchedule;
use skerry_storage::storage::ApiVersion;

use self::admin::AdminConnection;
use self::bucket::Bucket;
use self::history::{ACCOUNTS, RestoreGuarantee, has_lock_at};
use self::rollbacks::Rollbacks;
use self::runtime::{
    Process, check, count_event, now, percent, pick, set_faults_enabled, sleep, trace_event,
};
use self::site::Site;
use self::standby::Standby;
use crate::invariants::{BACKUPS_HEAL, COPY_HAS_ONE_HISTORY};
use crate::trace::{Moment, SECOND};
use crate::{Failure, Settings, Summary};

mod admin;
mod bucket;
mod faults;
mod history;
mod network;
mod promotion;
mod restores;
mod rollbacks;
mod runtime;
mod scheduler;
mod site;
mod standby;
mod store;
mod tenants;
mod workload;

/// How long a cluster may take to detect damage in its backup location.
const DETECTED_WITHIN: Moment = DETECTION_TIME.as_secs() * SECOND;
/// How long backups may take to become healthy. It covers the pause after a failed backup, and two inspections.
const HEALED_WITHIN: Moment = 150 * SECOND;
/// How long a check waits for the locks of open transactions to be resolved.
const LOCKS_END_WITHIN: Moment = 30 * SECOND;

/// The source clusters and the backup locations of a run. A *source* is a cluster that serves the workload, and a
/// *rival* is any source other than the primary.
struct World {
    api_version: ApiVersion,
    /// When the fault phase ends.
    faults_end: Moment,
    /// The cluster that the operator regards as the original.
    primary: RefCell<Arc<Site>>,
    /// All clusters that have served the workload, by name.
    sources: RefCell<BTreeMap<String, Arc<Site>>>,
    /// The backup service of each running source, by the name of the source.
    services: RefCell<BTreeMap<String, Process>>,
    /// All backup locations, by URL.
    buckets: Rc<RefCell<BTreeMap<String, Bucket>>>,
    /// Whether a copy of the primary may legitimately have taken over its location.
    has_forked: Cell<bool>,
}

/// Runs one disaster seed.
pub(super) fn run(settings: &Settings) -> Result<Summary, Failure> {
    runtime::run(settings, Box::pin(scenario(settings.fault_duration)))
}

/// The main task of a run: setup, faults, healing and promotion.
async fn scenario(faults_end: Moment) {
    let api_version = pick(&[ApiVersion::V1, ApiVersion::V2]);
    let world = Rc::new(World {
        api_version,
        faults_end,
        primary: RefCell::new(Arc::new(Site::new("primary", api_version))),
        sources: RefCell::default(),
        services: RefCell::default(),
        buckets: Rc::default(),
        has_forked: Cell::new(false),
    });
    world.start_source(&world.primary());
    sleep(5 * SECOND).await;

    // Sometimes try an unsafe location first. The bucket checks that no backup is written to it.
    if percent(15) {
        let bucket = world.new_bucket();
        lock(&bucket.state).ignores_conditions = true;
        count_event(&bucket.url, "fault: conditional writes ignored");
        set_schedule(&world.primary(), &bucket).await;
    }
    set_schedule(&world.primary(), &world.new_bucket()).await;

    let standby = Standby::new(&world);
    let rollbacks = Rollbacks::start_recording(&standby.site);
    set_faults_enabled(true);
    join4(
        Box::pin(faults::inject(&world, &standby.site)),
        Box::pin(standby.operate()),
        Box::pin(restores::restore_repeatedly(&world)),
        Box::pin(restores::audit_repeatedly(&world)),
    )
    .await;
    set_faults_enabled(false);

    Box::pin(world.heal()).await;
    // The followers keep running during the promotion.
    let mut followers = vec![Box::pin(standby.catch_up()).await];
    if percent(40) {
        rollbacks.before_promotion(&standby, &mut followers[0]).await;
        followers.push(Box::pin(standby.catch_up()).await);
    }

    Box::pin(promotion::promote_and_check(&world, &standby.site)).await;
    Box::pin(rollbacks.after_promotion(&world, &standby)).await;
}

impl World {
    fn primary(&self) -> Arc<Site> {
        self.primary.borrow().clone()
    }

    fn running_sources(&self) -> Vec<Arc<Site>> {
        self.sources.borrow().values().filter(|site| site.is_running()).cloned().collect()
    }

    fn new_bucket(&self) -> Bucket {
        let bucket = Bucket::new(format!("s3://{}", self.buckets.borrow().len()));
        self.buckets.borrow_mut().insert(bucket.url.clone(), bucket.clone());
        bucket
    }

    fn bucket(&self, url: &str) -> Bucket {
        self.buckets.borrow()[url].clone()
    }

    /// Returns the location of the primary's schedule.
    fn location(&self) -> Bucket {
        let schedule = self.primary().backup_state().schedule;
        self.bucket(&schedule.expect("the schedule is set before the fault phase").url)
    }

    /// Starts a site together with its workload and its backup service.
    fn start_source(&self, site: &Arc<Site>) {
        site.start();
        let workload = Box::pin(workload::run(site.clone(), self.faults_end));
        lock(&site.running).as_ref().expect("the site has started").process.spawn(workload);
        self.sources.borrow_mut().insert(site.name.clone(), site.clone());
        self.start_service(site);
    }

    /// Starts a site's backup service, as a new scheduler leader does. Returns the service of the previous leader,
    /// which runs until it is dropped.
    fn start_service(&self, site: &Arc<Site>) -> Option<Process> {
        let connection = AdminConnection::new(site);
        let lineage = lock(&site.history).lineage.clone();
        let buckets = self.buckets.clone();
        let process = Process::start(Box::pin(async move {
            let open =
                |url: &str, _: Option<&Path>| Ok(buckets.borrow()[url].open(Some(lineage.clone())));
            service::run(&connection, &open, &slog::Logger::root(slog::Discard, slog::o!())).await;
        }));
        self.services.borrow_mut().insert(site.name.clone(), process)
    }

    fn stop_source(&self, site: &Site) {
        self.services.borrow_mut().remove(&site.name);
        site.stop();
    }

    fn stop_rivals(&self) {
        for rival in self.running_sources().iter().filter(|site| site.name != self.primary().name) {
            self.stop_source(rival);
        }
    }

    /// Checks that the primary's backups become healthy after the faults. Like an operator, it stops the rivals, and
    /// gives the primary a new location if a fork has taken over the old one.
    async fn heal(&self) {
        let primary = self.primary();
        self.stop_rivals();

        // The primary may report itself healthy until it has detected the last damage. After `detected_at`, its
        // recovery point must be restorable.
        let damaged_at = lock(&self.location().state).damaged_at;
        let detected_at = damaged_at.map_or(0, |at| at + DETECTED_WITHIN);
        let start_ts = primary.timestamp().get();
        let is_healthy = || {
            primary.health_faults().is_empty()
                && primary.backup_state().recovery_point().is_some_and(|point| point.ts > start_ts)
        };
        let has_lost_location = || self.has_forked.get() && primary.location_refusal().is_some();

        let is_decided = || (is_healthy() && now() > detected_at) || has_lost_location();
        wait_until(HEALED_WITHIN, &is_decided).await;
        if has_lost_location() {
            count_event(&primary.name, "owner: new location");
            set_schedule(&primary, &self.new_bucket()).await;
            wait_until(HEALED_WITHIN, &is_healthy).await;
        }

        check(is_healthy(), BACKUPS_HEAL, || format!("{:?}", primary.backup_state()));
        restores::audit(self, &primary).await;
    }

    /// Checks that tenants were left out only because of damaged files. No other fault lasts, or concerns one tenant.
    fn check_tenants_may_fail(&self, failed: &TenantFailures) {
        count_event("operator", "tenant: left closed");
        let buckets = self.buckets.borrow();
        let is_damaged = buckets.values().any(|bucket| lock(&bucket.state).damaged_at.is_some());
        check(is_damaged, COPY_HAS_ONE_HISTORY, || format!("tenants were left closed: {failed}"));
    }

    /// Checks that a restored or promoted cluster holds a state of one source.
    async fn check_copy(&self, copy: &Arc<Site>, guarantee: RestoreGuarantee) {
        let name = &copy.name;
        let result = Box::pin(workload::read_all(copy)).await;
        check(result.is_ok(), COPY_HAS_ONE_HISTORY, || format!("cannot read {name}: {result:?}"));
        let Ok(contents) = result else { return };

        let accounts = ACCOUNTS.iter().filter_map(|account| contents.transactional.get(*account));
        let sum: i64 = accounts.map(|value| workload::balance(value)).sum();
        check(sum == 0, COPY_HAS_ONE_HISTORY, || {
            format!("{name} contains a partial transfer: {contents:?}")
        });
        check(copy.timestamp().get() > guarantee.ts, COPY_HAS_ONE_HISTORY, || {
            format!("{name} issues old timestamps again")
        });

        let difference_to = |source: &Arc<Site>| {
            let difference = lock(&source.history).find_mismatch(
                &*source.engine().view(),
                &source.txn_keys(),
                &contents,
                guarantee,
            )?;
            Some(format!("\n  differs from {}: {difference}", source.name))
        };

        // A transaction that is still open on the source must commit after the restored timestamp. Only its outcome
        // shows whether it does, so if no source matches yet, wait for the locks to be resolved.
        let is_settled = |source: &Arc<Site>| {
            !has_lock_at(&*source.engine().view(), &source.txn_keys(), guarantee.ts)
        };
        if self.sources.borrow().values().all(|source| difference_to(source).is_some()) {
            wait_until(LOCKS_END_WITHIN, &|| self.running_sources().iter().all(is_settled)).await;
        }

        // This is `None` as soon as one source matches.
        let differences: Option<String> =
            self.sources.borrow().values().map(difference_to).collect();
        check(differences.is_none(), COPY_HAS_ONE_HISTORY, || {
            format!("{name} has {contents:?} for {guarantee:?}{}", differences.unwrap_or_default())
        });
    }
}

/// Sets a random schedule of continuous backups to `bucket`. A failure is only traced.
async fn set_schedule(site: &Arc<Site>, bucket: &Bucket) {
    // With the longest interval, only an inspection can notice damage.
    let interval_seconds = pick(&[15, 40, 3_600]);
    let schedule = BackupSchedule {
        url: bucket.url.clone(),
        interval_seconds,
        keep_seconds: percent(60).then_some(2 * interval_seconds),
        bytes_per_second: 1 << 30,
        has_log: true,
        ..BackupSchedule::default()
    };
    let result = service::set_schedule(&AdminConnection::new(site), schedule).await;
    trace_event(&site.name, format_args!("backup every: {result:?}"));
}

/// Waits until `condition` holds or `timeout` has passed, and returns whether it holds.
async fn wait_until(timeout: Moment, condition: &dyn Fn() -> bool) -> bool {
    let deadline = now() + timeout;
    while !condition() && now() < deadline {
        sleep(SECOND / 2).await;
    }
    condition()
}

/// Locks a mutex. A run has only one thread, so contention would be a deadlock, and panics instead.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.try_lock().expect("a run has one thread, and holds no lock while it waits")
}
