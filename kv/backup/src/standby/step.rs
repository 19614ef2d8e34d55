//! Reads a step of a standby from the location into a journal. Nothing here changes the standby's data, so any failure
//! leaves it at its last complete step.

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
use crate::etcd::{parse_parts, parse_settings, read_part};
use crate::log::{
    REPLAY_MEMORY_BYTES, Replay, ReplayWrite, SegmentEntry, SegmentHeader, TenantChange,
    TenantEntry,
};
use crate::manifest::{ClusterMetadata, EtcdPart, KeyspaceSettings, Manifest};
use crate::meter::ProgressMeter;
use crate::moment::Moment;
use crate::planted::planted;
use crate::range::{Keyspace, split_keyspace_prefix};
use crate::repository::{Repository, size_of_record};
use crate::restore::pieces::KeyspaceSummary;
use crate::restore::prepare::check_size_limits;

/// A frame of records ends at this size. It is written as a few large batches.
const FRAME_BYTES: u64 = 24 << 20;
/// How long the log has to pass the newest backup, and to write its first segment.
const LOG_WAIT_SECONDS: u32 = 60;
const FIRST_SEGMENT_WAIT_SECONDS: u32 = 15;

/// A backup, and the log from there to its end.
pub(super) struct StartPoint {
    pub(super) manifest: Manifest,
    pub(super) replay: Replay,
    /// Of the replay's last segment.
    pub(super) header: SegmentHeader,
}

