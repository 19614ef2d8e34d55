//! The two files that say whose history a location holds, and the check that keeps readers from mixing two histories.
//! [`crate::owner`] keeps writers from doing so.
//!
//! Both files are written once, by a conditional write. They hold no user data, and are not encrypted.

use bytes::Bytes;
use object_store::path::Path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skerry_scheduler::state::history::HistoryStamp;

use crate::error::{Error, Result};
use crate::manifest::Manifest;
use crate::planted::planted;
use crate::repository::Repository;

pub(crate) const OWNER_FILE: &str = "owner";
const PROMOTED_FILE: &str = "promoted";

/// The cluster that has written an object, and the point in its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The object, for messages.
    pub name: String,
    pub cluster_id: u64,
    /// Version 0.1.0 writes none.
    pub stamp: Option<HistoryStamp>,
    /// A timestamp of when it was written.
    pub ts: u64,
}

/// Closes a location: a standby has taken the place of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub old_cluster_id: u64,
    pub new_cluster_id: u64,
}

impl Origin {
    pub(crate) fn check_same_history(&self, other: &Origin) -> Result<()> {
        planted!(OwnerUnchecked, return Ok(()));
        let stamps = self.stamp.as_ref().zip(other.stamp.as_ref());
        let has_forked = stamps.is_some_and(|(own, others)| own.conflicts_with(others));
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
    /// Returns the cluster that has claimed the location. Version 0.1.0 claims none.
    pub(crate) async fn owner(&self) -> Result<Option<Origin>> {
        self.read_marker(OWNER_FILE).await
    }

    /// Like [`Repository::owner`], but takes a corrupted file for a missing one. Every object has its origin too.
    pub(crate) async fn intact_owner(&self) -> Result<Option<Origin>> {
        match self.owner().await {
            Err(Error::Corrupted { .. }) => Ok(None),
            other => other,
        }
    }

    /// Fails if an object is not of the history that has claimed the location.
    pub(crate) async fn check_matches_owner(&self, origin: &Origin) -> Result<()> {
        match self.intact_owner().await? {
            Some(owner) => origin.check_same_history(&owner),
            None => Ok(()),
        }
    }

    pub async fn promotion(&self) -> Result<Option<Promotion>> {
        self.read_marker(PROMOTED_FILE).await
    }

    /// Returns `false` if another standby was promoted first.
    pub(crate) async fn record_promotion(&self, promotion: Promotion) -> Result<bool> {
        self.create(&PROMOTED_FILE.into(), self.encode_marker(&promotion)?).await
    }

    pub(crate) fn encode_marker(&self, value: &impl Serialize) -> Result<Bytes> {
        let json = format!("{}\n", serde_json::json!(value));
        self.clone().with_key(None).seal(json.into())
    }

    pub(crate) async fn read_marker<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = Path::from(name);
        let Some(content) = self.get(&path).await? else { return Ok(None) };
        let json = self.clone().with_key(None).unseal(&path, &content)?;
        serde_json::from_slice(&json)
            .map_err(|error| self.corruption_error(&path, &error.to_string()))
    }
}
