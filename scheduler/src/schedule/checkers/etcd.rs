//! Gives each of etcd's tenants a region of its own, and says which boundaries must stay for that.

use bytes::Bytes;
use skerry_proto::etcd::{TenantId, is_reserved};
use skerry_proto::metapb::Region;
use skerry_proto::pdpb::CheckPolicy;
use skerry_raftstore::region::is_joint;

use super::CheckResult;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, Step};
use crate::state::region_tree::RegionRecord;

/// Tenants of one split; the last part is split again if there are more.
const TENANTS_MAX: usize = 64;

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let region = &record.region;
    let tenants = view.etcd_tenants.ids_from(TenantId::first_from(&region.start_key));
    let bounds = tenants.take(TENANTS_MAX).flat_map(|id| [id.start_key(), id.end_key()]);
    let inside =
        bounds.take_while(|key| region.contains_key(key)).filter(|key| region.start_key != key[..]);
    let mut keys: Vec<_> = inside.map(|key| Bytes::copy_from_slice(&key)).into_iter().collect();
    keys.dedup();
    if keys.is_empty() || is_joint(region) {
        return CheckResult::Healthy;
    }
    CheckResult::Schedule(Plan {
        region: record.id(),
        name: "split-for-etcd",
        kind: OperatorKind::Split,
        priority: Priority::Repair,
        task: OperatorTask::Step(Step::Split { policy: CheckPolicy::Usekey, keys }),
    })
}

/// Whether no merge may remove the start of `right`.
pub(super) fn is_start_key_pinned(view: &ClusterView<'_>, right: &Region) -> bool {
    let tenants = view.etcd_tenants;
    let next = TenantId::first_from(&right.start_key);
    let mut neighbours = [next.0 - 1, next.0].into_iter();
    is_reserved(&right.start_key)
        && (!tenants.is_complete
            || neighbours.any(|id| tenants.get(TenantId(id)).is_some())
            // The last boundary shows a rebuilt scheduler which ids are used.
            || right.contains_key(&TenantId::END.start_key()))
}
