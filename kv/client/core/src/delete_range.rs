//! Deletes a range of keys outside any transaction. Stores use this to serve `UnsafeDestroyRange`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::codec::KeyMode;
use skerry_proto::etcd::{RESERVED_RANGE, is_reserved};
use skerry_proto::kvrpcpb::{Context, DeleteRangeRequest, RawDeleteRangeRequest, ScanLockRequest};

use crate::backoff::Backoff;
use crate::call::{RegionTarget, Reply};
use crate::client::{Client, ClientExt as _};
use crate::error::{ErrorKind, Result};
use crate::keys::KeyCodec;
use crate::message::{REQUEST_SOURCE, StoreRequest};
use crate::raw::check_raw_error;
use crate::scan::{Scan, ScanCursor};

/// The pause before a deletion that was refused for lack of disk space is sent again.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of regions whose deletions are in flight at the same time.
const CONCURRENCY: usize = 32;

/// The kind of keys that a deletion removes.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    Transactional,
    /// The raw pairs of this column family.
    Raw(&'static str),
}

impl Client {
    /// Deletes a range that has an end, in several regions at a time.
    pub(crate) async fn delete_in_all_regions(
        &self,
        keys: Keys,
        codec: KeyCodec,
        start: &[u8],
        end: &[u8],
    ) -> Result<()> {
        let parts = self.split_at_regions(codec, start, end).await?;
        let deletions: Vec<_> =
            parts.iter().map(|part| self.delete_part(keys, ScanCursor::new(codec, part))).collect();
        stream::iter(deletions).buffer_unordered(CONCURRENCY).try_collect().await
    }

    /// Divides a range at the known boundaries of its regions. Leaves out the regions of etcd's tenants, which have
    /// none of these keys.
    async fn split_at_regions(
        &self,
        codec: KeyCodec,
        start: &[u8],
        end: &[u8],
    ) -> Result<Vec<Scan>> {
        let mut parts = Vec::new();
        let mut start = Bytes::copy_from_slice(start);
        while start[..] < *end {
            let boundary = codec.to_boundary(&start).into_owned();
            if is_reserved(&boundary) {
                start = codec.first_key_from(RESERVED_RANGE.end);
                continue;
            }

            let region = self.route_at(&boundary, &mut Backoff::new(self)).await?.region;
            let next = codec.first_key_from(&region.end_key);
            if region.end_key.is_empty() || next[..] >= *end {
                parts.push(Scan::range(start, end));
                break;
            }
            parts.push(Scan::range(start, &next));
            start = next;
        }
        Ok(parts)
    }

    /// Deletes the range of `cursor`. It spans several regions if the known boundaries were out of date.
    async fn delete_part(&self, keys: Keys, mut cursor: ScanCursor) -> Result<()> {
        while !cursor.is_done {
            let (start_key, end_key) = cursor.request_keys();
            let region = match keys {
                Keys::Transactional => {
                    let request = DeleteRangeRequest { start_key, end_key, ..Default::default() };
                    let reply = self.send_deletion(cursor.target(), &request).await?;
                    check_raw_error(reply.response.error)?;
                    reply.region
                }
                Keys::Raw(family) => {
                    // Stores accept a range of several keyspaces only from this source.
                    let context = Some(Context {
                        request_source: REQUEST_SOURCE.into(),
                        ..Default::default()
                    });
                    let request =
                        RawDeleteRangeRequest { context, start_key, end_key, cf: family.into() };
                    let reply = self.send_deletion(cursor.target(), &request).await?;
                    check_raw_error(reply.response.error)?;
                    reply.region
                }
            };
            cursor.advance(&region, &[]);
        }
        Ok(())
    }

    /// Sends a deletion to the leader of the region at `target`.
    async fn send_deletion<R: StoreRequest + Clone + Sync>(
        &self,
        target: RegionTarget<'_>,
        request: &R,
    ) -> Result<Reply<R::Response>> {
        // A lost deletion is not sent again, so a read first finds a way to the leader, through another store if the
        // direct link is broken.
        self.call(target, |_| ScanLockRequest { limit: 1, ..Default::default() }).await?;
        let mut client = self.clone();
        client.forwards_overwrites = true;

        // Exhausted disks accept the steps of a deletion only within a budget, which is renewed every few seconds. A
        // repeated request does not rewrite what an earlier one has deleted.
        let backoff = Backoff::new(self);
        loop {
            let result = client.call(target, |_| request.clone()).await;
            let is_disk_full =
                result.as_ref().is_err_and(|error| error.kind() == ErrorKind::DiskFull);
            if !is_disk_full || backoff.time_left() <= 2 * DISK_FULL_RETRY_DELAY {
                return result;
            }
            self.runtime().sleep(DISK_FULL_RETRY_DELAY).await;
        }
    }
}

/// Deletes ranges of [wire keys](crate::keys). Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait DeleteRangeExt {
    /// Deletes everything between two wire keys: all versions of the transactional keys, and the raw pairs of all
    /// column families and keyspaces.
    async fn delete_wire_range(&self, start: &[u8], end: &[u8]) -> Result<()>;
}

impl DeleteRangeExt for Client {
    async fn delete_wire_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        // Wire keys already have the prefix of their keyspace.
        let encoded = KeyCodec::new(KeyMode::Transactional, None);
        self.delete_in_all_regions(Keys::Transactional, encoded, start, end).await?;

        if self.keyspace().is_some() {
            // With API V2, raw keys begin with `r`, have one family, and are routed like transactional keys.
            let start = start.max(b"r\0\0\0");
            let end = end.min(b"s\0\0\0");
            return self.delete_in_all_regions(Keys::Raw("default"), encoded, start, end).await;
        }

        let plain = KeyCodec::new(KeyMode::Raw, None);
        for family in ["default", "lock", "write"] {
            self.delete_in_all_regions(Keys::Raw(family), plain, start, end).await?;
        }
        Ok(())
    }
}
