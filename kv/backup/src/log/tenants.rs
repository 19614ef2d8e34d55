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
//! 3. The next revision may be compacted, be larger than a response, or belong to another history after a forced
//!    recovery. The tenant is then exported to data files, as for a backup, and one entry names them. The revisions in
//!    between cannot be restored. A backup therefore never delays a compaction, and never fills a tenant's quota.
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
//! The log finds no common moment of several tenants, or of a tenant and other keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize, Serializer};
use skerry_proto::etcdpb::ChangesRequest;

use super::files::retention_margin;
use super::segment::{SegmentHeader, TenantChange, TenantEntry, TenantProgress};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{EtcdExporter, ReportedTenant};
use crate::manifest::EtcdTenant;
use crate::meter::ProgressMeter;
use crate::repository::Repository;

/// The most tenants that are read at once. Each read holds a few megabytes.
const CONCURRENT_READS_MAX: usize = 16;

/// Decides which tenants the recorder reads.
#[derive(Default)]
pub(super) struct TenantBacklog {
    /// The timestamp of the last listing, or 0 before the first.
    listed_ts: u64,
    /// The tenants that may have unrecorded changes, each with the timestamp up to which the log is complete for it.
    lagging: BTreeMap<u32, u64>,
    /// The tenants that are waiting to be read.
    queue: VecDeque<u32>,
    /// The tenants that are in `queue` or are being read.
    scheduled: BTreeSet<u32>,
}

/// The changes that one read of a tenant has returned, and the revision that they reach.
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
        self.lagging.retain(|id, _| ids.contains(id));

        for ReportedTenant { tenant, revision: reported_revision } in listing {
            let EtcdTenant { id, name, settings, auth_stamp, .. } = tenant;
            let tenant = header.tenants.entry(id).or_insert_with(|| {
                // New tenants are announced in the order of their ids, so that a standby can assign the same ids.
                entries.push(TenantEntry { id, name: name.clone(), ..TenantEntry::default() });
                TenantProgress { name, ..TenantProgress::default() }
            });
            tenant.settings = settings;

            if reported_revision == Some(tenant.revision) && auth_stamp == tenant.auth_stamp {
                self.lagging.remove(&id);
                continue;
            }

            self.lagging.entry(id).or_insert(self.listed_ts.max(header.etcd_ts));
            // A new leader of the schedulers has no reports yet, which is no reason to wake all tenants.
            if reported_revision.is_some() && self.scheduled.insert(id) {
                self.queue.push_back(id);
            }
        }

        self.listed_ts = ts;
        entries
    }

    /// Returns the next read to start, unless the queue is empty or too many reads are in flight.
    pub(super) fn next_request(&mut self, header: &SegmentHeader) -> Option<ChangesRequest> {
        assert!(self.queue.len() <= self.scheduled.len(), "a tenant is queued twice");

        while self.scheduled.len() - self.queue.len() < CONCURRENT_READS_MAX {
            let tenant_id = self.queue.pop_front()?;
            if let Some(&TenantProgress { revision, fingerprint, auth_stamp, .. }) =
                header.tenants.get(&tenant_id)
            {
                return Some(ChangesRequest {
                    tenant_id,
                    revision: revision.max(1),
                    fingerprint,
                    auth_stamp,
                });
            }
            // The tenant was deleted while it was queued.
            self.scheduled.remove(&tenant_id);
        }
        None
    }

    /// Records the end of a read, and returns its log entry if the tenant has changed.
    ///
    /// `read` is `None` after a failure. The next listing then queues the tenant again.
    pub(super) fn on_read(
        &mut self,
        header: &mut SegmentHeader,
        id: u32,
        read: Option<TenantRead>,
    ) -> Option<TenantEntry> {
        let was_scheduled = self.scheduled.remove(&id);
        assert!(was_scheduled, "etcd tenant {id} was read without being scheduled");

        let TenantRead { change, revision, fingerprint, auth_stamp, has_more } = read?;
        let tenant = header.tenants.get_mut(&id)?;
        if has_more {
            self.scheduled.insert(id);
            self.queue.push_back(id);
        } else {
            self.lagging.remove(&id);
        }

        let name = tenant.name.clone();
        let previous = tenant.revision;
        tenant.revision = revision;
        tenant.fingerprint = fingerprint;
        let previous_stamp = std::mem::replace(&mut tenant.auth_stamp, auth_stamp);

        let has_changed = previous != revision
            || previous_stamp != auth_stamp
            || matches!(change, TenantChange::Export(_));
        has_changed.then_some(TenantEntry { id, name, previous, revision, change: Some(change) })
    }

    /// Returns the timestamp up to which the changes of all tenants are recorded.
    pub(super) fn checkpoint(&self) -> u64 {
        self.lagging.values().copied().fold(self.listed_ts, u64::min)
    }
}

/// Reads the next revisions of a tenant. If the tenant cannot supply them, exports it to data files instead.
pub(super) async fn read_changes(
    cluster: &dyn Cluster,
    repository: &Repository,
    request: ChangesRequest,
) -> Result<TenantRead> {
    let response = cluster.etcd_changes(request).await?;
    if !response.needs_export {
        return Ok(TenantRead {
            change: TenantChange::Revisions(response.load.unwrap_or_default()),
            revision: response.revision,
            fingerprint: response.fingerprint,
            auth_stamp: response.auth_stamp,
            has_more: response.has_more,
        });
    }

    // Expiry goes by the timestamp in a file's name, so these files are dated ahead. The segment that names them is
    // written only after the export has ended, and is then kept for one margin longer than data files are.
    let ts = cluster.client().timestamp().await?.get().saturating_add(3 * retention_margin());
    let exporter = EtcdExporter { cluster, repository, meter: &ProgressMeter::silent(), ts };
    let id = request.tenant_id;
    let tenant = exporter.run(&EtcdTenant { id, ..EtcdTenant::default() }).await?;
    let tenant =
        tenant.ok_or_else(|| Error::Refused(format!("etcd tenant {id} no longer exists")))?;

    let change = TenantChange::Export(serde_json::json!(tenant.parts).to_string().into());
    Ok(TenantRead {
        change,
        revision: tenant.revision,
        fingerprint: 0,
        auth_stamp: tenant.auth_stamp,
        has_more: true,
    })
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
