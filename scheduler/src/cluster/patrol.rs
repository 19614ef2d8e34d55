//! The patrol sweeps all regions, independently of heartbeats. It finds problems that a timeout or a store change
//! causes in idle regions, whose leaders have nothing to report.
//!
//! 1. At full speed it checks about ten thousand regions per second.
//! 2. After a pass that finds nothing it becomes *calm*, and a pass takes ten seconds. Sweeping idle regions at full
//!    speed was most of their cost to the scheduler.
//! 3. It returns to full speed when a store joins, a store's state or labels change, or the settings change
//!    ([`CheckInputs`], [`Patrol::unsettle`]). It continues from its position and stays at full speed until it has seen
//!    every region since. Restarting the pass would starve the last regions while a store flaps.
//!
//! Repairs start in order of urgency as far as the limits allow; the rest are queued ([`crate::schedule::waiting`]).
//! Repairs that no store qualifies for are remembered, for display ([`Cluster::stuck_repairs`]).
//!
//! Changes to a region itself are checked when its leader reports them, not here.

use std::collections::BTreeSet;

use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use super::Cluster;
use super::steps::STARTS_MAX;
use crate::Result;
use crate::config::settings::Settings;
use crate::persist::Change;
use crate::schedule::checkers::{Blocked, Verdict};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

/// Regions checked per tick at full speed: a hundred thousand in ten seconds.
const LOOKS_MAX: usize = 1_024;

/// Ticks that a pass takes while it is calm.
const CALM_TICKS: usize = 100;

/// The most stuck repairs that are checked again for one query.
const STUCK_EXAMPLES_MAX: usize = 16;

/// Repairs that cannot start because no store qualifies.
#[derive(Debug)]
pub struct StuckRepairs {
    /// May include some that have become possible since the patrol passed.
    pub count: usize,
    /// The first few, with their current obstacles.
    pub examples: Vec<(RegionId, Blocked)>,
}

/// The patrol's position and speed.
#[derive(Debug, Default)]
pub(super) struct Patrol {
    /// The last region checked.
    last: RegionId,
    /// Whether this pass has found something.
    has_found: bool,
    /// Whether the pass before found nothing.
    is_calm: bool,
    inputs: Option<CheckInputs>,
    /// The regions whose repair was stuck at their last check.
    stuck: BTreeSet<RegionId>,
}

/// The inputs that affect every region's check, apart from durable store metadata.
#[derive(Debug, PartialEq)]
struct CheckInputs {
    stores: Vec<(StoreId, Liveness)>,
    settings: Settings,
    is_prepared: bool,
}

impl Patrol {
    /// Returns to full speed after a change that may affect any region, even those already checked in this pass.
    pub(super) fn unsettle(&mut self) {
        (self.has_found, self.is_calm) = (true, false);
    }

    fn see(&mut self, inputs: CheckInputs) {
        if self.inputs.as_ref() != Some(&inputs) {
            self.inputs = Some(inputs);
            self.unsettle();
        }
    }

    fn looks(&self, regions: usize) -> usize {
        match self.is_calm {
            true => regions.div_ceil(CALM_TICKS).min(LOOKS_MAX),
            false => LOOKS_MAX,
        }
    }

    fn end_pass(&mut self) {
        self.is_calm = !self.has_found;
        (self.last, self.has_found) = (RegionId::new(0), false);
    }
}

impl Cluster {
    /// Retries queued repairs, then checks the next batch of regions.
    pub(super) fn patrol(&mut self, now: Moment) -> Result<Vec<Change>> {
        let inputs = self.inputs(now);
        self.patrol.see(inputs);
        // Queued repairs go first, so that they take or reserve the free slots before newly found ones can.
        let first = self.waiting.round();
        let mut changes = self.take_turns(first, now)?;
        let found = self.walk(now);
        changes.extend(self.take_turns(found, now)?);
        Ok(changes)
    }

    pub fn stuck_repairs(&self, now: Moment) -> StuckRepairs {
        let check = |id: &RegionId| {
            let record = self.regions.get(*id).filter(|it| self.can_take_operator(it, now))?;
            match self.verdict(record, now) {
                Verdict::Stuck(blocked) if blocked.slots(record).is_empty() => Some((*id, blocked)),
                _ => None,
            }
        };
        let stuck = &self.patrol.stuck;
        let examples: Vec<_> = stuck.iter().take(STUCK_EXAMPLES_MAX).filter_map(check).collect();
        let unchecked = stuck.len().saturating_sub(STUCK_EXAMPLES_MAX);
        StuckRepairs { count: examples.len() + unchecked, examples }
    }

