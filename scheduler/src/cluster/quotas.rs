//! Quotas on the bytes that a keyspace or a limited client stores.
//!
//! Each store reports its part of every tenant's usage, and is told whose sum has reached its quota. Only stores know
//! the limited clients. The usage is not saved.
//!
//! The part of a silent store is estimated by those that have the other replicas of its regions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use skerry_proto::keyspacepb::KeyspaceMeta;
use skerry_proto::nodepb::Quotas;
use skerry_proto::quota_scope;

use super::etcd_tenants::EtcdSettings;
use super::{Cluster, Decision, invalid, limits};
use crate::error::Result;
use crate::state::keyspace::is_live;
use crate::state::moment::Moment;
use crate::state::records::Record;

/// Begins the name of an etcd tenant, whose quota is in its record and is enforced by its leader.
pub(crate) const ETCD_SCOPE_PREFIX: &str = "etcd/";

/// Bytes, by the name that a tenant has in heartbeats.
type BytesByScope = BTreeMap<String, u64>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotaUsage {
    /// `keyspace/NAME`, `client/NAME` or `etcd/NAME`.
    pub tenant: String,
    pub stored_bytes: u64,
    pub quota_bytes: Option<u64>,
    /// An etcd tenant refuses writes from the first one that does not fit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_alarm: bool,
    /// `NOSPACE` or `CORRUPT`, if a client of an etcd tenant has raised it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raised_alarm: Option<String>,
}

impl QuotaUsage {
    /// How much of its quota it uses, rounded down. From 100 on, its values are refused.
    pub fn percent(&self) -> Option<u128> {
        let stored = 100 * u128::from(self.stored_bytes);
        let percent = stored.checked_div(self.quota_bytes?.into()).unwrap_or(100);
        Some(if self.has_alarm { percent.max(100) } else { percent })
    }
}

impl Cluster {
    /// Returns all tenants: those with a raised alarm first, then those nearest to their quotas, and then the largest.
    pub fn quota_usages(&self, now: Moment) -> Vec<QuotaUsage> {
        let quotas = self.quotas();
        let usage = self.usage_by_scope(now);
        let mut tenants: Vec<_> = self
            .quota_scope_names(&quotas, &usage)
            .into_iter()
            .map(|(tenant, id)| {
                let stored_bytes = usage.get(&id).copied().unwrap_or(0);
                let quota_bytes = quotas.get(&id).copied();
                QuotaUsage { tenant, stored_bytes, quota_bytes, ..QuotaUsage::default() }
            })
            .collect();
        tenants.extend(self.etcd_tenants.iter().map(|it| {
            let usage = self.etcd_tenants.usage(it).unwrap_or_default();
            QuotaUsage {
                tenant: format!("{ETCD_SCOPE_PREFIX}{}", it.name),
                stored_bytes: usage.bytes,
                quota_bytes: Some(it.quota_bytes),
                has_alarm: usage.has_alarm,
                raised_alarm: (usage.raised_alarm != 0)
                    .then(|| usage.raised_alarm().as_str_name().into()),
            }
        }));
        tenants
            .sort_by_key(|it| Reverse((it.raised_alarm.is_some(), it.percent(), it.stored_bytes)));
        tenants
    }

    /// Sets or removes the quota of one of [`Cluster::quota_usages`].
    pub fn set_quota(&self, tenant: &str, bytes: Option<u64>, now: Moment) -> Result<Decision<()>> {
        self.meta()?;
        if let Some(name) = tenant.strip_prefix(ETCD_SCOPE_PREFIX) {
            let to = EtcdSettings { quota_bytes: bytes.or(Some(u64::MAX)), ..Default::default() };
            return Ok(Decision {
                response: (),
                changes: self.change_etcd_tenant(name, to)?.changes,
            });
        }
        let mut quotas = self.quotas();
        let id = self.quota_scope_names(&quotas, &self.usage_by_scope(now)).remove(tenant).ok_or_else(|| {
            invalid(format!("there is no tenant {tenant:?}; `skerry ctl quota list` shows keyspaces and limited clients"))
        })?;
        match bytes {
            Some(bytes) => quotas.insert(id, bytes),
            None => quotas.remove(&id),
        };
        Ok(Decision::from_record(self.quotas_record(quotas)?))
    }

