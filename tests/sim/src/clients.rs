//! Clients: each runs one operation at a time on a handful of keys and records it in the history.
//!
//! 1. A client picks a key and an action, and looks up the region: first in its cache, then at the scheduler.
//! 2. It sends the request. A refused request had no effect, so the client retries, following any hint in the refusal.
//! 3. On a timeout a read is retried; a write has an unknown outcome, and the client moves on.
//!
//! Values are unique, so a read identifies the write it saw. Some reads go to any replica, some try the leader's lease
//! first, and some go through the leader's queue.
//!
//! This file holds the clients' logic and state; [`super::world`] delivers requests and responses.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_base::time::splitmix64;
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::{RegionId, StoreId};
use skerry_raftstore::message::reply::Refusal;

use super::trace::{MILLISECOND, Moment};
use super::{Settings, long_faults};
use crate::checker::{Action, History, OperationId, OperationResult};

/// The number of keys. Small, so that clients contend.
pub const KEYS: u64 = 24;

/// How long a client waits for a response.
pub const REQUEST_TIMEOUT: Moment = 1_500 * MILLISECOND;

/// Returns the key with this number. Each starts with a different letter, so split keys are easy to name.
pub fn key(number: u64) -> Bytes {
    let letter = b'a' + u8::try_from(number).expect("fewer keys than letters");
    Bytes::copy_from_slice(&[letter, b'/', b'k'])
}

/// Returns the split key just before the key with this number.
pub fn split_key_before(number: u64) -> Bytes {
    key(number).slice(..1)
}

/// The path that a request takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPath {
    /// A write, to the leader.
    Write,
    /// A read at any replica.
    Replica,
    /// A lease read, which falls back to [`RequestPath::Leader`] without a valid lease.
    Lease,
    /// A read through the leader.
    Leader,
}

/// A store's response.
#[derive(Clone, Debug)]
pub enum StoreResponse {
    /// The write happened, at this index and term of the region's log.
    Written { region_id: RegionId, index: u64, term: u64 },
    /// The value that a read found, or `None` if the key is absent.
    Found(Option<Bytes>),
    /// The request had no effect.
    Refused(Refusal),
    /// The request may or may not have taken effect.
    Unknown,
}

/// A request as it leaves the client.
#[derive(Clone, Debug)]
pub struct Request {
    pub client: usize,
    /// The client's attempt number. Responses to earlier attempts are ignored.
    pub attempt: u64,
    pub store: StoreId,
    /// The key's region according to the client's cache, which may be stale.
    pub region: Region,
    pub key: Bytes,
    pub action: Action,
    pub path: RequestPath,
}

/// What a client does next.
#[derive(Debug)]
pub enum NextAction {
    /// Begin another operation, or retry the current one, after this delay.
    After(Moment),
    /// Nothing: no operation is in progress.
    Nothing,
}

/// A region as a client knows it.
#[derive(Clone, Debug)]
struct Route {
    region: Region,
    leader: Option<Peer>,
}

/// The behaviour of the clients in one run.
#[derive(Clone, Copy, Debug)]
pub struct ClientProfile {
    /// How many keys the clients use. These are spread evenly over all [`KEYS`].
    keys: u64,
    /// The longest pause between two operations.
    pause_max: Moment,
    /// Values are padded to a random length of up to this many bytes.
    value_max: u64,
    has_deletes: bool,
    has_follower_reads: bool,
    has_lease_reads: bool,
}

impl ClientProfile {
    /// Returns the profile for a kind of run.
    pub fn new(settings: &Settings) -> ClientProfile {
        let (keys, pause_max) = if settings.long_fault {
            // Longer pauses make up for the long values.
            (KEYS, 400 * MILLISECOND)
        } else if settings.leases {
            // Long pauses leave most regions idle.
            (KEYS, 800 * MILLISECOND)
        } else {
            let mut rng = Rng::for_purpose(settings.seed, "clients");
            let keys = rng.choose(&[3, 8, KEYS, KEYS]).expect("the list is not empty");
            (keys, rng.choose(&[20, 100, 150]).expect("the list is not empty") * MILLISECOND)
        };

        ClientProfile {
            keys,
            pause_max,
            value_max: if settings.long_fault { long_faults::value_max(settings.seed) } else { 0 },
            has_deletes: settings.is_enabled("workload: delete"),
            has_follower_reads: settings.is_enabled("follower read"),
            has_lease_reads: settings.is_enabled("lease read"),
        }
    }
}

