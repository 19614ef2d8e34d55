//! Tests of the detection of a cluster's API version.

use skerry_proto::metapb::StoreLabel;

use super::*;

fn store_with_version(version: &str) -> Store {
    let label = StoreLabel { key: VERSION_LABEL.to_string(), value: version.to_string() };
    Store { labels: vec![label], ..Store::default() }
}

#[test]
fn the_api_version_depends_on_region_boundaries_only_without_a_label() {
    for is_split in [false, true] {
        assert!(has_keyspaces(&[store_with_version("2")], is_split));
        assert!(!has_keyspaces(&[store_with_version("1")], is_split));
        assert_eq!(has_keyspaces(&[Store::default()], is_split), is_split);
    }
}
