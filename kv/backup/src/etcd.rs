//! Backs up and loads etcd tenants. Each tenant is saved at a single revision of its own, without its history.
//!
//! A *tenant* is one virtual etcd cluster. *Loading* a tenant means filling it in bulk before it is opened to clients.
//!
//! A store sends a tenant in *parts*, and leaves out those whose digests the previous backup has. Each part is a data
//! file with one record, whose value is a [`Load`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use skerry_base::backoff::Backoff;
use skerry_client::Error::Busy;
use skerry_client::ErrorKind;
use skerry_proto::backuppb::Record;
use skerry_proto::etcd::{ALLOWED_NAMES_OF_0_2, DEFAULT_NAME};
use skerry_proto::etcdpb::{ChangesRequest, ExportRequest, ExportResponse, Load};
use skerry_scheduler::api::etcd::{EtcdTenantInfo, EtcdTenantState};
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use crate::cluster::{Admin, Cluster, sleep};
use crate::error::{Error, Result};
use crate::isolation::{TenantFailures, attribute_refusal};
use crate::manifest::{DataFile, EtcdPart, EtcdTenant};
use crate::meter::ProgressMeter;
use crate::repository::Repository;

/// How many times the export of a tenant is attempted. The retries outlast an election and its report to the scheduler.
const EXPORT_ATTEMPTS_MAX: u32 = 10;
/// How many times a load, or the read of a file, is attempted. Each attempt has retries of its own.
pub(crate) const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a new tenant waits for a deleted one to release its name.
const NAME_WAIT_SECONDS: u32 = 30;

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
        let attempt = async || self.try_export(tenant, &mut files).await;
        attribute(self.cluster, EXPORT_ATTEMPTS_MAX, attempt).await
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
                files.insert(digest.clone(), write_part(self.repository, self.ts, part).await?);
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

/// Runs a repeatable operation on one tenant, up to `attempts_max` times. Fails with [`Error::Tenant`] if the operation
/// is refused, or if the tenant or its file stays unavailable although the cluster responds after each attempt.
pub(crate) async fn attribute<T>(
    cluster: &dyn Cluster,
    attempts_max: u32,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let mut backoff = Backoff::linear(RETRY_DELAY, RETRY_DELAY);
    let mut attempts = 0;
    loop {
        let error = match attempt().await {
            Err(error) if error.is_temporary() || error.is_damage() => error,
            result => return result.map_err(attribute_refusal),
        };

        // This read waits out a short outage of the cluster, and fails in a long one.
        cluster.client().raw().get("probe").await?;

        attempts += 1;
        if attempts == attempts_max {
            let is_of_tenant = match &error {
                Error::Cluster(cause @ Busy(_)) => cause.kind() != ErrorKind::DiskFull,
                other => other.is_damage(),
            };
            return Err(if is_of_tenant { Error::Tenant(error.into()) } else { error });
        }
        sleep(cluster, backoff.next_delay()).await;
    }
}

/// Stores an encoded [`Load`] as a data file with the timestamp `ts`.
pub(crate) async fn write_part(repository: &Repository, ts: u64, load: Bytes) -> Result<DataFile> {
    repository.write_records(ts, vec![Record { value: load, ..Record::default() }]).await
}

/// Reads the leases and keys of one part from its data file.
pub async fn read_part(repository: &Repository, part: &EtcdPart) -> Result<Load> {
    let record = repository.read_records(&part.file).await?.pop();
    let load = record.and_then(|record| Load::decode(record.value).ok());
    load.ok_or_else(|| Error::corrupted(&part.file.name, "it does not contain etcd tenant data"))
}

/// Like [`read_part`], but attributes lasting damage to the tenant.
pub(crate) async fn read_tenant_part(
    cluster: &dyn Cluster,
    repository: &Repository,
    part: &EtcdPart,
) -> Result<Load> {
    let attempt = async || {
        let result = read_part(repository, part).await;
        // A gateway that fails reports every file as missing.
        if result.is_err() && repository.newest_intact_manifest(u64::MAX).await?.is_none() {
            return Err(Error::Storage(format!("no backup is found in {}", repository.location())));
        }
        result
    };
    attribute(cluster, ATTEMPTS_MAX, attempt).await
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
        .map_err(|error| unacceptable(format!("its settings are unreadable: {error}")))?;
    let mut settings = settings.unwrap_or_default();
    settings.allowed_names.get_or_insert_with(|| ALLOWED_NAMES_OF_0_2.map(String::from).into());
    Ok(settings)
}

