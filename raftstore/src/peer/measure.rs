//! Keeps a leader's idea of its region's size from staying too high, so that the scheduler can find regions to merge.
//!
//! Writes only ever raise the estimate ([`super::split`]). So the leader has the region measured when its size is not
//! known, after deletes, and once an hour, because pairs expire without any write.

use std::time::Duration;

use skerry_proto::metapb;

use super::Peer;
use crate::message::BackgroundTask;
use crate::message::effects::Effects;
use crate::region::size::{Estimate, RegionSize};

/// The age at which a measurement is repeated.
const AGE_MAX: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default)]
pub(super) struct Measuring {
    /// Whether data was deleted since the last request.
    pub(super) has_deletes: bool,
    /// When the last request was made.
    asked_at: Duration,
    /// While a request is waiting: the estimate at that time.
    before: Option<RegionSize>,
}

impl Peer {
    /// A new leader needs a tenant's size at once: the limits of its log depend on it.
    pub(super) fn measure_tenant(&mut self, effects: &mut Effects) {
        if self.tenant().is_some() {
            self.size.is_bound = false;
            self.measure_if_due(effects);
        }
    }

    /// Called once per report interval, and after a merge.
    pub(super) fn measure_if_due(&mut self, effects: &mut Effects) {
        let now = self.environment.clock.monotonic();
        let is_old = now.saturating_sub(self.measuring.asked_at) > AGE_MAX;
        let is_due = !self.size.is_bound || self.measuring.has_deletes || is_old;
        let is_on =
            self.environment.config.measure_bytes_per_second.bytes() > 0 || self.tenant().is_some();
        if is_on && is_due && self.is_leader() && self.measuring.before.is_none() {
            let before = Some(self.size.region_size);
            self.measuring = Measuring { has_deletes: false, asked_at: now, before };
            effects.background.push(BackgroundTask::Measure(self.region().clone()));
        }
    }

    /// Handles the result of a measurement of `region`.
    pub fn measured(&mut self, region: &metapb::Region, size: RegionSize, effects: &mut Effects) {
        let Some(before) = self.measuring.before.take() else { return };
        if !self.is_active() {
            return;
        }
        if region.bounds() != self.region().bounds() {
            return self.measure_if_due(effects);
        }
        // The measurement may have missed what was written since the request.
        let now = self.size.region_size;
        let since = RegionSize {
            bytes: now.bytes.saturating_sub(before.bytes),
            keys: now.keys.saturating_sub(before.keys),
            records: now.records.saturating_sub(before.records),
        };
        self.size = Estimate { region_size: size + since, is_bound: true };
        self.report(effects);
    }
}
