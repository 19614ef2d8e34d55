//! The applications that consume [watches](super). Each sometimes saves its mirror together with a resume token, and
//! restores both after a restart. So the checks see one continuous stream, however often it was resumed.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::{Either, select};
use skerry_client::{Change, Error, Event, Start, Watch, WatchOptions};
use skerry_client_core::WatchOptionsExt as _;
use skerry_client_core::message::Response;
use skerry_proto::backuppb::Space;
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::BatchGetRequest;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;

use super::{App, Mirror, WorkloadProfile, deletions, locks, raw, send_to_leader};
use crate::trace::{MILLISECOND, SECOND};

/// The share of events after which a consumer pauses for seconds.
const PAUSE_PER_MILLE: u64 = 8;
/// The share of events after which a consumer closes its watch and resumes from its saved token.
const RESUME_PER_MILLE: u64 = 12;
/// The share of events after which a consumer discards its state and begins a different watch.
const NEW_WATCH_PER_MILLE: u64 = 4;

/// The outcome of a check, with the evidence if it has failed.
pub(super) type CheckResult = Result<(), String>;

/// Fails with `evidence` unless `condition` holds.
pub(super) fn require(condition: bool, evidence: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(evidence()) }
}

/// The state of an application that mirrors a key range through a watch.
#[derive(Clone)]
pub(super) struct Consumer {
    pub(super) number: usize,
    pub(super) options: WatchOptions,
    pub(super) is_bulk: bool,
    /// All keys of its range that a client may write.
    pub(super) keys: Vec<Bytes>,
    pub(super) mirror: Mirror,
    /// The last checkpoint, or the start of the watch if there was none yet.
    pub(super) checkpoint: Ts,
    /// Whether the watch began with a snapshot that no checkpoint has completed yet.
    pub(super) awaits_snapshot: bool,
    /// The transactional events that no checkpoint has passed yet.
    pub(super) pending: Vec<Event>,
    /// For a raw watch, the writes that it has delivered of each key.
    pub(super) seen: BTreeMap<Bytes, raw::SeenWrites>,
}

/// A consumer's main loop: resumes its saved watch or begins a random one, and follows it until it ends.
pub(super) async fn run(mut app: App, profile: WorkloadProfile) {
    let shared = app.link.shared.clone();
    loop {
        let saved = shared.watches.borrow().saved.get(&app.number).cloned();
        let mut consumer = match saved {
            Some((token, consumer)) => {
                Consumer { options: consumer.options.from(Start::Token(token)), ..consumer }
            }
            None => Consumer::random(&mut app, &profile).await,
        };
        let outcome = match consumer.open(&app).await {
            Ok(watch) => consumer.follow(&mut app, watch).await,
            Err(Error::Busy(_) | Error::Unknown(_)) => Ok(()),
            Err(error) => Err(error),
        };

        app.link.trace(|| format!("its watch ends: {outcome:?}"));
        let may_be_too_old =
            !consumer.options.is_raw() && consumer.checkpoint < shared.requested_safe_point.get();
        match outcome {
            Ok(()) => {}
            Err(Error::TooOld(_)) if may_be_too_old => {
                app.link.count("watch: too old");
                shared.watches.borrow_mut().saved.remove(&app.number);
            }
            Err(error) => app.link.report_violation(format!("a watch failed: {error}")),
        }
        app.sleep_up_to(SECOND).await;
    }
}

impl Consumer {
    /// Creates a consumer with a random range, random limits and a random start. Consumer 0 watches raw keys.
    async fn random(app: &mut App, profile: &WorkloadProfile) -> Consumer {
        let now = app.link.outbox.timestamp().await;
        let rng = &mut app.rng;
        let is_raw = app.number == 0;
        let is_bulk = rng.percent(25);
        let extra_keys = deletions::KEYS.into_iter().chain(locks::KEYS).map(Bytes::from);
        let mut keys =
            if is_raw { raw::keys() } else { extra_keys.chain(profile.keys()).collect() };
        keys.sort();

        let mut indexes = [rng.index(keys.len()), rng.index(keys.len())];
        indexes.sort_unstable();
        let [first, last] = indexes.map(|index| &keys[index][..]);
        // Regions are split at keys and at their first letters, so these bounds often coincide with theirs.
        let starts = [&[], &[], first, &first[..first.len().min(1)]];
        let next = keys.get(indexes[1] + 1).cloned().unwrap_or_default();
        let ends = [vec![], vec![], next.to_vec(), [last, &[0]].concat()];
        let mut options = WatchOptions::range(starts[rng.index(4)], &ends[rng.index(4)]);
        keys.retain(|key| KeyBounds::new(&options.start, &options.end).contains(key));

        // A watch must recover from every outage by itself. Reopening it would hide one that is stuck.
        options.stall_timeout = std::time::Duration::MAX;
        options.buffer_bytes_max = [1, 400, 4_000, options.buffer_bytes_max][rng.index(4)];
        let age_ms = rng.below(4_000);
        let past = Ts::compose(now.physical_ms().saturating_sub(age_ms), 0);
        // Most consumers must get every commit. The others take a reload for a backlog, or for a large transaction.
        options.rescans_max = usize::MAX;
        match age_ms % 4 {
            _ if options.buffer_bytes_max > 400 => {}
            0 => options.rescans_max = 0,
            1 => options.commit_bytes_max = 0,
            _ => {}
        }

        let (from, checkpoint) = match rng.below(3) {
            0 => (Start::Now, now),
            1 if !is_raw => (Start::After(past), past),
            _ => (Start::Snapshot, now),
        };
        let options = match (is_raw, is_bulk) {
            (false, false) => options,
            (true, false) => options.raw(),
            (false, true) => options.bulk(Space::Transactional),
            (true, true) => options.bulk(Space::Raw),
        };

        Consumer {
            number: app.number,
            awaits_snapshot: from == Start::Snapshot,
            options: options.from(from),
            is_bulk,
            keys,
            mirror: Mirror::new(),
            checkpoint,
            pending: Vec::new(),
            seen: BTreeMap::new(),
        }
    }

