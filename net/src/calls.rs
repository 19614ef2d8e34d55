//! The table of calls. A row says who may make a gRPC call, and how a server must treat it.
//!
//! The table has a part for each kind of [`Method`], because each is served under other rules. Every part is a `match`
//! without a default, on an enum that is generated from the `.proto` files. So a call without a row does not compile.

use skerry_proto::kvrpcpb::Context;
use skerry_proto::method::{ClusterMethod, EtcdMethod, Method, StoreMethod, requests};

use crate::request_keys::Keys;

/// The weakest role that may make a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Any role but that of an etcd tenant.
    Any,
    /// A client. If it is [limited to some keys](crate::LimitedClient), the store checks the keys of the request.
    Client,
    /// A client of all keys: the request has no keys to check, or is not served by a store.
    UnlimitedClient,
    Metrics,
    /// An admin. The request is written to the audit log.
    Admin,
    /// A node. The request bypasses admission.
    Node,
}

/// Whether a call changes data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Read,
    Write,
}

/// Which memory the responses of a call count against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// The share of the caller, or of its keyspace, in the budget for responses.
    Caller,
    /// The budget for watches.
    Watch,
    /// The share of background work in the budget for responses.
    Background,
}

/// From whom a standby accepts a call. Its *writer* is the command that replays a backup into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnStandby {
    /// Only from its current writer.
    Writer,
    /// Also from ordinary clients, but not from a former writer.
    Clients,
    Anyone,
}

/// What a cluster does with a call once a promoted standby has replaced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnceReplaced {
    Accept,
    Refuse,
}

/// How a method of etcd's API is admitted, and which stores can serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdKind {
    /// A method with one request and one response.
    Unary,
    /// A streaming method that any store can serve.
    Stream,
    /// A method that needs a local replica, and may stay open as long as a stream.
    NeedsReplica,
}

/// When and where a scheduler serves a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    /// At once. Calls for routes and timestamps wait neither for the scheduling thread nor for the regions to load.
    Lookup,
    /// On the scheduling thread, even while the regions are loading.
    WhileLoading,
    /// On the scheduling thread, once the regions are loaded.
    Loaded,
    /// Like [`Serving::Loaded`], for a stream. It cannot be buffered, so it is not held until there is a leader.
    LeaderStream,
}

/// Whether a scheduler may send a call to the next leader, if the previous one may have executed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    Safe,
    Unsafe,
}

/// The row of a [`StoreMethod`].
#[derive(Clone, Copy, Debug)]
pub struct StoreCall {
    pub access: Access,
    pub effect: Effect,
    pub cost: Cost,
    pub on_standby: OnStandby,
    pub once_replaced: OnceReplaced,
}

/// The request of a [`StoreMethod`] whose row names its keys.
pub trait ClientRequest {
    const METHOD: StoreMethod;

    /// Returns the context, which names the request's region.
    fn context(&self) -> Option<&Context>;

    fn keys(&self) -> Keys<'_>;
}

/// Generates [`store_call`], and implements [`ClientRequest`] for the request of each row that has keys.
macro_rules! store_calls {
    ($(
        $method:ident $access:ident $effect:ident $cost:ident $standby:ident $replaced:ident
        $($keys:ident($($field:ident),*))?;
    )*) => {
        /// Returns the row of a method of a store.
        pub const fn store_call(method: StoreMethod) -> StoreCall {
            match method {
                $(StoreMethod::$method => StoreCall {
                    access: Access::$access,
                    effect: Effect::$effect,
                    cost: Cost::$cost,
                    on_standby: OnStandby::$standby,
                    once_replaced: OnceReplaced::$replaced,
                },)*
            }
        }

        $($(impl ClientRequest for requests::$method {
            const METHOD: StoreMethod = StoreMethod::$method;

            fn context(&self) -> Option<&Context> {
                self.context.as_ref()
            }

            fn keys(&self) -> Keys<'_> {
                Keys::$keys($(&self.$field),*)
            }
        })?)*
    };
}

