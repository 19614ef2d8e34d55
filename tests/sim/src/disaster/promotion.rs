//! The end of a disaster seed: the standby is promoted while its follower runs, and the primary is lost or alive.

use std::path::Path;
use std::sync::Arc;

use skerry_backup::ProgressMeter;
use skerry_backup::cluster::Cluster as _;
use skerry_backup::standby::{PromoteOptions, PromoteReport, promote};

use super::admin::{AdminConnection, DELAY_MAX};
use super::bucket::Outage;
use super::history::RestoreGuarantee;
use super::runtime::{
    between, check, count_event, crash_after, now, pick, set_faults_enabled, sleep, trace_event,
};
use super::site::Site;
use super::{World, lock, wait_until};
use crate::invariants::{ONE_PRIMARY, STANDBY_STAYS_WHOLE};
use crate::trace::{Moment, SECOND};

/// The attempts that meet faults, and about as many polls as one needs.
const FAULTY_ATTEMPTS: usize = 3;
const POLLS_MAX: u64 = 120;
/// The next segment notices a promotion.
const REPLACED_WITHIN: Moment = 15 * SECOND;

#[derive(Clone, Copy, PartialEq)]
enum PromotionCase {
    PrimaryLost,
    LocationLostToo,
    Forced,
    Detached,
}

pub(super) async fn promote_and_check(world: &World, standby: &Arc<Site>) {
    sleep(between(1, 4 * SECOND)).await;
    let primary = world.primary();
    let (case, event) = pick(&[
        (PromotionCase::PrimaryLost, "promotion: primary lost"),
        (PromotionCase::LocationLostToo, "promotion: location lost too"),
        (PromotionCase::Forced, "promotion: forced"),
        (PromotionCase::Detached, "promotion: detached"),
    ]);
    count_event(&standby.name, event);
    let options = PromoteOptions {
        as_is: case == PromotionCase::LocationLostToo,
        force: case == PromotionCase::Forced,
        detach: case == PromotionCase::Detached,
        ..PromoteOptions::default()
    };

    if options.force || options.detach {
        let plain = try_promote(world, standby, &PromoteOptions::default(), u64::MAX).await;
        check(plain.is_err(), ONE_PRIMARY, || {
            "a standby is promoted beside a live primary".to_string()
        });
    } else {
        world.stop_source(&primary);
    }

    let mut promised = primary.backup_state().log;
    if options.as_is {
        let outage = pick(&[Outage::Fails, Outage::Hangs, Outage::NotFound]);
        lock(&world.location().state).outage = Some((outage, now() + 3_600 * SECOND));
        promised = standby.backup_state().standby.map(|standby| standby.log);
    }
    if let Some(promoted) = promote_with_retries(world, standby, &options).await {
        let promised_ts = promised.map(|log| log.ts);
        check(promoted.checkpoint >= promised_ts, STANDBY_STAYS_WHOLE, || {
            format!("the log had reached {promised_ts:?}: {promoted:?}")
        });
        check_promoted(world, standby, &promoted).await;
    }

    if case == PromotionCase::PrimaryLost {
        world.start_source(&primary);
    }
    if primary.is_running() {
        check_old_primary(&primary, !options.detach).await;
    }
}

/// Returns `None` if the command has opened the cluster, but has died before its report.
async fn promote_with_retries(
    world: &World,
    standby: &Arc<Site>,
    options: &PromoteOptions,
) -> Option<PromoteReport> {
    for _ in 0..FAULTY_ATTEMPTS {
        set_faults_enabled(true);
        let result = try_promote(world, standby, options, between(1, POLLS_MAX)).await;
        set_faults_enabled(false);
        sleep(DELAY_MAX).await;
        if result.is_ok() || standby.backup_state().standby.is_none() {
            return result.ok();
        }
    }

    let result = try_promote(world, standby, options, u64::MAX).await;
    check(result.is_ok(), STANDBY_STAYS_WHOLE, || format!("{result:?}"));
    result.ok()
}

async fn try_promote(
    world: &World,
    standby: &Arc<Site>,
    options: &PromoteOptions,
    polls: u64,
) -> skerry_backup::Result<PromoteReport> {
    let open = |url: &str, _: Option<&Path>| Ok(world.bucket(url).open(None));
    let result = crash_after(
        polls,
        promote(&AdminConnection::new(standby), &open, options, &ProgressMeter::silent()),
    )
    .await;
    trace_event(&standby.name, format_args!("promote: {result:?}"));
    result.unwrap_or_else(|| {
        count_event(&standby.name, "fault: promotion crashes");
        Err(skerry_client::Error::Unknown("the command has crashed".into()).into())
    })
}

async fn check_old_primary(primary: &Arc<Site>, must_be_replaced: bool) {
    let is_replaced =
        wait_until(REPLACED_WITHIN, &|| primary.backup_state().replaced.is_some()).await;

    // The store hears of it with its next heartbeat.
    sleep(2 * SECOND).await;
    let written = AdminConnection::new(primary).client().put("late", "write").await;
    check(
        is_replaced == must_be_replaced && written.is_err() == must_be_replaced,
        ONE_PRIMARY,
        || {
            format!(
                "the old primary is marked as replaced: {is_replaced}; a write returns {written:?}"
            )
        },
    );
}

pub(super) async fn check_promoted(world: &World, site: &Arc<Site>, promoted: &PromoteReport) {
    trace_event(&site.name, format_args!("{promoted:?}"));
    check(promoted.checkpoint.is_some(), STANDBY_STAYS_WHOLE, || format!("{promoted:?}"));
    let checkpoint = promoted.checkpoint.unwrap_or(0);
    world
        .check_copy(
            site,
            RestoreGuarantee { ts: promoted.ts, raw_ts: checkpoint, etcd_ts: checkpoint },
        )
        .await;
}
