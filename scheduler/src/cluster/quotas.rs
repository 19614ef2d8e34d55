//! Quotas on the bytes that a *quota scope* stores: a keyspace, an etcd tenant, or a *limited client*, which is a
//! client that may use only some key ranges.
//!
//! Each store reports its share of every quota scope's usage, and learns which scopes have reached their quotas in
//! total. Only stores know the limited clients. The usage is not persisted.
//!
//! The share of a silent store is estimated by the stores that have the other replicas of its regions.
//!
//! Heartbeats and records identify a keyspace by id ([`QuotaScope`]), and operators by name ([`NamedQuotaScope`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skerry_proto::nodepb::Quotas;
use skerry_proto::quota_scope::{NamedQuotaScope, QuotaScope};

use super::etcd_tenants::EtcdSettings;
use super::placement::Placement;
use super::{Cluster, Decision, invalid, limits};
use crate::error::Result;
use crate::state::keyspace::is_live;
use crate::state::moment::Moment;
use crate::state::records::Record;

type BytesByScope = BTreeMap<QuotaScope, u64>;

/// The stored bytes and the quota of one scope.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct QuotaUsage {
    #[serde(rename = "tenant")]
    #[serde(serialize_with = "serialize_scope", deserialize_with = "deserialize_scope")]
    pub scope: NamedQuotaScope,
    #[serde(default)]
    pub stored_bytes: u64,
    pub quota_bytes: Option<u64>,
    /// Whether an etcd tenant is rejecting writes, which it does from the first write that does not fit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_alarm: bool,
    /// `NOSPACE` or `CORRUPT`, if a client of an etcd tenant has raised it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raised_alarm: Option<String>,
}

fn serialize_scope<S: Serializer>(
    scope: &NamedQuotaScope,
    serializer: S,
) -> std::result::Result<S::Ok, S::Error> {
    serializer.collect_str(scope)
}

fn deserialize_scope<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> std::result::Result<NamedQuotaScope, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse::<NamedQuotaScope>().map_err(serde::de::Error::custom)
}

impl QuotaUsage {
    /// Returns a usage without alarms.
    pub(crate) fn new(
        scope: NamedQuotaScope,
        stored_bytes: u64,
        quota_bytes: Option<u64>,
    ) -> QuotaUsage {
        QuotaUsage { scope, stored_bytes, quota_bytes, has_alarm: false, raised_alarm: None }
    }

    /// Returns the percentage of the quota in use, rounded down. At 100 and above, writes of values are rejected.
    pub fn percent(&self) -> Option<u128> {
        let stored = 100 * u128::from(self.stored_bytes);
        let percent = stored.checked_div(self.quota_bytes?.into()).unwrap_or(100);
        Some(if self.has_alarm { percent.max(100) } else { percent })
    }
}

/// The quotas of keyspaces and limited clients. That of an etcd tenant is part of the tenant's own record.
#[derive(Debug, Default)]
pub(super) struct StorageQuotas {
    /// Quotas in bytes, by the name that a scope has in heartbeats.
    saved: BTreeMap<String, u64>,
}

impl StorageQuotas {
    pub(super) fn install(&mut self, saved: BTreeMap<String, u64>) {
        self.saved = saved;
    }

    /// Returns the saved quotas, skipping scopes that cannot be parsed.
    fn by_scope(&self) -> BytesByScope {
        let stored = self.saved.iter();
        stored
            .filter_map(|(scope, bytes)| Some((scope.parse::<QuotaScope>().ok()?, *bytes)))
            .collect()
    }

    /// Converts `quotas` to their stored form, and checks its size.
    fn record_for(&self, quotas: BytesByScope) -> Result<Record> {
        let quotas: BTreeMap<String, u64> =
            quotas.into_iter().map(|(scope, bytes)| (scope.to_string(), bytes)).collect();
        let bytes_before = limits::json_bytes(&self.saved);
        limits::QUOTAS_BYTES.check_change(bytes_before, limits::json_bytes(&quotas))?;
        Ok(Record::Quotas(quotas))
    }
}

impl Cluster {
    /// Returns all scopes. Scopes with a raised alarm come first, then the nearest to their quotas, then the largest.
    pub fn quota_usages(&self, now: Moment) -> Vec<QuotaUsage> {
        let quotas = self.quotas.by_scope();
        let usage = usage_by_scope(&self.placement, now);
        let mut usages: Vec<_> = self
            .quota_scope_names(&quotas, &usage)
            .into_iter()
            .map(|(scope, id)| {
                let stored_bytes = usage.get(&id).copied().unwrap_or(0);
                let quota_bytes = quotas.get(&id).copied();
                QuotaUsage::new(scope, stored_bytes, quota_bytes)
            })
            .collect();

        usages.extend(self.etcd_tenants.iter().map(|tenant| {
            let usage = self.etcd_tenants.usage(tenant).unwrap_or_default();
            QuotaUsage {
                scope: QuotaScope::Etcd(tenant.name.clone()),
                stored_bytes: usage.bytes,
                quota_bytes: Some(tenant.quota_bytes),
                has_alarm: usage.has_alarm,
                raised_alarm: (usage.raised_alarm != 0)
                    .then(|| usage.raised_alarm().as_str_name().into()),
            }
        }));

        usages.sort_by_key(|usage| {
            Reverse((usage.raised_alarm.is_some(), usage.percent(), usage.stored_bytes))
        });
        usages
    }

