//! The records of etcd's tenants, and their leaders' reports. [`crate::cluster::etcd_tenants`] decides on changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::{Tenant, Usage};

/// The number of changes that are remembered. A store that has missed more gets all records again.
const RECENT_CHANGES_MAX: usize = 1_024;

/// All etcd tenants, with the recent changes that stores need to keep their copies current.
#[derive(Debug, Default)]
pub struct EtcdTenants {
    records: BTreeMap<TenantId, Tenant>,
    /// An index of `records` by tenant name.
    ids: BTreeMap<String, TenantId>,
    /// The highest tenant id that was ever assigned.
    pub(crate) id_max: u32,
    /// The number of changes since this scheduler became the leader.
    sequence: u64,
    /// The tenant of each recent change, newest first.
    changed: VecDeque<TenantId>,
    /// The latest report from each tenant's leader.
    pub(crate) usage: BTreeMap<TenantId, Usage>,
    /// Whether it is certain that no region holds a tenant without a record.
    pub(crate) is_complete: bool,
    /// The ids whose regions are known to hold no tenant. Needed only until `is_complete` is set.
    pub(crate) vacant: BTreeSet<TenantId>,
}

impl EtcdTenants {
    pub fn get(&self, id: TenantId) -> Option<&Tenant> {
        self.records.get(&id)
    }

    pub fn by_name(&self, name: &str) -> Option<&Tenant> {
        self.get(*self.ids.get(name)?)
    }

    /// Returns the tenant's usage, or `None` until its leader has reported.
    pub fn usage(&self, tenant: &Tenant) -> Option<Usage> {
        self.usage.get(&TenantId(tenant.id)).copied()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Tenant> {
        self.records.values()
    }

    pub(crate) fn ids_from(&self, first: TenantId) -> impl Iterator<Item = TenantId> {
        self.records.range(first..).map(|(id, _)| *id)
    }

    /// Adds or replaces a durable record. `None` removes the tenant.
    pub(crate) fn install(&mut self, id: TenantId, record: Option<Tenant>) {
        if let Some(old) = self.records.remove(&id) {
            self.ids.remove(&old.name);
        }

        if let Some(record) = record {
            self.ids.insert(record.name.clone(), id);
            self.records.insert(id, record);
        } else {
            self.usage.remove(&id);
        }

        self.sequence += 1;
        self.changed.push_front(id);
        self.changed.truncate(RECENT_CHANGES_MAX);
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the tenants that have changed after `sequence`, or `None` if not all of those changes are remembered.
    pub(crate) fn changed_since(&self, sequence: u64) -> Option<BTreeSet<TenantId>> {
        let count = usize::try_from(self.sequence.checked_sub(sequence)?).ok()?;
        if count > self.changed.len() {
            return None;
        }
        Some(self.changed.iter().take(count).copied().collect())
    }
}