    /// Whether the watch's options allow it to deliver a reload instead of commits.
    pub(super) fn may_skip_commits(&self) -> bool {
        !self.is_bulk && (self.options.rescans_max == 0 || self.options.commit_bytes_max == 0)
    }

    /// Opens the watch. If it starts at the present, the consumer expects no events for earlier writes.
    async fn open(&mut self, app: &App) -> skerry_client::Result<Watch> {
        app.link.trace(|| format!("watches {:?} after {}", self.options, self.checkpoint));
        let watch = app.client.watch(self.options.clone()).await?;
        app.link.count(match self.options.from {
            Start::Now => "watch: from now",
            Start::Snapshot => "watch: from a snapshot",
            Start::After(_) => "watch: from a timestamp",
            Start::Token(_) if self.options.is_raw() => "watch: from a raw token",
            Start::Token(_) if self.pending.is_empty() => "watch: from a checkpoint's token",
            Start::Token(_) => "watch: from a commit's token",
            _ => unreachable!("no consumer starts in another way"),
        });

        if matches!(self.options.from, Start::Now | Start::Snapshot) {
            self.checkpoint = self.checkpoint.max(watch.start_ts());
            self.seen =
                raw::initial_state(&self.keys, &app.link.shared.watches.borrow().raw_writes);
        }
        Ok(watch)
    }

    /// Receives and checks events until the consumer decides to stop.
    async fn follow(&mut self, app: &mut App, mut watch: Watch) -> skerry_client::Result<()> {
        let link = app.link.clone();
        let model = &link.shared.watches;
        loop {
            if let Some(token) = watch.token().filter(|_| app.rng.percent(50)) {
                let pending = if self.is_bulk { Vec::new() } else { self.pending.clone() };
                let saved = (token, Consumer { pending, ..self.clone() });
                model.borrow_mut().saved.insert(self.number, saved);
            }

            // A short timeout tests that cancelling `next` loses no event.
            let timeout = if app.rng.percent(20) { 5 * MILLISECOND } else { 60 * SECOND };
            let event = match select(pin!(watch.next()), pin!(app.sleep_up_to(timeout))).await {
                Either::Left((event, _)) => event?,
                Either::Right(_) => continue,
            };

            link.trace(|| format!("gets {}", describe(&event)));
            link.count(self.event_name(&event));
            // Every event counts as progress: a watch that keeps scanning has no checkpoints while ranges are deleted
            // ahead of it.
            app.progress.finished_txns.update(|count| count + 1);
            if let Err(evidence) = self.handle_event(app, &event).await {
                let number = self.number;
                let event = describe(&event);
                link.report_violation(format!("t{number} gets {event}, but {evidence}"));
            }

            // At the end of the run, resume right after a range deletion. If the region has no commit after the saved
            // token, the resumed watch neither scans the region nor reads the deletion's log entry.
            if matches!(event, Event::DeleteRange { .. })
                && !self.options.is_raw()
                && !link.shared.has_active_clients.get()
            {
                return Ok(());
            }

            match app.rng.below(1_000) {
                _ if !link.shared.is_fault_phase.get() => {}
                0..PAUSE_PER_MILLE => app.sleep_up_to(5 * SECOND).await,
                draw if draw < PAUSE_PER_MILLE + RESUME_PER_MILLE => return Ok(()),
                draw if draw < PAUSE_PER_MILLE + RESUME_PER_MILLE + NEW_WATCH_PER_MILLE => {
                    model.borrow_mut().saved.remove(&self.number);
                    return Ok(());
                }
                _ => {}
            }
        }
    }