    /// Sets the quota of a scope that [`Cluster::quota_usages`] lists, or removes it if `bytes` is `None`.
    pub fn set_quota(&self, scope: &str, bytes: Option<u64>, now: Moment) -> Result<Decision<()>> {
        self.check_bootstrapped()?;
        let unknown_scope = || {
            invalid(format!(
                "there is no quota scope {scope:?}; `skerry ctl quota list` shows keyspaces and limited clients"
            ))
        };
        let name: NamedQuotaScope = scope.parse().map_err(|_| unknown_scope())?;

        // The quota of an etcd tenant is part of the tenant's own record.
        if let QuotaScope::Etcd(name) = &name {
            let settings =
                EtcdSettings { quota_bytes: bytes.or(Some(u64::MAX)), ..Default::default() };
            return Ok(Decision {
                response: (),
                changes: self.etcd_tenants.change(name, settings)?.changes,
            });
        }

        let mut quotas = self.quotas.by_scope();
        let mut ids = self.quota_scope_names(&quotas, &usage_by_scope(&self.placement, now));
        let id = ids.remove(&name).ok_or_else(unknown_scope)?;
        match bytes {
            Some(bytes) => quotas.insert(id, bytes),
            None => quotas.remove(&id),
        };
        Ok(Decision::from_record(self.quotas.record_for(quotas)?))
    }

    /// Returns which quotas are exceeded, for stores to enforce. Returns `None` while a newly started scheduler is
    /// still waiting for usage reports.
    pub fn quotas_for_stores(&self, now: Moment) -> Option<Quotas> {
        let quotas = self.quotas.by_scope();
        if quotas.is_empty() {
            return Some(Quotas::default());
        }

        // A sum without some stores would be too low, and would lift a quota that is exceeded.
        if now.since(self.placement.started_at()) < self.placement.store_timeouts().disconnected
            && self.placement.registered_stores().any(|record| record.usage.is_none())
        {
            return None;
        }

        let usage = usage_by_scope(&self.placement, now);
        let stored = |id| usage.get(id).copied().unwrap_or(0);
        // A standby applies the changes of all scopes in one order, so a refusal would stop them all.
        let is_enforced = self.backups.standby_writer() == 0;
        Some(Quotas {
            is_exceeded: quotas
                .iter()
                .map(|(id, quota)| (id.to_string(), is_enforced && stored(id) >= *quota))
                .collect(),
        })
    }

    /// Returns the quotas by the names that operators use. Unlike ids, these are also valid in another cluster.
    pub(super) fn quotas_by_name(&self) -> BTreeMap<String, u64> {
        let quotas = self.quotas.by_scope();
        let names = self.quota_scope_names(&quotas, &BytesByScope::new());
        names
            .into_iter()
            .filter_map(|(name, id)| Some((name.to_string(), *quotas.get(&id)?)))
            .collect()
    }

    /// Returns the quota record with the quotas of `by_name` added, except for scopes that already have one.
    pub(super) fn with_missing_quotas(&self, by_name: BTreeMap<String, u64>) -> Result<Record> {
        let mut ids = self.quota_scope_names(&BytesByScope::new(), &BytesByScope::new());
        let mut quotas = self.quotas.by_scope();
        for (name, bytes) in by_name {
            let id = match name.parse::<NamedQuotaScope>() {
                // A limited client need not be configured yet.
                Ok(QuotaScope::Client(client)) => Some(QuotaScope::Client(client)),
                Ok(named) => ids.remove(&named),
                Err(_) => None,
            };
            if let Some(id) = id {
                quotas.entry(id).or_insert(bytes);
            }
        }
        self.quotas.record_for(quotas)
    }

    /// Converts the name that a scope has in heartbeats to the one that operators use.
    pub(crate) fn quota_scope_name(&self, id: &str) -> String {
        let names = self.quota_scope_names(&BytesByScope::new(), &BytesByScope::new());
        let scope = id.parse::<QuotaScope>().ok();
        let entry = names.into_iter().find(|(_, candidate)| Some(candidate) == scope.as_ref());
        entry.map_or_else(|| id.to_string(), |(name, _)| name.to_string())
    }

    /// Maps the names that operators use to the names in heartbeats.
    fn quota_scope_names(
        &self,
        quotas: &BytesByScope,
        usage: &BytesByScope,
    ) -> BTreeMap<NamedQuotaScope, QuotaScope> {
        let mut names = BTreeMap::new();
        for scope in quotas.keys().chain(usage.keys()) {
            if let QuotaScope::Client(name) = scope {
                names.insert(QuotaScope::Client(name.clone()), scope.clone());
            }
        }

        if !self.placement.has_keyspaces() {
            return names;
        }

        for keyspace in self.keyspaces.iter() {
            let id = QuotaScope::Keyspace(keyspace.id.unwrap_or_default());
            if is_live(keyspace.state()) || quotas.contains_key(&id) || usage.get(&id) > Some(&0) {
                names.insert(QuotaScope::Keyspace(keyspace.name.clone()), id);
            }
        }
        names
    }
}

/// Sums the usage that live stores have reported for each scope.
fn usage_by_scope(placement: &Placement, now: Moment) -> BytesByScope {
    let timeout = placement.store_timeouts().disconnected;
    let live_stores =
        placement.store_records().iter().filter(|record| record.heartbeat_age(now) <= timeout);
    let reports: BTreeMap<_, _> =
        live_stores.filter_map(|record| Some((record.store.id, record.usage.as_ref()?))).collect();

    let mut sums = BytesByScope::new();
    for (id, share) in reports.values().flat_map(|report| &report.tenants) {
        let Ok(scope) = id.parse::<QuotaScope>() else { continue };
        let sum = sums.entry(scope).or_default();
        *sum = sum.saturating_add(share.bytes);

        // An estimate counts only for a store without a report, or that store's share would count twice.
        for (store, bytes) in &share.in_place_of {
            if !reports.contains_key(store) {
                *sum = sum.saturating_add(*bytes);
            }
        }
    }
    sums
}