/// A simulated client that reads and writes single keys.
pub struct Client {
    number: usize,
    profile: ClientProfile,
    rng: Rng,
    /// A key that was just read and is read again next, to check that its value does not go back in time.
    reread_key: Option<Bytes>,
    routes: BTreeMap<RegionId, Route>,
    current: Option<PendingOperation>,
    /// The current attempt number. It also advances when an attempt ends, so that its pending timeout is ignored.
    attempts: u64,
    /// The number of puts so far, which makes each value unique.
    puts: u64,
    /// The number of operations that ended with a known outcome.
    pub acknowledged: u64,
}

/// The operation in progress.
struct PendingOperation {
    id: OperationId,
    key: Bytes,
    action: Action,
    path: RequestPath,
}

impl Client {
    pub fn new(number: usize, profile: ClientProfile, seed: u64) -> Client {
        Client {
            number,
            profile,
            rng: Rng::for_purpose(splitmix64(seed) ^ number as u64, "client"),
            reread_key: None,
            routes: BTreeMap::new(),
            current: None,
            attempts: 0,
            puts: 0,
            acknowledged: 0,
        }
    }

    /// Whether no operation is under way.
    pub fn is_idle(&self) -> bool {
        self.current.is_none()
    }

    /// The key of the operation in progress.
    pub fn current_key(&self) -> Option<&Bytes> {
        self.current.as_ref().map(|operation| &operation.key)
    }

    /// The number of the current attempt.
    pub fn attempt(&self) -> u64 {
        self.attempts
    }

    /// Begins an operation unless one is in progress, and returns its request; `None` if there is no route.
    ///
    /// `logical_time` is the clock of the history, and `look_up` queries the scheduler for a key's region and leader.
    pub fn next_request(
        &mut self,
        history: &mut History,
        logical_time: u64,
        only_reads: bool,
        look_up: impl FnOnce(&[u8]) -> Option<(Region, Option<Peer>)>,
    ) -> Option<Request> {
        if self.current.is_none() {
            self.begin(history, logical_time, only_reads);
        }
        self.attempts += 1;

        let current = self.current.as_ref().expect("an operation was begun");
        let key = current.key.clone();
        let action = current.action.clone();
        let path = current.path;

        let route = self.route(&key, look_up)?;
        let peer = match (path, route.leader) {
            (RequestPath::Replica, _) | (_, None) => self.rng.choose(&route.region.peers)?,
            (_, Some(leader)) => leader,
        };

        Some(Request {
            client: self.number,
            attempt: self.attempts,
            store: peer.store(),
            region: route.region,
            key,
            action,
            path,
        })
    }

    /// Handles the response to the current attempt.
    pub fn on_response(
        &mut self,
        history: &mut History,
        logical_time: u64,
        region_id: RegionId,
        response: &StoreResponse,
    ) -> NextAction {
        let result = match response {
            StoreResponse::Written { .. } => OperationResult::Written,
            StoreResponse::Found(value) => OperationResult::Found(value.clone()),
            StoreResponse::Unknown => OperationResult::Unknown,
            StoreResponse::Refused(refusal) => {
                self.update_routes(region_id, refusal);
                return NextAction::After(self.retry_delay());
            }
        };
        self.end(history, logical_time, result)
    }

