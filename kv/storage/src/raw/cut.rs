//! A store's part in a *cut*: views of all regions that together show the raw pairs of one moment, for a backup.
//!
//! Raw pairs have no timestamps. If each region were read at its own time, a backup could hold a write and lack one
//! that was acknowledged before it. So the backup takes all stores through three steps together:
//!
//! 1. *Prepare*: name the regions that this store leads, so that the backup finds all stores.
//! 2. *Hold*: raw writes that arrive from now on wait. Reads and transactions go on. Note the leaders' terms.
//! 3. *Pin*: take one view of the engine, and let the writes go on. Then confirm each region with a linearizable read.
//!    That takes seconds if many regions sleep, so the backup repeats this step until it has all.
//!
//! **Invariant.** Let T be the moment at which the last store began to hold. A pinned view has every write that was
//! acknowledged before T, and none that began after T. Writes in flight at T may or may not be in it, so they are not
//! waited for. A region's view is pinned for one of two reasons:
//!
//! * Its term and range are those of step 2. So this store has led it, and held its writes, until the engine's view.
//! * It has moved, split or merged, but its replica here has applied no raw write since step 2. The linearizable read's
//!   own view then has nothing newer than T.
//!
//! Checked by `a_region_is_pinned_if_it_has_stayed_or_was_not_written` and
//! `the_raw_pairs_of_all_regions_are_of_one_moment`.
//!
//! A backup that dies cannot block clients: a write that has waited for [`HOLD_TIMEOUT`] abandons the cut, and views that
//! are no longer read are dropped.
//!
//! A backup that range deletions keep interrupting can also delay those ([`RawStore::delay_deletions`]).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::join_all;
use futures_util::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Region;
use skerry_proto::region::compare_ends;
use skerry_proto::types::{StoreId, Term};
use skerry_raftstore::shared::local_reader::UnconfirmedView;

use super::RawStore;
use crate::error::{Error, Result};
use crate::planted::planted;
use crate::storage::{RegionView, RequestContext};

/// The longest that a write waits for a cut.
pub const HOLD_TIMEOUT: Duration = Duration::from_millis(500);
/// A cut is dropped after this time without use. Its views keep deleted files on the disk.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Range deletions go on this long after a backup last asked to delay them.
const DELETION_DELAY: Duration = Duration::from_secs(30);
/// How long one step waits for regions to confirm their leadership, while no write is held.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// A further cut displaces the oldest.
const CUTS_MAX: usize = 4;
/// A further delay of range deletions displaces the one that ends first.
const DELETION_DELAYS_MAX: usize = 64;
/// Regions that confirm their leadership concurrently.
const CONCURRENT_VIEWS_MAX: usize = 256;

/// The cuts of one store, by id.
#[derive(Default)]
pub struct Cuts {
    /// Whether any cut holds writes. Lets all other writes skip the mutex.
    is_holding: AtomicBool,
    cuts: Mutex<BTreeMap<u64, Cut>>,
    /// Has a further reference for each result of [`Cuts::try_block_cuts`].
    exclusions: Arc<()>,
    /// By id: until when range deletions wait, on the monotonic clock.
    deletion_delays: Mutex<BTreeMap<u64, Duration>>,
}

struct Cut {
    stage: CutStage,
    /// On the monotonic clock.
    used_at: Duration,
}

enum CutStage {
    Prepared,
    /// Dropping the senders wakes the waiting writes.
    Holding(HoldState, Vec<oneshot::Sender<()>>),
    Pinned(PinnedViews),
}

/// The store at step 2.
#[derive(Clone)]
struct HoldState {
    /// The terms and versions of its leaders, by region id.
    terms: BTreeMap<u64, (Term, u64)>,
    /// That of the change log.
    sequence: u64,
    started_at: Duration,
}

struct PinnedViews {
    /// By region id.
    unconfirmed: BTreeMap<u64, RegionView>,
    /// By start key. They do not overlap.
    views: BTreeMap<Bytes, RegionView>,
    /// That of the change log at step 2, unless a range was destroyed since.
    sequence: Option<u64>,
    held_for: Duration,
}

impl PinnedViews {
    fn view_at(&self, boundary: &[u8]) -> Option<&RegionView> {
        let (_, view) = self.views.range::<[u8], _>((Unbounded, Included(boundary))).next_back()?;
        view.region.contains_key(boundary).then_some(view)
    }

