//! Runs with watches: the shipped client follows random ranges through the stores' handlers, under all faults.
//!
//! 1. The first clients are [`consumers`]. Each keeps a mirror of its range, pauses, dies, and resumes from a token.
//! 2. One client writes [`raw`] keys, one deletes ranges ([`deletions`]), and one leaves [`locks`]. The others run the
//!    usual transactions.
//! 3. Raw events are checked as they come, and [`commits`] at the end, when all outcomes are known.
//! 4. After healing, checkpoints must pass the locks that are left. Once all writes have ended, every mirror must equal
//!    the stores, and all regions must sleep while checkpoints go on.
//!
//! What it does not do: no run has `UnsafeDestroyRange`, keyspaces, or pairs that expire.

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
use super::mailbox::{Effect, Slot};
use super::server::{Message, request_context};
use super::workloads::WorkloadProfile;
use crate::invariants::{IDLE_CLUSTER_IS_QUIET, InvariantViolation, MIRROR_IS_TRUE, ensure};
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

pub(super) mod commits;
mod consumers;
mod locks;
mod raw;

/// The clients with lower numbers are consumers.
pub(super) const CONSUMERS: usize = 4;
/// The clients from here on run transactions.
pub(super) const CLIENTS: usize = CONSUMERS + 3;

/// A sleep this long outlasts several rounds and checkpoints.
const HIBERNATION_MIN: Moment = 3 * SECOND;

/// A consumer's copy. It lacks the keys of which it knows nothing, because it has not begun with a snapshot.
type Mirror = BTreeMap<Bytes, Option<Bytes>>;

/// The state that outlives the clients.
#[derive(Default)]
pub(super) struct WatchModel {
    /// Each consumer as of its last checkpoint.
    current: BTreeMap<usize, Consumer>,
    /// Each consumer as of the token that it has saved.
    saved: BTreeMap<usize, (String, Consumer)>,
    intervals: Vec<commits::CheckpointInterval>,
    raw_writes: Vec<raw::Write>,
    finished_writers: usize,
    /// The range deletions that the scheduler has listed. They include those that stand for lost records.
    pub(super) listed_deletions: Vec<RangeDeletion>,
}

/// The main loop of the first [`CLIENTS`].
pub(super) async fn run(mut app: App, profile: WorkloadProfile) {
    let Some(writer) = app.number.checked_sub(CONSUMERS) else {
        return consumers::run(app, profile).await;
    };
    while app.link.shared.has_active_clients.get() {
        match writer {
            0 => raw::write(&mut app).await,
            1 => deletions::write_and_delete(&mut app).await,
            _ => locks::commit_slowly(&mut app).await,
        }
        app.progress.finished_txns.update(|ended| ended + 1);
        app.sleep_up_to(if writer == 0 { 100 * MILLISECOND } else { 2 * SECOND }).await;
    }
    match writer {
        0 => {}
        1 => deletions::write_then_delete_later(&app, deletions::KEYS[3]).await,
        _ => locks::leave_locks(&app).await,
    }
    app.link.shared.watches.borrow_mut().finished_writers += 1;
}

/// Sends a request once, to the leader of the region that has `boundary`.
pub(super) async fn send_to_leader<R: Into<Request>>(
    app: &App,
    boundary: Vec<u8>,
    request: impl FnOnce(&Region) -> R,
) -> Option<Response> {
    let slot = Slot::new();
    app.link.outbox.push(Effect::LookUpRegion(boundary, slot.clone()));
    let (region, Some(leader)) = slot.take().await? else { return None };
    let mut request = request(&region).into();
    *request.context() = request_context(&region, leader);
    app.link.outbox.send(Message::Plain(request)).await.ok()
}

