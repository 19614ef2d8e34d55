//! Two schedulers that both believe that they lead. After a failover, the old leader goes on for a second or two: it
//! hears reports and sends instructions, but can write nothing. Regions must stay safe under both. A real one does so
//! only if its clock was frozen with it, and its lease therefore seems valid.

use super::*;

impl Scheduler {
    /// Replaces the scheduler at once, and lets the old one go on until `until`.
    pub(super) fn depose(&mut self, now: Moment, until: Moment) {
        self.deposed = Some((self.crash(now, 0), until));
    }

    /// Ticks the deposed scheduler and returns its steps. Its first write fails, which ends it.
    pub(super) fn tick_deposed(&mut self, now: Moment) -> Option<Vec<Step>> {
        let (mut cluster, until) = self.deposed.take().filter(|(_, until)| now < *until)?;
        response_if_read_only(cluster.tick(clock_reading(now)))?;
        let mut steps = Vec::new();
        for record in cluster.scan(KeyBounds::ALL, usize::MAX >> 1).ok()? {
            let Some(leader) = record.leader else { continue };
            let instruction = response_if_read_only(cluster.next_step(
                record.id(),
                leader.store(),
                clock_reading(now),
            ))?;
            steps.extend(
                instruction.and_then(|instruction| step_from_instruction(&record, instruction)),
            );
        }
        self.deposed = Some((cluster, until));
        Some(steps)
    }
}

fn response_if_read_only<T>(decision: skerry_scheduler::Result<Decision<T>>) -> Option<T> {
    decision.ok().filter(|decision| decision.changes.is_empty()).map(|decision| decision.response)
}
