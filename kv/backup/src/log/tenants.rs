//! etcd's tenants in the log. A tenant has no timestamps, but it keeps a log of its own, with dense revisions. So one
//! number resumes its copy, for as long as the tenant keeps its history, and no watch of its region is needed.
//!
//! 1. Leaders report their tenants' revisions to the scheduler, within a second of a write. The recorder lists them
//!    every second, and reads only the tenants that differ from its copy. So it wakes no idle one.
//! 2. It reads whole revisions from the tenant's log rows (`kv/etcd/src/changes.rs`), and adds them to the segment.
//! 3. The next revision may be compacted, be larger than a response, or belong to another history after a forced
//!    recovery. The tenant is then exported to data files, as for a backup, and one entry names them. The revisions in
//!    between cannot be restored. A backup therefore never delays a compaction, and never fills a tenant's quota.
//! 4. A replay loads the changes into a tenant that is not yet open. Each replaces its key and leaves no history, so a
//!    standby needs no compaction. The tenant is opened like any restored one, at a much higher revision.
//!
//! Leases have no revisions, and are not in a tenant's log. A put carries its lease's TTL, and a replay removes a lease
//! with its last key. Leases do not run before the tenant is opened. A lease that never had a key is not copied.
//!
//! **Invariant.** Every entry takes a tenant from one whole revision to another, and a restore applies only those that
//! continue the revision it has. Checked by `a_tenant_takes_only_the_revisions_that_continue_it`.
//!
//! What it does not do: it finds no common moment of several tenants, or of a tenant and other keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skerry_proto::etcdpb::ChangesRequest;

use super::files::retention_margin;
use super::segment::{SegmentHeader, TenantChange, TenantEntry, TenantProgress};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{EtcdExporter, ReportedTenant};
use crate::manifest::EtcdTenant;
use crate::meter::ProgressMeter;
use crate::repository::Repository;

/// The tenants that are read at once. Each holds a few megabytes.
const CONCURRENT_READS_MAX: usize = 16;

/// Decides which tenants the recorder reads.
#[derive(Default)]
pub(super) struct TenantBacklog {
    /// The timestamp of the last listing.
    listed_ts: u64,
    /// The tenants that may have changes, each with the timestamp up to which it has none.
    lagging: BTreeMap<u32, u64>,
    queue: VecDeque<u32>,
    /// Those that are queued, or being read.
    scheduled: BTreeSet<u32>,
}

/// The result of steps 2 and 3.
pub(super) struct TenantRead {
    change: TenantChange,
    revision: i64,
    fingerprint: u64,
    has_more: bool,
}

impl TenantBacklog {
    /// Takes a listing that began after `ts`. Returns the entries for deleted and new tenants.
    pub(super) fn on_list(
        &mut self,
        head: &mut SegmentHeader,
        ts: u64,
        listed: Vec<ReportedTenant>,
    ) -> Vec<TenantEntry> {
        let ids: BTreeSet<_> = listed.iter().map(|(tenant, _)| tenant.id).collect();
        let gone = head.tenants.extract_if(.., |id, _| !ids.contains(id));
        let mut entries: Vec<_> = gone
            .map(|(id, TenantProgress { name, .. })| TenantEntry {
                id,
                name,
                change: Some(TenantChange::Deleted(())),
                ..TenantEntry::default()
            })
            .collect();
        self.lagging.retain(|id, _| ids.contains(id));
        for (EtcdTenant { id, name, settings, .. }, reported) in listed {
            let tenant = head.tenants.entry(id).or_insert_with(|| {
                // In the order of the ids, so that a standby can give the same ones.
                entries.push(TenantEntry { id, name: name.clone(), ..TenantEntry::default() });
                TenantProgress { name, ..TenantProgress::default() }
            });
            tenant.settings = settings;
            if reported == Some(tenant.revision) {
                self.lagging.remove(&id);
                continue;
            }
            self.lagging.entry(id).or_insert(self.listed_ts.max(head.etcd_ts));
            // A new leader of the schedulers has no reports yet, which is no reason to wake all tenants.
            if reported.is_some() && self.scheduled.insert(id) {
                self.queue.push_back(id);
            }
        }
        self.listed_ts = ts;
        entries
    }

