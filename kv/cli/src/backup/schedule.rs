//! Backups that the cluster makes by itself (`ctl backup every`).
//!
//! 1. The [`Schedule`] is one of the scheduler's etcd keys. So it is replicated, and only an admin can change it.
//! 2. Every scheduler looks at its own copy, and acts only while it leads. When a backup is due, it makes one as `ctl`
//!    would, on a thread of its own, and then deletes the expired ones.
//! 3. It records the outcome as the [`Status`], in a second key. A new leader goes on from there.
//!
//! A backup is abandoned when the schedule changes or the leadership is lost, and the next one resumes it. If an old
//! and a new leader overlap, the repository lets only one of them finish.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skerry_backup::create::{Options, create};
use skerry_backup::encryption::Key;
use skerry_backup::expire::expire;
use skerry_backup::{Meter, Repository};
use skerry_client::grpc::SchedulerClient;
use skerry_proto::types::Ts;
use skerry_raftstore::time::{self, Clock, SystemClock};
use slog::{Logger, info, warn};
use tokio::sync::oneshot;

use super::{Connected, time_of_ms, ts_before};
use crate::error::{Error, Result};
use crate::security::dialer;

const SCHEDULE_KEY: &str = "/skerry/backup/schedule";
const STATUS_KEY: &str = "/skerry/backup/status";

/// How often a scheduler looks at the two keys.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A backup that has not ended this long after it was due is reported: it may hang, or be unable to record its failure.
const LATE_AFTER: Duration = Duration::from_secs(3_600);
/// Old versions are kept for this many intervals, so that a late backup is still incremental.
const INTERVALS_KEPT: u32 = 3;
/// Each old file is verified once in this time.
const VERIFIED_WITHIN_SECONDS: u64 = 7 * 86_400;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schedule {
    pub(crate) url: String,
    /// The file with the key, on every scheduler's machine.
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) interval_seconds: u64,
    /// `None` keeps all backups.
    pub(crate) keep_seconds: Option<u64>,
    pub(crate) bytes_per_second: u64,
    /// When it was set, in milliseconds since 1970.
    pub(crate) set_ms: u64,
}

/// The last attempt at a scheduled backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) url: String,
    pub(crate) began_ms: u64,
    pub(crate) ended_ms: u64,
    pub(crate) error: Option<String>,
    /// The number and timestamp of the last backup that was completed.
    pub(crate) last_backup: Option<(u64, u64)>,
}

impl Schedule {
    /// Returns the cluster's schedule, with its status once there has been an attempt.
    pub(crate) async fn of(
        scheduler: &SchedulerClient,
    ) -> Result<Option<(Schedule, Option<Status>)>> {
        let Some(schedule) = parsed::<Schedule>(scheduler.etcd_get(SCHEDULE_KEY).await?) else {
            return Ok(None);
        };
        let status = schedule.own(scheduler.etcd_get(STATUS_KEY).await?);
        Ok(Some((schedule, status)))
    }

    /// Replaces the cluster's schedule. `None` ends it.
    pub(crate) async fn set(
        scheduler: &SchedulerClient,
        schedule: Option<&Schedule>,
    ) -> Result<()> {
        Ok(scheduler.etcd_put(SCHEDULE_KEY, serde_json::to_vec(&schedule)?.into()).await?)
    }

    /// Returns when the next backup should begin, in milliseconds since 1970.
    pub(crate) fn due_ms(&self, status: Option<&Status>) -> u64 {
        let Some(status) = status else { return 0 };
        let (from_ms, seconds) = match status.error {
            None => (status.began_ms, self.interval_seconds),
            Some(_) => (status.ended_ms, self.interval_seconds.min(RETRY_INTERVAL.as_secs())),
        };
        from_ms.saturating_add(seconds.saturating_mul(1_000))
    }

    /// Returns a sentence if the last attempt failed, or if none has ended for too long.
    pub(crate) fn trouble(&self, status: Option<&Status>, now_ms: u64) -> Option<String> {
        let url = &self.url;
        if let Some(Status { error: Some(error), began_ms, .. }) = status {
            return Some(format!(
                "the backup to {url} of {} failed: {error}",
                time_of_ms(*began_ms)
            ));
        }
        let due_ms = self.due_ms(status).max(self.set_ms);
        let is_late = Duration::from_millis(now_ms.saturating_sub(due_ms)) > LATE_AFTER;
        is_late.then(|| format!("the backup to {url} of {} has not ended", time_of_ms(due_ms)))
    }

    /// Returns the stored status, unless it is about another place.
    fn own(&self, stored: Option<Bytes>) -> Option<Status> {
        parsed::<Status>(stored).filter(|status| status.url == self.url)
    }

