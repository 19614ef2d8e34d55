//! Runs with watches: the shipped client follows random ranges through the stores' handlers, under all faults.
//!
//! 1. The first clients are [`consumers`]. Each keeps a mirror of its range, pauses, dies, and resumes from a token.
//! 2. One client writes [`raw`] keys, one deletes ranges ([`deletions`]), and one leaves [`locks`]. The others run the
//!    usual transactions.
//! 3. Raw events are checked as they come, and [`commits`] at the end, when all outcomes are known.
//! 4. After healing, checkpoints must pass the locks that are left. Once all writes have ended, every mirror must equal
//!    the stores' data, and all regions must hibernate while checkpoints keep advancing.
//!
//! Not covered: `UnsafeDestroyRange`, keyspaces, and pairs that expire.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_client_core::message::{Request, Response};
use skerry_proto::codec::encode_bytes;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::{Key, MvccReader};
use skerry_storage::raw::value::StoredValue;

use self::consumers::Consumer;
use super::client::App;
use super::deletions;
use super::faults::SETTLE_TIMEOUT;
use super::server::{Message, request_context};
use super::workloads::WorkloadProfile;
use crate::invariants::{IDLE_CLUSTER_IS_QUIET, InvariantViolation, MIRROR_IS_TRUE, ensure};
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

pub(super) mod commits;
mod consumers;
mod locks;
mod raw;

/// The number of consumers. They are the clients with the lowest numbers.
pub(super) const CONSUMERS: usize = 4;
/// The number of consumers plus the three special writers. All further clients run ordinary transactions.
pub(super) const CLIENTS: usize = CONSUMERS + 3;

/// The first two special writers, counted from the end of the consumers. The third one leaves locks.
const RAW_WRITER: usize = 0;
const RANGE_DELETER: usize = 1;

/// How long each region must hibernate without interruption. This spans several rounds and checkpoints.
const HIBERNATION_MIN: Moment = 3 * SECOND;

/// A consumer's copy of its range, in which `None` is an absent key. If the watch did not begin with a snapshot, keys
/// without an event so far have no entry.
type Mirror = BTreeMap<Bytes, Option<Bytes>>;

/// The state of watches that survives client crashes.
#[derive(Default)]
pub(super) struct WatchModel {
    /// Each consumer as of its last checkpoint.
    current: BTreeMap<usize, Consumer>,
    /// Each consumer as of the token that it has saved.
    saved: BTreeMap<usize, (String, Consumer)>,
    intervals: Vec<commits::CheckpointInterval>,
    raw_writes: Vec<raw::Write>,
    /// How many of the special writers have made their last write.
    finished_writers: usize,
    /// The range deletions that the scheduler has listed. They include those that stand for lost records.
    pub(super) listed_deletions: Vec<RangeDeletion>,
}

/// The main loop of a consumer or a special writer.
pub(super) async fn run(mut app: App, profile: WorkloadProfile) {
    let Some(writer) = app.number.checked_sub(CONSUMERS) else {
        return consumers::run(app, profile).await;
    };

    while app.link.shared.has_active_clients.get() {
        match writer {
            RAW_WRITER => raw::write(&mut app).await,
            RANGE_DELETER => deletions::write_and_delete(&mut app).await,
            _ => locks::commit_slowly(&mut app).await,
        }
        app.progress.finished_txns.update(|count| count + 1);
        app.sleep_up_to(if writer == RAW_WRITER { 100 * MILLISECOND } else { 2 * SECOND }).await;
    }

    match writer {
        RAW_WRITER => {}
        RANGE_DELETER => deletions::write_then_delete_later(&app, deletions::KEYS[3]).await,
        _ => locks::leave_locks(&app).await,
    }
    app.link.shared.watches.borrow_mut().finished_writers += 1;
}

/// Sends a request once, to the leader of the region that contains the encoded key `boundary`. Returns `None` if no
/// leader is known or the connection breaks.
pub(super) async fn send_to_leader<R: Into<Request>>(
    app: &App,
    boundary: Vec<u8>,
    build_request: impl FnOnce(&Region) -> R,
) -> Option<Response> {
    let (region, leader) = app.link.outbox.look_up_region(boundary).await?;
    let leader = leader?;
    let mut request: Request = build_request(&region).into();
    *request.context() = request_context(&region, leader);
    app.link.outbox.send(Message::Plain(request)).await.ok()
}

