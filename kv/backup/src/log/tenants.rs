//! Records the changes of etcd tenants in the log, and selects those that a restore applies.
//!
//! A *tenant* is one virtual etcd cluster. *Loading* a tenant means filling it in bulk before it is opened to clients.
//!
//! A tenant has no timestamps, but it keeps its own log with consecutive revisions. A revision number is therefore
//! enough to resume copying it, for as long as it keeps that history, and its region need not be watched.
//!
//! 1. Leaders report their tenants' revisions to the scheduler, within a second of a write. The recorder lists them
//!    every second, and reads only the tenants that differ from its copy. So it wakes no hibernating tenant.
//! 2. It reads whole revisions from the tenant's log rows (`kv/etcd/src/changes.rs`), and adds them to the segment.
//!    Tenants take turns by the bytes that they read. A revision that is larger than a response takes several turns,
//!    which store its *pages* as data files. One entry then names them all.
//! 3. The next revision may be compacted, or belong to another history after a forced recovery. The tenant is then
//!    exported to data files, as for a backup, and the revisions in between cannot be restored. A backup therefore
//!    never delays a compaction, and never fills a tenant's quota. The next export must wait in proportion to the size.
//! 4. A replay loads the changes into a tenant that is not yet open. A change replaces its key and leaves no history,
//!    so a standby needs no compaction. The tenant is opened like any restored one, at a much higher revision.
//!
//! Leases have no revisions, and are not in a tenant's log. A put carries its lease's TTL, and a replay removes a lease
//! with its last key. Leases do not run before the tenant is opened. A lease that never had a key is not copied.
//!
//! Users and roles are not in a tenant's log either. Leaders report a stamp that changes with them, and the next entry
//! then carries all of them, with the revision at which they last changed.
//!
//! **Invariant.** Every entry takes a tenant from one whole revision to another, and a restore applies only those that
//! continue the revision it has. Checked by `a_tenant_takes_only_the_revisions_that_continue_it`.
//!
//! A tenant that is more than a few seconds behind *lags*. It no longer holds back the log's checkpoint, and each
//! segment has a checkpoint of its own for it.
//!
//! The log finds no common moment of several tenants, or of a tenant and other keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use prost::Message as _;
use serde::{Deserialize, Serialize, Serializer};
use skerry_proto::etcdpb::ChangesRequest;
use skerry_proto::types::Ts;

use super::files::retention_margin;
use super::segment::{SegmentHeader, TenantChange, TenantEntry, TenantProgress};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{EtcdExporter, ReportedTenant, write_part};
use crate::manifest::{EtcdPart, EtcdTenant};
use crate::meter::ProgressMeter;
use crate::repository::Repository;
use crate::text::ts_before;

/// The most tenants that are read at once. Each read holds a few megabytes.
const CONCURRENT_READS_MAX: usize = 16;
/// The most tenants that are exported at once. A store serves four exports, and backups need some too.
const CONCURRENT_EXPORTS_MAX: usize = 2;
/// What a read counts for besides its bytes, when tenants take turns.
const READ_OVERHEAD_BYTES: u64 = 64 << 10;
/// The average rate at which one tenant may be exported.
const EXPORT_BYTES_PER_SECOND: u64 = 1 << 20;
/// A tenant that is further behind no longer holds back the log's checkpoint.
const LAG_MIN: Duration = Duration::from_secs(5);

/// Decides which tenants the recorder reads, and in which order.
#[derive(Default)]
pub(super) struct TenantBacklog {
    /// The timestamp of the last listing, or 0 before the first.
    listed_ts: u64,
    /// The reads that are waiting, by their turn and their tenant's id. A tenant's next turn is as far in the future as
    /// its last read had bytes, so a tenant that has written little overtakes those that have written much.
    reads: BTreeMap<(u64, u32), Pages>,
    /// The turn of the read that was started last.
    turn: u64,
    /// The tenants that are waiting to be exported. Exports are long, so they do not compete with reads.
    exports: VecDeque<u32>,
    running_reads: usize,
    /// The tenants that are being exported, each with the timestamp of the last listing before that began.
    running_exports: BTreeMap<u32, u64>,
    /// The tenants that are waiting or being copied.
    scheduled: BTreeSet<u32>,
}

/// The pages of a tenant's next revision that are stored so far.
#[derive(Default)]
pub(super) struct Pages {
    parts: Vec<EtcdPart>,
    next_ordinal: u64,
    fingerprint: u64,
}

