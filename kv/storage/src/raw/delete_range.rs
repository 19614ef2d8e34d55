//! RawDeleteRange: removes every key of a range, whether or not it has a TTL.

use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::RawStore;
use crate::error::Refusal;
use crate::error::{Error, Result};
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
        let form = self.check_request(context, family)?;
        let range = form.encode_range(start, end)?;
        let view = self.storage.async_snapshot(context).await?;
        if range.bounds().is_empty() {
            return Ok(());
        }
        let begins_inside = view.region.contains_key(&range.start);
        let Some(inside) =
            clamp_to_region(&view.region, form.space, &range.bounds()).filter(|_| begins_inside)
        else {
            return Err(Error::Refused(Refusal::KeyNotInRegion {
                key: range.start,
                region: view.region,
            }));
        };
        drop(view);
        let mut batch = WriteBatch::new();
        batch.delete_range(ColumnFamily::Raw, inside);
        self.storage.async_write(context, batch, permit).await
    }
}
