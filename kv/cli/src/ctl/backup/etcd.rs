//! The part of `skerry ctl backup restore` for etcd's tenants. Each becomes a new tenant, and none is overwritten.

use clap::Args;
use skerry_backup::etcd::read_part;
use skerry_backup::manifest::EtcdTenant;
use skerry_backup::{Meter, Moment, Repository};
use skerry_raftstore::engine::format;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;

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
}

/// The tenants to restore.
#[derive(Default)]
pub(super) struct EtcdRestore {
    backup: u64,
    /// With their new names. The id is 0 if the name has changed.
    tenants: Vec<EtcdTenant>,
    /// Those that an interrupted restore has left.
    unfinished: Vec<String>,
}

impl EtcdRestore {
    pub(super) async fn select(
        moment: &Moment<'_>,
        selection: &EtcdSelection,
    ) -> Result<EtcdRestore> {
        // Tenants have no moments between backups, and the later backup may have the mistake that is to be undone.
        let mut manifest = moment.manifest;
        let earlier = match moment.ts < manifest.ts {
            true => moment.repository.newest_whole(manifest.number - 1).await?,
            false => None,
        };
        manifest = earlier.as_ref().unwrap_or(manifest);
        let (backup, mut tenants) = (manifest.number, manifest.etcd_tenants.clone());
        if let Some(name) = &selection.etcd_tenant {
            tenants.retain(|tenant| tenant.name == *name);
            let missing = || Error(format!("backup {backup} has no etcd tenant {name}"));
            let tenant = tenants.first_mut().ok_or_else(missing)?;
            if let Some(name) = &selection.into_etcd_tenant {
                (tenant.id, tenant.name) = (0, name.clone());
            }
        }
        Ok(EtcdRestore { backup, tenants, unfinished: Vec::new() })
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
        if cluster.format < format::ETCD {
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
        for EtcdTenant { id, name, settings, revision, parts, .. } in &self.tenants {
            let settings = decoded(settings.clone())?;
            let new =
                NewEtcdTenant { name: name.clone(), preferred_id: *id, settings, needs_load: true };
            let fill = async |id| {
                for part in parts {
                    cluster.etcd.load(id, read_part(repository, part).await?).await?;
                    meter.spend(part.file.bytes).await;
                    meter.step();
                }
                Ok(())
            };
            let created = cluster.etcd.create_filled(new, *revision, fill).await?;
            let mut note = format!(
                "The etcd tenant {name} is as of backup {}, revision {revision}.",
                self.backup
            );
            if created.id != *id && cluster.scheduler.dialer().is_tls() {
                note += " Its clients need a new certificate, from `ctl etcd cert`.";
            }
            notes.push(note);
        }
        Ok(self.tenants.iter().map(|tenant| tenant.keys).sum())
    }

    fn parts(&self) -> usize {
        self.tenants.iter().map(|tenant| tenant.parts.len()).sum()
    }
}
