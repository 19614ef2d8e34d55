//! A store's part in a *cut*: views of all regions that together show the raw pairs of one moment, for a backup.
//!
//! Raw pairs have no timestamps. If each region were read at its own time, a backup could hold a write and lack one
//! that was acknowledged before it. So the backup takes all stores through three steps together:
//!
//! 1. *Prepare*: note which regions this store leads, and in which terms. This wakes sleeping leaders, so that step 3
//!    is quick.
//! 2. *Hold*: raw writes that arrive from now on wait. Reads and transactions go on.
//! 3. *Pin*: take a view of each noted region whose term is unchanged, and let the writes go on.
//!
//! **Invariant.** Let T be the moment at which the last store began to hold. A pinned view has every write that was
//! acknowledged before T, because it is linearizable. It has none that began after T, because this store has led the
//! region and held its writes ever since. Writes in flight at T may or may not be in it, so they are not waited for.
//!
//! A backup that dies cannot block clients: a write that has waited for [`HOLD_MAX`] abandons the cut, and views that
//! are no longer read are dropped.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::oneshot;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use skerry_proto::metapb::Region;
use skerry_proto::types::{StoreId, Term};

use super::RawStore;
use crate::error::{Error, Result};
use crate::storage::{RegionView, RequestContext};

/// The longest that a write waits for a cut.
pub const HOLD_MAX: Duration = Duration::from_millis(500);
/// A cut is dropped after this time without use. Its views keep deleted files on the disk.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// A further cut displaces the oldest.
const CUTS_MAX: usize = 4;
/// Regions that confirm their leadership concurrently.
const VIEWS_TOGETHER: usize = 256;

/// The cuts of one store, by id.
#[derive(Default)]
pub struct Cuts {
    /// Whether any cut holds writes. Lets all other writes skip the mutex.
    is_holding: AtomicBool,
    cuts: Mutex<BTreeMap<u64, Cut>>,
    /// Has a further reference for each result of [`Cuts::exclude`].
    exclusions: Arc<()>,
}

struct Cut {
    stage: Stage,
    /// On the monotonic clock.
    used_at: Duration,
}

enum Stage {
    Prepared(Vec<Led>),
    /// Dropping the senders wakes the waiting writes.
    Holding(Vec<Led>, Vec<oneshot::Sender<()>>),
    /// In key order.
    Pinned(Vec<RegionView>),
}

/// A region that this store leads, and the term in which it does.
type Led = (Arc<Region>, Term);

impl Cuts {
    /// Returns what a raw write that has just arrived must wait for, if anything.
    pub fn held(&self) -> Option<impl Future<Output = ()> + use<>> {
        if !self.is_holding.load(Ordering::SeqCst) {
            return None;
        }
        let mut releases = Vec::new();
        for cut in self.lock().values_mut() {
            if let Stage::Holding(_, waiting) = &mut cut.stage {
                let (sender, release) = oneshot::channel();
                waiting.push(sender);
                releases.push(release);
            }
        }
        Some(async move { drop(join_all(releases).await) })
    }

    /// Gives up the cuts that hold writes. A write calls this before it goes on without their release.
    pub fn abandon_holds(&self) {
        self.change(|cuts| cuts.retain(|_, cut| !matches!(cut.stage, Stage::Holding(..))));
    }

    pub fn release(&self, id: u64) {
        self.change(|cuts| drop(cuts.remove(&id)));
    }

    /// If there is no cut, lets none get its views until the result is dropped.
    pub fn exclude(&self) -> Option<impl Send + use<>> {
        self.change(|cuts| cuts.is_empty().then(|| self.exclusions.clone()))
    }

    pub fn release_all(&self) {
        self.change(BTreeMap::clear);
    }

