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
#[derive(Clone, Debug)]
pub struct ServerCommand {
    pub name: String,
    pub program: OsString,
    pub args: Vec<OsString>,
    /// Where clients are served.
    pub address: String,
    /// Text that the server prints when ready. `None` for another system, which is probed instead.
    pub ready_line: Option<&'static str>,
    /// Status addresses of the Skerry stores in this process.
    pub status_addresses: Vec<String>,
}

/// A client of an [`OtherSystem`].
#[tonic::async_trait]
pub trait OtherClient: Send + Sync {
    async fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;
    async fn put(&self, key: &[u8], value: Bytes) -> Result<()>;
    /// Reads up to `limit` pairs from `key` on. Returns how many there are.
    async fn scan(&self, key: &[u8], limit: u32) -> Result<usize>;
    /// Writes many pairs with one request.
    async fn put_many(&self, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()>;
    /// Reads many keys with one request. Returns how many exist.
    async fn get_many(&self, keys: Vec<Vec<u8>>) -> Result<usize>;
    /// Retries so far.
    fn retries(&self) -> u64;
}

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

/// A system with its clients.
pub enum Target {
    Skerry(Box<LoadClient>),
    Other(Box<dyn OtherClient>),
}

impl Target {
    pub async fn connect(
        system: System,
        addresses: &[String],
        options: ClientOptions,
    ) -> Result<Target> {
        match system {
            System::Skerry => {
                let ClientOptions { api, connections, timeout, replica_read } = options;
                let cluster = LoadClient::connect(addresses, api, connections, timeout).await?;
                Ok(Target::Skerry(Box::new(cluster.with_replica_reads(replica_read))))
            }
            System::Other(other) => Ok(Target::Other(other.connect(addresses, options)?)),
        }
    }

    /// Returns the Skerry client, or an error if the target is another system.
    pub fn as_skerry(&self) -> Result<&LoadClient> {
        match self {
            Target::Skerry(cluster) => Ok(cluster),
            _ => Err(Error("this is measured on Skerry alone".to_string())),
        }
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.get(key).await?.map(Bytes::from)),
            Target::Other(client) => client.get(key).await,
        }
    }

    pub async fn put(&self, key: &[u8], value: Bytes) -> Result<()> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.put(key, value).await?),
            Target::Other(client) => client.put(key, value).await,
        }
    }

    pub(super) async fn scan(&self, key: &[u8], limit: u32) -> Result<usize> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.scan(key, "", limit as usize).await?.len()),
            Target::Other(client) => client.scan(key, limit).await,
        }
    }

    /// Writes many pairs in one request. For Skerry, that is one concurrent request per region.
    pub(super) async fn put_many(&self, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.put_many(pairs).await?),
            Target::Other(client) => client.put_many(pairs).await,
        }
    }

    /// Reads many keys, batched like `put_many`. Returns how many exist.
    pub(super) async fn get_many(&self, keys: Vec<Vec<u8>>) -> Result<usize> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.get_many(keys).await?.len()),
            Target::Other(client) => client.get_many(keys).await,
        }
    }

    /// Retries so far.
    pub(super) fn retries(&self) -> u64 {
        match self {
            Target::Skerry(cluster) => cluster.retries(),
            Target::Other(client) => client.retries(),
        }
    }

    /// The number of independently written shards.
    pub(super) fn region_count(&self) -> usize {
        match self {
            Target::Skerry(cluster) => cluster.region_cache().count(),
            Target::Other(_) => 1,
        }
    }
}
