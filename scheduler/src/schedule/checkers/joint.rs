//! Leaves joint configurations left behind by a scheduler restart or a cancelled operator. Members of the new
//! configuration may be waiting for this, and no other change is possible until then.

use skerry_raftstore::region::is_joint;

use super::CheckResult;
use crate::planted::planted;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan, Priority, Step};
use crate::state::region_tree::RegionRecord;

pub(crate) fn check(_: &ClusterView<'_>, record: &RegionRecord) -> CheckResult {
    planted!(JointNeverLeft, return CheckResult::Healthy);
    if !is_joint(&record.region) {
        return CheckResult::Healthy;
    }

    CheckResult::Schedule(Plan {
        region: record.id(),
        name: "leave-joint",
        kind: OperatorKind::Replica,
        priority: Priority::Repair,
        task: OperatorTask::Step(Step::LeaveJoint),
    })
}
