//! A store's part in a *cut*: views of all regions that together show the raw pairs at one point in time, for a backup.
//!
//! Raw pairs have no timestamps. If each region were read at its own time, a backup could hold a write and lack one
//! that was acknowledged before it. So the backup takes all stores through three steps together:
//!
//! 1. *Prepare*: list the regions that this store leads, so that the backup finds all stores.
//! 2. *Hold*: raw writes that arrive from now on wait, while reads and transactions continue. Record the leaders'
//!    terms.
//! 3. *Pin*: take one view of the engine, and release the writes. Then confirm each region with a linearizable read.
//!    That takes seconds if many regions hibernate, so the backup repeats this step until all regions are confirmed.
//!
//! **Invariant.** Let T be the moment at which the last store began to hold. A pinned view has every write that was
//! acknowledged before T, and none that began after T. Writes in flight at T may or may not be in it, so they are not
//! waited for. A region's view is pinned for one of two reasons:
//!
//! * Its term and range are those of step 2. So this store has led it, and held its writes, until the engine's view.
//! * It has moved, split or merged, but its replica here has applied no raw write since step 2. The linearizable read's
//!   own view then has nothing newer than T.
//!
//! Checked by `a_region_is_pinned_if_its_term_and_version_are_unchanged_or_it_was_not_written` and
//! `a_backup_has_the_raw_pairs_of_all_regions_as_of_one_moment`.
//!
//! A backup that dies cannot block clients: a write that has waited too long abandons the cut, and views
//! that are no longer read are dropped.
//!
//! A backup that range deletions keep interrupting can also delay the deletions ([`RawStore::delay_deletions`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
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
use skerry_base::time::MonotonicTime;
use skerry_proto::etcd::TenantId;
use skerry_proto::metapb::Region;
use skerry_proto::region::compare_ends;
use skerry_proto::types::StoreId;
use skerry_raftstore::shared::local_reader::UnconfirmedView;

use super::RawStore;
use crate::error::{Error, Result};
use crate::planted::planted_bug;
use crate::storage::{RegionView, RequestContext};
use crate::txn::timestamps::max_ts_sync::LeaderTerm;

/// The longest that a write waits for a cut, unless the backup requests more time for a slow network.
pub const HOLD_TIMEOUT: Duration = Duration::from_millis(500);
/// The limit on such a request. It is below the time after which clients give up on a write.
pub const HOLD_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// A cut is dropped after this time without use. Its views keep deleted files on the disk.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Range deletions resume this long after a backup's last request to delay them.
const DELETION_DELAY: Duration = Duration::from_secs(30);
/// How long one step waits for regions to confirm their leadership, while no write is held.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The most cuts that a store keeps. A further one evicts the oldest.
const CUTS_MAX: usize = 4;
/// The most delays of range deletions that a store keeps. A further one evicts the delay that ends first.
const DELETION_DELAYS_MAX: usize = 64;
/// The most regions that confirm their leadership concurrently.
const CONCURRENT_VIEWS_MAX: usize = 256;

/// The cuts of one store, by id.
#[derive(Default)]
pub struct Cuts {
    /// Whether any cut holds writes. Lets all other writes skip the mutex.
    is_holding: AtomicBool,
    cuts: Mutex<BTreeMap<u64, Cut>>,
    /// Each guard from [`Cuts::try_block_cuts`] holds a clone, so the reference count shows whether cuts are blocked.
    exclusions: Arc<()>,
    /// For each backup's id, the time on the monotonic clock until which range deletions wait.
    deletion_delays: Mutex<BTreeMap<u64, MonotonicTime>>,
}

struct Cut {
    stage: CutStage,
    /// When the backup last used this cut, on the monotonic clock.
    used_at: MonotonicTime,
}

/// The last of the three steps that a cut has completed.
enum CutStage {
    Prepared,
    /// Dropping the senders wakes the waiting writes.
    Holding(HoldState, Vec<oneshot::Sender<()>>),
    Pinned(PinnedViews),
}

