//! The last phase of a disaster seed: the standby is promoted while its follower is still running. The primary may be
//! lost or still alive.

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

/// How many attempts at a promotion run with faults and crashes.
const FAULTY_ATTEMPTS: usize = 3;
/// An attempt crashes after at most this many polls, which is about as many as a promotion needs.
const POLLS_MAX: u64 = 120;
/// How long the old primary may take to notice the promotion, which it does when it writes its next segment.
const REPLACED_WITHIN: Moment = 15 * SECOND;

#[derive(Clone, Copy, PartialEq)]
enum PromotionCase {
    /// The primary is down, and comes back after the promotion.
    PrimaryLost,
    /// The primary and its location are both gone, so the standby is promoted with the data that it has.
    LocationLostToo,
    /// The primary is alive, and must stop accepting writes.
    Forced,
    /// The primary is alive, and must continue as an independent cluster.
    Detached,
}

/// Promotes the standby in a random [`PromotionCase`], and checks its data and the state of the old primary.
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
        // While the primary is alive, a promotion without one of these options must be refused.
        let result = try_promote(world, standby, &PromoteOptions::default(), u64::MAX).await;
        check(result.is_err(), ONE_PRIMARY, || {
            "the standby was promoted while the primary was alive".to_string()
        });
    } else {
        world.stop_source(&primary);
    }

    // The promotion must reach the end of the primary's log or, without the location, the standby's own position.
    let mut expected_log = primary.backup_state().log;
    if options.as_is {
        let outage = pick(&[Outage::Fails, Outage::Hangs, Outage::NotFound]);
        lock(&world.location().state).outage = Some((outage, now() + 3_600 * SECOND));
        expected_log = standby.backup_state().standby.map(|standby| standby.log);
    }
    if let Some(report) = promote_with_retries(world, standby, &options).await {
        let expected_ts = expected_log.map(|log| log.ts);
        check(report.checkpoint >= expected_ts, STANDBY_STAYS_WHOLE, || {
            format!("the log had reached {expected_ts:?}: {report:?}")
        });
        check_promoted(world, standby, &report).await;
    }

    if case == PromotionCase::PrimaryLost {
        world.start_source(&primary);
    }
    if primary.is_running() {
        check_old_primary(&primary, !options.detach).await;
    }
}

/// Repeats the promotion until it succeeds, at first with faults and finally without. Returns `None` if an attempt
/// opened the cluster but died before its report, or if the run has failed.
async fn promote_with_retries(
    world: &World,
    standby: &Arc<Site>,
    options: &PromoteOptions,
) -> Option<PromoteReport> {
    for _ in 0..FAULTY_ATTEMPTS {
        set_faults_enabled(true);
        let result = try_promote(world, standby, options, between(1, POLLS_MAX)).await;
        set_faults_enabled(false);

        // A call of the crashed command may still be in flight, and may complete the promotion.
        sleep(DELAY_MAX).await;
        if result.is_ok() || standby.backup_state().standby.is_none() {
            return result.ok();
        }
    }

    let result = try_promote(world, standby, options, u64::MAX).await;
    check(result.is_ok(), STANDBY_STAYS_WHOLE, || format!("{result:?}"));
    result.ok()
}

/// Runs the promote command once, and crashes it after `polls` polls.
pub(super) async fn try_promote(
    world: &World,
    standby: &Arc<Site>,
    options: &PromoteOptions,
    polls: u64,
) -> skerry_backup::Result<PromoteReport> {
    // A rebuilt scheduler does not know the location.
    let open = |url: &str, _: Option<&Path>| match world.buckets.borrow().get(url) {
        Some(bucket) => Ok(bucket.open(None)),
        None => Err(skerry_backup::Error::Storage(format!("{url} does not exist"))),
    };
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

/// Checks that the old primary is marked as replaced, and rejects writes, exactly if `must_be_replaced` is set.
async fn check_old_primary(primary: &Arc<Site>, must_be_replaced: bool) {
    let is_replaced =
        wait_until(REPLACED_WITHIN, &|| primary.backup_state().replaced.is_some()).await;

    // The store learns of the replacement with its next heartbeat.
    sleep(2 * SECOND).await;
    let put_result = AdminConnection::new(primary).client().raw().put("late", "write").await;
    let is_as_expected = is_replaced == must_be_replaced && put_result.is_err() == must_be_replaced;
    check(is_as_expected, ONE_PRIMARY, || {
        format!(
            "the old primary is marked as replaced: {is_replaced}; a put returns {put_result:?}"
        )
    });
}

/// Checks that a promoted cluster contains the data that its report promises.
pub(super) async fn check_promoted(world: &World, site: &Arc<Site>, report: &PromoteReport) {
    trace_event(&site.name, format_args!("{report:?}"));
    check(report.checkpoint.is_some(), STANDBY_STAYS_WHOLE, || format!("{report:?}"));

    let checkpoint = report.checkpoint.unwrap_or(0);
    let mut failed = report.closed_tenants.clone();
    failed.0.retain(|_, reason| !reason.contains("not yet copied"));
    if !failed.is_empty() {
        world.check_tenants_may_fail(&failed);
    }

    // The checkpoint holds for all tenants unless the report names some.
    let has_exceptions = !failed.is_empty() || report.lagging_tenants.is_some();
    let etcd_ts = if has_exceptions { 0 } else { checkpoint };
    let guarantee = RestoreGuarantee { ts: report.ts, raw_ts: checkpoint, etcd_ts };
    world.check_copy(site, guarantee).await;
}