    /// Makes a backup, deletes old ones, and records the outcome.
    async fn attempt(&self, address: String, mut status: Status, logger: &Logger) -> Result<()> {
        let cluster = Connected::to(&[address], dialer()).await?;
        // The client of an object store panics on some settings. That must not end one scheduler after the other.
        let result = AssertUnwindSafe(self.back_up(&cluster, &mut status)).catch_unwind().await;
        let result = result
            .unwrap_or_else(|_| Err(Error("it panicked; see the scheduler's log".to_string())));
        status.ended_ms = SystemClock.wall_ms();
        match &result {
            Ok(()) => info!(logger, "backup made"; "url" => &self.url),
            Err(error) => warn!(logger, "backup failed"; "url" => &self.url, "error" => %error),
        }
        status.error = result.err().map(|error| error.0);
        Ok(cluster.scheduler.etcd_put(STATUS_KEY, serde_json::to_vec(&status)?.into()).await?)
    }

    async fn back_up(&self, cluster: &Connected, status: &mut Status) -> Result<()> {
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        let repository = Repository::open_or_create(&self.url)?.with_key(key);
        let meter = Meter::silent().limited(cluster.client.carrier(), self.bytes_per_second);
        let interval = Duration::from_secs(self.interval_seconds);
        let next_within = interval.saturating_mul(INTERVALS_KEPT);
        let verified_within = VERIFIED_WITHIN_SECONDS / self.interval_seconds;
        let options = Options { is_full: false, next_within, is_scheduled: true, verified_within };
        let manifest = create(cluster, &repository, options, &meter).await?.manifest;
        status.last_backup = Some((manifest.number, manifest.ts));
        if let Some(keep) = self.keep_seconds.map(Duration::from_secs) {
            // By count as well as by time, so that no clock can make it delete more.
            let count = keep.as_secs().div_ceil(self.interval_seconds);
            expire(&repository, ts_before(Ts::from(manifest.ts).physical_ms(), keep), count)
                .await?;
        }
        Ok(())
    }
}

/// Keeps the schedule for the scheduler at `address`. `read` returns its etcd keys, and nothing unless it leads.
pub(crate) async fn keep(
    read: impl Fn(&'static str) -> Option<Bytes>,
    address: String,
    logger: Logger,
) -> Infallible {
    let current = || parsed::<Schedule>(read(SCHEDULE_KEY));
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(schedule) = current() else { continue };
        let (status, began_ms) = (schedule.own(read(STATUS_KEY)), SystemClock.wall_ms());
        if began_ms < schedule.due_ms(status.as_ref()) {
            continue;
        }
        let status = Status { url: schedule.url.clone(), began_ms, ..status.unwrap_or_default() };
        let mut attempt = on_own_thread(schedule.clone(), address.clone(), status, logger.clone());
        while current().as_ref() == Some(&schedule) {
            let Ok(ended) = tokio::time::timeout(LOOK_INTERVAL, &mut attempt).await else {
                continue;
            };
            if let Ok(Err(error)) = ended {
                // No status was recorded, so nothing else would delay the next attempt.
                warn!(logger, "backup failed"; "url" => &schedule.url, "error" => %error);
                tokio::time::sleep(
                    RETRY_INTERVAL.min(Duration::from_secs(schedule.interval_seconds)),
                )
                .await;
            }
            break;
        }
    }
}

/// Compressing and hashing would delay the scheduler's timestamps. Dropping the receiver abandons the attempt.
fn on_own_thread(
    schedule: Schedule,
    address: String,
    status: Status,
    logger: Logger,
) -> oneshot::Receiver<Result<()>> {
    let (mut sender, receiver) = oneshot::channel();
    time::spawn("skerry-backup", move || {
        let result = crate::runtime(1).and_then(|runtime| {
            runtime.block_on(async {
                tokio::select! {
                    result = schedule.attempt(address, status, &logger) => result,
                    () = sender.closed() => Err(Error("it was abandoned".to_string())),
                }
            })
        });
        let _ = sender.send(result);
    });
    receiver
}

fn parsed<T: DeserializeOwned>(stored: Option<Bytes>) -> Option<T> {
    serde_json::from_slice(&stored?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_at_once_then_after_its_interval_and_sooner_after_a_failure() {
        let url = "s3://bucket".to_string();
        let schedule = Schedule {
            url,
            key_file: None,
            interval_seconds: 300,
            keep_seconds: None,
            bytes_per_second: 0,
            set_ms: 0,
        };
        let made = Status { began_ms: 1_000, ended_ms: 9_000, ..Status::default() };
        let failed = Status { error: Some("no".to_string()), ..made.clone() };
        let due = [None, Some(&made), Some(&failed)].map(|status| schedule.due_ms(status));
        assert_eq!(due, [0, 301_000, 69_000]);
        let trouble = |status, now_ms| schedule.trouble(status, now_ms).is_some();
        assert!(
            trouble(Some(&failed), 0) && trouble(None, 4_000_000) && !trouble(Some(&made), 400_000)
        );
        let stored = serde_json::to_vec(&made).expect("it is JSON");
        assert_eq!(schedule.own(Some(stored.into())), None, "it is about another place");
    }
}
