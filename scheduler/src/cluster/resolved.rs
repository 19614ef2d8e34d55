//! Resolved timestamps reported by stores, which clients use to pick timestamps for stale reads. Not persisted, because
//! stores report every few seconds.

use skerry_proto::types::StoreId;

use super::Cluster;
use crate::Result;

impl Cluster {
    pub fn report_resolved_ts(&mut self, store: StoreId, ts: u64) -> Result<()> {
        self.store(store)?;
        self.stores.resolved(store, ts)
    }

    /// The minimum over stores that lead a region: together they cover all keys, and a dead store holds nothing back.
    pub fn resolved_ts(&self) -> Result<u64> {
        let leading = self.stores()?.filter(|it| !self.regions.on(it.id()).leaders.is_empty());
        Ok(leading.map(|store| store.resolved_ts).min().unwrap_or(0))
    }
}
