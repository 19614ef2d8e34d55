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

/// Stores, regions, peers and epochs: part of nearly every other message, and of what a store
/// writes to its own disk about its regions.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/metapb.proto")]
pub mod metapb {
    include!(concat!(env!("OUT_DIR"), "/metapb.rs"));
}

/// How a watch reads the changes of a range.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/watchpb.proto")]
pub mod watchpb {
    include!(concat!(env!("OUT_DIR"), "/watchpb.rs"));
}

/// Region errors, which explain why a store did not serve a request and where to send it instead.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/errorpb.proto")]
pub mod errorpb {
    include!(concat!(env!("OUT_DIR"), "/errorpb.rs"));
}

/// The one enum of raft's that our messages mention. Raft's own messages travel inside ours as
/// bytes.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/eraftpb.proto")]
pub mod eraftpb {
    include!(concat!(env!("OUT_DIR"), "/eraftpb.rs"));
}

/// Client requests to stores and their responses: raw, transactional, and region or store administration.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/kvrpcpb/")]
pub mod kvrpcpb {
    include!(concat!(env!("OUT_DIR"), "/kvrpcpb.rs"));
}

/// The store's service and its stream envelopes, used by clients and other stores.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/tikvpb.proto")]
pub mod tikvpb {
    include!(concat!(env!("OUT_DIR"), "/tikvpb.rs"));
}

/// The service of the scheduler and its messages: clients look up regions, stores and timestamps;
/// stores register, report, and receive instructions.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/pdpb/")]
pub mod pdpb {
    include!(concat!(env!("OUT_DIR"), "/pdpb.rs"));
}

/// The requests that a store has served, for the web UI. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/activitypb.proto")]
pub mod activitypb {
    include!(concat!(env!("OUT_DIR"), "/activitypb.rs"));
}

/// What nodes report about themselves.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/nodepb.proto")]
pub mod nodepb {
    include!(concat!(env!("OUT_DIR"), "/nodepb.rs"));
}

/// What a backup reads from stores, and what its files hold. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/backuppb.proto")]
pub mod backuppb {
    include!(concat!(env!("OUT_DIR"), "/backuppb.rs"));

    /// Combines checksums: stores add up those of pairs, and a backup adds up those of pages.
    impl std::ops::AddAssign for Sum {
        fn add_assign(&mut self, other: Sum) {
            self.pairs = self.pairs.wrapping_add(other.pairs);
            self.hash = self.hash.wrapping_add(other.hash);
        }
    }
}

/// Coordinates garbage collection of old versions between stores. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/gcpb.proto")]
pub mod gcpb {
    include!(concat!(env!("OUT_DIR"), "/gcpb.rs"));
}

/// The steps of a region merge. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/mergepb.proto")]
pub mod mergepb {
    include!(concat!(env!("OUT_DIR"), "/mergepb.rs"));
}

/// Compares replicas, and rebuilds regions that have lost their majority. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/repairpb.proto")]
pub mod repairpb {
    include!(concat!(env!("OUT_DIR"), "/repairpb.rs"));
}

/// Calls between the members of a scheduler group. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/memberpb.proto")]
pub mod memberpb {
    include!(concat!(env!("OUT_DIR"), "/memberpb.rs"));
}

/// The scheduler's service for looking up a keyspace id, used by API version 2 clients.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/keyspacepb.proto")]
pub mod keyspacepb {
    include!(concat!(env!("OUT_DIR"), "/keyspacepb.rs"));
}

/// Stores report lock waits between transactions to the store that runs the deadlock detector.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/deadlock.proto")]
pub mod deadlock {
    include!(concat!(env!("OUT_DIR"), "/deadlock.rs"));
}

/// Messages between replicas (raft messages, snapshots), and the replica state kept on disk.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/raft_serverpb.proto")]
pub mod raft_serverpb {
    include!(concat!(env!("OUT_DIR"), "/raft_serverpb.rs"));
}

/// The content of raft log entries, proposed by a leader and applied by all replicas. Our own
/// format.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/raft_cmdpb.proto")]
pub mod raft_cmdpb {
    include!(concat!(env!("OUT_DIR"), "/raft_cmdpb.rs"));
}

/// etcd's API: all of it on stores, and on the scheduler the part that transactional clients call.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/etcdserverpb.proto")]
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// etcd's lock service.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/v3lockpb.proto")]
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

/// etcd's election service.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/v3electionpb.proto")]
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

/// The tenants of etcd's API, and their commands. Specific to Skerry.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/etcdpb.proto")]
pub mod etcdpb {
    include!(concat!(env!("OUT_DIR"), "/etcdpb.rs"));
}

/// Lets clients discover services that may run alongside a scheduler.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/meta_storagepb.proto")]
pub mod meta_storagepb {
    include!(concat!(env!("OUT_DIR"), "/meta_storagepb.rs"));
}

/// The standard gRPC health check (`grpc.health.v1`), for stores and the scheduler.
#[allow(missing_docs, clippy::all, reason = "generated; see proto/health.proto")]
pub mod health {
    include!(concat!(env!("OUT_DIR"), "/grpc.health.v1.rs"));
}

/// The descriptors of all messages and services above: an encoded
/// `google.protobuf.FileDescriptorSet` without comments. gRPC reflection and etcd's JSON gateway use it.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
