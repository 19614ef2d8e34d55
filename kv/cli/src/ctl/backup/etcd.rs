//! The part of `skerry ctl backup restore` for etcd's tenants. Each becomes a new tenant, and none is overwritten.

use std::collections::BTreeMap;

use clap::Args;
use skerry_backup::etcd::{parts_of, read_part};
use skerry_backup::log::{MEMORY_BYTES, Replay, TenantChange, TenantFilter, Write};
use skerry_backup::manifest::{EtcdPart, EtcdTenant};
use skerry_backup::{Meter, Moment, Repository};
use skerry_proto::etcdpb::Load;
use skerry_raftstore::engine::format;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;

use super::log::advised;
use crate::backup::Connected;
use crate::ctl::selection::Destination;
use crate::error::{Error, Result};
use crate::etcd::parse_name;
use crate::http::decoded;

#[derive(Debug, Args)]
pub(super) struct EtcdSelection {
    /// Only this tenant of etcd's API
    #[arg(long, value_name = "NAME", conflicts_with_all = ["keyspace", "prefix", "start", "end", "into_keyspace", "into_prefix", "overwrite", "resume", "skip_corrupted"])]
    pub(super) etcd_tenant: Option<String>,
    /// Give it this name
    #[arg(long, value_name = "NAME", requires = "etcd_tenant", value_parser = parse_name)]
    into_etcd_tenant: Option<String>,
    /// As of this revision; needs a continuous backup
    #[arg(long, requires = "etcd_tenant", conflicts_with_all = ["backup", "skip_log"])]
    pub(super) revision: Option<i64>,
}

/// The tenants to restore.
#[derive(Default)]
pub(super) struct EtcdRestore {
    backup: u64,
    /// With their new names, and with their revisions after the log.
    tenants: Vec<EtcdTenant>,
    is_renamed: bool,
    log: Option<(Replay, TenantFilter)>,
    /// Those that an interrupted restore has left.
    unfinished: Vec<String>,
}

impl EtcdRestore {
    pub(super) async fn select(
        moment: &Moment<'_>,
        replay: Option<Replay>,
        selection: &EtcdSelection,
    ) -> Result<EtcdRestore> {
        // Only the log has tenants between backups, and the later backup may have the mistake that is to be undone.
        let mut manifest = moment.manifest;
        let earlier = match moment.ts < manifest.ts {
            true => moment.repository.newest_whole(manifest.number - 1).await?,
            false => None,
        };
        manifest = earlier.as_ref().unwrap_or(manifest);
        let (backup, tenants) = (manifest.number, manifest.etcd_tenants.clone());
        let mut restore = EtcdRestore { backup, tenants, ..EtcdRestore::default() };
        if let Some(replay) = replay.filter(|it| it.etcd_last > it.from.last) {
            restore.add_log(moment.repository, replay, selection).await.map_err(advised)?;
        }
        if let Some(name) = &selection.etcd_tenant {
            restore.tenants.retain(|tenant| tenant.name == *name);
            let source = replay.map_or(format!("backup {backup}"), |_| "that moment".into());
            let missing = || Error(format!("{source} has no etcd tenant {name}"));
            let tenant = restore.tenants.first_mut().ok_or_else(missing)?;
            if let Some(wanted) = selection.revision.filter(|it| *it != tenant.revision) {
                return Err(Error(format!(
                    "the log lacks revision {wanted} of {name}; the nearest before it is {}",
                    tenant.revision
                )));
            }
            if let Some(name) = &selection.into_etcd_tenant {
                (restore.is_renamed, tenant.name) = (true, name.clone());
            }
        }
        Ok(restore)
    }

    /// Reads the log without writing, to learn which tenants exist at its end.
    async fn add_log(
        &mut self,
        repository: &Repository,
        replay: Replay,
        selection: &EtcdSelection,
    ) -> skerry_backup::Result<()> {
        let replay = Replay { ts: replay.from.ts, last: replay.etcd_last, raw_last: 0, ..replay };
        let listed = repository.log_head(replay.last).await?.tenants;
        if listed.is_empty() && self.tenants.is_empty() {
            return Ok(());
        }
        let mut filter = TenantFilter::new(&self.tenants, selection.revision);
        self.log = Some((replay, filter.clone()));
        let check = async |write| {
            if let Write::Tenant(entry) = write
                && selection.etcd_tenant.as_ref().is_none_or(|name| *name == entry.name)
                && let Some(TenantChange::Export(json)) =
                    filter.admit(entry).and_then(|it| it.change)
            {
                for part in parts_of(&json)? {
                    read_part(repository, &part).await?;
                }
            }
            Ok(())
        };
        replay.run(repository, MEMORY_BYTES, &Meter::silent(), check).await?;
        let mut old = BTreeMap::from_iter(self.tenants.drain(..).map(|it| (it.id, it)));
        for (name, (id, revision)) in filter.tenants {
            let old = old.remove(&id).unwrap_or_default();
            let settings = listed.get(&id).map_or(old.settings, |it| it.settings.clone());
            self.tenants.push(EtcdTenant { id, name, revision, settings, ..old });
        }
        self.tenants.sort_by_key(|tenant| tenant.id);
        Ok(())
    }

