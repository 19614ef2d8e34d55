//! Findings on boundaries that clients cannot decode, and on regions that grow for lack of one that they can.
//!
//! They name no keys, because the role metrics may read the verdict.

use skerry_proto::boundary;
use skerry_proto::nodepb::RawBoundaries;

use super::findings::count_phrase;
use super::{Finding, FindingLevel, HealthInputs, suggest};
use crate::schedule::checkers::boundary::violates_policy;
use crate::state::region_tree::RegionRecord;

pub(super) fn findings(facts: &HealthInputs) -> Vec<Finding> {
    // During an upgrade, the advice would name a setting that some stores do not have.
    if facts.raw_boundaries == RawBoundaries::Unreported {
        return Vec::new();
    }
    check_undecodable(facts).into_iter().chain(check_oversized(facts)).collect()
}

fn check_undecodable(facts: &HealthInputs) -> Option<Finding> {
    let is_bad = |key: &[u8]| violates_policy(key, facts.raw_boundaries);
    let regions = regions_where(facts, |record| {
        is_bad(&record.region.start_key) || is_bad(&record.region.end_key)
    });
    let subject = count_phrase(regions.len(), "region has", "regions have")?;

    let title = format!("{subject} a boundary that TiKV's transactional clients cannot decode");
    let advice = if facts.raw_boundaries == RawBoundaries::Keep {
        "Those clients fail there. Merges remove such boundaries, except among raw keys with one long prefix. To merge \
         those too, however large the region gets, run `skerry ctl config set raw-boundaries remove`. If no such \
         client will use this cluster, set it to `allow`."
    } else {
        "Those clients fail there until the regions are merged, which happens automatically."
    };
    Some(
        Finding::new(FindingLevel::Warning, title, advice)
            .with_regions("unreadable", regions.into_iter()),
    )
}

fn check_oversized(facts: &HealthInputs) -> Option<Finding> {
    let heartbeats = facts.stores.iter().filter_map(|store| store.record.heartbeat.as_ref());
    let size_max = heartbeats.map(|heartbeat| heartbeat.stats.region_size_max).max()?;
    let regions = regions_where(facts, |record| {
        record.size_mib > size_max.div_ceil(1 << 20)
            && boundary::is_indivisible(record.region.bounds(), facts.raw_boundaries)
    });
    let subject = count_phrase(regions.len(), "region is", "regions are")?;

    // A region of one encoded key stays whole under every setting.
    let first =
        facts.regions.iter().find(|(record, _)| regions.first() == Some(&record.region.id))?;
    let has_one_key = boundary::is_indivisible(first.0.region.bounds(), RawBoundaries::Allow);
    let title = format!("{subject} too large and cannot be split");
    let finding = |advice| {
        Finding::new(FindingLevel::Warning, title, advice)
            .with_regions("oversized", regions.into_iter())
    };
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

fn regions_where(facts: &HealthInputs, is_wanted: impl Fn(&RegionRecord) -> bool) -> Vec<u64> {
    let found = facts.regions.iter().filter(|(record, _)| is_wanted(record));
    found.map(|(record, _)| record.region.id).collect()
}
