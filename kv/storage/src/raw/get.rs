//! RawGet, RawBatchGet and RawGetKeyTTL: point reads of values and their remaining TTLs.

use bytes::Bytes;
use skerry_proto::kvrpcpb::KvPair;
use skerry_raftstore::engine::ColumnFamily;

use super::value::StoredValue;
use super::{INLINE_KEYS_MAX, RawStore};
use crate::account::{self, ResponseSize};
use crate::error::Result;
use crate::storage::read_pool::{ReadJob, SLICE_BYTES, SLICE_KEYS, try_read_cached};
use crate::storage::{RegionView, RequestContext, check_key, read_key};

/// The size of a pair in a response, in addition to its key and value.
const PAIR_OVERHEAD_BYTES: usize = 64;

impl RawStore {
    /// Returns the value of `key`. Avoids the cost of a view if the storage can serve the read directly.
    pub async fn get(
        &self,
        context: &RequestContext,
        family: &str,
        key: &[u8],
    ) -> Result<Option<Bytes>> {
        Ok(self.get_live(context, family, key).await?.map(|(value, _)| value.user_value))
    }

    /// Returns the pairs that exist, all from one view. They are in request order, which clients rely on.
    pub async fn batch_get(
        &self,
        context: &RequestContext,
        family: &str,
        keys: Vec<Bytes>,
    ) -> Result<Vec<KvPair>> {
        let codec = self.check_request(context, family)?;
        let now_seconds = self.now_seconds();
        let view = self.storage.async_snapshot(context).await?;

        let mut data_keys = Vec::with_capacity(keys.len());
        for key in &keys {
            let data_key = codec.encode_key(key)?;
            check_key(&view.region, &data_key)?;
            data_keys.push(data_key);
        }

        let is_large = keys.len() > INLINE_KEYS_MAX;
        let pairs = Vec::with_capacity(keys.len());
        let keys = keys.into_iter().zip(data_keys).collect::<Vec<_>>().into_iter();
        let response =
            BoundedPairs { pairs, size: ResponseSize::new(self.limits.response_bytes_max) };
        let job = BatchGetJob { view, keys, now_seconds, response };
        if is_large {
            self.read_pool.run(job).await
        } else {
            // A few keys can still have large values.
            self.read_pool.run_short_first(move || job.clone()).await
        }
    }

    /// Reads one data key, and charges its value.
    pub(super) async fn read_stored(&self, view: RegionView, key: Bytes) -> Result<Option<Bytes>> {
        self.read_pool
            .run_short(move || charge_value(read_key(&view, ColumnFamily::Raw, &key)?))
            .await?
    }

    /// Returns the unexpired value of `key`, and the time in seconds at which its expiry was checked.
    pub(super) async fn get_live(
        &self,
        context: &RequestContext,
        family: &str,
        key: &[u8],
    ) -> Result<Option<(StoredValue, u64)>> {
        let key = self.check_request(context, family)?.encode_key(key)?;

        // Take a view only if the direct read needs the disk, or the storage cannot serve it.
        let stored =
            match try_read_cached(|| self.storage.try_get(context, ColumnFamily::Raw, &key)) {
                Some(Some(stored)) => charge_value(stored?)?,
                _ => self.read_stored(self.storage.async_snapshot(context).await?, key).await?,
            };

        let now_seconds = self.now_seconds();
        let value = StoredValue::decode_live(stored, now_seconds)?;
        Ok(value.map(|value| (value, now_seconds)))
    }

    /// Returns the seconds until `key` expires, at most its original TTL. Returns 0 if it never expires, and `None` if
    /// it is absent.
    pub async fn key_ttl(
        &self,
        context: &RequestContext,
        family: &str,
        key: &[u8],
    ) -> Result<Option<u64>> {
        // Read the clock only once. A pair that expired between two readings would report 0, which means "never".
        let live = self.get_live(context, family, key).await?;
        Ok(live.map(|(value, now_seconds)| value.ttl_at(now_seconds)))
    }
}

/// Charges the size of `value` to the request's account, and returns the value.
fn charge_value(value: Option<Bytes>) -> Result<Option<Bytes>> {
    account::charge(value.as_ref().map_or(0, Bytes::len))?;
    Ok(value)
}

/// The pairs of a response, with a size limit.
#[derive(Clone)]
pub(super) struct BoundedPairs {
    pub(super) pairs: Vec<KvPair>,
    pub(super) size: ResponseSize,
}

impl BoundedPairs {
    /// Adds a pair. Fails if the response becomes too large.
    pub(super) fn push(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.size.add(key.len() + value.len() + PAIR_OVERHEAD_BYTES)?;
        self.pairs.push(KvPair { key, value, ..Default::default() });
        Ok(())
    }
}

/// Looks up the keys of a batch, one slice at a time.
#[derive(Clone)]
struct BatchGetJob {
    view: RegionView,
    /// The keys left to read, each as client key and data key.
    keys: std::vec::IntoIter<(Bytes, Bytes)>,
    now_seconds: u64,
    response: BoundedPairs,
}

impl ReadJob for BatchGetJob {
    type Output = Vec<KvPair>;

    fn run_slice(&mut self) -> Result<Option<Vec<KvPair>>> {
        let mut keys_read = 0;
        let mut bytes_read = 0;
        for (key, data_key) in self.keys.by_ref().take(SLICE_KEYS) {
            let stored = self.view.data.get(ColumnFamily::Raw, &data_key)?;
            keys_read += 1;
            bytes_read += (data_key.len() + stored.as_ref().map_or(0, Bytes::len)) as u64;

            if let Some(value) = StoredValue::decode_live(stored, self.now_seconds)? {
                self.response.push(key, value.user_value)?;
            }
            if bytes_read >= SLICE_BYTES as u64 {
                break;
            }
        }

        self.view.reads.record(keys_read, bytes_read);
        let is_finished = self.keys.as_slice().is_empty();
        Ok(is_finished.then(|| std::mem::take(&mut self.response.pairs)))
    }
}
