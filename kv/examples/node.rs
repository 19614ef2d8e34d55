//! A custom replicated store: Skerry's parts assembled by hand, without a scheduler or gRPC.
//!
//! Read this before embedding the store. It shows what a [`Store`] depends on, and how to start, call and stop it.
//!
//! # The parts
//!
//! 1. [`Node::start`] opens the engines and the store. The node with the lowest id bootstraps the cluster if its
//!    directory is empty: one region with one replica. The others start empty and wait.
//! 2. [`Wire`] carries raft messages, snapshots and puts between nodes, as length-prefixed TCP frames (`node/wire.rs`).
//! 3. [`run_membership`] stands in for the scheduler: on the leader it finds nodes that have no replica, adds each as a
//!    learner, and promotes it once it has caught up.
//! 4. [`Wire::execute`] takes a put or a get on any node, with a deadline. A put is forwarded to the leader; a get is
//!    served locally, after getting a read index from the leader. Both are retried during an election, except a put
//!    that was already proposed: repeating it could overwrite a later one.
//! 5. [`Node::stop`] reverses the start.
//!
//! Without arguments it runs a three-node scenario in one process and checks each step. With them it runs one node:
//!
//! ```text
//! cargo build --examples; cd target/debug/examples
//! ./node
//! ./node --id 1 --address 127.0.0.1:7001 --peers 2=127.0.0.1:7002,3=127.0.0.1:7003
//! ./node --id 2 --address 127.0.0.1:7002 --peers 1=127.0.0.1:7001,3=127.0.0.1:7003
//! put apple red
//! get apple
//! ```
//!
//! **Invariant.** `Done` means that a majority has the put on disk. `NotDone` means that it will never be applied.
//!
//! What it does not do: remove nodes, split regions, or authenticate or limit connections. The first node must not be
//! restarted with an empty directory, because it would bootstrap a second cluster.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::BufRead as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use clap::Parser;
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, never};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use skerry_base::time::{Clock as _, SystemClock, spawn};
use skerry_proto::eraftpb::ConfChangeType;
use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::raft_cmdpb::{ChangePeerRequest, ChangePeerV2Request, admin_request};
use skerry_proto::raft_serverpb::RaftApplyState;
use skerry_proto::types::{RegionId, StoreId};
use skerry_raftstore::config::{RaftConfig, RaftEngineConfig, RocksConfig};
use skerry_raftstore::engine::log::raft_engine::RaftEngineLog;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::engine::{ColumnFamily, Engine as _, WriteBatch, keys};
use skerry_raftstore::message::effects::{AskSplit, RegionReport};
use skerry_raftstore::message::external::ReportSink;
use skerry_raftstore::message::reply::{Outcome, Refusal, Reply};
use skerry_raftstore::message::{Command, CommandKind, Consistency, RequestContext};
use skerry_raftstore::region::policy::RegionPolicies;
use skerry_raftstore::store::bootstrap::bootstrap;
use skerry_raftstore::store::threads::{RunningStore, StoreHandle};
use skerry_raftstore::store::{Store, StoreOptions};
use slog::{Discard, Logger, o};

use crate::wire::{FrameKind, Wire, accept, read_frame, store_in, write_frame};

// Kept in a subdirectory: cargo would treat `examples/wire.rs` as another example.
#[path = "node/wire.rs"]
mod wire;

/// The only region. It holds every key.
const REGION: RegionId = RegionId::new(1);
/// Delay between retries, and between membership checks.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a put or a get may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each wait in the scenario, and for readers to finish at shutdown.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

// ---- 1. A node -------------------------------------------------------------------------------------------------

/// The configuration of one node.
#[derive(Clone)]
struct Settings {
    id: u64,
    /// The address of every node, including this one.
    addresses: BTreeMap<u64, String>,
    directory: PathBuf,
}

/// A running node.
struct Node {
    wire: Arc<Wire>,
    engine: Arc<RocksEngine>,
    running: RunningStore,
    /// Dropped to end the membership thread.
    stop: Sender<()>,
    threads: [JoinHandle<()>; 2],
}

