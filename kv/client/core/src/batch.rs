//! Operations on many keys: cuts them into batches by region and size, and sends the batches in parallel.
//!
//! A batch's timeout counts from when it is sent, so it must not spend that time in a store's queue behind the other
//! batches. Each store therefore has a sliding window, and gets another batch when it has served one. An operation may
//! take any time, as long as it makes progress.
//!
//! **Invariant.** A store has at most three full batches of one operation in flight, however many regions it leads.
//! Checked by `a_large_operation_keeps_a_few_batches_in_flight_at_each_store`.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::select_all;
use skerry_proto::kvrpcpb::KvPair;
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;

use crate::backoff::Backoff;
use crate::call::{RegionTarget, Reply};
use crate::client::{BatchProgress, Client};
use crate::error::{Error, Result};
use crate::keys::KeyCodec;
use crate::message::StoreRequest;

/// Limits of one request. A larger one would hold up the other requests of its region.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BATCH_KEYS_MAX: usize = 4_096;
/// How many requests of one operation may be in flight at the same time.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// The total [cost](Batch::cost) of the batches that one operation may have in flight at one store. Three full batches
/// keep a store busy: one is evaluated, one replicated and one applied.
const STORE_WINDOW_COST: usize = 3 * BATCH_BYTES_MAX;

/// Items that fit into one request, according to the region cache.
pub(crate) struct Batch<'a, T> {
    pub(crate) items: &'a [T],
    /// The store that probably leads their region.
    store: StoreId,
    /// The work for that store, in bytes. Small keys count for more, so that every full batch costs about the same.
    cost: usize,
}

impl<'a, T: BatchItem> Batch<'a, T> {
    fn new(items: &'a [T], store: StoreId) -> Batch<'a, T> {
        let bytes: usize = items.iter().map(|item| item.key().len() + item.value_bytes()).sum();
        let cost = bytes.max(items.len() * (BATCH_BYTES_MAX / BATCH_KEYS_MAX));
        Batch { items, store, cost }
    }
}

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

    /// Sends requests for all the sorted `items`, to their regions in parallel. Returns each batch with its reply,
    /// in any order. After a failure, no further batch is sent.
    pub(crate) async fn call_batches<'a, T: BatchItem, R: StoreRequest>(
        &self,
        codec: KeyCodec,
        items: &'a [T],
        build: impl Fn(&[T]) -> R + Sync,
    ) -> Result<Vec<(&'a [T], Reply<R::Response>)>> {
        let mut waiting = self.split_into_batches(codec, items).await?;
        let mut in_flight = Vec::new();
        let mut cost_in_flight: BTreeMap<StoreId, usize> = BTreeMap::new();
        let mut replies = Vec::new();
        let mut progress = BatchProgress { method: R::METHOD, done: 0, total: items.len() };
        let mut failure = None;
        let build = &build;

        loop {
            // Send the batches that fit into their windows. One that exceeds a whole window is sent alone.
            waiting.retain(|&Batch { items, store, cost }| {
                let store_cost = cost_in_flight.entry(store).or_default();
                let is_window_full = *store_cost > 0 && *store_cost + cost > STORE_WINDOW_COST;
                if is_window_full || in_flight.len() == CONCURRENT_REQUESTS_MAX {
                    return true;
                }

                *store_cost += cost;
                in_flight.push(Box::pin(async move {
                    (Batch { items, store, cost }, self.call_first_batch(codec, items, build).await)
                }));
                false
            });

            // Wait for all calls even if one fails: the outcome of an abandoned request would be unknown.
            if in_flight.is_empty() {
                break;
            }
            let ((batch, result), _, unfinished) = select_all(in_flight).await;
            in_flight = unfinished;
            *cost_in_flight.entry(batch.store).or_default() -= batch.cost;

            match result {
                Ok((sent, reply)) => {
                    // Items are left over if the region has split.
                    if sent.len() < batch.items.len() {
                        waiting.push(Batch::new(&batch.items[sent.len()..], batch.store));
                    }
                    replies.push((sent, reply));

                    progress.done += sent.len();
                    if let Some(report) = &self.report_progress {
                        report(progress);
                    }
                }
                // No other error may hide an unknown outcome from the caller.
                Err(_) if matches!(failure, Some(Error::Unknown(_))) => {}
                Err(error) => failure = Some(error),
            }
            if failure.is_some() {
                waiting.clear();
            }
        }

        if let Some(error) = failure {
            let has_lost_attempt = replies.iter().any(|(_, reply)| reply.has_lost_attempt);
            return Err(if has_lost_attempt { error.into_unknown() } else { error });
        }
        assert_eq!(progress.done, items.len(), "each item is served exactly once");
        Ok(replies)
    }

    /// Cuts sorted items into batches that each fit one request, according to the cache.
    pub(crate) async fn split_into_batches<'a, T: BatchItem>(
        &self,
        codec: KeyCodec,
        mut items: &'a [T],
    ) -> Result<Vec<Batch<'a, T>>> {
        let mut batches = Vec::new();
        while let Some(first) = items.first() {
            let route =
                self.route_at(&codec.to_boundary(first.key()), &mut Backoff::new(self)).await?;
            let batch = first_batch(self, codec, &route.region, items);
            batches.push(Batch::new(batch, route.peer.store()));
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
