//! Restores into new clusters: those of an operator, which meet all faults, and audits of the reported recovery point.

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

const ATTEMPTS_MAX: usize = 4;
/// About as many as a restore needs.
const POLLS_MAX: u64 = 400;

pub(super) async fn restore_repeatedly(world: &World) {
    while now() < world.faults_end {
        sleep(between(SECOND, 20 * SECOND)).await;
        let target = Arc::new(Site::new("target", world.api_version));
        target.start();
        restore_with_crashes(world, &target).await;
        target.stop();
    }
}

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
            Some(Ok(restored)) => {
                let event = if request.destination.resume {
                    "restore: resumed"
                } else {
                    "restore: uninterrupted"
                };
                count_event(&target.name, event);
                return check_restored(world, target, &bucket.reliable_copy(), at_ts, &restored)
                    .await;
            }
        }

        if percent(30) {
            target.start();
        }
        sleep(DELAY_MAX).await;
    }
}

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

/// If the cluster is healthy, restores its recovery point from the objects that exist in this moment.
pub(super) async fn audit(world: &World, site: &Site) {
    let Some(window) = site.backup_state().window else { return };
    let Some(point) = window.recovery_point.filter(|_| site.health_faults().is_empty()) else {
        return;
    };
    let bucket = world.bucket(&window.url);
    let damaged_at = lock(&bucket.state).damaged_at;
    let is_excused = damaged_at.is_some_and(|at| now() < at + DETECTED_WITHIN);

    let target = Arc::new(Site { is_reliable: true, ..Site::new("audit", world.api_version) });
    target.start();
    let request =
        RestoreRequest { at: Some(RestorePoint::Timestamp(point.ts)), ..RestoreRequest::default() };
    let objects = bucket.reliable_copy();
    match restore(
        &AdminConnection::new(&target),
        &objects,
        &StoreWorkers::default(),
        &request,
        &ProgressMeter::silent(),
    )
    .await
    {
        Ok(restored) => {
            count_event(&site.name, "restore: recovery point");
            check_restored(world, &target, &objects, Some(point.ts), &restored).await;
        }
        Err(error) => check(is_excused, RECOVERY_POINT_RESTORES, || {
            format!("{} reports {point:?}: {error}", site.name)
        }),
    }
    target.stop();
}

async fn check_restored(
    world: &World,
    target: &Arc<Site>,
    objects: &Repository,
    at_ts: Option<u64>,
    restored: &RestoreReport,
) {
    trace_event(&target.name, format_args!("{restored:?}"));
    check(at_ts.is_none_or(|ts| ts == restored.ts), COPY_HAS_ONE_HISTORY, || {
        format!("{at_ts:?} was asked for: {restored:?}")
    });

    // Between two backups, raw keys and tenants are those of the earlier one.
    let backup_ts = if restored.raw_backup == restored.backup { restored.backup_ts } else { 0 };
    let mut promise = RestoreGuarantee {
        ts: restored.ts,
        raw_ts: restored.raw_ts.unwrap_or(backup_ts),
        etcd_ts: backup_ts,
    };

    // The log has its own checkpoint of tenants. A restore that meets faults may not see the last segments.
    if restored.changes.is_some() {
        let [last, _] = objects
            .search_log(|head| head.closed_ts > restored.ts)
            .await
            .expect("the copy has no faults");
        let log_ts = last.map_or(0, |head| head.etcd_ts);
        promise.etcd_ts = if target.is_reliable { log_ts } else { log_ts.min(backup_ts) };
    }
    world.check_copy(target, promise).await;
}
