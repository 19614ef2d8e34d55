//! The scheduler's errors and their wire form. The comment on each variant begins with the party that must act.
//!
//! Request errors travel in `header.error` of a successful response: clients read the type, and some match the text.
//! Only a request that is malformed or for the wrong cluster gets a gRPC status, because no response would be
//! meaningful. Operator errors never reach the wire: the process fails to start, or exits.

use skerry_proto::pdpb::{self, ErrorType};

pub type Result<T> = std::result::Result<T, Error>;

/// A scheduler error. Users and clients see its `Display` text.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Operator: a setting is out of its range or contradicts another.
    #[error("configuration: {0}")]
    Config(String),

    /// Operator: the engine under the scheduler cannot be opened, read or written.
    #[error(transparent)]
    Engine(#[from] skerry_raftstore::Error),

    /// Operator: the port cannot be served.
    #[error("cannot serve the scheduler: {0}")]
    Serve(#[source] std::io::Error),

    /// Operator: the stores' reports are not sufficient to rebuild the scheduler.
    #[error("cannot recover the scheduler: {0}")]
    Recover(String),

    /// Caller: it was configured for another cluster.
    #[error("this is cluster {own}, the request is for cluster {requested}")]
    WrongCluster {
        /// The id of this cluster.
        own: u64,
        /// The id in the request; 0 if it names none.
        requested: u64,
    },

    /// Caller: the request lacks a required field.
    #[error("malformed request: {0}")]
    Malformed(String),

    /// Store: there is no first region yet; bootstrap, or wait for another store to.
    #[error("the cluster is not bootstrapped")]
    NotBootstrapped,

    /// Store: another store bootstrapped first; discard the prepared region and join.
    #[error("the cluster is already bootstrapped")]
    AlreadyBootstrapped,

    /// Store: it was removed for good and must not come back under this id.
    #[error("store {0} is a tombstone: it was removed from the cluster for good")]
    StoreTombstone(u64),

    /// Operator of the store: its version cannot work with the others.
    #[error(
        "store {store} has version {version:?}, which is incompatible with the cluster's {cluster}"
    )]
    IncompatibleVersion {
        /// The store that was refused.
        store: u64,
        /// The version it reported.
        version: String,
        /// The lowest version among the stores.
        cluster: String,
    },

    /// Operator of the store: another store has the address.
    #[error("store {store} has address {address} already")]
    AddressInUse {
        /// The current owner of the address.
        store: u64,
        /// The address that both stores claim.
        address: String,
    },

    /// Operator of a new store: the address belongs to a store with a recent heartbeat.
    #[error(
        "store {store} has address {address} already. It has sent no heartbeat for {silent_seconds} s, and can be \
         replaced after {timeout_seconds} s. If its disk is not lost, put its data directory back"
    )]
    AddressHeldByLiveStore {
        /// The current owner of the address.
        store: u64,
        /// The address that both stores claim.
        address: String,
        /// The time since the owner's last heartbeat.
        silent_seconds: u64,
        /// The time without a heartbeat after which the owner counts as disconnected.
        timeout_seconds: u64,
    },

    /// Operator of a new store: the address belongs to a silent store. Some regions still need it.
    #[error(
        "store {store} has address {address} and has not responded for {silent_seconds} s; {regions} regions may have no \
         majority without it. Put its data directory back, or start the other stores; or accept the loss with `skerry \
         ctl store offline {store} --destroyed`"
    )]
    AddressHeldBySilentStore {
        /// The current owner of the address.
        store: u64,
        /// The address that both stores claim.
        address: String,
        /// The time since the owner's last heartbeat.
        silent_seconds: u64,
        /// Regions that are not known to have a majority elsewhere.
        regions: usize,
    },

    /// Caller: send the request to the leader. Nothing was changed. The Go client looks for the words "not leader".
    #[error("this scheduler is not leader")]
    NotLeader,

    /// Caller: try again.
    #[error(
        "this scheduler has just started, and waits for another machine of the cluster to confirm its clock"
    )]
    TimeUnknown,

    /// Operator of the store: its data directory is an old copy, so it may have forgotten votes and writes.
    #[error(
        "it is an old copy: store {store} has reached generation {known}, and this directory has {found}"
    )]
    StaleCopy { store: u64, known: u64, found: u64 },

    /// Caller: check whether the change was made.
    #[error("the scheduler's leader changed during the request, so its outcome is unknown")]
    OutcomeUnknown,

    /// Store: it must register before it sends heartbeats.
    #[error("store {0} not found")]
    UnknownStore(u64),

    /// Client: no such store, or none any more. Clients recognise a removed store by these words.
    #[error("invalid store ID {0}, not found")]
    NoSuchStore(u64),

    /// Store: the request or report is inconsistent.
    #[error("{0}")]
    InvalidValue(String),

    /// Store: the scheduler knows something newer about this range or region.
    #[error("{0}")]
    StaleRegion(String),

    /// Store: its request refers to a region that was never reported.
    #[error("region {0} not found")]
    UnknownRegion(u64),

    /// Client: the region has no running or recent operator.
    #[error("region {0} has no operator, and had none recently")]
    NoOperator(u64),

    /// Client: no keyspace has this name or id.
    #[error("keyspace {0} not found")]
    UnknownKeyspace(String),

    /// Operator: no etcd tenant has this name.
    #[error("there is no etcd tenant {0}")]
    UnknownEtcdTenant(String),

    /// Caller: try again.
    #[error("some regions that may hold etcd tenants have not reported; see `skerry ctl health`")]
    EtcdTenantsUnknown,

    /// Client: some key of a range lies in no known region. A new cluster heals this by itself as soon as
    /// its stores have reported.
    #[error("no region is known from key {0} on")]
    RangeNotCovered(String),
}

impl Error {
    /// Converts the error for a response header. Returns `None` if it does not belong in one.
    pub fn to_header(&self) -> Option<pdpb::Error> {
        let kind = match self {
            Error::Config(_) | Error::Engine(_) | Error::Serve(_) | Error::Recover(_) => {
                return None;
            }
            Error::WrongCluster { .. } | Error::Malformed(_) => return None,
            Error::NotLeader | Error::OutcomeUnknown | Error::TimeUnknown => return None,
            Error::StaleCopy { .. } => ErrorType::DataCompacted,
            Error::NotBootstrapped => ErrorType::NotBootstrapped,
            Error::AlreadyBootstrapped => ErrorType::AlreadyBootstrapped,
            Error::StoreTombstone(_) => ErrorType::StoreTombstone,
            Error::IncompatibleVersion { .. } => ErrorType::IncompatibleVersion,
            Error::AddressInUse { .. } => ErrorType::Unknown,
            Error::AddressHeldByLiveStore { .. } => ErrorType::DuplicatedEntry,
            Error::AddressHeldBySilentStore { .. } => ErrorType::DuplicatedEntry,
            Error::UnknownStore(_) | Error::NoSuchStore(_) => ErrorType::Unknown,
            Error::InvalidValue(_) => ErrorType::InvalidValue,
            Error::StaleRegion(_) => ErrorType::Unknown,
            Error::UnknownRegion(_) | Error::NoOperator(_) => ErrorType::RegionNotFound,
            Error::EtcdTenantsUnknown => ErrorType::Unknown,
            Error::UnknownKeyspace(_) | Error::UnknownEtcdTenant(_) => ErrorType::EntryNotFound,
            Error::RangeNotCovered(_) => ErrorType::RegionsNotContainAllKeyRange,
        };
        Some(pdpb::Error { r#type: kind.into(), message: self.to_string() })
    }
}
