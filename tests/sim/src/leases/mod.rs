//! Runs in which most regions are idle, so that their leases and their failure detection rest on store liveness.
//!
//! 1. The first region is split into a dozen. A few slow clients use them, and prefer to read from former leaders.
//! 2. The faults are those that endanger leases ([`faults`]).
//! 3. Clients stop *before* the faults end. No request may be needed to elect leaders, to bring replicas up to date, or
//!    to destroy those that were removed.
//! 4. One store of the idle cluster then has an [`Outage`], which the others must overcome while it lasts.
//! 5. Every region gets a last write or change, whose messages are partly lost. No other fault wakes it afterwards.
//! 6. Finally the regions must stop sending messages, and still serve lease reads.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use skerry_raftstore::engine::keys::data_key;
use skerry_raftstore::engine::{ColumnFamily, WriteBatch};
use skerry_raftstore::message::reply::Outcome;
use skerry_raftstore::message::{Command, CommandKind, RequestContext, WriteReceipt};

use crate::checker::Action;
use crate::clients::{KEYS, Request, RequestPath, key};
use crate::faults::ActorKind;
use crate::invariants::{
    IDLE_CLUSTER_IS_QUIET, IDLE_REGIONS_RECOVER, InvariantViolation, OUTAGE_SURVIVED, ensure,
};
use crate::message_filters::{MessageFilter, Traffic};
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

mod faults;

/// When the first region has a leader, and the splits begin.
const SPLITS_BEGIN_AT: Moment = 3 * SECOND;
/// How often all regions are split.
const SPLIT_ROUNDS: usize = 3;

/// How long regions may take to recover once the faults have ended. Late messages arrive for three more seconds.
const RECOVERY_TIMEOUT: Moment = 12 * SECOND;
/// How long the other stores may take to overcome an outage.
const FAILOVER_TIMEOUT: Moment = 10 * SECOND;
/// For how long the regions must send nothing. This exceeds any lease that a region's own messages could give.
const QUIET_DURATION: Moment = 2 * SECOND;
const QUIET_ATTEMPTS_MAX: usize = 15;
const CHECK_INTERVAL: Moment = 250 * MILLISECOND;

/// The percentage of reads that go to a former leader of their key, if one still believes that it leads.
const FORMER_LEADER_READ_PERCENT: u64 = 70;

/// A failure of one store.
#[derive(Clone, Copy, Debug)]
enum Outage {
    Killed,
    /// All messages are lost in one or both directions.
    Partitioned,
    /// One class of messages is lost in one or both directions.
    TrafficLost(Traffic),
    /// The same, but only for one of the regions that the store leads.
    OneRegionLost,
    WorkerHangs,
    DiskHangs,
}

/// The outages, with the names of their counters.
const OUTAGES: [(Outage, &str); 7] = [
    (Outage::Killed, "outage: killed"),
    (Outage::Partitioned, "outage: partitioned"),
    (Outage::TrafficLost(Traffic::Liveness), "outage: liveness lost"),
    (Outage::TrafficLost(Traffic::Regions), "outage: region messages lost"),
    (Outage::OneRegionLost, "outage: messages of one region lost"),
    (Outage::WorkerHangs, "outage: worker hangs"),
    (Outage::DiskHangs, "outage: disk hangs"),
];

impl World {
    pub(crate) fn run_lease_phases(&mut self) -> Result<(), InvariantViolation> {
        self.run_until(SPLITS_BEGIN_AT)?;
        for _ in 0..SPLIT_ROUNDS {
            for region in self.led_regions() {
                self.force_split(region.id);
            }
            self.run_until(self.now + CHECK_INTERVAL)?;
        }

        self.run_until(self.settings.fault_duration)?;
        self.has_active_clients = false;
        self.must_recover()?;

        self.must_survive_outage()?;
        self.must_recover()?;

        self.disrupt_last_changes()?;
        self.must_recover()?;

        self.must_keep_leases_without_messages()?;
        self.read_all_keys();
        Ok(())
    }

    /// Sometimes turns a read into a lease read at a replica that does not know yet that it has a successor.
    pub(crate) fn maybe_redirect_to_former_leader(&mut self, request: &mut Request) {
        if !self.settings.leases
            || !self.settings.is_enabled("lease read")
            || request.action != Action::Get
        {
            return;
        }

        let former_leaders = self.invariants.former_leaders();
        if let Some(former) =
            former_leaders.iter().find(|former| former.region.contains_key(&request.key))
            && self.rng.percent(FORMER_LEADER_READ_PERCENT)
        {
            self.trace.count("read at a former leader");
            request.store = self.nodes[former.node].id;
            request.region = former.region.as_ref().clone();
            request.path = RequestPath::Lease;
        }
    }

