//! A model of etcd's tenants, as far as backups see them: revisions, compaction, exports and loads. It has no leases.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use skerry_backup::{Error, Result};
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportResponse, Load};
use skerry_proto::etcdserverpb::KeyValue;
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use super::history::escape_bytes;

/// The etcd tenants of one site.
#[derive(Clone, Default)]
pub(super) struct Tenants {
    pub(super) by_name: BTreeMap<String, Tenant>,
    last_id: u32,
}

#[derive(Clone, Default)]
pub(super) struct Tenant {
    id: u32,
    pub(super) settings: EtcdSettings,
    /// Whether a restore is still loading the tenant. Clients cannot read it until the load ends.
    pub(super) is_loading: bool,
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    revision: i64,
    /// One change for each revision since the last compaction.
    log: Vec<KeyValue>,
}

impl Tenants {
    pub(super) fn list(&self) -> Vec<EtcdTenantInfo> {
        let mut infos: Vec<_> =
            self.by_name.iter().map(|(name, tenant)| tenant.info(name)).collect();
        infos.sort_by_key(|info| info.id);
        infos
    }

    /// Creates a tenant, or returns the existing one with the same name.
    pub(super) fn create(&mut self, request: &NewEtcdTenant) -> &mut Tenant {
        self.by_name.entry(request.name.clone()).or_insert_with(|| {
            self.last_id = request.preferred_id.max(self.last_id + 1);
            Tenant {
                id: self.last_id,
                settings: request.settings.clone(),
                is_loading: request.needs_load,
                revision: 1,
                ..Tenant::default()
            }
        })
    }

    /// Gives the name and the settings of the tenant `name` to the tenant `id`.
    pub(super) fn replace(&mut self, name: &str, id: u32) -> Result<()> {
        let mut replacement = self.by_id(id)?.clone();
        if let Some(old) = self.by_name.get(name) {
            replacement.settings = old.settings.clone();
        }
        self.by_name.retain(|_, tenant| tenant.id != id);
        self.by_name.insert(name.to_string(), replacement);
        Ok(())
    }

    pub(super) fn by_id(&mut self, id: u32) -> Result<&mut Tenant> {
        let tenant = self.by_name.values_mut().find(|tenant| tenant.id == id);
        tenant.ok_or_else(|| Error::Refused(format!("there is no etcd tenant {id}")))
    }
}

impl Tenant {
    pub(super) fn info(&self, name: &str) -> EtcdTenantInfo {
        EtcdTenantInfo {
            name: name.to_string(),
            id: self.id,
            state: if self.is_loading {
                EtcdTenantState::Loading
            } else {
                EtcdTenantState::Serving
            },
            revision: Some(self.revision),
            settings: self.settings.clone(),
            ..EtcdTenantInfo::default()
        }
    }

    /// Returns all keys and values as one string, or `None` while the tenant is loading.
    pub(super) fn contents(&self) -> Option<String> {
        if self.is_loading {
            return None;
        }

        let pairs = self
            .keys
            .values()
            .map(|pair| format!("{}={} ", escape_bytes(&pair.key), escape_bytes(&pair.value)));
        Some(pairs.collect())
    }

    /// Puts a key in a new revision, or deletes it if `value` is `None`.
    pub(super) fn write(&mut self, key: &'static str, value: Option<String>) {
        self.revision += 1;
        let change = KeyValue {
            key: key.into(),
            create_revision: self.revision,
            mod_revision: self.revision,
            version: value.is_some().into(),
            value: value.unwrap_or_default().into(),
            ..KeyValue::default()
        };
        self.apply(&change);
        self.log.push(change);
    }

    pub(super) fn compact(&mut self) {
        self.log.clear();
    }

    /// Returns the changes after the requested revision. If that revision is compacted or in the future, the response
    /// demands a full export instead.
    pub(super) fn changes(&self, request: ChangesRequest) -> ChangesResponse {
        let compacted = self.revision - self.log.len() as i64;
        if !(compacted..=self.revision).contains(&request.revision) {
            return ChangesResponse { needs_export: true, ..ChangesResponse::default() };
        }

        let changes = self.log[(request.revision - compacted) as usize..].to_vec();
        let load = Some(Load { changes, ..Load::default() });
        ChangesResponse { load, revision: self.revision, ..ChangesResponse::default() }
    }

    /// Exports each key as a separate part, followed by a trailer with the revision. Values are unique, and so serve
    /// as digests.
    pub(super) fn export(&self) -> Vec<ExportResponse> {
        let parts = self.keys.values().map(|pair| ExportResponse {
            part: Load { kvs: vec![pair.clone()], ..Load::default() }.encode_to_vec().into(),
            digest: pair.value.clone(),
            keys: 1,
            ..ExportResponse::default()
        });
        let trailer = ExportResponse {
            digest: format!("{} {:?}", self.revision, self.contents()).into(),
            revision: self.revision,
            ..ExportResponse::default()
        };
        parts.chain([trailer]).collect()
    }

    /// Applies one request of a load. The last request has a revision, and opens the tenant. An open tenant refuses
    /// all others.
    pub(super) fn load(&mut self, load: &Load) -> Result<()> {
        if !self.is_loading && load.revision == 0 {
            return Err(Error::Refused(format!("etcd tenant {} is not loading", self.id)));
        }

        if load.clear {
            self.keys.clear();
        }
        for change in load.kvs.iter().chain(&load.changes) {
            self.apply(change);
        }

        if self.is_loading && load.revision > 0 {
            self.revision = load.revision;
            self.is_loading = false;
        }
        Ok(())
    }

    /// Applies a put, or a delete if the version is 0.
    fn apply(&mut self, change: &KeyValue) {
        if change.version == 0 {
            self.keys.remove(&change.key);
        } else {
            self.keys.insert(change.key.clone(), change.clone());
        }
    }
}