/// One turn of a tenant.
pub(super) enum TenantTask {
    Read(ChangesRequest, Pages),
    Export,
}

/// The result of a [`TenantTask`].
pub(super) enum TenantOutcome {
    /// The tenant has reached a whole revision.
    Copied(TenantRead),
    /// One more page is stored, and others follow.
    Paged(Pages),
    NeedsExport,
}

/// The changes that were copied from a tenant, and the revision that they reach.
pub(super) struct TenantRead {
    change: TenantChange,
    revision: i64,
    fingerprint: u64,
    auth_stamp: u64,
    /// Whether the tenant must be read again to catch up.
    has_more: bool,
}

impl TenantBacklog {
    /// Compares `header` with a listing of all tenants that began after `ts`, and queues the tenants that have changed.
    /// Returns the log entries for deleted and new tenants.
    pub(super) fn on_list(
        &mut self,
        header: &mut SegmentHeader,
        ts: u64,
        listing: Vec<ReportedTenant>,
    ) -> Vec<TenantEntry> {
        let ids: BTreeSet<_> = listing.iter().map(|reported| reported.tenant.id).collect();
        let deleted = header.tenants.extract_if(.., |id, _| !ids.contains(id));
        let mut entries: Vec<_> = deleted
            .map(|(id, TenantProgress { name, .. })| TenantEntry {
                id,
                name,
                change: Some(TenantChange::Deleted(())),
                ..TenantEntry::default()
            })
            .collect();

        let complete_ts = self.listed_ts.max(header.tenants_ts());
        for ReportedTenant { tenant, revision: reported_revision } in listing {
            let EtcdTenant { id, name, settings, auth_stamp, .. } = tenant;
            let tenant = header.tenants.entry(id).or_insert_with(|| {
                // New tenants are announced in the order of their ids, so that a standby can assign the same ids.
                entries.push(TenantEntry { id, name: name.clone(), ..TenantEntry::default() });
                TenantProgress { name, ..TenantProgress::default() }
            });
            tenant.settings = settings;
            tenant.next_export_ts.take_if(|next_export_ts| *next_export_ts <= ts);

            if reported_revision == Some(tenant.revision) && auth_stamp == tenant.auth_stamp {
                tenant.complete_ts = None;
                continue;
            }

            tenant.complete_ts.get_or_insert(complete_ts);
            // A new leader of the schedulers has no reports yet, which is no reason to wake all tenants.
            if reported_revision.is_some() && !self.scheduled.contains(&id) {
                self.queue_read(id, 0, Pages::default());
            }
        }

        self.listed_ts = ts;
        entries
    }

    fn queue_read(&mut self, id: u32, last_bytes: u64, pages: Pages) {
        let is_new = self.scheduled.insert(id);
        assert!(is_new, "etcd tenant {id} is queued twice");
        self.reads.insert((self.turn + READ_OVERHEAD_BYTES + last_bytes, id), pages);
    }

    /// Returns the next task to start with the id of its tenant, unless none is waiting or too many are running.
    pub(super) fn next_task(&mut self, header: &SegmentHeader) -> Option<(u32, TenantTask)> {
        if self.running_exports.len() < CONCURRENT_EXPORTS_MAX
            && let Some(id) = self.exports.pop_front()
        {
            self.running_exports.insert(id, self.listed_ts);
            return Some((id, TenantTask::Export));
        }

        while self.running_reads < CONCURRENT_READS_MAX {
            let ((turn, tenant_id), pages) = self.reads.pop_first()?;
            self.turn = turn;
            if let Some(&TenantProgress { revision, fingerprint, auth_stamp, .. }) =
                header.tenants.get(&tenant_id)
            {
                self.running_reads += 1;
                let request = ChangesRequest {
                    tenant_id,
                    revision: revision.max(1),
                    fingerprint,
                    auth_stamp,
                    ordinal: Some(pages.next_ordinal),
                };
                return Some((tenant_id, TenantTask::Read(request, pages)));
            }
            // The tenant was deleted while it was queued.
            self.scheduled.remove(&tenant_id);
        }
        None
    }

