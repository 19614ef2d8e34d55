//! Stale reads. When a [round](super::rounds) may have advanced a store's resolved timestamps, every key is read at its
//! replicas at exactly those timestamps. [`Records`](crate::invariants::records::Records) checks these reads like any
//! other: they miss no commit, and no later commit falls below them.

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
    pub(super) fn read_stale(&mut self, node: usize) {
        let keys = self.txns().profile.keys();
        let store_id = self.nodes[node].id;
        let keys: Vec<Key> = keys.iter().map(|key| Key::from_user_key(key)).collect();
        let server = self.nodes[node].server.as_mut().expect("the caller has looked");
        for status in self.invariants.statuses(node) {
            let ts = server.resolved().for_region(&status.region);
            let context =
                RequestContext::for_local_leader(&status.region, store_id, ApiVersion::V1);
            let context = RequestContext { replica_read: true, stale_read: true, ..context };
            let is_inside = |key: &&Key| {
                region_key(key.as_bytes()).is_some_and(|key| status.region.contains_key(key))
            };
            for key in keys.iter().filter(is_inside).filter(|_| ts > Ts::ZERO) {
                begin_read(
                    server,
                    context,
                    Get { key: key.clone(), rules: ReadRules::at(ts) },
                    status.is_leader,
                );
            }
        }
        self.wake_executor(node);
    }
}

fn begin_read(server: &mut Server, context: RequestContext, get: Get, is_leader: bool) {
    let store = server.store();
    let side = server.side_channel();
    let read = async move {
        match store.read(&context, get.clone()).await {
            Ok(gotten) => {
                let found = gotten.version.map(|version| version.commit_ts);
                let observed = &mut side.borrow_mut().observations;
                observed.push(Observation::Read(get.key, get.rules.ts, found));
                observed.extend((!is_leader).then_some(Observation::ReadAtFollower));
            }
            // The replica has changed meanwhile, so that the read went the usual way; or the safe point has passed.
            Err(Error::Other(_) | Error::Locked { .. } | Error::TooOld { .. }) => {}
            Err(error) => panic!("a stale read fails: {error}"),
        }
        Box::new(|| {}) as Delivery
    };
    server.spawn(None, Box::pin(read));
}
