//! Loads the saved regions. A large cluster loads them in the background, so that the time to the first timestamp does
//! not depend on their number.
//!
//! **Invariant.** Nothing reads or changes the regions before they are loaded: every store would look empty. Ticks
//! start afterwards, and the gateway holds all requests except those that are known to need no region.
//! Checked by `timestamps_are_served_before_the_regions_are_loaded`.

use std::sync::Arc;

use skerry_base::time::{fatal, spawn};
use skerry_raftstore::engine::View;
use slog::info;

use super::{LeaderState, run_blocking};
use crate::persist::Layout;
use crate::state::region_tree::RegionTree;
use crate::{Error, Result};

/// Up to this many regions are loaded and freed on the caller's thread, which takes a few milliseconds.
pub(crate) const INLINE_REGIONS_MAX: usize = 2_048;

/// The regions on disk at the time when a leader state opened.
#[derive(Clone)]
pub(crate) struct SavedRegions {
    pub(crate) layout: Layout,
    pub(crate) view: Arc<dyn View>,
}

impl LeaderState {
    /// Loads the regions now if they are few. Otherwise leaves them to [`LeaderState::finish_loading`].
    pub(crate) fn begin_loading(&self, saved: SavedRegions) -> Result<()> {
        if saved.layout.has_more_regions_than(&*saved.view, INLINE_REGIONS_MAX)? {
            self.unloaded_regions.send_replace(Some(saved));
        } else {
            self.install_regions(saved.layout.load_regions(&*saved.view, self.now())?);
        }
        Ok(())
    }

    /// Loads the regions on another thread, unless they are loaded already.
    pub(crate) async fn finish_loading(&self) {
        let Some(saved) = self.unloaded_regions.borrow().clone() else { return };
        let started_at = self.now();
        let regions = run_blocking(move || saved.layout.load_regions(&*saved.view, started_at))
            .await
            .unwrap_or_else(|error| {
                fatal(&format!("the scheduler cannot read its regions: {error}"))
            });

        info!(self.logger, "loaded the regions"; "count" => regions.len(), "took" => ?self.now().since(started_at));
        self.install_regions(regions);
    }

    fn install_regions(&self, regions: RegionTree) {
        let previous = self.cluster().replace_regions(regions);
        assert!(previous.is_empty(), "a region was accepted before the saved ones were loaded");
        self.unloaded_regions.send_replace(None);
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
        let regions = cluster.replace_regions(RegionTree::default());
        if regions.len() > INLINE_REGIONS_MAX {
            spawn("skerry-free", move || drop(regions));
        }
    }
}
