//! Skerry's basic types: wire messages, ids, regions and ranges, and the key codec.
//!
//! Everything here is data and pure functions, with no I/O. All other Skerry crates depend on this one, and it depends
//! on none of them.
//!
//! The modules named `...pb`, [`deadlock`] and [`health`] are generated from `proto/*.proto` by `build.rs`. They are
//! the messages on the wire and, for some, on disk. Each file there begins by naming their senders and receivers.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `metapb`, `eraftpb`, `deadlock`, `nodepb`, `activitypb` | the messages that others are made of |
//! | `etcdserverpb`, `meta_storagepb`, `health` | small services that clients expect |
//! | `v3lockpb`, `v3electionpb` | etcd's locks and elections |
//! | `errorpb`, `mergepb` | region errors; the steps of a merge |
//! | `kvrpcpb`, `pdpb` | requests to stores; the scheduler's service |
//! | `raft_cmdpb`, `raft_serverpb` | log entries; the messages and states of replicas |
//! | `backuppb`, `gcpb`, `keyspacepb`, `memberpb`, `repairpb` | backups, GC, keyspaces, scheduler groups, repairs |
//! | `watchpb` | watches of ranges |
//! | `tikvpb`, `etcdpb` | the store's service; etcd's tenants |
//! | `error`, `redaction` | decoding errors; keys of users in logs |
//! | `error_text` | the texts by which clients recognize errors |
//! | `split_limits`, `quota_scope` | limits on splits; what a quota applies to |
//! | `types` | newtypes for ids, terms, indexes and timestamps |
//! | `txn_status` | how clients and stores decide the outcome of a transaction |
//! | `codec` | the order-preserving encoding of keys |
//! | `region` | queries on a region's key range, epoch and peers |
//! | `boundary` | the keys at which regions may be split |
//! | `etcd` | the regions of etcd's tenants |
//! | `shape` | the memory that a request will take, before it is decoded |
//! | `method` | the gRPC methods of all services, as enums |
//! | `grpc` | the codec and helpers of the generated clients and servers |
//!
//! gRPC clients and servers are compiled only with the feature `services`, which the edge of the
//! system (`kv`, `scheduler`, tests, benches) turns on: the core must not know sockets.
//!
//! **Invariant.** Bytes agree with the public definition of these services: a test compares every name, number and type
//! with the table in `tests/kvproto.tsv`. Checked by `our_messages_agree_with_the_public_definition`.

pub mod boundary;
pub mod codec;
pub mod error;
pub mod error_text;
pub mod etcd;
#[cfg(feature = "services")]
pub mod grpc;
pub mod method;
pub mod quota_scope;
pub mod redaction;
pub mod region;
pub mod shape;
pub mod split_limits;
pub mod txn_status;
pub mod types;

/// The label in which a store names its API version.
pub const VERSION_LABEL: &str = "skerry.api-version";

/// The raw column family in which a standby records its promotion. It is replicated like any other, but only the
/// command that changes the standby can name it, so no client, backup or range deletion reaches its pairs.
pub const STANDBY_FAMILY: &str = "skerry-standby";

/// The error of every write to a cluster whose standby was promoted, in all protocols.
pub const REPLACED_REFUSAL: &str = "this cluster was replaced by its promoted standby and refuses writes; \
    use the new cluster, or stop it and run `skerry ctl backup allow-writes` here";

/// Declares modules whose code `build.rs` has generated from the protobuf package of the same name.
macro_rules! generated_modules {
    ($($(#[$documentation:meta])* pub mod $name:ident;)*) => {$(
        $(#[$documentation])*
        #[allow(missing_docs, clippy::all, reason = "generated")]
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        }
    )*};
}

generated_modules! {
    /// Stores, regions, peers and epochs: part of nearly every other message, and of what a store
    /// writes to its own disk about its regions.
    pub mod metapb;

    /// How a watch reads the changes of a range.
    pub mod watchpb;

    /// Region errors, which explain why a store did not serve a request and where to send it instead.
    pub mod errorpb;

    /// The one enum of raft's that our messages mention. Raft's own messages travel inside ours as
    /// bytes.
    pub mod eraftpb;

    /// Client requests to stores and their responses: raw, transactional, and region or store administration.
    pub mod kvrpcpb;

    /// The store's service and its stream envelopes, used by clients and other stores.
    pub mod tikvpb;

    /// The service of the scheduler and its messages: clients look up regions, stores and timestamps;
    /// stores register, report, and receive instructions.
    pub mod pdpb;

    /// The requests that a store has served, for the web UI. Specific to Skerry.
    pub mod activitypb;

    /// What nodes report about themselves.
    pub mod nodepb;

    /// What a backup reads from stores, and what its files hold. Specific to Skerry.
    pub mod backuppb;

    /// Coordinates garbage collection of old versions between stores. Specific to Skerry.
    pub mod gcpb;

    /// The steps of a region merge. Specific to Skerry.
    pub mod mergepb;

    /// Compares replicas, and rebuilds regions that have lost their majority. Specific to Skerry.
    pub mod repairpb;

    /// Calls between the members of a scheduler group. Specific to Skerry.
    pub mod memberpb;

    /// The scheduler's service for looking up a keyspace id, used by API version 2 clients.
    pub mod keyspacepb;

    /// Stores report lock waits between transactions to the store that runs the deadlock detector.
    pub mod deadlock;

    /// Messages between replicas (raft messages, snapshots), and the replica state kept on disk.
    pub mod raft_serverpb;

    /// The content of raft log entries, proposed by a leader and applied by all replicas. Our own
    /// format.
    pub mod raft_cmdpb;

    /// etcd's API: all of it on stores, and on the scheduler the part that transactional clients call.
    pub mod etcdserverpb;

    /// etcd's lock service.
    pub mod v3lockpb;

    /// etcd's election service.
    pub mod v3electionpb;

    /// The tenants of etcd's API, and their commands. Specific to Skerry.
    pub mod etcdpb;

    /// Lets clients discover services that may run alongside a scheduler.
    pub mod meta_storagepb;
}

/// Combines checksums: stores add up those of pairs, and a backup adds up those of pages.
impl std::ops::AddAssign for backuppb::Sum {
    fn add_assign(&mut self, other: backuppb::Sum) {
        self.pairs = self.pairs.wrapping_add(other.pairs);
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

/// The standard gRPC health check (`grpc.health.v1`), for stores and the scheduler.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/health.proto")]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// The descriptors of all messages and services above: an encoded
/// `google.protobuf.FileDescriptorSet` without comments. gRPC reflection and etcd's JSON gateway use it.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
