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
/// The number of committed entries between two snapshots of the map.
const SNAPSHOT_EVERY: u64 = 20;
/// When a queue is full, proposals are refused, messages are dropped, and commits block.
const QUEUE_CAPACITY: usize = 256;
/// How long a put waits before its caller must retry.
const PUT_TIMEOUT: Duration = Duration::from_secs(1);

type BoxError = Box<dyn Error + Send + Sync>;
type Result<T> = std::result::Result<T, BoxError>;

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

/// The state that callers share with the apply thread.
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

        // Register before proposing, because the put may be applied at any time after that.
        let (applied_sender, applied_receiver) = bounded(1);
        self.shared.lock().waiting.insert(put.id, applied_sender);

        let result = match self.proposals.send_timeout(serde_json::to_vec(&put)?, PUT_TIMEOUT) {
            Ok(()) => applied_receiver.recv_timeout(PUT_TIMEOUT).map_err(BoxError::from),
            Err(error) => Err(error.to_string().into()),
        };
        self.shared.lock().waiting.remove(&put.id);
        result
    }

    /// Reads the local copy, which may be stale.
    fn get(&self, key: &str) -> Option<String> {
        self.shared.lock().map.get(key).cloned()
    }

    /// Serialises the whole map for a snapshot.
    fn save(&self) -> Result<Vec<u8>> {
        Ok(serde_json::to_vec(&self.shared.lock().map)?)
    }

    /// Applies commits until the raft thread stops.
    fn apply_all(&self, commits: &Receiver<Commit>) -> Result<()> {
        for Commit { change, done } in commits {
            match change {
                Change::Entries(entries) => self.apply(&entries)?,
                Change::Load(snapshot) => {
                    self.shared.lock().map = serde_json::from_slice(&snapshot)?
                }
            }
            // The raft thread keeps only the receiver of the latest batch.
            let _ = done.send(());
        }
        Ok(())
    }

    /// Applies committed puts, and wakes the callers that wait for them on this member.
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

/// The state of a member's raft thread.
struct RaftNode {
    group: RawNode<Disk>,
    network: Arc<Network>,
    commits: Sender<Commit>,
    /// Serialises the map for a snapshot.
    save: Box<dyn Fn() -> Result<Vec<u8>> + Send>,
    /// The index of the last entry that was handed to the map.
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
        let snapshot = self.group.store().latest_snapshot().clone();
        if !snapshot.is_empty() {
            self.load(&snapshot)?;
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

        // Reporting the sync to raft may commit more entries and produce more messages.
        let mut light_ready = self.group.advance(ready);
        if let Some(commit) = light_ready.commit_index() {
            self.group.mut_store().commit(commit);
        }
        self.send(light_ready.take_messages());
        self.publish(light_ready.take_committed_entries())?;
        self.group.advance_apply();
        Ok(())
    }

    /// Sends messages, and reports failed deliveries to raft.
    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let to = message.to;
            let kind = message.get_msg_type();
            let is_sent = self.network.send(message);
            // Raft pauses replication to a member until it learns the snapshot's outcome.
            if kind == MessageType::MsgSnapshot {
                let status = if is_sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.group.report_snapshot(to, status);
            } else if !is_sent {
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

    /// Hands a snapshot to the map, to replace its contents.
    fn load(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.committed = snapshot.get_metadata().index;
        self.commit(Change::Load(snapshot.data.to_vec()))
    }

    /// Queues a change for the apply thread.
    fn commit(&mut self, change: Change) -> Result<()> {
        let (done, done_receiver) = bounded(1);
        self.last_done = Some(done_receiver);
        self.commits
            .send(Commit { change, done })
            .map_err(|_| "the apply thread has stopped".into())
    }

    /// Takes a snapshot if the log has grown enough, after waiting for the map to catch up.
    fn save_if_due(&mut self) -> Result<()> {
        let snapshot_index = self.group.store().latest_snapshot().get_metadata().index;
        if self.committed < snapshot_index + SNAPSHOT_EVERY {
            return Ok(());
        }

        // The snapshot must contain exactly the entries up to `committed`.
        if let Some(last_done) = self.last_done.take() {
            last_done.recv().map_err(|_| "the apply thread has stopped")?;
        }
        let map = (self.save)()?;
        self.group.mut_store().save(self.committed, map)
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
    errors: Receiver<BoxError>,
    /// Dropped to stop the raft thread, which in turn stops the apply thread.
    stop: Sender<()>,
    threads: [JoinHandle<()>; 2],
}

impl Member {
    /// Starts the member's raft and apply threads on the state in `directory`.
    fn start(id: u64, directory: &Path, network: &Arc<Network>) -> Member {
        let (proposals, proposal_receiver) = bounded(QUEUE_CAPACITY);
        let (inbox, messages) = bounded(QUEUE_CAPACITY);
        let (commits, commit_receiver) = bounded(QUEUE_CAPACITY);
        // One slot per thread, so that neither blocks.
        let (error_sender, errors) = bounded(2);
        let (stop, stop_receiver) = bounded(0);

        let store = KvStore { proposals, shared: Arc::default() };
        network.inboxes.lock().insert(id, inbox);
        let inputs = Inputs { proposals: proposal_receiver, messages, stop: stop_receiver };
        let status = Arc::<Status>::default();

        let raft_thread = spawn(&format!("raft-{id}"), {
            let directory = directory.to_path_buf();
            let network = network.clone();
            let error_sender = error_sender.clone();
            let map = store.clone();
            let status = status.clone();
            move || {
                let result = open(id, &directory).and_then(|group| {
                    let node = RaftNode {
                        group,
                        network,
                        commits,
                        save: Box::new(move || map.save()),
                        committed: 0,
                        last_done: None,
                        status,
                    };
                    node.run(&inputs)
                });
                report(result, &error_sender);
            }
        });

        let map = store.clone();
        let apply_thread = spawn(&format!("apply-{id}"), move || {
            report(map.apply_all(&commit_receiver), &error_sender);
        });
        Member { id, store, status, errors, stop, threads: [raft_thread, apply_thread] }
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
        applied: disk.latest_snapshot().get_metadata().index,
        max_inflight_msgs: QUEUE_CAPACITY,
        max_size_per_msg: 1 << 20,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    };
    Ok(RawNode::new(&config, disk, &Logger::root(Discard, o!()))?)
}

/// Sends the error with which a thread has ended, if any.
fn report(result: Result<()>, errors: &Sender<BoxError>) {
    if let Err(error) = result {
        // The receiver may be gone already.
        let _ = errors.try_send(error);
    }
}

fn main() -> Result<()> {
    scenario::run()
}
