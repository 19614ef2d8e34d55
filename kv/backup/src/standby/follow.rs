//! Makes a cluster a standby, and keeps it current.

use std::path::PathBuf;
use std::time::Duration;

use skerry_raftstore::engine::format;
use skerry_scheduler::state::backup::{BackupState, LogStatus, Standby};

use super::progress::{Progress, Reached, Stage};
use super::step::Start;
use super::writer::{NOT_EMPTY, Writer, check_nothing_is_lost, is_same_location};
use crate::cluster::{Admin, Call, sleep, until};
use crate::error::{Error, Result};
use crate::meter::Meter;
use crate::repository::Repository;
use crate::restore::prepare::is_empty;
use crate::service::Open;

/// How often it asks for the next segment, and after how many times in vain it looks whether that is lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_CHECK: u32 = 30;
/// How long a command tries its key on the location before it takes over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const ADVICE: &str = "The standby keeps its data. If the other cluster is lost, `skerry ctl backup promote --as-is` \
                      opens it. Otherwise --follow --restart goes on from the newest backup";

#[derive(Clone, Debug, Default)]
pub struct FollowOptions {
    pub url: String,
    pub key_file: Option<PathBuf>,
    /// Replaces the data of a standby by the newest backup and the log after it.
    pub restart: bool,
    /// Restarts even if the location lacks data that the standby has.
    pub force: bool,
}

/// What the operator should hear while the command runs.
pub enum Notice<'a> {
    Following,
    /// A new error, after which it tries again.
    Waiting(&'a Error),
}

