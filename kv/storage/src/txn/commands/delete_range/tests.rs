//! Unit tests of `txn::commands::delete_range`.

use super::*;

#[test]
fn a_destroyed_range_needs_both_ends_and_excludes_the_last() {
    let destroy = |start: &'static str, end: &'static str| {
        UnsafeDestroyRange { start: start.into(), end: end.into() }.raw_ranges(ApiVersion::V1)
    };
    let ranges = destroy("b", "d").expect("both ends are given");
    assert_eq!(ranges.len(), DataSpace::RAW.len());
    let raw = &ranges[0];
    assert!(raw.contains(&DataSpace::Main.key(b"b")) && !raw.contains(&DataSpace::Main.key(b"d")));
    for (start, end) in [("", "d"), ("b", ""), ("d", "b")] {
        assert!(matches!(destroy(start, end), Err(Error::Invalid(_))), "{start}..{end}");
    }
}
