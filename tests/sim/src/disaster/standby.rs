//! The operator of the standby. Its commands crash and overlap, and after each a copy of the standby is promoted
//! without the location.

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

/// Enough for a restart, or for several steps.
const POLLS_MAX: u64 = 500;
const CAUGHT_UP_WITHIN: Moment = 40 * SECOND;

pub(super) struct Standby<'a> {
    world: &'a World,
    pub(super) site: Arc<Site>,
    /// The timestamp to which a copy was last promoted.
    reached_ts: Cell<Option<u64>>,
}

/// One `restore --follow`.
pub(super) struct Follower {
    _process: Process,
    has_ended: Rc<Cell<bool>>,
}

impl<'a> Standby<'a> {
    pub(super) fn new(world: &'a World) -> Standby<'a> {
        let site = Arc::new(Site::new("standby", world.api_version));
        site.start();
        Standby { world, site, reached_ts: Cell::new(None) }
    }

    pub(super) async fn operate(&self) {
        let mut previous = None;
        while now() < self.world.faults_end {
            let options = FollowOptions { restart: percent(30), ..FollowOptions::default() };
            let follower = self.follow(options, between(1, POLLS_MAX));
            wait_until(between(SECOND, 40 * SECOND), &|| follower.has_ended.get()).await;

            // If it still runs, the next command must depose it.
            previous.replace(follower);
            self.audit().await;
            sleep(between(1, 4 * SECOND)).await;
        }
    }

    /// Brings the standby up to date, with the mildest command that does so. Returns that command.
    pub(super) async fn catch_up(&self) -> Option<Follower> {
        sleep(DELAY_MAX).await;
        let has_forked = self.world.has_forked.get();
        let is_damaged = lock(&self.world.location().state).damaged_at.is_some();
        // The backup that an incomplete standby has begun with may have expired.
        let may_need_restart = has_forked || is_damaged || self.reached_ts.get().is_none();
        let restart = FollowOptions { restart: true, ..FollowOptions::default() };
        let remedies = [
            (true, FollowOptions::default(), "standby: caught up"),
            (may_need_restart, restart.clone(), "standby: caught up by a restart"),
            (
                has_forked,
                FollowOptions { force: true, ..restart },
                "standby: caught up by a forced restart",
            ),
        ];

        let ts = self.world.primary().timestamp().get();
        let log = || self.site.backup_state().standby.map(|standby| standby.log);
        let has_caught_up = || log().is_some_and(|log| log.ts > ts);
        for (_, options, event) in remedies.into_iter().filter(|(is_allowed, ..)| *is_allowed) {
            let follower = self.follow(options, u64::MAX);
            wait_until(CAUGHT_UP_WITHIN, &|| has_caught_up() || follower.has_ended.get()).await;
            self.audit().await;
            if has_caught_up() {
                count_event(&self.site.name, event);
                return Some(follower);
            }
        }
        check(false, STANDBY_CATCHES_UP, || format!("{:?}", log()));
        None
    }

    fn follow(&self, options: FollowOptions, polls: u64) -> Follower {
        let bucket = self.world.location();
        let options = FollowOptions { url: bucket.url.clone(), ..options };
        let site = self.site.clone();
        let has_ended = Rc::new(Cell::new(false));
        let end_flag = has_ended.clone();

        let command = async move {
            trace_event(&site.name, format_args!("{options:?}"));
            let connection = AdminConnection::new(&site);
            let open = |_: &str, _: Option<&Path>| Ok(bucket.open(None));
            match crash_after(
                polls,
                follow(&connection, &open, &options, &ProgressMeter::silent(), &|_| {}),
            )
            .await
            {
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

    async fn audit(&self) {
        let copy = Arc::new(Site { is_reliable: true, ..self.site.copy("copy of the standby") });
        let record = copy.backup_state().standby.unwrap_or_default();
        match record.progress["stage"].as_str() {
            Some("Replaying") => count_event(&copy.name, "standby: promoted within a step"),
            Some("Erasing") => count_event(&copy.name, "standby: promoted within a restart"),
            _ => {}
        }

        copy.start();
        let gone = |url: &str, _: Option<&Path>| Err(Error::Storage(format!("{url} is gone")));
        let options = PromoteOptions { as_is: true, ..PromoteOptions::default() };
        let reached_ts = self.reached_ts.get();
        match promote(&AdminConnection::new(&copy), &gone, &options, &ProgressMeter::silent()).await
        {
            Ok(promoted) => {
                count_event(&copy.name, "standby: promoted without the location");
                check(Some(promoted.ts) >= reached_ts, STANDBY_STAYS_WHOLE, || {
                    format!("it had reached {reached_ts:?}: {promoted:?}")
                });
                self.reached_ts.set(Some(promoted.ts));
                check_promoted(self.world, &copy, &promoted).await;
            }
            Err(error) => {
                check(reached_ts.is_none() && record.log.ts == 0, STANDBY_STAYS_WHOLE, || {
                    error.to_string()
                })
            }
        }
        copy.stop();
    }
}
