//! Reads a step of a standby from the location into a journal. Nothing here changes the standby's data, so any failure
//! leaves it at its last complete step.
//!
//! A standby advances in *steps*: batches of changes that it stores in a write-ahead *journal* before applying them. A
//! *location* is the directory or bucket that holds the backups.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::etcdpb::Load;
use skerry_scheduler::state::backup::LogStatus;

use super::journal::JournalWriter;
use super::mirror::{StepHeader, unused_name};
use super::progress::{AppliedState, PendingStep};
use crate::cluster::{Admin, sleep};
use crate::error::{Error, Result};
use crate::etcd::{parse_parts, parse_settings, read_tenant_part};
use crate::log::{
    REPLAY_MEMORY_BYTES, Replay, ReplayWrite, SegmentEntry, SegmentHeader, TenantChange,
    TenantEntry,
};
use crate::manifest::{ClusterMetadata, EtcdPart, KeyspaceSettings, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::planted::planted_bug;
use crate::range::{Keyspace, split_keyspace_prefix};
use crate::repository::{Repository, size_of_record};
use crate::restore::pieces::KeyspaceSummary;
use crate::restore::prepare::check_size_limits;

/// A frame of records ends at this size. It is written as a few large batches.
const FRAME_BYTES: u64 = 24 << 20;
/// How long to wait for the log to pass the newest backup.
const LOG_WAIT_SECONDS: u32 = 60;
/// How long to wait for a log that has no segment at all.
const FIRST_SEGMENT_WAIT_SECONDS: u32 = 15;

/// The data with which a standby starts or restarts: a backup, and the log from that backup to its current end.
pub(super) struct StartPoint {
    pub(super) manifest: Manifest,
    pub(super) replay: Replay,
    /// The header of the replay's last segment.
    pub(super) header: SegmentHeader,
}

impl StartPoint {
    /// Finds the newest usable backup, and waits until the log has passed it. It may have ended only a moment ago.
    pub(super) async fn find(cluster: &dyn Admin, repository: &Repository) -> Result<StartPoint> {
        let mut manifest = best_backup(repository, 0).await?;
        if cluster.id() == manifest.cluster_id {
            return Err(Error::refused("a cluster cannot become a standby of itself"));
        }
        if cluster.client().keyspace().is_some() != manifest.has_keyspaces() {
            return Err(Error::refused(
                "a cluster cannot become a standby of one with another API version",
            ));
        }

        for second in 0..LOG_WAIT_SECONDS {
            match repository.last_intact_header().await? {
                None if second >= FIRST_SEGMENT_WAIT_SECONDS => break,
                None => {}
                // The log has begun a new run since this backup, so a new backup will follow.
                Some(last) if manifest.ts < last.since => {
                    manifest = best_backup(repository, last.since).await?
                }
                Some(_) => {
                    let replay = Replay::from_backup(repository, &manifest, None).await?;
                    if let Some(replay) = replay.filter(|replay| replay.raw_last > 0) {
                        let header = repository.segment_header(replay.last).await?;
                        return Ok(StartPoint { manifest, replay, header });
                    }
                }
            }
            sleep(cluster, Duration::from_secs(1)).await;
        }

        Err(Error::Refused(format!(
            "{} has no log after backup {}; `backup every` needs --log",
            repository.location(),
            manifest.number
        )))
    }
}

/// Returns the newest backup that could read all etcd tenants, if there is one from the timestamp `since` on, and
/// otherwise the newest. Fails if it is not of the location owner's history.
async fn best_backup(repository: &Repository, since: u64) -> Result<Manifest> {
    let mut manifest = repository.require_manifest(None).await?;
    if let Some(number) = manifest.last_with_all_tenants
        && let Some(earlier) = repository.intact_manifest(number).await?
        && earlier.ts >= since
    {
        manifest = earlier;
    }
    repository.check_matches_owner(&manifest.origin()).await?;
    Ok(manifest)
}

/// Returns the replay for the step after `reached`, with the header of its last segment. Returns `None` if the log has
/// no new segment.
pub(super) async fn next_segments(
    repository: &Repository,
    reached: &AppliedState,
) -> Result<Option<(Replay, SegmentHeader)>> {
    let Some(mut replay) = reached.position.next_replay(repository, REPLAY_MEMORY_BYTES).await?
    else {
        return Ok(None);
    };
    let mut header = repository.segment_header(replay.last).await?;

    // The first raw changes may be older than the backup, and undo some of its writes. The step must therefore extend
    // until the raw checkpoint has passed the backup.
    while header.raw_ts < reached.backup.ts {
        header = repository.segment_header(header.number + 1).await?;
        replay = replay.from.replay_to(header.number, replay.ts.max(header.ts));
    }

    if let Some(origin) = &reached.origin {
        header.origin().check_same_history(origin)?;
    }
    Ok(Some((replay, header)))
}

/// Copies the changes of one step from the location into a new journal.
pub(super) struct StepReader<'a> {
    cluster: &'a dyn Admin,
    repository: &'a Repository,
    meter: &'a ProgressMeter<'a>,
    journal: JournalWriter,
    /// The state that the journal leads to so far.
    applied: AppliedState,
    /// A summary of the keys in the journal, by their keyspace in the other cluster.
    contents: BTreeMap<Keyspace, KeyspaceSummary>,
}

