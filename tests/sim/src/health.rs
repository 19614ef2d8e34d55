//! Compares the scheduler's verdict on health with the truth, in all runs that have stores.
//!
//! **Invariant.** If the verdict has been healthy for a whole window, then every key was served at some time in it,
//! and the newest backup could be restored when it was last checked.
//!
//! What it does not do: it sends no requests, which would keep regions from sleeping. It looks at replicas and links.

use std::collections::BTreeMap;

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_raftstore::peer::PeerStatus;
use skerry_scheduler::state::backup::BackupSchedule;

use crate::Settings;
use crate::clients::{KEYS, key};
use crate::invariants::{HEALTH_IS_TRUE, InvariantViolation, ensure};
use crate::queue::Event;
use crate::trace::{Moment, SECOND};
use crate::transactions::Transactions;
use crate::world::World;

const INTERVAL: Moment = SECOND / 4;

/// The scheduler promises a minute. Only a lasting fault is that long, so other runs have half of it, or a third
/// if the scheduler governs, because it then notices silence within seconds.
const WINDOW: Moment = 60 * SECOND;

#[derive(Default)]
pub(super) struct HealthChecker {
    /// When there last was a fault in the verdict, or no verdict.
    unhealthy_at: Moment,
    /// When each key was last served, by its number.
    served_at: [Moment; KEYS as usize],
    /// The last index of each leader at the previous check, by its peer id.
    proposed: BTreeMap<u64, u64>,
}

impl HealthChecker {
    /// Whether every key has been served after `moment`.
    pub(super) fn has_served_all_since(&self, moment: Moment) -> bool {
        self.served_at.iter().all(|at| *at > moment)
    }
}

impl World {
    /// Runs every [`INTERVAL`].
    pub(super) fn check_health(&mut self) -> Result<(), InvariantViolation> {
        self.queue.schedule(self.now + INTERVAL, Event::HealthCheck);
        self.record_served_keys();
        let (status, corruption) =
            self.transactions.as_ref().and_then(Transactions::last_backup).unzip();
        let mut facts = self.scheduler.health_inputs(self.now);
        facts.backups.schedule = status.as_ref().map(|status| BackupSchedule {
            interval_seconds: 3_600,
            set_ms: status.began_ms,
            ..BackupSchedule::default()
        });
        facts.backups.status = status;
        if self.scheduler.is_unavailable(self.now) || !facts.evaluate().healthy {
            self.health.unhealthy_at = self.now;
        }
        let window = match self.settings {
            Settings { long_fault: true, .. } => WINDOW,
            Settings { scheduler_driven: true, .. } => WINDOW / 3,
            _ => WINDOW / 2,
        };
        if self.now - self.health.unhealthy_at < window {
            return Ok(());
        }
        self.trace.count("healthy for long");
        for (number, at) in (0..).zip(self.health.served_at) {
            ensure(self.now - at <= window, HEALTH_IS_TRUE, || {
                format!("{:?} was last served at {at} us\n{}", key(number), self.describe_cluster())
            })?;
        }
        corruption.flatten().map_or(Ok(()), |details| {
            Err(InvariantViolation { invariant: HEALTH_IS_TRUE, details })
        })
    }

    /// A leader serves its keys if it has a quorum, is not frozen, and has applied all that it had proposed before.
    fn record_served_keys(&mut self) {
        let before = std::mem::take(&mut self.health.proposed);
        let keys: Vec<_> = (0..KEYS).map(key).collect();
        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].is_active(self.now)) {
            for leader in self.invariants.statuses(node).filter(|status| status.is_leader) {
                self.health.proposed.insert(leader.peer.id, leader.last_index);
                let proposed = before.get(&leader.peer.id).unwrap_or(&leader.last_index);
                let is_frozen = leader.merge.as_ref().is_some_and(|step| step.target().is_some());
                if leader.applied >= *proposed && !is_frozen && self.has_quorum(node, leader) {
                    let all = keys.iter().zip(&mut self.health.served_at);
                    for (_, at) in all.filter(|(key, _)| leader.region.contains_key(key)) {
                        *at = self.now;
                    }
                }
            }
        }
    }

    fn has_quorum(&self, node: usize, leader: &PeerStatus) -> bool {
        let follows = |peer: &&Peer| {
            let other = self.node_of(peer.store_id).expect("all stores are known");
            self.nodes[other].is_active(self.now)
                && self.network.is_open(node, other)
                && self.network.is_open(other, node)
                && self
                    .invariants
                    .statuses(other)
                    .any(|it| it.peer.id == peer.id && it.term == leader.term)
        };
        // A joint configuration needs both majorities.
        [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|absent| {
            let voters =
                leader.region.peers.iter().filter(|it| !it.is_learner() && it.role() != absent);
            2 * voters.clone().filter(follows).count() > voters.count()
        })
    }
}