    /// Starts the repairs that the limits allow. Queues the throttled ones and reserves slots for them.
    fn take_turns(&mut self, regions: Vec<RegionId>, now: Moment) -> Result<Vec<Change>> {
        let (mut changes, mut begun) = (Vec::new(), 0);
        for id in regions {
            // The region is queued again below, with its present urgency, if it still has to wait.
            self.waiting.remove(id);
            let Some(record) =
                self.regions.get(id).filter(|it| self.can_take_operator(it, now)).cloned()
            else {
                continue;
            };
            let need = self.view(now).need(&record);
            match self.verdict(&record, now) {
                Verdict::Do(plan) if begun < STARTS_MAX => {
                    changes.extend(self.start(plan, &record, now)?);
                    begun += 1;
                }
                Verdict::Do(_) => self.waiting.put(id, need),
                Verdict::Stuck(blocked) => {
                    let slots = blocked.slots(&record);
                    // Without a slot to wait for, a place in the queue would only hold up other regions.
                    if !slots.is_empty() {
                        self.waiting.put(id, need);
                    }
                    slots.into_iter().for_each(|slot| self.waiting.keep(slot, need));
                }
                Verdict::Well => {}
            }
        }
        Ok(changes)
    }

    /// Whether a region has no operator and a reachable leader. If the leader is unreachable, its successor will
    /// report.
    fn can_take_operator(&self, record: &RegionRecord, now: Moment) -> bool {
        let is_reachable = |leader: Peer| self.view(now).is_reachable(leader.store());
        self.operators.get(record.id()).is_none() && record.leader.is_some_and(is_reachable)
    }

    /// Checks the next batch of regions. Returns those whose repair can start or is only throttled, most urgent first.
    fn walk(&mut self, now: Moment) -> Vec<RegionId> {
        let (mut found, mut has_found, mut last) = (Vec::new(), false, None);
        // Move the set out, so that it can be changed while the view borrows `self`.
        let mut stuck = std::mem::take(&mut self.patrol.stuck);
        let view = self.view(now);
        let looks = self.patrol.looks(self.regions.len());
        for record in self.regions.after(self.patrol.last, looks) {
            last = Some(record.id());
            stuck.remove(&record.id());
            has_found |= self.operators.get(record.id()).is_some();
            if !self.can_take_operator(record, now) {
                continue;
            }
            let verdict = self.verdict(record, now);
            has_found |= verdict != Verdict::Well;
            match verdict {
                Verdict::Well => {}
                Verdict::Stuck(blocked) if blocked.slots(record).is_empty() => {
                    stuck.insert(record.id());
                }
                Verdict::Do(_) | Verdict::Stuck(_) => found.push((view.need(record), record.id())),
            }
        }
        found.sort_unstable();
        let is_at_end = last.is_none_or(|last| self.regions.after(last, 1).next().is_none());
        // The walk never visits a region that is gone, so its entry must be dropped here.
        if is_at_end {
            stuck.retain(|id| self.regions.get(*id).is_some());
        }
        self.patrol.stuck = stuck;
        self.patrol.has_found |= has_found;
        match last.filter(|_| !is_at_end) {
            Some(last) => self.patrol.last = last,
            None => self.patrol.end_pass(),
        }
        found.into_iter().map(|(_, id)| id).collect()
    }

    fn inputs(&self, now: Moment) -> CheckInputs {
        let patience = self.patience();
        let store = |record: &crate::state::stores::StoreRecord| {
            (record.id(), record.liveness(now, patience))
        };
        CheckInputs {
            stores: self.stores.iter().map(store).collect(),
            settings: self.schedule.current().clone(),
            is_prepared: self.is_prepared,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(state: Liveness) -> CheckInputs {
        let stores = vec![(StoreId::new(1), state)];
        CheckInputs { stores, settings: Settings::default(), is_prepared: true }
    }

    #[test]
    fn a_pass_that_finds_nothing_makes_it_calm_until_something_changes() {
        let mut patrol = Patrol::default();
        patrol.see(inputs(Liveness::Up));
        assert_eq!(patrol.looks(10_000), LOOKS_MAX);
        patrol.has_found = true;
        patrol.end_pass();
        assert_eq!(patrol.looks(10_000), LOOKS_MAX, "it has found something");
        patrol.end_pass();
        patrol.see(inputs(Liveness::Up));
        assert_eq!(
            [5, 10_000, 1_000_000].map(|regions| patrol.looks(regions)),
            [1, 100, LOOKS_MAX]
        );
        patrol.last = RegionId::new(7);
        patrol.see(inputs(Liveness::Down));
        assert_eq!((patrol.looks(10_000), patrol.last), (LOOKS_MAX, RegionId::new(7)));
        patrol.end_pass();
        assert_eq!(patrol.looks(10_000), LOOKS_MAX, "it has not seen all since");
        patrol.end_pass();
        assert_eq!(patrol.looks(10_000), 100);
    }
}
