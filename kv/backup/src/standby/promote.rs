//! Opens a standby to clients, in place of the cluster that it has followed. It may be interrupted and repeated.
//!
//! A *location* is the directory or bucket that holds the backups. A standby advances in *steps*: batches of changes
//! that it stores in a write-ahead *journal* before applying them. A step is *pending* from the commit of its journal
//! until it is fully applied.
//!
//! 1. Watch the location for a few seconds. If the log grows, the other cluster is alive, and nothing is changed.
//! 2. Take over from the command that follows, finish its step, and apply the rest of the log. Check that no limited
//!    client would gain access to keys.
//! 3. Close the location. The other cluster refuses writes as soon as it sees that, and no second standby is promoted.
//! 4. Record the promotion in the stores.
//! 5. Delete the journals, raise the timestamps, open the tenants, and delete the scheduler's record of the standby.
//!
//! If the stores already have the record, only the last step is taken. That also repairs a scheduler that has gone
//! back to a state from before the promotion.

use std::path::PathBuf;
use std::time::Duration;

use skerry_base::runtime::timeout;
use skerry_client_core::ClientExt as _;
use skerry_proto::types::Ts;
use skerry_scheduler::state::backup::{LogStatus, StandbyRecord};

use super::journal::JournalStore;
use super::progress::{Stage, StandbyProgress};
use super::promotion_record::PromotionRecord;
use super::writer::{StandbyWriter, standby_pin, wait_for_stores};
use crate::cluster::{Admin, CallFuture, sleep};
use crate::error::{Error, Result};
use crate::etcd::{finish_tenant_load, live_tenants};
use crate::history::Promotion;
use crate::isolation::TenantFailures;
use crate::log::FlushPolicy;
use crate::meter::ProgressMeter;
use crate::planted::planted_bug;
use crate::repository::Repository;
use crate::restore::prepare::{become_successor, restore_settings};
use crate::service::OpenRepository;
use crate::text::format_ts;

/// A location that needs longer for a few small requests counts as unavailable. Its client would retry for minutes.
const LOCATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a live cluster may take to write a segment that is due.
const SEGMENT_WRITE_TIME: Duration = Duration::from_secs(5);
/// If a backup is newer than the end of the log by more than this, the log had stopped before the cluster did.
const BACKUP_LEAD_MS_MAX: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub struct PromoteOptions {
    /// The file with the backups' key. By default, the one that the `--follow` command was given.
    pub key_file: Option<PathBuf>,
    /// Skips the rest of the log, and proceeds even if the location is unavailable.
    pub as_is: bool,
    /// Promotes even if the other cluster is alive, or another standby was promoted. With `as_is`, promotes even an
    /// incomplete copy.
    pub force: bool,
    /// Opens the standby as an independent copy, and leaves the other cluster and the location alone.
    pub detach: bool,
    /// Also applies the online settings of the other cluster.
    pub with_settings: bool,
}

#[derive(Debug)]
pub struct PromoteReport {
    /// The transactional keys are as of this timestamp.
    pub ts: u64,
    /// The cluster has all changes up to this timestamp. `None` if it was forced open with a part of its data.
    pub checkpoint: Option<u64>,
    /// The number of the last applied segment.
    pub segment: u64,
    /// The location that the standby has followed.
    pub url: String,
    /// The etcd tenants that stay closed.
    pub closed_tenants: TenantFailures,
    /// Describes the etcd tenants that have not reached `checkpoint`, if there are any.
    pub lagging_tenants: Option<String>,
    /// Whether the other cluster can learn that it is replaced.
    pub has_closed_location: bool,
    /// Messages for the operator.
    pub notes: Vec<String>,
}

