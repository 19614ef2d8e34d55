//! Ensures that each location has one owner and one history. `scheduler/src/state/history.rs` explains the stamps.
//!
//! A *location* is the directory or bucket that holds the backups. A *stamp* identifies a point in a cluster's history,
//! so that diverged copies of the cluster can be told apart.
//!
//! 1. Before a cluster writes anything else, it *claims* the location: it creates the file `owner`, and tests that a
//!    second conditional write of that file fails.
//! 2. When the data of a manifest or a segment has been read, the writer shows the scheduler the stamps of the newest
//!    manifest and segment. If the cluster's history contains them, it gets a new stamp for its object.
//! 3. The object takes the next number by a conditional write. If two copies of a cluster have both passed step 2,
//!    only one succeeds, and the other never passes step 2 again.
//!
//! One copy may add a manifest in the very moment in which the other adds a segment. Then both are refused from there
//! on, and readers see by the two stamps that they must not be combined.
//!
//! **Invariant.** A cluster adds an object only if its history contains the newest ones. Checked by
//! `disaster_seeds_hold`.

use std::time::Duration;

use futures_util::future::try_join4;
use skerry_scheduler::cluster::ownership::{OwnerCheck, OwnerGrant, OwnerVerdict, StampedObject};
use skerry_scheduler::state::history::HistoryStamp;

use crate::cluster::{Cluster, sleep};
use crate::error::{Error, OwnershipError, Result};
use crate::history::{OWNER_FILE, Origin};
use crate::planted::planted_bug;
use crate::repository::Repository;

/// How many times to poll a new scheduler that is waiting for the stores. The polls outlast their first heartbeats.
const REPORT_POLLS_MAX: usize = 60;
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Why the scheduler is asked to confirm the ownership.
#[derive(Clone, Copy)]
enum Purpose {
    CheckOnly,
    /// The caller is about to write an object, and needs a stamp for it.
    NewStamp,
}

/// A cluster's right to write to a location.
pub(crate) struct Ownership<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    /// The content of the file `owner` at the last check.
    claim: Option<Origin>,
    /// The number of the newest backup at the last check, or 0 if there was none.
    last_backup: u64,
    /// The stores may lack a few seconds of the data in objects that were written up to this Unix millisecond.
    pub(crate) uncertain_until_ms: u64,
}

