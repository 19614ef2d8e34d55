//! Measures regions for their leaders, at a limited rate. After a start every region of the store asks at once, and
//! snapshots must not wait behind them all.
//!
//! A region whose policy is `is_sized_by_engine` is not read. It counts for the space that it takes in the engine,
//! which is what its snapshot costs.

use std::collections::VecDeque;
use std::sync::Arc;

use skerry_proto::metapb;

use super::TICK_INTERVAL;
use super::split_check::SplitCheck;
use crate::Result;
use crate::engine::keys::DataSpace;
use crate::engine::{ColumnFamily, KeyRange};
use crate::message::WorkerMessage;
use crate::message::effects::Effects;
use crate::region::size::RegionSize;
use crate::shared::store_context::{StoreContext, StoreCounters};

/// The least that a region counts for: even an empty one costs a dozen seeks.
const COST_MIN: u64 = 16 << 10;

#[derive(Default)]
pub(super) struct MeasurementQueue {
    /// At most one per replica.
    waiting: VecDeque<Arc<metapb::Region>>,
    /// Bytes that were measured and not yet paid for by ticks.
    spent_bytes: u64,
}

impl MeasurementQueue {
    pub(super) fn add(
        &mut self,
        region: Arc<metapb::Region>,
        environment: &StoreContext,
        effects: &mut Effects,
    ) -> Result<()> {
        // The files of a deleted range may stay for long, and would keep it from being merged.
        let StoreContext { engine, policies, .. } = environment;
        if policies.for_region(&region).is_sized_by_engine && !environment.is_range_deleted(&region)
        {
            let (start, end) = DataSpace::Reserved.range(&region.start_key, &region.end_key);
            let bytes = engine.approximate_size(ColumnFamily::Raw, &KeyRange { start, end })?;
            let size = RegionSize { bytes, ..RegionSize::default() };
            effects.workers.push(WorkerMessage::Measured { region, size });
            return Ok(());
        }
        self.waiting.push_back(region);
        self.run(environment, effects)
    }

    pub(super) fn tick(&mut self, environment: &StoreContext, effects: &mut Effects) -> Result<()> {
        self.spent_bytes = self.spent_bytes.saturating_sub(bytes_per_tick(environment));
        self.run(environment, effects)
    }

    fn run(&mut self, environment: &StoreContext, effects: &mut Effects) -> Result<()> {
        while self.spent_bytes <= bytes_per_tick(environment)
            && let Some(region) = self.waiting.pop_front()
        {
            let engine = environment.engine.as_ref();
            let config = &environment.config;
            // The store's counters are about split checks.
            let counters = &StoreCounters::default();
            let policies = environment.policies;
            let size = SplitCheck { engine, config, counters, policies, region: &region }.size()?;
            self.spent_bytes += size.bytes.max(COST_MIN);
            effects.workers.push(WorkerMessage::Measured { region, size });
        }
        Ok(())
    }
}

fn bytes_per_tick(environment: &StoreContext) -> u64 {
    let config = &environment.config;
    config.measure_bytes_per_second.bytes().saturating_mul(TICK_INTERVAL * config.tick_ms) / 1_000
}
