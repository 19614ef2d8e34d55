//! What runs with merges add: a plot.
//!
//! A merge takes a few milliseconds, so random faults would seldom hit one. The plot waits until a replica says that
//! it is ready, and then takes its store away: the others go on with the merge, and this one must catch up with it.

use skerry_proto::raft_serverpb::RaftMessage;

use super::faults::Part;
use super::queue::Event;
use super::trace::{MILLISECOND, SECOND};
use super::world::World;

/// The percentage of replicas that the plot is after.
const AMBUSHES: u64 = 14;

impl World {
    /// Looks at a message that store `node` is about to send.
    pub(super) fn plot_against_merge(&mut self, node: usize, message: &RaftMessage) {
        if message.merge_version == 0 || !self.is_dangerous {
            return;
        }
        let is_new = self.ambushed.insert((node, message.region_id, message.merge_version));
        if !is_new || !self.rng.percent(AMBUSHES) {
            return;
        }
        self.trace.count("fault: ambush of a merge");
        self.troubled_at = self.now + 6 * SECOND;
        let end = self.now + self.rng.between(SECOND, 6 * SECOND);
        let others: Vec<usize> = (0..self.nodes.len()).filter(|other| *other != node).collect();
        let silence = match self.rng.below(4) {
            0 => {
                self.stall(node, Part::Appliers, end);
                return;
            }
            // The store gets nothing of the absorb...
            1 | 2 => Event::Silence { speakers: others, listeners: vec![node] },
            // ...or what it says is lost.
            _ => Event::Silence { speakers: vec![node], listeners: others },
        };
        self.queue.plan(self.now + self.rng.below(MILLISECOND), silence);
        self.queue.plan(end, Event::Reunite);
    }
}
