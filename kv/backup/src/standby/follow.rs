//! Makes a cluster a standby, and keeps it current.
//!
//! The standby's *writer* is the one command that may change it. A standby advances in *steps*: batches of changes that
//! it stores in a write-ahead *journal* before applying them. A step is *pending* from the commit of its journal until
//! it is fully applied. A *location* is the directory or bucket that holds the backups.

use std::path::PathBuf;
use std::time::Duration;

use skerry_base::runtime::timeout;
use skerry_client_core::ClientExt as _;
use skerry_scheduler::state::backup::{BackupState, LogStatus, StandbyRecord};

use super::progress::{AppliedState, Stage, StandbyProgress};
use super::step::StartPoint;
use super::writer::{
    NOT_EMPTY_MESSAGE, StandbyWriter, check_no_data_loss, is_same_location, standby_pin,
};
use crate::cluster::{Admin, CallFuture, sleep};
use crate::error::{Error, Result};
use crate::meter::ProgressMeter;
use crate::repository::Repository;
use crate::restore::prepare::is_cluster_empty;
use crate::service::OpenRepository;

/// How often an idle standby looks for the next segment.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many polls without a new segment, the standby checks whether the segment is lost or the log has ended.
const POLLS_PER_CHECK: u32 = 30;
/// How long a command may spend testing its encryption key on the location before it takes over.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Added to an error that keeps a standby with a complete copy from following the log.
const ADVICE: &str = "The standby keeps its data. If the other cluster is lost, `skerry ctl backup promote --as-is` \
                      opens it. Otherwise --follow --restart continues from the newest backup";

#[derive(Clone, Debug, Default)]
pub struct FollowOptions {
    /// The location of the other cluster's backups and log.
    pub url: String,
    /// The file with the key, if the backups are encrypted.
    pub key_file: Option<PathBuf>,
    /// Replaces the data of a standby by the newest backup and the log after it.
    pub restart: bool,
    /// Restarts even if the location lacks data that the standby has.
    pub force: bool,
}

/// An event to show to the operator while the command runs.
pub enum FollowEvent<'a> {
    /// The command has become the standby's writer.
    Following,
    /// An error that differs from the previous one has occurred. The command will retry.
    Retrying(&'a Error),
}

/// Makes `cluster` a standby if it is not one yet, and applies the log until another command takes over.
///
/// Retries after every error that may be temporary, and returns any other.
pub fn follow<'a>(
    cluster: &'a dyn Admin,
    open: OpenRepository<'a>,
    options: &'a FollowOptions,
    meter: &'a ProgressMeter<'_>,
    notify: &'a dyn Fn(FollowEvent<'_>),
) -> CallFuture<'a, ()> {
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
        notify(FollowEvent::Following);

        let mut repository = None;
        let mut idle_polls = 0;
        loop {
            let round = async {
                // A pending step is finished first, because that does not need the location, which may be unavailable.
                writer.finish_step(&meter.without_reports()).await?;
                let repository = match &repository {
                    Some(repository) => repository,
                    None => repository.insert(open()?),
                };
                poll(&mut writer, repository, idle_polls, meter).await
            };
            let has_advanced = match round.await {
                Err(error) => record_error(&mut writer, error, notify).await.map(|()| false),
                has_advanced => has_advanced,
            };

            match has_advanced {
                Ok(true) => idle_polls = 0,
                Ok(false) => {
                    idle_polls += 1;
                    sleep(cluster, POLL_INTERVAL).await;
                }
                Err(Error::WriterReplaced) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    })
}

/// Turns an ordinary cluster into a standby. All checks come before the takeover, which locks out its clients.
async fn begin(
    cluster: &dyn Admin,
    repository: &Repository,
    state: &BackupState,
    options: &FollowOptions,
) -> Result<StandbyWriter> {
    let start = StartPoint::find(cluster, repository).await?;
    if !is_cluster_empty(cluster).await? {
        return Err(Error::refused(NOT_EMPTY_MESSAGE));
    }
    if state.schedule.is_some() {
        return Err(Error::refused(
            "a standby makes no backups; run `skerry ctl backup stop` on it first",
        ));
    }

    // The promotion checks this again, but a refusal is of more use now than in an emergency.
    let mut latest = AppliedState::default();
    latest.update_metadata(start.header.origin(), &start.header.cluster);
    latest.check_grants(cluster.metadata().await?)?;

    // The takeover takes a moment, and the next backup may complete meanwhile.
    standby_pin(cluster, repository).set(start.manifest.ts).await;

    let log = LogStatus {
        url: options.url.clone(),
        reached_ms: cluster.clock().wall_ms(),
        ..LogStatus::default()
    };
    let progress = StandbyProgress {
        stage: Stage::Claimed,
        key_file: options.key_file.clone(),
        reached: AppliedState::from_backup(&start.manifest, start.replay.from),
        pending: None,
        marker: None,
        has_closed_location: false,
    };

    let initial_state = |record: Option<&StandbyRecord>| match record {
        None => Ok((log.clone(), progress.clone())),
        Some(_) => Err(Error::refused("another command has begun to follow")),
    };
    StandbyWriter::take_over(cluster, &initial_state).await
}

