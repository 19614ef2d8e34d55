//! Requests a split of regions that have reached `split-size-mib`. Stores split at their own threshold; this setting
//! makes regions smaller across the cluster at once. The store picks the split key.

use skerry_proto::pdpb::CheckPolicy;

use super::CheckResult;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, Step};
use crate::state::region_tree::RegionRecord;

pub(crate) fn check(view: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    let limit = view.settings.split_size_mib;
    if limit == 0
        || record.size_mib < limit
        || record.is_etcd_tenant()
        || view.is_indivisible(record)
    {
        return CheckResult::Healthy;
    }

    CheckResult::Schedule(Plan {
        region: record.id(),
        name: "split-by-size",
        kind: OperatorKind::Split,
        priority: Priority::Repair,
        task: OperatorTask::Step(Step::Split {
            policy: CheckPolicy::Approximate,
            keys: Vec::new(),
        }),
    })
}
