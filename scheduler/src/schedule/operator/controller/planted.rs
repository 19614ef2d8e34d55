//! The body of the controller's [planted bug](crate::planted). Production does not run it.

use super::{EndStatus, FinishedOperator, OperatorController, RegionId};

pub(super) fn resume_if_cancelled(
    operators: &mut OperatorController,
    region: RegionId,
    ended: &FinishedOperator,
) {
    if matches!(ended.status, EndStatus::Cancelled(_)) {
        *operators.counts.entry(ended.operator.kind).or_default() += 1;
        operators.add_influence(&ended.operator.influence, 1);
        operators.by_region.insert(region, ended.operator.clone());
    }
}
