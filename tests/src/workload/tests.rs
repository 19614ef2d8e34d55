//! Unit tests of `workload`.

use super::*;

/// An auto-resizing histogram does not grow in `saturating_record`, which once capped all times at 2 ms.
#[test]
fn the_latency_histogram_does_not_cap_long_times() {
    let mut times = Statistics::new().latencies_us;
    for took in [300, 5_000, 700_000] {
        times.saturating_record(took);
    }
    assert!((700_000..701_000).contains(&times.max()), "{}", times.max());
    assert_eq!(times.count_between(200_000, u64::MAX), 1);
}
