//! Two schedulers that both believe that they lead. After a failover, the old leader keeps running for a second or two:
//! it receives reports and sends instructions, but cannot write. Regions must stay safe under both leaders. In
//! production this happens only if the old leader's clock was frozen with its process, so that its lease seems valid.

use super::*;

impl Scheduler {
    /// Fails over to a new scheduler at once, and keeps the old one running until `until`.
    pub(super) fn depose(&mut self, now: Moment, until: Moment) {
        self.deposed = Some((self.crash(now, 0), until));
    }

    /// Ticks the deposed scheduler and returns its steps. Returns `None` if there is none, or if it stops now because
    /// its time is up or it has tried to write.
    pub(super) fn tick_deposed(&mut self, now: Moment) -> Option<Vec<Step>> {
        let (mut cluster, until) = self.deposed.take().filter(|(_, until)| now < *until)?;
        response_if_read_only(cluster.tick(clock_reading(now)))?;

        let mut steps = Vec::new();
        for record in cluster.placement.scan(KeyBounds::ALL, usize::MAX >> 1).ok()? {
            let Some(leader) = record.leader else { continue };
            let decision =
                cluster.placement.next_step(record.id(), leader.store(), clock_reading(now));
            if let Some(instruction) = response_if_read_only(decision)? {
                steps.extend(step_from_instruction(&record, instruction));
            }
        }

        self.deposed = Some((cluster, until));
        Some(steps)
    }
}

/// Returns the response of a decision that succeeded and needs no write.
fn response_if_read_only<T>(decision: skerry_scheduler::Result<Decision<T>>) -> Option<T> {
    decision.ok().filter(|decision| decision.changes.is_empty()).map(|decision| decision.response)
}
