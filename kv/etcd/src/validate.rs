//! The checks of a request that need no data, with etcd's limits and errors. `store` runs them first.

use std::collections::BTreeSet;

use bytes::Bytes;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::{HistoryEntry, Load};
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::{KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::error::{Error, Result, require};
use crate::host::Config;
use crate::range_set::RangeSet;
use crate::reader::key_range;

/// etcd's limit on the TTL of a lease.
pub(crate) const TTL_S_MAX: i64 = 9_000_000_000;
/// The bound on loaded revisions and versions. It is low enough that later writes cannot overflow them. It leaves room
/// for the writes and restores of tenants that version 0.2.0 has imported with numbers up to 2^62.
const REVISION_MAX: i64 = 3 << 61;
/// The bound on imported revisions and versions. No amount of writing takes them from here to [`REVISION_MAX`].
pub(crate) const IMPORTED_REVISION_MAX: i64 = 1 << 53;
/// The bound on the imported revision of users and roles. An auth stamp has 31 bits for it.
const IMPORTED_AUTH_REVISION_MAX: u64 = 1 << 30;
/// How far a loaded key with its value may exceed the limit of a load. A request may exceed it by twice as much, so
/// that the pair still fits once later writes have given it a lease and longer revisions.
const LOAD_EXTRA_BYTES: usize = 128;

/// Checks that a request is well formed and within the size limits.
///
/// `ops_max` returns the maximum number of compares or operations in a list of a transaction. The longest list of each
/// enclosing transaction counts towards it.
pub(crate) fn validate(
    request: &Request,
    config: &Config,
    ops_max: impl FnOnce() -> u32,
) -> Result<()> {
    let mut bytes_max = config.request_bytes_max;
    match request {
        Request::Range(request) => return check_range(request),
        Request::Put(request) => check_put(request)?,
        Request::DeleteRange(request) => check_key(&request.key)?,
        Request::Txn(request) => {
            check_txn(request, ops_max() as usize)?;
            check_no_duplicate_keys(&request.success)?;
            check_no_duplicate_keys(&request.failure)?;
        }
        Request::Load(request) => {
            check_load(request)?;
            let pair_bytes_max = config.load_bytes_max + LOAD_EXTRA_BYTES;
            let fits = |kv: &KeyValue| kv.key.len() + kv.value.len() <= pair_bytes_max;
            require(loaded_pairs(request).all(fits), Error::REQUEST_TOO_LARGE)?;
            bytes_max = pair_bytes_max + LOAD_EXTRA_BYTES;
        }
        _ => {}
    }

    require(request.encoded_len() <= bytes_max, Error::REQUEST_TOO_LARGE)
}

fn check_no_duplicate_keys(branch: &[RequestOp]) -> Result<()> {
    WriteSet::from_branch(branch).map(drop)
}

fn check_key(key: &[u8]) -> Result<()> {
    require(!key.is_empty(), Error::EMPTY_KEY)
}

pub(crate) fn check_range(request: &RangeRequest) -> Result<()> {
    check_key(&request.key)?;
    let is_known =
        SortOrder::is_valid(request.sort_order) && SortTarget::is_valid(request.sort_target);
    require(is_known, Error::INVALID_SORT_OPTION)
}

fn check_put(request: &PutRequest) -> Result<()> {
    check_key(&request.key)?;
    require(!request.ignore_value || request.value.is_empty(), Error::VALUE_PROVIDED)?;
    require(!request.ignore_lease || request.lease == 0, Error::LEASE_PROVIDED)
}

fn check_txn(TxnRequest { compare, success, failure }: &TxnRequest, ops_max: usize) -> Result<()> {
    let longest = compare.len().max(success.len()).max(failure.len());
    require(longest <= ops_max, Error::TOO_MANY_OPS)?;

    for comparison in compare {
        check_key(&comparison.key)?;
    }
    for op in success.iter().chain(failure) {
        match &op.request {
            Some(Op::RequestRange(request)) => check_range(request)?,
            Some(Op::RequestPut(request)) => check_put(request)?,
            Some(Op::RequestDeleteRange(request)) => check_key(&request.key)?,
            Some(Op::RequestTxn(request)) => check_txn(request, ops_max - longest)?,
            None => return Err(Error::KEY_NOT_FOUND),
        }
    }
    Ok(())
}

/// Checks a request of a restore or an import. It may have only one of keys, changes and history, and `clear` and
/// `auth` must each stand alone.
pub fn check_load(load: &Load) -> Result<()> {
    let Load { leases, kvs, revision, changes, clear, history, compacted, auth } = load;
    for kv in kvs.iter().chain(changes) {
        check_key(&kv.key)?;
    }

    let in_range = |number: i64| (1..REVISION_MAX).contains(&number);
    let is_valid_put = |kv: &KeyValue| {
        in_range(kv.create_revision) && in_range(kv.mod_revision) && in_range(kv.version)
    };
    let is_valid_delete =
        |kv: &KeyValue| kv.version == 0 && kv.lease == 0 && in_range(kv.mod_revision);
    let is_valid_entry = |entry: &HistoryEntry| {
        let Some(kv) = &entry.kv else { return false };
        !kv.key.is_empty()
            && (is_valid_put(kv) || is_valid_delete(kv))
            && entry.ordinal < REVISION_MAX as u64
    };

    let is_valid = kvs.iter().all(is_valid_put)
        && changes.iter().all(|kv| is_valid_put(kv) || is_valid_delete(kv))
        && (0..REVISION_MAX).contains(revision)
        && (kvs.is_empty() || changes.is_empty())
        && (auth.is_none() || *load == Load { auth: auth.clone(), ..Load::default() })
        && history.iter().all(is_valid_entry)
        && (history.is_empty() || (kvs.is_empty() && changes.is_empty() && *revision == 0))
        && compacted.is_none_or(|compacted| (0..=*revision).contains(&compacted))
        && (!clear || *load == Load { clear: true, ..Load::default() })
        && leases.iter().all(|lease| lease.id != 0 && (1..=TTL_S_MAX).contains(&lease.ttl_s));
    require(is_valid, Error::INVALID_LOAD)
}

/// Checks data from outside the cluster. Its bounds are far below those of a restore, so that the tenant can still be
/// restored after any number of writes.
pub fn check_import(load: &Load) -> Result<()> {
    check_load(load)?;

    let numbers =
        loaded_pairs(load).flat_map(|kv| [kv.create_revision, kv.mod_revision, kv.version]);
    let auth_revision = load.auth.as_ref().map_or(0, |auth| auth.revision);
    let has_room = numbers.fold(load.revision, i64::max) < IMPORTED_REVISION_MAX
        && auth_revision < IMPORTED_AUTH_REVISION_MAX;
    require(has_room, Error::IMPORT_OUT_OF_RANGE)
}

fn loaded_pairs(load: &Load) -> impl Iterator<Item = &KeyValue> {
    let history = load.history.iter().flat_map(|entry| &entry.kv);
    load.kvs.iter().chain(&load.changes).chain(history)
}

/// The keys and ranges that a branch of a transaction may write.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: RangeSet,
}