    /// Records the end of a task that has copied `bytes`, and returns its log entry if the tenant has changed.
    ///
    /// `outcome` is `None` after a failure. The next listing then queues the tenant again.
    pub(super) fn on_done(
        &mut self,
        header: &mut SegmentHeader,
        id: u32,
        bytes: u64,
        outcome: Option<TenantOutcome>,
    ) -> Option<TenantEntry> {
        let was_scheduled = self.scheduled.remove(&id);
        assert!(was_scheduled, "etcd tenant {id} was read without being scheduled");
        let export_ts = self.running_exports.remove(&id);
        let was_export = export_ts.is_some();
        if !was_export {
            self.running_reads -= 1;
        }

        // An export that has failed counts too, because it has left its files in the location.
        let tenant = header.tenants.get_mut(&id)?;
        if was_export {
            let pause_ms = bytes * 1_000 / EXPORT_BYTES_PER_SECOND;
            let next_ms = Ts::from(self.listed_ts).physical_ms() + pause_ms;
            tenant.next_export_ts = Some(Ts::compose(next_ms.min(Ts::PHYSICAL_MS_MAX), 0).get());
        }

        let TenantRead { change, revision, fingerprint, auth_stamp, has_more } = match outcome? {
            TenantOutcome::Copied(read) => read,
            TenantOutcome::Paged(pages) => {
                self.queue_read(id, bytes, pages);
                return None;
            }
            TenantOutcome::NeedsExport => {
                if tenant.next_export_ts.is_none() {
                    self.scheduled.insert(id);
                    self.exports.push_back(id);
                }
                return None;
            }
        };

        if was_export {
            tenant.complete_ts = export_ts;
            self.queue_read(id, 0, Pages::default());
        } else if has_more {
            self.queue_read(id, bytes, Pages::default());
        } else {
            tenant.complete_ts = None;
        }

        let name = tenant.name.clone();
        let previous = tenant.revision;
        tenant.revision = revision;
        tenant.fingerprint = fingerprint;
        let previous_stamp = std::mem::replace(&mut tenant.auth_stamp, auth_stamp);

        let has_changed = previous != revision || previous_stamp != auth_stamp || was_export;
        has_changed.then_some(TenantEntry { id, name, previous, revision, change: Some(change) })
    }

    /// Advances the header's checkpoints of tenants. They stay where they are until the first listing.
    pub(super) fn update_checkpoints(&self, header: &mut SegmentHeader) {
        let lagging_before = ts_before(Ts::from(self.listed_ts).physical_ms(), LAG_MIN);
        let incomplete = header.tenants.values().filter_map(|tenant| tenant.complete_ts);
        let all_ts = incomplete.clone().fold(self.listed_ts, u64::min);
        let current_ts =
            incomplete.filter(|ts| *ts >= lagging_before).fold(self.listed_ts, u64::min);

        header.etcd_ts = header.etcd_ts.max(all_ts);
        header.current_tenants_ts = header.current_tenants_ts.max(current_ts);
    }
}

impl TenantTask {
    /// Runs the task for the tenant `id`. `meter` counts the bytes that it copies.
    pub(super) async fn run(
        self,
        cluster: &dyn Cluster,
        repository: &Repository,
        id: u32,
        meter: &ProgressMeter<'_>,
    ) -> Result<TenantOutcome> {
        let TenantTask::Read(request, mut pages) = self else {
            let exporter = EtcdExporter { cluster, repository, meter, ts: file_ts(cluster).await? };
            let tenant = exporter.run(&EtcdTenant { id, ..EtcdTenant::default() }).await?;
            let tenant = tenant.ok_or_else(|| Error::refused("it no longer exists"))?;
            return Ok(TenantOutcome::Copied(TenantRead {
                change: TenantChange::Export(serde_json::json!(tenant.parts).to_string().into()),
                revision: tenant.revision,
                fingerprint: 0,
                auth_stamp: tenant.auth_stamp,
                has_more: true,
            }));
        };

        let response = cluster.etcd_changes(request).await?;
        if response.needs_export {
            return Ok(TenantOutcome::NeedsExport);
        }
        let load = response.load.unwrap_or_default();
        meter.consume(load.encoded_len() as u64).await;

        // A forced recovery may have replaced the revision, or a store of version 0.2.0 has ignored the ordinal.
        let is_continued = !pages.parts.is_empty();
        let is_same_revision =
            response.revision == request.revision + 1 && response.fingerprint == pages.fingerprint;
        if is_continued && !is_same_revision {
            return Err(Error::refused("a revision has changed while it was copied"));
        }

        let change = if is_continued || response.next_ordinal > 0 {
            let file = write_part(repository, file_ts(cluster).await?, load.encode_to_vec().into())
                .await?;
            pages.parts.push(EtcdPart { digest: Default::default(), file });
            if response.next_ordinal > 0 {
                pages.next_ordinal = response.next_ordinal;
                pages.fingerprint = response.fingerprint;
                return Ok(TenantOutcome::Paged(pages));
            }
            TenantChange::Pages(serde_json::json!(pages.parts).to_string().into())
        } else {
            TenantChange::Revisions(load)
        };

        Ok(TenantOutcome::Copied(TenantRead {
            change,
            revision: response.revision,
            fingerprint: response.fingerprint,
            auth_stamp: response.auth_stamp,
            has_more: response.has_more,
        }))
    }
}

