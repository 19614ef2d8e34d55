//! `skerry-peers`: the program `skerry` with clients for etcd and Redis, which only comparisons need.
//!
//! `skerry-peers bench --target etcd` gives a peer the same load, from the same code, as `skerry bench` gives Skerry.

use std::process::ExitCode;

use skerry_cli::peers::{ClientOptions, Peer, Peers, Result};

mod etcd;
mod redis;

/// As in `skerry`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

struct Clients;

#[tonic::async_trait]
impl Peers for Clients {
    fn etcd(&self, members: &[String], options: ClientOptions) -> Result<Box<dyn Peer>> {
        let ClientOptions { connections, patience, attempt, .. } = options;
        Ok(Box::new(etcd::Etcd::connect(members, connections, patience, attempt)?))
    }

    async fn etcd_leader(&self, members: &[String]) -> Result<usize> {
        etcd::leader(members).await
    }

    fn redis(&self, address: &str, options: ClientOptions) -> Result<Box<dyn Peer>> {
        Ok(Box::new(redis::Redis::connect(address, options.clients, options.patience)?))
    }
}

fn main() -> ExitCode {
    skerry_cli::peers::install(&Clients);
    skerry_cli::main()
}
