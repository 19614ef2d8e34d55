//! `evict-leader` and `grant-leader`: move leaders off or onto the given stores, until disabled.
//!
//! Other balancers respect both: nothing is handed to a store that leaders are evicted from, and a store that is
//! granted leaders takes no part in `balance-leader`.

use skerry_base::random::Rng;
use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

use super::leader::try_transfer;
use super::{BalancerReport, SAMPLES_PER_STORE, has_no_operator};
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::Plan;
use crate::state::region_tree::{RegionRecord, RegionSet};

pub(super) fn evict(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    name: &'static str,
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    for store in stores {
        for record in sample_regions(view, &view.regions.store_totals(*store).leaders, rng) {
            let score = |peer: &Peer| view.leader_score(peer.store(), 0);
            let mut heirs: Vec<&Peer> =
                record.voters().filter(|peer| peer.store() != *store).collect();
            heirs.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.id.cmp(&b.id)));
            let offer = |heir| try_transfer(view, record, heir, name, report);
            let plan = heirs.into_iter().find_map(offer);
            if plan.is_some() {
                return plan;
            }
        }
    }
    let left: usize = stores.iter().map(|id| view.regions.store_totals(*id).leaders.len()).sum();
    report.summary = format!("{left} leaders are left to evict");
    None
}

pub(super) fn grant(
    view: &ClusterView<'_>,
    stores: &[StoreId],
    rng: &mut Rng,
    report: &mut BalancerReport,
) -> Option<Plan> {
    // Do not take leaders from another granted store.
    let is_granted =
        |record: &RegionRecord| record.leader.is_none_or(|leader| stores.contains(&leader.store()));
    for store in stores {
        for record in sample_regions(view, &view.regions.store_totals(*store).replicas, rng) {
            let heir = record.region.peer_on_store(*store).filter(|_| !is_granted(record));
            let plan =
                heir.and_then(|heir| try_transfer(view, record, heir, "grant-leader", report));
            if plan.is_some() {
                return plan;
            }
        }
    }
    report.summary = "nothing was found to grant".to_string();
    None
}

/// Samples regions that have no operator.
fn sample_regions<'a>(
    view: &'a ClusterView<'_>,
    bag: &'a RegionSet,
    rng: &'a mut Rng,
) -> impl Iterator<Item = &'a RegionRecord> {
    let picks = (0..SAMPLES_PER_STORE).filter_map(move |_| bag.pick(rng.next_u64()));
    picks.filter(|id| has_no_operator(view, *id)).filter_map(|id| Some(&**view.regions.get(id)?))
}
