//! Operates the standby cluster. Its follow commands crash and overlap. After each one, a copy of the standby is
//! promoted without access to the backup location, to check that the standby is usable at any moment.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use skerry_backup::standby::{FollowOptions, PromoteOptions, follow, promote};
use skerry_backup::{Error, ProgressMeter};

use super::admin::{AdminConnection, DELAY_MAX};
use super::promotion::check_promoted;
use super::runtime::{
    Process, between, check, count_event, crash_after, now, percent, sleep, trace_event,
};
use super::site::Site;
use super::{World, lock, wait_until};
use crate::invariants::{STANDBY_CATCHES_UP, STANDBY_STAYS_WHOLE};
use crate::trace::{Moment, SECOND};

/// A follower crashes after at most this many polls, which is enough for a restart or for several steps.
const POLLS_MAX: u64 = 500;
/// How long each follower may take to catch up after the fault phase.
const CAUGHT_UP_WITHIN: Moment = 40 * SECOND;

/// The standby cluster, and the progress that it has been seen to make.
pub(super) struct Standby<'a> {
    world: &'a World,
    pub(super) site: Arc<Site>,
    /// The timestamp to which a copy was last promoted.
    reached_ts: Cell<Option<u64>>,
    /// Whether a rollback may have left the standby without a complete copy, and it has not caught up since.
    may_have_lost_data: Cell<bool>,
}

/// One run of `restore --follow`. Dropping it kills the command.
pub(super) struct Follower {
    _process: Process,
    has_ended: Rc<Cell<bool>>,
}

impl Follower {
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }
}

impl<'a> Standby<'a> {
    /// Starts an empty cluster. Its first follower turns it into a standby.
    pub(super) fn new(world: &'a World) -> Standby<'a> {
        let site = Arc::new(Site::new("standby", world.api_version));
        site.start();
        Standby { world, site, reached_ts: Cell::new(None), may_have_lost_data: Cell::new(false) }
    }

    /// Relaxes the audits until the standby has caught up again.
    pub(super) fn expect_data_loss(&self) {
        self.reached_ts.set(None);
        self.may_have_lost_data.set(true);
    }

    /// Starts one follower after another until the fault phase ends, and audits the standby after each.
    pub(super) async fn operate(&self) {
        let mut previous_follower = None;
        while now() < self.world.faults_end {
            let options = FollowOptions { restart: percent(30), ..FollowOptions::default() };
            let follower = self.follow(options, between(1, POLLS_MAX));
            wait_until(between(SECOND, 40 * SECOND), &|| follower.has_ended()).await;

            // Keep this follower alive for another round. If it is still running, the next one must depose it.
            previous_follower.replace(follower);
            self.audit().await;
            sleep(between(1, 4 * SECOND)).await;
        }
    }

    /// Brings the standby up to date with the least drastic options that work. A restart is only allowed if the
    /// faults justify it. Returns the running follower, or fails the run.
    pub(super) async fn catch_up(&self) -> Option<Follower> {
        // Wait for the calls of earlier followers that are still in flight.
        sleep(DELAY_MAX).await;

        let has_forked = self.world.has_forked.get();
        let is_damaged = lock(&self.world.location().state).damaged_at.is_some();
        // If the standby has never completed its first restore, the backup that it began with may have expired.
        let may_need_restart = has_forked || is_damaged || self.reached_ts.get().is_none();
        let restart = FollowOptions { restart: true, ..FollowOptions::default() };
        let mut attempts = vec![(FollowOptions::default(), "standby: caught up")];
        if may_need_restart {
            attempts.push((restart.clone(), "standby: caught up by a restart"));
        }
        if has_forked {
            let forced_restart = FollowOptions { force: true, ..restart };
            attempts.push((forced_restart, "standby: caught up by a forced restart"));
        }

        let target_ts = self.world.primary().timestamp().get();
        let log = || self.site.backup_state().standby.map(|standby| standby.log);
        let has_caught_up = || log().is_some_and(|log| log.ts > target_ts);
        for (options, event) in attempts {
            let follower = self.follow(options, u64::MAX);
            wait_until(CAUGHT_UP_WITHIN, &|| has_caught_up() || follower.has_ended()).await;
            let is_done = has_caught_up();
            if is_done {
                self.may_have_lost_data.set(false);
            }

            self.audit().await;
            if is_done {
                count_event(&self.site.name, event);
                return Some(follower);
            }
        }

        check(false, STANDBY_CATCHES_UP, || format!("{:?}", log()));
        None
    }

    /// Starts a follower of the primary's location, which crashes after `polls` polls.
    pub(super) fn follow(&self, options: FollowOptions, polls: u64) -> Follower {
        let bucket = self.world.location();
        let options = FollowOptions { url: bucket.url.clone(), ..options };
        let site = self.site.clone();
        let has_ended = Rc::new(Cell::new(false));
        let end_flag = has_ended.clone();

        let command = async move {
            trace_event(&site.name, format_args!("{options:?}"));
            let connection = AdminConnection::new(&site);
            let open = |_: &str, _: Option<&Path>| Ok(bucket.open(None));
            let meter = ProgressMeter::silent();
            match crash_after(polls, follow(&connection, &open, &options, &meter, &|_| {})).await {
                None => count_event(&site.name, "fault: follower crashes"),
                Some(Ok(())) => count_event(&site.name, "standby: follower deposed"),
                Some(Err(error)) => {
                    trace_event(&site.name, format_args!("follow: {error}"));
                    if options.restart && matches!(error.cause(), Error::Corrupted { .. }) {
                        count_event(&site.name, "standby: restart meets damage");
                    }
                }
            }
            end_flag.set(true);
        };
        Follower { _process: Process::start(Box::pin(command)), has_ended }
    }

    /// Promotes a copy of the standby without the location. Checks its data, and that it is no older than at the
    /// previous audit.
    async fn audit(&self) {
        let copy = Arc::new(Site { is_reliable: true, ..self.site.copy("copy of the standby") });
        let record = copy.backup_state().standby.unwrap_or_default();
        // These are the stored names of the stages. Their type is private to `skerry-backup`.
        match record.progress["stage"].as_str() {
            Some("Replaying") => count_event(&copy.name, "standby: promoted within a step"),
            Some("Erasing") => count_event(&copy.name, "standby: promoted within a restart"),
            _ => {}
        }

        copy.start();
        let fail_to_open =
            |url: &str, _: Option<&Path>| Err(Error::Storage(format!("{url} is gone")));
        let options = PromoteOptions { as_is: true, ..PromoteOptions::default() };
        let reached_ts = self.reached_ts.get();
        match promote(
            &AdminConnection::new(&copy),
            &fail_to_open,
            &options,
            &ProgressMeter::silent(),
        )
        .await
        {
            Ok(report) => {
                count_event(&copy.name, "standby: promoted without the location");
                check(Some(report.ts) >= reached_ts, STANDBY_STAYS_WHOLE, || {
                    format!("the standby had already reached {reached_ts:?}: {report:?}")
                });
                self.reached_ts.set(Some(report.ts));
                check_promoted(self.world, &copy, &report).await;
            }
            Err(error) => {
                // Only a standby that has never had a consistent state may fail to be promoted.
                let was_never_complete = reached_ts.is_none() && record.log.ts == 0;
                let may_fail = was_never_complete || self.may_have_lost_data.get();
                check(may_fail, STANDBY_STAYS_WHOLE, || error.to_string());
            }
        }
        copy.stop();
    }
}