store_calls! {
    // method             access          effect cost       standby replaced keys, by the fields of the request
    RawGet                Client          Read   Caller     Writer  Accept   Key(key);
    RawGetKeyTtl          Client          Read   Caller     Writer  Accept   Key(key);
    RawBatchGet           Client          Read   Caller     Writer  Accept   List(keys);
    RawScan               Client          Read   Caller     Writer  Accept   Scan(start_key, end_key, reverse);
    RawBatchScan          Client          Read   Caller     Writer  Accept   Scans(ranges, reverse);
    RawChecksum           Client          Read   Caller     Writer  Accept   Ranges(ranges);
    RawPut                Client          Write  Caller     Writer  Refuse   Key(key);
    RawBatchPut           Client          Write  Caller     Writer  Refuse   Pairs(pairs);
    RawDelete             Client          Write  Caller     Writer  Refuse   Key(key);
    RawBatchDelete        Client          Write  Caller     Writer  Refuse   List(keys);
    RawDeleteRange        Client          Write  Caller     Writer  Refuse   Range(start_key, end_key);
    RawCompareAndSwap     Client          Write  Caller     Writer  Refuse   Key(key);

    KvGet                 Client          Read   Caller     Writer  Accept   Key(key);
    KvBatchGet            Client          Read   Caller     Writer  Accept   List(keys);
    KvBufferBatchGet      Client          Read   Caller     Writer  Accept   List(keys);
    KvScan                Client          Read   Caller     Writer  Accept   Scan(start_key, end_key, reverse);
    ReadIndex             Client          Read   Caller     Writer  Accept   Ranges(ranges);
    MvccGetByKey          Client          Read   Caller     Writer  Accept   Key(key);
    MvccGetByStartTs      UnlimitedClient Read   Caller     Writer  Accept   Any();
    KvPessimisticLock     Client          Write  Caller     Writer  Refuse   Locks(mutations, primary_lock);
    KvFlush               Client          Write  Caller     Writer  Refuse   Locks(mutations, primary_key);
    KvPrewrite            Client          Write  Caller     Writer  Refuse   Txn(mutations, primary_lock, secondaries);
    KvDeleteRange         Client          Write  Caller     Writer  Refuse   Range(start_key, end_key);
    UnsafeDestroyRange    Admin           Write  Caller     Writer  Refuse   AnyFrom(start_key);

    // In a replaced cluster, transactions that hold locks must be able to end, or their locks would block readers.
    KvBatchRollback       Client          Write  Caller     Writer  Accept   List(keys);
    KvCleanup             Client          Write  Caller     Writer  Accept   Key(key);
    KvTxnHeartBeat        Client          Write  Caller     Writer  Accept   Key(primary_lock);
    // Without keys, this call and KvResolveLock search the whole region, and skip the locks outside the caller's scope.
    KvPessimisticRollback Client          Write  Caller     Writer  Accept   List(keys);
    // The stores of a standby send commits themselves, to resolve async commits.
    KvCommit              Client          Write  Caller     Clients Accept   List(keys);
    // A standby's garbage collection must be able to resolve the locks of a writer that has died.
    KvScanLock            Client          Read   Caller     Anyone  Accept   Range(start_key, end_key);
    KvCheckTxnStatus      Client          Write  Caller     Anyone  Accept   Key(primary_key);
    KvCheckSecondaryLocks Client          Write  Caller     Anyone  Accept   List(keys);
    KvResolveLock         Client          Write  Caller     Anyone  Accept   List(keys);
    // A split changes no key.
    SplitRegion           Client          Write  Caller     Anyone  Accept   Split(split_keys, split_key);

    WatchRegions          Client          Read   Watch      Writer  Accept   Watch(subject);
    WatchLog              Client          Read   Watch      Writer  Accept   Watch(subject);
    WatchPage             Client          Read   Watch      Writer  Accept   Watch(subject);
    WatchLocks            Client          Read   Watch      Writer  Accept   Watch(subject);
    WatchDeletions        Client          Read   Watch      Writer  Accept   Watch(subject);

    Export                UnlimitedClient Read   Background Writer  Accept   Any();
    Cut                   Admin           Read   Caller     Writer  Accept   Any();
    // A restore job counts as a read, because it sends its pairs as ordinary writes.
    BackupJob             Admin           Read   Caller     Writer  Accept   Any();

    // The remaining calls use no keys, so only their access is checked. Each command of a stream is checked by its row.
    BatchCommands         Client          Write  Caller     Anyone  Accept;
    BroadcastTxnStatus    Client          Read   Caller     Anyone  Accept;
    GetStoreSafeTs        Client          Read   Caller     Anyone  Accept;
    GetHealthFeedback     Client          Read   Caller     Anyone  Accept;
    GetLockWaitInfo       UnlimitedClient Read   Caller     Anyone  Accept;
    GetLockWaitHistory    UnlimitedClient Read   Caller     Anyone  Accept;
    KvGc                  Admin           Write  Caller     Anyone  Accept;
    CheckLeader           Node            Read   Caller     Anyone  Accept;
}

/// The row of an [`EtcdMethod`]. The tenant's users and roles decide which keys the call may use.
#[derive(Clone, Copy, Debug)]
pub struct EtcdCall {
    /// Applies to a scheduler's port. On the etcd port the tenant decides instead of a role.
    pub access: Access,
    pub kind: EtcdKind,
    pub cost: Cost,
    /// Set if a scheduler serves the call too, as PD's embedded etcd does. Otherwise it refers to the etcd port.
    pub at_scheduler: Option<Retry>,
}

