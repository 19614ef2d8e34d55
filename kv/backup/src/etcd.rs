//! Backs up and loads etcd tenants. Each tenant is saved at a single revision of its own, without its history.
//!
//! A *tenant* is one virtual etcd cluster. *Loading* a tenant means filling it in bulk before it is opened to clients.
//!
//! A store sends a tenant in *parts*, and leaves out those whose digests the previous backup has. Each part is a data
//! file with one record, whose value is a [`Load`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use skerry_base::backoff::Backoff;
use skerry_client_core::ClientExt as _;
use skerry_proto::backuppb::Record;
use skerry_proto::etcd::{ALLOWED_NAMES_OF_0_2, DEFAULT_NAME};
use skerry_proto::etcdpb::{ChangesRequest, ExportRequest, ExportResponse, Load};
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::cluster::etcd_tenants::EtcdSettings;

use crate::cluster::{Admin, Cluster};
use crate::error::{Error, Result};
use crate::manifest::{DataFile, EtcdPart, EtcdTenant};
use crate::meter::ProgressMeter;
use crate::repository::Repository;

/// How many times the export of a tenant is attempted. The retries outlast an election and its report to the scheduler.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The revision of a restored or imported tenant follows the cluster's clock, faster than a tenant can be written. It
/// counts from 2026, and so for 30 years stays within the 14 digits that Lua prints.
const REVISIONS_PER_MS: i64 = 100;
const REVISION_EPOCH_MS: u64 = 1_767_225_600_000;
/// The lowest first revision. It applies if the clock is far behind.
const REVISION_MIN: i64 = 1_000_000_000;

/// A tenant as the scheduler lists it.
pub(crate) struct ReportedTenant {
    pub(crate) tenant: EtcdTenant,
    /// `None` unless its leader has reported a revision, and 0 while the tenant is being loaded.
    pub(crate) revision: Option<i64>,
}

/// Writes the data files of etcd tenants. `ts` is the timestamp in the names of the new files.
pub(crate) struct EtcdExporter<'a> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) repository: &'a Repository,
    pub(crate) meter: &'a ProgressMeter<'a>,
    pub(crate) ts: u64,
}

impl EtcdExporter<'_> {
    /// Brings a tenant up to date. Returns `None` if it is deleted, or not yet loaded.
    pub(crate) async fn run(&self, tenant: &EtcdTenant) -> Result<Option<EtcdTenant>> {
        let mut files =
            tenant.parts.iter().map(|part| (part.digest.clone(), part.file.clone())).collect();

        let mut backoff = Backoff::linear(RETRY_DELAY, RETRY_DELAY);
        for _ in 1..ATTEMPTS_MAX {
            match self.try_export(tenant, &mut files).await {
                Err(error) if error.is_temporary() => {}
                result => return result,
            }
            self.cluster.client().runtime().sleep(backoff.next_delay()).await;
        }
        self.try_export(tenant, &mut files).await
    }

    /// Makes one attempt at an export. `files` maps the digests of stored parts to their files. New files are added to
    /// it, so that a retry does not transfer them again.
    async fn try_export(
        &self,
        old: &EtcdTenant,
        files: &mut BTreeMap<Bytes, DataFile>,
    ) -> Result<Option<EtcdTenant>> {
        let known = files.keys().chain([&old.digest]).cloned().collect();
        let mut responses = self.cluster.export_etcd(ExportRequest { tenant_id: old.id, known });

        let mut new = EtcdTenant { keys: 0, parts: Vec::new(), ..old.clone() };
        while let Some(ExportResponse { part, digest, keys, revision, auth_stamp }) =
            responses.try_next().await?
        {
            // The tenant has not changed.
            if digest == old.digest {
                return Ok(Some(old.clone()));
            }
            // Only the last response has a revision. Its digest is that of the whole tenant.
            if revision > 0 {
                return Ok(Some(EtcdTenant { revision, auth_stamp, digest, ..new }));
            }

            if !files.contains_key(&digest) {
                let record = Record { value: part, ..Record::default() };
                let file = self.repository.write_records(self.ts, vec![record]).await?;
                files.insert(digest.clone(), file);
            }
            let file = files[&digest].clone();

            // A known part counts towards the rate limit too, because the store has read it.
            self.meter.consume(file.bytes).await;
            new.keys += keys;
            new.parts.push(EtcdPart { digest, file });
        }
        Ok(None)
    }
}

/// Reads the leases and keys of one part from its data file.
pub async fn read_part(repository: &Repository, part: &EtcdPart) -> Result<Load> {
    let record = repository.read_records(&part.file).await?.pop();
    let load = record.and_then(|record| Load::decode(record.value).ok());
    load.ok_or_else(|| Error::corrupted(&part.file.name, "it does not contain etcd tenant data"))
}

