//! Resolved timestamps, as stores report them: clients choose the timestamps of stale reads by them. Nothing of it is
//! durable, because stores report every few seconds.

use skerry_proto::types::StoreId;

use super::Cluster;
use crate::Result;

impl Cluster {
    /// Records what a store reports.
    pub fn report_resolved_ts(&mut self, store: StoreId, ts: u64) -> Result<()> {
        self.store(store)?;
        self.stores.resolved(store, ts)
    }

    /// The lowest of the stores that lead a region: together they cover all keys, and a dead one holds nothing back.
    pub fn resolved_ts(&self) -> Result<u64> {
        let leading = self.stores()?.filter(|it| !self.regions.on(it.id()).leaders.is_empty());
        Ok(leading.map(|store| store.resolved_ts).min().unwrap_or(0))
    }
}