impl<'a> Ownership<'a> {
    /// Fails unless the cluster owns the location, or could claim it. Writes nothing.
    pub(crate) async fn check(
        cluster: &'a dyn Cluster,
        repository: &'a Repository,
    ) -> Result<Ownership<'a>> {
        let mut owner =
            Ownership { cluster, repository, claim: None, last_backup: 0, uncertain_until_ms: 0 };
        let origins = owner.read_newest().await?;
        owner.uncertain_until_ms =
            owner.request_grant(&origins, Purpose::CheckOnly).await?.uncertain_until_ms;
        Ok(owner)
    }

    /// Claims the location unless the cluster owns it already, and tests that conditional writes work there.
    pub(crate) async fn claim(
        cluster: &'a dyn Cluster,
        repository: &'a Repository,
    ) -> Result<Ownership<'a>> {
        let mut owner = Ownership::check(cluster, repository).await?;
        if owner.claim.is_none() {
            owner.create_claim().await?;
            // Check again, because another writer, of this or another cluster, may have created its claim first.
            owner = Ownership::check(cluster, repository).await?;
        }

        // A conditional write of the existing file must fail. It has the same content, so an object store that ignores
        // the condition does no harm. It is tried twice, because the file may have been lost a moment ago.
        let claim = owner.claim.as_ref().ok_or_else(|| owner.claim_lost_error())?;
        let content = repository.encode_marker(claim)?;
        for _ in 0..2 {
            if !repository.put_if_absent(&OWNER_FILE.into(), content.clone()).await? {
                return Ok(owner);
            }
        }
        Err(owner.refusal(OwnershipError::NoConditionalWrites))
    }

    /// Checks that the cluster still owns the location, and returns the stamp for a new manifest.
    pub(crate) async fn stamp_manifest(&mut self) -> Result<HistoryStamp> {
        let previous_claim = self.claim.clone();
        let origins = self.read_newest().await?;
        let grant = self.request_grant(&origins, Purpose::NewStamp).await?;

        // If the directory was unmounted meanwhile, both the claim and the files of this backup are gone.
        if self.claim != previous_claim {
            return Err(self.claim_lost_error());
        }
        Ok(grant.stamp)
    }

    /// Checks that the cluster still owns the location, and returns the stamp for the log segment after `last_number`.
    /// Lists the location only if another writer has changed it, or if the last segment has no stamp.
    pub(crate) async fn stamp_segment(
        &mut self,
        last_number: u64,
        last_origin: Origin,
    ) -> Result<HistoryStamp> {
        let repository = self.repository;
        let (claim, promotion, has_new_backup, has_new_segment) = try_join4(
            repository.intact_owner(),
            repository.promotion(),
            repository.has_manifest(self.last_backup + 1),
            repository.has_segment(last_number + 1),
        )
        .await?;
        if claim != self.claim {
            return Err(self.claim_lost_error());
        }

        let mut origins = vec![last_origin.clone()];
        let has_changed = promotion.is_some() || has_new_backup || has_new_segment;
        if has_changed || last_origin.stamp.is_none() {
            origins.extend(self.read_newest().await?);
        }
        Ok(self.request_grant(&origins, Purpose::NewStamp).await?.stamp)
    }

    /// Returns a stamp for the saved progress of a backup. It needs no check against the location, because an
    /// unfinished backup is not part of the history.
    pub(crate) async fn stamp_draft(&self) -> Result<HistoryStamp> {
        Ok(self.request_grant(&[], Purpose::NewStamp).await?.stamp)
    }

    /// Whether the cluster's history contains an object.
    pub(crate) async fn has_written(&self, origin: Origin) -> Result<bool> {
        match self.request_grant(&[origin], Purpose::CheckOnly).await {
            Err(Error::NotOwner { .. }) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Creates the file `owner`, unless another writer does so first.
    async fn create_claim(&mut self) -> Result<()> {
        let repository = self.repository;
        let ts = self.cluster.client().timestamp().await?.get();
        let origins = self.read_newest().await?;
        let grant = self.request_grant(&origins, Purpose::NewStamp).await?;
        let claim = Origin {
            name: "the owner of the location".to_string(),
            cluster_id: self.cluster.id(),
            stamp: Some(grant.stamp),
            ts,
        };

        // An invalid claim can be replaced, because the newest objects have just proved that the location is ours.
        let is_invalid = match repository.owner().await {
            Ok(Some(found)) => repository.is_mistaken_claim(&found, self.cluster.id()).await?,
            Err(Error::Corrupted { .. }) => true,
            Ok(None) | Err(_) => false,
        };
        if is_invalid {
            repository.delete(&OWNER_FILE.into()).await?;
        }
        repository.put_if_absent(&OWNER_FILE.into(), repository.encode_marker(&claim)?).await?;
        Ok(())
    }

    /// Returns the origins of the claim, the newest backup and the newest segment. Fails if the location is closed,
    /// or too old.
    async fn read_newest(&mut self) -> Result<Vec<Origin>> {
        let repository = self.repository;
        if let Some(promotion) = repository.promotion().await? {
            self.check_cluster(promotion.old_cluster_id)?;
            return Err(
                self.refusal(OwnershipError::Replaced { by_cluster_id: promotion.new_cluster_id })
            );
        }

        self.claim = repository.valid_owner(self.cluster.id()).await?;
        self.last_backup = repository.backup_numbers().await?.pop().unwrap_or(0);
        let backup =
            repository.newest_intact_manifest(u64::MAX).await?.map(|manifest| manifest.origin());
        let segment = repository.last_intact_header().await?.map(|header| header.origin());
        let origins: Vec<Origin> =
            [self.claim.clone(), backup, segment].into_iter().flatten().collect();

        // Without any stamp, nothing could tell this cluster from a diverged copy of it.
        if !origins.is_empty() && origins.iter().all(|origin| origin.stamp.is_none()) {
            return Err(self.refusal(OwnershipError::TooOld));
        }
        Ok(origins)
    }

    /// Has the scheduler confirm that the cluster's history contains all `origins`. Waits if too few stores have
    /// reported for it to decide.
    async fn request_grant(&self, origins: &[Origin], purpose: Purpose) -> Result<OwnerGrant> {
        planted_bug!(OwnerUnchecked, let origins = &origins[..0]);
        let mut objects = Vec::new();
        for origin in origins {
            self.check_cluster(origin.cluster_id)?;
            objects.push(StampedObject { stamp: origin.stamp.clone(), ts: origin.ts });
        }

        let wants_stamp = matches!(purpose, Purpose::NewStamp);
        for _ in 0..REPORT_POLLS_MAX {
            let check =
                OwnerCheck { found: objects.clone(), wants_stamp, nonce: self.cluster.random() };
            match self.cluster.check_owner(check).await? {
                OwnerVerdict::Owner(grant) => return Ok(grant),
                OwnerVerdict::Diverged => return Err(self.refusal(OwnershipError::Diverged)),
                OwnerVerdict::Moved => return Err(self.refusal(OwnershipError::Moved)),
                OwnerVerdict::TooEarly => sleep(self.cluster, REPORT_POLL_INTERVAL).await,
            }
        }
        Err(skerry_client::Error::Busy("too few stores have reported to the scheduler".into())
            .into())
    }

    fn check_cluster(&self, cluster_id: u64) -> Result<()> {
        if cluster_id != self.cluster.id() {
            let reason = OwnershipError::OtherCluster { found: cluster_id, own: self.cluster.id() };
            return Err(self.refusal(reason));
        }
        Ok(())
    }

    fn refusal(&self, reason: OwnershipError) -> Error {
        Error::NotOwner { location: self.repository.location().to_string(), reason }
    }

    fn claim_lost_error(&self) -> Error {
        Error::Storage(format!(
            "{}/{OWNER_FILE} is missing or has changed",
            self.repository.location()
        ))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;
    use futures_util::stream::LocalBoxStream;
    use object_store::ObjectMeta;
    use pollster::block_on;
    use skerry_client::Client;
    use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse};
    use skerry_proto::gcpb::RangeDeletion;
    use skerry_proto::region::KeyBounds;
    use skerry_scheduler::api::etcd::EtcdTenantInfo;

    use super::*;
    use crate::cluster::CallFuture;
    use crate::create::{BackupOptions, create};
    use crate::jobs::StoreWorkers;
    use crate::log::{FlushPolicy, record};
    use crate::manifest::{ClusterMetadata, MANIFEST_FORMAT_MIN, Manifest};
    use crate::meter::ProgressMeter;

    const CLUSTER_ID: u64 = 7;

    /// A cluster whose scheduler confirms any history, and which serves no other call.
    struct ConfirmingCluster;

    impl Cluster for ConfirmingCluster {
        fn id(&self) -> u64 {
            CLUSTER_ID
        }

        fn random(&self) -> u64 {
            0
        }

        fn check_owner(&self, _: OwnerCheck) -> CallFuture<'_, OwnerVerdict> {
            Box::pin(async { Ok(OwnerVerdict::Owner(OwnerGrant::default())) })
        }

        fn client(&self) -> &Client {
            unreachable!("the location was not refused")
        }

        fn set_barrier(&self, _: String, _: u64, _: Duration) -> CallFuture<'_, bool> {
            unreachable!("the location was not refused")
        }

        fn range_deletions<'a>(
            &'a self,
            _: KeyBounds<'a>,
            _: u64,
        ) -> CallFuture<'a, Vec<RangeDeletion>> {
            unreachable!("the location was not refused")
        }

        fn metadata(&self) -> CallFuture<'_, ClusterMetadata> {
            unreachable!("the location was not refused")
        }

        fn etcd_tenants(&self) -> CallFuture<'_, Vec<EtcdTenantInfo>> {
            unreachable!("the location was not refused")
        }

        fn etcd_changes(&self, _: ChangesRequest) -> CallFuture<'_, ChangesResponse> {
            unreachable!("the location was not refused")
        }

        fn export_etcd(&self, _: ExportRequest) -> LocalBoxStream<'_, Result<ExportResponse>> {
            unreachable!("the location was not refused")
        }
    }

    /// Adds a backup of the cluster. Releases before 0.2.0 wrote no stamp.
    fn publish(repository: &Repository, number: u64, stamp: Option<HistoryStamp>) {
        let manifest = Manifest {
            format: MANIFEST_FORMAT_MIN,
            number,
            cluster_id: CLUSTER_ID,
            stamp,
            ..Manifest::default()
        };
        block_on(repository.publish(&manifest)).unwrap();
    }

    /// Lists all files with their entity tags, which change with every write.
    fn list_all(repository: &Repository) -> Vec<ObjectMeta> {
        block_on(repository.store.list(None).try_collect()).unwrap()
    }

    #[test]
    fn a_location_last_written_before_0_2_0_is_refused_and_left_unchanged() {
        let cluster = &ConfirmingCluster;
        let repository = &Repository::in_memory();
        publish(repository, 1, None);
        let files = list_all(repository);

        let workers = StoreWorkers::default();
        let meter = ProgressMeter::silent();
        let backup = create(cluster, repository, &workers, BackupOptions::default(), &meter);
        let log = record(cluster, repository, FlushPolicy::default(), async |_, _| {});
        for error in [block_on(backup).unwrap_err(), block_on(log).unwrap_err()] {
            assert!(
                matches!(error, Error::NotOwner { reason: OwnershipError::TooOld, .. }),
                "{error}"
            );
        }

        assert_eq!(list_all(repository), files);
    }

    #[test]
    fn an_old_location_is_accepted_once_it_has_a_backup_with_a_stamp() {
        let repository = &Repository::in_memory();
        publish(repository, 1, None);
        publish(repository, 2, Some(HistoryStamp::default()));

        block_on(Ownership::check(&ConfirmingCluster, repository)).unwrap();
    }
}