/// Returns the timestamp for the name of a new data file. Expiry goes by it, so it is dated ahead. The segment that
/// names the file is written only after the copy has ended, and is then kept for one margin longer than data files are.
async fn file_ts(cluster: &dyn Cluster) -> Result<u64> {
    Ok(cluster.client().timestamp().await?.get().saturating_add(3 * retention_margin()))
}

/// The id of a tenant, and a revision that its copy has reached.
#[derive(Clone, Copy, Deserialize)]
pub struct TenantRevision {
    pub id: u32,
    pub revision: i64,
}

impl TenantRevision {
    /// Returns the revisions of a backup's tenants, by name.
    pub(crate) fn by_name(tenants: &[EtcdTenant]) -> BTreeMap<String, TenantRevision> {
        let reached =
            |&EtcdTenant { id, revision, .. }: &EtcdTenant| TenantRevision { id, revision };
        tenants.iter().map(|tenant| (tenant.name.clone(), reached(tenant))).collect()
    }
}

/// A standby's record has it as an array, which the derived `Deserialize` also accepts.
impl Serialize for TenantRevision {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.id, self.revision).serialize(serializer)
    }
}

/// Selects the log entries that continue the tenants of a backup. The backup read each tenant at a different moment.
#[derive(Clone, Default)]
pub struct TenantFilter {
    /// How far each tenant has come, by name.
    pub tenants: BTreeMap<String, TenantRevision>,
    /// Changes after this revision are dropped.
    revision_max: Option<i64>,
    /// Changes of users and roles may be missing from this revision on. An entry has only their last state, so if that
    /// is too new, the states before it are dropped too.
    pub(crate) auth_incomplete_from: Option<i64>,
}

impl TenantFilter {
    pub fn new(tenants: &[EtcdTenant], revision_max: Option<i64>) -> TenantFilter {
        let tenants = TenantRevision::by_name(tenants);
        TenantFilter { tenants, revision_max, auth_incomplete_from: None }
    }

    /// Returns the part of `entry` that is to be applied.
    pub fn admit(&mut self, mut entry: TenantEntry) -> Option<TenantEntry> {
        // A higher id is a later tenant of the same name. The log lacks the deletion of the earlier tenant if it has
        // never listed it.
        if self.tenants.get(&entry.name).is_some_and(|tenant| tenant.id < entry.id) {
            self.tenants.remove(&entry.name);
        }

        let current = self.tenants.get(&entry.name);
        let id = current.map_or(entry.id, |tenant| tenant.id);
        let current_revision = current.map_or(0, |tenant| tenant.revision);
        let revision_max = self.revision_max.unwrap_or(i64::MAX);
        let revision = match &mut entry.change {
            // The backup has a later tenant of this name.
            _ if id != entry.id => return None,
            Some(TenantChange::Deleted(())) => {
                self.tenants.remove(&entry.name)?;
                return Some(entry);
            }
            Some(TenantChange::Export(_)) if entry.revision <= revision_max => entry.revision,
            // The export is too new, but may be the only record of users and roles that changed at `revision_max`.
            Some(TenantChange::Export(_)) if entry.previous <= revision_max => {
                self.auth_incomplete_from.get_or_insert(current_revision);
                return None;
            }
            Some(TenantChange::Pages(_))
                if entry.revision == current_revision.max(1) + 1
                    && entry.revision <= revision_max =>
            {
                entry.revision
            }
            Some(TenantChange::Revisions(load)) if entry.previous <= current_revision => {
                load.changes.retain(|kv| {
                    current_revision < kv.mod_revision && kv.mod_revision <= revision_max
                });
                let later_auth = load.auth.take_if(|auth| auth.key_revision > revision_max);
                if later_auth.is_some() && entry.previous <= revision_max {
                    self.auth_incomplete_from.get_or_insert(current_revision);
                }
                entry.revision.min(revision_max).max(current_revision)
            }
            _ => return None,
        };

        self.tenants.insert(entry.name.clone(), TenantRevision { id, revision });
        Some(entry)
    }
}
