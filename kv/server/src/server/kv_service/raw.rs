//! The raw calls. Each runs on [`RawStore`](skerry_storage::raw::RawStore).
//!
//! A reply without an `error` field carries the text of an error in its first pair, where clients look for it.

use bytes::Bytes;
use futures_util::future::Either;
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_storage::error::Error;
use skerry_storage::raw::put::expand_ttls;
use skerry_storage::raw::{CompareAndSwap, Put, Scan, Swap, WriteOrdering};
use tonic::{Request, Response};

use super::call::{Call, finish};
use super::txn::{error_pair, is_skerry_client};
use super::{Handlers, Reply};

impl Handlers {
    pub(super) async fn raw_get(&self, request: Request<RawGetRequest>) -> Reply<RawGetResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let result = call.read(self.raw.get(&call.context, &request.cf, &request.key)).await;
        finish(
            result,
            |value| RawGetResponse {
                not_found: value.is_none(),
                value: value.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawGetResponse { region_error, error, ..Default::default() },
        )
    }

    pub(super) async fn raw_batch_get(
        &self,
        request: Request<RawBatchGetRequest>,
    ) -> Reply<RawBatchGetResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = self.raw.batch_get(&call.context, &request.cf, request.keys);
        finish_pairs(call.read(read).await, |region_error, pairs| RawBatchGetResponse {
            region_error,
            pairs,
        })
    }

    pub(super) async fn raw_put(&self, request: Request<RawPutRequest>) -> Reply<RawPutResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawPutRequest { key, value, cf, ttl, for_cas, .. } = request;
        let bytes = key.len() + value.len();
        let puts = vec![Put { key, value, ttl_seconds: ttl }];
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.put(&call.context, &cf, puts, ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawPutResponse::default(),
            |region_error, error| RawPutResponse { region_error, error },
        )
    }

    pub(super) async fn raw_batch_put(
        &self,
        request: Request<RawBatchPutRequest>,
    ) -> Reply<RawBatchPutResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawBatchPutRequest { pairs, cf, ttl, ttls, for_cas, .. } = request;
        let bytes = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = async |permit| {
            let ttls = expand_ttls(&ttls, ttl, pairs.len())?;
            let puts = pairs.into_iter().zip(ttls).map(|(pair, ttl_seconds)| Put {
                key: pair.key,
                value: pair.value,
                ttl_seconds,
            });
            self.raw.put(&call.context, &cf, puts.collect(), ordering, permit).await
        };

        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawBatchPutResponse::default(),
            |region_error, error| RawBatchPutResponse { region_error, error },
        )
    }

    pub(super) async fn raw_delete(
        &self,
        request: Request<RawDeleteRequest>,
    ) -> Reply<RawDeleteResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawDeleteRequest { key, cf, for_cas, .. } = request;
        let bytes = key.len();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.delete(&call.context, &cf, vec![key], ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawDeleteResponse::default(),
            |region_error, error| RawDeleteResponse { region_error, error },
        )
    }

    pub(super) async fn raw_batch_delete(
        &self,
        request: Request<RawBatchDeleteRequest>,
    ) -> Reply<RawBatchDeleteResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawBatchDeleteRequest { keys, cf, for_cas, .. } = request;
        let bytes = keys.iter().map(Bytes::len).sum();
        let ordering = WriteOrdering::from_wire(for_cas);

        let write = |permit| self.raw.delete(&call.context, &cf, keys, ordering, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawBatchDeleteResponse::default(),
            |region_error, error| RawBatchDeleteResponse { region_error, error },
        )
    }

    pub(super) async fn raw_scan(
        &self,
        request: Request<RawScanRequest>,
    ) -> Reply<RawScanResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let scan = Scan {
            ranges: vec![KeyRange { start_key: request.start_key, end_key: request.end_key }],
            limit: request.limit,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let result = call.read(self.raw.scan(&call.context, &request.cf, scan)).await;
        finish_pairs(result, |region_error, kvs| RawScanResponse { region_error, kvs })
    }

    pub(super) async fn raw_batch_scan(
        &self,
        request: Request<RawBatchScanRequest>,
    ) -> Reply<RawBatchScanResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let scan = Scan {
            ranges: request.ranges,
            limit: request.each_limit,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let result = call.read(self.raw.scan(&call.context, &request.cf, scan)).await;
        finish_pairs(result, |region_error, kvs| RawBatchScanResponse { region_error, kvs })
    }

    pub(super) async fn raw_delete_range(
        &self,
        request: Request<RawDeleteRangeRequest>,
    ) -> Reply<RawDeleteRangeResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawDeleteRangeRequest { context, start_key, end_key, cf } = request;
        let bytes = start_key.len() + end_key.len();
        let range = (&start_key[..], &end_key[..]);

        // TiKV's clients stay within one keyspace, but another store that serves `UnsafeDestroyRange` may not.
        let write = |permit| {
            if is_skerry_client(&context) {
                Either::Left(self.raw.delete_range_across_keyspaces(
                    &call.context,
                    &cf,
                    range,
                    permit,
                ))
            } else {
                Either::Right(self.raw.delete_range(&call.context, &cf, range, permit))
            }
        };
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |()| RawDeleteRangeResponse::default(),
            |region_error, error| RawDeleteRangeResponse { region_error, error },
        )
    }

    pub(super) async fn raw_get_key_ttl(
        &self,
        request: Request<RawGetKeyTtlRequest>,
    ) -> Reply<RawGetKeyTtlResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let result = call.read(self.raw.key_ttl(&call.context, &request.cf, &request.key)).await;
        finish(
            result,
            |ttl| RawGetKeyTtlResponse {
                not_found: ttl.is_none(),
                ttl: ttl.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawGetKeyTtlResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }

    pub(super) async fn raw_compare_and_swap(
        &self,
        request: Request<RawCasRequest>,
    ) -> Reply<RawCasResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let RawCasRequest { key, value, cf, ttl, .. } = request;
        let bytes = key.len() + value.len();
        let expected = if request.previous_not_exist { None } else { Some(request.previous_value) };
        let swap = if request.delete {
            Swap::Delete
        } else if request.keep_ttl {
            Swap::PutKeepingTtl { value }
        } else {
            Swap::Put { value, ttl_seconds: ttl }
        };
        let command = CompareAndSwap { key, expected, swap };

        let write = |permit| self.raw.compare_and_swap(&call.context, &cf, command, permit);
        finish(
            call.write_raw(&self.raw, bytes, write).await,
            |swapped| RawCasResponse {
                succeed: swapped.succeeded,
                previous_not_exist: swapped.previous.is_none(),
                previous_value: swapped.previous.unwrap_or_default(),
                ..Default::default()
            },
            |region_error, error| RawCasResponse { region_error, error, ..Default::default() },
        )
    }

    pub(super) async fn raw_checksum(
        &self,
        request: Request<RawChecksumRequest>,
    ) -> Reply<RawChecksumResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let ranges = request.ranges;
        let result = call.read(self.raw.checksum(&call.context, request.algorithm, ranges)).await;
        finish(
            result,
            |sum| RawChecksumResponse {
                checksum: sum.checksum,
                total_kvs: sum.total_pairs,
                total_bytes: sum.total_bytes,
                ..Default::default()
            },
            |region_error, error| RawChecksumResponse { region_error, error, ..Default::default() },
        )
    }
}

/// Builds the reply of a call that returns raw pairs. Clients do not check these pairs for errors, and would take an
/// error pair for the complete result. So an oversized reply becomes a region error of a kind that clients pass on to
/// the application without retrying.
fn finish_pairs<R>(
    result: skerry_storage::Result<Vec<KvPair>>,
    build_response: impl Fn(Option<errorpb::Error>, Vec<KvPair>) -> R,
) -> Reply<R> {
    if let Err(error @ Error::ResponseTooLarge { bytes_max }) = &result {
        let error = errorpb::Error {
            message: error.to_string(),
            raft_entry_too_large: Some(errorpb::RaftEntryTooLarge {
                entry_size: *bytes_max as u64,
                ..Default::default()
            }),
            ..Default::default()
        };
        return Ok(Response::new(build_response(Some(error), Vec::new())));
    }

    finish(
        result,
        |pairs| build_response(None, pairs),
        |region_error, abort| {
            let error = (!abort.is_empty()).then(|| KeyError { abort, ..Default::default() });
            build_response(region_error, error_pair(&error))
        },
    )
}