/// Returns the row of a method of etcd's API.
#[rustfmt::skip]
pub const fn etcd_call(method: EtcdMethod) -> EtcdCall {
    use {Access::*, EtcdKind::*, EtcdMethod::*};

    let (access, kind, cost, at_scheduler) = match method {
        MemberList                   => (Any,    Unary,        Cost::Caller, Some(Retry::Unsafe)),
        Range                        => (Client, Unary,        Cost::Caller, Some(Retry::Safe)),
        Put | DeleteRange | Txn      => (Admin,  Unary,        Cost::Caller, Some(Retry::Unsafe)),
        RangeStream | LeaseKeepAlive => (Client, Stream,       Cost::Caller, None),
        Watch | Observe              => (Client, NeedsReplica, Cost::Watch,  None),

        Snapshot | Lock | Unlock | Campaign | Proclaim | Leader | Resign
                                     => (Client, NeedsReplica, Cost::Caller, None),

        Compact | LeaseGrant | LeaseRevoke | LeaseTimeToLive | LeaseLeases
        | Alarm | Status | Defragment | Hash | HashKv | MoveLeader
        | AuthEnable | AuthDisable | AuthStatus | Authenticate
        | UserAdd | UserGet | UserList | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
        | RoleAdd | RoleGet | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission
                                     => (Client, Unary,        Cost::Caller, None),
    };
    EtcdCall { access, kind, cost, at_scheduler }
}

/// The row of a [`ClusterMethod`]. Only `access` applies to a call that a store serves.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCall {
    pub access: Access,
    pub serving: Serving,
    pub retry: Retry,
}

/// Returns the row of a method of the scheduler, or of a small service.
#[rustfmt::skip]
pub const fn cluster_call(method: ClusterMethod) -> ClusterCall {
    use {Access::*, ClusterMethod::*, Retry::*, Serving::*};

    let (access, serving, retry) = match method {
        GetRegion | GetPrevRegion | GetRegionById
        | ScanRegions | BatchScanRegions                        => (Any,             Lookup,       Safe),
        GetMinTs                                                => (Client,          Lookup,       Safe),

        // These include all that a client needs to connect, and all that a store needs to confirm the clock.
        GetMembers | GetClusterInfo | IsBootstrapped
        | GetStore | GetAllStores | GetGcSafePoint              => (Any,             WhileLoading, Safe),
        KeyspaceLoadKeyspace                                    => (Any,             WhileLoading, Unsafe),
        PutStore | StoreHeartbeat                               => (Node,            WhileLoading, Safe),

        QueryRegion | GetClusterConfig | GetOperator
        | GetGcSafePointV2 | GetAllGcSafePointV2
        | GetGcState | GetAllKeyspacesGcStates                  => (Any,             Loaded,       Safe),
        Tso | GcListRangeDeletions | GcCheckTimeline            => (Client,          Loaded,       Safe),
        SplitRegions | ScatterRegion | SplitAndScatterRegions   => (UnlimitedClient, Loaded,       Safe),
        // A watch's GC barrier holds back garbage collection in all keyspaces.
        GcSetWatchBarrier                                       => (UnlimitedClient, Loaded,       Safe),
        PutClusterConfig | GcRecordRangeDeletion
        | UpdateGcSafePoint | UpdateServiceGcSafePoint
        | UpdateGcSafePointV2 | UpdateServiceSafePointV2
        | AdvanceTxnSafePoint | AdvanceGcSafePoint
        | SetGcBarrier | DeleteGcBarrier
        | SetGlobalGcBarrier | DeleteGlobalGcBarrier            => (Admin,           Loaded,       Safe),
        AllocId | Bootstrap | AskBatchSplit | ReportBatchSplit
        | ReportMinResolvedTs | GcReport | TenantsSync          => (Node,            Loaded,       Safe),
        RegionHeartbeat                                         => (Node,            LeaderStream, Safe),

        KeyspaceLoadKeyspaceById | KeyspaceGetAllKeyspaces      => (Any,             Loaded,       Unsafe),
        KeyspaceUpdateKeyspaceState                             => (Admin,           Loaded,       Unsafe),
        MetaStorageGet                                          => (Client,          Loaded,       Unsafe),
        MetaStorageWatch                                        => (Client,          LeaderStream, Unsafe),
        MembersHello | MembersJoin                              => (Node,            Loaded,       Unsafe),
        HealthCheck                                             => (Any,             Loaded,       Unsafe),
        HealthWatch                                             => (Any,             LeaderStream, Unsafe),

        // Stores serve the remaining calls.
        EtcdExecute | BackupExport | BackupChanges              => (Admin,           Loaded,       Safe),
        EtcdForward | EtcdLocate                                => (Node,            Loaded,       Safe),
        RepairListReplicas | RepairRebuild                      => (Admin,           Loaded,       Unsafe),
        RepairDigest | DeadlockDetect
        | DeadlockGetWaitForEntries                             => (Node,            Loaded,       Unsafe),
    };
    ClusterCall { access, serving, retry }
}

/// Returns the weakest role that may call `method`.
pub fn access(method: Method) -> Access {
    match method {
        Method::Store(method) => store_call(method).access,
        Method::Etcd(method) => etcd_call(method).access,
        Method::Cluster(method) => cluster_call(method).access,
    }
}