impl Node {
    /// Opens the engines, bootstraps the cluster if necessary, and starts the store and the node's threads.
    fn start(settings: &Settings) -> Result<Node> {
        let listener = TcpListener::bind(&settings.addresses[&settings.id])?;
        let Settings { id, addresses, directory } = settings;
        let engine = RocksEngine::open(&directory.join("data"), &RocksConfig::small(), None)?;
        let log = RaftEngineLog::open(&directory.join("log"), &RaftEngineConfig::default())?;

        let is_empty = engine.get(ColumnFamily::Raft, &keys::region_state(REGION.get()))?.is_none();
        if addresses.keys().next() == Some(id) && is_empty {
            bootstrap(&engine, &log, &first_region(*id))?;
        }

        let engine = Arc::new(engine);
        let store = Store::open(StoreOptions {
            store_id: StoreId::new(*id),
            engine: engine.clone(),
            log: Arc::new(log),
            snapshots: directory.join("snapshots"),
            clock: Arc::new(SystemClock),
            config: config(),
            policies: RegionPolicies::default(),
            // Different seeds keep nodes from starting elections at the same time.
            seed: *id,
            logger: Logger::root(Discard, o!()),
        })?;

        // The store and the wire need each other, so the wire gets its handle once the store runs.
        let wire = Wire::open(*id, addresses);
        let running = store.run(wire.clone(), Arc::new(NoScheduler));
        wire.slot.set(running.handle().downgrade()).map_err(|_| "the node is already started")?;

        let (stop, stopped) = bounded(0);
        let accept_wire = wire.clone();
        let membership_wire = wire.clone();
        let threads = [
            spawn("accept", move || accept(&listener, &accept_wire)),
            spawn("membership", move || run_membership(&membership_wire, &stopped)),
        ];
        Ok(Node { wire, engine, running, stop, threads })
    }

    /// Stops accepting requests, replies to the pending ones, and closes the files.
    fn stop(self) -> Result<()> {
        let Node { wire, engine, running, stop, threads } = self;
        drop(stop);
        wire.stopping.store(true, Ordering::Relaxed);
        // Wake the accept thread.
        let _ = wire.connect(wire.id);
        for thread in threads {
            thread.join().expect("a panic ends the process");
        }

        running.stop();
        engine.close(WAIT_TIMEOUT)?;
        // A connection thread holds the store until it has handled its current frame.
        wait_until("the store is released", || Arc::strong_count(&engine) == 1);
        Ok(())
    }

    /// Reads this replica's applied index and log truncation point.
    fn apply_state(&self) -> RaftApplyState {
        let bytes = self.engine.get(ColumnFamily::Raft, &keys::apply_state(REGION.get()));
        let bytes = bytes.expect("the apply state is readable").unwrap_or_default();
        RaftApplyState::decode(bytes).expect("the apply state is valid")
    }

    fn is_leader(&self) -> bool {
        self.running.handle().local_leader(REGION).is_some()
    }
}

/// The initial region: all keys, with one replica on `node_id`. A replica's id is its node's id.
fn first_region(node_id: u64) -> metapb::Region {
    let epoch = metapb::RegionEpoch { conf_ver: 1, version: 1 };
    metapb::Region {
        id: REGION.get(),
        region_epoch: Some(epoch),
        peers: vec![replica(node_id, PeerRole::Voter)],
        ..metapb::Region::default()
    }
}

fn replica(id: u64, role: PeerRole) -> metapb::Peer {
    metapb::Peer { id, store_id: id, role: role.into() }
}

/// Returns settings that elect a leader within a second, and keep the log so short that a node that was down needs a
/// snapshot.
fn config() -> RaftConfig {
    RaftConfig {
        tick_ms: 50,
        workers: 1,
        apply_workers: 1,
        log_gc_ticks: 5,
        log_gc_threshold: 20,
        log_gc_count_max: 60,
        ..RaftConfig::default()
    }
}

/// Ignores region reports and split requests, so the region never splits.
struct NoScheduler;

