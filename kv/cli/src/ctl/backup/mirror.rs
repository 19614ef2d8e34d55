//! Writes the data of a standby: its keyspaces, keys and tenants. Every method may be interrupted and repeated.

use std::collections::BTreeMap;

use skerry_backup::create::Cluster as _;
use skerry_backup::log::{Head, MEMORY_BYTES, Position, Replay, TenantChange, TenantEntry, Write};
use skerry_backup::manifest::{About, spaces};
use skerry_backup::range::Keys;
use skerry_backup::restore::{Restore, Targets, apply};
use skerry_backup::target::Target;
use skerry_backup::{Manifest, Meter, Moment, Repository};
use skerry_proto::etcdpb::Load;
use skerry_scheduler::api::etcd::EtcdTenantShape;
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::etcd_tenants::{EtcdSettings, NewEtcdTenant};

use super::etcd::{load_change, load_parts, unwritten};
use super::prepare::{check_fit, mirror_keyspace};
use crate::backup::Connected;
use crate::ctl::checkpoint::Run;
use crate::error::Result;
use crate::http::decoded;

static ALL: Keys =
    Keys { start: Vec::new(), end: Vec::new(), old_prefix: Vec::new(), new_prefix: Vec::new() };

pub(super) struct Mirror<'a> {
    cluster: &'a Connected,
    repository: &'a Repository,
    /// The standby's keyspaces, and its tenants by name. Their ids may differ from those of the originals.
    own: About,
    tenants: BTreeMap<String, EtcdTenantShape>,
}

impl<'a> Mirror<'a> {
    pub(super) async fn open(cluster: &'a Connected, repository: &'a Repository) -> Result<Self> {
        let listed = cluster.etcd.list().await?.into_iter().filter(|it| it.state != "deleting");
        let tenants = listed.map(|tenant| (tenant.name.clone(), tenant)).collect();
        Ok(Mirror { cluster, repository, own: cluster.about().await?, tenants })
    }

    pub(super) async fn is_empty(&self) -> Result<bool> {
        for target in self.targets(&self.own).values() {
            for are_raw in [false, true] {
                match target.check_empty(are_raw).await {
                    Err(skerry_backup::Error::Refused(_)) => return Ok(false),
                    checked => checked?,
                }
            }
        }
        Ok(self.tenants.is_empty())
    }

    /// Deletes all keys. The tenants that `manifest` has keep their ids, and so their certificates.
    pub(super) async fn erase(&self, manifest: &Manifest) -> Result<()> {
        let etcd = &self.cluster.etcd;
        for (name, tenant) in &self.tenants {
            match manifest.etcd_tenants.iter().any(|it| it.name == *name) {
                true => etcd.load(tenant.id, Load { clear: true, ..Load::default() }).await?,
                false => drop(etcd.delete(name).await?),
            }
        }
        for target in self.targets(&self.own).values() {
            for space in spaces(manifest.has_keyspaces()) {
                target.erase(*space, &ALL).await?;
            }
        }
        Run::of_standby(self.cluster).await?.end().await
    }

    pub(super) async fn restore(
        &mut self,
        manifest: &Manifest,
        meter: &Meter<'_>,
    ) -> skerry_backup::Result<()> {
        let Mirror { cluster, repository, .. } = *self;
        let run = Run::of_standby(cluster).await.map_err(unwritten)?;
        let workers = cluster.workers(repository).await.map_err(unwritten)?;
        let moment = Moment::new(repository, manifest, manifest.ts)?;
        let mut restore = Restore::new(&moment, None, &ALL);
        let mut checked = restore.check(run.checkpoint(), &workers, meter).await?;
        if let Some((_, error)) = checked.corrupted.pop() {
            return Err(error);
        }
        let write = async {
            for contents in checked.contents.values() {
                check_fit(cluster, contents).await?;
            }
            let targets = self.keyspaces(&manifest.cluster).await?;
            restore.run(&targets, &run, run.checkpoint(), &workers, meter).await?;
            meter.begin("writing etcd tenants", 0);
            for tenant in &manifest.etcd_tenants {
                let id = self.tenant(&tenant.name, tenant.id).await?;
                load_parts(cluster, repository, id, &tenant.parts, meter).await?;
            }
            run.end().await
        };
        write.await.map_err(unwritten)
    }

    /// `head` is that of the replay's last segment.
    pub(super) async fn replay(
        &mut self,
        replay: Replay,
        head: &Head,
        meter: &Meter<'_>,
    ) -> skerry_backup::Result<Position> {
        let (repository, targets) = (self.repository, self.keyspaces(&head.cluster).await);
        let targets = targets.map_err(unwritten)?;
        let write = async |write| match write {
            Write::Tenant(entry) => self.change_tenant(entry).await.map_err(unwritten),
            write => apply(write, &targets, meter).await.map(drop),
        };
        let position = replay.run(repository, MEMORY_BYTES, meter, write).await?.position;
        self.tenant_settings(head).await.map(|()| position).map_err(unwritten)
    }

    /// Makes the keyspaces equal to those of `original`, and returns their targets.
    async fn keyspaces(&mut self, original: &About) -> Result<Targets<'static>> {
        let mut changed = Vec::from_iter(&original.keyspace_settings);
        changed.retain(|(name, wanted)| self.own.keyspace_settings.get(*name) != Some(wanted));
        changed.sort_by_key(|(name, _)| original.keyspaces.get(*name));
        for (name, wanted) in &changed {
            mirror_keyspace(self.cluster, name, wanted, self.own.keyspace_settings.get(*name))
                .await?;
        }
        if !changed.is_empty() {
            self.own = self.cluster.keyspaces().await?;
        }
        Ok(self.targets(original))
    }

    fn targets(&self, original: &About) -> Targets<'static> {
        let own = BTreeMap::from_iter(self.own.all_keyspaces().into_iter().map(|it| (it.1, it.0)));
        let targets = original.all_keyspaces().into_iter().filter_map(|(keyspace, name)| {
            let client = self.cluster.client.in_keyspace(*own.get(&name)?);
            Some((keyspace, Target::new(&client, &ALL, self.cluster.wall_clock())))
        });
        targets.collect()
    }

    /// Returns the id of a tenant, which is created if need be.
    async fn tenant(&mut self, name: &str, preferred_id: u32) -> Result<u32> {
        if !self.tenants.contains_key(name) {
            let (name, settings) = (name.to_string(), EtcdSettings::default());
            let new =
                NewEtcdTenant { name: name.clone(), preferred_id, needs_load: true, settings };
            self.tenants.insert(name, self.cluster.etcd.create(new).await?);
        }
        Ok(self.tenants[name].id)
    }

    /// A change may be older than the backup. The later ones then make up for it.
    async fn change_tenant(
        &mut self,
        TenantEntry { id, name, change, .. }: TenantEntry,
    ) -> Result<()> {
        if let Some(TenantChange::Deleted(())) = change {
            if self.tenants.remove(&name).is_some() {
                self.cluster.etcd.delete(&name).await?;
            }
            return Ok(());
        }
        let id = self.tenant(&name, id).await?;
        let Some(change) = change else { return Ok(()) };
        load_change(self.cluster, self.repository, id, change).await
    }

    async fn tenant_settings(&self, head: &Head) -> Result<()> {
        for tenant in head.tenants.values() {
            let wanted: EtcdSettings = decoded(tenant.settings.clone())?;
            if self.tenants.get(&tenant.name).is_some_and(|own| own.settings != wanted) {
                self.cluster
                    .http
                    .post(&paths::with(paths::ETCD_TENANT, &tenant.name), &wanted)
                    .await?;
            }
        }
        Ok(())
    }
}