/// Turns the standby `cluster` into an ordinary cluster that serves clients. `open` opens its backup location.
pub fn promote<'a>(
    cluster: &'a dyn Admin,
    open: OpenRepository<'a>,
    options: &'a PromoteOptions,
    meter: &'a ProgressMeter<'_>,
) -> CallFuture<'a, PromoteReport> {
    Box::pin(async move {
        let standby = cluster.backup_state().await?.standby.ok_or_else(not_a_standby_error)?;
        if let Some(record) = peek_at_record(cluster, &standby).await {
            let writer = StandbyWriter::take_over(cluster, &saved_state).await?;
            return open_again(writer, record, options).await;
        }

        // The scheduler does not know the location then, and its record says what to do.
        if !standby.has_progress()
            && !options.as_is
            && let Some(reason) = &standby.log.error
        {
            return Err(Error::Refused(format!("the standby cannot be promoted yet: {reason}")));
        }

        let initial_state = |record: Option<&StandbyRecord>| {
            let (log, progress) = saved_state(record)?;
            if options.as_is && !options.force && !progress.is_complete() {
                return Err(Error::refused(
                    "the standby has no complete copy, and may have half a transaction. It needs its location to \
                     finish; or add --force",
                ));
            }
            Ok((log, progress))
        };

        // The checks come before the takeover, so that a refusal leaves the `--follow` command running.
        let (log, progress) = initial_state(Some(&standby))?;
        let mut repository = None;
        if progress.stage != Stage::Opening {
            let key_file = options.key_file.as_ref().or(progress.key_file.as_ref());
            let opened = open(&log.url, key_file.map(PathBuf::as_path));
            repository = check_location(cluster, opened, options, meter).await?;
        }

        let mut writer = StandbyWriter::take_over(cluster, &initial_state).await?;
        if let Some(record) = PromotionRecord::read(&*writer.cluster).await? {
            return open_again(writer, record, options).await;
        }
        if writer.progress.stage != Stage::Opening {
            let result = Box::pin(catch_up(&mut writer, repository.as_ref(), options, meter)).await;
            result.map_err(|error| {
                error.with_advice(
                    "The cluster is still a standby, and no command follows the log any more",
                )
            })?;
        }

        let report = record_and_open(&writer, options).await?;
        if let Some(repository) = &repository {
            let pin = standby_pin(cluster, repository);
            timeout(cluster.client().runtime(), LOCATION_TIMEOUT, pin.remove()).await;
        }
        Ok(report)
    })
}

fn saved_state(record: Option<&StandbyRecord>) -> Result<(LogStatus, StandbyProgress)> {
    let standby = record.ok_or_else(not_a_standby_error)?;
    Ok((standby.log.clone(), StandbyProgress::from_record(standby)?))
}

/// Looks for the stores' record of a promotion without taking over, by reading under the id of the present writer. A
/// failure counts as no record, so the caller must read it again after its takeover.
async fn peek_at_record(cluster: &dyn Admin, standby: &StandbyRecord) -> Option<PromotionRecord> {
    let present_writer = cluster.with_standby_writer(standby.writer);
    wait_for_stores(&*present_writer).await.ok()?;
    PromotionRecord::read(&*present_writer).await.ok()?
}

/// Finishes a promotion that the stores have recorded, whatever stage the scheduler remembers.
async fn open_again(
    mut writer: StandbyWriter,
    record: PromotionRecord,
    options: &PromoteOptions,
) -> Result<PromoteReport> {
    if writer.progress.stage == Stage::Opening {
        return open_to_clients(&writer, &record.tenant_ids, options).await;
    }

    // The record has no quotas or settings, so the last ones that the scheduler knows must do.
    let settings = std::mem::take(&mut writer.progress.reached.settings);
    writer.log = record.log;
    writer.progress = record.progress;
    writer.progress.reached.settings = settings;
    writer.save(Stage::Opening).await?;

    let mut report = open_to_clients(&writer, &record.tenant_ids, options).await?;
    report.notes.push(
        "This cluster was promoted before, and its scheduler had lost that record. All writes since then are kept."
            .to_string(),
    );
    Ok(report)
}