impl ReportSink for NoScheduler {
    fn report(&self, _reports: Vec<RegionReport>) {}

    fn request_splits(&self, _requests: Vec<AskSplit>) {}
}

// ---- 2. The membership -----------------------------------------------------------------------------------------

/// While this node leads, gives every node a voting replica. Refused changes are retried: the learner may not have
/// caught up, or another change may be in progress.
fn run_membership(wire: &Wire, stopped: &Receiver<()>) {
    while stopped.recv_timeout(RETRY_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let Some(store) = store_in(&wire.slot) else { return };
        if store.local_leader(REGION).is_none() {
            continue;
        }

        for &id in wire.addresses.keys() {
            let Some(region) = region_of(&store) else { break };
            match region.peer_on_store(StoreId::new(id)) {
                None => wire.change_peer(&store, &region, id, PeerRole::Learner),
                Some(peer) if peer.is_learner() => {
                    wire.change_peer(&store, &region, id, PeerRole::Voter);
                }
                Some(_) => {}
            }
        }
    }
}

/// Returns the region as this store knows it, or `None` if the store has no replica yet.
fn region_of(store: &StoreHandle) -> Option<Arc<metapb::Region>> {
    store.regions().into_iter().find(|region| region.region_id() == REGION)
}

impl Wire {
    /// Proposes that node `id` has a replica with the given role.
    fn change_peer(&self, store: &StoreHandle, region: &metapb::Region, id: u64, role: PeerRole) {
        let kind = match role {
            PeerRole::Learner => ConfChangeType::AddLearnerNode,
            _ => ConfChangeType::AddNode,
        };
        let change = ChangePeerRequest { change_type: kind.into(), peer: Some(replica(id, role)) };
        let request =
            admin_request::Command::ChangePeerV2(ChangePeerV2Request { changes: vec![change] });
        let make_command = |reply| CommandKind::Admin { request, reply };
        // Ignore the outcome: the next membership check retries if needed.
        let _ = self.submit(store, region, REQUEST_TIMEOUT, make_command);
    }

    /// Submits a command to the store and waits for its outcome. Returns `None` on a timeout.
    fn submit<T: Send + 'static>(
        &self,
        store: &StoreHandle,
        region: &metapb::Region,
        timeout: Duration,
        make_command: impl FnOnce(Reply<T>) -> CommandKind,
    ) -> Option<Outcome<T>> {
        let (sender, receiver) = bounded(1);
        let reply = self.replies.reply(move |outcome| {
            // The caller may have timed out.
            let _ = sender.send(outcome);
        });

        let context =
            RequestContext { region_id: REGION, epoch: region.epoch(), ..Default::default() };
        store.send_command(Command { context, kind: make_command(reply) });
        receiver.recv_timeout(timeout).ok()
    }
}

// ---- 3. Put and get --------------------------------------------------------------------------------------------

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    Put { key: String, value: String },
    Get { key: String },
}

/// A request forwarded by another node.
#[derive(Serialize, Deserialize)]
struct Forwarded {
    request: Request,
    /// Milliseconds until its deadline.
    left_ms: u64,
}

/// The final result of a request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Response {
    /// The request succeeded. For a get, holds the value if there is one.
    Done(Option<String>),
    /// The request was not applied and never will be.
    NotDone(String),
    /// The request may have been applied, or may still be.
    Unknown(String),
}

/// The result of one attempt.
enum Attempt {
    Finished(Response),
    /// Not applied, because the node with this id is the leader.
    Redirect(u64),
    /// Not applied, so safe to retry. Holds the reason.
    Retry(String),
}

impl Wire {
    /// Executes `request` within `timeout`, forwarding and retrying as needed.
    fn execute(&self, request: &Request, timeout: Duration) -> Response {
        let deadline = SystemClock.monotonic() + timeout;
        let mut reason = "no attempt was made".to_string();
        loop {
            let remaining = deadline.saturating_sub(SystemClock.monotonic());
            if remaining.is_zero() {
                return Response::NotDone(format!("deadline passed: {reason}"));
            }

            let attempt = match self.attempt(request, remaining) {
                Attempt::Redirect(id) => self.forward(id, request, remaining),
                local_attempt => local_attempt,
            };
            match attempt {
                Attempt::Finished(response) => return response,
                Attempt::Redirect(id) => reason = format!("the leader is node {id}"),
                Attempt::Retry(retry_reason) => reason = retry_reason,
            }
            pause(RETRY_INTERVAL.min(remaining));
        }
    }