/// Returns the events to count for the rare paths that a watch request has taken.
pub(super) fn coverage_events(
    request: &Request,
    response: &Response,
) -> impl Iterator<Item = &'static str> {
    let mut paths = Vec::new();
    match (request, response) {
        (Request::WatchLog(request), Response::WatchLog(response)) => {
            for (read, batch) in request.reads.iter().zip(&response.batches) {
                let from =
                    read.cursor.as_ref().and_then(|cursor| cursor.position).unwrap_or_default();
                let to = batch.cursors.first().and_then(|cursor| cursor.position);
                paths.extend([
                    ("watch: log gone", to.is_none()),
                    (
                        "watch: log ends within an entry",
                        to.is_some_and(|position| position.offset > 0),
                    ),
                    (
                        "watch: log leads to another",
                        to.is_some_and(|position| position.region_id != from.region_id),
                    ),
                    ("watch: log divides", batch.cursors.len() > 1),
                    (
                        "watch: commit written again",
                        batch.changes.iter().any(|change| change.may_repeat),
                    ),
                    (
                        "watch: long value",
                        batch
                            .changes
                            .iter()
                            .any(|change| change.ts > 0 && change.value.len() > 255),
                    ),
                ]);
            }
        }
        (Request::WatchPage(request), Response::WatchPage(response)) => paths.extend([
            ("watch: page ends within a key", response.resume_ts != 0),
            (
                "watch: scan with a full buffer",
                request.after_ts.is_some() && request.ts != u64::MAX,
            ),
        ]),
        (_, Response::WatchLocks(response)) => {
            paths.push(("watch: old lock", !response.locks.is_empty()))
        }
        _ => {}
    }
    paths.into_iter().filter(|(_, is_taken)| *is_taken).map(|(name, _)| name)
}

impl World {
    /// Checks that checkpoints reach the present, although no other client resolves the last locks.
    pub(super) fn check_watches_pass_locks(&mut self) -> Result<(), InvariantViolation> {
        self.run_until_txns("the last writes finish", |txns| {
            txns.shared.watches.borrow().finished_writers == CLIENTS - CONSUMERS
        })?;
        self.check_checkpoints_catch_up()
    }

    /// Checks that watches keep advancing while all regions hibernate, and that their mirrors equal the stores' data.
    pub(crate) fn check_watches_settle(&mut self) -> Result<(), InvariantViolation> {
        if self.may_hibernate() {
            self.check_watched_regions_hibernate()?;
        }
        self.check_checkpoints_catch_up()?;

        let consumers = self.txns().shared.watches.borrow().current.clone();
        for (number, consumer) in consumers {
            for (key, value) in &consumer.mirror {
                let stored = if consumer.options.is_raw() {
                    self.value_at_leader(key).map(|bytes| {
                        StoredValue::decode(bytes).expect("stores write valid values").user_value
                    })
                } else {
                    self.committed_at_leader(key)
                };
                ensure(*value == stored, MIRROR_IS_TRUE, || {
                    format!(
                        "t{number} ends with {value:?} for {key:?}, but the store has {stored:?}"
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Checks that each region hibernates for [`HIBERNATION_MIN`]. They need not do so at the same time, because
    /// replicas also wake up by themselves occasionally.
    fn check_watched_regions_hibernate(&mut self) -> Result<(), InvariantViolation> {
        let mut last_awake_at: BTreeMap<_, _> =
            self.led_regions().iter().map(|region| (region.id, self.now)).collect();
        let deadline = self.now + 2 * SETTLE_TIMEOUT;
        while !last_awake_at.is_empty() && self.now < deadline {
            self.run_until(self.now + SECOND / 10)?;
            let replicas = (0..self.nodes.len()).flat_map(|node| self.invariants.statuses(node));
            for status in replicas.filter(|status| !status.is_hibernating) {
                last_awake_at.entry(status.region.id).and_modify(|at| *at = self.now);
            }
            last_awake_at.retain(|_, at| self.now < *at + HIBERNATION_MIN);
        }

        ensure(last_awake_at.is_empty(), IDLE_CLUSTER_IS_QUIET, || {
            format!(
                "the watched regions {:?} do not hibernate\n{}",
                last_awake_at.keys(),
                self.describe_cluster()
            )
        })
    }

    /// Checks that every consumer soon gets a checkpoint above the newest timestamp issued so far.
    fn check_checkpoints_catch_up(&mut self) -> Result<(), InvariantViolation> {
        let now = self.txns().shared.newest_ts.get();
        self.run_until_txns("checkpoints reach the present", |txns| {
            let model = txns.shared.watches.borrow();
            model.current.values().filter(|consumer| consumer.checkpoint > now).count() == CONSUMERS
        })
    }

    /// Reads the newest committed value of a key directly from the engine of its leader.
    fn committed_at_leader(&self, key: &[u8]) -> Option<Bytes> {
        let view = self.engine_of_leader(&encode_bytes(key)).view();
        let mut reader = MvccReader::new(&*view);
        let key = Key::from_user_key(key);
        let (_, record) =
            reader.visible_put(&key, Ts::MAX).expect("in-memory reads do not fail")?;
        Some(reader.load_value(&key, record).expect("in-memory reads do not fail"))
    }
}