/// Runs until another command takes over. It waits out every failure that may pass, and returns any other.
pub fn follow<'a>(
    cluster: &'a dyn Admin,
    open: Open<'a>,
    options: &'a FollowOptions,
    meter: &'a Meter<'_>,
    notify: &'a dyn Fn(Notice<'_>),
) -> Call<'a, ()> {
    Box::pin(async move {
        let open = || open(&options.url, options.key_file.as_deref());
        let state = cluster.backup_state().await?;
        let mut writer = match state.standby {
            None => Box::pin(begin(cluster, &open()?, &state, options)).await?,
            Some(_) if options.restart => {
                Box::pin(restart(cluster, &open()?, options, meter)).await?
            }
            Some(_) => resume(cluster, open(), options).await?,
        };
        notify(Notice::Following);

        let mut repository = None;
        let mut idle_polls = 0;
        loop {
            let round = async {
                // First, because it does not need the location, which may be gone.
                writer.finish_step(&meter.without_reports()).await?;
                let repository = match &repository {
                    Some(repository) => repository,
                    None => repository.insert(open()?),
                };
                poll(&mut writer, repository, idle_polls, meter).await
            };
            let outcome = match round.await {
                Err(error) => note_error(&mut writer, error, notify).await.map(|()| false),
                outcome => outcome,
            };
            match outcome {
                Ok(true) => idle_polls = 0,
                Ok(false) => {
                    idle_polls += 1;
                    sleep(cluster, POLL_INTERVAL).await;
                }
                Err(Error::Deposed) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    })
}

/// Makes every check before the cluster refuses its clients.
async fn begin(
    cluster: &dyn Admin,
    repository: &Repository,
    state: &BackupState,
    options: &FollowOptions,
) -> Result<Writer> {
    if cluster.format() < format::LOG {
        return Err(Error::refused(
            "a cluster cannot become a standby before `skerry ctl upgrade finish`",
        ));
    }
    let start = Start::find(cluster, repository).await?;
    if !is_empty(cluster).await? {
        return Err(Error::refused(NOT_EMPTY));
    }
    if state.schedule.is_some() {
        return Err(Error::refused(
            "a standby makes no backups; run `skerry ctl backup stop` on it first",
        ));
    }

    let log = LogStatus {
        url: options.url.clone(),
        reached_ms: cluster.clock().wall_ms(),
        ..LogStatus::default()
    };
    let progress = Progress {
        stage: Stage::Claimed,
        key_file: options.key_file.clone(),
        reached: Reached::at_backup(&start.manifest, start.replay.from),
        pending: None,
        marker: None,
        has_closed_location: false,
    };
    let choose = |found: Option<&Standby>| match found {
        None => Ok((log.clone(), progress.clone())),
        Some(_) => Err(Error::refused("another command has begun to follow")),
    };
    Writer::take_over(cluster, &choose).await
}

async fn resume(
    cluster: &dyn Admin,
    opened: Result<Repository>,
    options: &FollowOptions,
) -> Result<Writer> {
    // A command with the wrong key must not take over from one that works. An outage is waited out later.
    let probe = async { opened?.last_whole_head().await };
    if let Some(Err(error @ Error::Refused(_))) = until(sleep(cluster, PROBE_TIMEOUT), probe).await
    {
        return Err(error);
    }

    let choose = |found: Option<&Standby>| {
        let (log, progress) = unless_promoted(found)?;
        if !is_same_location(&log.url, &options.url) {
            return Err(Error::Refused(format!(
                "this cluster is a standby of {}; --restart moves it to another location",
                log.url
            )));
        }
        Ok((log, Progress { key_file: options.key_file.clone(), ..progress }))
    };
    Writer::take_over(cluster, &choose).await
}

async fn restart(
    cluster: &dyn Admin,
    repository: &Repository,
    options: &FollowOptions,
    meter: &Meter<'_>,
) -> Result<Writer> {
    let start = Start::find(cluster, repository).await?;
    let choose = |found: Option<&Standby>| {
        let (log, progress) = unless_promoted(found)?;
        if !options.force {
            check_nothing_is_lost(&log, &progress, &start, &options.url).map_err(|error| {
                error.with_advice(
                    "Nothing was erased, because the standby may be the last copy of its data. `skerry ctl backup \
                     promote --as-is` opens it; --restart --force discards it",
                )
            })?;
        }
        Ok((log, progress))
    };
    let mut writer = Writer::take_over(cluster, &choose).await?;

    match writer.finish_step(meter).await {
        // Data that the standby has lost is about to be replaced anyway.
        Err(Error::Corrupted { .. }) => {}
        finished => finished?,
    }
    if writer.progress.stage == Stage::Claimed {
        writer.advance(repository, meter).await?;
    }
    writer.progress.key_file = options.key_file.clone();
    match writer.restart(repository, &start, options.url.clone(), meter).await {
        // Once the journal is committed, the usual retries finish the step.
        Err(error) if writer.progress.pending.is_none() => Err(error.with_advice(
            "The standby has lost nothing, and `skerry ctl backup promote --as-is` opens it",
        )),
        _ => Ok(writer),
    }
}

fn unless_promoted(found: Option<&Standby>) -> Result<(LogStatus, Progress)> {
    let standby =
        found.ok_or_else(|| Error::refused("another command has promoted this cluster"))?;
    let progress = Progress::of(standby)?;
    if progress.stage == Stage::Opening {
        return Err(Error::refused(
            "this cluster is being promoted; repeat `skerry ctl backup promote`",
        ));
    }
    Ok((standby.log.clone(), progress))
}

/// Returns whether there was anything to do.
async fn poll(
    writer: &mut Writer,
    repository: &Repository,
    idle_polls: u32,
    meter: &Meter<'_>,
) -> Result<bool> {
    if writer.advance(repository, meter).await? {
        return Ok(true);
    }
    writer.check_is_writer().await?;

    if idle_polls % POLLS_PER_CHECK == POLLS_PER_CHECK - 1 {
        writer.progress.reached.position.check_end(repository).await?;
        if let Some(promotion) = repository.promotion().await? {
            let by = promotion.new_cluster_id;
            return Err(Error::Storage(format!(
                "the log has ended, because cluster {by} was promoted"
            )));
        }
    }
    Ok(false)
}

/// Saves an error for `health`. Fails if trying again would not help.
async fn note_error(writer: &mut Writer, error: Error, notify: &dyn Fn(Notice<'_>)) -> Result<()> {
    // A missing or corrupted file is not final: a gateway that fails gives the same responses.
    let is_final = matches!(error, Error::Refused(_) | Error::MixedHistories { .. });
    let needs_advice = is_final || matches!(error, Error::Corrupted { .. });
    let error = match writer.progress.stage {
        Stage::Claimed if is_final => return Err(error),
        _ if needs_advice && writer.progress.is_complete() => error.with_advice(ADVICE),
        _ if needs_advice => {
            error.with_advice("If this lasts, --follow --restart begins with the newest backup")
        }
        _ => error,
    };

    let previous = writer.log.error.replace(error.to_string());
    if let Err(Error::Deposed) = writer.save(writer.progress.stage).await {
        return Err(Error::Deposed);
    }
    if is_final {
        return Err(error);
    }
    if previous != writer.log.error {
        notify(Notice::Waiting(&error));
    }
    Ok(())
}
