//! Resolved timestamps in runs with transactions: production's rounds, with the world as their network.
//!
//! 1. Every store begins a round a few times a second. Its leader checks reach the other stores one by one, some late,
//!    and none over a closed link.
//! 2. Whenever a store's resolved timestamps may have advanced, every key is read at its replicas at exactly those
//!    timestamps. [`Records`](crate::invariants::records::Records) checks these reads like any other: they miss no
//!    commit, and no later commit falls below them.

use skerry_kv::mvcc::{Key, ReadRules};
use skerry_kv::storage::{ApiVersion, RequestContext};
use skerry_kv::txn::Error;
use skerry_kv::txn::commands::get::Get;
use skerry_kv::txn::resolved::Round;
use skerry_proto::types::Ts;
use skerry_raftstore::engine::keys::region_key;

use super::TxnEvent;
use super::mailbox::Delivery;
use super::server::{Observation, Server};
use crate::invariants::Broken;
use crate::trace::{MILLISECOND, SECOND};
use crate::world::World;

impl World {
    /// A store begins a round, if it runs and gets a timestamp.
    pub(super) fn begin_to_resolve(&mut self, node: usize) -> Result<(), Broken> {
        if self.is_dangerous {
            let again = self.now + self.rng.between(20 * MILLISECOND, 400 * MILLISECOND);
            self.plan_txn_event(again, TxnEvent::Resolve { node });
        }
        let Some((now, server)) = self.timestamp()?.zip(self.awake_server(node)) else {
            return Ok(());
        };
        let round = server.resolved().begin(now).expect("memory is read");
        self.plan_check(node, self.nodes[node].life, round);
        Ok(())
    }

    /// The next store of a round is asked, or the round ends.
    pub(super) fn check_leader(&mut self, node: usize, life: u64, mut round: Round) {
        let Some((store, request)) = round.questions.pop_first() else {
            if let Some(server) = self.server_of(node, life) {
                server.resolved().finish(round);
                self.read_stale(node);
            }
            return;
        };
        if let Some(other) = self.node_of(store.get())
            && self.network.is_open(node, other)
            && let Some(server) = self.awake_server(other)
        {
            let response = server.resolved().check(&request);
            if self.network.is_open(other, node)
                && let Some(leader) = self.server_of(node, life)
            {
                leader.resolved().answered(&request, response);
            }
            self.read_stale(other);
        }
        self.plan_check(node, life, round);
    }

    fn plan_check(&mut self, node: usize, life: u64, round: Round) {
        let longest = if self.rng.percent(3) { 2 * SECOND } else { MILLISECOND };
        let at = self.now + self.rng.between(50, longest);
        self.plan_txn_event(at, TxnEvent::CheckLeader { node, life, round });
    }

    fn awake_server(&self, node: usize) -> Option<&Server> {
        self.nodes[node].server.as_ref().filter(|_| self.nodes[node].is_awake(self.now))
    }

    fn read_stale(&mut self, node: usize) {
        let (keys, store_id) = (self.txns().profile.keys(), self.nodes[node].id);
        let keys: Vec<Key> = keys.iter().map(|key| Key::of(key)).collect();
        let server = self.nodes[node].server.as_mut().expect("the caller has looked");
        for status in self.invariants.shown(node) {
            let ts = server.resolved().of_region(&status.region);
            let context = RequestContext::inside(&status.region, store_id, ApiVersion::V1);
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
    let (store, side) = (server.store(), server.side());
    let read = async move {
        match store.read(&context, get.clone()).await {
            Ok(gotten) => {
                let found = gotten.version.map(|version| version.commit_ts);
                let observed = &mut side.borrow_mut().observed;
                observed.push(Observation::Read(get.key, get.rules.ts, found));
                observed.extend((!is_leader).then_some(Observation::ReadAtFollower));
            }
            // The replica has changed meanwhile, so that the read went the usual way; or the safe point has passed.
            Err(Error::Other(_) | Error::Locked { .. } | Error::TooOld { .. }) => {}
            Err(error) => panic!("a stale read fails: {error}"),
        }
        Box::new(|| {}) as Delivery
    };
    server.begin(None, Box::pin(read));
}
