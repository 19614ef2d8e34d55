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
/// Requests of one operation that are in flight together.
const CONCURRENT_REQUESTS_MAX: usize = 64;

impl Client {
    /// Sends one request for as many of the sorted `items` as fit, starting with the first. Returns which these were.
    pub(crate) async fn call_first_batch<'a, T: BatchItem, R: StoreRequest>(
        &self,
        form: KeyCodec,
        items: &'a [T],
        build: &(impl Fn(&[T]) -> R + Sync),
    ) -> Result<(&'a [T], Reply<R::Response>)> {
        let boundary = form.to_boundary(items[0].key());
        let mut batch = items;
        let build = |region: &Region| {
            batch = first_batch(self, form, region, items);
            build(batch)
        };
        let reply = self.call(RegionTarget::At(&boundary), build).await?;
        Ok((batch, reply))
    }

    /// Sends requests for all the sorted `items`, to their regions in parallel. Returns each batch with its reply.
    pub(crate) async fn call_batches<'a, T: BatchItem, R: StoreRequest>(
        &self,
        form: KeyCodec,
        items: &'a [T],
        build: impl Fn(&[T]) -> R + Sync,
    ) -> Result<Vec<(&'a [T], Reply<R::Response>)>> {
        let mut waiting = self.split_into_batches(form, items).await?;
        let mut replies = Vec::new();
        while !waiting.is_empty() {
            let wave: Vec<&[T]> =
                waiting.drain(..waiting.len().min(CONCURRENT_REQUESTS_MAX)).collect();
            let calls: Vec<_> =
                wave.iter().map(|batch| self.call_first_batch(form, batch, &build)).collect();
            let mut failure = None;
            // Wait for all of them even if one fails: the outcome of an abandoned request would be unknown.
            let results = join_all(calls).await;
            for (batch, result) in wave.into_iter().zip(results) {
                match result {
                    Ok((sent, reply)) => {
                        // Items are left over if the region has split.
                        waiting.extend(Some(&batch[sent.len()..]).filter(|rest| !rest.is_empty()));
                        replies.push((sent, reply));
                    }
                    Err(_) if matches!(failure, Some(Error::Unknown(_))) => {}
                    Err(error) => failure = Some(error),
                }
            }
            if let Some(error) = failure {
                let after_loss = replies.iter().any(|(_, reply)| reply.has_lost_attempt);
                return Err(if after_loss { error.into_unknown() } else { error });
            }
        }
        Ok(replies)
    }

    /// Cuts sorted items into batches that each fit one request, according to the cache.
    pub(crate) async fn split_into_batches<'a, T: BatchItem>(
        &self,
        form: KeyCodec,
        mut items: &'a [T],
    ) -> Result<Vec<&'a [T]>> {
        let mut batches = Vec::new();
        while let Some(first) = items.first() {
            let route =
                self.route_at(&form.to_boundary(first.key()), &mut Backoff::new(self)).await?;
            let batch = first_batch(self, form, &route.region, items);
            batches.push(batch);
            items = &items[batch.len()..];
        }
        Ok(batches)
    }
}

/// An item of a request for many keys.
pub(crate) trait BatchItem: Sync {
    /// Returns the wire key.
    fn key(&self) -> &Bytes;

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

/// Returns the leading items that lie in `region` and fit one request; at least one.
fn first_batch<'a, T: BatchItem>(
    client: &Client,
    form: KeyCodec,
    region: &Region,
    items: &'a [T],
) -> &'a [T] {
    let inside = items.partition_point(|item| region.contains_key(&form.to_boundary(item.key())));
    if client.has_unlimited_batches {
        return &items[..inside.max(1)];
    }
    let mut bytes = 0;
    let fitting = items[..inside.min(BATCH_KEYS_MAX)].iter().take_while(|item| {
        bytes += item.key().len() + item.value_bytes();
        bytes <= BATCH_BYTES_MAX
    });
    &items[..fitting.count().max(1)]
}

/// Converts user keys to sorted, distinct wire keys.
pub(crate) fn sorted_keys(
    form: KeyCodec,
    keys: impl IntoIterator<Item: AsRef<[u8]>>,
) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = keys.into_iter().map(|key| form.to_wire(key.as_ref())).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}