    /// Runs until `condition` holds. Reports a violation of `invariant` if it does not within `timeout`.
    fn must_reach(
        &mut self,
        invariant: &'static str,
        timeout: Moment,
        mut condition: impl FnMut(&mut World) -> bool,
    ) -> Result<(), InvariantViolation> {
        let deadline = self.now + timeout;
        while !condition(self) {
            ensure(self.now < deadline, invariant, || {
                format!("timed out\n{}", self.describe_cluster())
            })?;
            self.run_until(self.now + CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// Ends all faults. Every key must soon have a leader whose members have caught up, and then all must converge.
    fn must_recover(&mut self) -> Result<(), InvariantViolation> {
        self.heal()?;
        self.must_reach(IDLE_REGIONS_RECOVER, RECOVERY_TIMEOUT, |world| {
            world.have_all_members_caught_up()
        })?;
        self.must_converge()
    }

    /// Injects an outage at a store that leads a region, and checks that all regions accept writes while it lasts.
    fn must_survive_outage(&mut self) -> Result<(), InvariantViolation> {
        let regions: BTreeSet<u64> = self.led_regions().iter().map(|region| region.id).collect();
        let node = self.pick_raft_group().expect("the replicas have converged").leader;
        let (outage, name) = self.rng.choose(&OUTAGES).expect("the list is not empty");
        self.trace.count(name);
        self.trace.log(self.now, self.nodes[node].id, || name.to_string());
        self.inject_outage(node, outage);

        // Some outages need not be noticed until there is something to write.
        if matches!(outage, Outage::Killed | Outage::Partitioned) {
            self.must_reach(OUTAGE_SURVIVED, FAILOVER_TIMEOUT, |world| {
                world.are_all_keys_led_without(node)
            })?;
        }

        let unwritten = Arc::new(Mutex::new(regions));
        self.must_reach(OUTAGE_SURVIVED, FAILOVER_TIMEOUT, |world| {
            world.write_to_leaders(&unwritten);
            unwritten.lock().is_empty()
        })?;

        // A stalled actor's next turn was postponed to the planned end of the outage, so it needs an earlier one.
        self.nodes[node].scheduled.fill(false);
        Ok(())
    }

    fn inject_outage(&mut self, node: usize, outage: Outage) {
        let end = self.now + 3 * FAILOVER_TIMEOUT;
        let direction = self.random_direction();
        let filter =
            |traffic| MessageFilter { direction, ..MessageFilter::isolate(node, traffic, end) };
        match outage {
            Outage::Killed => self.kill_until(node, end),
            Outage::Partitioned => {
                self.add_filter(filter(Traffic::Liveness));
                self.add_filter(filter(Traffic::Regions));
            }
            Outage::TrafficLost(traffic) => self.add_filter(filter(traffic)),
            Outage::OneRegionLost => {
                let leader = self.invariants.statuses(node).find(|status| status.is_leader);
                let region_id = leader.expect("the store leads a region").region.id;
                self.add_filter(filter(Traffic::Region(region_id)));
            }
            Outage::WorkerHangs => {
                self.hang_worker(node, end);
            }
            Outage::DiskHangs => {
                self.stall(node, ActorKind::LogWriter, end);
            }
        }
    }

    /// Starts a write or a change in every region, and drops one store's region messages from some point in it.
    fn disrupt_last_changes(&mut self) -> Result<(), InvariantViolation> {
        let mut to_write = BTreeSet::new();
        for record in self.scheduler.regions() {
            if self.rng.percent(50) {
                to_write.insert(record.region.id);
            } else if let Some(leader) = record.leader
                && let Some(step) = self.scheduler.step_for(record.region.clone(), leader, true)
            {
                self.schedule_step(step);
            }
        }
        self.write_to_leaders(&Arc::new(Mutex::new(to_write)));
        for node in 0..self.nodes.len() {
            self.after_store_event(node)?;
        }

        let node = self.rng.index(self.nodes.len());
        let end = self.now + self.rng.between(SECOND / 4, 3 * SECOND);
        self.drop_rest_of_change(node, end);
        self.run_until(end)
    }

    fn are_all_keys_led_without(&self, excluded: usize) -> bool {
        (0..KEYS).map(key).all(|key| {
            let others = (0..self.nodes.len()).filter(|node| *node != excluded);
            let mut statuses = others.flat_map(|node| self.invariants.statuses(node));
            statuses.any(|status| status.is_leader && status.region.contains_key(&key))
        })
    }

    /// Queues a write at all leaders of the `unwritten` regions. An acknowledgement removes its region from the set.
    fn write_to_leaders(&mut self, unwritten: &Arc<Mutex<BTreeSet<u64>>>) {
        for node in &mut self.nodes {
            let Some(store) = &mut node.store else { continue };
            for status in self.invariants.statuses(node.number) {
                let region_id = status.region.id;
                if !status.is_leader || !unwritten.lock().contains(&region_id) {
                    continue;
                }

                let unused_key = [&status.region.start_key[..], &[0]].concat();
                let mut batch = WriteBatch::new();
                batch.delete(ColumnFamily::Raw, data_key(&unused_key));

                let unwritten = unwritten.clone();
                let reply = node.replies.reply(move |outcome: Outcome<WriteReceipt>| {
                    if matches!(outcome, Outcome::Done(_)) {
                        unwritten.lock().remove(&region_id);
                    }
                });
                let context = RequestContext::for_region(&status.region);
                store.send_command(Command { context, kind: CommandKind::Write { batch, reply } });
            }
        }
    }

    /// Checks that a time comes in which no region sends a message, and after which every leader still has its lease.
    fn must_keep_leases_without_messages(&mut self) -> Result<(), InvariantViolation> {
        for _ in 0..QUIET_ATTEMPTS_MAX {
            self.messages_sent = 0;
            self.run_until(self.now + QUIET_DURATION)?;
            if self.messages_sent == 0
                && self.have_all_members_caught_up()
                && self.have_all_leaders_leases()
            {
                return Ok(());
            }
        }

        let details = format!(
            "regions sent {} messages, or a leader has no lease\n{}",
            self.messages_sent,
            self.describe_cluster()
        );
        Err(InvariantViolation { invariant: IDLE_CLUSTER_IS_QUIET, details })
    }

    fn have_all_leaders_leases(&mut self) -> bool {
        self.nodes.iter_mut().all(|node| {
            let mut leaders =
                self.invariants.statuses(node.number).filter(|status| status.is_leader);
            leaders.all(|leader| node.would_serve_lease_read(&leader.region, leader.term, self.now))
        })
    }
}