    /// Returns what stores are to enforce, unless this scheduler is too new to know the usage.
    pub fn quotas_for_stores(&self, now: Moment) -> Option<Quotas> {
        let quotas = self.quotas();
        if quotas.is_empty() {
            return Some(Quotas::default());
        }
        // A sum without some stores would be too low, and would lift a quota that is exceeded.
        if now.since(self.started_at) < self.disconnect_timeout
            && self.stores.iter().any(|it| !it.is_tombstone() && it.usage.is_none())
        {
            return None;
        }
        let usage = self.usage_by_scope(now);
        let stored = |id| usage.get(id).copied().unwrap_or(0);
        // A standby applies the changes of all tenants in one order, so a refusal would stop them all.
        let is_enforced = self.standby_writer() == 0;
        Some(Quotas {
            is_exceeded: quotas
                .iter()
                .map(|(id, quota)| (id.clone(), is_enforced && stored(id) >= *quota))
                .collect(),
        })
    }

    /// Returns the quotas by the names that operators use, which also hold in another cluster.
    pub(super) fn quotas_by_name(&self) -> BTreeMap<String, u64> {
        let quotas = &self.records.quotas;
        let names = self.quota_scope_names(quotas, &BytesByScope::new());
        names.into_iter().filter_map(|(name, id)| Some((name, *quotas.get(&id)?))).collect()
    }

    /// Adds quotas from [`Cluster::quotas_by_name`]. Those that are set here stay as they are.
    pub(super) fn with_missing_quotas(&self, by_name: BTreeMap<String, u64>) -> Result<Record> {
        // A limited client has the same name in heartbeats, and need not be configured yet.
        let mut ids = self.quota_scope_names(&by_name, &BytesByScope::new());
        let mut quotas = self.quotas();
        for (name, bytes) in by_name {
            if let Some(id) = ids.remove(&name) {
                quotas.entry(id).or_insert(bytes);
            }
        }
        self.quotas_record(quotas)
    }

    fn quotas_record(&self, quotas: BytesByScope) -> Result<Record> {
        let bytes_before = limits::json_bytes(&self.records.quotas);
        limits::QUOTAS_BYTES.check_change(bytes_before, limits::json_bytes(&quotas))?;
        Ok(Record::Quotas(quotas))
    }

    /// Converts the name that a tenant has in heartbeats to the one that operators use.
    pub(crate) fn quota_scope_name(&self, id: &str) -> String {
        let names = self.quota_scope_names(&BytesByScope::new(), &BytesByScope::new());
        let found = names.into_iter().find(|(_, known)| known == id);
        found.map_or_else(|| id.to_string(), |(name, _)| name)
    }

    fn quotas(&self) -> BytesByScope {
        self.records.quotas.clone()
    }

    fn usage_by_scope(&self, now: Moment) -> BytesByScope {
        let live = self.stores.iter().filter(|it| it.heartbeat_age(now) <= self.disconnect_timeout);
        let reports: BTreeMap<_, _> =
            live.filter_map(|it| Some((it.store.id, it.usage.as_ref()?))).collect();
        let mut sums = BytesByScope::new();
        for (id, share) in reports.values().flat_map(|it| &it.tenants) {
            // An estimate counts only for a store without a report, or that store's part would count twice.
            let missing =
                share.in_place_of.iter().filter(|(store, _)| !reports.contains_key(store));
            let sum = sums.entry(id.clone()).or_default();
            *sum = missing
                .map(|(_, bytes)| *bytes)
                .chain([share.bytes])
                .fold(*sum, u64::saturating_add);
        }
        sums
    }

    /// Maps the names that operators use to those in heartbeats.
    fn quota_scope_names(
        &self,
        quotas: &BytesByScope,
        usage: &BytesByScope,
    ) -> BTreeMap<String, String> {
        let clients = quotas
            .keys()
            .chain(usage.keys())
            .filter(|id| id.starts_with(quota_scope::CLIENT_PREFIX));
        let named = |keyspace: KeyspaceMeta| {
            let id = quota_scope::for_keyspace(keyspace.id.unwrap_or_default());
            let is_listed =
                is_live(keyspace.state()) || quotas.contains_key(&id) || usage.get(&id) > Some(&0);
            is_listed.then(|| (format!("{}{}", quota_scope::KEYSPACE_PREFIX, keyspace.name), id))
        };
        let keyspaces = if self.has_keyspaces() { self.keyspaces.list(0, 0) } else { Vec::new() };
        clients
            .map(|id| (id.clone(), id.clone()))
            .chain(keyspaces.into_iter().filter_map(named))
            .collect()
    }
}