    fn covers(&self, region: &Region) -> bool {
        self.view_at(&region.start_key)
            .is_some_and(|view| compare_ends(&view.region.end_key, &region.end_key).is_ge())
    }

    /// Pins a view of a region if the invariant allows it. `raw_sequence` was read after the linearizable `read`.
    fn confirm(&mut self, read: RegionView, raw_sequence: u64) {
        let held = self
            .unconfirmed
            .remove(&read.region.id)
            .filter(|view| term_and_version(view) == term_and_version(&read));
        let is_unchanged = self.sequence.is_some_and(|sequence| raw_sequence <= sequence);
        planted!(CutTakesLateView, let held = Some(read.clone()));
        let Some(view) = held.or(is_unchanged.then_some(read)) else { return };
        // A merged region replaces its parts. No key may lose its view, because the backup may count on it.
        let Region { start_key, end_key, .. } = &*view.region;
        let splits_a_view =
            |key: &Bytes| self.view_at(key).is_some_and(|it| it.region.start_key != key);
        if self.covers(&view.region) || splits_a_view(start_key) || splits_a_view(end_key) {
            return;
        }
        let starts = self.views.range(start_key.clone()..).map(|(start, _)| start.clone());
        for part in starts
            .take_while(|start| view.region.contains_key(start))
            .into_iter()
            .collect::<Vec<_>>()
        {
            self.views.remove(&part);
        }
        self.views.insert(start_key.clone(), view);
    }
}

impl Cuts {
    /// Returns what a raw write that has just arrived must wait for, if anything.
    pub fn wait_for_release(&self) -> Option<impl Future<Output = ()> + use<>> {
        if !self.is_holding.load(Ordering::SeqCst) {
            return None;
        }
        let mut releases = Vec::new();
        for cut in self.cuts.lock().values_mut() {
            if let CutStage::Holding(_, waiting) = &mut cut.stage {
                let (sender, release) = oneshot::channel();
                waiting.push(sender);
                releases.push(release);
            }
        }
        Some(async move { drop(join_all(releases).await) })
    }

    /// Gives up the cuts that hold writes. A write calls this before it goes on without their release.
    pub fn abandon_holds(&self) {
        self.update(|cuts| cuts.retain(|_, cut| !matches!(cut.stage, CutStage::Holding(..))));
    }

    pub fn release(&self, id: u64) {
        self.update(|cuts| drop(cuts.remove(&id)));
        self.deletion_delays.lock().remove(&id);
    }

    /// If there is no cut, lets none get its views until the result is dropped. A pinned cut takes no newer ones.
    pub fn try_block_cuts(&self) -> Option<impl Send + use<>> {
        self.update(|cuts| {
            for cut in cuts.values_mut() {
                if let CutStage::Pinned(pinned) = &mut cut.stage {
                    pinned.sequence = None;
                }
            }
            cuts.is_empty().then(|| self.exclusions.clone())
        })
    }

    pub fn release_all(&self) {
        self.update(BTreeMap::clear);
        self.deletion_delays.lock().clear();
    }

    fn delay_deletions(&self, id: u64, now: Duration) {
        let mut delays = self.deletion_delays.lock();
        delays.retain(|other, end| *other != id && now < *end);
        if delays.len() >= DELETION_DELAYS_MAX
            && let Some((&first, _)) = delays.iter().min_by_key(|(_, end)| **end)
        {
            delays.remove(&first);
        }
        delays.insert(id, now + DELETION_DELAY);
    }

    /// Changes the cuts, and keeps `is_holding` true to them.
    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Cut>) -> T) -> T {
        let mut cuts = self.cuts.lock();
        let result = change(&mut cuts);
        let is_holding = cuts.values().any(|cut| matches!(cut.stage, CutStage::Holding(..)));
        self.is_holding.store(is_holding, Ordering::SeqCst);
        result
    }
}

impl RawStore {
    pub fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    /// Step 1. Returns the regions that this store believes it leads.
    pub fn prepare_cut(&self, id: u64) -> Vec<Arc<Region>> {
        self.storage.change_log().enable();
        let cut = Cut { stage: CutStage::Prepared, used_at: self.clock.monotonic() };
        self.cuts.update(|cuts| {
            cuts.insert(id, cut);
            if cuts.len() > CUTS_MAX {
                cuts.pop_first();
            }
        });
        self.led_regions()
    }

