//! Tests of the conditions under which a profile starts.

use super::*;

#[test]
fn a_process_near_its_memory_limit_refuses_a_profile() {
    set_memory_limit(resident_bytes().unwrap_or(0) + (1 << 20));
    let result = start_or_join(Duration::from_secs(1));
    assert!(matches!(result, Err(ProfileError::LowMemory { .. })));
}
