//! Deletes a range of keys outside any transaction. Stores use this to serve `UnsafeDestroyRange`.

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
use skerry_proto::kvrpcpb::{DeleteRangeRequest, RawDeleteRangeRequest, ScanLockRequest};

use crate::call::RegionTarget;
use crate::client::Client;
use crate::error::Result;
use crate::keys::KeyCodec;
use crate::raw::check_raw_error;
use crate::scan::{Scan, ScanCursor};

impl Client {
    /// Returns a client for a deletion at `target`. A lost deletion is not sent again, so a read first finds a way to
    /// the leader, through another store if the direct link is broken.
    async fn client_reaching(&self, target: RegionTarget<'_>) -> Result<Client> {
        self.call(target, |_| ScanLockRequest { limit: 1, ..Default::default() }).await?;

        let mut client = self.clone();
        client.forwards_overwrites = true;
        Ok(client)
    }
}

/// Deletes ranges of [wire keys](crate::keys). Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait DeleteRangeExt {
    /// Deletes all versions of the transactional keys between two wire keys, one region after the other.
    async fn delete_transactional_range(&self, start: Bytes, end: Bytes) -> Result<()>;

    /// Deletes the raw pairs between two wire keys, in all column families.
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
            let client = self.client_reaching(cursor.target()).await?;
            let reply = client.call(cursor.target(), |_| request.clone()).await?;
            check_raw_error(reply.response.error)?;
            cursor.advance(&reply.region, &[]);
        }
        Ok(())
    }

    async fn delete_raw_wire_range(&self, start: Bytes, end: Bytes) -> Result<()> {
        let mut codec = KeyCodec::new(KeyMode::Raw, None);
        let mut families = &["default", "lock", "write"][..];
        if self.keyspace().is_some() {
            // With API V2, raw keys begin with `r`, have one family, and are routed like transactional keys.
            if end <= "r" || start >= "s" {
                return Ok(());
            }
            codec = KeyCodec::new(KeyMode::Transactional, None);
            families = &["default"];
        }

        for family in families {
            let mut cursor = ScanCursor::new(codec, &Scan::range(start.clone(), end.clone()));
            while !cursor.is_done {
                let (start_key, end_key) = cursor.request_keys();
                let request = RawDeleteRangeRequest {
                    start_key,
                    end_key,
                    cf: (*family).into(),
                    ..Default::default()
                };
                let client = self.client_reaching(cursor.target()).await?;
                let reply = client.call(cursor.target(), |_| request.clone()).await?;
                check_raw_error(reply.response.error)?;
                cursor.advance(&reply.region, &[]);
            }
        }
        Ok(())
    }
}
