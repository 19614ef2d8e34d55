//! A minimal replicated map: three members in one process, built directly on the `raft` crate.
//!
//! Read it from top to bottom to learn how a program uses raft, then read `disk.rs`. Data flows like this:
//!
//! ```text
//!   put --proposals--> RaftNode --messages--> Network --messages--> RaftNode of the others
//!                      |      |
//!                      Disk   +--commits--> KvStore, which acknowledges each batch
//! ```
//!
//! 1. [`KvStore`] is the map. A `put` only proposes a change. It returns once the change is *committed* (on a
//!    majority's disks) and applied. All members apply committed changes in the same order.
//! 2. [`RaftNode`] drives raft: ticks, messages and proposals go in, and each [`Ready`](raft::Ready) says what to
//!    write, send and apply. It knows nothing about maps: for a snapshot it calls `save`, once the map has acknowledged
//!    all committed entries.
//! 3. [`Disk`] keeps raft's durable state: entries, term and vote, and the newest snapshot of the map.
//! 4. [`Network`] is a table of queues. A [`Member`] runs a map and a raft node on two threads, which report fatal
//!    errors on a channel.
//! 5. [`main`] takes three members through a scripted scenario (`scenario.rs`).
//!
//! **Invariants.** An entry or a vote is synced before any message that depends on it is sent. The log is truncated
//! only up to a synced snapshot.
//!
//! What it does not do: linearizable reads (a get is local and may be stale) or membership changes.
//!
//! Run it: `cargo run --example kvstore`.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, select, tick};
use parking_lot::Mutex;
use raft::eraftpb::{Entry, Message, MessageType, Snapshot};
use raft::{RawNode, SnapshotStatus};
use serde::{Deserialize, Serialize};
use skerry_base::time::{entropy, spawn};
use slog::{Discard, Logger, o};

mod disk;
mod scenario;

use disk::Disk;

/// The members, which never change.
const MEMBERS: [u64; 3] = [1, 2, 3];
/// Raft's unit of time. A follower that hears nothing for 10 to 20 ticks starts an election.
const TICK: Duration = Duration::from_millis(50);
/// Entries after which the map is saved as a snapshot.
const SNAPSHOT_EVERY: u64 = 20;
/// When a queue is full, proposals are refused, messages are dropped, and commits block.
const QUEUE_CAPACITY: usize = 256;
/// How long a put waits before its caller must retry.
const PUT_TIMEOUT: Duration = Duration::from_secs(1);

type Failure = Box<dyn Error + Send + Sync>;
type Result<T> = std::result::Result<T, Failure>;

// ---- 1. The map ------------------------------------------------------------------------------------------------

/// The payload of a log entry.
#[derive(Serialize, Deserialize)]
struct Put {
    /// Lets the proposing member recognise its own put.
    id: u64,
    key: String,
    value: String,
}

/// Sent from raft to the map, in log order.
struct Commit {
    change: Change,
    /// Signalled once the map has applied the change.
    done: Sender<()>,
}

enum Change {
    /// Apply these entries.
    Entries(Vec<Vec<u8>>),
    /// Replace the map with this snapshot.
    Load(Vec<u8>),
}

/// One member's copy of the map, and the channel for proposing changes.
#[derive(Clone)]
struct KvStore {
    proposals: Sender<Vec<u8>>,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    map: BTreeMap<String, String>,
    /// This member's pending puts, by id.
    waiting: BTreeMap<u64, Sender<()>>,
}

impl KvStore {
    /// Replicates a put to every member. After an error the outcome is unknown: the put may still be applied.
    fn put(&self, key: &str, value: &str) -> Result<()> {
        let put = Put { id: entropy(), key: key.to_string(), value: value.to_string() };
        let (applied, wait) = bounded(1);
        self.shared.lock().waiting.insert(put.id, applied);
        let proposed = self.proposals.send_timeout(serde_json::to_vec(&put)?, PUT_TIMEOUT);
        let proposed = proposed.map_err(|error| Failure::from(error.to_string()));
        let answer = proposed.and_then(|()| Ok(wait.recv_timeout(PUT_TIMEOUT)?));
        self.shared.lock().waiting.remove(&put.id);
        answer
    }

    /// Reads the local copy, which may be stale.
    fn get(&self, key: &str) -> Option<String> {
        self.shared.lock().map.get(key).cloned()
    }

