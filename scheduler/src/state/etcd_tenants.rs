//! The records of etcd's tenants, and their leaders' reports. [`crate::cluster::etcd_tenants`] decides on changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::{Tenant, Usage};

/// A store that has missed more changes gets all records again.
const RECENT_CHANGES_MAX: usize = 1_024;

#[derive(Debug, Default)]
pub struct EtcdTenants {
    records: BTreeMap<TenantId, Tenant>,
    ids: BTreeMap<String, TenantId>,
    /// The highest id that was ever given.
    pub(crate) id_max: u32,
    /// The number of changes since this leader state began, and the tenants of the last ones.
    sequence: u64,
    changed: VecDeque<TenantId>,
    pub(crate) usage: BTreeMap<TenantId, Usage>,
    /// Whether it is certain that no region holds a tenant without a record.
    pub(crate) is_complete: bool,
    /// Until then: the ids whose regions hold no tenant.
    pub(crate) vacant: BTreeSet<TenantId>,
}

impl EtcdTenants {
    pub fn get(&self, id: TenantId) -> Option<&Tenant> {
        self.records.get(&id)
    }

    pub fn by_name(&self, name: &str) -> Option<&Tenant> {
        self.get(*self.ids.get(name)?)
    }

    /// Returns `None` until the tenant's leader has reported.
    pub fn usage(&self, tenant: &Tenant) -> Option<Usage> {
        self.usage.get(&TenantId(tenant.id)).copied()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Tenant> {
        self.records.values()
    }

    pub(crate) fn ids_from(&self, first: TenantId) -> impl Iterator<Item = TenantId> {
        self.records.range(first..).map(|(id, _)| *id)
    }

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

    /// Returns the tenants that have changed after `sequence`, if they are remembered.
    pub(crate) fn changed_since(&self, sequence: u64) -> Option<BTreeSet<TenantId>> {
        let count = usize::try_from(self.sequence.checked_sub(sequence)?).ok()?;
        (count <= self.changed.len()).then(|| self.changed.iter().take(count).copied().collect())
    }
}
