//! Loads the saved regions. A large cluster loads them in the background, so that the time to the first timestamp does
//! not depend on their number. Meanwhile a lookup reads the few regions that it needs from the disk, through an index
//! of start keys. It waits only if it is large, or if the index is incomplete, as it may be after a crash.
//!
//! **Invariant.** No decision sees the regions before all are loaded: stores would look empty. Ticks start afterwards,
//! and the gateway holds all requests except lookups and those that need no region.
//! Checked by `timestamps_are_served_before_the_regions_are_loaded`.

use std::sync::Arc;

use bytes::Bytes;
use skerry_base::time::{fatal, spawn};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::RegionId;
use skerry_raftstore::engine::View;
use slog::info;

use super::{LeaderState, run_blocking};
use crate::persist::Layout;
use crate::state::region_tree::{RegionRecord, RegionTree};
use crate::{Error, Result};

/// Up to this many regions are loaded and freed on the caller's thread, which takes a few milliseconds.
pub(crate) const INLINE_REGIONS_MAX: usize = 2_048;

/// A request for more regions than this waits until all are loaded.
const PRELOAD_REGIONS_MAX: usize = 1_024;

/// The regions that a client is about to look up.
pub(crate) enum Lookup {
    Id(RegionId),
    /// The region that contains a key.
    Key(Bytes),
    /// The region that contains a key, and the one before it.
    PreviousOf(Bytes),
    Range {
        start: Bytes,
        end: Bytes,
        limit: usize,
    },
}

impl Lookup {
    pub(crate) fn range(range: KeyBounds<'_>, limit: usize) -> Lookup {
        Lookup::Range {
            start: Bytes::copy_from_slice(range.start),
            end: Bytes::copy_from_slice(range.end),
            limit,
        }
    }
}

/// The regions on disk at the time when a leader state opened.
#[derive(Clone)]
pub(crate) struct SavedRegions {
    pub(crate) layout: Layout,
    pub(crate) view: Arc<dyn View>,
}

impl SavedRegions {
    /// Reads the regions of `lookups`. Returns `None` if they are too many, or if the index lacks any.
    fn find_all(&self, lookups: &[Lookup]) -> Result<Option<Vec<RegionRecord>>> {
        let mut records = Vec::new();
        for lookup in lookups {
            let Some(found) = self.find(lookup)? else { return Ok(None) };
            records.extend(found);
            if records.len() > PRELOAD_REGIONS_MAX {
                return Ok(None);
            }
        }
        Ok(Some(records))
    }

    fn find(&self, lookup: &Lookup) -> Result<Option<Vec<RegionRecord>>> {
        let view = &*self.view;
        match lookup {
            Lookup::Id(id) => Ok(self.layout.find_region(view, *id)?.map(|record| vec![record])),
            Lookup::Key(key) => self.layout.find_regions(view, KeyBounds::new(key, b""), 1),
            Lookup::PreviousOf(key) => {
                let start = self.layout.previous_region_start(view, key)?;
                // The end is exclusive. The smallest key after `key` includes a region that starts at `key`.
                let end = [&key[..], b"\0"].concat();
                let records = self.layout.find_regions(
                    view,
                    KeyBounds::new(&start, &end),
                    PRELOAD_REGIONS_MAX + 1,
                )?;
                // Only the first region has none before it. Any other single result comes from a stale index.
                Ok(records.filter(|records| records.len() > 1 || start.is_empty()))
            }
            Lookup::Range { start, end, limit } => {
                // One region above the maximum is enough for `find_all` to give up.
                let limit = (*limit).min(PRELOAD_REGIONS_MAX + 1);
                self.layout.find_regions(view, KeyBounds::new(start, end), limit)
            }
        }
    }
}

impl LeaderState {
    /// Loads the regions now if they are few. Otherwise leaves them to [`LeaderState::finish_loading`].
    pub(crate) fn begin_loading(&self, saved: SavedRegions) -> Result<()> {
        if saved.layout.has_more_regions_than(&*saved.view, INLINE_REGIONS_MAX)? {
            self.unloaded_regions.send_replace(Some(saved));
        } else {
            self.install_regions(saved.layout.load_regions(&*saved.view, self.now(), || false)?);
        }
        Ok(())
    }

    /// Loads the regions on another thread, unless they are loaded already.
    pub(crate) async fn finish_loading(&self) {
        let Some(saved) = self.unloaded_regions.borrow().clone() else { return };
        let started_at = self.now();
        let has_ended = self.has_ended.subscribe();
        let load =
            move || saved.layout.load_regions(&*saved.view, started_at, || *has_ended.borrow());
        let regions = match run_blocking(load).await {
            Ok(regions) => regions,
            // The leader state has ended, which cancels the load.
            Err(Error::NotLeader) => return,
            Err(error) => fatal(&format!("the scheduler cannot read its regions: {error}")),
        };

        info!(self.logger, "loaded the regions"; "count" => regions.len(), "took" => ?self.now().since(started_at));
        self.install_regions(regions);
    }

    fn install_regions(&self, regions: RegionTree) {
        // Keep the lock until the regions count as loaded, so that no lookup preloads a region after this.
        let mut cluster = self.cluster();
        assert_eq!(
            cluster.placement.unsaved_region_count(),
            0,
            "a region was reported before the saved ones were loaded"
        );
        cluster.placement.replace_regions(regions);
        self.unloaded_regions.send_replace(None);
    }

    /// Makes sure that the cluster has the regions of `lookups`. Does nothing once all regions are loaded.
    pub(crate) async fn prepare_lookups(
        &self,
        lookups: impl FnOnce() -> Vec<Lookup>,
    ) -> Result<()> {
        let Some(saved) = self.unloaded_regions.borrow().clone() else { return Ok(()) };
        let lookups = lookups();
        let Some(records) = run_blocking(move || saved.find_all(&lookups)).await? else {
            return self.wait_for_regions().await;
        };

        let mut cluster = self.cluster();
        // The load may have finished during the read. Heartbeats may then have made the saved records outdated.
        if !self.has_loaded_regions() {
            cluster.placement.preload_regions(records);
        }
        Ok(())
    }

    /// Whether the cluster has all the regions that were saved.
    pub fn has_loaded_regions(&self) -> bool {
        self.unloaded_regions.borrow().is_none()
    }

    /// Waits until the regions are loaded. Fails if the leader state ends or the server stops first.
    pub(crate) async fn wait_for_regions(&self) -> Result<()> {
        if self.has_loaded_regions() {
            return Ok(());
        }

        let mut unloaded = self.unloaded_regions.subscribe();
        let mut stop = self.stop.subscribe();
        tokio::select! {
            _ = unloaded.wait_for(Option::is_none) => Ok(()),
            _ = stop.wait_for(|stop| *stop) => Err(Error::NotLeader),
        }
    }
}

/// Frees many regions on a thread of their own. The last reference to a leader state is dropped by a network or raft
/// thread, which the next leader needs right then.
impl Drop for LeaderState {
    fn drop(&mut self) {
        let Ok(cluster) = self.cluster.get_mut() else { return };
        let regions = cluster.placement.replace_regions(RegionTree::default());
        if regions.len() > INLINE_REGIONS_MAX {
            spawn("skerry-free", move || drop(regions));
        }
    }
}
