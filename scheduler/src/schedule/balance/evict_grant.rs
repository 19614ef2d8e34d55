//! `evict-leader` and `grant-leader`: move leaders off or onto the given stores, until disabled.
//!
//! Other balancers respect both: no leader is transferred to a store that leaders are evicted from, and a store that
//! is granted leaders takes no part in `balance-leader`.

use skerry_base::random::Rng;
use skerry_proto::types::StoreId;

use super::leader::{transfer_to_idlest, try_transfer};
use super::{BalancerReport, SAMPLES_PER_STORE, has_no_operator};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::Plan;
use crate::state::region_tree::{RegionRecord, RegionSet};

/// Plans one leader transfer away from any of `stores`, to the eligible voter with the lowest leader score. `name`
/// becomes the name of the operator.
pub(super) fn evict(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    name: &'static str,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    for store in stores {
        for record in sample_regions(view, &view.regions.store_totals(*store).leaders, rng) {
            let transferees = record.voters().filter(|peer| peer.store() != *store).collect();
            if let Some(plan) = transfer_to_idlest(view, record, transferees, name, report) {
                return Some(plan);
            }
        }
    }

    let remaining: usize =
        stores.iter().map(|id| view.regions.store_totals(*id).leaders.len()).sum();
    report.summary = format!("{remaining} leaders are left to evict");
    None
}

/// Plans one leader transfer to any of `stores`.
pub(super) fn grant(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    for store in stores {
        for record in sample_regions(view, &view.regions.store_totals(*store).replicas, rng) {
            let Some(transferee) = record.region.peer_on_store(*store) else { continue };
            // Do not take leaders from another granted store.
            if record.leader.is_none_or(|leader| stores.contains(&leader.store())) {
                continue;
            }

            if let Some(plan) = try_transfer(view, record, transferee, "grant-leader", report) {
                return Some(plan);
            }
        }
    }

    report.summary = "nothing was found to grant".to_string();
    None
}

/// Samples regions that have no operator.
fn sample_regions<'a>(
    view: &'a ClusterView<'_>,
    regions: &'a RegionSet,
    rng: &'a mut Rng,
) -> impl Iterator<Item = &'a RegionRecord> {
    let samples = (0..SAMPLES_PER_STORE).filter_map(move |_| regions.pick(rng.next_u64()));
    samples.filter(|id| has_no_operator(view, *id)).filter_map(|id| Some(&**view.regions.get(id)?))
}
