//! Operations on many keys: cuts them into batches by region and size, and sends the batches in parallel.

use bytes::Bytes;
use futures_util::future::join_all;
use skerry_proto::kvrpcpb::KvPair;
use skerry_proto::metapb::Region;

use crate::backoff::Backoff;
use crate::call::{RegionTarget, Reply};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::keys::KeyCodec;
use crate::message::StoreRequest;

/// Limits of one request. A larger one would hold up the other requests of its region.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_KEYS_MAX: usize = 4_096;
/// How many requests of one operation may be in flight at the same time.
const CONCURRENT_REQUESTS_MAX: usize = 64;

impl Client {
    /// Sends one request for as many of the sorted `items` as fit, starting with the first. Returns the items that were
    /// sent, and the reply.
    pub(crate) async fn call_first_batch<'a, T: BatchItem, R: StoreRequest>(
        &self,
        codec: KeyCodec,
        items: &'a [T],
        build: &(impl Fn(&[T]) -> R + Sync),
    ) -> Result<(&'a [T], Reply<R::Response>)> {
        let boundary = codec.to_boundary(items[0].key());
        let mut batch = items;
        let build = |region: &Region| {
            batch = first_batch(self, codec, region, items);
            build(batch)
        };
        let reply = self.call(RegionTarget::At(&boundary), build).await?;
        Ok((batch, reply))
    }

    /// Sends requests for all the sorted `items`, to their regions in parallel. Returns each batch with its reply.
    pub(crate) async fn call_batches<'a, T: BatchItem, R: StoreRequest>(
        &self,
        codec: KeyCodec,
        items: &'a [T],
        build: impl Fn(&[T]) -> R + Sync,
    ) -> Result<Vec<(&'a [T], Reply<R::Response>)>> {
        let mut waiting = self.split_into_batches(codec, items).await?;
        let mut replies = Vec::new();

        while !waiting.is_empty() {
            let wave: Vec<&[T]> =
                waiting.drain(..waiting.len().min(CONCURRENT_REQUESTS_MAX)).collect();
            let calls: Vec<_> =
                wave.iter().map(|batch| self.call_first_batch(codec, batch, &build)).collect();

            // Wait for all calls even if one fails: the outcome of an abandoned request would be unknown.
            let results = join_all(calls).await;

            let mut failure = None;
            for (batch, result) in wave.into_iter().zip(results) {
                match result {
                    Ok((sent, reply)) => {
                        // Items are left over if the region has split.
                        if sent.len() < batch.len() {
                            waiting.push(&batch[sent.len()..]);
                        }
                        replies.push((sent, reply));
                    }
                    // No other error may hide an unknown outcome from the caller.
                    Err(_) if matches!(failure, Some(Error::Unknown(_))) => {}
                    Err(error) => failure = Some(error),
                }
            }

            if let Some(error) = failure {
                let has_lost_attempt = replies.iter().any(|(_, reply)| reply.has_lost_attempt);
                return Err(if has_lost_attempt { error.into_unknown() } else { error });
            }
        }
        Ok(replies)
    }

    /// Cuts sorted items into batches that each fit one request, according to the cache.
    pub(crate) async fn split_into_batches<'a, T: BatchItem>(
        &self,
        codec: KeyCodec,
        mut items: &'a [T],
    ) -> Result<Vec<&'a [T]>> {
        let mut batches = Vec::new();
        while let Some(first) = items.first() {
            let route =
                self.route_at(&codec.to_boundary(first.key()), &mut Backoff::new(self)).await?;
            let batch = first_batch(self, codec, &route.region, items);
            batches.push(batch);
            items = &items[batch.len()..];
        }
        Ok(batches)
    }
}

/// An item of a request for many keys.
pub(crate) trait BatchItem: Sync {
    /// Returns the [wire key](crate::keys), which is the form that requests carry.
    fn key(&self) -> &Bytes;

    /// Returns the size of the value that a request carries along with the key.
    fn value_bytes(&self) -> usize {
        0
    }
}

impl BatchItem for Bytes {
    fn key(&self) -> &Bytes {
        self
    }
}

impl BatchItem for KvPair {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn value_bytes(&self) -> usize {
        self.value.len()
    }
}

/// Returns the leading items that lie in `region` and fit into one request. The first item is always included.
fn first_batch<'a, T: BatchItem>(
    client: &Client,
    codec: KeyCodec,
    region: &Region,
    items: &'a [T],
) -> &'a [T] {
    let count_in_region =
        items.partition_point(|item| region.contains_key(&codec.to_boundary(item.key())));
    if client.has_unlimited_batches {
        return &items[..count_in_region.max(1)];
    }

    let mut bytes = 0;
    let fitting = items[..count_in_region.min(BATCH_KEYS_MAX)].iter().take_while(|item| {
        bytes += item.key().len() + item.value_bytes();
        bytes <= BATCH_BYTES_MAX
    });
    &items[..fitting.count().max(1)]
}

/// Converts user keys to sorted, distinct wire keys.
pub(crate) fn sorted_keys(
    codec: KeyCodec,
    keys: impl IntoIterator<Item: AsRef<[u8]>>,
) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = keys.into_iter().map(|key| codec.to_wire(key.as_ref())).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
