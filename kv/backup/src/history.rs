//! The marker files `owner` and `promoted`, which record whose history a location holds, and the check that keeps
//! readers from mixing two histories. [`crate::owner`] has the checks for writers.
//!
//! A *location* is the directory or bucket that holds the backups. A *stamp* identifies a point in a cluster's history,
//! so that diverged copies of the cluster can be told apart.
//!
//! Both files are written once, by a conditional write. They hold no user data, and are not encrypted.

use bytes::Bytes;
use object_store::path::Path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::{Error, Result, ignore_corrupted};
use crate::manifest::Manifest;
use crate::repository::Repository;

pub(crate) const OWNER_FILE: &str = "owner";
const PROMOTED_FILE: &str = "promoted";

/// The cluster that wrote a manifest, a log segment or the `owner` file, and the point in its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The name of the object in messages, such as "backup 7".
    pub name: String,
    pub cluster_id: u64,
    /// The position in the cluster's history. The first backups and segments of an old location may have none.
    pub stamp: Option<HistoryStamp>,
    /// The timestamp at which the object was written.
    pub ts: u64,
}

/// The content of the file `promoted`, which closes a location because a standby has replaced its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub old_cluster_id: u64,
    pub new_cluster_id: u64,
}

impl Origin {
    /// Fails if the two objects come from different clusters, or from diverged copies of one cluster.
    pub(crate) fn check_same_history(&self, other: &Origin) -> Result<()> {
        let stamps = self.stamp.as_ref().zip(other.stamp.as_ref());
        let has_forked =
            stamps.is_some_and(|(stamp, other_stamp)| stamp.conflicts_with(other_stamp));
        if has_forked || self.cluster_id != other.cluster_id {
            return Err(Error::MixedHistories {
                one: self.name.clone(),
                other: other.name.clone(),
            });
        }
        Ok(())
    }
}

impl Manifest {
    pub(crate) fn origin(&self) -> Origin {
        Origin {
            name: format!("backup {}", self.number),
            cluster_id: self.cluster_id,
            stamp: self.stamp.clone(),
            ts: self.ts.max(self.progress_ts),
        }
    }
}

impl Repository {
    /// Returns the cluster that has claimed the location, if one has.
    pub(crate) async fn owner(&self) -> Result<Option<Origin>> {
        self.read_marker(OWNER_FILE).await
    }

    /// Like [`Repository::owner`], but treats a corrupted file as missing. That is safe, because every manifest and
    /// segment also records its own origin.
    pub(crate) async fn intact_owner(&self) -> Result<Option<Origin>> {
        ignore_corrupted(self.owner().await)
    }

    /// Whether another cluster has claimed a location in which all backups are those of `cluster_id`, and has no log
    /// there either. That can happen if the file `owner` was lost and the location seemed empty for a moment. Such a
    /// claim counts for nothing.
    pub(crate) async fn is_mistaken_claim(&self, claim: &Origin, cluster_id: u64) -> Result<bool> {
        if claim.cluster_id == cluster_id {
            return Ok(false);
        }

        let last_segment = self.last_intact_header().await?;
        if last_segment.is_some_and(|header| header.origin().cluster_id == claim.cluster_id) {
            return Ok(false);
        }

        let mut has_backup = false;
        for number in self.backup_numbers().await? {
            let Some(manifest) = self.intact_manifest(number).await? else { continue };
            if manifest.cluster_id != cluster_id {
                return Ok(false);
            }
            has_backup = true;
        }
        Ok(has_backup)
    }

    /// Like [`Repository::intact_owner`], but also ignores a mistaken claim to the backups of `cluster_id`.
    pub(crate) async fn valid_owner(&self, cluster_id: u64) -> Result<Option<Origin>> {
        match self.intact_owner().await? {
            Some(claim) if self.is_mistaken_claim(&claim, cluster_id).await? => Ok(None),
            claim => Ok(claim),
        }
    }

    /// Fails if an object does not belong to the history of the location's owner.
    pub(crate) async fn check_matches_owner(&self, origin: &Origin) -> Result<()> {
        match self.valid_owner(origin.cluster_id).await? {
            Some(owner) => origin.check_same_history(&owner),
            None => Ok(()),
        }
    }

    /// Returns the promotion that has closed the location, if there was one.
    pub async fn promotion(&self) -> Result<Option<Promotion>> {
        self.read_marker(PROMOTED_FILE).await
    }

    /// Closes the location. Returns `false` if another standby was promoted first.
    pub(crate) async fn record_promotion(&self, promotion: Promotion) -> Result<bool> {
        self.create(&PROMOTED_FILE.into(), self.encode_marker(&promotion)?).await
    }

    /// Encodes a marker file: JSON with a checksum, never encrypted.
    pub(crate) fn encode_marker(&self, value: &impl Serialize) -> Result<Bytes> {
        let json = format!("{}\n", serde_json::json!(value));
        self.clone().with_key(None).seal(json.into())
    }

    /// Reads and verifies a marker file. Returns `None` if it does not exist.
    pub(crate) async fn read_marker<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = Path::from(name);
        let Some(content) = self.get(&path).await? else { return Ok(None) };
        let json = self.clone().with_key(None).unseal(&path, &content)?;
        serde_json::from_slice(&json).map_err(|error| self.corruption_error(&path, error))
    }
}
