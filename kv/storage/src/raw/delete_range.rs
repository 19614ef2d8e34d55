//! RawDeleteRange: removes every key of a range, whether or not it has a TTL.

use skerry_proto::codec::encode_bytes;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::RawStore;
use super::key::RawRange;
use crate::error::Result;
use crate::storage::{ApiVersion, Permit, RequestContext};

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
        self.delete_encoded_range(context, codec.space, range, permit).await
    }

    /// Like [`RawStore::delete_range`], but with API V2 the range may span keyspaces, as that of `UnsafeDestroyRange`
    /// may. One request for each keyspace would not do: a region can cover millions of keyspace ids.
    pub async fn delete_range_across_keyspaces(
        &self,
        context: &RequestContext,
        family: &str,
        (start, end): (&[u8], &[u8]),
        permit: Permit,
    ) -> Result<()> {
        let codec = self.check_request(context, family)?;
        let range = match codec.version {
            ApiVersion::V1 => codec.encode_range(start, end)?,
            ApiVersion::V2 => {
                RawRange { start: encode_bytes(start).into(), end: encode_bytes(end).into() }
            }
        };
        self.delete_encoded_range(context, codec.space, range, permit).await
    }

    async fn delete_encoded_range(
        &self,
        context: &RequestContext,
        space: DataSpace,
        range: RawRange,
        permit: Permit,
    ) -> Result<()> {
        let view = self.storage.async_snapshot(context).await?;
        let must_start_inside = true;
        let Some(data_range) = range.clamp(&view.region, space, must_start_inside)? else {
            return Ok(());
        };
        // Only the region's bounds were needed, so do not hold the view during the write.
        drop(view);

        let mut batch = WriteBatch::new();
        batch.delete_range(ColumnFamily::Raw, data_range);
        self.storage.async_write(context, batch, permit).await
    }
}
