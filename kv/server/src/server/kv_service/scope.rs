//! Keeps a limited client to its keys. `Call::open` accepts only [`Keyed`] requests, so a new call cannot forget it.
//!
//! The primary and the secondary keys of a transaction count too: resolving its locks writes there.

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

/// A request that says which keys it uses.
pub(super) trait Keyed {
    fn is_within(&self, scope: &KeyScope) -> bool;
}

/// Refuses a request for keys outside the scope of its sender. Returns the sender if it is a limited client.
pub(super) fn check<T: Keyed>(request: &Request<T>) -> Result<Option<Peer>, Status> {
    let peer = request.extensions().get::<Peer>();
    match peer.zip(peer.and_then(Peer::scope)) {
        Some((peer, scope)) if !request.get_ref().is_within(scope) => Err(peer.refuse_keys()),
        limited => Ok(limited.map(|(peer, _)| peer.clone())),
    }
}

/// Implements [`Keyed`] from rows of: request, and the fields that hold its keys.
macro_rules! keys {
    ($($request:ident: $($field:ident),+;)*) => {$(
        impl Keyed for $request {
            fn is_within(&self, scope: &KeyScope) -> bool {
                $(self.$field.is_within(scope))&&+
            }
        }
    )*};
}

/// Implements [`Keyed`] from rows of: requests, and their condition.
macro_rules! conditions {
    ($($($request:ty),+ => $condition:expr;)*) => {$($(
        impl Keyed for $request {
            fn is_within(&self, scope: &KeyScope) -> bool {
                let condition: fn(&$request, &KeyScope) -> bool = $condition;
                condition(self, scope)
            }
        }
    )+)*};
}

keys! {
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
    // Without keys, these two search the region, and leave out the locks of others.
    ResolveLockRequest: keys;
    PessimisticRollbackRequest: keys;
}

conditions! {
    Bytes => |key, scope| scope.contains_key(key);
    KeyRange, RawDeleteRangeRequest, DeleteRangeRequest, ScanLockRequest =>
        |it, scope| scope.contains_range(&it.start_key, &it.end_key);
    RawScanRequest, ScanRequest => |it, scope| allows_scan(scope, &it.start_key, &it.end_key, it.reverse);
    RawBatchScanRequest => |it, scope| {
        it.ranges.iter().all(|range| allows_scan(scope, &range.start_key, &range.end_key, it.reverse))
    };
    SplitRegionRequest => |it, scope| match it.split_keys.is_empty() {
        true => it.split_key.is_within(scope),
        false => it.split_keys.is_within(scope),
    };
    RegionsRequest, LogRequest, PageRequest, LocksRequest, DeletionsRequest =>
        |it, scope| it.subject.as_ref().is_some_and(|it| scope.contains_range(&it.start_key, &it.end_key));
    UnsafeDestroyRangeRequest, MvccGetByStartTsRequest, ExportRequest, CutRequest, JobRequest => |_, _| false;
}

impl<T: Keyed> Keyed for Vec<T> {
    fn is_within(&self, scope: &KeyScope) -> bool {
        self.iter().all(|item| item.is_within(scope))
    }
}

/// A reverse scan starts at its upper bound.
fn allows_scan(scope: &KeyScope, start: &[u8], end: &[u8], is_reverse: bool) -> bool {
    if is_reverse { scope.contains_range(end, start) } else { scope.contains_range(start, end) }
}

/// A search of a region for locks that leaves out those beyond the caller's scope.
#[derive(Clone)]
pub(super) struct ScopedSearch<S: RegionCommand> {
    pub(super) search: S,
    pub(super) caller: Option<Peer>,
    /// Returns the keys of a command that the search has yielded.
    pub(super) keys_of: fn(&mut S::Command) -> &mut Vec<Key>,
}

impl<S: RegionCommand> RegionCommand for ScopedSearch<S> {
    type Command = S::Command;

    fn next_command(&mut self, view: &RegionView) -> txn::Result<Option<S::Command>> {
        let mut next = self.search.next_command(view)?;
        if let Some((command, scope)) =
            next.as_mut().zip(self.caller.as_ref().and_then(Peer::scope))
        {
            (self.keys_of)(command)
                .retain(|key| key.user_key().is_ok_and(|key| scope.contains_key(&key)));
        }
        Ok(next)
    }
}