    pub(super) fn next_request(&mut self, head: &SegmentHeader) -> Option<ChangesRequest> {
        while self.scheduled.len() - self.queue.len() < CONCURRENT_READS_MAX {
            let tenant_id = self.queue.pop_front()?;
            if let Some(&TenantProgress { revision, fingerprint, .. }) =
                head.tenants.get(&tenant_id)
            {
                return Some(ChangesRequest { tenant_id, revision: revision.max(1), fingerprint });
            }
            self.scheduled.remove(&tenant_id);
        }
        None
    }

    /// After a failure, the next listing queues the tenant again.
    pub(super) fn on_read(
        &mut self,
        head: &mut SegmentHeader,
        id: u32,
        read: Option<TenantRead>,
    ) -> Option<TenantEntry> {
        self.scheduled.remove(&id);
        let TenantRead { change, revision, fingerprint, has_more } = read?;
        let tenant = head.tenants.get_mut(&id)?;
        if has_more {
            self.scheduled.insert(id);
            self.queue.push_back(id);
        } else {
            self.lagging.remove(&id);
        }
        let name = tenant.name.clone();
        let previous = tenant.revision;
        (tenant.revision, tenant.fingerprint) = (revision, fingerprint);
        let has_changed = previous != revision || matches!(change, TenantChange::Export(_));
        has_changed.then_some(TenantEntry { id, name, previous, revision, change: Some(change) })
    }

    pub(super) fn checkpoint(&self) -> u64 {
        self.lagging.values().copied().fold(self.listed_ts, u64::min)
    }
}

/// Steps 2 and 3.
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
            has_more: response.has_more,
        });
    }
    // Expiry goes by the timestamp in a file's name. These files must stay for as long as the segment after the export.
    let ts = cluster.client().timestamp().await?.get().saturating_add(3 * retention_margin());
    let exporter = EtcdExporter { cluster, repository, meter: &ProgressMeter::silent(), ts };
    let id = request.tenant_id;
    let tenant = exporter.run(&EtcdTenant { id, ..EtcdTenant::default() }).await?;
    let tenant = tenant.ok_or_else(|| Error::Refused(format!("etcd tenant {id} is gone")))?;
    let change = TenantChange::Export(serde_json::json!(tenant.parts).to_string().into());
    Ok(TenantRead { change, revision: tenant.revision, fingerprint: 0, has_more: true })
}

/// Selects the entries that continue the tenants of a backup, each of which was read at a moment of its own.
#[derive(Clone, Default)]
pub struct TenantFilter {
    /// The id and the revision that each name has reached.
    pub tenants: BTreeMap<String, (u32, i64)>,
    revision_max: Option<i64>,
}

impl TenantFilter {
    pub fn new(tenants: &[EtcdTenant], revision_max: Option<i64>) -> TenantFilter {
        let tenants = tenants.iter().map(|it| (it.name.clone(), (it.id, it.revision))).collect();
        TenantFilter { tenants, revision_max }
    }

    /// Returns the part of `entry` that is to be applied.
    pub fn admit(&mut self, mut entry: TenantEntry) -> Option<TenantEntry> {
        // Ids only rise. The log may never have listed the earlier tenant, and then lacks its deletion.
        if self.tenants.get(&entry.name).is_some_and(|(id, _)| *id < entry.id) {
            self.tenants.remove(&entry.name);
        }

        let (id, reached) = self.tenants.get(&entry.name).copied().unwrap_or((entry.id, 0));
        let last = self.revision_max.unwrap_or(i64::MAX);
        let revision = match &mut entry.change {
            // The backup has a later tenant of this name.
            _ if id != entry.id => return None,
            Some(TenantChange::Deleted(())) => {
                return self.tenants.remove(&entry.name).map(|_| entry);
            }
            Some(TenantChange::Export(_)) if entry.revision <= last => entry.revision,
            Some(TenantChange::Revisions(load)) if entry.previous <= reached => {
                load.changes.retain(|kv| reached < kv.mod_revision && kv.mod_revision <= last);
                entry.revision.min(last).max(reached)
            }
            _ => return None,
        };
        self.tenants.insert(entry.name.clone(), (id, revision));
        Some(entry)
    }
}