    /// Handles a timeout of the current attempt.
    pub fn on_timeout(&mut self, history: &mut History, logical_time: u64) -> NextAction {
        self.routes.clear();
        let Some(current) = &self.current else { return NextAction::Nothing };
        match current.action {
            Action::Get => NextAction::After(self.retry_delay()),
            _ => self.end(history, logical_time, OperationResult::Unknown),
        }
    }

    /// Draws the next operation and records its start in the history.
    fn begin(&mut self, history: &mut History, logical_time: u64, only_reads: bool) {
        let reread_key = self.reread_key.take();
        let number = self.rng.below(self.profile.keys) * (KEYS / self.profile.keys);
        // Rolls of 50 and above select a read.
        let roll = if reread_key.is_some() || only_reads {
            self.rng.between(50, 99)
        } else {
            self.rng.below(100)
        };
        let key = reread_key.unwrap_or_else(|| key(number));

        let (action, path) = match roll {
            0..45 => {
                self.puts += 1;
                let mut value = format!("c{}-{}", self.number, self.puts).into_bytes();
                let length = self.rng.below(self.profile.value_max + 1) as usize;
                value.resize(value.len().max(length), b'.');
                (Action::Put(Bytes::from(value)), RequestPath::Write)
            }
            45..50 if self.profile.has_deletes => (Action::Delete, RequestPath::Write),
            50..68 if self.profile.has_follower_reads => (Action::Get, RequestPath::Replica),
            68..86 if self.profile.has_lease_reads => (Action::Get, RequestPath::Lease),
            _ => (Action::Get, RequestPath::Leader),
        };

        let id = history.begin(self.number, key.clone(), action.clone(), logical_time);
        self.current = Some(PendingOperation { id, key, action, path });
    }

    /// Ends the current operation. If its outcome is unknown, it stays open in the history.
    fn end(
        &mut self,
        history: &mut History,
        logical_time: u64,
        result: OperationResult,
    ) -> NextAction {
        let Some(current) = self.current.take() else { return NextAction::Nothing };
        self.attempts += 1;
        if result != OperationResult::Unknown {
            history.end(current.id, result, logical_time);
            self.acknowledged += 1;
        }

        if current.action == Action::Get && self.rng.percent(30) {
            self.reread_key = Some(current.key);
            return NextAction::After(self.rng.between(1, MILLISECOND));
        }
        NextAction::After(self.rng.between(MILLISECOND, self.profile.pause_max))
    }

    /// Returns the newest cached route for a key, or else the scheduler's.
    fn route(
        &mut self,
        key: &[u8],
        look_up: impl FnOnce(&[u8]) -> Option<(Region, Option<Peer>)>,
    ) -> Option<Route> {
        let cached = self.routes.values().filter(|route| route.region.contains_key(key));
        let newest = cached.max_by_key(|route| route.region.epoch().version);
        if let Some(route) = newest {
            return Some(route.clone());
        }

        let (region, leader) = look_up(key)?;
        let route = Route { region, leader };
        self.routes.insert(route.region.region_id(), route.clone());
        Some(route)
    }

    /// Updates the route cache from a refusal.
    fn update_routes(&mut self, region_id: RegionId, refusal: &Refusal) {
        match refusal {
            Refusal::NotLeader { region_id, leader } => {
                if let Some(route) = self.routes.get_mut(region_id) {
                    route.leader = *leader;
                }
            }
            Refusal::EpochNotMatch(regions) => {
                self.routes.remove(&region_id);
                for region in regions {
                    let route = Route { region: Region::clone(region), leader: None };
                    self.routes.insert(region.region_id(), route);
                }
            }
            Refusal::Busy(_) | Refusal::StaleCommand => {}
            _ => {
                self.routes.remove(&region_id);
            }
        }

        // The hint may itself be stale, so occasionally go back to the scheduler.
        if self.rng.percent(10) {
            self.routes.clear();
        }
    }

    /// Ends the current attempt, and returns how long to wait before the next.
    fn retry_delay(&mut self) -> Moment {
        self.attempts += 1;
        self.rng.between(5 * MILLISECOND, 100 * MILLISECOND)
    }
}
