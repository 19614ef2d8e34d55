//! One client interface for Skerry, etcd and Redis, so that all three get the same load.

use bytes::Bytes;
use clap::ValueEnum;

use crate::cluster::{Api, Cluster};
use crate::error::{Error, Result};
use crate::peers::{self, ClientOptions, Peer};

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum System {
    /// Skerry itself
    Skerry,
    /// etcd: linearizable reads and writes, three members
    Etcd,
    /// Redis, not replicated, every write synced
    Redis,
}

impl System {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
    }
}

/// A system with its clients.
pub(super) enum Target {
    Skerry(Box<Cluster>),
    Peer(Box<dyn Peer>),
}

impl Target {
    pub(super) async fn connect(
        system: System,
        addresses: &[String],
        options: ClientOptions,
    ) -> Result<Target> {
        let ClientOptions { api, connections, patience, replica_read, .. } = options;
        if system != System::Skerry && api == Api::Batch {
            return Err(Error(format!("{} has no batch commands", system.name())));
        }
        Ok(match system {
            System::Skerry => {
                let cluster = Cluster::connect(addresses, api, connections, patience).await?;
                Target::Skerry(Box::new(cluster.reading_anywhere(replica_read)))
            }
            System::Etcd => Target::Peer(peers::installed()?.etcd(addresses, options)?),
            System::Redis => Target::Peer(peers::installed()?.redis(&addresses[0], options)?),
        })
    }

    /// Returns the Skerry client, or an error if the target is another system.
    pub(super) fn own(&self) -> Result<&Cluster> {
        match self {
            Target::Skerry(cluster) => Ok(cluster),
            _ => Err(Error("this is measured on Skerry alone".to_string())),
        }
    }

    pub(super) async fn get(&self, client: usize, key: &[u8]) -> Result<Option<Bytes>> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.get(key).await?.map(Bytes::from)),
            Target::Peer(peer) => peer.get(client, key).await,
        }
    }

    pub(super) async fn put(&self, client: usize, key: &[u8], value: Bytes) -> Result<()> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.put(key, value).await?),
            Target::Peer(peer) => peer.put(client, key, value).await,
        }
    }

    pub(super) async fn scan(&self, key: &[u8], limit: u32) -> Result<usize> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.scan(key, "", limit as usize).await?.len()),
            Target::Peer(peer) => peer.scan(key, limit).await,
        }
    }

    /// Writes many pairs in one request. For Skerry, that is one concurrent request per region.
    pub(super) async fn put_many(&self, client: usize, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.put_many(pairs).await?),
            Target::Peer(peer) => peer.put_many(client, pairs).await,
        }
    }

    /// Reads many keys, batched like `put_many`. Returns how many exist.
    pub(super) async fn get_many(&self, client: usize, keys: Vec<Vec<u8>>) -> Result<usize> {
        match self {
            Target::Skerry(cluster) => Ok(cluster.get_many(keys).await?.len()),
            Target::Peer(peer) => peer.get_many(client, keys).await,
        }
    }

    /// Retries so far.
    pub(super) fn repeated(&self) -> u64 {
        match self {
            Target::Skerry(cluster) => cluster.retries(),
            Target::Peer(peer) => peer.repeated(),
        }
    }

    /// The number of independently written shards.
    pub(super) fn regions(&self) -> usize {
        match self {
            Target::Skerry(cluster) => cluster.regions().count(),
            Target::Peer(_) => 1,
        }
    }
}