/// The state of the store when it began to hold writes.
#[derive(Clone)]
struct HoldState {
    /// The term and epoch version of each region that the store led.
    terms: BTreeSet<LeaderTerm>,
    /// The sequence number of the change log.
    sequence: u64,
    started_at: MonotonicTime,
    /// How long a write waits before it abandons the cut.
    timeout: Duration,
}

/// The views of a cut that no longer holds writes.
struct PinnedViews {
    /// The views that were taken during the hold and still await a linearizable read, by region id.
    unconfirmed: BTreeMap<u64, RegionView>,
    /// The confirmed views, by start key. They do not overlap.
    views: BTreeMap<Bytes, RegionView>,
    /// The change log's sequence number when the hold began; `None` if a range was destroyed since.
    sequence: Option<u64>,
    /// How long writes were held.
    held_for: Duration,
}

impl PinnedViews {
    /// Returns the confirmed view whose region contains `boundary`.
    fn view_at(&self, boundary: &[u8]) -> Option<&RegionView> {
        let (_, view) = self.views.range::<[u8], _>((Unbounded, Included(boundary))).next_back()?;
        view.region.contains_key(boundary).then_some(view)
    }

    /// Whether a single confirmed view contains all keys of `region`.
    fn covers(&self, region: &Region) -> bool {
        self.view_at(&region.start_key)
            .is_some_and(|view| compare_ends(&view.region.end_key, &region.end_key).is_ge())
    }

    /// Pins a view of a region if the module's invariant allows it.
    ///
    /// `read` is the view of a linearizable read. `raw_sequence` is the sequence number of the region's last raw write,
    /// and must be fetched after that read.
    fn confirm(&mut self, read: RegionView, raw_sequence: u64) {
        let held_view = self
            .unconfirmed
            .remove(&read.region.id)
            .filter(|view| LeaderTerm::from_view(view) == LeaderTerm::from_view(&read));
        let is_unchanged = self.sequence.is_some_and(|sequence| raw_sequence <= sequence);
        planted_bug!(CutTakesLateView, let held_view = Some(read.clone()));
        let Some(view) = held_view.or(is_unchanged.then_some(read)) else { return };

        // A merged region replaces its parts. No key may lose its view, because the backup may count on it.
        let Region { start_key, end_key, .. } = &*view.region;
        let splits_a_view =
            |key: &Bytes| self.view_at(key).is_some_and(|pinned| pinned.region.start_key != key);
        if self.covers(&view.region) || splits_a_view(start_key) || splits_a_view(end_key) {
            return;
        }

        let starts = self.views.range(start_key.clone()..).map(|(start, _)| start.clone());
        let parts: Vec<Bytes> =
            starts.take_while(|start| view.region.contains_key(start)).collect();
        for part in parts {
            self.views.remove(&part);
        }
        self.views.insert(start_key.clone(), view);
    }
}

impl Cuts {
    /// Returns the future that a newly arrived raw write must await, or `None` if no cut holds writes.
    pub fn wait_for_release(&self) -> Option<impl Future<Output = ()> + use<>> {
        if !self.is_holding.load(Ordering::SeqCst) {
            return None;
        }

        let mut releases = Vec::new();
        for cut in self.cuts.lock().values_mut() {
            if let CutStage::Holding(_, waiters) = &mut cut.stage {
                let (sender, release) = oneshot::channel();
                waiters.push(sender);
                releases.push(release);
            }
        }
        Some(async move {
            join_all(releases).await;
        })
    }

    /// Returns how long a write should wait for the cuts that hold writes now.
    pub fn hold_timeout(&self) -> Duration {
        let mut timeout = HOLD_TIMEOUT;
        for cut in self.cuts.lock().values() {
            if let CutStage::Holding(hold, _) = &cut.stage {
                timeout = timeout.max(hold.timeout);
            }
        }
        timeout
    }

    /// Abandons the cuts that hold writes. A write that stops waiting for them must call this before it proceeds.
    pub fn abandon_holds(&self) {
        self.update(|cuts| cuts.retain(|_, cut| !matches!(cut.stage, CutStage::Holding(..))));
    }

    /// Drops the cut `id` with its views, and ends its delay of range deletions.
    pub fn release(&self, id: u64) {
        self.update(|cuts| {
            cuts.remove(&id);
        });
        self.deletion_delays.lock().remove(&id);
    }

