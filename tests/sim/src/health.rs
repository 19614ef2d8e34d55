//! Compares the scheduler's health verdict with the actual state of the cluster, in all runs that have stores.
//!
//! **Invariants.**
//!
//! 1. If the verdict has been healthy for a whole window, then every key was served at some time in it, and the newest
//!    backup could be restored when it was last checked.
//! 2. Whenever the verdict is healthy, every region has enough running voters that have caught up to commit without any
//!    one store. Only what has changed within [`REPORTING_DELAY`] is excused.
//!
//! The check inspects replicas and links directly, because sending requests would keep regions from hibernating.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_raftstore::peer::PeerStatus;
use skerry_scheduler::state::backup::BackupSchedule;

use crate::clients::{KEYS, key};
use crate::invariants::{HEALTH_IS_TRUE, HEALTH_TOLERATES_A_LOSS, InvariantViolation, ensure};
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

/// How long a voter may lack a committed entry, or a region a voter, while the verdict is healthy. A leader takes 3 s
/// to notice a lag, and the scheduler excuses it for 10 s. The rest is for a report that the simulated network loses.
const REPORTING_DELAY: Moment = 20 * SECOND;

/// What the health check remembers between its runs.
#[derive(Default)]
pub(super) struct HealthChecker {
    /// When the verdict was last unhealthy, or the scheduler was unavailable.
    unhealthy_at: Moment,
    /// When each key was last served, by its number.
    served_at: [Moment; KEYS as usize],
    /// The last index of each leader at the previous check, by its peer id.
    proposed: BTreeMap<u64, u64>,
    /// The replication of each region that has a leader, by its id and configuration version.
    replication: BTreeMap<(u64, u64), Replication>,
}

/// How far the replicas of one configuration of a region have come.
struct Replication {
    region: Arc<Region>,
    /// When this configuration was first seen.
    began_at: Moment,
    /// When the scheduler last had a record of the region.
    known_at: Moment,
    /// By peer id, the commit index that each replica must reach next, and when it was running and last reached one.
    targets: BTreeMap<u64, (u64, Moment)>,
}

impl Replication {
    /// Returns a store without which the voters that have kept up since `moment` have no quorum.
    fn indispensable_store(&self, moment: Moment) -> Option<u64> {
        let has_kept_up = |peer: &Peer| self.targets[&peer.id].1 >= moment;
        let mut stores = self.region.peers.iter().map(|peer| peer.store_id);
        stores.find(|lost| {
            !is_majority(&self.region, |peer| peer.store_id != *lost && has_kept_up(peer))
        })
    }
}

impl HealthChecker {
    /// Whether every key has been served after `moment`.
    pub(super) fn has_served_all_since(&self, moment: Moment) -> bool {
        self.served_at.iter().all(|at| *at > moment)
    }
}

impl World {
    /// Evaluates the scheduler's verdict and checks the invariants of this module. Runs every [`INTERVAL`].
    pub(super) fn check_health(&mut self) -> Result<(), InvariantViolation> {
        self.queue.schedule(self.now + INTERVAL, Event::HealthCheck);
        self.record_served_keys();
        self.record_replication();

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
        } else {
            self.check_fault_tolerance()?;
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

    /// Checks invariant 2. A cluster of fewer than three stores cannot meet it, and only gets a warning.
    fn check_fault_tolerance(&mut self) -> Result<(), InvariantViolation> {
        let Some(reported_until) = self.now.checked_sub(REPORTING_DELAY) else { return Ok(()) };
        if self.scheduler.stores().len() < 3 {
            return Ok(());
        }

        let regions = self.health.replication.values();
        for replication in regions.filter(|replication| replication.began_at < reported_until) {
            // A scheduler that has lost a record cannot tell that from a split whose parts have yet to report.
            if (reported_until..self.now).contains(&replication.known_at) {
                continue;
            }

            self.trace.count("fault tolerance checked");
            let store = replication.indispensable_store(reported_until);
            ensure(store.is_none(), HEALTH_TOLERATES_A_LOSS, || {
                let Replication { region, targets, .. } = replication;
                let records = self.scheduler.regions();
                let record = records.iter().find(|record| record.region.id == region.id);
                let cluster = self.describe_cluster();
                format!(
                    "{region} needs store {store:?}: {targets:?}\nthe scheduler has {record:?}\n{cluster}"
                )
            })?;
        }
        Ok(())
    }

    /// Records which replicas run, and have in their logs what their leaders had committed at an earlier check.
    fn record_replication(&mut self) {
        let records = self.scheduler.regions();
        let mut previous = std::mem::take(&mut self.health.replication);
        for node in (0..self.nodes.len()).filter(|node| self.nodes[*node].is_active(self.now)) {
            for leader in self.invariants.statuses(node).filter(|status| status.is_leader) {
                if !self.has_quorum(node, leader) {
                    continue;
                }

                let key = (leader.region.id, leader.region.epoch().conf_ver);
                let mut replication = previous.remove(&key).unwrap_or_else(|| Replication {
                    region: leader.region.clone(),
                    began_at: self.now,
                    known_at: self.now,
                    targets: BTreeMap::new(),
                });
                if records.iter().any(|record| record.region.id == leader.region.id) {
                    replication.known_at = self.now;
                }
                for peer in &leader.region.peers {
                    let next_target = (leader.commit, self.now);
                    let target = replication.targets.entry(peer.id).or_insert(next_target);
                    // A replica whose next entry has been truncated must wait for a snapshot.
                    if self.runs_and_has(peer, target.0.max(leader.truncated)) {
                        *target = next_target;
                    }
                }
                self.health.replication.insert(key, replication);
            }
        }
    }

    /// Whether a replica is running, and has the entries up to `index`.
    fn runs_and_has(&self, peer: &Peer, index: u64) -> bool {
        let node = self.node_of(peer.store_id).expect("all stores are known");
        let status = self.invariants.statuses(node).find(|status| status.peer.id == peer.id);
        self.nodes[node].is_active(self.now)
            && status.is_some_and(|status| !status.is_installing && status.last_index >= index)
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
        is_majority(&leader.region, |peer| {
            let other = self.node_of(peer.store_id).expect("all stores are known");
            self.nodes[other].is_active(self.now)
                && self.network.is_open(node, other)
                && self.network.is_open(other, node)
                && self
                    .invariants
                    .statuses(other)
                    .any(|status| status.peer.id == peer.id && status.term == leader.term)
        })
    }
}

/// Whether the voters that `is_counted` are a majority. This is independent of the function that the scheduler uses.
fn is_majority(region: &Region, is_counted: impl Fn(&Peer) -> bool) -> bool {
    // A joint configuration needs a majority of the old voters and a majority of the new voters.
    [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|excluded_role| {
        let voters =
            region.peers.iter().filter(|peer| !peer.is_learner() && peer.role() != excluded_role);
        2 * voters.clone().filter(|peer| is_counted(peer)).count() > voters.count()
    })
}
