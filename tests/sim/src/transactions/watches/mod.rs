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
use skerry_client::message::{Request, Response};
use skerry_proto::codec::encode_bytes;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::{Key, Reader};
use skerry_storage::raw::value::StoredValue;

use self::consumers::Consumer;
use super::client::App;
use super::deletions;
use super::mailbox::{Effect, Slot};
use super::server::{Message, context_of};
use super::trouble::END_MAX;
use super::workloads::Profile;
use crate::invariants::{AT_REST, Broken, MIRROR_IS_TRUE, hold};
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
const SLEEP_MIN: Moment = 3 * SECOND;

/// A consumer's copy. It lacks the keys of which it knows nothing, because it has not begun with a snapshot.
type Mirror = BTreeMap<Bytes, Option<Bytes>>;

/// The state that outlives the clients.
#[derive(Default)]
pub(super) struct Model {
    /// Each consumer as of its last checkpoint.
    current: BTreeMap<usize, Consumer>,
    /// Each consumer as of the token that it has saved.
    saved: BTreeMap<usize, (String, Consumer)>,
    intervals: Vec<commits::Interval>,
    raw_writes: Vec<raw::Write>,
    writers_ended: usize,
    /// The range deletions that the scheduler has listed. They include those that stand for lost records.
    pub(super) listed: Vec<RangeDeletion>,
}

/// The main loop of the first [`CLIENTS`].
pub(super) async fn live(mut app: App, profile: Profile) {
    let Some(writer) = app.number.checked_sub(CONSUMERS) else {
        return consumers::live(app, profile).await;
    };
    while app.link.shared.is_busy.get() {
        match writer {
            0 => raw::write(&mut app).await,
            1 => deletions::write_and_delete(&mut app).await,
            _ => locks::commit_slowly(&mut app).await,
        }
        app.progress.ended.update(|ended| ended + 1);
        app.pause(if writer == 0 { 100 * MILLISECOND } else { 2 * SECOND }).await;
    }
    match writer {
        0 => {}
        1 => deletions::delete_much_later(&app, deletions::KEYS[3]).await,
        _ => locks::leave(&app).await,
    }
    app.link.shared.watches.borrow_mut().writers_ended += 1;
}

/// Sends a request once, to the leader of the region that has `boundary`.
pub(super) async fn send<R: Into<Request>>(
    app: &App,
    boundary: Vec<u8>,
    request: impl FnOnce(&Region) -> R,
) -> Option<Response> {
    let slot = Slot::new();
    app.link.outbox.push(Effect::LookUp(boundary, slot.clone()));
    let (region, Some(leader)) = slot.take().await? else { return None };
    let mut request = request(&region).into();
    *request.context() = context_of(&region, leader);
    app.link.outbox.send(Message::Plain(request)).await.ok()
}

/// Names the rare paths that a call of a watch has taken.
pub(super) fn rare_paths(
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
    pub(super) fn watches_must_pass_locks(&mut self) -> Result<(), Broken> {
        self.until("the last writes end", |txns| {
            txns.shared.watches.borrow().writers_ended == CLIENTS - CONSUMERS
        })?;
        self.checkpoints_must_reach_now()
    }

    /// Checks that watches go on while all regions sleep, and that their mirrors equal the stores.
    pub(crate) fn watches_must_settle(&mut self) -> Result<(), Broken> {
        self.regions_must_sleep()?;
        self.checkpoints_must_reach_now()?;
        let consumers = self.txns().shared.watches.borrow().current.clone();
        for (number, consumer) in consumers {
            for (key, value) in &consumer.mirror {
                let stored = match consumer.options.is_raw() {
                    true => self
                        .value_at_leader(key)
                        .map(|it| StoredValue::decode(it).expect("a store encoded it").user),
                    false => self.committed_at_leader(key),
                };
                hold(*value == stored, MIRROR_IS_TRUE, || {
                    format!("t{number} ends with {key:?} as {value:?}, and not {stored:?}")
                })?;
            }
        }
        Ok(())
    }

    /// Replicas also wake by themselves now and then, so each region may sleep at another time.
    fn regions_must_sleep(&mut self) -> Result<(), Broken> {
        let mut awake_at =
            BTreeMap::from_iter(self.led_regions().iter().map(|it| (it.id, self.now)));
        let end = self.now + 2 * END_MAX;
        while !awake_at.is_empty() && self.now < end {
            self.run_until(self.now + SECOND / 10)?;
            let replicas = (0..self.nodes.len()).flat_map(|node| self.invariants.shown(node));
            for awake in replicas.filter(|status| !status.is_asleep) {
                awake_at.entry(awake.region.id).and_modify(|at| *at = self.now);
            }
            awake_at.retain(|_, at| self.now < *at + SLEEP_MIN);
        }
        hold(awake_at.is_empty(), AT_REST, || {
            format!(
                "the watched regions {:?} do not sleep\n{}",
                awake_at.keys(),
                self.describe_cluster()
            )
        })
    }

    fn checkpoints_must_reach_now(&mut self) -> Result<(), Broken> {
        let now = self.txns().shared.newest_ts.get();
        self.until("checkpoints reach the present", |txns| {
            let model = txns.shared.watches.borrow();
            model.current.values().filter(|it| it.checkpoint > now).count() == CONSUMERS
        })
    }

    fn committed_at_leader(&self, key: &[u8]) -> Option<Bytes> {
        let view = self.engine_of_leader(&encode_bytes(key)).view();
        let (mut reader, key) = (Reader::new(&*view), Key::of(key));
        let (_, record) = reader.visible_put(&key, Ts::MAX).expect("memory is read")?;
        Some(reader.load_value(&key, record).expect("memory is read"))
    }
}