/// Parses the list of parts in a segment of the log.
pub fn parse_parts(json: &[u8]) -> Result<Vec<EtcdPart>> {
    serde_json::from_slice(json).map_err(|error| Error::corrupted("a segment", error))
}

/// Converts the scheduler's record of a tenant to a manifest entry that has no data yet.
pub(crate) fn to_manifest_tenant(
    EtcdTenantInfo { id, name, settings, .. }: EtcdTenantInfo,
) -> EtcdTenant {
    EtcdTenant { id, name, settings: serde_json::json!(settings), ..EtcdTenant::default() }
}

/// Parses the settings of a tenant in a backup. JSON `null` stands for the defaults.
pub(crate) fn parse_settings(json: &serde_json::Value) -> Result<EtcdSettings> {
    let settings: Option<EtcdSettings> = serde_json::from_value(json.clone())
        .map_err(|error| Error::corrupted("the record of an etcd tenant", error))?;
    let mut settings = settings.unwrap_or_default();
    settings.allowed_names.get_or_insert_with(|| ALLOWED_NAMES_OF_0_2.map(String::from).into());
    Ok(settings)
}

/// Returns the tenants that are not being deleted. A replacement is left out until it has its final name, because
/// backups rely on a tenant's name never changing.
pub(crate) async fn live_tenants(cluster: &dyn Cluster) -> Result<Vec<EtcdTenantInfo>> {
    let mut tenants = cluster.etcd_tenants().await?;
    tenants.retain(|tenant| tenant.state != EtcdTenantState::Deleting && tenant.replaces.is_none());
    Ok(tenants)
}

/// Returns the tenants that are not being deleted, with the revisions last reported to the scheduler.
pub(crate) async fn reported_revisions(cluster: &dyn Cluster) -> Result<Vec<ReportedTenant>> {
    let mut tenants = Vec::new();
    for tenant in live_tenants(cluster).await? {
        let is_loading = tenant.state == EtcdTenantState::Loading;
        let revision = tenant.revision.map(|revision| if is_loading { 0 } else { revision });
        let auth_stamp = tenant.auth_stamp.filter(|_| !is_loading).unwrap_or(0);
        let tenant = EtcdTenant { auth_stamp, ..to_manifest_tenant(tenant) };
        tenants.push(ReportedTenant { tenant, revision });
    }
    Ok(tenants)
}

/// Whether `tenant` is the default tenant and was never written. Any request to the etcd port creates that tenant, even
/// a health probe.
pub(crate) async fn is_unused_default(
    cluster: &dyn Admin,
    tenant: &EtcdTenantInfo,
) -> Result<bool> {
    if tenant.name != DEFAULT_NAME || cluster.is_tenant_loading(tenant.id).await? {
        return Ok(false);
    }

    // Query the tenant itself, because the revision that the scheduler knows may be a second old.
    let request = ChangesRequest { tenant_id: tenant.id, revision: 1, ..Default::default() };
    let changes = cluster.etcd_changes(request).await?;
    Ok(!changes.needs_export && changes.revision <= 1 && changes.auth_stamp == 0)
}

/// Loads `parts` into a tenant that does not serve clients yet.
pub(crate) async fn load_parts(
    cluster: &dyn Admin,
    repository: &Repository,
    tenant_id: u32,
    parts: &[EtcdPart],
    meter: &ProgressMeter<'_>,
) -> Result<()> {
    for part in parts {
        cluster.load_tenant(tenant_id, read_part(repository, part).await?).await?;
        meter.consume(part.file.bytes).await;
        meter.step();
    }
    Ok(())
}

/// Ends the load of a tenant, which opens it to clients. `revision` is the revision of the loaded data.
pub(crate) async fn finish_tenant_load(
    cluster: &dyn Admin,
    tenant_id: u32,
    revision: i64,
) -> Result<()> {
    let revision = first_revision(revision, cluster.client().timestamp().await?.physical_ms());
    cluster.load_tenant(tenant_id, Load { revision, ..Load::default() }).await
}

/// Returns the first revision of a restored or imported tenant. Neither the source nor an earlier copy has reached it,
/// so no client can mistake its cached data for current.
pub fn first_revision(source_revision: i64, now_ms: u64) -> i64 {
    let clock_revision =
        REVISION_MIN + now_ms.saturating_sub(REVISION_EPOCH_MS) as i64 * REVISIONS_PER_MS;
    if source_revision < clock_revision {
        clock_revision
    } else {
        source_revision.saturating_add(clock_revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_that_is_ahead_of_the_clock_is_overtaken_too() {
        let [early, late] =
            [0, REVISION_EPOCH_MS + 1].map(|now_ms| first_revision(1 << 50, now_ms));
        assert_eq!([early - (1 << 50), late - early], [REVISION_MIN, REVISIONS_PER_MS]);
    }
}
