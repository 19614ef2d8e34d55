//! The decision whether a store that has failed to start joins as a new one.

use super::*;

#[test]
fn the_rejoin_policy_decides_which_failed_starts_are_retried() {
    let cases = [
        (RejoinPolicy::Never, None, None),
        (RejoinPolicy::AfterDiskLoss, Some(Retry::AfterDelay), None),
        (RejoinPolicy::AfterDiskLossOrDrain, Some(Retry::AfterDelay), Some(Retry::AfterWipe)),
    ];
    for (policy, address_taken, drained) in cases {
        assert_eq!(policy.retry_for(&ServerError::AddressTaken(String::new())), address_taken);
        assert_eq!(policy.retry_for(&ServerError::Drained(String::new())), drained);
        assert_eq!(policy.retry_for(&ServerError::Startup(String::new())), None);
    }
}
