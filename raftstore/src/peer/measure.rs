//! Corrects a leader's estimate of its region's size when it is too high, so that the scheduler can find regions to
//! merge.
//!
//! Writes only ever raise the estimate ([`super::split`]). So the leader has the region measured when its size is not
//! known, after deletes, and once an hour, because pairs expire without any write.
//!
//! **Invariant.** A size that is not known is not reported. The balancer would move replicas for it, and each move
//! makes another replica that does not know its size. Checked by `a_new_leader_reports_no_size_that_it_does_not_know`.

use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::metapb;

use super::Peer;
use super::split::SplitCheckState;
use crate::message::BackgroundTask;
use crate::message::effects::Effects;
use crate::region::size::{DataAmount, SizeEstimate};

/// The age at which a measurement is repeated.
const AGE_MAX: Duration = Duration::from_secs(3_600);

/// The scheduler treats smaller regions as empty, so their exact size is not urgent.
const URGENT_BYTES_MIN: u64 = 2 << 20;

/// A replica's estimate of its region's size, and the background tasks that correct it.
#[derive(Debug)]
pub(super) struct RegionSize {
    pub(super) estimate: SizeEstimate,
    pub(super) split_check: SplitCheckState,
    measurement: MeasurementState,
}

/// A replica's latest request to measure its region.
#[derive(Debug, Default)]
struct MeasurementState {
    /// Whether data was deleted since the last request.
    has_deletes: bool,
    /// When the last request was made.
    requested_at: MonotonicTime,
    /// The data written since the request, or `None` if no measurement is in progress.
    written: Option<DataAmount>,
}

impl RegionSize {
    pub(super) fn new(estimate: SizeEstimate) -> RegionSize {
        let split_check = SplitCheckState::default();
        RegionSize { estimate, split_check, measurement: MeasurementState::default() }
    }

    /// The estimated size in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.estimate.region_size.bytes
    }

    pub(super) fn is_measuring(&self) -> bool {
        self.measurement.written.is_some()
    }

    /// Adds applied writes to the estimate, and to what the tasks in progress may have missed.
    pub(super) fn record_written(&mut self, written: DataAmount, has_deletes: bool) {
        self.estimate.region_size += written;
        self.split_check.record_written(written);
        self.measurement.has_deletes |= has_deletes;
        if let Some(written_since_request) = &mut self.measurement.written {
            *written_since_request += written;
        }
    }

    /// Forgets the size, and any measurement in progress, because a snapshot has replaced the data.
    pub(super) fn forget(&mut self) {
        self.estimate = SizeEstimate::default();
        self.measurement = MeasurementState::default();
    }
}

impl Peer {
    /// Makes a new leader measure its region at once, if the size is unknown or the log's limits depend on it.
    pub(super) fn measure_if_unknown(&mut self, effects: &mut Effects) {
        // A follower counts every overwrite as growth and runs no split checks, so a large estimate is unreliable.
        if self.size.estimate.region_size.needs_split(&self.store_context.config) {
            self.size.estimate.is_known = false;
        }

        if !self.size.estimate.is_known || self.policy().scales_log_limits {
            self.size.estimate.is_upper_bound = false;
            self.measure_if_due(effects);
        }
        self.measure_if_assumed(effects);
    }

    /// Makes a leader measure a part of a split at once. The scheduler does not balance it by its assumed size.
    pub(super) fn measure_if_assumed(&mut self, effects: &mut Effects) {
        if !self.size.estimate.is_upper_bound && self.size.bytes() >= URGENT_BYTES_MIN {
            self.measure_if_due(effects);
        }
    }

    /// Returns the size for a report to the scheduler, or `None` while a measurement has yet to determine it.
    pub(super) fn size_to_report(&self) -> Option<SizeEstimate> {
        (self.size.estimate.is_known || !self.is_measuring_enabled()).then_some(self.size.estimate)
    }

    fn is_measuring_enabled(&self) -> bool {
        self.store_context.config.measure_bytes_per_second.bytes() > 0
            || self.policy().is_sized_by_engine
    }

    /// Makes a leader measure its region if the estimate may be out of date. Called once per report interval, after a
    /// merge, and more often while a follower waits for the region to shrink.
    pub(super) fn measure_if_due(&mut self, effects: &mut Effects) {
        let now = self.store_context.clock.monotonic();
        let is_old = now.saturating_sub(self.size.measurement.requested_at) > AGE_MAX;
        let is_due =
            !self.size.estimate.is_upper_bound || self.size.measurement.has_deletes || is_old;
        if is_due && self.is_leader() {
            self.measure(effects);
        }
    }

    /// Requests a measurement, unless one is in progress.
    pub(super) fn measure(&mut self, effects: &mut Effects) {
        if self.is_measuring_enabled() && !self.size.is_measuring() {
            self.size.measurement = MeasurementState {
                has_deletes: false,
                requested_at: self.store_context.clock.monotonic(),
                written: Some(DataAmount::default()),
            };
            effects.background.push(BackgroundTask::Measure(self.region().clone()));
        }
    }

    /// Handles the result of a measurement of `region`.
    pub fn on_measured(
        &mut self,
        region: &metapb::Region,
        size: DataAmount,
        effects: &mut Effects,
    ) {
        let Some(written) = self.size.measurement.written.take() else { return };
        if !self.is_active() {
            return;
        }
        if region.bounds() != self.region().bounds() {
            // The region was split or merged meanwhile, so the result is for another range.
            return self.measure_if_due(effects);
        }

        // The measurement may have missed the latest writes. It may also have been queued for hours, and then includes
        // most writes since the request, so add the smaller amount.
        let written =
            std::cmp::min_by_key(written, self.size.split_check.written(), |amount| amount.bytes);
        self.size.estimate = SizeEstimate::measured(size + written);
        self.report(effects);
        self.compare_sizes_after_measurement(effects);

        // A split beside a long raw prefix leaves nearly all data in one part, which only this measurement reveals.
        if !self.policy().never_splits {
            self.check_split_if_large(effects);
        }
    }
}
