//! Reads and writes the keys of an etcd tenant. The requests go to the main ports of the stores, so they need the admin
//! role, but neither an etcd port nor the tenant's own certificate.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use skerry_admin::etcd::{EtcdAdmin, is_etcd_error};
use skerry_client::{Pair, Scan, Swapped};
use skerry_client_core::grpc::describe_status;
use skerry_proto::etcd::DEFAULT_NAME;
use skerry_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::range_request::SortOrder;
use skerry_proto::etcdserverpb::request_op::Request;
use skerry_proto::etcdserverpb::response_op::Response;
use skerry_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, TxnResponse,
};
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use tonic::{Code, Status};

use crate::ctl::connection::Connection;
use crate::error::{Error, Result};

/// The most keys that one request of a scan reads.
const PAGE_KEYS_MAX: usize = 4_096;
/// The limits of one transaction of a load. Both are well below etcd's defaults.
const BATCH_KEYS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 256 << 10;

/// An etcd tenant. In all methods, `None` as a revision means the latest one.
pub(in crate::ctl) struct Tenant {
    pub(in crate::ctl) name: String,
    pub(super) id: u32,
    pub(super) admin: EtcdAdmin,
}

impl Tenant {
    pub(in crate::ctl) async fn open(connection: &Connection, name: &str) -> Result<Tenant> {
        let admin = EtcdAdmin::new(Arc::clone(&connection.scheduler), connection.http.clone());
        let info = match admin.get(name).await {
            // As on the etcd port, the first request creates the default tenant. Another client may be faster.
            Err(skerry_admin::Error::Refused(_)) if name == DEFAULT_NAME => {
                let new = NewEtcdTenant { name: name.to_string(), ..NewEtcdTenant::default() };
                match admin.create(new).await {
                    Ok(info) => info,
                    Err(error) => admin.get(name).await.or(Err(error))?,
                }
            }
            result => result?,
        };
        Ok(Tenant { name: info.name, id: info.id, admin })
    }

    /// Opens the default tenant, but does not create it.
    pub(super) async fn existing_default(connection: &Connection) -> Result<Tenant> {
        let admin = EtcdAdmin::new(Arc::clone(&connection.scheduler), connection.http.clone());
        let info = admin.get(DEFAULT_NAME).await?;
        Ok(Tenant { name: info.name, id: info.id, admin })
    }