impl<'a> StepReader<'a> {
    /// Begins a journal. `version` is the version of the standby's record, and `applied` its current state.
    pub(super) async fn new(
        cluster: &'a dyn Admin,
        repository: &'a Repository,
        meter: &'a ProgressMeter<'a>,
        version: u64,
        applied: AppliedState,
    ) -> Result<StepReader<'a>> {
        let journal = JournalWriter::begin(cluster, version).await?;
        Ok(StepReader { cluster, repository, meter, journal, applied, contents: BTreeMap::new() })
    }

    /// Reads an ordinary step. `header` belongs to the last segment of `replay`.
    pub(super) async fn read_segments(
        mut self,
        replay: Replay,
        header: &SegmentHeader,
        log: LogStatus,
    ) -> Result<PendingStep> {
        self.add_header(header, None).await?;
        self.finish(replay, header, log).await
    }

    /// Reads the step that replaces all data of the standby.
    pub(super) async fn read_restart(
        mut self,
        start: &StartPoint,
        log: LogStatus,
    ) -> Result<PendingStep> {
        let manifest = &start.manifest;
        let kept_tenants = manifest.etcd_tenants.iter().map(|tenant| tenant.name.clone()).collect();
        // The header is built before the state is reset, because renames are found through the old keyspace ids.
        self.add_header(&start.header, Some(kept_tenants)).await?;
        self.applied = AppliedState::from_backup(manifest, start.replay.from);

        let moment = Moment::new(self.repository, manifest, manifest.ts)?;
        self.meter.begin_stage("copying the backup", moment.pieces.len());
        for piece in &moment.pieces {
            moment
                .read(piece, async |records| self.add_records(piece.space, records).await)
                .await?;
            self.meter.step();
        }

        for tenant in &manifest.etcd_tenants {
            let entry =
                TenantEntry { id: tenant.id, name: tenant.name.clone(), ..TenantEntry::default() };
            self.add_tenant_export(&entry, &tenant.parts).await?;
        }

        self.meter.begin_stage("copying the log", start.replay.segment_count());
        self.finish(start.replay, &start.header, log).await
    }

    /// Writes the [`StepHeader`], with the keyspaces and tenants as of the segment `header`.
    async fn add_header(
        &mut self,
        header: &SegmentHeader,
        erases_all_but: Option<Vec<String>>,
    ) -> Result<()> {
        let renamed = self.renamed_keyspaces(&header.cluster, erases_all_but.is_some()).await?;
        let mut tenants = BTreeMap::new();
        for tenant in header.tenants.values() {
            // `AppliedState::advance` records unreadable settings as a failure of their tenant.
            if let Ok(settings) = parse_settings(&tenant.settings) {
                tenants.insert(tenant.name.clone(), settings);
            }
        }

        let step_header = StepHeader {
            erases_all_but,
            renamed,
            keyspaces: header.cluster.keyspace_settings.clone(),
            tenants,
        };
        self.journal.append(serde_json::json!(step_header).to_string().as_bytes()).await
    }

    /// Returns the new names of the keyspaces that must be renamed, by their ids in the standby.
    async fn renamed_keyspaces(
        &self,
        original: &ClusterMetadata,
        is_restart: bool,
    ) -> Result<BTreeMap<u32, String>> {
        let local = self.cluster.keyspaces().await?;
        let new_names: BTreeMap<&u32, &String> =
            original.keyspaces.iter().map(|(name, id)| (id, name)).collect();
        let is_archived = |metadata: &ClusterMetadata, name| {
            metadata.keyspace_settings.get(name).map(KeyspaceSettings::is_archived)
        };

        let mut renamed = BTreeMap::new();
        for (name, local_id) in &local.keyspaces {
            let original_id = self.applied.keyspaces.get(name);
            let new_name = original_id.and_then(|id| new_names.get(id).copied()).unwrap_or(name);

            // After a restart from another history, an archived keyspace may be in use again. The standby's copy can
            // never be enabled, so it must give up its name.
            if is_restart
                && is_archived(&local, name) == Some(true)
                && is_archived(original, new_name) == Some(false)
            {
                renamed.insert(*local_id, unused_name(*local_id));
            } else if new_name != name {
                renamed.insert(*local_id, new_name.clone());
            }
        }
        Ok(renamed)
    }

    /// Adds the changes of the log, and completes the journal.
    async fn finish(
        mut self,
        replay: Replay,
        header: &SegmentHeader,
        mut log: LogStatus,
    ) -> Result<PendingStep> {
        assert_eq!(
            replay.from, self.applied.position,
            "a step must start where the last one ended"
        );

        let StepReader { repository, meter, .. } = self;
        let add = async |write| match write {
            ReplayWrite::Records(space, records) => self.add_records(space, records).await,
            ReplayWrite::DeleteRange(space, range) => {
                let entry = SegmentEntry {
                    space: space.into(),
                    erased: Some(range.into()),
                    ..SegmentEntry::default()
                };
                self.add(entry).await
            }
            ReplayWrite::Tenant(entry) => self.add_tenant_change(entry).await,
        };
        let position = replay.run(repository, REPLAY_MEMORY_BYTES, meter, add).await?.position;
        self.delete_unlisted_tenants(header).await?;

        // The segments are read several times, and the recorder may have replaced a lost one in between.
        if position.closed_ts != header.closed_ts
            || repository.segment_header(header.number).await? != *header
        {
            return Err(Error::Storage(format!(
                "segment {} has changed while it was read",
                header.number
            )));
        }

        // A step that the stores refuse could never be finished.
        if !self.contents.is_empty() {
            check_size_limits(self.cluster, &self.contents).await?;
        }

        self.applied.advance(position, header)?;
        self.applied.record_written_keyspaces(self.contents.into_keys());
        header.update_status(&mut log);
        Ok(PendingStep { journal: self.journal.finish().await?, reached: self.applied, log })
    }

    /// Adds puts and deletes, in frames of about [`FRAME_BYTES`].
    async fn add_records(&mut self, space: Space, records: Vec<Record>) -> Result<()> {
        let has_keyspaces = self.cluster.client().keyspace().is_some();
        let mut records = records.into_iter().peekable();
        while records.peek().is_some() {
            let mut frame = SegmentEntry { space: space.into(), ..SegmentEntry::default() };
            let mut bytes = 0;
            while let Some(record) = records.next_if(|_| bytes < FRAME_BYTES) {
                let (keyspace, key) = split_keyspace_prefix(&record.key, has_keyspaces);
                let summary = self.contents.entry(keyspace).or_default();
                summary.add(space, key.len(), key.len() + record.value.len());
                bytes += size_of_record(&record);
                frame.records.push(record);
            }

            self.add(frame).await?;
            self.meter.add_bytes(bytes);
        }
        Ok(())
    }

    /// Adds a tenant's entry from the log, without the changes that the backup already contains.
    async fn add_tenant_change(&mut self, mut entry: TenantEntry) -> Result<()> {
        // The backup may have another tenant of this name. The one with the higher id was created later.
        match self.applied.tenants_ahead.get(&entry.name) {
            Some(ahead) if entry.id < ahead.id => {
                planted_bug!(TenantIdIgnored, self.add_tenant(&entry, entry.change.clone()).await?);
                return Ok(());
            }
            Some(ahead) if entry.id > ahead.id => self.delete_tenant_of_backup(&entry.name).await?,
            _ => {}
        }

        let change = entry.change.take();
        if let Some(TenantChange::Export(_) | TenantChange::Deleted(())) = change {
            self.applied.tenants_ahead.remove(&entry.name);
        }

        // An older change would mix two revisions, until the log has caught up with the backup.
        let ahead = self.applied.tenants_ahead.get(&entry.name);
        let backup_revision = ahead.map_or(0, |ahead| ahead.revision);
        match change {
            Some(TenantChange::Export(json)) => {
                self.add_tenant_export(&TenantEntry { previous: 0, ..entry }, &parse_parts(&json)?)
                    .await
            }
            Some(TenantChange::Pages(_)) if entry.revision <= backup_revision => Ok(()),
            Some(TenantChange::Pages(json)) => self.add_parts(&entry, &parse_parts(&json)?).await,
            Some(TenantChange::Revisions(mut load)) => {
                load.changes.retain(|change| change.mod_revision > backup_revision);
                let has_changes = !load.changes.is_empty() || load.auth.is_some();
                let change = has_changes.then_some(TenantChange::Revisions(load));
                self.add_tenant(&entry, change).await
            }
            other => self.add_tenant(&entry, other).await,
        }
    }

    /// Deletes the tenants of the backup that no longer exist as of `header`.
    ///
    /// The log has no deletion for a tenant that lived only between two of its listings, but a backup may have read it.
    async fn delete_unlisted_tenants(&mut self, header: &SegmentHeader) -> Result<()> {
        for (name, ahead) in self.applied.tenants_ahead.clone() {
            if header.is_tenant_deleted(ahead.id, self.applied.backup_end_ts) {
                self.delete_tenant_of_backup(&name).await?;
            }
        }
        Ok(())
    }

    async fn delete_tenant_of_backup(&mut self, name: &str) -> Result<()> {
        self.applied.tenants_ahead.remove(name);
        let tenant = TenantEntry { name: name.to_string(), ..TenantEntry::default() };
        self.add_tenant(&tenant, Some(TenantChange::Deleted(()))).await
    }

    /// Adds the loads that replace a tenant's contents.
    async fn add_tenant_export(&mut self, tenant: &TenantEntry, parts: &[EtcdPart]) -> Result<()> {
        let clear = Load { clear: true, ..Load::default() };
        self.add_tenant(tenant, Some(TenantChange::Revisions(clear))).await?;
        self.add_parts(tenant, parts).await
    }

    /// Copies the loads in `parts`, so that the step needs no data file.
    async fn add_parts(&mut self, tenant: &TenantEntry, parts: &[EtcdPart]) -> Result<()> {
        for part in parts {
            if self.applied.failed_tenants.contains(&tenant.name) {
                break;
            }
            let load = read_tenant_part(self.cluster, self.repository, part).await;
            if let Some(load) = self.applied.failed_tenants.isolate(&tenant.name, load)? {
                self.add_tenant(tenant, Some(TenantChange::Revisions(load))).await?;
            }
        }
        Ok(())
    }

    /// Adds an entry with the id, name and revisions of `tenant`, and with `change` as its change.
    async fn add_tenant(
        &mut self,
        tenant: &TenantEntry,
        change: Option<TenantChange>,
    ) -> Result<()> {
        // A later tenant of the same name makes a new start.
        if let Some(TenantChange::Deleted(())) = change {
            self.applied.failed_tenants.0.remove(&tenant.name);
            self.applied.high_revisions.remove(&tenant.name);
        }

        let tenant = TenantEntry { change, ..tenant.clone() };
        self.add(SegmentEntry { tenant: Some(tenant.into()), ..SegmentEntry::default() }).await
    }

    async fn add(&mut self, entry: SegmentEntry) -> Result<()> {
        self.journal.append(&entry.encode_to_vec()).await
    }
}
