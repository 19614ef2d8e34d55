//! How `skerry bench` reaches etcd and Redis. Their clients are not in this program: only `skerry-peers`, in
//! `benches/`, installs them.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::Api;
pub use crate::error::{Error, Result};

/// A client of a system that Skerry is compared with. `client` is the number of the benchmark's client that calls.
#[tonic::async_trait]
pub trait Peer: Send + Sync {
    async fn get(&self, client: usize, key: &[u8]) -> Result<Option<Bytes>>;
    async fn put(&self, client: usize, key: &[u8], value: Bytes) -> Result<()>;
    /// Reads up to `limit` pairs from `key` on. Returns how many there are.
    async fn scan(&self, key: &[u8], limit: u32) -> Result<usize>;
    /// Writes many pairs with one request.
    async fn put_many(&self, client: usize, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()>;
    /// Reads many keys with one request. Returns how many exist.
    async fn get_many(&self, client: usize, keys: Vec<Vec<u8>>) -> Result<usize>;
    /// Retries so far.
    fn repeated(&self) -> u64;
}

#[tonic::async_trait]
pub trait Peers: Sync {
    fn etcd(&self, members: &[String], options: ClientOptions) -> Result<Box<dyn Peer>>;
    /// Returns the leader's index in `members`. Fails unless all members respond and agree.
    async fn etcd_leader(&self, members: &[String]) -> Result<usize>;
    fn redis(&self, address: &str, options: ClientOptions) -> Result<Box<dyn Peer>>;
}

static INSTALLED: OnceLock<&'static dyn Peers> = OnceLock::new();

/// Enables `--target`. Call it before `skerry_cli::main`.
pub fn install(peers: &'static dyn Peers) {
    INSTALLED.get_or_init(|| peers);
}

pub(crate) fn installed() -> Result<&'static dyn Peers> {
    let missing = "this program has no clients for etcd and Redis; skerry-peers has them (docs/benchmarks.md)";
    INSTALLED.get().copied().ok_or_else(|| Error(missing.to_string()))
}

#[derive(Clone, Copy, Debug)]
pub struct ClientOptions {
    pub(crate) api: Api,
    /// Connections to each server that all clients share.
    pub connections: usize,
    /// For Redis, which gets one connection per client.
    pub clients: usize,
    pub patience: Duration,
    /// Spreads Skerry's gets over all replicas.
    pub(crate) replica_read: bool,
    /// How long an attempt at etcd may take (its client says why).
    pub attempt: Duration,
}
