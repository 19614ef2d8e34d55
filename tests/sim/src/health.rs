//! Compares the scheduler's health verdict with the actual state of the cluster, in all runs that have stores.
//!
//! **Invariant.** If the verdict has been healthy for a whole window, then every key was served at some time in it,
//! and the newest backup could be restored when it was last checked.
//!
//! The check inspects replicas and links directly, because sending requests would keep regions from hibernating.

use std::collections::BTreeMap;

use skerry_proto::metapb::{Peer, PeerRole};
use skerry_raftstore::peer::PeerStatus;
use skerry_scheduler::state::backup::BackupSchedule;

use crate::clients::{KEYS, key};
use crate::invariants::{HEALTH_IS_TRUE, InvariantViolation, ensure};
use crate::queue::Event;
use crate::trace::{Moment, SECOND};
use crate::transactions::Transactions;
use crate::world::World;

/// The time between two checks.
const INTERVAL: Moment = SECOND / 4;

/// How long an outage may go unreported. The scheduler promises a minute, but only a long fault lasts that long.
/// Other runs use half of this window. Scheduler-driven runs use a third, because their scheduler notices an
/// unresponsive store within seconds.
const WINDOW: Moment = 60 * SECOND;

/// What the health check remembers between its runs.
#[derive(Default)]
pub(super) struct HealthChecker {
    /// When the verdict was last unhealthy, or the scheduler was unavailable.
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
    /// Evaluates the scheduler's verdict and checks the invariant of this module. Runs every [`INTERVAL`].
    pub(super) fn check_health(&mut self) -> Result<(), InvariantViolation> {
        self.queue.schedule(self.now + INTERVAL, Event::HealthCheck);
        self.record_served_keys();

        let (status, corruption) =
            self.transactions.as_ref().and_then(Transactions::last_backup).unzip();
        let mut inputs = self.scheduler.health_inputs(self.now);
        inputs.backups.schedule = status.as_ref().map(|status| BackupSchedule {
            interval_seconds: 3_600,
            set_ms: status.began_ms,
            ..BackupSchedule::default()
        });
        inputs.backups.status = status;
        if self.scheduler.is_unavailable(self.now) || !inputs.evaluate().healthy {
            self.health.unhealthy_at = self.now;
        }

        let window = if self.settings.long_fault {
            WINDOW
        } else if self.settings.scheduler_driven {
            WINDOW / 3
        } else {
            WINDOW / 2
        };
        if self.now - self.health.unhealthy_at < window {
            return Ok(());
        }

        self.trace.count("healthy verdict checked");
        for (number, served_at) in (0..).zip(self.health.served_at) {
            ensure(self.now - served_at <= window, HEALTH_IS_TRUE, || {
                format!(
                    "{:?} was last served at {served_at} us\n{}",
                    key(number),
                    self.describe_cluster()
                )
            })?;
        }
        match corruption.flatten() {
            Some(details) => Err(InvariantViolation { invariant: HEALTH_IS_TRUE, details }),
            None => Ok(()),
        }
    }

    /// Records which keys are being served. A leader serves its keys if it has a quorum, is not frozen for a merge, and
    /// has applied everything that it had proposed by the previous check.
    fn record_served_keys(&mut self) {
        let previously_proposed = std::mem::take(&mut self.health.proposed);
        let keys: Vec<_> = (0..KEYS).map(key).collect();

        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].is_active(self.now)) {
            for leader in self.invariants.statuses(node).filter(|status| status.is_leader) {
                self.health.proposed.insert(leader.peer.id, leader.last_index);
                let proposed =
                    previously_proposed.get(&leader.peer.id).unwrap_or(&leader.last_index);
                let is_frozen = leader.merge.as_ref().is_some_and(|step| step.target().is_some());
                if leader.applied >= *proposed && !is_frozen && self.has_quorum(node, leader) {
                    for (key, served_at) in keys.iter().zip(&mut self.health.served_at) {
                        if leader.region.contains_key(key) {
                            *served_at = self.now;
                        }
                    }
                }
            }
        }
    }

    /// Whether a majority of voters is running, in the leader's term, and connected to its `node` in both directions.
    fn has_quorum(&self, node: usize, leader: &PeerStatus) -> bool {
        let is_following = |peer: &&Peer| {
            let other = self.node_of(peer.store_id).expect("all stores are known");
            self.nodes[other].is_active(self.now)
                && self.network.is_open(node, other)
                && self.network.is_open(other, node)
                && self
                    .invariants
                    .statuses(other)
                    .any(|status| status.peer.id == peer.id && status.term == leader.term)
        };

        // A joint configuration needs a majority of the old voters and a majority of the new voters.
        [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|excluded_role| {
            let voters = leader
                .region
                .peers
                .iter()
                .filter(|peer| !peer.is_learner() && peer.role() != excluded_role);
            2 * voters.clone().filter(is_following).count() > voters.count()
        })
    }
}
