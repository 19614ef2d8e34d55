//! Tests of the range checks, and a storage whose leader is deposed.

use skerry_proto::types::Term;

use super::local::{LocalStorage, TERM};
use super::*;

pub(crate) mod deposed;

#[test]
fn ranges_are_clamped_to_a_region_and_keys_are_checked() {
    let region = Arc::new(metapb::Region { start_key: "m".into(), ..Default::default() });
    let clamped = |bounds| clamp_to_region(&region, DataSpace::Main, &bounds);
    assert_eq!(clamped(KeyBounds::ALL), Some(KeyRange::new(&b"zm"[..], &b"{"[..])));
    assert_eq!(clamped(KeyBounds::new(b"a", b"m")), None);
    assert!(check_key(&region, b"zm").is_ok() && check_key(&region, b"zl").is_err());
}
