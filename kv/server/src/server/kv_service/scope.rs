//! Restricts a *limited client*, one that `security.limited-clients` lists, to the key ranges of its [`KeyScope`].
//! `Call::open` accepts only [`Keyed`] requests, so a new call cannot omit the check.
//!
//! The primary and secondary keys of a transaction are checked too, because resolving its locks writes to them.

use bytes::Bytes;
use skerry_base::key_scope::KeyScope;
use skerry_net::Peer;
use skerry_proto::backuppb::{CutRequest, ExportRequest, JobRequest};
use skerry_proto::kvrpcpb::*;
use skerry_proto::watchpb::{
    DeletionsRequest, LocksRequest, LogRequest, PageRequest, RegionsRequest,
};
use skerry_storage::mvcc::Key;
use skerry_storage::storage::RegionView;
use skerry_storage::txn::{self, RegionCommand};
use tonic::{Request, Status};

/// A request, or a part of one, whose keys can be checked against a scope.
pub(super) trait Keyed {
    /// Whether `scope` contains every key that the request uses.
    fn is_within(&self, scope: &KeyScope) -> bool;
}

/// Refuses a request for keys outside the scope of its sender. Returns the sender if it is a limited client.
pub(super) fn check<T: Keyed>(request: &Request<T>) -> Result<Option<Peer>, Status> {
    let Some(peer) = request.extensions().get::<Peer>() else { return Ok(None) };
    let Some(scope) = peer.scope() else { return Ok(None) };

    if !request.get_ref().is_within(scope) {
        return Err(peer.refuse_keys());
    }
    Ok(Some(peer.clone()))
}

/// Implements [`Keyed`] from rows of: request, and the fields that hold its keys.
macro_rules! keyed_by_fields {
    ($($request:ident: $($field:ident),+;)*) => {$(
        impl Keyed for $request {
            fn is_within(&self, scope: &KeyScope) -> bool {
                $(self.$field.is_within(scope))&&+
            }
        }
    )*};
}

/// Implements [`Keyed`] from rows of: requests, and their condition.
macro_rules! keyed_by_condition {
    ($($($request:ty),+ => $condition:expr;)*) => {$($(
        impl Keyed for $request {
            fn is_within(&self, scope: &KeyScope) -> bool {
                let condition: fn(&$request, &KeyScope) -> bool = $condition;
                condition(self, scope)
            }
        }
    )+)*};
}

keyed_by_fields! {
    KvPair: key;
    Mutation: key;
    RawGetRequest: key;
    RawBatchGetRequest: keys;
    RawPutRequest: key;
    RawBatchPutRequest: pairs;
    RawDeleteRequest: key;
    RawBatchDeleteRequest: keys;
    RawGetKeyTtlRequest: key;
    RawCasRequest: key;
    RawChecksumRequest: ranges;
    GetRequest: key;
    BatchGetRequest: keys;
    BufferBatchGetRequest: keys;
    PessimisticLockRequest: mutations, primary_lock;
    PrewriteRequest: mutations, primary_lock, secondaries;
    FlushRequest: mutations, primary_key;
    CommitRequest: keys;
    BatchRollbackRequest: keys;
    CleanupRequest: key;
    TxnHeartBeatRequest: primary_lock;
    CheckTxnStatusRequest: primary_key;
    CheckSecondaryLocksRequest: keys;
    MvccGetByKeyRequest: key;
    ReadIndexRequest: ranges;
    // Without keys, these two requests search the whole region, and skip the locks outside the scope.
    ResolveLockRequest: keys;
    PessimisticRollbackRequest: keys;
}

keyed_by_condition! {
    Bytes => |key, scope| scope.contains_key(key);
    KeyRange, RawDeleteRangeRequest, DeleteRangeRequest, ScanLockRequest =>
        |request, scope| scope.contains_range(&request.start_key, &request.end_key);
    RawScanRequest, ScanRequest =>
        |request, scope| allows_scan(scope, &request.start_key, &request.end_key, request.reverse);
    RawBatchScanRequest => |request, scope| {
        request.ranges.iter().all(|range| allows_scan(scope, &range.start_key, &range.end_key, request.reverse))
    };
    SplitRegionRequest => |request, scope| {
        if request.split_keys.is_empty() {
            request.split_key.is_within(scope)
        } else {
            request.split_keys.is_within(scope)
        }
    };
    RegionsRequest, LogRequest, PageRequest, LocksRequest, DeletionsRequest => |request, scope| {
        let Some(subject) = &request.subject else { return false };
        scope.contains_range(&subject.start_key, &subject.end_key)
    };
    // Limited clients may never send these requests.
    UnsafeDestroyRangeRequest, MvccGetByStartTsRequest, ExportRequest, CutRequest, JobRequest => |_, _| false;
}

impl<T: Keyed> Keyed for Vec<T> {
    fn is_within(&self, scope: &KeyScope) -> bool {
        self.iter().all(|item| item.is_within(scope))
    }
}

/// Whether `scope` contains the range of a scan. In a reverse scan, `start` is the upper bound.
fn allows_scan(scope: &KeyScope, start: &[u8], end: &[u8], is_reverse: bool) -> bool {
    if is_reverse { scope.contains_range(end, start) } else { scope.contains_range(start, end) }
}

/// Wraps a search for the locks of a region, and skips the locks outside the caller's scope.
#[derive(Clone)]
pub(super) struct ScopedSearch<S: RegionCommand> {
    pub(super) search: S,
    /// The caller, if it is a limited client.
    pub(super) caller: Option<Peer>,
    /// Returns the keys of a command that the search has yielded.
    pub(super) keys_of: fn(&mut S::Command) -> &mut Vec<Key>,
}

impl<S: RegionCommand> RegionCommand for ScopedSearch<S> {
    type Command = S::Command;

    fn next_command(&mut self, view: &RegionView) -> txn::Result<Option<S::Command>> {
        let Some(mut command) = self.search.next_command(view)? else { return Ok(None) };

        if let Some(scope) = self.caller.as_ref().and_then(Peer::scope) {
            let keys = (self.keys_of)(&mut command);
            keys.retain(|key| key.user_key().is_ok_and(|key| scope.contains_key(&key)));
        }
        Ok(Some(command))
    }
}
