//! RawCompareAndSwap: writes a key if it has the expected value.
//!
//! 1. Take the key's latch, which excludes other compare-and-swaps and `for_cas` writes.
//! 2. Read the key from a view. An expired value counts as absent.
//! 3. If the value is not the expected one, return without writing.
//! 4. Otherwise write with the view's term, and return once the write is durable. The write owns the latch, so a client
//!    that disconnects cannot release it early.
//!
//! Both cases return the previous value.

use bytes::Bytes;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::RawStore;
use super::value::{StoredValue, check_time_known};
use crate::error::Result;
use crate::storage::{Permit, RequestContext, check_not_reserved};

/// A compare-and-swap request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareAndSwap {
    /// The key as the client sent it.
    pub key: Bytes,
    /// The value that the key must have; `None` if the key must be absent.
    pub expected: Option<Bytes>,
    pub swap: Swap,
}

/// What a compare-and-swap does when it succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swap {
    /// Writes a value.
    Put {
        value: Bytes,
        /// Seconds until it expires; 0 for never.
        ttl_seconds: u64,
    },
    /// Writes a value that expires when the previous one would have. A new key never expires.
    PutKeepingTtl { value: Bytes },
    /// Removes the key.
    Delete,
}

/// The result of a compare-and-swap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwapResult {
    /// Whether the value matched and was swapped.
    pub succeeded: bool,
    /// The value found, whether or not it matched.
    pub previous: Option<Bytes>,
}

impl RawStore {
    /// Atomically replaces or deletes a key's value, if it equals the expected one.
    pub async fn compare_and_swap(
        &self,
        context: &RequestContext,
        family: &str,
        request: CompareAndSwap,
        permit: Permit,
    ) -> Result<SwapResult> {
        let key = self.check_request(context, family)?.encode_key(&request.key)?;

        // The latch comes before the view, so that the view includes the write of the latch's previous holder.
        let latch = self.latches.acquire([key.clone()]).await;
        let view = self.storage.async_snapshot(context).await?;
        let term = Some(view.term);

        let now_seconds = self.now_seconds();
        let stored = self.read_stored(view, key.clone()).await?;
        let current = StoredValue::decode_live(stored, now_seconds)?;
        let expiry = current.as_ref().and_then(|value| value.expiry);
        let previous = current.map(|value| value.user_value);
        if previous != request.expected {
            return Ok(SwapResult { succeeded: false, previous });
        }

        let new_value = match request.swap {
            Swap::Put { value, ttl_seconds } => {
                Some(StoredValue::new(value, ttl_seconds, now_seconds))
            }
            Swap::PutKeepingTtl { value } => Some(StoredValue { user_value: value, expiry }),
            Swap::Delete => None,
        };
        let mut batch = WriteBatch::new();
        match new_value {
            Some(value) => {
                permit.check_quota()?;
                check_not_reserved(&key)?;
                self.storage.check_disk_space(context)?;
                check_time_known(value.expiry.is_some(), now_seconds)?;
                batch.put(ColumnFamily::Raw, key, value.encode());
            }
            None => batch.delete(ColumnFamily::Raw, key),
        }

        // The term rejects the write if another leader may have changed the key since the view was taken.
        let context = RequestContext { term, ..*context };
        self.storage.async_write(&context, batch, permit.with_guard(latch)).await?;
        Ok(SwapResult { succeeded: true, previous })
    }
}
