//! The body of the controller's [planted bug](crate::planted). Production does not run it.

use super::{EndStatus, FinishedOperator, OperatorController, RegionId};

/// Keeps a cancelled operator running.
pub(super) fn resume_if_cancelled(
    operators: &mut OperatorController,
    region: RegionId,
    finished: &FinishedOperator,
) {
    if matches!(finished.status, EndStatus::Cancelled(_)) {
        *operators.counts.entry(finished.operator.kind).or_default() += 1;
        operators.add_influence(&finished.operator.influence, 1);
        operators.by_region.insert(region, finished.operator.clone());
    }
}
