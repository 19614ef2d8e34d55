//! Checks the regions in bootstraps, heartbeats and splits before the cluster accepts them.

use std::collections::BTreeSet;

use skerry_proto::metapb::Region;

use super::invalid;
use crate::Result;

/// Validates a region sent by a store.
pub(super) fn check_region(region: &Region) -> Result<()> {
    if region.id == 0 {
        return Err(invalid("a region needs an id other than 0"));
    }
    let epoch = region.region_epoch.unwrap_or_default();
    if epoch.conf_ver == 0 || epoch.version == 0 {
        // Both start at 1, so zero means unset.
        return Err(invalid(format!("region {} has no epoch: {epoch}", region.id)));
    }
    if region.bounds().is_empty() {
        return Err(invalid(format!("region {} has no keys: {}", region.id, region.bounds())));
    }
    if region.peers.is_empty() {
        return Err(invalid(format!("region {} has no peers", region.id)));
    }
    if region.peers.iter().any(|peer| peer.id == 0 || peer.store_id == 0) {
        return Err(invalid(format!("a peer without an id or a store: {region}")));
    }
    let stores: BTreeSet<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
    if stores.len() < region.peers.len() {
        return Err(invalid(format!("two peers on one store: {region}")));
    }
    Ok(())
}