impl StartPoint {
    /// Waits until the log has passed the newest backup, which may have ended a moment ago.
    pub(super) async fn find(cluster: &dyn Admin, repository: &Repository) -> Result<StartPoint> {
        let mut manifest = newest_with_all_tenants(repository).await?;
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
                // The log has begun anew, and a backup follows.
                Some(last) if manifest.ts < last.since => {
                    manifest = newest_with_all_tenants(repository).await?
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

async fn newest_with_all_tenants(repository: &Repository) -> Result<Manifest> {
    let mut manifest = repository.require_manifest(None).await?;
    if let Some(number) = manifest.last_with_all_tenants {
        manifest = repository.require_manifest(Some(number)).await?;
    }
    manifest.check_has_all_tenants()?;
    repository.check_matches_owner(&manifest.origin()).await?;
    Ok(manifest)
}

/// Returns the next segments after `reached` with the head of the last, unless there are none yet.
pub(super) async fn next_segments(
    repository: &Repository,
    reached: &AppliedState,
) -> Result<Option<(Replay, SegmentHeader)>> {
    let Some(mut replay) = reached.position.next_replay(repository, REPLAY_MEMORY_BYTES).await?
    else {
        return Ok(None);
    };
    let mut head = repository.segment_header(replay.last).await?;

    // The first raw changes may be older than the backup. Only the later ones make up for that.
    let (_, backup_ts) = reached.backup;
    while head.raw_ts < backup_ts {
        head = repository.segment_header(head.number + 1).await?;
        let last = head.number;
        replay =
            Replay { ts: replay.ts.max(head.ts), last, raw_last: last, etcd_last: last, ..replay };
    }

    if let Some(origin) = &reached.origin {
        head.origin().check_same_history(origin)?;
    }
    Ok(Some((replay, head)))
}

pub(super) struct StepReader<'a> {
    cluster: &'a dyn Admin,
    repository: &'a Repository,
    meter: &'a ProgressMeter<'a>,
    journal: JournalWriter,
    /// The state that the journal leads to so far.
    applied: AppliedState,
    contents: BTreeMap<Keyspace, KeyspaceSummary>,
}

impl<'a> StepReader<'a> {
    /// `version` is that of the standby's record, and `reached` the standby's present state.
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

    pub(super) async fn read_segments(
        mut self,
        replay: Replay,
        head: &SegmentHeader,
        log: LogStatus,
    ) -> Result<PendingStep> {
        self.add_header(head, None).await?;
        self.finish(replay, head, log).await
    }

    /// Reads the step that replaces all data of the standby.
    pub(super) async fn read_restart(
        mut self,
        start: &StartPoint,
        log: LogStatus,
    ) -> Result<PendingStep> {
        let manifest = &start.manifest;
        let kept_tenants = manifest.etcd_tenants.iter().map(|tenant| tenant.name.clone()).collect();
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

    async fn add_header(
        &mut self,
        head: &SegmentHeader,
        erases_all_but: Option<Vec<String>>,
    ) -> Result<()> {
        let renamed = self.renamed_keyspaces(&head.cluster, erases_all_but.is_some()).await?;
        let mut tenants = BTreeMap::new();
        for tenant in head.tenants.values() {
            tenants.insert(tenant.name.clone(), parse_settings(&tenant.settings)?);
        }
        let header = StepHeader {
            erases_all_but,
            renamed,
            keyspaces: head.cluster.keyspace_settings.clone(),
            tenants,
        };
        self.journal.append(serde_json::json!(header).to_string().as_bytes()).await
    }

    /// Returns the new names of the standby's keyspaces, by their own ids.
    async fn renamed_keyspaces(
        &self,
        original: &ClusterMetadata,
        is_restart: bool,
    ) -> Result<BTreeMap<u32, String>> {
        let own = self.cluster.keyspaces().await?;
        let new_names: BTreeMap<&u32, &String> =
            original.keyspaces.iter().map(|(name, id)| (id, name)).collect();
        let is_archived = |about: &ClusterMetadata, name| {
            about.keyspace_settings.get(name).map(KeyspaceSettings::is_archived)
        };

        let mut renamed = BTreeMap::new();
        for (name, own_id) in &own.keyspaces {
            let original_id = self.applied.keyspaces.get(name);
            let new_name = original_id.and_then(|id| new_names.get(id).copied()).unwrap_or(name);

            // After a restart from another history, a keyspace may be in use again. This one can never be enabled.
            if is_restart
                && is_archived(&own, name) == Some(true)
                && is_archived(original, new_name) == Some(false)
            {
                renamed.insert(*own_id, unused_name(*own_id));
            } else if new_name != name {
                renamed.insert(*own_id, new_name.clone());
            }
        }
        Ok(renamed)
    }

    /// Adds the changes of the log, and completes the journal.
    async fn finish(
        mut self,
        replay: Replay,
        head: &SegmentHeader,
        mut log: LogStatus,
    ) -> Result<PendingStep> {
        let StepReader { repository, meter, .. } = self;
        let add = async |write| match write {
            ReplayWrite::Records(space, records) => self.add_records(space, records).await,
            ReplayWrite::DeleteRange(space, erased) => {
                self.add(SegmentEntry {
                    space: space.into(),
                    erased: Some(erased.into()),
                    ..SegmentEntry::default()
                })
                .await
            }
            ReplayWrite::Tenant(entry) => self.add_tenant_change(entry).await,
        };
        let position = replay.run(repository, REPLAY_MEMORY_BYTES, meter, add).await?.position;
        self.delete_unlisted_tenants(head).await?;

        // The segments are read several times, and the recorder writes a lost one anew.
        if position.closed_ts != head.closed_ts
            || repository.segment_header(head.number).await? != *head
        {
            return Err(Error::Storage(format!(
                "segment {} has changed while it was read",
                head.number
            )));
        }
        // A step that the stores refuse could never be finished.
        if !self.contents.is_empty() {
            check_size_limits(self.cluster, &self.contents).await?;
        }

        self.applied.advance(position, head);
        self.applied.record_written_keyspaces(self.contents.into_keys());
        head.update_status(&mut log);
        Ok(PendingStep { journal: self.journal.finish().await?, reached: self.applied, log })
    }

    async fn add_records(&mut self, space: Space, records: Vec<Record>) -> Result<()> {
        let has_keyspaces = self.cluster.client().keyspace().is_some();
        let mut records = records.into_iter().peekable();
        while records.peek().is_some() {
            let mut frame = SegmentEntry { space: space.into(), ..SegmentEntry::default() };
            let mut bytes = 0;
            while let Some(record) = records.next_if(|_| bytes < FRAME_BYTES) {
                let (keyspace, key) = split_keyspace_prefix(&record.key, has_keyspaces);
                self.contents.entry(keyspace).or_default().add(
                    space,
                    key.len(),
                    key.len() + record.value.len(),
                );
                bytes += size_of_record(&record);
                frame.records.push(record);
            }
            self.add(frame).await?;
            self.meter.add_bytes(bytes);
        }
        Ok(())
    }

    async fn add_tenant_change(&mut self, mut entry: TenantEntry) -> Result<()> {
        // The backup may have another tenant of this name. Ids only rise.
        match self.applied.tenants_ahead.get(&entry.name) {
            Some((id, _)) if entry.id < *id => {
                planted!(TenantIdIgnored, self.add_tenant(&entry, entry.change.clone()).await?);
                return Ok(());
            }
            Some((id, _)) if entry.id > *id => self.delete_tenant_of_backup(&entry.name).await?,
            _ => {}
        }

        let change = entry.change.take();
        if let Some(TenantChange::Export(_) | TenantChange::Deleted(())) = change {
            self.applied.tenants_ahead.remove(&entry.name);
        }

        match change {
            Some(TenantChange::Export(json)) => {
                self.add_tenant_export(&TenantEntry { previous: 0, ..entry }, &parse_parts(&json)?)
                    .await
            }
            Some(TenantChange::Revisions(mut load)) => {
                // An older change would mix two revisions, until the log has caught up with the backup.
                let (_, known) =
                    self.applied.tenants_ahead.get(&entry.name).copied().unwrap_or_default();
                load.changes.retain(|change| change.mod_revision > known);
                let change = (!load.changes.is_empty()).then_some(TenantChange::Revisions(load));
                self.add_tenant(&entry, change).await
            }
            other => self.add_tenant(&entry, other).await,
        }
    }

    /// The log has no deletion for a tenant that lived only between two of its listings, but a backup may have read it.
    async fn delete_unlisted_tenants(&mut self, head: &SegmentHeader) -> Result<()> {
        for (name, (id, _)) in self.applied.tenants_ahead.clone() {
            if head.is_tenant_deleted(id, self.applied.backup_end_ts) {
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

    async fn add_tenant_export(&mut self, tenant: &TenantEntry, parts: &[EtcdPart]) -> Result<()> {
        let clear = Load { clear: true, ..Load::default() };
        self.add_tenant(tenant, Some(TenantChange::Revisions(clear))).await?;
        for part in parts {
            let load = read_part(self.repository, part).await?;
            self.add_tenant(tenant, Some(TenantChange::Revisions(load))).await?;
        }
        Ok(())
    }

    async fn add_tenant(
        &mut self,
        tenant: &TenantEntry,
        change: Option<TenantChange>,
    ) -> Result<()> {
        let tenant = TenantEntry { change, ..tenant.clone() };
        self.add(SegmentEntry { tenant: Some(tenant.into()), ..SegmentEntry::default() }).await
    }

    async fn add(&mut self, entry: SegmentEntry) -> Result<()> {
        self.journal.append(&entry.encode_to_vec()).await
    }
}
