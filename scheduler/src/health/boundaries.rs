//! Findings about region boundaries that clients cannot decode, and about regions that grow too large because they have
//! no split key that clients could decode.
//!
//! The findings include no keys, because clients with the role `metrics` may read the health report.

use skerry_proto::boundary;
use skerry_proto::nodepb::RawBoundaries;

use super::{Finding, HealthInputs, count_phrase, suggest};
use crate::schedule::checkers::boundary::violates_policy;
use crate::state::region_tree::RegionRecord;

pub(super) fn findings(inputs: &HealthInputs) -> Vec<Finding> {
    // The setting is unknown until a store has reported it.
    if inputs.raw_boundaries == RawBoundaries::Unreported {
        return Vec::new();
    }
    check_undecodable(inputs).into_iter().chain(check_oversized(inputs)).collect()
}

/// Warns about regions that start or end at a key which TiKV's transactional clients cannot decode.
fn check_undecodable(inputs: &HealthInputs) -> Option<Finding> {
    let is_undecodable = |key: &[u8]| violates_policy(key, inputs.raw_boundaries);
    let regions = regions_where(inputs, |record| {
        is_undecodable(&record.region.start_key) || is_undecodable(&record.region.end_key)
    });
    let subject = count_phrase(regions.len(), "region has", "regions have")?;

    let title = format!("{subject} a boundary that TiKV's transactional clients cannot decode");
    let advice = if inputs.raw_boundaries == RawBoundaries::Keep {
        "Those clients fail there. Merges remove such boundaries, except among raw keys with one long prefix. To merge \
         those too, however large the region gets, run `skerry ctl config set raw-boundaries remove`. If no such \
         client will use this cluster, set it to `allow`."
    } else {
        "Those clients fail there until the regions are merged, which happens automatically."
    };
    Some(Finding::warning(title, advice).with_regions("unreadable", regions))
}

/// Warns about regions that exceed the size limit, but contain no key at which they may be split.
fn check_oversized(inputs: &HealthInputs) -> Option<Finding> {
    let stats = inputs.stores.iter().filter_map(|store| store.record.stats());
    let size_max = stats.map(|stats| stats.region_size_max).max()?;
    let regions = regions_where(inputs, |record| {
        record.size_mib > size_max.div_ceil(1 << 20)
            && boundary::is_indivisible(record.region.bounds(), inputs.raw_boundaries)
    });
    let subject = count_phrase(regions.len(), "region is", "regions are")?;

    // A region of one encoded key stays whole under every setting.
    let (first, _) =
        inputs.regions.iter().find(|(record, _)| regions.first() == Some(&record.region.id))?;
    let has_one_key = boundary::is_indivisible(first.region.bounds(), RawBoundaries::Allow);

    let title = format!("{subject} too large and cannot be split");
    let finding = |advice| Finding::warning(title, advice).with_regions("oversized", regions);
    if has_one_key {
        let advice = "It holds versions of one key, or raw keys that begin with one encoded key and so look like its \
            versions. Check garbage collection, or give those raw keys another prefix.";
        return Some(finding(advice));
    }

    let advice = "Its raw keys share their first eight bytes, and a split between them would break TiKV's transactional \
        clients. It still serves, but has only one leader and is slow to move. Use a shorter prefix or API version 2, \
        or allow such splits.";
    let allow =
        suggest("If no such client will use this cluster", "config set raw-boundaries allow");
    Some(finding(advice).with_command(allow))
}

/// Returns the ids of the regions that `predicate` accepts.
fn regions_where(inputs: &HealthInputs, predicate: impl Fn(&RegionRecord) -> bool) -> Vec<u64> {
    let matching = inputs.regions.iter().filter(|(record, _)| predicate(record));
    matching.map(|(record, _)| record.region.id).collect()
}
