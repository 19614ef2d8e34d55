//! Restores into new clusters. An operator's restores are exposed to all faults. *Audits* run without faults, and
//! check that the recovery point which a cluster reports can really be restored.

use std::sync::Arc;

use skerry_backup::jobs::StoreWorkers;
use skerry_backup::restore::{RestorePoint, RestoreReport, RestoreRequest, restore};
use skerry_backup::{ProgressMeter, Repository};
use skerry_proto::types::Ts;

use super::admin::{AdminConnection, DELAY_MAX};
use super::history::RestoreGuarantee;
use super::runtime::{between, check, count_event, crash_after, now, percent, sleep, trace_event};
use super::site::Site;
use super::{DETECTED_WITHIN, World, lock};
use crate::clocks::true_ms;
use crate::invariants::{COPY_HAS_ONE_HISTORY, OWNER_STAYS, RECOVERY_POINT_RESTORES};
use crate::trace::SECOND;

/// How often the operator tries one restore before giving up.
const ATTEMPTS_MAX: usize = 4;
/// A restore crashes after at most this many polls, which is about as many as it needs.
const POLLS_MAX: u64 = 400;

/// Restores into one new cluster after another until the fault phase ends.
pub(super) async fn restore_repeatedly(world: &World) {
    while now() < world.faults_end {
        sleep(between(SECOND, 20 * SECOND)).await;
        let target = Arc::new(Site::new("target", world.api_version));
        target.start();
        restore_with_crashes(world, &target).await;
        target.stop();
    }
}

/// Restores into `target`, sometimes to a past point in time, and resumes after crashes and errors. The restore may
/// fail, but if it succeeds, its data must be correct.
async fn restore_with_crashes(world: &World, target: &Arc<Site>) {
    let bucket = world.location();
    let at_ts = percent(40).then(|| Ts::compose(true_ms(between(now() / 2, now())), 0).get());
    let mut request = RestoreRequest {
        at: at_ts.map(RestorePoint::Timestamp),
        skip_log: percent(15),
        ..RestoreRequest::default()
    };
    let workers = StoreWorkers::default();
    let meter = ProgressMeter::silent();

    for _ in 0..ATTEMPTS_MAX {
        request.destination.resume = !target.backup_state().restores.is_empty();
        let connection = AdminConnection::new(target);
        let repository = bucket.open(None);
        let command = restore(&connection, &repository, &workers, &request, &meter);
        match crash_after(between(1, POLLS_MAX), command).await {
            None => count_event(&target.name, "fault: restore crashes"),
            Some(Err(error)) => trace_event(&target.name, format_args!("restore: {error}")),
            Some(Ok(report)) => {
                let event = if request.destination.resume {
                    "restore: resumed"
                } else {
                    "restore: uninterrupted"
                };
                count_event(&target.name, event);
                check_restored(world, target, &bucket.reliable_copy(), at_ts, &report).await;
                return;
            }
        }

        // Sometimes restart the target too. Then wait for the calls that are still in flight.
        if percent(30) {
            target.start();
        }
        sleep(DELAY_MAX).await;
    }
}

/// Audits all running sources until the fault phase ends. Also checks that only a fork can cost the primary its
/// location.
pub(super) async fn audit_repeatedly(world: &World) {
    while now() < world.faults_end {
        sleep(between(SECOND, 30 * SECOND)).await;
        let refusal = world.primary().location_refusal();
        check(world.has_forked.get() || refusal.is_none(), OWNER_STAYS, || format!("{refusal:?}"));
        for site in world.running_sources() {
            audit(world, &site).await;
        }
    }
}

/// If the cluster reports itself healthy, restores its recovery point from a snapshot of its location, and checks the
/// data.
pub(super) async fn audit(world: &World, site: &Site) {
    let Some(window) = site.backup_state().window else { return };
    let Some(point) = window.recovery_point else { return };
    if !site.health_faults().is_empty() {
        return;
    }

    let bucket = world.bucket(&window.url);
    let damaged_at = lock(&bucket.state).damaged_at;
    let may_have_undetected_damage = damaged_at.is_some_and(|at| now() < at + DETECTED_WITHIN);

    let target = Arc::new(Site { is_reliable: true, ..Site::new("audit", world.api_version) });
    target.start();
    let request =
        RestoreRequest { at: Some(RestorePoint::Timestamp(point.ts)), ..RestoreRequest::default() };
    let objects = bucket.reliable_copy();
    let workers = StoreWorkers::default();
    let meter = ProgressMeter::silent();

    match restore(&AdminConnection::new(&target), &objects, &workers, &request, &meter).await {
        Ok(report) => {
            count_event(&site.name, "restore: recovery point");
            check_restored(world, &target, &objects, Some(point.ts), &report).await;
        }
        Err(error) => check(may_have_undetected_damage, RECOVERY_POINT_RESTORES, || {
            format!("{} reports {point:?}: {error}", site.name)
        }),
    }
    target.stop();
}

/// Checks that `target` contains the data that `report` promises. `objects` is a reliable copy of the location, and
/// `at_ts` is the requested point in time, if any.
async fn check_restored(
    world: &World,
    target: &Arc<Site>,
    objects: &Repository,
    at_ts: Option<u64>,
    report: &RestoreReport,
) {
    trace_event(&target.name, format_args!("{report:?}"));
    check(at_ts.is_none_or(|ts| ts == report.ts), COPY_HAS_ONE_HISTORY, || {
        format!("requested timestamp {at_ts:?}, but restored {report:?}")
    });

    if !report.failed_tenants.is_empty() {
        return world.check_tenants_may_fail(&report.failed_tenants);
    }

    // At a point between two backups, raw keys and tenants come from the earlier backup.
    let backup_ts = if report.raw_backup == report.backup { report.backup_ts } else { 0 };
    let mut guarantee = RestoreGuarantee {
        ts: report.ts,
        raw_ts: report.raw_ts.unwrap_or(backup_ts),
        etcd_ts: backup_ts,
    };

    // The log has a separate checkpoint for tenants. A restore that is exposed to faults may miss the last segments.
    if report.changes.is_some() {
        let last_segment = objects
            .search_log(|header| header.closed_ts > report.ts)
            .await
            .expect("the copy has no faults")
            .last_early;
        let log_ts = last_segment.map_or(0, |header| header.etcd_ts);
        guarantee.etcd_ts = if target.is_reliable { log_ts } else { log_ts.min(backup_ts) };
    }
    world.check_copy(target, guarantee).await;
}
