//! One client interface for Skerry and the systems that it is compared with, so that all get the same load.
//!
//! This program measures only Skerry. `benches/src/etcd.rs` implements [`OtherSystem`] for etcd.

use std::ffi::OsString;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use skerry_client_core::ClientExt as _;

use crate::error::{Error, Result};
use crate::load_client::{LoadClient, RpcMode};

/// The system under test.
#[derive(Clone, Copy, Debug, Default)]
pub enum System {
    #[default]
    Skerry,
    Other(&'static dyn OtherSystem),
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            System::Skerry => "skerry",
            System::Other(other) => other.name(),
        }
    }
}

/// How to start and reach a system that Skerry is compared with.
#[tonic::async_trait]
pub trait OtherSystem: Debug + Sync {
    fn name(&self) -> &'static str;

    /// Returns the command lines of a cluster of `count` members, which keep their data in `directory`.
    fn commands(&self, count: u16, directory: &Path) -> Result<Vec<ServerCommand>>;

    /// Returns the leader's index in `members`. Fails unless all members respond and agree.
    async fn leader(&self, members: &[String]) -> Result<usize>;

    fn connect(&self, members: &[String], options: ClientOptions) -> Result<Box<dyn OtherClient>>;
}

/// A server's command line and addresses.
#[derive(Clone, Debug, Default)]
pub struct ServerCommand {
    pub name: String,
    pub program: OsString,
    pub args: Vec<OsString>,
    /// The address that clients connect to.
    pub address: String,
    /// Text that the server prints when ready. `None` for another system, which is probed instead.
    pub ready_line: Option<&'static str>,
    /// Status addresses of the Skerry stores in this process.
    pub status_addresses: Vec<String>,
    /// Where a Skerry store in a process of its own serves etcd's API.
    pub etcd_address: Option<String>,
}

/// A client of an [`OtherSystem`].
#[tonic::async_trait]
pub trait OtherClient: Send + Sync {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    async fn put(&self, key: &[u8], value: Bytes) -> Result<()>;

    /// Reads up to `limit` pairs, starting at `key`. Returns how many were read.
    async fn scan(&self, key: &[u8], limit: u32) -> Result<usize>;

    /// Writes many pairs with one request.
    async fn put_many(&self, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()>;

    /// Reads many keys with one request. Returns how many exist.
    async fn get_many(&self, keys: Vec<Vec<u8>>) -> Result<usize>;

    /// The number of retries since the client connected.
    fn retries(&self) -> u64;
}

/// How a [`Target`] sends its requests.
#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    pub api: RpcMode,
    /// Connections to each server that all clients share.
    pub connections: usize,
    /// How long an operation is retried.
    pub timeout: Duration,
    /// Spreads Skerry's gets over all replicas.
    pub replica_read: bool,
}

/// A client of the system under test.
pub enum Target {
    Skerry(Box<LoadClient>),
    Other(Box<dyn OtherClient>),
}

impl Target {
    /// Connects to Skerry's schedulers, or to the members of another system, at `addresses`.
    pub async fn connect(
        system: System,
        addresses: &[String],
        options: ClientOptions,
    ) -> Result<Target> {
        match system {
            System::Skerry => {
                let ClientOptions { api, connections, timeout, replica_read } = options;
                let client = LoadClient::connect(addresses, api, connections, timeout).await?;
                Ok(Target::Skerry(Box::new(client.with_replica_reads(replica_read))))
            }
            System::Other(other) => Ok(Target::Other(other.connect(addresses, options)?)),
        }
    }

    /// Returns the Skerry client, or an error if the target is another system.
    pub fn as_skerry(&self) -> Result<&LoadClient> {
        match self {
            Target::Skerry(client) => Ok(client),
            Target::Other(_) => Err(Error("this benchmark supports only Skerry".to_string())),
        }
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self {
            Target::Skerry(client) => Ok(client.raw().get(key).await?.map(Bytes::from)),
            Target::Other(client) => client.get(key).await,
        }
    }

    pub async fn put(&self, key: &[u8], value: Bytes) -> Result<()> {
        match self {
            Target::Skerry(client) => Ok(client.raw().put(key, value).await?),
            Target::Other(client) => client.put(key, value).await,
        }
    }

    /// Reads up to `limit` pairs, starting at `key`. Returns how many were read.
    pub(super) async fn scan(&self, key: &[u8], limit: u32) -> Result<usize> {
        match self {
            Target::Skerry(client) => Ok(client.raw().scan(key.., limit as usize).await?.len()),
            Target::Other(client) => client.scan(key, limit).await,
        }
    }

    /// Writes many pairs in one request. For Skerry, that is one concurrent request per region.
    pub(super) async fn put_many(&self, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        match self {
            Target::Skerry(client) => Ok(client.raw().put_many(pairs).await?),
            Target::Other(client) => client.put_many(pairs).await,
        }
    }

    /// Reads many keys in one request (for Skerry, one per region). Returns how many exist.
    pub(super) async fn get_many(&self, keys: Vec<Vec<u8>>) -> Result<usize> {
        match self {
            Target::Skerry(client) => Ok(client.raw().get_many(keys).await?.len()),
            Target::Other(client) => client.get_many(keys).await,
        }
    }

    /// The number of retries since the client connected.
    pub(super) fn retries(&self) -> u64 {
        match self {
            Target::Skerry(client) => client.retries(),
            Target::Other(client) => client.retries(),
        }
    }

    /// The number of independently written shards.
    pub(super) fn region_count(&self) -> usize {
        match self {
            Target::Skerry(client) => client.region_cache().count(),
            Target::Other(_) => 1,
        }
    }
}