impl<'a> WriteSet<'a> {
    /// Collects the writes of a branch. Fails if a key may be put twice, or both put and deleted. As in etcd, a put
    /// does not conflict with a delete of an unbounded range, or with a delete in a later nested transaction.
    fn from_branch(branch: &'a [RequestOp]) -> Result<WriteSet<'a>> {
        let mut writes = WriteSet::default();
        let mut nested = Vec::new();
        let mut puts = Vec::new();
        for op in branch.iter().flat_map(|op| &op.request) {
            match op {
                Op::RequestDeleteRange(delete) if delete.range_end[..] != [0] => {
                    writes.deletes.insert(key_range(&delete.key, &delete.range_end));
                }
                Op::RequestTxn(txn) => nested.push([
                    WriteSet::from_branch(&txn.success)?,
                    WriteSet::from_branch(&txn.failure)?,
                ]),
                Op::RequestPut(put) => puts.push(&put.key),
                _ => {}
            }
        }

        for [success, failure] in nested {
            // Only one of the two branches runs, so both may put the same key.
            for key in success.puts.union(&failure.puts) {
                writes.put(key)?;
            }
            let deletes = success.deletes.into_ranges().chain(failure.deletes.into_ranges());
            for range in deletes {
                writes.deletes.insert(range);
            }
        }

        for key in puts {
            writes.put(key)?;
        }
        Ok(writes)
    }

    fn put(&mut self, key: &'a Bytes) -> Result<()> {
        require(!self.deletes.contains(key) && self.puts.insert(key), Error::DUPLICATE_KEY)
    }
}