    /// Returns a guard that keeps new cuts from taking views until it is dropped, or `None` if a cut exists already.
    /// In that case, pinned cuts no longer accept views that were taken after their hold.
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

    /// Drops all cuts, and ends all delays of range deletions.
    pub fn release_all(&self) {
        self.update(BTreeMap::clear);
        self.deletion_delays.lock().clear();
    }

    fn delay_deletions(&self, id: u64, now: MonotonicTime) {
        let mut delays = self.deletion_delays.lock();
        delays.retain(|other_id, end| *other_id != id && now < *end);
        if delays.len() >= DELETION_DELAYS_MAX
            && let Some((&earliest_id, _)) = delays.iter().min_by_key(|(_, end)| **end)
        {
            delays.remove(&earliest_id);
        }
        delays.insert(id, now + DELETION_DELAY);
    }

    /// Applies `change` to the cuts, and recomputes `is_holding` under the same lock.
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

    /// Begins the cut `id`. Returns the regions that this store believes it leads.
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

    /// Starts to hold raw writes for the prepared cut `id`. They wait for up to `extra_time` longer than usual.
    pub fn hold_for_cut(&self, id: u64, extra_time: Duration) -> Result<()> {
        let is_blocked = Arc::strong_count(&self.cuts.exclusions) > 1;
        if is_blocked {
            return Err(Error::CutNotFound);
        }

        let terms = self
            .storage
            .unconfirmed_views()
            .into_iter()
            .map(|UnconfirmedView { view, .. }| LeaderTerm::from_view(&view))
            .collect();
        let hold = HoldState {
            terms,
            sequence: self.storage.change_log().sequence(),
            started_at: self.clock.monotonic(),
            timeout: (HOLD_TIMEOUT + extra_time).min(HOLD_TIMEOUT_MAX),
        };

        self.with_cut(id, |stage| {
            let CutStage::Prepared = stage else { return None };
            *stage = CutStage::Holding(hold, Vec::new());
            Some(())
        })
    }

    /// Releases the writes that the cut `id` holds, and pins the views of as many regions as can be confirmed in time.
    /// May be repeated. Returns the regions that are pinned so far, and for how long writes were held.
    pub async fn pin_cut<F: Future<Output = ()>>(
        &self,
        id: u64,
        store_id: StoreId,
        sleep: impl Fn(Duration) -> F,
    ) -> Result<(Vec<Arc<Region>>, Duration)> {
        // Lagging regions must stop catching up well before a waiting write abandons the cut.
        self.end_hold(id, store_id, sleep(self.cuts.hold_timeout() / 2)).await?;

        let mut unpinned_regions = self.led_regions();
        let changes = self.storage.change_log();
        self.with_pinned(id, |pinned| unpinned_regions.retain(|region| !pinned.covers(region)))?;
        // A region that is being written goes first: if its leader moves before it is confirmed, the cut fails.
        unpinned_regions
            .sort_by_cached_key(|region| Reverse(changes.raw_sequence(region.region_id())));

        let mut reads =
            pin!(self.views_as_leader(store_id, unpinned_regions, sleep(CONFIRM_TIMEOUT)));
        while let Some(read) = reads.next().await {
            let raw_sequence = changes.raw_sequence(read.region.region_id());
            self.with_pinned(id, |pinned| pinned.confirm(read, raw_sequence))?;
        }

        self.with_pinned(id, |pinned| {
            (pinned.views.values().map(|view| view.region.clone()).collect(), pinned.held_for)
        })
    }

