//! Inspects the stores' engines and replicas directly, without sending requests.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::metapb::Region;
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_raftstore::engine::keys::apply_state;
use skerry_raftstore::engine::log::LogBounds;
use skerry_raftstore::engine::{ColumnFamily, Engine};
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

    /// Fails unless a store has a value soon.
    pub async fn must_have(&self, store: usize, key: &str, value: &str) {
        let what = format!("store {store} has {key}={value}");
        self.wait_until(&what, WAIT_TIMEOUT, |lab| {
            lab.value_on(store, key).as_deref() == Some(value.as_bytes())
        })
        .await;
    }

    /// Fails unless a store soon has nothing under a key.
    pub async fn must_not_have(&self, store: usize, key: &str) {
        let what = format!("store {store} has no {key}");
        self.wait_until(&what, WAIT_TIMEOUT, |lab| lab.value_on(store, key).is_none()).await;
    }

    /// Returns the status of a store's replica of a region.
    pub fn status(&self, store: usize, region_id: u64) -> Option<PeerStatus> {
        self.world().statuses(store - 1).find(|status| status.region.id == region_id).cloned()
    }

    /// The replica that leads a region in the newest term, and its store.
    pub fn leader_of(&self, region_id: u64) -> Option<(usize, PeerStatus)> {
        let all = self.stores().filter_map(|store| Some((store, self.status(store, region_id)?)));
        all.filter(|(_, status)| status.is_leader).max_by_key(|(_, status)| status.term)
    }

    /// Returns the regions as their leaders see them, in key order. A region with a stale leader may appear twice.
    pub fn regions(&self) -> Vec<Arc<Region>> {
        self.world().regions()
    }

    /// The region of a key as its leader in the newest term shows it, once there is one.
    pub async fn region_of(&self, key: &[u8]) -> Arc<Region> {
        let mut found = None;
        self.wait_until("a region is led", WAIT_TIMEOUT, |lab| {
            found = lab.led_region(key);
            found.is_some()
        })
        .await;
        found.expect("it was found")
    }

    fn led_region(&self, key: &[u8]) -> Option<Arc<Region>> {
        let of_key = self.regions().into_iter().filter(|region| region.contains_key(key));
        let newest = of_key.max_by_key(|region| region.epoch().version)?;
        Some(self.leader_of(newest.id)?.1.region)
    }

    /// Returns the applied and the truncated index from a store's engine.
    pub fn applied_and_truncated(&self, store: usize, region_id: u64) -> Option<(u64, u64)> {
        let engine = self.engine(store);
        let bytes =
            engine.get(ColumnFamily::Raft, &apply_state(region_id)).expect("memory is read");
        let state = RaftApplyState::decode(bytes?).expect("a store wrote it");
        Some((state.applied_index, state.truncated_state.unwrap_or_default().index))
    }

    /// First and last entry that a store's log has of a region, if it has any.
    pub fn log_bounds(&self, store: usize, region_id: u64) -> Option<LogBounds> {
        self.world().raft_log(store - 1).bounds(region_id).expect("memory is read")
    }

    /// How many applied entries the longest log of any store has.
    pub fn longest_log(&self) -> u64 {
        let shown = |store: usize| self.world().statuses(store - 1).cloned().collect::<Vec<_>>();
        let length = |(store, status): (usize, PeerStatus)| {
            let (applied, truncated) = self.applied_and_truncated(store, status.region.id)?;
            Some(applied - truncated)
        };
        let all =
            self.stores().flat_map(|store| shown(store).into_iter().map(move |it| (store, it)));
        all.filter_map(length).max().unwrap_or(0)
    }

    /// Describes every replica, one per line, for a failure message.
    pub fn describe_cluster(&self) -> String {
        self.world().describe_cluster()
    }
}