/// Records the promotion in the stores, and then admits clients.
async fn record_and_open(
    writer: &StandbyWriter,
    options: &PromoteOptions,
) -> Result<PromoteReport> {
    let mut tenants = live_tenants(&*writer.cluster).await?;
    let closed = writer.progress.reached.closed_tenants();
    tenants.retain(|tenant| !closed.contains(&tenant.name));
    let tenant_ids = tenants.iter().map(|tenant| tenant.id).collect();

    let record = PromotionRecord::new(&writer.log, &writer.progress, tenant_ids);
    let is_recorded = record.write(&*writer.cluster).await?;

    let mut report = open_to_clients(writer, &record.tenant_ids, options).await?;
    if !is_recorded {
        report.notes.push(
            "The stores run an older release, and keep no record of the promotion. If the scheduler is ever rolled \
             back to before it, use only this release's `skerry ctl`."
                .to_string(),
        );
    }
    Ok(report)
}

/// Checks in the location that neither the other cluster nor another promoted standby may be serving clients.
///
/// Returns `None` if the location is unavailable and the options allow a promotion without it.
async fn check_location(
    cluster: &dyn Admin,
    opened: Result<Repository>,
    options: &PromoteOptions,
    meter: &ProgressMeter<'_>,
) -> Result<Option<Repository>> {
    let check = async {
        let repository = opened?;
        let refusal = find_refusal(cluster, &repository, options, meter).await?;
        Ok::<_, Error>((repository, refusal))
    };

    // `as_is` overrides a failure to read the location, but not a refusal.
    match check.await {
        Ok((_, Some(refusal))) => Err(refusal),
        Ok((repository, None)) => Ok(Some(repository)),
        Err(_) if options.as_is => Ok(None),
        Err(error) => Err(with_as_is_advice(error)),
    }
}

/// Returns the reason to refuse the promotion, if the location shows one. Fails if the location cannot be read.
async fn find_refusal(
    cluster: &dyn Admin,
    repository: &Repository,
    options: &PromoteOptions,
    meter: &ProgressMeter<'_>,
) -> Result<Option<Error>> {
    // This is read even for a forced promotion, because it shows whether the location is available.
    let promotion = with_timeout(cluster, repository, repository.promotion()).await?;
    if options.force || options.detach {
        return Ok(None);
    }

    if let Some(promotion) = promotion {
        // An interrupted promotion of this same cluster may be repeated.
        if promotion.new_cluster_id == cluster.id() {
            return Ok(None);
        }
        return Ok(Some(already_promoted_error(repository)));
    }

    if with_timeout(cluster, repository, repository.is_log_abandoned()).await? {
        return Ok(Some(abandoned_log_error(repository)));
    }
    if is_log_growing(cluster, repository, meter).await? {
        return Ok(Some(still_writing_error(repository)));
    }
    Ok(None)
}

/// Waits for as long as a live cluster could take to write its next segment, and returns whether one appears.
///
/// The age of the last segment is no evidence, because the clocks of two sites may differ by any amount.
async fn is_log_growing(
    cluster: &dyn Admin,
    repository: &Repository,
    meter: &ProgressMeter<'_>,
) -> Result<bool> {
    let last = with_timeout(cluster, repository, repository.last_segment()).await?;
    // A header that cannot be read, for example without the key, must not hide a live cluster.
    let header = with_timeout(cluster, repository, repository.segment_header(last))
        .await
        .unwrap_or_default();
    let seconds = (FlushPolicy::default().max_delay_after(&header) + SEGMENT_WRITE_TIME).as_secs();

    meter.begin_stage("checking that the other cluster has stopped", seconds as usize);
    for _ in 0..seconds {
        sleep(cluster, Duration::from_secs(1)).await;
        if with_timeout(cluster, repository, repository.has_segment(last + 1)).await? {
            return Ok(true);
        }
        meter.step();
    }
    Ok(false)
}