    /// Tries the request on this node's store.
    fn attempt(&self, request: &Request, remaining: Duration) -> Attempt {
        let Some(store) = store_in(&self.slot) else {
            return Attempt::Finished(Response::NotDone("the node is stopping".to_string()));
        };
        let Some(region) = region_of(&store) else {
            return Attempt::Retry("this node has no replica yet".to_string());
        };

        match request {
            Request::Put { key, value } => {
                let mut batch = WriteBatch::new();
                let key = keys::data_key(key.as_bytes());
                batch.put(ColumnFamily::Default, key, value.clone());
                let make_command = |reply| CommandKind::Write { batch, reply };
                match self.submit(&store, &region, remaining, make_command) {
                    Some(Outcome::Done(_)) => Attempt::Finished(Response::Done(None)),
                    Some(Outcome::Refused(refusal)) => self.handle_refusal(&refusal),
                    Some(Outcome::Unknown(reason)) => unknown(reason),
                    None => unknown("the request timed out"),
                }
            }
            Request::Get { key } => {
                let make_command =
                    |reply| CommandKind::Read { consistency: Consistency::Replica, reply };
                match self.submit(&store, &region, remaining, make_command) {
                    Some(Outcome::Done(region_view)) => {
                        let key = keys::data_key(key.as_bytes());
                        finish_read(region_view.data.get(ColumnFamily::Default, &key))
                    }
                    Some(Outcome::Refused(refusal)) => Attempt::Retry(refusal.to_string()),
                    // A read changes nothing, so it is safe to retry.
                    Some(Outcome::Unknown(reason)) => Attempt::Retry(reason.to_string()),
                    None => Attempt::Retry("the request timed out".to_string()),
                }
            }
        }
    }

    /// Redirects a refused put if another node is known to lead. Otherwise the put is retried here.
    fn handle_refusal(&self, refusal: &Refusal) -> Attempt {
        match refusal {
            Refusal::NotLeader { leader: Some(peer), .. } if peer.store_id != self.id => {
                Attempt::Redirect(peer.store_id)
            }
            other => Attempt::Retry(other.to_string()),
        }
    }

    /// Forwards the request to node `id`. A retry is safe only if it was never sent or was refused.
    fn forward(&self, id: u64, request: &Request, remaining: Duration) -> Attempt {
        let mut stream = match self.connect(id) {
            Ok(stream) => stream,
            Err(error) => return Attempt::Retry(format!("node {id} is unreachable: {error}")),
        };

        let left_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
        let content = serde_json::to_vec(&Forwarded { request: request.clone(), left_ms })
            .expect("a request can be serialised");

        let mut exchange = || -> Result<Response> {
            stream.set_read_timeout(Some(remaining))?;
            write_frame(&mut stream, FrameKind::Request, &content)?;
            let (_, content) = read_frame(&mut stream)?;
            Ok(serde_json::from_slice(&content)?)
        };
        match exchange() {
            Ok(Response::NotDone(reason)) => Attempt::Retry(reason),
            Ok(response) => Attempt::Finished(response),
            Err(error) => unknown(&format!("node {id} did not respond: {error}")),
        }
    }
}

/// Finishes a put whose outcome is unknown, and which therefore must not be retried.
fn unknown(reason: &str) -> Attempt {
    Attempt::Finished(Response::Unknown(reason.to_string()))
}

/// Converts the result of an engine read to the response of a get.
fn finish_read(result: skerry_raftstore::Result<Option<bytes::Bytes>>) -> Attempt {
    let to_text = |value: bytes::Bytes| String::from_utf8_lossy(&value).into_owned();
    Attempt::Finished(match result {
        Ok(value) => Response::Done(value.map(to_text)),
        Err(error) => Response::NotDone(error.to_string()),
    })
}

