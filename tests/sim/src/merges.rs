//! What runs with merges add: a plot.
//!
//! A merge takes a few milliseconds, so random faults would seldom hit one. The plot waits until a replica says that
//! it is ready, and then takes its store away: the others go on with the merge, and this one must catch up with it.

use skerry_proto::raft_serverpb::RaftMessage;

use super::faults::ActorKind;
use super::queue::Event;
use super::trace::{MILLISECOND, SECOND};
use super::world::World;

/// The percentage of replicas that the plot is after.
const MERGE_FAULT_PERCENT: u64 = 14;

impl World {
    /// Looks at a message that store `node` is about to send.
    pub(super) fn maybe_disrupt_merge(&mut self, node: usize, message: &RaftMessage) {
        if message.merge_version == 0 || !self.is_fault_phase {
            return;
        }
        let is_new = self.seen_merges.insert((node, message.region_id, message.merge_version));
        if !is_new || !self.rng.percent(MERGE_FAULT_PERCENT) {
            return;
        }
        self.trace.count("fault: ambush of a merge");
        self.last_fault_at = self.now + 6 * SECOND;
        let end = self.now + self.rng.between(SECOND, 6 * SECOND);
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        let silence = match self.rng.below(4) {
            0 => {
                self.stall(node, ActorKind::Appliers, end);
                return;
            }
            // The store gets nothing of the absorb...
            1 | 2 => Event::CloseLinks { senders: others, receivers: vec![node] },
            // ...or what it says is lost.
            _ => Event::CloseLinks { senders: vec![node], receivers: others },
        };
        self.queue.schedule(self.now + self.rng.below(MILLISECOND), silence);
        self.queue.schedule(end, Event::HealPartition);
    }
}
