//! Leaves joint configurations left behind by a scheduler restart or a cancelled operator. Members of the new
//! configuration may be waiting for this, and no other change is possible until then.

use skerry_raftstore::region::is_joint;

use super::Verdict;
use crate::planted::planted;
use crate::schedule::cluster_view::ClusterView;
use crate::schedule::operator::{Kind, Plan, Priority, Step, Task};
use crate::state::region_tree::RegionRecord;

pub(crate) fn check(_: &ClusterView<'_>, record: &RegionRecord) -> Verdict {
    planted!(JointNeverLeft, return Verdict::Well);
    if !is_joint(&record.region) {
        return Verdict::Well;
    }
    Verdict::Do(Plan {
        region: record.id(),
        name: "leave-joint",
        kind: Kind::Replica,
        priority: Priority::Repair,
        task: Task::Do(Step::LeaveJoint),
    })
}
