//! Deletes a range of keys outside any transaction. Stores use this to serve `UnsafeDestroyRange`.

use std::time::Duration;

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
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

impl Client {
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
    /// Deletes all versions of the transactional keys between two wire keys, one region after the other.
    async fn delete_transactional_range(&self, start: Bytes, end: Bytes) -> Result<()>;

    /// Deletes the raw pairs between two wire keys, in all column families and keyspaces.
    async fn delete_raw_wire_range(&self, start: Bytes, end: Bytes) -> Result<()>;
}

impl DeleteRangeExt for Client {
    async fn delete_transactional_range(&self, start: Bytes, end: Bytes) -> Result<()> {
        // Wire keys already have the prefix of their keyspace.
        let codec = KeyCodec::new(KeyMode::Transactional, None);
        let mut cursor = ScanCursor::new(codec, &Scan::range(start, end));
        while !cursor.is_done {
            let (start_key, end_key) = cursor.request_keys();
            let request = DeleteRangeRequest { start_key, end_key, ..Default::default() };
            let reply = self.send_deletion(cursor.target(), &request).await?;
            check_raw_error(reply.response.error)?;
            cursor.advance(&reply.region, &[]);
        }
        Ok(())
    }

    async fn delete_raw_wire_range(&self, mut start: Bytes, mut end: Bytes) -> Result<()> {
        let mut codec = KeyCodec::new(KeyMode::Raw, None);
        let mut families = &["default", "lock", "write"][..];
        if self.keyspace().is_some() {
            // With API V2, raw keys begin with `r`, have one family, and are routed like transactional keys.
            start = start.max(Bytes::from_static(b"r\0\0\0"));
            end = end.min(Bytes::from_static(b"s\0\0\0"));
            codec = KeyCodec::new(KeyMode::Transactional, None);
            families = &["default"];
        }

        // Stores accept a range of several keyspaces only from this source.
        let context = Context { request_source: REQUEST_SOURCE.into(), ..Default::default() };
        for family in families {
            let mut cursor = ScanCursor::new(codec, &Scan::range(start.clone(), end.clone()));
            while !cursor.is_done {
                let (start_key, end_key) = cursor.request_keys();
                let request = RawDeleteRangeRequest {
                    context: Some(context.clone()),
                    start_key,
                    end_key,
                    cf: (*family).into(),
                };
                let reply = self.send_deletion(cursor.target(), &request).await?;
                check_raw_error(reply.response.error)?;
                cursor.advance(&reply.region, &[]);
            }
        }
        Ok(())
    }
}