/// Blocks this thread for `duration`.
fn pause(duration: Duration) {
    let _ = never::<()>().recv_timeout(duration);
}

/// Polls until `condition` holds. Panics on a timeout.
fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = SystemClock.monotonic() + WAIT_TIMEOUT;
    while !condition() {
        assert!(SystemClock.monotonic() < deadline, "timed out waiting until {description}");
        pause(RETRY_INTERVAL);
    }
}

// ---- 4. One node, for a user -----------------------------------------------------------------------------------

/// Runs one node of a small cluster or, without arguments, a scenario with three.
#[derive(Parser)]
struct Arguments {
    /// This node's id; the node with the lowest id bootstraps the cluster
    #[arg(long, requires = "address")]
    id: Option<u64>,
    /// Where this node listens, HOST:PORT
    #[arg(long, requires = "id")]
    address: Option<String>,
    /// The other nodes, ID=HOST:PORT
    #[arg(long, value_delimiter = ',', value_parser = parse_peer, requires = "id")]
    peers: Vec<(u64, String)>,
    /// The data directory; default: ./node-ID
    #[arg(long, requires = "id")]
    data_dir: Option<PathBuf>,
}

fn parse_peer(text: &str) -> Result<(u64, String)> {
    let (id, address) = text.split_once('=').ok_or("expected ID=HOST:PORT")?;
    Ok((id.parse()?, address.to_string()))
}

fn main() -> Result<()> {
    let Arguments { id, address, peers, data_dir } = Arguments::parse();
    let (Some(id), Some(address)) = (id, address) else {
        let directory = tempfile::tempdir()?;
        return scenario(directory.path());
    };

    let mut addresses: BTreeMap<u64, String> = peers.into_iter().collect();
    addresses.insert(id, address);
    let directory = data_dir.unwrap_or_else(|| PathBuf::from(format!("node-{id}")));
    let node = Node::start(&Settings { id, addresses, directory })?;

    println!("node {id} listens; put KEY VALUE, get KEY; the end of input stops it");
    for line in std::io::stdin().lock().lines() {
        match parse_line(&line?) {
            Some(request) => println!("{:?}", node.wire.execute(&request, REQUEST_TIMEOUT)),
            None => println!("put KEY VALUE, or get KEY"),
        }
    }
    node.stop()
}

fn parse_line(line: &str) -> Option<Request> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words[..] {
        ["put", key, value] => Some(Request::Put { key: key.into(), value: value.into() }),
        ["get", key] => Some(Request::Get { key: key.into() }),
        _ => None,
    }
}

// ---- 5. The scenario ----------------------------------------------------------------------------------------------

/// Three nodes with their expected content.
struct Scenario {
    settings: BTreeMap<u64, Settings>,
    nodes: BTreeMap<u64, Node>,
    /// The number of keys written so far. They are numbered from 0.
    puts: u64,
}

impl Scenario {
    fn new(directory: &Path) -> Scenario {
        let addresses: BTreeMap<u64, String> = (1..=3).zip(free_addresses()).collect();
        let settings = |id: u64| {
            let directory = directory.join(format!("node-{id}"));
            (id, Settings { id, addresses: addresses.clone(), directory })
        };
        Scenario { settings: (1..=3).map(settings).collect(), nodes: BTreeMap::new(), puts: 0 }
    }

    fn start(&mut self, id: u64) -> Result<()> {
        self.nodes.insert(id, Node::start(&self.settings[&id])?);
        println!("node {id} is started");
        Ok(())
    }

    fn stop(&mut self, id: u64) -> Result<()> {
        self.nodes.remove(&id).expect("the node is running").stop()
    }

