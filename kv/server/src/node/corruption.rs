//! Finds out which replicas of a stopped store are affected by corruption, and deletes them. `kv/cli/src/heal.rs`
//! first has them removed from their regions.
//!
//! Two kinds of corruption have known limits: a table that can be dropped, and a replica that the others have outvoted.
//! Any other may have cost any replica a vote or an entry, so it concerns the whole store.

use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::rocks::CorruptedTable;
use skerry_raftstore::store::repair;

use super::engines::StoreEngines;
use crate::error::Result;
use crate::tasks::scrub::OUTVOTED_PREFIX;

/// Corruption that leaves the rest of the store intact.
pub struct LocalCorruption {
    /// For operators.
    pub description: String,
    /// The regions whose replicas must be given up.
    pub regions: Vec<Region>,
    table: Option<CorruptedTable>,
}

impl StoreEngines {
    /// Finds the corruption that an error's `text` describes. Returns `None` if it concerns the whole store.
    pub fn locate_corruption(&self, text: &str) -> Result<Option<LocalCorruption>> {
        let outvoted = text
            .strip_prefix(OUTVOTED_PREFIX)
            .and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok());
        if let Some(id) = outvoted {
            let regions = repair::affected_regions(&*self.engine, |region| region.id == id)?;
            return Ok(Some(LocalCorruption {
                description: format!("{OUTVOTED_PREFIX}{id}"),
                regions,
                table: None,
            }));
        }
        let Some(table) = self.engine.corrupted_table(text)? else { return Ok(None) };
        let regions = repair::affected_regions(&*self.engine, |region| table.overlaps(region))?;
        Ok(Some(LocalCorruption {
            description: format!("table {}", table.name()),
            regions,
            table: Some(table),
        }))
    }

    /// Whether the corruption that `text` describes was in a table that has been dropped since.
    pub fn is_healed(&self, text: &str) -> Result<bool> {
        Ok(self.engine.has_dropped(text)?)
    }

    /// Deletes the corrupted replicas, which their regions must have removed.
    pub fn discard_corrupted_replicas(
        &self,
        store_id: StoreId,
        corruption: &LocalCorruption,
    ) -> Result<()> {
        // The tombstones come first: without the table the replicas would have wrong data.
        repair::tombstone_replicas(&*self.engine, store_id, &corruption.regions)?;
        Ok(corruption.table.as_ref().map_or(Ok(()), |table| self.engine.drop_table(table))?)
    }
}