    /// The whole map, for a snapshot.
    fn save(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.shared.lock().map)?)
    }

    /// Applies commits until the raft thread stops.
    fn apply_all(&self, commits: &Receiver<Commit>) -> Result<()> {
        for Commit { change, done } in commits {
            match change {
                Change::Entries(entries) => self.apply(&entries)?,
                Change::Load(saved) => self.shared.lock().map = serde_json::from_slice(&saved)?,
            }
            // The raft thread keeps only the receiver of the latest batch.
            let _ = done.send(());
        }
        Ok(())
    }

    fn apply(&self, entries: &[Vec<u8>]) -> Result<()> {
        let mut shared = self.shared.lock();
        for entry in entries {
            let Put { id, key, value } = serde_json::from_slice(entry)?;
            shared.map.insert(key, value);
            if let Some(applied) = shared.waiting.remove(&id) {
                // The caller may have timed out.
                let _ = applied.send(());
            }
        }
        Ok(())
    }
}

// ---- 2. Raft ---------------------------------------------------------------------------------------------------

struct RaftNode {
    group: RawNode<Disk>,
    network: Arc<Network>,
    commits: Sender<Commit>,
    /// Serialises the map for a snapshot.
    save: Box<dyn Fn() -> Result<Vec<u8>> + Send>,
    /// The last entry that was handed to the map.
    committed: u64,
    /// Receives the map's acknowledgement of the latest batch.
    last_done: Option<Receiver<()>>,
    status: Arc<Status>,
}

/// Raft state that other threads may read.
#[derive(Default)]
struct Status {
    /// The known leader, or 0 if there is none.
    leader: AtomicU64,
    snapshots_received: AtomicU64,
}

/// The raft thread's input channels.
struct Inputs {
    proposals: Receiver<Vec<u8>>,
    messages: Receiver<Message>,
    /// Closed to stop the thread.
    stop: Receiver<()>,
}

impl RaftNode {
    /// Drives raft until it is stopped.
    fn run(mut self, inputs: &Inputs) -> Result<()> {
        let ticks = tick(TICK);
        // Restore the map from the snapshot. Later entries follow once they are known to be committed.
        let saved = self.group.store().newest().clone();
        if !saved.is_empty() {
            self.load(&saved)?;
        }
        loop {
            select! {
                recv(ticks) -> _ => { self.group.tick(); }
                recv(inputs.messages) -> message => match message {
                    // A rejected message is like a lost one, which raft tolerates.
                    Ok(message) => { let _ = self.group.step(message); }
                    Err(_) => return Ok(()),
                },
                recv(inputs.proposals) -> data => match data {
                    // A follower forwards the proposal. Without a leader it is dropped, and the put times out.
                    Ok(data) => { let _ = self.group.propose(vec![], data); }
                    Err(_) => return Ok(()),
                },
                recv(inputs.stop) -> _ => return Ok(()),
            }
            while self.group.has_ready() {
                self.handle_ready()?;
            }
            self.save_if_due()?;
            self.status.leader.store(self.group.raft.leader_id, Ordering::Relaxed);
        }
    }

    /// Processes one `Ready`, in the order that raft requires.
    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.group.ready();
        // A leader may send entries before syncing them itself: any majority of disks can commit them.
        self.send(ready.take_messages());
        if !ready.snapshot().is_empty() {
            self.group.mut_store().install(ready.snapshot(), ready.hs())?;
            self.load(ready.snapshot())?;
            self.status.snapshots_received.fetch_add(1, Ordering::Relaxed);
        }
        self.group.mut_store().append(ready.entries(), ready.hs())?;
        self.publish(ready.take_committed_entries())?;
        // Votes and append responses may be sent only now, after the sync.
        self.send(ready.take_persisted_messages());
        let mut light = self.group.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.group.mut_store().commit(commit);
        }
        self.send(light.take_messages());
        self.publish(light.take_committed_entries())?;
        self.group.advance_apply();
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let to = message.to;
            let kind = message.get_msg_type();
            let sent = self.network.send(message);
            // Raft pauses replication to a member until it learns the snapshot's outcome.
            if kind == MessageType::MsgSnapshot {
                let fate = if sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.group.report_snapshot(to, fate);
            } else if !sent {
                self.group.report_unreachable(to);
            }
        }
    }

    /// Hands committed entries to the map, skipping the empty entry that each new leader appends.
    fn publish(&mut self, entries: Vec<Entry>) -> Result<()> {
        let Some(last) = entries.last() else { return Ok(()) };
        self.committed = last.index;
        let entries = entries.into_iter().map(|entry| entry.data.to_vec());
        self.commit(Change::Entries(entries.filter(|data| !data.is_empty()).collect()))
    }

    fn load(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.committed = snapshot.get_metadata().index;
        self.commit(Change::Load(snapshot.data.to_vec()))
    }

    fn commit(&mut self, change: Change) -> Result<()> {
        let (done, wait) = bounded(1);
        self.last_done = Some(wait);
        self.commits.send(Commit { change, done }).map_err(|_| "the map has ended".into())
    }

    /// Takes a snapshot if the log has grown enough, after waiting for the map to catch up.
    fn save_if_due(&mut self) -> Result<()> {
        if self.committed < self.group.store().newest().get_metadata().index + SNAPSHOT_EVERY {
            return Ok(());
        }
        if let Some(last_done) = self.last_done.take() {
            last_done.recv().map_err(|_| "the map has ended")?;
        }
        let map = (self.save)()?;
        let index = self.committed;
        self.group.mut_store().save(index, map)
    }
}