/// Finishes the pending step, applies the rest of the log and closes the location, as far as the options require.
/// Then saves [`Stage::Opening`], after which the standby can no longer follow.
async fn catch_up(
    writer: &mut StandbyWriter,
    repository: Option<&Repository>,
    options: &PromoteOptions,
    meter: &ProgressMeter<'_>,
) -> Result<()> {
    planted_bug!(
        JournalIgnored,
        if writer.progress.pending.take().is_some() {
            writer.progress.stage = Stage::AtCheckpoint
        }
    );
    match writer.finish_step(&meter.without_reports()).await {
        // The stores will never accept this step, or its journal is lost.
        Err(Error::Corrupted { .. } | Error::Cluster(skerry_client::Error::Invalid(_)))
            if options.as_is && options.force => {}
        // The standby has lost data, which is copied from the location again below.
        Err(Error::Corrupted { .. }) if !options.as_is => {}
        result => result?,
    }

    // These two steps come first, because the other cluster must not be stopped for a promotion that then fails.
    if let Some(repository) = repository.filter(|_| !options.as_is) {
        apply_remaining_log(writer, repository, meter).await.map_err(with_as_is_advice)?;
    }
    writer.progress.reached.check_grants(writer.cluster.metadata().await?)?;

    if let Some(repository) = repository.filter(|_| !options.detach) {
        close_location(writer, repository, options).await?;
    }

    if writer.progress.stage != Stage::AtCheckpoint {
        assert!(options.as_is && options.force, "an incomplete standby would be opened");
        // Incomplete data has no checkpoint to report.
        writer.log.ts = 0;
    }
    writer.progress.pending = None;
    writer.save(Stage::Opening).await
}

/// Applies the log to its end. Fails if segments are missing, or if a backup is much newer than the log.
async fn apply_remaining_log(
    writer: &mut StandbyWriter,
    repository: &Repository,
    meter: &ProgressMeter<'_>,
) -> Result<()> {
    // A failing gateway makes the next segment look as if it were not written yet, so the end is found first.
    let last = repository.last_segment().await?;
    let last_required = writer.progress.reached.position.last.max(1);
    if last < last_required {
        return Err(repository.missing_segment_error(last_required));
    }

    while writer.advance(repository, meter).await? {}
    writer.reload_failed_tenants(repository, meter).await?;

    let position = writer.progress.reached.position;
    position.check_end(repository).await?;
    if position.last < last || writer.progress.stage != Stage::AtCheckpoint {
        return Err(repository.missing_segment_error(position.last + 1));
    }

    let reached_ms = Ts::from(position.closed_ts.max(position.ts)).physical_ms();
    let newest = repository.newest_intact_manifest(u64::MAX).await?.unwrap_or_default();
    if Ts::from(newest.ts).physical_ms() > reached_ms + BACKUP_LEAD_MS_MAX {
        return Err(Error::Refused(format!(
            "the log ends at {}, but backup {} is of {}; a restore into a new cluster would lose less",
            format_ts(position.ts),
            newest.number,
            format_ts(newest.ts)
        )));
    }
    Ok(())
}

/// Records the promotion in the location, which stops the other cluster's writes and the promotion of other standbys.
async fn close_location(
    writer: &mut StandbyWriter,
    repository: &Repository,
    options: &PromoteOptions,
) -> Result<()> {
    planted_bug!(PromotionUnrecorded, {
        writer.progress.has_closed_location = true;
        return Ok(());
    });

    let cluster = &*writer.cluster;
    let record = async {
        // The location may have been emptied, or given to a cluster that this one does not replace.
        let origin = writer.progress.reached.origin.as_ref();
        let claim = match origin {
            Some(origin) => repository.valid_owner(origin.cluster_id).await?,
            None => repository.intact_owner().await?,
        };
        let owner = match claim {
            Some(owner) => owner,
            None => repository.require_manifest(None).await?.origin(),
        };
        if let Some(origin) = origin {
            owner.check_same_history(origin)?;
        }

        let promotion =
            Promotion { old_cluster_id: owner.cluster_id, new_cluster_id: cluster.id() };
        repository.record_promotion(promotion).await
    };

    writer.progress.has_closed_location = match with_timeout(cluster, repository, record).await {
        Ok(false) if !options.force => return Err(already_promoted_error(repository)),
        Ok(_) => true,
        Err(_) if options.as_is => false,
        Err(error) => {
            return Err(error.with_advice("--as-is promotes without telling the other cluster"));
        }
    };
    Ok(())
}

