//! A store's identity: its cluster id, store id and API version. [`super::membership`] obtains it once.

use skerry_proto::types::StoreId;
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryIdentity};
use skerry_storage::storage::ApiVersion;

use crate::error::{Error, Result};
use crate::scheduler_client::{SchedulerClient, SchedulerError};

/// The identity that is recorded in the manifest of a store's data directory. It never changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoreIdentity {
    pub cluster_id: u64,
    pub store_id: StoreId,
    /// Fixed at bootstrap.
    pub api_version: ApiVersion,
}

/// Returns the identity saved by an earlier startup, if any. `requested_version` is the API version that the operator
/// chose; a mismatch fails before the scheduler is contacted.
pub(super) async fn load_identity(
    directory: &DataDirectory,
    scheduler: &SchedulerClient,
    requested_version: Option<ApiVersion>,
) -> Result<Option<StoreIdentity>> {
    let DirectoryIdentity {
        cluster_id: Some(cluster_id),
        store_id: Some(store_id),
        api_version: Some(stored_version),
    } = directory.manifest().identity
    else {
        return Ok(None);
    };

    // The manifest already has an identity, so this only checks that the versions match.
    directory.ensure_identity(DirectoryIdentity {
        api_version: requested_version.map(ApiVersion::number),
        ..DirectoryIdentity::default()
    })?;
    let api_version = ApiVersion::from_number(stored_version).ok_or_else(|| {
        let reason =
            format!("this release of Skerry does not support API version {stored_version}");
        let path = directory.path().to_path_buf();
        Error::Store(skerry_raftstore::Error::DirectoryMismatch { path, reason })
    })?;

    scheduler.expect_cluster(cluster_id);
    if let Err(SchedulerError::WrongCluster(_)) = scheduler.cluster_id().await {
        // Repeat the call with the cluster id 0, which matches any cluster, so that the error can name both clusters.
        scheduler.expect_cluster(0);
        check_cluster(directory, scheduler).await?;
        scheduler.expect_cluster(cluster_id);
    }
    Ok(Some(StoreIdentity { cluster_id, store_id: StoreId::new(store_id), api_version }))
}

/// Fails if the scheduler belongs to another cluster. If it is unreachable, the heartbeats check later.
async fn check_cluster(directory: &DataDirectory, scheduler: &SchedulerClient) -> Result<()> {
    match scheduler.cluster_id().await {
        Ok(cluster_id) => {
            let identity =
                DirectoryIdentity { cluster_id: Some(cluster_id), ..DirectoryIdentity::default() };
            Ok(directory.ensure_identity(identity)?)
        }
        Err(SchedulerError::Unreachable(_)) => Ok(()),
        Err(error) => Err(Error::from(error)),
    }
}
