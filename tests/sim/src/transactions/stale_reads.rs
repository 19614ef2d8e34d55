//! Stale reads. When a [round](super::resolved_ts) may have advanced a store's resolved timestamps, every key is read
//! at the store's replicas at exactly those timestamps. [`TxnInvariants`](crate::invariants::records::TxnInvariants)
//! checks these reads like any other: they miss no commit, and no later commit falls below them.

use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;
use skerry_storage::mvcc::{Key, ReadRules};
use skerry_storage::storage::{ApiVersion, RequestContext};
use skerry_storage::txn::Error;
use skerry_storage::txn::commands::get::Get;

use super::mailbox::Delivery;
use super::server::{Observation, Server};
use crate::world::World;

impl World {
    /// Starts a stale read of each workload key that a running store has a replica of.
    pub(super) fn read_stale(&mut self, node: usize) {
        let keys = self.txns().profile.keys();
        let store_id = self.nodes[node].id;
        let keys: Vec<Key> = keys.iter().map(|key| Key::from_user_key(key)).collect();
        let server = self.nodes[node].server.as_mut().expect("the store is running");

        for status in self.invariants.statuses(node) {
            let ts = server.resolved().for_region(&status.region);
            if ts == Ts::ZERO {
                continue;
            }

            let context =
                RequestContext::for_local_leader(&status.region, store_id, ApiVersion::V1);
            let context = RequestContext { replica_read: true, stale_read: true, ..context };
            let is_inside = |key: &&Key| {
                region_key(key.as_bytes()).is_some_and(|key| status.region.contains_key(key))
            };
            for key in keys.iter().filter(is_inside) {
                let get = Get { key: key.clone(), rules: ReadRules::at(ts) };
                begin_read(server, context, get, status.is_leader);
            }
        }
        self.wake_executor(node);
    }
}

/// Spawns a task that reads one key and reports the result to the invariants.
fn begin_read(server: &mut Server, context: RequestContext, get: Get, is_leader: bool) {
    let store = server.store();
    let side_channel = server.side_channel();
    let read = async move {
        match store.read(&context, get.clone()).await {
            Ok(output) => {
                let commit_ts = output.map(|version| version.commit_ts);
                let observations = &mut side_channel.borrow_mut().observations;
                observations.push(Observation::Read(get.key, get.rules.ts, commit_ts));
                if !is_leader {
                    observations.push(Observation::ReadAtFollower);
                }
            }
            // Either the replica has changed and the read took the normal path, or the safe point has passed it.
            Err(Error::Other(_) | Error::Locked { .. } | Error::TooOld { .. }) => {}
            Err(error) => panic!("a stale read failed: {error}"),
        }
        Box::new(|| {}) as Delivery
    };
    server.spawn(None, Box::pin(read));
}