/// Names the rare paths that a call of a watch has taken.
pub(super) fn coverage_events(
    request: &Request,
    response: &Response,
) -> impl Iterator<Item = &'static str> {
    let mut paths = Vec::new();
    match (request, response) {
        (Request::WatchLog(request), Response::WatchLog(response)) => {
            for (read, batch) in request.reads.iter().zip(&response.batches) {
                let from = read.cursor.as_ref().and_then(|it| it.position).unwrap_or_default();
                let to = batch.cursors.first().and_then(|it| it.position);
                paths.extend([
                    ("watch: log gone", to.is_none()),
                    ("watch: log ends within an entry", to.is_some_and(|it| it.offset > 0)),
                    (
                        "watch: log leads to another",
                        to.is_some_and(|it| it.region_id != from.region_id),
                    ),
                    ("watch: log divides", batch.cursors.len() > 1),
                    ("watch: commit written again", batch.changes.iter().any(|it| it.may_repeat)),
                    (
                        "watch: long value",
                        batch.changes.iter().any(|it| it.ts > 0 && it.value.len() > 255),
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
        (_, Response::WatchLocks(it)) => paths.push(("watch: old lock", !it.locks.is_empty())),
        _ => {}
    }
    paths.into_iter().filter(|(_, is_taken)| *is_taken).map(|(name, _)| name)
}

impl World {
    /// Checks that checkpoints reach the present, although no other client resolves the last locks.
    pub(super) fn check_watches_pass_locks(&mut self) -> Result<(), InvariantViolation> {
        self.run_until_txns("the last writes end", |txns| {
            txns.shared.watches.borrow().finished_writers == CLIENTS - CONSUMERS
        })?;
        self.check_checkpoints_catch_up()
    }

    /// Checks that watches go on while all regions sleep, and that their mirrors equal the stores.
    pub(crate) fn check_watches_settle(&mut self) -> Result<(), InvariantViolation> {
        self.check_watched_regions_hibernate()?;
        self.check_checkpoints_catch_up()?;
        let consumers = self.txns().shared.watches.borrow().current.clone();
        for (number, consumer) in consumers {
            for (key, value) in &consumer.mirror {
                let stored = if consumer.options.is_raw() {
                    self.value_at_leader(key)
                        .map(|it| StoredValue::decode(it).expect("a store encoded it").user_value)
                } else {
                    self.committed_at_leader(key)
                };
                ensure(*value == stored, MIRROR_IS_TRUE, || {
                    format!("t{number} ends with {key:?} as {value:?}, and not {stored:?}")
                })?;
            }
        }
        Ok(())
    }

    /// Replicas also wake by themselves now and then, so each region may sleep at another time.
    fn check_watched_regions_hibernate(&mut self) -> Result<(), InvariantViolation> {
        let mut awake_at: BTreeMap<_, _> =
            self.led_regions().iter().map(|it| (it.id, self.now)).collect();
        let end = self.now + 2 * SETTLE_TIMEOUT;
        while !awake_at.is_empty() && self.now < end {
            self.run_until(self.now + SECOND / 10)?;
            let replicas = (0..self.nodes.len()).flat_map(|node| self.invariants.statuses(node));
            for awake in replicas.filter(|status| !status.is_hibernating) {
                awake_at.entry(awake.region.id).and_modify(|at| *at = self.now);
            }
            awake_at.retain(|_, at| self.now < *at + HIBERNATION_MIN);
        }
        ensure(awake_at.is_empty(), IDLE_CLUSTER_IS_QUIET, || {
            format!(
                "the watched regions {:?} do not sleep\n{}",
                awake_at.keys(),
                self.describe_cluster()
            )
        })
    }

    fn check_checkpoints_catch_up(&mut self) -> Result<(), InvariantViolation> {
        let now = self.txns().shared.newest_ts.get();
        self.run_until_txns("checkpoints reach the present", |txns| {
            let model = txns.shared.watches.borrow();
            model.current.values().filter(|it| it.checkpoint > now).count() == CONSUMERS
        })
    }

    fn committed_at_leader(&self, key: &[u8]) -> Option<Bytes> {
        let view = self.engine_of_leader(&encode_bytes(key)).view();
        let mut reader = MvccReader::new(&*view);
        let key = Key::from_user_key(key);
        let (_, record) = reader.visible_put(&key, Ts::MAX).expect("memory is read")?;
        Some(reader.load_value(&key, record).expect("memory is read"))
    }
}