    /// Takes the views and releases the held writes. Does nothing unless the cut is holding writes.
    async fn end_hold(
        &self,
        id: u64,
        store_id: StoreId,
        timeout: impl Future<Output = ()>,
    ) -> Result<()> {
        let hold = self.with_cut(id, |stage| match stage {
            CutStage::Holding(hold, _) => Some(hold.clone()),
            _ => None,
        });
        let Ok(HoldState { terms, sequence, started_at, .. }) = hold else { return Ok(()) };

        // A view that is behind may lack a write that a follower has served. Such a region needs a linearizable read
        // before the writes are released.
        let mut views = Vec::new();
        let mut lagging_regions = Vec::new();
        for UnconfirmedView { view, is_behind } in self.storage.unconfirmed_views() {
            // An etcd tenant is behind during each of its writes, and has no raw pairs.
            let is_behind = is_behind && TenantId::from_region(&view.region).is_none();
            if is_behind {
                lagging_regions.push(view.region);
            } else {
                views.push(view);
            }
        }
        let caught_up: Vec<_> =
            self.views_as_leader(store_id, lagging_regions, timeout).collect().await;
        views.extend(caught_up);

        // In another term or version, another store may have led some keys in between, and taken writes.
        views.retain(|view| terms.contains(&LeaderTerm::from_view(view)));
        let pinned = PinnedViews {
            unconfirmed: views.into_iter().map(|view| (view.region.id, view)).collect(),
            views: BTreeMap::new(),
            sequence: Some(sequence),
            held_for: self.clock.monotonic().saturating_sub(started_at),
        };

        // The views count only if no write has abandoned the cut meanwhile.
        self.with_cut(id, |stage| {
            let CutStage::Holding(..) = stage else { return None };
            *stage = CutStage::Pinned(pinned);
            Some(())
        })
    }

    fn led_regions(&self) -> Vec<Arc<Region>> {
        self.storage
            .unconfirmed_views()
            .into_iter()
            .map(|unconfirmed| unconfirmed.view.region)
            .collect()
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

    /// Runs `step` on the views of the cut `id`. Fails unless the cut exists and is pinned.
    fn with_pinned<T>(&self, id: u64, step: impl FnOnce(&mut PinnedViews) -> T) -> Result<T> {
        self.with_cut(id, |stage| match stage {
            CutStage::Pinned(pinned) => Some(step(pinned)),
            _ => None,
        })
    }

    /// Runs `step` on the cut `id`, and marks the cut as used. Fails if there is no such cut, or if `step` returns
    /// `None` because the cut is at the wrong stage.
    fn with_cut<T>(&self, id: u64, step: impl FnOnce(&mut CutStage) -> Option<T>) -> Result<T> {
        let now = self.clock.monotonic();
        let output = self.cuts.update(|cuts| {
            let cut = cuts.get_mut(&id)?;
            cut.used_at = now;
            step(&mut cut.stage)
        });
        output.ok_or(Error::CutNotFound)
    }

    /// Yields the view of each region whose linearizable read succeeds before `timeout`. The timeout is needed because
    /// the read of a leader that has lost its majority never completes.
    fn views_as_leader(
        &self,
        store_id: StoreId,
        regions: Vec<Arc<Region>>,
        timeout: impl Future<Output = ()>,
    ) -> impl Stream<Item = RegionView> {
        let contexts: Vec<RequestContext> = regions
            .iter()
            .map(|region| RequestContext::for_local_leader(region, store_id, self.api_version()))
            .collect();

        stream::iter(contexts)
            .map(|context| self.storage.async_snapshot(&context))
            .buffer_unordered(CONCURRENT_VIEWS_MAX)
            .take_until(timeout)
            .flat_map(stream::iter)
    }
}

#[cfg(test)]
mod tests {
    use skerry_proto::metapb::RegionEpoch;
    use skerry_proto::types::Term;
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
            data: MemoryEngine::new().view(),
            region: region.into(),
            term: Term::new(term),
            reads: Arc::default(),
            pessimistic_locks: None,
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
    fn a_region_is_pinned_if_its_term_and_version_are_unchanged_or_it_was_not_written() {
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
    fn a_pinned_view_replaces_only_the_views_that_it_covers() {
        let mut pinned = pinned(Some(0));
        for range in [["b", "d"], ["d", "f"], ["b", "g"], ["a", "c"], ["e", ""]] {
            pinned.confirm(view(range, 2, 2), 0);
        }
        assert_eq!(
            pinned.views.values().map(|view| view.region.clone()).collect::<Vec<_>>(),
            [view(["b", "g"], 2, 2).region]
        );
    }
}
