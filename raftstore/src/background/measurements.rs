//! Measures the sizes of regions for their leaders, at a limited rate. After a restart, all regions request a
//! measurement at once, and snapshots must not have to wait for all of them.
//!
//! A region whose [policy](crate::region::policy) has `is_sized_by_engine` is not read. Its size is the space that it
//! takes in the engine, which is also the cost of its snapshot.

use std::collections::VecDeque;
use std::sync::Arc;

use skerry_proto::metapb;

use super::TICK_INTERVAL;
use super::split_check::SplitCheck;
use crate::Result;
use crate::engine::ColumnFamily;
use crate::engine::keys::DataSpace;
use crate::message::WorkerMessage;
use crate::message::effects::Effects;
use crate::region::size::DataAmount;
use crate::shared::store_context::{StoreContext, StoreCounters};

/// The minimum bytes that a measurement is charged, because even an empty region costs a dozen seeks.
const COST_MIN: u64 = 16 << 10;

/// A rate-limited queue of regions to measure.
#[derive(Default)]
pub(super) struct MeasurementQueue {
    /// The regions that are not measured yet. Each replica has at most one request here.
    waiting: VecDeque<Arc<metapb::Region>>,
    /// Bytes charged against the rate limit. Each tick subtracts its allowance.
    spent_bytes: u64,
}

impl MeasurementQueue {
    /// Measures `region` now if the rate limit allows it, and otherwise queues it.
    pub(super) fn add(
        &mut self,
        region: Arc<metapb::Region>,
        context: &StoreContext,
        effects: &mut Effects,
    ) -> Result<()> {
        // A deleted range is read like any other region. Its files may remain for a long time, and their size would
        // keep it from being merged.
        let StoreContext { engine, policies, .. } = context;
        if policies.for_region(&region).is_sized_by_engine && !context.is_range_deleted(&region) {
            let range = DataSpace::Reserved.range(&region.start_key, &region.end_key);
            let bytes = engine.approximate_size(ColumnFamily::Raw, &range)?;
            let size = DataAmount { bytes, ..DataAmount::default() };
            effects.workers.push(WorkerMessage::Measured { region, size });
            return Ok(());
        }

        self.waiting.push_back(region);
        self.run(context, effects)
    }

    /// Grants one tick's allowance, and spends it on queued regions.
    pub(super) fn tick(&mut self, context: &StoreContext, effects: &mut Effects) -> Result<()> {
        self.spent_bytes = self.spent_bytes.saturating_sub(bytes_per_tick(context));
        self.run(context, effects)
    }

    /// Measures queued regions until the allowance is exceeded.
    fn run(&mut self, context: &StoreContext, effects: &mut Effects) -> Result<()> {
        while self.spent_bytes <= bytes_per_tick(context)
            && let Some(region) = self.waiting.pop_front()
        {
            let check = SplitCheck {
                engine: context.engine.as_ref(),
                config: &context.config,
                // A measurement must not count as a split check in the store's metrics.
                counters: &StoreCounters::default(),
                policies: context.policies,
                region: &region,
            };
            let size = check.size()?;

            self.spent_bytes += size.bytes.max(COST_MIN);
            effects.workers.push(WorkerMessage::Measured { region, size });
        }
        Ok(())
    }
}

/// Returns how many bytes may be measured per background tick.
fn bytes_per_tick(context: &StoreContext) -> u64 {
    let config = &context.config;
    config.measure_bytes_per_second.bytes().saturating_mul(TICK_INTERVAL * config.tick_ms) / 1_000
}