    pub(super) async fn latest_revision(&self) -> Result<i64> {
        let response =
            self.range(RangeRequest { count_only: true, ..key_request(b"\0", None) }).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Reads keys, all at the same revision.
    pub(super) async fn get_many(
        &self,
        keys: &[Vec<u8>],
        mut revision: Option<i64>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let mut values = BTreeMap::new();
        for key in keys {
            let response = self.range(key_request(key, revision)).await?;
            // The first response fixes the revision for the other keys.
            revision.get_or_insert(response.header.unwrap_or_default().revision);
            values.extend(response.kvs.into_iter().map(into_pair));
        }
        Ok(values)
    }

    /// Reads a range in pages, all at the same revision, and passes each pair to `visit` until that breaks.
    pub(super) async fn scan(
        &self,
        scan: &Scan,
        mut revision: Option<i64>,
        mut visit: impl FnMut(Pair) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut keys_left = scan.limit.unwrap_or(usize::MAX);
        let mut page_keys = keys_left.min(PAGE_KEYS_MAX);
        let mut remaining = scan.clone();

        while keys_left > 0 {
            let mut request = range_request(&remaining, revision);
            request.limit = page_keys.min(keys_left) as i64;
            let page = match self.admin.range(self.id, request).await {
                // etcd's API cannot limit a page by bytes, so a page may be refused as too large.
                Err(status) if status.code() == Code::ResourceExhausted && page_keys > 1 => {
                    page_keys /= 2;
                    continue;
                }
                page => page.map_err(read_error)?,
            };
            revision.get_or_insert(page.header.unwrap_or_default().revision);
            keys_left = keys_left.saturating_sub(page.kvs.len());

            let Some(last_key) = page.kvs.last().map(|kv| kv.key.to_vec()) else { break };
            let flow = page.kvs.into_iter().map(into_pair).try_for_each(&mut visit);
            if flow.is_break() || !page.more {
                break;
            }
            // The end of a range is exclusive, and appending a zero byte gives the next possible key.
            if scan.reverse {
                remaining.end = last_key;
            } else {
                remaining.start = [&last_key[..], b"\0"].concat();
            }
        }
        Ok(())
    }

    pub(super) async fn count(&self, scan: &Scan, revision: Option<i64>) -> Result<usize> {
        let request = RangeRequest { count_only: true, ..range_request(scan, revision) };
        Ok(usize::try_from(self.range(request).await?.count)?)
    }

    /// Returns up to `limit` versions of a key, newest first, back to its creation or to the last compaction.
    pub(super) async fn versions(&self, key: &[u8], limit: usize) -> Result<Vec<KeyValue>> {
        let mut versions = Vec::new();
        let mut revision = None;
        while versions.len() < limit {
            let mut response = match self.admin.range(self.id, key_request(key, revision)).await {
                Err(status) if is_etcd_error(&status, skerry_etcd::Error::COMPACTED) => break,
                response => response.map_err(read_error)?,
            };
            let Some(version) = response.kvs.pop() else { break };
            // etcd cannot list versions, so read the key as it was just before this one.
            revision = Some(version.mod_revision - 1);
            versions.push(version);
        }
        Ok(versions)
    }

    /// Writes pairs atomically.
    pub(super) async fn put_many(&self, pairs: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<()> {
        let puts = pairs.iter().map(|(key, value)| Request::RequestPut(put_request(key, value)));
        self.write(puts.collect()).await?;
        Ok(())
    }

    /// Writes any number of pairs, in several transactions.
    pub(super) async fn load(&self, pairs: BTreeMap<Vec<u8>, Vec<u8>>) -> Result<()> {
        let mut batch = BTreeMap::new();
        let mut batch_bytes = 0;
        for (key, value) in pairs {
            let bytes = key.len() + value.len();
            let is_full = batch.len() == BATCH_KEYS_MAX || batch_bytes + bytes > BATCH_BYTES_MAX;
            // A pair above the size limit gets a transaction of its own.
            if is_full && !batch.is_empty() {
                self.put_many(&batch).await?;
                batch.clear();
                batch_bytes = 0;
            }

            batch.insert(key, value);
            batch_bytes += bytes;
        }
        self.put_many(&batch).await
    }

    /// Deletes keys atomically.
    pub(super) async fn delete_many(&self, keys: &[Vec<u8>]) -> Result<()> {
        self.write(keys.iter().map(|key| delete_request(key_request(key, None))).collect()).await?;
        Ok(())
    }

    /// Deletes a range atomically. Returns how many keys it had.
    pub(super) async fn delete_range(&self, scan: &Scan) -> Result<usize> {
        let response = self.write(vec![delete_request(range_request(scan, None))]).await?;
        match first_response(response) {
            Some(Response::ResponseDeleteRange(deletion)) => Ok(usize::try_from(deletion.deleted)?),
            _ => Err(Error("unexpected response to a deletion".to_string())),
        }
    }

    /// Sets a key if its value is `old`. The key keeps its lease.
    pub(super) async fn compare_and_swap(
        &self,
        key: &[u8],
        old: Option<&[u8]>,
        new: &[u8],
    ) -> Result<Swapped> {
        let (target, expected) = match old {
            Some(old) => (CompareTarget::Value, TargetUnion::Value(Bytes::copy_from_slice(old))),
            // A key that does not exist has version 0.
            None => (CompareTarget::Version, TargetUnion::Version(0)),
        };
        let is_equal = Compare {
            key: Bytes::copy_from_slice(key),
            target: target.into(),
            target_union: Some(expected),
            ..Compare::default()
        };
        // etcd refuses `ignore_lease` for a key that does not exist.
        let put = PutRequest { ignore_lease: old.is_some(), ..put_request(key, new) };
        let request = TxnRequest {
            compare: vec![is_equal],
            success: vec![operation(Request::RequestPut(put))],
            failure: vec![operation(Request::RequestRange(key_request(key, None)))],
        };

        match first_response(self.admin.txn(self.id, request).await?) {
            Some(Response::ResponsePut(_)) => Ok(Swapped::Yes),
            Some(Response::ResponseRange(current)) => {
                Ok(Swapped::No(current.kvs.first().map(|kv| kv.value.to_vec())))
            }
            _ => Err(Error("unexpected response to a compare-and-swap".to_string())),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.admin.range(self.id, request).await.map_err(read_error)
    }

    async fn write(&self, requests: Vec<Request>) -> Result<TxnResponse> {
        let success = requests.into_iter().map(operation).collect();
        Ok(self.admin.txn(self.id, TxnRequest { success, ..TxnRequest::default() }).await?)
    }
}

fn key_request(key: &[u8], revision: Option<i64>) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(key),
        revision: revision.unwrap_or(0),
        ..RangeRequest::default()
    }
}

fn range_request(scan: &Scan, revision: Option<i64>) -> RangeRequest {
    // etcd's lowest key is a zero byte, but as the end of a range that byte means "unbounded". So a range that really
    // ends there is replaced with another empty one.
    let start: &[u8] = if scan.start.is_empty() { b"\0" } else { &scan.start };
    let (start, end) = match &scan.end[..] {
        [] => (start, &b"\0"[..]),
        [0] => (&b"\x01"[..], &b"\x01"[..]),
        end => (start, end),
    };

    let order = if scan.reverse { SortOrder::Descend } else { SortOrder::None };
    RangeRequest {
        range_end: Bytes::copy_from_slice(end),
        sort_order: order.into(),
        keys_only: scan.keys_only,
        ..key_request(start, revision)
    }
}

fn put_request(key: &[u8], value: &[u8]) -> PutRequest {
    PutRequest {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        ..PutRequest::default()
    }
}

/// Returns the request that deletes the keys which `range` reads.
fn delete_request(range: RangeRequest) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: range.key,
        range_end: range.range_end,
        prev_kv: false,
    })
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn first_response(response: TxnResponse) -> Option<Response> {
    response.responses.into_iter().next()?.response
}

fn into_pair(kv: KeyValue) -> Pair {
    (kv.key.into(), kv.value.into())
}

fn read_error(status: Status) -> Error {
    Error(describe_status(&status))
}
