//! Client requests: look up the region of a key, ask its leader, and retry until it succeeds.
//!
//! Each key here has a single writer, so a write of unknown outcome may be retried. Keys with several writers belong to
//! the simulator's own clients, whose history is checked.

use bytes::Bytes;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::region::is_before_end;
use skerry_raftstore::engine::keys::{data_key, region_key};
use skerry_raftstore::engine::{ColumnFamily, KeyRange, WriteBatch};
use skerry_raftstore::message::reply::Refusal;
use skerry_raftstore::message::{Consistency, RegionView, RequestContext};

use super::Lab;
use crate::script::{ScriptCommand, ScriptRequest, ScriptResponse};
use crate::timeline::hooks;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// How long a client waits for one response.
const REQUEST_TIMEOUT: Moment = SECOND;

/// How long a client retries before the test fails. Long enough to outlast partitions and crashes.
const RETRY_TIMEOUT: Moment = 60 * SECOND;

/// The column family of the methods that do not take one, such as [`Lab::put`].
const FAMILY: ColumnFamily = ColumnFamily::Raw;

/// A key and its value.
pub type Pair = (Bytes, Bytes);

impl Lab {
    /// Sets a key.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_in(FAMILY, key, value).await;
    }

    /// Sets a key in a column family.
    pub async fn put_in(
        &self,
        family: ColumnFamily,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) {
        let key = key.into();
        let mut batch = WriteBatch::new();
        batch.put(family, data_key(&key), value);
        self.request_with_retry(&key, ScriptCommand::Write(batch)).await;
    }

    /// Removes a key.
    pub async fn delete(&self, key: impl Into<Bytes>) {
        self.delete_in(FAMILY, key).await;
    }

    /// Removes a key from a column family.
    pub async fn delete_in(&self, family: ColumnFamily, key: impl Into<Bytes>) {
        let key = key.into();
        let mut batch = WriteBatch::new();
        batch.delete(family, data_key(&key));
        self.request_with_retry(&key, ScriptCommand::Write(batch)).await;
    }

    /// Reads a key, through the leader of its region.
    pub async fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.get_in(FAMILY, key).await
    }

    /// Reads a key from a column family.
    pub async fn get_in(&self, family: ColumnFamily, key: &[u8]) -> Option<Bytes> {
        let view = self.view(key, Consistency::Leader).await;
        view.data.get(family, &data_key(key)).expect("in-memory reads do not fail")
    }

    /// Returns the pairs in `start..end`, reading one region after another.
    pub async fn scan(&self, start: &[u8], end: &[u8]) -> Vec<Pair> {
        let mut pairs = Vec::new();
        let mut next_key = Bytes::copy_from_slice(start);
        loop {
            // Reads from the leader and from any other replica must return the same data.
            let consistency =
                if self.random_bool() { Consistency::Leader } else { Consistency::Replica };
            let view = self.view(&next_key, consistency).await;

            let region_end = &view.region.end_key;
            if region_end == end || is_before_end(end, region_end) {
                pairs.extend(pairs_of(&view, &next_key, end));
                return pairs;
            }
            pairs.extend(pairs_of(&view, &next_key, region_end));
            next_key = region_end.clone();
        }
    }

    /// Returns a view of the region that contains `key`.
    pub async fn view(&self, key: &[u8], consistency: Consistency) -> RegionView {
        match self.request_with_retry(key, ScriptCommand::Read(consistency)).await {
            ScriptResponse::View(view) => view,
            other => panic!("unexpected response to a read: {other:?}"),
        }
    }

    /// Sends a command to the region of a key, retrying until it succeeds.
    pub async fn request_with_retry(&self, key: &[u8], command: ScriptCommand) -> ScriptResponse {
        let deadline = self.now() + RETRY_TIMEOUT;
        let mut suggested_route = None;
        let mut last_error = String::from("no request was sent");
        while self.now() < deadline {
            let route: Option<Route> = suggested_route.take().or_else(|| self.world().look_up(key));
            if let Some(route) = route {
                hooks::request("lab", key, || format!("sends {command:?}"));
                match self.request_via_route(&route, command.clone()).await {
                    Some(ScriptResponse::Refused(refusal)) => {
                        last_error = refusal.to_string();
                        suggested_route = route_from_refusal(route, refusal, key);
                    }
                    Some(ScriptResponse::Unknown) => {
                        last_error = "the outcome is unknown".to_string()
                    }
                    Some(ScriptResponse::View(view)) if !view.region.contains_key(key) => {
                        last_error = "the view is of another region".to_string();
                    }
                    Some(response) => {
                        hooks::request("lab", key, || "succeeds".to_string());
                        return response;
                    }
                    None => last_error = "no response".to_string(),
                }
            } else {
                last_error = "the scheduler knows no region for the key".to_string();
            }
            hooks::request("lab", key, || format!("retries: {last_error}"));
            self.sleep(self.random_between(5, 50) * MILLISECOND).await;
        }

        let key = key.escape_ascii();
        panic!(
            "{command:?} of {key} did not succeed within {} s: {last_error}\n{}",
            RETRY_TIMEOUT / SECOND,
            self.describe_cluster()
        );
    }

    /// Sends to the route's leader, or to any replica if the leader is unknown or not needed.
    async fn request_via_route(
        &self,
        (region, leader): &Route,
        command: ScriptCommand,
    ) -> Option<ScriptResponse> {
        let is_for_any_replica = matches!(command, ScriptCommand::Read(Consistency::Replica));
        let leader = leader.filter(|_| !is_for_any_replica);
        let peer = leader.or_else(|| self.pick(&region.peers))?;
        let context = RequestContext::for_region(region);
        self.request(ScriptRequest { store: peer.store(), context, command }).await
    }

    /// Sends one request. Returns `None` on a timeout.
    pub async fn request(&self, request: ScriptRequest) -> Option<ScriptResponse> {
        let ticket = self.world.borrow_mut().send_script_request(request);
        let deadline = self.now() + REQUEST_TIMEOUT;
        loop {
            let response = self.world.borrow_mut().take_script_response(ticket);
            if response.is_some() || self.now() >= deadline {
                return response;
            }
            self.sleep(MILLISECOND).await;
        }
    }
}

/// A region as a client knows it, and its leader.
type Route = (Region, Option<Peer>);

/// Returns the route that a refusal suggests, or `None` to ask the scheduler.
fn route_from_refusal((region, _): Route, refusal: Refusal, key: &[u8]) -> Option<Route> {
    match refusal {
        Refusal::NotLeader { leader: Some(leader), .. } => Some((region, Some(leader))),
        Refusal::EpochNotMatch(regions) => {
            let newer = regions.into_iter().find(|newer| newer.contains_key(key))?;
            Some((Region::clone(&newer), None))
        }
        _ => None,
    }
}

/// Returns the view's pairs from `start` up to `end`.
fn pairs_of(view: &RegionView, start: &[u8], end: &[u8]) -> Vec<Pair> {
    let range = KeyRange::new(data_key(start), data_key(end));
    let mut cursor = view.data.cursor(FAMILY, &range).expect("in-memory reads do not fail");

    let mut is_valid = cursor.seek_to_first().expect("in-memory reads do not fail");
    let mut pairs = Vec::new();
    while is_valid {
        let key = region_key(cursor.key()).expect("data has the data prefix");
        pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(cursor.value())));
        is_valid = cursor.next().expect("in-memory reads do not fail");
    }
    pairs
}