    /// Checks that the names are free. Returns what it has left out.
    pub(super) async fn check_names(
        &mut self,
        cluster: &Connected,
        destination: &Destination,
    ) -> Result<Vec<String>> {
        let mut left_out = Vec::new();
        if self.tenants.is_empty() {
            return Ok(left_out);
        }
        if cluster.format < self.log.as_ref().map_or(format::ETCD, |_| format::LOG) {
            return Err(Error(
                "etcd tenants can be restored after `skerry ctl upgrade finish`".into(),
            ));
        }
        for found in cluster.etcd.list().await? {
            let name = found.name;
            let Some(at) = self.tenants.iter().position(|it| it.name == name) else { continue };
            match cluster.etcd.is_loading(found.id).await? {
                true if destination.resume || destination.restart => self.unfinished.push(name),
                true => {
                    return Err(Error(format!(
                        "an earlier restore or import of the etcd tenant {name} has not ended; add --restart"
                    )));
                }
                false if destination.resume || destination.overwrite => {
                    self.tenants.remove(at);
                    left_out.push(format!("the etcd tenant {name}, which exists already"));
                }
                false => {
                    return Err(Error(format!(
                        "the etcd tenant {name} exists already; delete it, or restore it alone with --into-etcd-tenant"
                    )));
                }
            }
        }
        Ok(left_out)
    }

    /// Leaves out the tenants with a corrupted file, and returns the reasons.
    pub(super) async fn check_files(
        &mut self,
        repository: &Repository,
        meter: &Meter<'_>,
    ) -> Result<Vec<String>> {
        meter.begin("checking etcd tenants", self.parts());
        let mut corrupted = Vec::new();
        'tenants: for tenant in std::mem::take(&mut self.tenants) {
            for part in &tenant.parts {
                match read_part(repository, part).await {
                    Ok(_) => meter.count(part.file.bytes),
                    Err(error @ skerry_backup::Error::Corrupted { .. }) => {
                        corrupted.push(format!("the etcd tenant {}, because {error}", tenant.name));
                        continue 'tenants;
                    }
                    Err(error) => return Err(error.into()),
                }
                meter.step();
            }
            self.tenants.push(tenant);
        }
        Ok(corrupted)
    }

    /// Returns the number of keys, and adds a note on each tenant.
    pub(super) async fn run(
        &self,
        cluster: &Connected,
        repository: &Repository,
        notes: &mut Vec<String>,
        meter: &Meter<'_>,
    ) -> Result<u64> {
        // They may be of another backup, so they are not continued.
        for name in &self.unfinished {
            cluster.etcd.delete(name).await?;
        }
        meter.begin("writing etcd tenants", self.parts());
        let mut new_ids = BTreeMap::new();
        for EtcdTenant { id, name, settings, revision, parts, .. } in &self.tenants {
            let (name, settings) = (name.clone(), decoded(settings.clone())?);
            let and_log = if self.log.is_some() { " and the log" } else { "" };
            let mut note = format!(
                "The etcd tenant {name} is as of backup {}{and_log}, revision {revision}.",
                self.backup
            );
            let preferred_id = if self.is_renamed { 0 } else { *id };
            let new = NewEtcdTenant { name, preferred_id, settings, needs_load: true };
            let fill = async |id| load_parts(cluster, repository, id, parts, meter).await;
            let created = match self.log {
                None => cluster.etcd.create_filled(new, *revision, fill).await?,
                Some(_) => {
                    let created = cluster.etcd.create(new).await?;
                    fill(created.id).await.map(|()| created)?
                }
            };
            new_ids.insert(*id, created.id);
            if created.id != preferred_id && cluster.scheduler.dialer().is_tls() {
                note += " Its clients need a new certificate, from `ctl etcd cert`.";
            }
            notes.push(note);
        }
        if let Some((replay, mut filter)) = self.log.clone() {
            let write = async |write| {
                if let Write::Tenant(entry) = write
                    && let Some(entry) = filter.admit(entry)
                    && let Some((id, change)) = new_ids.get(&entry.id).zip(entry.change)
                {
                    load_change(cluster, repository, *id, change).await.map_err(unwritten)?;
                }
                Ok(())
            };
            meter.begin("replaying etcd tenants", replay.segments());
            replay.run(repository, MEMORY_BYTES, meter, write).await?;
            for tenant in &self.tenants {
                cluster.etcd.open(new_ids[&tenant.id], tenant.revision).await?;
            }
        }
        Ok(self.tenants.iter().map(|tenant| tenant.keys).sum())
    }

    fn parts(&self) -> usize {
        self.tenants.iter().map(|tenant| tenant.parts.len()).sum()
    }
}

pub(super) async fn load_parts(
    cluster: &Connected,
    repository: &Repository,
    tenant_id: u32,
    parts: &[EtcdPart],
    meter: &Meter<'_>,
) -> Result<()> {
    for part in parts {
        cluster.etcd.load(tenant_id, read_part(repository, part).await?).await?;
        meter.spend(part.file.bytes).await;
        meter.step();
    }
    Ok(())
}

/// Applies a change of the log to a tenant that is not yet open.
pub(super) async fn load_change(
    cluster: &Connected,
    repository: &Repository,
    tenant_id: u32,
    change: TenantChange,
) -> Result<()> {
    match change {
        TenantChange::Revisions(load) if !load.changes.is_empty() => {
            cluster.etcd.load(tenant_id, load).await
        }
        TenantChange::Export(json) => {
            cluster.etcd.load(tenant_id, Load { clear: true, ..Load::default() }).await?;
            load_parts(cluster, repository, tenant_id, &parts_of(&json)?, &Meter::silent()).await
        }
        TenantChange::Revisions(_) | TenantChange::Deleted(()) => Ok(()),
    }
}

/// Converts an error for a replay. A standby tries again after it.
pub(super) fn unwritten(Error(reason): Error) -> skerry_backup::Error {
    skerry_client::Error::Busy(reason).into()
}