/// Takes over an existing standby of the same location, to continue from its saved progress.
async fn resume(
    cluster: &dyn Admin,
    repository: Result<Repository>,
    options: &FollowOptions,
) -> Result<StandbyWriter> {
    // A command with the wrong key must not take over from one that works. An outage is left to the later retries.
    let probe = async { repository?.last_intact_header().await };
    if let Some(Err(error @ Error::Refused(_))) =
        timeout(cluster.client().runtime(), PROBE_TIMEOUT, probe).await
    {
        return Err(error);
    }

    let initial_state = |record: Option<&StandbyRecord>| {
        let (log, progress) = check_not_promoted(record)?;
        if !is_same_location(&log.url, &options.url) {
            return Err(Error::Refused(format!(
                "this cluster is a standby of {}; --restart moves it to another location",
                log.url
            )));
        }
        Ok((log, StandbyProgress { key_file: options.key_file.clone(), ..progress }))
    };
    StandbyWriter::take_over(cluster, &initial_state).await
}

/// Takes over an existing standby, and replaces its data with the newest backup and the log after it.
async fn restart(
    cluster: &dyn Admin,
    repository: &Repository,
    options: &FollowOptions,
    meter: &ProgressMeter<'_>,
) -> Result<StandbyWriter> {
    let start = StartPoint::find(cluster, repository).await?;
    let initial_state = |record: Option<&StandbyRecord>| {
        let (log, progress) = check_not_promoted(record)?;
        if !options.force {
            check_no_data_loss(&log, &progress, &start, &options.url).map_err(|error| {
                error.with_advice(
                    "Nothing was erased, because the standby may be the last copy of its data. `skerry ctl backup \
                     promote --as-is` opens it; --restart --force discards it",
                )
            })?;
        }
        Ok((log, progress))
    };
    let mut writer = StandbyWriter::take_over(cluster, &initial_state).await?;

    match writer.finish_step(meter).await {
        // Data that the standby has lost is about to be replaced anyway.
        Err(Error::Corrupted { .. }) => {}
        result => result?,
    }

    // The cluster has not yet been confirmed empty, and the restart must not erase what a client has written.
    if writer.progress.stage == Stage::Claimed {
        writer.advance(repository, meter).await?;
    }

    writer.progress.key_file = options.key_file.clone();
    match writer.restart(repository, &start, options.url.clone(), meter).await {
        Err(error @ (Error::NotKnownToBeCopy | Error::AlreadyPromoted)) => Err(error),
        // Once the journal is committed, the usual retries finish the step.
        Err(error) if writer.progress.pending.is_none() => Err(error.with_advice(
            "The standby has lost nothing, and `skerry ctl backup promote --as-is` opens it",
        )),
        _ => Ok(writer),
    }
}

/// Returns the saved state of the standby. Fails if a promotion has finished or can no longer be undone.
fn check_not_promoted(record: Option<&StandbyRecord>) -> Result<(LogStatus, StandbyProgress)> {
    let standby =
        record.ok_or_else(|| Error::refused("another command has promoted this cluster"))?;
    let progress = StandbyProgress::from_record(standby)?;
    if progress.stage == Stage::Opening {
        return Err(Error::refused(
            "this cluster is being promoted; repeat `skerry ctl backup promote`",
        ));
    }
    Ok((standby.log.clone(), progress))
}

/// Advances the standby once. Returns whether there was anything to do.
async fn poll(
    writer: &mut StandbyWriter,
    repository: &Repository,
    idle_polls: u32,
    meter: &ProgressMeter<'_>,
) -> Result<bool> {
    writer.reload_failed_tenants(repository, meter).await?;
    if writer.advance(repository, meter).await? {
        return Ok(true);
    }

    // An idle writer saves nothing, so it would not otherwise notice that it has been replaced.
    writer.check_is_writer().await?;

    if idle_polls % POLLS_PER_CHECK == POLLS_PER_CHECK - 1 {
        writer.progress.reached.position.check_end(repository).await?;
        if let Some(promotion) = repository.promotion().await? {
            let successor_id = promotion.new_cluster_id;
            return Err(Error::Storage(format!(
                "the log has ended, because cluster {successor_id} was promoted"
            )));
        }
    }
    Ok(false)
}

/// Saves an error in the standby's record, where `health` shows it. Fails if a retry would not help.
async fn record_error(
    writer: &mut StandbyWriter,
    error: Error,
    notify: &dyn Fn(FollowEvent<'_>),
) -> Result<()> {
    // A missing or corrupted file is not final: a gateway that fails gives the same responses.
    let is_refusal = matches!(error, Error::Refused(_) | Error::MixedHistories { .. });
    let is_final = is_refusal || matches!(error, Error::AlreadyPromoted | Error::NotKnownToBeCopy);
    let needs_advice = is_refusal || matches!(error, Error::Corrupted { .. });
    let error = match writer.progress.stage {
        Stage::Claimed if is_final => return Err(error),
        _ if needs_advice && writer.progress.is_complete() => error.with_advice(ADVICE),
        _ if needs_advice => {
            error.with_advice("If this persists, --follow --restart begins with the newest backup")
        }
        _ => error,
    };

    let previous_error = writer.log.error.replace(error.to_string());
    if let Err(Error::WriterReplaced) = writer.save(writer.progress.stage).await {
        return Err(Error::WriterReplaced);
    }

    if is_final {
        return Err(error);
    }
    if previous_error != writer.log.error {
        notify(FollowEvent::Retrying(&error));
    }
    Ok(())
}