/// Deletes the journals, raises the timestamps, opens the tenants `tenant_ids`, and finally admits clients.
async fn open_to_clients(
    writer: &StandbyWriter,
    tenant_ids: &[u32],
    options: &PromoteOptions,
) -> Result<PromoteReport> {
    assert_eq!(writer.progress.stage, Stage::Opening, "the standby could still follow the log");

    let cluster = &*writer.cluster;
    let reached = &writer.progress.reached;
    let position = reached.position;

    JournalStore::new(cluster).delete_before(u64::MAX).await?;
    become_successor(cluster, position.closed_ts.max(position.ts), reached.clock_lead_ms).await?;
    let mut closed_tenants = reached.closed_tenants();
    for tenant in live_tenants(cluster).await? {
        if tenant_ids.contains(&tenant.id) {
            let revision = reached.high_revisions.get(&tenant.name).copied().unwrap_or(0);
            let result =
                finish_tenant_load(cluster, tenant.id, revision.max(reached.revision)).await;
            closed_tenants.isolate(&tenant.name, result)?;
        }
    }

    let settings_note = restore_settings(cluster, &reached.settings, options.with_settings).await?;
    let keyspaces_note = if reached.unnamed_ids.is_empty() {
        None
    } else {
        reached.unnamed_ids_warning(&cluster.keyspaces().await?)
    };

    // Last, because this admits clients, and deletes the record from which an interrupted promotion is repeated.
    writer.end_standby().await?;

    Ok(PromoteReport {
        ts: position.ts,
        checkpoint: (writer.log.ts > 0).then_some(writer.log.ts),
        segment: position.last,
        url: writer.log.url.clone(),
        closed_tenants,
        lagging_tenants: writer.log.describe_lagging_tenants(),
        has_closed_location: writer.progress.has_closed_location,
        notes: settings_note.into_iter().chain(keyspaces_note).collect(),
    })
}

/// Runs a request to the location, and fails if it takes longer than [`LOCATION_TIMEOUT`].
async fn with_timeout<T>(
    cluster: &dyn Admin,
    repository: &Repository,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let result = timeout(cluster.client().runtime(), LOCATION_TIMEOUT, call).await;
    result.unwrap_or_else(|| {
        Err(Error::Storage(format!("{} does not respond", repository.location())))
    })
}

fn not_a_standby_error() -> Error {
    Error::refused("this cluster is not a standby")
}

fn with_as_is_advice(error: Error) -> Error {
    // Such a standby has no complete step, and its error has advice of its own.
    if matches!(error, Error::NotKnownToBeCopy) {
        return error;
    }
    error.with_advice(
        "--as-is opens the standby at its last complete step, without the rest of the log",
    )
}

fn still_writing_error(repository: &Repository) -> Error {
    Error::Refused(format!(
        "the other cluster is still writing to {}. Stop it first. Or add --force, which makes it read-only and loses \
         its last writes; or --detach, which opens this standby as a copy and leaves the other cluster alone",
        repository.location()
    ))
}

fn abandoned_log_error(repository: &Repository) -> Error {
    Error::Refused(format!(
        "the other cluster was given a new schedule, which writes no log to {}. It may be running, and have newer \
         backups elsewhere. If it is stopped and this standby is the best copy, add --force",
        repository.location()
    ))
}

fn already_promoted_error(repository: &Repository) -> Error {
    Error::Refused(format!(
        "another standby of {} was promoted already; --detach opens this one as a copy",
        repository.location()
    ))
}
