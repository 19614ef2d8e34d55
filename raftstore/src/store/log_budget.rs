//! Limits the raft logs that the leaders of one raft worker keep for absent or lagging followers, with any log engine.
//!
//! The logs may take a share of the free space of each store that holds them, and a share of this store's memory for
//! their index. The share shrinks as a disk fills, whichever leaders fill it. The smallest logs are kept, because each
//! saves one snapshot.
//!
//! **Invariant.** A follower that has every entry which was applied at the previous check loses none. Checked by
//! `the_largest_kept_logs_give_way_when_a_disk_or_the_index_runs_short`.

use std::collections::BTreeMap;

use skerry_proto::types::{RegionId, StoreId};

use super::peer_table::PeerTable;
use crate::peer::{KeptLog, Peer};
use crate::shared::store_context::StoreContext;

/// The leaders of one store may fill one in this many of the free bytes of a disk.
const FREE_SPACE_DIVISOR: u64 = 8;
/// A worker may always keep this much. Truncating it would free next to nothing, and a snapshot might not fit.
const BUDGET_BYTES_MIN: u64 = 4 << 20;

/// Returns the regions whose logs must be truncated, although their followers then need snapshots.
pub(super) fn regions_over_budget(
    peers: &mut PeerTable,
    store_context: &StoreContext,
) -> Vec<RegionId> {
    let mut logs: Vec<KeptLog> = peers.values_mut().filter_map(Peer::check_kept_log).collect();
    logs.sort_unstable_by_key(|log| (!log.is_useful, log.bytes, log.region_id));

    let config = &store_context.config;
    let mut entries_left = config.kept_entries_max / config.workers as u64;
    let mut bytes_left = BTreeMap::new();
    let mut over_budget = Vec::new();
    for log in logs {
        let has_space = log.stores.iter().all(|&store| {
            log.bytes
                <= *bytes_left.entry(store).or_insert_with(|| budget_bytes(store_context, store))
        });
        if !has_space || log.entries > entries_left {
            over_budget.push(log.region_id);
            continue;
        }

        entries_left -= log.entries;
        for store in log.stores {
            bytes_left.entry(store).and_modify(|bytes| *bytes -= log.bytes);
        }
    }
    over_budget
}

/// Returns how many bytes of logs one worker may keep on the disk of `store`.
fn budget_bytes(store_context: &StoreContext, store: StoreId) -> u64 {
    let StoreContext { store_id, disk_space, liveness, config, .. } = store_context;
    let space = if store == *store_id {
        disk_space.snapshot_space()
    } else {
        liveness.snapshot_space(store)
    };
    (space.free_bytes / FREE_SPACE_DIVISOR / config.workers as u64).max(BUDGET_BYTES_MIN)
}