    /// Checks an event, and applies it.
    async fn handle_event(&mut self, app: &mut App, event: &Event) -> CheckResult {
        let shared = app.link.shared.clone();
        if self.options.is_raw() {
            self.handle_raw_event(event, &shared.watches.borrow().raw_writes)?
        } else {
            self.handle_txn_event(event, &shared)?
        }

        let Event::Checkpoint(ts) = *event else { return Ok(()) };
        require(ts >= self.checkpoint, || {
            format!("its previous checkpoint was {}", self.checkpoint)
        })?;
        require(!self.awaits_snapshot || self.mirror.len() == self.keys.len(), || {
            format!("its snapshot has only {:?}", self.mirror.keys())
        })?;
        self.checkpoint = ts;
        self.awaits_snapshot = false;
        shared.watches.borrow_mut().current.insert(self.number, self.clone());

        // Reads stop together with the clients, because they would keep regions from hibernating.
        let should_read =
            shared.has_active_clients.get() && !self.options.is_raw() && app.rng.percent(10);
        match app.rng.choose(&self.keys) {
            Some(key) if should_read => self.compare_with_read(app, key).await,
            _ => Ok(()),
        }
    }

    /// Checks that a read at the checkpoint returns the mirror's value of `key`. A failed read is ignored.
    async fn compare_with_read(&self, app: &App, key: Bytes) -> CheckResult {
        let Some(mirrored) = self.mirror.get(&key) else { return Ok(()) };
        let boundary = encode_bytes(&key);
        let version = self.checkpoint.get();
        let get = BatchGetRequest { keys: vec![key.clone()], version, ..Default::default() };
        let Some(Response::BatchGet(mut response)) =
            send_to_leader(app, boundary.clone(), |_| get).await
        else {
            return Ok(());
        };

        let has_failed = response.region_error.is_some()
            || response.error.is_some()
            || response.pairs.iter().any(|pair| pair.error.is_some());
        // A range deletion also changes reads of the past.
        let deletions = &app.link.shared.deletions.borrow().announced;
        let is_deleted_later = deletions
            .iter()
            .any(|deletion| deletion.ts > version && deletion.bounds().contains(&boundary));
        if has_failed || is_deleted_later {
            return Ok(());
        }

        app.link.count("watch: mirror compared with a read");
        let value = response.pairs.pop().map(|pair| pair.value);
        require(value == *mirrored, || {
            format!("a read of {key:?} returns {value:?}, and the mirror has {mirrored:?}")
        })
    }

    /// Returns the new value of each key that an event sets. Fails if the event reaches outside the watched range.
    pub(super) fn changes_of(&self, event: &Event) -> Result<Vec<(Bytes, Option<Bytes>)>, String> {
        let watched = KeyBounds::new(&self.options.start, &self.options.end);
        let (range, changes) = match event {
            Event::Commit { changes, .. } => (watched, &changes[..]),
            Event::Reload { start, end, pairs, .. } => (KeyBounds::new(start, end), &pairs[..]),
            Event::DeleteRange { start, end, .. } => (KeyBounds::new(start, end), &[][..]),
            Event::Checkpoint(_) => return Ok(Vec::new()),
        };

        let mut changes: Vec<_> = changes.iter().map(to_pair).collect();
        let is_inside =
            changes.iter().all(|(key, _)| range.contains(key) && self.keys.contains(key));
        require(is_inside && watched.encloses(&range), || format!("it watches {watched}"))?;

        // A reload or a range deletion also clears the keys in its range for which it has no value.
        if !matches!(event, Event::Commit { .. }) {
            let cleared = self.keys.iter().filter(|key| range.contains(key));
            let mut pairs: Mirror = cleared.map(|key| (key.clone(), None)).collect();
            pairs.extend(changes);
            changes = pairs.into_iter().collect();
        }
        Ok(changes)
    }

    /// Returns the name under which an event is counted.
    fn event_name(&self, event: &Event) -> &'static str {
        match (event, self.options.is_raw()) {
            (Event::Reload { .. }, _) if self.awaits_snapshot => "watch: page of a snapshot",
            (Event::Commit { .. }, false) if self.is_bulk => "watch: commit in bulk",
            (Event::Commit { .. }, false) => "watch: commit",
            (Event::DeleteRange { .. }, false) => "watch: range deletion",
            (Event::Reload { .. }, false) => "watch: reload",
            (Event::Checkpoint(_), false) => "watch: checkpoint",
            (Event::Commit { .. }, true) => "watch: raw changes",
            (Event::DeleteRange { .. }, true) => "watch: raw range deletion",
            (Event::Reload { .. }, true) => "watch: raw reload",
            (Event::Checkpoint(_), true) => "watch: raw checkpoint",
        }
    }
}

fn to_pair(change: &Change) -> (Bytes, Option<Bytes>) {
    (change.key.clone().into(), change.value.clone().map(Bytes::from))
}

/// Formats an event for the trace. `Debug` would show keys as lists of numbers.
fn describe(event: &Event) -> String {
    let list = |changes: &[Change]| changes.iter().map(to_pair).collect::<Vec<_>>();
    match event {
        Event::Commit { ts, changes } => format!("a commit at {ts} of {:?}", list(changes)),
        Event::DeleteRange { ts, start, end } => {
            format!("a deletion at {ts} of {}", KeyBounds::new(start, end))
        }
        Event::Reload { ts, start, end, pairs } => {
            format!("a reload at {ts} of {} with {:?}", KeyBounds::new(start, end), list(pairs))
        }
        Event::Checkpoint(ts) => format!("a checkpoint at {ts}"),
    }
}