    /// Step 2.
    pub fn hold_for_cut(&self, id: u64) -> Result<()> {
        if Arc::strong_count(&self.cuts.exclusions) > 1 {
            return Err(Error::CutNotFound);
        }
        let terms = self
            .storage
            .unconfirmed_views()
            .into_iter()
            .map(|it| (it.view.region.id, term_and_version(&it.view)))
            .collect();
        let held = HoldState {
            terms,
            sequence: self.storage.change_log().sequence(),
            started_at: self.clock.monotonic(),
        };
        self.with_cut(id, |stage| {
            matches!(stage, CutStage::Prepared)
                .then(|| *stage = CutStage::Holding(held, Vec::new()))
        })
    }

    /// Step 3. Returns the regions whose views are pinned so far, and for how long writes were held.
    pub async fn pin_cut<F: Future<Output = ()>>(
        &self,
        id: u64,
        store_id: StoreId,
        sleep: impl Fn(Duration) -> F,
    ) -> Result<(Vec<Arc<Region>>, Duration)> {
        self.end_hold(id, store_id, sleep(HOLD_TIMEOUT / 2)).await?;
        let mut missing = self.led_regions();
        let changes = self.storage.change_log();
        self.with_pinned(id, |pinned| missing.retain(|region| !pinned.covers(region)))?;
        // A region that is being written goes first: if its leader moves before it is confirmed, the cut fails.
        missing.sort_by_cached_key(|region| Reverse(changes.raw_sequence(region.region_id())));
        let mut reads = pin!(self.views_as_leader(store_id, missing, sleep(CONFIRM_TIMEOUT)));
        while let Some(read) = reads.next().await {
            let raw_sequence = changes.raw_sequence(read.region.region_id());
            self.with_pinned(id, |pinned| pinned.confirm(read, raw_sequence))?;
        }
        self.with_pinned(id, |pinned| {
            (pinned.views.values().map(|view| view.region.clone()).collect(), pinned.held_for)
        })
    }

    /// Takes the views and lets the writes go on, unless that is done.
    async fn end_hold(
        &self,
        id: u64,
        store_id: StoreId,
        patience: impl Future<Output = ()>,
    ) -> Result<()> {
        let held = self.with_cut(id, |stage| match stage {
            CutStage::Holding(held, _) => Some(held.clone()),
            _ => None,
        });
        let Ok(HoldState { terms, sequence, started_at }) = held else { return Ok(()) };
        let mut views = Vec::new();
        let mut behind = Vec::new();
        for UnconfirmedView { view, is_behind } in self.storage.unconfirmed_views() {
            // An etcd tenant is behind during each of its writes, and has no raw pairs.
            let is_behind = is_behind && TenantId::from_region(&view.region).is_none();
            if is_behind { behind.push(view.region) } else { views.push(view) }
        }
        views.extend(self.views_as_leader(store_id, behind, patience).collect::<Vec<_>>().await);
        // In another term or version, another store may have led some keys in between, and taken writes.
        views.retain(|view| terms.get(&view.region.id) == Some(&term_and_version(view)));
        let pinned = PinnedViews {
            unconfirmed: views.into_iter().map(|view| (view.region.id, view)).collect(),
            views: BTreeMap::new(),
            sequence: Some(sequence),
            held_for: self.clock.monotonic().saturating_sub(started_at),
        };
        // The views count only if no write has abandoned the cut meanwhile.
        self.with_cut(id, |stage| {
            matches!(stage, CutStage::Holding(..)).then(|| *stage = CutStage::Pinned(pinned))
        })
    }

    fn led_regions(&self) -> Vec<Arc<Region>> {
        self.storage.unconfirmed_views().into_iter().map(|it| it.view.region).collect()
    }

    /// Makes new deletions of transactional ranges wait, until `id` is released or no longer renewed.
    pub fn delay_deletions(&self, id: u64) {
        self.cuts.delay_deletions(id, self.clock.monotonic());
    }

    pub fn are_deletions_delayed(&self) -> bool {
        self.cuts.deletion_delays.lock().values().any(|end| self.clock.monotonic() < *end)
    }

    /// Marks the cut as still in use.
    pub fn keep_cut_alive(&self, id: u64) -> Result<()> {
        self.with_cut(id, |_| Some(()))
    }

