//! The record of a promotion in the stores' replicated data.
//!
//! The scheduler's record says that a cluster is a standby, but a scheduler can lose its latest state. It then takes a
//! promoted cluster for a standby again, although that cluster has the only copy of its clients' writes. So a promotion
//! is recorded beside those writes, before any client is admitted. The record is never deleted.

use serde::{Deserialize, Serialize};
use serde_json::json;
use skerry_client_core::{BackupExt as _, ColumnFamilyExt as _};
use skerry_proto::STANDBY_FAMILY;
use skerry_scheduler::state::backup::{LogStatus, OnlineSettings};

use super::journal::JournalStore;
use super::progress::{AppliedState, Stage, StandbyProgress};
use crate::cluster::Admin;
use crate::error::{Error, Result};
use crate::planted::planted_bug;

/// All that is needed to finish a promotion, or to repeat it for a scheduler that has forgotten it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PromotionRecord {
    pub(super) log: LogStatus,
    /// The standby's last progress, without the parts that grow with the cluster.
    pub(super) progress: StandbyProgress,
    /// The etcd tenants that the promotion opens. A tenant that is loading later belongs to a restore.
    pub(super) tenant_ids: Vec<u32>,
}

impl PromotionRecord {
    pub(super) fn new(log: &LogStatus, progress: &StandbyProgress, tenant_ids: Vec<u32>) -> Self {
        assert_eq!(progress.stage, Stage::Opening, "the standby could still follow the log");

        let reached = AppliedState {
            tenants_ahead: Default::default(),
            keyspaces: Default::default(),
            unnamed_ids: Default::default(),
            settings: OnlineSettings::default(),
            ..progress.reached.clone()
        };
        let progress = StandbyProgress { reached, ..progress.clone() };
        PromotionRecord { log: log.clone(), progress, tenant_ids }
    }

    /// Returns the record, if the cluster was promoted. `cluster` must be the connection of the standby's writer.
    pub(super) async fn read(cluster: &dyn Admin) -> Result<Option<PromotionRecord>> {
        planted_bug!(PromotionRecordIgnored, return Ok(None));

        let key = JournalStore::new(cluster).promotion_key();
        let value = match cluster.client().get_in(STANDBY_FAMILY, &key).await {
            Err(error) if is_from_old_store(&error) => None,
            value => value?,
        };
        let record = value.map(|value| serde_json::from_slice(&value)).transpose();
        record.map_err(|error| {
            Error::Refused(format!("the record of the promotion is unreadable: {error}"))
        })
    }

    /// Saves the record. Returns `false` if the store runs a release that cannot hold it.
    pub(super) async fn write(&self, cluster: &dyn Admin) -> Result<bool> {
        let key = JournalStore::new(cluster).promotion_key();
        let no_expiry = 0;
        let pair = (key, json!(self).to_string().into_bytes(), no_expiry);

        // Writing the same record twice does no harm, so a write with an unknown outcome may be repeated.
        let client = cluster.client();
        let client = client.with_options(client.options().with_repeat_raw_writes(true));
        match client.put_many_with_ttls(STANDBY_FAMILY, [pair]).await {
            Ok(()) => Ok(true),
            Err(error) if is_from_old_store(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether a store of version 0.2.0 has refused the column family. It marks that by nothing but its text.
fn is_from_old_store(error: &skerry_client::Error) -> bool {
    matches!(error, skerry_client::Error::Invalid(_)) && error.to_string().contains(STANDBY_FAMILY)
}
