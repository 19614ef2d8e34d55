//! Keeps a leader's idea of its region's size from staying too high, so that the scheduler can find regions to merge.
//!
//! Writes only ever raise the estimate ([`super::split`]). So the leader has the region measured when its size is not
//! known, after deletes, and once an hour, because pairs expire without any write.
//!
//! **Invariant.** A size that is not known is not reported. The balancer would move replicas for it, and each move
//! makes another replica that does not know its size. Checked by `a_new_leader_reports_no_size_that_it_does_not_know`.

use std::time::Duration;

use skerry_proto::metapb;

use super::Peer;
use crate::message::BackgroundTask;
use crate::message::effects::Effects;
use crate::region::size::{RegionSize, SizeEstimate};

/// The age at which a measurement is repeated.
const AGE_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct MeasurementState {
    /// Whether data was deleted since the last request.
    pub(super) has_deletes: bool,
    /// When the last request was made.
    requested_at: Duration,
    /// While a request is waiting: what was written since.
    pub(super) written: Option<RegionSize>,
}

impl Peer {
    /// Called on a new leader. It needs the size at once if the limits of its log depend on it.
    pub(super) fn measure_if_unknown(&mut self, effects: &mut Effects) {
        // A follower adds up all overwrites, and no split check corrects it.
        self.size.is_known &= !self.size.region_size.needs_split(&self.environment.config);
        if !self.size.is_known || self.policy().scales_log_limits {
            self.size.is_upper_bound = false;
            self.measure_if_due(effects);
        }
    }

    pub(super) fn size_to_report(&self) -> Option<SizeEstimate> {
        (self.size.is_known || !self.is_measuring_enabled()).then_some(self.size)
    }

    fn is_measuring_enabled(&self) -> bool {
        self.environment.config.measure_bytes_per_second.bytes() > 0
            || self.policy().is_sized_by_engine
    }

    /// Called once per report interval, and after a merge.
    pub(super) fn measure_if_due(&mut self, effects: &mut Effects) {
        let now = self.environment.clock.monotonic();
        let is_old = now.saturating_sub(self.measurement.requested_at) > AGE_MAX;
        let is_due = !self.size.is_upper_bound || self.measurement.has_deletes || is_old;
        if is_due && self.is_leader() {
            self.measure(effects);
        }
    }

    /// Requests a measurement, unless one is in progress.
    pub(super) fn measure(&mut self, effects: &mut Effects) {
        if self.is_measuring_enabled() && self.measurement.written.is_none() {
            let requested_at = self.environment.clock.monotonic();
            let written = Some(RegionSize::default());
            self.measurement = MeasurementState { has_deletes: false, requested_at, written };
            effects.background.push(BackgroundTask::Measure(self.region().clone()));
        }
    }

    /// Handles the result of a measurement of `region`.
    pub fn on_measured(
        &mut self,
        region: &metapb::Region,
        size: RegionSize,
        effects: &mut Effects,
    ) {
        let Some(written) = self.measurement.written.take() else { return };
        if !self.is_active() {
            return;
        }
        if region.bounds() != self.region().bounds() {
            return self.measure_if_due(effects);
        }
        // It may have missed the last writes, but not all those of the hours for which it may have waited.
        let written = std::cmp::min_by_key(written, self.written_since_split_check, |it| it.bytes);
        self.size = SizeEstimate::measured(size + written);
        self.report(effects);

        // A split beside a long raw prefix leaves nearly all data in one part, which only this measurement reveals.
        if !self.policy().never_splits {
            self.check_split_if_large(effects);
        }
    }
}
