//! Gives each etcd tenant a region of its own, and protects the boundaries of those regions from merges.

use bytes::Bytes;
use skerry_proto::etcd::{TenantId, is_reserved};
use skerry_proto::metapb::Region;
use skerry_proto::pdpb::CheckPolicy;
use skerry_raftstore::region::is_joint;

use super::CheckResult;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Step};
use crate::state::region_tree::RegionRecord;

/// The maximum number of tenants split off at once. If there are more, the last region is split again.
const TENANTS_MAX: usize = 64;

/// Plans a split at the tenant boundaries that lie inside the region.
pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let region = &record.region;
    let tenants = view.etcd_tenants.ids.range(TenantId::first_from(&region.start_key)..);
    let mut keys: Vec<Bytes> = tenants
        .take(TENANTS_MAX)
        .flat_map(|id| [id.start_key(), id.end_key()])
        .take_while(|key| region.contains_key(key))
        .filter(|key| region.start_key != key[..])
        .map(|key| Bytes::copy_from_slice(&key))
        .collect();
    // Adjacent tenants share a boundary.
    keys.dedup();
    if keys.is_empty() || is_joint(region) {
        return CheckResult::Healthy;
    }

    let task = OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys });
    CheckResult::Schedule(Plan::new(record.id(), "split-for-etcd", OperatorKind::Split, task))
}

/// Whether the start key of `right` is a tenant boundary that no merge may remove.
pub(super) fn is_start_key_pinned(view: &ClusterView<'_>, right: &Region) -> bool {
    if !is_reserved(&right.start_key) {
        return false;
    }

    let tenants = view.etcd_tenants;
    let TenantId(next_id) = TenantId::first_from(&right.start_key);
    let borders_tenant =
        [next_id - 1, next_id].into_iter().any(|id| tenants.ids.contains(&TenantId(id)));
    // The last boundary shows a rebuilt scheduler which ids are used.
    let is_last_boundary = right.contains_key(&TenantId::END.start_key());
    !tenants.is_complete || borders_tenant || is_last_boundary
}
