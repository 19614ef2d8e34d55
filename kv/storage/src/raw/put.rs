//! RawPut, RawBatchPut, RawDelete and RawBatchDelete: writes that do not read the old value.

use bytes::Bytes;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};

use super::RawStore;
use super::value::{StoredValue, check_time_known};
use crate::error::{Error, Result};
use crate::storage::{Permit, RequestContext, check_not_reserved};

/// One pair to be written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Put {
    /// The key as the client sent it.
    pub key: Bytes,
    /// May be empty, which is different from absent.
    pub value: Bytes,
    /// Seconds until it expires; 0 for never.
    pub ttl_seconds: u64,
}

/// Whether a write takes latches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOrdering {
    /// No latches: the last write to a key wins.
    Plain,
    /// Serialized with every compare-and-swap on its keys (`for_cas` on the wire).
    ForCas,
}

impl WriteOrdering {
    pub fn from_wire(for_cas: bool) -> WriteOrdering {
        if for_cas { WriteOrdering::ForCas } else { WriteOrdering::Plain }
    }
}

impl RawStore {
    /// Writes all pairs atomically. If a key appears twice, the last value wins.
    pub async fn put(
        &self,
        context: &RequestContext,
        family: &str,
        puts: Vec<Put>,
        ordering: WriteOrdering,
        permit: Permit,
    ) -> Result<()> {
        let codec = self.check_request(context, family)?;
        permit.check_quota()?;
        self.storage.check_disk_space(context)?;

        let now_seconds = self.now_seconds();
        let mut batch = WriteBatch::new();
        let mut keys = Vec::with_capacity(puts.len());
        for put in puts {
            let key = codec.encode_key(&put.key)?;
            check_not_reserved(&key)?;
            check_time_known(put.ttl_seconds > 0, now_seconds)?;
            let value = StoredValue::new(put.value, put.ttl_seconds, now_seconds).encode();
            keys.push(key.clone());
            batch.put(ColumnFamily::Raw, key, value);
        }

        self.write(context, batch, keys, ordering, permit).await
    }

    /// Removes all keys atomically. A missing key is not an error.
    pub async fn delete(
        &self,
        context: &RequestContext,
        family: &str,
        keys: Vec<Bytes>,
        ordering: WriteOrdering,
        permit: Permit,
    ) -> Result<()> {
        let codec = self.check_request(context, family)?;

        let mut batch = WriteBatch::new();
        let mut data_keys = Vec::with_capacity(keys.len());
        for key in keys {
            let key = codec.encode_key(&key)?;
            data_keys.push(key.clone());
            batch.delete(ColumnFamily::Raw, key);
        }

        self.write(context, batch, data_keys, ordering, permit).await
    }

    /// Writes `batch`. If `ordering` requires it, first takes the latches of `keys`, and holds them until the write
    /// ends.
    async fn write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        keys: Vec<Bytes>,
        ordering: WriteOrdering,
        permit: Permit,
    ) -> Result<()> {
        let permit = match ordering {
            WriteOrdering::Plain => permit,
            WriteOrdering::ForCas => permit.with_guard(self.latches.acquire(keys).await),
        };
        self.storage.async_write(context, batch, permit).await
    }
}

/// Returns one TTL per pair of a RawBatchPut. `ttls` holds one for each pair, one for all, or none. In the last case
/// `ttl`, which old clients send, applies to all.
pub fn expand_ttls(ttls: &[u64], ttl: u64, pairs: usize) -> Result<Vec<u64>> {
    match ttls {
        _ if ttls.len() == pairs => Ok(ttls.to_vec()),
        [] => Ok(vec![ttl; pairs]),
        [common_ttl] => Ok(vec![*common_ttl; pairs]),
        _ => Err(Error::TtlCountMismatch { ttls: ttls.len(), pairs }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_put_takes_no_ttl_one_for_all_or_one_for_each_pair() {
        assert_eq!(expand_ttls(&[], 7, 2).unwrap(), [7, 7]);
        assert_eq!(expand_ttls(&[5], 7, 2).unwrap(), [5, 5]);
        assert_eq!(expand_ttls(&[5, 6], 7, 2).unwrap(), [5, 6]);
        assert_eq!(expand_ttls(&[5], 7, 1).unwrap(), [5]);
        assert!(expand_ttls(&[5], 7, 0).unwrap().is_empty());
        let refused = expand_ttls(&[5, 6, 7], 0, 2).unwrap_err().to_string();
        assert!(refused.starts_with("3 TTLs for 2 keys"), "{refused}");
        assert!(expand_ttls(&[5, 6], 0, 3).is_err());
    }
}
