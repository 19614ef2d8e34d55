//! One survey of all regions, which the health report, `/metrics`, the event log and the web UI share.
//!
//! A survey of a large cluster is reused for a time that grows with the number of regions. Surveys therefore take a
//! bounded share of a core, however many readers there are. Findings that need no regions are always current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_proto::types::StoreId;

use super::{Finding, HealthInputs, RegionCondition};
use crate::Result;
use crate::cluster::placement::summaries::{FaultCheck, RegionFault};
use crate::state::moment::Moment;

/// Fewer regions are surveyed anew for each request.
const REUSE_REGIONS_MIN: usize = 5_000;
/// How long a survey is reused: for each of its regions, and at most.
const LIFETIME_PER_REGION: Duration = Duration::from_micros(20);
const LIFETIME_MAX: Duration = Duration::from_secs(30);

/// What the web UI draws of a region. A survey keeps no region records, which heartbeats soon replace.
#[derive(Clone)]
pub(crate) struct SurveyedRegion {
    pub(crate) id: u64,
    pub(crate) size_mib: u64,
    pub(crate) rate: u64,
    /// The id of the leader's store, or 0 if there is no leader.
    pub(crate) leader: u64,
    pub(crate) condition: RegionCondition,
    pub(crate) stores: Box<[u64]>,
}

/// The number of regions with each fault.
#[derive(Default)]
pub(crate) struct FaultCounts {
    pub(crate) no_leader: u64,
    pub(crate) miss_peer: u64,
    pub(crate) down_peer: u64,
    pub(crate) pending_peer: u64,
    /// The regions that could not lose another voter.
    pub(crate) at_risk: u64,
}

/// Everything that is derived from visiting all regions.
#[derive(Default)]
pub(crate) struct RegionSurvey {
    /// All regions, in key order.
    pub(crate) regions: Vec<SurveyedRegion>,
    /// The number of regions in each condition, in the order of [`RegionCondition::ALL`].
    pub(crate) condition_counts: [usize; RegionCondition::ALL.len()],
    pub(crate) fault_counts: FaultCounts,
    /// What the next survey takes as [`HealthInputs::catch_up_peaks`].
    pub(crate) catch_up_peaks: BTreeMap<StoreId, usize>,
    /// The findings of the checks that visit regions.
    pub(super) findings: Vec<Finding>,
    taken_at: Moment,
}

impl RegionSurvey {
    pub(crate) fn new(inputs: &HealthInputs, check: &FaultCheck) -> RegionSurvey {
        let mut survey = RegionSurvey {
            regions: Vec::with_capacity(inputs.regions.len()),
            catch_up_peaks: super::catch_up::peaks(inputs),
            findings: inputs.region_findings(),
            taken_at: inputs.now,
            ..RegionSurvey::default()
        };

        for (record, condition) in &inputs.regions {
            let is_leaderless = *condition == RegionCondition::Leaderless;
            let counts = &mut survey.fault_counts;
            counts.no_leader += u64::from(is_leaderless || record.leader.is_none());
            counts.miss_peer += u64::from(check.has_fault(RegionFault::MissPeer, record));
            counts.down_peer += u64::from(check.has_fault(RegionFault::DownPeer, record));
            counts.pending_peer += u64::from(check.has_fault(RegionFault::PendingPeer, record));
            counts.at_risk += u64::from(inputs.tolerance.is_at_risk(record));
            survey.condition_counts[*condition as usize] += 1;

            // The record of a leaderless region still names the leader that reported last.
            let leader = record.likely_leader().filter(|_| !is_leaderless);
            survey.regions.push(SurveyedRegion {
                id: record.region.id,
                size_mib: record.size_mib,
                rate: record.rate(),
                leader: leader.map_or(0, |leader| leader.store_id),
                condition: *condition,
                stores: record.region.peers.iter().map(|peer| peer.store_id).collect(),
            });
        }
        survey
    }

    fn is_reusable(&self, now: Moment) -> bool {
        let count = self.regions.len();
        let lifetime = LIFETIME_PER_REGION.mul_f64(count as f64).min(LIFETIME_MAX);
        count >= REUSE_REGIONS_MIN && now.since(self.taken_at) < lifetime
    }
}

/// Holds the latest survey.
#[derive(Default)]
pub(crate) struct SurveyCache {
    latest: Mutex<Arc<RegionSurvey>>,
}

impl SurveyCache {
    /// Returns the latest survey, or passes it to `take` if it is too old. Other callers wait, and share the result.
    pub(crate) fn get_or_take(
        &self,
        now: Moment,
        take: impl FnOnce(&RegionSurvey) -> Result<RegionSurvey>,
    ) -> Result<Arc<RegionSurvey>> {
        let mut latest = self.latest.lock();
        if !latest.is_reusable(now) {
            *latest = Arc::new(take(&latest)?);
        }
        Ok(Arc::clone(&latest))
    }
}

#[cfg(test)]
impl RegionSurvey {
    /// Returns a survey of healthy regions with the ids from 1 to `count`.
    pub(crate) fn of_healthy_regions(count: u64) -> RegionSurvey {
        let region = |id| SurveyedRegion {
            id,
            size_mib: 1,
            rate: 0,
            leader: 1,
            condition: RegionCondition::Well,
            stores: Box::new([1]),
        };
        RegionSurvey { regions: (1..=count).map(region).collect(), ..RegionSurvey::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_larger_a_survey_the_longer_it_is_shared() {
        for (regions, expected) in [(100, 10), (12_000, 4), (60_000, 1)] {
            let cache = SurveyCache::default();
            let mut surveys = 0;

            for tenths in 0..10 {
                let now = Moment { monotonic: Duration::from_millis(100 * tenths), wall_ms: 0 };
                let take = |_: &RegionSurvey| {
                    surveys += 1;
                    Ok(RegionSurvey { taken_at: now, ..RegionSurvey::of_healthy_regions(regions) })
                };
                cache.get_or_take(now, take).unwrap();
            }

            assert_eq!(surveys, expected, "{regions} regions");
        }
    }
}
