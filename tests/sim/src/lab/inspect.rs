//! Inspects the stores' engines and replicas directly, without sending requests.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_raftstore::engine::keys::apply_state;
use skerry_raftstore::engine::log::LogBounds;
use skerry_raftstore::engine::{ColumnFamily, Engine};
use skerry_raftstore::message::counts::MessageCounts;
use skerry_raftstore::peer::PeerStatus;

use super::Lab;
use crate::script::value_in;
use crate::trace::{Moment, SECOND};

/// The timeout for conditions that must eventually hold.
pub const WAIT_TIMEOUT: Moment = 10 * SECOND;

impl Lab {
    /// The data engine of a store.
    pub fn engine(&self, store: usize) -> Arc<dyn Engine> {
        self.world().engine(store - 1)
    }

    /// Reads a raw key from a store's engine.
    pub fn value_on(&self, store: usize, key: &str) -> Option<Bytes> {
        self.value_in(store, ColumnFamily::Raw, key)
    }

    /// Reads a key of a column family from a store's engine.
    pub fn value_in(&self, store: usize, family: ColumnFamily, key: &str) -> Option<Bytes> {
        value_in(&*self.engine(store), family, key.as_bytes())
    }

    /// Waits until a store has `value` under `key`. Panics after [`WAIT_TIMEOUT`].
    pub async fn must_have(&self, store: usize, key: &str, value: &str) {
        let description = format!("store {store} has {key}={value}");
        self.wait_until(&description, WAIT_TIMEOUT, |lab| {
            lab.value_on(store, key).as_deref() == Some(value.as_bytes())
        })
        .await;
    }

    /// Waits until a store has no value under `key`. Panics after [`WAIT_TIMEOUT`].
    pub async fn must_not_have(&self, store: usize, key: &str) {
        let description = format!("store {store} has no {key}");
        self.wait_until(&description, WAIT_TIMEOUT, |lab| lab.value_on(store, key).is_none()).await;
    }

    /// Returns the status of a store's replica of a region.
    pub fn status(&self, store: usize, region_id: u64) -> Option<PeerStatus> {
        self.world().statuses(store - 1).find(|status| status.region.id == region_id).cloned()
    }

    /// Returns the store and the status of the replica that leads a region in the newest term.
    pub fn leader_of(&self, region_id: u64) -> Option<(usize, PeerStatus)> {
        let replicas =
            self.stores().filter_map(|store| Some((store, self.status(store, region_id)?)));
        replicas.filter(|(_, status)| status.is_leader).max_by_key(|(_, status)| status.term)
    }

    /// Returns the regions as their leaders see them, in key order. A region with a stale leader may appear twice.
    pub fn regions(&self) -> Vec<Arc<Region>> {
        self.world().regions()
    }

    /// Waits until the region of a key has a leader, and returns the region as the newest leader sees it.
    pub async fn region_of(&self, key: &[u8]) -> Arc<Region> {
        let mut region = None;
        self.wait_until("the key's region has a leader", WAIT_TIMEOUT, |lab| {
            region = lab.led_region(key);
            region.is_some()
        })
        .await;
        region.expect("the wait ends only with a region")
    }

    fn led_region(&self, key: &[u8]) -> Option<Arc<Region>> {
        let candidates = self.regions().into_iter().filter(|region| region.contains_key(key));
        let newest = candidates.max_by_key(|region| region.epoch().version)?;
        let (_, status) = self.leader_of(newest.id)?;
        Some(status.region)
    }

    /// Returns the applied and the truncated index from a store's engine.
    pub fn applied_and_truncated(&self, store: usize, region_id: u64) -> Option<(u64, u64)> {
        let engine = self.engine(store);
        let bytes = engine
            .get(ColumnFamily::Raft, &apply_state(region_id))
            .expect("in-memory reads do not fail");
        let state = RaftApplyState::decode(bytes?).expect("stores write valid apply states");
        Some((state.applied_index, state.truncated_state.unwrap_or_default().index))
    }

    /// Returns the bounds of a region's raft log on a store, or `None` if the log is empty.
    pub fn log_bounds(&self, store: usize, region_id: u64) -> Option<LogBounds> {
        self.world().raft_log(store - 1).bounds(region_id).expect("in-memory reads do not fail")
    }

    /// Returns the largest number of applied entries that any replica has not truncated yet.
    pub fn longest_log(&self) -> u64 {
        let world = self.world();
        let mut longest = 0;
        for store in self.stores() {
            for status in world.statuses(store - 1) {
                if let Some((applied, truncated)) =
                    self.applied_and_truncated(store, status.region.id)
                {
                    longest = u64::max(longest, applied - truncated);
                }
            }
        }
        longest
    }

    /// Returns the number of hibernating replicas on all running stores.
    pub fn hibernating_replicas(&self) -> usize {
        let world = self.world();
        let statuses = self.stores().flat_map(|store| world.statuses(store - 1));
        statuses.filter(|status| status.is_hibernating).count()
    }

    /// Returns the counts of the messages that all stores have sent, and resets them.
    pub fn take_message_counts(&self) -> MessageCounts {
        std::mem::take(&mut self.world.borrow_mut().message_counts)
    }

    /// Describes every replica, one per line, for a failure message.
    pub fn describe_cluster(&self) -> String {
        self.world().describe_cluster()
    }
}