    /// Drops the cuts that were not used for [`IDLE_TIMEOUT`].
    pub fn release_idle_cuts(&self) {
        let now = self.clock.monotonic();
        self.cuts
            .update(|cuts| cuts.retain(|_, cut| now.saturating_sub(cut.used_at) < IDLE_TIMEOUT));
    }

    /// Returns the cut's view of the region that contains `boundary`.
    pub(super) fn pinned_view(&self, id: u64, boundary: &[u8]) -> Result<RegionView> {
        self.with_pinned(id, |pinned| pinned.view_at(boundary).cloned())?.ok_or(Error::CutNotFound)
    }

    fn with_pinned<T>(&self, id: u64, step: impl FnOnce(&mut PinnedViews) -> T) -> Result<T> {
        self.with_cut(id, |stage| match stage {
            CutStage::Pinned(pinned) => Some(step(pinned)),
            _ => None,
        })
    }

    /// Runs `step` on a cut. It returns `None` if the cut is at another stage.
    fn with_cut<T>(&self, id: u64, step: impl FnOnce(&mut CutStage) -> Option<T>) -> Result<T> {
        let now = self.clock.monotonic();
        let done = self.cuts.update(|cuts| {
            let cut = cuts.get_mut(&id)?;
            cut.used_at = now;
            step(&mut cut.stage)
        });
        done.ok_or(Error::CutNotFound)
    }

    /// A leader that has lost its majority never gets its view, hence `patience`.
    fn views_as_leader(
        &self,
        store_id: StoreId,
        regions: Vec<Arc<Region>>,
        patience: impl Future<Output = ()>,
    ) -> impl Stream<Item = RegionView> {
        let contexts: Vec<RequestContext> = regions
            .iter()
            .map(|it| RequestContext::for_local_leader(it, store_id, self.api_version()))
            .collect();
        let views = stream::iter(contexts).map(|context| self.storage.async_snapshot(&context));
        let views = views.buffer_unordered(CONCURRENT_VIEWS_MAX).take_until(patience);
        views.flat_map(stream::iter)
    }
}

fn term_and_version(view: &RegionView) -> (Term, u64) {
    (view.term, view.region.epoch().version)
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::RegionEpoch;
    use skerry_raftstore::engine::Engine;
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;

    #[test]
    fn only_the_newest_delays_of_deletions_are_kept() {
        let cuts = Cuts::default();
        for id in 0..100 {
            cuts.delay_deletions(id, Duration::from_millis(id));
        }
        assert!(cuts.deletion_delays.lock().keys().copied().eq(36..100));
    }

    fn view([start, end]: [&'static str; 2], term: u64, version: u64) -> RegionView {
        let region = Region {
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(RegionEpoch { version, conf_ver: 1 }),
            ..Region::default()
        };
        RegionView {
            view: MemoryEngine::new().view(),
            region: region.into(),
            term: Term::new(term),
            reads: Arc::default(),
        }
    }

    fn pinned(sequence: Option<u64>) -> PinnedViews {
        PinnedViews {
            unconfirmed: [(0, view(["", ""], 1, 1))].into(),
            views: BTreeMap::new(),
            sequence,
            held_for: Duration::ZERO,
        }
    }

    #[test]
    fn a_region_is_pinned_if_it_has_stayed_or_was_not_written() {
        for (term, version, sequence, is_pinned) in [
            (1, 1, Some(6), true),
            (2, 1, Some(6), false),
            (1, 2, Some(6), false),
            (2, 2, Some(7), true),
            (2, 2, None, false),
        ] {
            let mut pinned = pinned(sequence);
            pinned.confirm(view(["", ""], term, version), 7);
            assert_eq!(pinned.view_at(b"a").is_some(), is_pinned, "{term} {version} {sequence:?}");
        }
    }

    #[test]
    fn a_view_replaces_only_those_that_it_covers() {
        let mut pinned = pinned(Some(0));
        for range in [["b", "d"], ["d", "f"], ["b", "g"], ["a", "c"], ["e", ""]] {
            pinned.confirm(view(range, 2, 2), 0);
        }
        assert_eq!(
            Vec::from_iter(pinned.views.values().map(|it| it.region.clone())),
            [view(["b", "g"], 2, 2).region]
        );
    }
}