    /// Changes the cuts, and keeps `is_holding` true to them.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Cut>) -> T) -> T {
        let mut cuts = self.lock();
        let result = change(&mut cuts);
        let is_holding = cuts.values().any(|cut| matches!(cut.stage, Stage::Holding(..)));
        self.is_holding.store(is_holding, Ordering::SeqCst);
        result
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Cut>> {
        self.cuts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RawStore {
    pub fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    /// Step 1. Returns the regions that this store is confirmed to lead before `patience` ends.
    pub async fn prepare_cut(
        &self,
        id: u64,
        store_id: StoreId,
        patience: impl Future<Output = ()>,
    ) -> Vec<Arc<Region>> {
        let views = self.views_as_leader(store_id, self.storage.regions(), patience).await;
        let led: Vec<Led> = views.into_iter().map(|view| (view.region, view.term)).collect();
        let regions = led.iter().map(|(region, _)| region.clone()).collect();
        let cut = Cut { stage: Stage::Prepared(led), used_at: self.clock.monotonic() };
        self.cuts.change(|cuts| {
            cuts.insert(id, cut);
            if cuts.len() > CUTS_MAX {
                cuts.pop_first();
            }
        });
        regions
    }

    /// Step 2.
    pub fn hold_for_cut(&self, id: u64) -> Result<()> {
        if Arc::strong_count(&self.cuts.exclusions) > 1 {
            return Err(Error::NoCut);
        }
        self.with_cut(id, |stage| {
            let Stage::Prepared(led) = stage else { return None };
            *stage = Stage::Holding(std::mem::take(led), Vec::new());
            Some(())
        })
    }

    /// Step 3. Returns the regions whose views are pinned.
    pub async fn pin_cut(
        &self,
        id: u64,
        store_id: StoreId,
        patience: impl Future<Output = ()>,
    ) -> Result<Vec<Arc<Region>>> {
        let led = self.with_cut(id, |stage| match stage {
            Stage::Holding(led, _) => Some(led.clone()),
            _ => None,
        })?;
        let terms: BTreeMap<u64, Term> = led.iter().map(|(it, term)| (it.id, *term)).collect();
        let regions = led.into_iter().map(|(region, _)| region).collect();
        let mut views = self.views_as_leader(store_id, regions, patience).await;
        // In another term, another store may have led the region in between, and taken writes.
        views.retain(|view| terms.get(&view.region.id) == Some(&view.term));
        views.sort_by(|one, other| one.region.start_key.cmp(&other.region.start_key));
        let regions = views.iter().map(|view| view.region.clone()).collect();
        // The views count only if no write has abandoned the cut meanwhile.
        self.with_cut(id, |stage| {
            matches!(stage, Stage::Holding(..)).then(|| *stage = Stage::Pinned(views))
        })?;
        Ok(regions)
    }

    /// Marks the cut as still in use.
    pub fn keep_cut(&self, id: u64) -> Result<()> {
        self.with_cut(id, |_| Some(()))
    }

    /// Drops the cuts that were not used for [`IDLE_MAX`].
    pub fn release_idle_cuts(&self) {
        let now = self.clock.monotonic();
        self.cuts.change(|cuts| cuts.retain(|_, cut| now.saturating_sub(cut.used_at) < IDLE_MAX));
    }

    /// Returns the cut's view of the region that contains `boundary`.
    pub(super) fn pinned_view(&self, id: u64, boundary: &[u8]) -> Result<RegionView> {
        self.with_cut(id, |stage| {
            let Stage::Pinned(views) = stage else { return None };
            let after = views.partition_point(|view| view.region.start_key <= boundary);
            views[..after].last().filter(|view| view.region.contains_key(boundary)).cloned()
        })
    }

    /// Runs `step` on a cut. It returns `None` if the cut is at another stage.
    fn with_cut<T>(&self, id: u64, step: impl FnOnce(&mut Stage) -> Option<T>) -> Result<T> {
        let now = self.clock.monotonic();
        let done = self.cuts.change(|cuts| {
            let cut = cuts.get_mut(&id)?;
            cut.used_at = now;
            step(&mut cut.stage)
        });
        done.ok_or(Error::NoCut)
    }

    /// A leader that has lost its majority never gets its view, hence `patience`.
    async fn views_as_leader(
        &self,
        store_id: StoreId,
        regions: Vec<Arc<Region>>,
        patience: impl Future<Output = ()>,
    ) -> Vec<RegionView> {
        let contexts: Vec<RequestContext> =
            regions.iter().map(|it| RequestContext::inside(it, store_id, self.version())).collect();
        let views = stream::iter(contexts).map(|context| self.storage.async_snapshot(&context));
        let views = views.buffer_unordered(VIEWS_TOGETHER).take_until(patience);
        views.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }
}
