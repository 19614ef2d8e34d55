//! The body of the controller's [planted bug](crate::planted). Production does not run it.

use super::{Ended, Ending, Operators, RegionId};

pub(super) fn resume_if_cancelled(operators: &mut Operators, region: RegionId, ended: &Ended) {
    if matches!(ended.ending, Ending::Cancelled(_)) {
        *operators.counts.entry(ended.operator.kind).or_default() += 1;
        operators.count_effects(&ended.operator.effects, 1);
        operators.by_region.insert(region, ended.operator.clone());
    }
}
