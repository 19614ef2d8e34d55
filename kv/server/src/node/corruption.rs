//! Finds out which replicas of a stopped store are affected by corruption, and deletes them. Healing
//! (`kv/admin/src/store/healing.rs`) first has them removed from their regions.
//!
//! Two kinds of corruption have a known extent: a table file that can be dropped, and a replica that the others have
//! outvoted. With any other kind, any replica may have lost a vote or a log entry, so the whole store is affected.

use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::engine::rocks::CorruptedTable;
use skerry_raftstore::store::repair;

use super::engines::StoreEngines;
use crate::error::Result;

/// Corruption that leaves the rest of the store intact.
pub struct LocalCorruption {
    /// Names the corrupted table or replica, in messages to the operator.
    pub description: String,
    /// The regions whose replicas on this store must be discarded.
    pub regions: Vec<Region>,
    /// The table file to drop, if the corruption is in one.
    table: Option<CorruptedTable>,
}

impl StoreEngines {
    /// Finds the replicas that corruption of this kind affects. Returns `None` if it concerns the whole store.
    pub fn locate_corruption(&self, kind: &CorruptionKind) -> Result<Option<LocalCorruption>> {
        match kind {
            CorruptionKind::Outvoted { region_id } => {
                let regions =
                    repair::affected_regions(&*self.engine, |region| region.id == *region_id)?;
                let description = format!("the replica of region {region_id}");
                Ok(Some(LocalCorruption { description, regions, table: None }))
            }
            CorruptionKind::Table { path } => {
                let Some(table) = self.engine.corrupted_table(path)? else { return Ok(None) };
                let regions =
                    repair::affected_regions(&*self.engine, |region| table.overlaps(region))?;
                let description = format!("table {}", table.name());
                Ok(Some(LocalCorruption { description, regions, table: Some(table) }))
            }
            _ => Ok(None),
        }
    }

    /// Whether the corruption was in a table that has been dropped since.
    pub fn is_healed(&self, kind: &CorruptionKind) -> Result<bool> {
        match kind {
            CorruptionKind::Table { path } => Ok(self.engine.has_dropped(path)?),
            _ => Ok(false),
        }
    }

    /// Deletes the corrupted replicas. They must already have been removed from their regions.
    pub fn discard_corrupted_replicas(
        &self,
        store_id: StoreId,
        corruption: &LocalCorruption,
    ) -> Result<()> {
        // The tombstones come first: without the table the replicas would have wrong data.
        repair::tombstone_replicas(&*self.engine, store_id, &corruption.regions)?;
        if let Some(table) = &corruption.table {
            self.engine.drop_table(table)?;
        }
        Ok(())
    }
}
