//! Reads replica placement from the scheduler's HTTP API, and splits regions through it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::{Value, json};

use crate::client;

/// Split keys per request.
const SPLIT_KEYS_MAX: usize = 250;

/// The placement of one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionPlacement {
    pub id: u64,
    /// How often its replicas have changed.
    pub conf_ver: u64,
    /// The store id of each replica, by peer id.
    pub peers: BTreeMap<u64, u64>,
    /// The number of voters in the outgoing and the incoming configuration.
    pub voters: (usize, usize),
    /// The store that leads it.
    pub leader: Option<u64>,
    /// Whether every replica is a voter and neither pending nor down.
    pub is_settled: bool,
}

/// All regions at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The regions in key order.
    pub regions: Vec<RegionPlacement>,
}

/// Fetches JSON from a path under `/pd/api/v1`.
#[track_caller]
pub fn get_pd_json(address: SocketAddr, path: &str) -> Value {
    let (status, body) = client::http(address, "GET", &format!("/pd/api/v1{path}"));
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

/// Splits the range of hexadecimal keys into `parts` equal regions.
#[track_caller]
pub fn split_evenly(address: SocketAddr, parts: usize) {
    let key = |number: usize| {
        let digits = format!("{:08x}", (number << 32) / parts);
        digits.bytes().map(|byte| format!("{byte:02X}")).collect::<String>()
    };
    let keys: Vec<String> = (1..parts).map(key).collect();

    for keys in keys.chunks(SPLIT_KEYS_MAX) {
        let body = json!({ "split_keys": keys, "retry_limit": 100 }).to_string();
        let path = "/pd/api/v1/regions/split";
        let (status, answer) = client::http_with_body(address, "POST", path, &body);
        let done: Value = serde_json::from_str(&answer).unwrap_or(Value::Null);
        let is_done = status == 200 && done["processed-percentage"] == 100;
        assert!(is_done, "the split failed: {status} {answer}");
    }
}

impl Placement {
    /// Fetches the current placement from the scheduler.
    #[track_caller]
    pub fn fetch(address: SocketAddr) -> Placement {
        let found = get_pd_json(address, "/regions");
        let regions = found["regions"].as_array().into_iter().flatten().map(parse_region);
        Placement { regions: regions.collect() }
    }

    /// Whether every region has a leader and exactly `replicas` replicas, all of them healthy voters.
    pub fn is_fully_replicated(&self, replicas: usize) -> bool {
        let is_replicated = |region: &RegionPlacement| {
            region.is_settled && region.peers.len() == replicas && region.leader.is_some()
        };
        !self.regions.is_empty() && self.regions.iter().all(is_replicated)
    }

    /// Returns the number of replicas by store, omitting stores that have none.
    pub fn replica_counts(&self) -> BTreeMap<u64, usize> {
        let mut held = BTreeMap::new();
        for store in self.regions.iter().flat_map(|region| region.peers.values()) {
            *held.entry(*store).or_default() += 1;
        }
        held
    }

    /// Returns the highest and the lowest replica count among these stores.
    pub fn max_and_min_replicas(&self, stores: &[u64]) -> (usize, usize) {
        let held = self.replica_counts();
        let counts = || stores.iter().map(|store| held.get(store).copied().unwrap_or(0));
        (counts().max().unwrap_or(0), counts().min().unwrap_or(0))
    }

    /// The sum of all changes of replicas so far.
    pub fn conf_changes(&self) -> u64 {
        self.regions.iter().map(|region| region.conf_ver).sum()
    }
}

fn parse_region(region: &Value) -> RegionPlacement {
    let peers = region["peers"].as_array().cloned().unwrap_or_default();

    let voters = |names: [&str; 2]| {
        peers.iter().filter(|peer| names.iter().any(|name| peer["role_name"] == *name)).count()
    };
    let ids = |peer: &Value| Some((peer["id"].as_u64()?, peer["store_id"].as_u64()?));
    let is_empty = |list: &Value| list.as_array().is_none_or(Vec::is_empty);
    let all_follow = is_empty(&region["pending_peers"]) && is_empty(&region["down_peers"]);

    RegionPlacement {
        id: region["id"].as_u64().expect("a region has an id"),
        conf_ver: region["epoch"]["conf_ver"].as_u64().expect("a region has an epoch"),
        peers: peers.iter().filter_map(ids).collect(),
        voters: (voters(["Voter", "DemotingVoter"]), voters(["Voter", "IncomingVoter"])),
        leader: region["leader"]["store_id"].as_u64().filter(|store| *store != 0),
        is_settled: all_follow && peers.iter().all(|peer| peer["role_name"] == "Voter"),
    }
}