    /// Puts through each node in turn.
    fn put(&mut self, count: u64) {
        for number in self.puts..self.puts + count {
            let index =
                usize::try_from(number).expect("the number fits a usize") % self.nodes.len();
            let node = self.nodes.values().nth(index).expect("the index is in range");
            let key = format!("key-{number}");
            let value = format!("value-{number}");
            let response = node.wire.execute(&Request::Put { key, value }, REQUEST_TIMEOUT);
            assert_eq!(
                response,
                Response::Done(None),
                "put {number} through node {}",
                node.wire.id
            );
        }
        self.puts += count;
        println!("{count} puts through nodes {:?}", self.nodes.keys());
    }

    /// Checks that every running node returns every key.
    fn check(&self) {
        for (id, node) in &self.nodes {
            for number in 0..self.puts {
                let get = Request::Get { key: format!("key-{number}") };
                let response = node.wire.execute(&get, REQUEST_TIMEOUT);
                let expected = Response::Done(Some(format!("value-{number}")));
                assert_eq!(response, expected, "get {number} from node {id}");
            }
        }
        println!("{} gets from each of nodes {:?}", self.puts, self.nodes.keys());
    }

    /// Waits until every running node sees all nodes as voters.
    fn wait_for_voters(&self) {
        let are_voters = |node: &Node| {
            let region = region_of(&node.running.handle());
            region.is_some_and(|region| {
                region.peers.len() == self.settings.len()
                    && !region.peers.iter().any(metapb::Peer::is_learner)
            })
        };
        wait_until("every node knows three voters", || self.nodes.values().all(are_voters));
        println!("three voters");
    }

    /// Waits until a running node is the leader, and returns its id.
    fn wait_for_leader(&self) -> u64 {
        let leader = || self.nodes.iter().find(|(_, node)| node.is_leader()).map(|(id, _)| *id);
        wait_until("a node leads", || leader().is_some());
        leader().or_else(leader).expect("leadership does not move while nothing fails")
    }
}

/// Yields free ports below the ephemeral range. Concurrent runs start searching far apart.
fn free_addresses() -> impl Iterator<Item = String> {
    const PORTS: std::ops::Range<u32> = 12_000..20_000;
    /// The distance between the first ports of consecutive process ids.
    const STRIDE: u32 = 37;

    let first = PORTS.start + std::process::id().wrapping_mul(STRIDE) % (PORTS.end - PORTS.start);
    (first..PORTS.end)
        .chain(PORTS.start..first)
        .map(|port| format!("127.0.0.1:{port}"))
        .filter(|address| TcpListener::bind(address).is_ok())
}

/// Grows a cluster from one node to three, then takes it through a failover, a catch-up by snapshot and a full restart.
fn scenario(directory: &Path) -> Result<()> {
    let mut scenario = Scenario::new(directory);
    scenario.start(1)?;
    scenario.put(5);
    scenario.start(2)?;
    scenario.start(3)?;
    scenario.wait_for_voters();
    scenario.put(10);
    scenario.check();

    let leader = scenario.wait_for_leader();
    let applied_index = scenario.nodes[&leader].apply_state().applied_index;
    scenario.stop(leader)?;
    println!("node {leader}, which led, is stopped");
    let new_leader = scenario.wait_for_leader();
    assert_ne!(new_leader, leader);
    println!("node {new_leader} leads");
    scenario.put(100);
    scenario.check();

    // Wait until all logs have dropped the entries that the stopped node lacks.
    let truncated_index =
        |node: &Node| node.apply_state().truncated_state.map_or(0, |state| state.index);
    wait_until("the logs are truncated", || {
        scenario.nodes.values().all(|node| truncated_index(node) > applied_index + 20)
    });

    scenario.start(leader)?;
    scenario.check();
    let received = scenario.nodes[&leader].wire.snapshots_received.load(Ordering::Relaxed);
    assert!(received > 0, "the old leader should have received a snapshot");
    println!("node {leader} is back and has caught up by a snapshot");

    for id in 1..=3 {
        scenario.stop(id)?;
    }
    println!("all nodes are stopped");
    for id in 1..=3 {
        scenario.start(id)?;
    }
    scenario.check();
    scenario.put(5);
    scenario.check();

    for id in 1..=3 {
        scenario.stop(id)?;
    }
    println!("node: every step was checked");
    Ok(())
}
