//! RawDeleteRange: removes every key of a range, whether or not it has a TTL.

use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::RawStore;
use crate::error::{Refusal, Result};
use crate::storage::{Permit, RequestContext, clamp_to_region};

impl RawStore {
    /// Removes the part of the range that is inside the region. The range must start there. An end beyond the region is
    /// clamped, and the client continues in the next region.
    pub async fn delete_range(
        &self,
        context: &RequestContext,
        family: &str,
        (start, end): (&[u8], &[u8]),
        permit: Permit,
    ) -> Result<()> {
        let codec = self.check_request(context, family)?;
        let range = codec.encode_range(start, end)?;
        let view = self.storage.async_snapshot(context).await?;
        if range.bounds().is_empty() {
            return Ok(());
        }

        let starts_inside = view.region.contains_key(&range.start);
        let data_range = match clamp_to_region(&view.region, codec.space, &range.bounds()) {
            Some(data_range) if starts_inside => data_range,
            _ => {
                return Err(
                    Refusal::KeyNotInRegion { key: range.start, region: view.region }.into()
                );
            }
        };
        // Only the region's bounds were needed, so do not hold the view during the write.
        drop(view);

        let mut batch = WriteBatch::new();
        batch.delete_range(ColumnFamily::Raw, data_range);
        self.storage.async_write(context, batch, permit).await
    }
}