fn unacceptable(reason: impl ToString) -> Error {
    Error::Tenant(Error::Refused(reason.to_string()).into())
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

/// Creates a tenant. If that is refused while an earlier tenant of its name is being deleted, waits and tries again.
pub(crate) async fn create_tenant(
    cluster: &dyn Admin,
    new: NewEtcdTenant,
) -> Result<EtcdTenantInfo> {
    match cluster.create_tenant(new.clone()).await.map_err(attribute_refusal) {
        Err(Error::Tenant(_)) => {
            wait_for_deletions(cluster, NAME_WAIT_SECONDS, |name| name == new.name).await?;
            cluster.create_tenant(new).await.map_err(attribute_refusal)
        }
        result => result,
    }
}

/// Waits until deleted tenants have released the needed names. After a timeout, the scheduler refuses to reuse them.
pub(crate) async fn wait_for_deletions(
    cluster: &dyn Admin,
    seconds_max: u32,
    is_needed: impl Fn(&str) -> bool,
) -> Result<()> {
    for _ in 0..seconds_max {
        let tenants = cluster.etcd_tenants().await?;
        if !tenants
            .iter()
            .any(|tenant| tenant.state == EtcdTenantState::Deleting && is_needed(&tenant.name))
        {
            break;
        }
        sleep(cluster, Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Writes to a tenant that does not serve clients yet.
pub(crate) async fn load_tenant(cluster: &dyn Admin, tenant_id: u32, load: Load) -> Result<()> {
    attribute(cluster, ATTEMPTS_MAX, async || cluster.load_tenant(tenant_id, load.clone()).await)
        .await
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
        load_tenant(cluster, tenant_id, read_tenant_part(cluster, repository, part).await?).await?;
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
    load_tenant(cluster, tenant_id, Load { revision, ..Load::default() }).await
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

/// Runs the checks of a load without a cluster, except for its size limits.
#[derive(Default)]
pub(crate) struct LoadChecker {
    pub(crate) failures: TenantFailures,
    /// The leases in each file that has passed. Backups share most of their files, which are read only once.
    leases_by_file: BTreeMap<String, Vec<i64>>,
}

impl LoadChecker {
    /// Checks that a tenant can be created with `settings`, and opened after `revision`.
    pub(crate) fn check_record(
        &mut self,
        name: &str,
        settings: &serde_json::Value,
        revision: i64,
    ) -> Result<()> {
        let result = parse_settings(settings).and_then(|settings| {
            settings.check().map_err(unacceptable)?;
            check_load(
                Load { revision: first_revision(revision, 0), ..Load::default() },
                &mut BTreeSet::new(),
            )
        });
        self.failures.isolate(name, result).map(drop)
    }

    pub(crate) fn check_changes(&mut self, name: &str, load: Load) -> Result<()> {
        self.failures.isolate(name, check_load(load, &mut BTreeSet::new())).map(drop)
    }

    /// Checks the parts of one copy of a tenant, or the pages of one revision.
    pub(crate) async fn check_parts(
        &mut self,
        repository: &Repository,
        name: &str,
        parts: &[EtcdPart],
    ) -> Result<()> {
        let mut leases = BTreeSet::new();
        for part in parts {
            if let Some(known) = self.leases_by_file.get(&part.file.name) {
                leases.extend(known);
                continue;
            }

            let result = match read_part(repository, part).await {
                Ok(load) => {
                    let granted = load.leases.iter().map(|lease| lease.id).collect();
                    check_load(load, &mut leases).map(|()| granted)
                }
                Err(error) if error.is_damage() => Err(Error::Tenant(error.into())),
                Err(error) => Err(error),
            };
            let Some(granted) = self.failures.isolate(name, result)? else { break };
            self.leases_by_file.insert(part.file.name.clone(), granted);
        }
        Ok(())
    }
}

/// Checks one request of a load. `leases` has those of the earlier requests, and receives those of this one.
fn check_load(mut load: Load, leases: &mut BTreeSet<i64>) -> Result<()> {
    // Users and roles are sent on their own.
    load.auth = None;
    skerry_etcd::check_load(&load).map_err(unacceptable)?;

    leases.extend(load.leases.iter().map(|lease| lease.id));
    match load
        .kvs
        .iter()
        .chain(&load.changes)
        .find(|kv| kv.lease != 0 && !leases.contains(&kv.lease))
    {
        Some(kv) => Err(unacceptable(format!("the lease {:x} of a key is missing", kv.lease))),
        None => Ok(()),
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