// ---- 3. The members and their network --------------------------------------------------------------------------

/// The inboxes of the reachable members.
#[derive(Default)]
struct Network {
    inboxes: Mutex<BTreeMap<u64, Sender<Message>>>,
}

impl Network {
    /// Returns whether the message was delivered. Raft retries lost messages.
    fn send(&self, message: Message) -> bool {
        let inboxes = self.inboxes.lock();
        inboxes.get(&message.to).is_some_and(|inbox| inbox.try_send(message).is_ok())
    }
}

/// A running member.
struct Member {
    id: u64,
    store: KvStore,
    status: Arc<Status>,
    /// Fatal errors from the member's threads.
    errors: Receiver<Failure>,
    stop: Sender<()>,
    threads: [JoinHandle<()>; 2],
}

impl Member {
    fn start(id: u64, directory: &Path, network: &Arc<Network>) -> Member {
        let (proposals, proposed) = bounded(QUEUE_CAPACITY);
        let (inbox, messages) = bounded(QUEUE_CAPACITY);
        let (commits, committed) = bounded(QUEUE_CAPACITY);
        // One slot per thread, so that neither blocks.
        let (failed, errors) = bounded(2);
        let (stop, stopped) = bounded(0);
        let store = KvStore { proposals, shared: Arc::default() };
        network.inboxes.lock().insert(id, inbox);
        let inputs = Inputs { proposals: proposed, messages, stop: stopped };
        let status = Arc::<Status>::default();
        let raft = spawn(&format!("raft-{id}"), {
            let directory = directory.to_path_buf();
            let network = network.clone();
            let failed = failed.clone();
            let map = store.clone();
            let status = status.clone();
            move || {
                let save = Box::new(move || map.save());
                let committed = 0;
                let last_done = None;
                let run = open(id, &directory).and_then(|group| {
                    RaftNode { group, network, commits, save, committed, last_done, status }
                        .run(&inputs)
                });
                report(run, &failed);
            }
        });
        let map = store.clone();
        let apply = spawn(&format!("apply-{id}"), move || {
            report(map.apply_all(&committed), &failed);
        });
        Member { id, store, status, errors, stop, threads: [raft, apply] }
    }

    /// Stops the member abruptly. Only synced state survives a restart.
    fn kill(self) {
        drop(self.stop);
        for thread in self.threads {
            thread.join().expect("a panic ends the process");
        }
    }
}

/// Restores a member's raft node from disk.
fn open(id: u64, directory: &Path) -> Result<RawNode<Disk>> {
    let disk = Disk::open(directory)?;
    let config = raft::Config {
        id,
        election_tick: 10,
        heartbeat_tick: 2,
        // Entries covered by the snapshot are not applied again.
        applied: disk.newest().get_metadata().index,
        max_inflight_msgs: QUEUE_CAPACITY,
        max_size_per_msg: 1 << 20,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    };
    Ok(RawNode::new(&config, disk, &Logger::root(Discard, o!()))?)
}

fn report(ended: Result<()>, errors: &Sender<Failure>) {
    if let Err(failure) = ended {
        // The receiver may be gone already.
        let _ = errors.try_send(failure);
    }
}

fn main() -> Result<()> {
    scenario::tell()
}
