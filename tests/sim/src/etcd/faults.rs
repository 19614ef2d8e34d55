//! The extra faults of runs with tenants, and how such a run ends.
//!
//! * The operator attends to tenants more often than to other regions, and tries to split and merge them.
//! * A leader's task hangs, while the leadership moves away and back.
//! * A leader's raft workers stall, so that its store does not learn of a successor.
//! * A TiKV client destroys a range that covers all tenants.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use skerry_etcd::{Request, TenantId};
use skerry_proto::etcdserverpb::CompactionRequest;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::{ColumnFamily, KeyRange};
use skerry_raftstore::peer::PeerStatus;
use skerry_storage::storage::ApiVersion;
use skerry_storage::txn::commands::delete_range::UnsafeDestroyRange;

use super::history::History;
use super::requests::{LONG_TTL_SECONDS, lease_ttl_seconds};
use super::{EtcdEvent, TENANTS};
use crate::clients::{KEYS, split_key_before};
use crate::faults::ActorKind;
use crate::invariants::{InvariantViolation, NO_ROW_LEFT, ensure};
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

const FAULT_INTERVAL: Moment = 100 * MILLISECOND;
/// How long a healed cluster may take for each of the final steps, and the time between two looks. Leaders move that
/// often while long leases must end.
const SETTLE_TIMEOUT: Moment = 40 * SECOND;
const CHECK_INTERVAL: Moment = 800 * MILLISECOND;
/// What a version counts against the quota besides its key and its value.
const VERSION_OVERHEAD_BYTES: usize = 100;

impl World {
    /// Runs every [`FAULT_INTERVAL`]. Creates the tenants, and then sometimes injects a fault.
    pub(super) fn inject_tenant_fault(&mut self) {
        let tenant = TENANTS[self.rng.index(TENANTS.len())];
        let are_created = self.tenants.as_ref().is_some_and(|it| !it.regions.is_empty());
        if self.is_fault_phase || !are_created {
            self.schedule_etcd_event(FAULT_INTERVAL, EtcdEvent::InjectFault);
        }
        let Some((node, leader)) = self.tenant_leader(tenant) else { return };
        match self.rng.below(200) {
            _ if !are_created => {
                let bounds =
                    [TENANTS[0].start_key()].into_iter().chain(TENANTS.map(TenantId::end_key));
                self.request_tenant_split(&leader, bounds.map(|key| key.to_vec().into()).collect());
            }
            _ if !self.is_fault_phase || TenantId::from_region(&leader.region).is_none() => {}
            0..70 => {
                let step = self.scheduler.step_for((*leader.region).clone(), leader.peer, false);
                for step in step {
                    self.schedule_step(step);
                }
            }
            70..74 => {
                self.trace.count("etcd: split tried");
                self.request_tenant_split(
                    &leader,
                    vec![[&tenant.start_key()[..], b"l"].concat().into()],
                );
            }
            74..78 => self.destroy_range(node),
            78 => {
                self.trace.count("fault: tenant's leader stalls");
                self.last_fault_at = self.now + self.rng.between(2 * SECOND, 4 * SECOND);
                self.stall(node, ActorKind::Workers, self.last_fault_at);
            }
            // No term protects a batch that writes nothing.
            80..100 => {
                self.etcd_server(node).service.host.hangs_on_next_view.store(true, Relaxed);
                self.call_etcd(node, tenant, Request::LeaseLeases(Default::default()));
            }
            _ => {}
        }
    }

    /// Returns the newest leader of the region that has the tenant's range, and the number of its store.
    fn tenant_leader(&self, tenant: TenantId) -> Option<(usize, PeerStatus)> {
        let shown = (0..self.nodes.len())
            .flat_map(|node| self.invariants.statuses(node).map(move |it| (node, it)));
        let leaders =
            shown.filter(|(_, it)| it.is_leader && it.region.contains_key(&tenant.start_key()));
        let (node, leader) = leaders.max_by_key(|(_, it)| (it.region.epoch().version, it.term))?;
        Some((node, leader.clone()))
    }

    fn request_tenant_split(&mut self, leader: &PeerStatus, cuts: Vec<Bytes>) {
        let command = self.scheduler.split_unchecked(&leader.region, cuts);
        self.schedule_step(Step { region: (*leader.region).clone(), leader: leader.peer, command });
    }

    /// Spares the keys of the other clients, whose history is checked too.
    fn destroy_range(&mut self, node: usize) {
        self.trace.count("etcd: range destroyed around tenants");
        let command =
            UnsafeDestroyRange { start: split_key_before(KEYS), end: vec![0xff; 32].into() };
        for range in command.raw_ranges(ApiVersion::V1).expect("it has both ends") {
            // The store notices a loss of power at its next turn.
            let _ = self.nodes[node].disk().engine().destroy_range(ColumnFamily::Raw, &range);
        }
    }

    /// Returns the former leader.
    fn move_leader(&mut self, tenant: TenantId) -> Option<PeerStatus> {
        let (_, leader) = self.tenant_leader(tenant)?;
        let heirs =
            leader.region.peers.iter().filter(|it| it.id != leader.peer.id && !it.is_learner());
        let heir = *self.rng.choose(&heirs.into_iter().collect::<Vec<_>>())?;
        self.transfer_region_leader(leader.region.id, heir);
        Some(leader)
    }

    pub(super) fn move_leader_and_back(&mut self, tenant: TenantId, within: Moment) {
        let Some(PeerStatus { region, peer: transferee, .. }) = self.move_leader(tenant) else {
            return;
        };
        self.trace.count("etcd: leader moves while its task hangs");
        self.schedule_etcd_event(
            within - 30 * MILLISECOND,
            EtcdEvent::TransferLeader { region: region.id, transferee },
        );
    }

    /// Checks that the tenants serve again, and that they finish all their work once the clients have stopped.
    pub(crate) fn check_tenants_settle(&mut self) -> Result<(), InvariantViolation> {
        let Some(shared) = self.tenants.as_ref().map(|it| it.shared.clone()) else { return Ok(()) };
        let healed_at = self.settings.fault_duration;
        self.run_until_tenants("every store takes a put", |world, history| {
            history.last_put_at.values().filter(|at| **at > healed_at).count() == world.nodes.len()
        })?;
        shared.has_active_clients.set(false);
        self.has_active_clients = false;
        self.run_until_tenants("long leases end while leaders move", |world, history| {
            let has_long = history
                .last_applied()
                .leases
                .iter()
                .any(|id| lease_ttl_seconds(*id) == LONG_TTL_SECONDS);
            if has_long && world.move_leader(history.id()).is_some() {
                world.trace.count("etcd: leader moves under a long lease");
            }
            !has_long
        })?;
        self.run_until_tenants("all leases end", |_, history| {
            history.last_applied().leases.is_empty()
        })?;
        self.run_until_tenants("watchers get all events", |_, history| {
            history.watchers.values().all(|watcher| watcher.is_caught_up(&history.revisions))
        })?;
        self.run_until_tenants("history ends with its retention", |_, history| {
            let record = &history.record;
            let state = &history.last_applied().state;
            record.retention_ms + record.retention_revisions == 0
                || state.revision - state.compacted.max(1) <= record.retention_revisions as i64
        })?;
        self.run_until_tenants("a compaction ends", |world, history| {
            let state = &history.last_applied().state;
            let request =
                Request::Compact(CompactionRequest { revision: state.revision, physical: false });
            if state.compacted < state.revision {
                world.call_etcd(0, history.id(), request);
            }
            state.removed == state.revision
        })?;
        self.run_until_tenants("tenants hibernate", |world, history| {
            world.tenant_leader(history.id()).is_some_and(|(_, leader)| leader.is_hibernating)
        })?;
        for mut history in shared.histories.iter().map(|it| it.borrow_mut()) {
            history.check_unclaimed()?;
            self.check_rows(&history)?;
            for event in history.trace_events.iter() {
                self.trace.count(event);
            }
        }
        Ok(())
    }

    /// Runs until `is_so` holds for all tenants at once.
    fn run_until_tenants(
        &mut self,
        what: &str,
        is_so: impl Fn(&mut World, &History) -> bool,
    ) -> Result<(), InvariantViolation> {
        let shared = self.etcd_shared();
        let end = self.now + SETTLE_TIMEOUT;
        loop {
            let late: Vec<_> =
                TENANTS.into_iter().filter(|it| !is_so(self, &shared.history(*it))).collect();
            let Some(tenant) = late.first() else { return Ok(()) };
            ensure(self.now < end, "liveness", || {
                let state = shared.history(*tenant).last_applied().state.clone();
                format!("not in time: {what}\n{tenant}: {state:?}\n{}", self.describe_cluster())
            })?;
            self.run_until(self.now + CHECK_INTERVAL)?;
        }
    }

    /// Besides its state and its record, a tenant needs only its keys and the events of its last revision.
    fn check_rows(&self, history: &History) -> Result<(), InvariantViolation> {
        let tenant = history.id();
        let newest = history.newest();
        let state = &history.last_applied().state;
        let older = newest.keys.values().filter(|kv| kv.mod_revision < state.revision);
        let log: Vec<_> = older.chain(&newest.changes).collect();
        let heads: BTreeSet<_> = log.iter().map(|kv| &kv.key).collect();
        let puts = log.iter().filter(|kv| kv.version > 0);
        let bytes: usize =
            puts.map(|kv| VERSION_OVERHEAD_BYTES + kv.key.len() + kv.value.len()).sum();

        let (node, _) = self.tenant_leader(tenant).expect("it hibernates");
        let view = self.nodes[node].disk().engine().view();
        let mut rows = Vec::new();
        let (start, end) = DataSpace::Reserved.range(&tenant.start_key(), &tenant.end_key());
        let range = KeyRange::new(start, end);
        let mut cursor = view.cursor(ColumnFamily::Raw, &range).expect("memory is read");
        let mut stands = cursor.seek_to_first().expect("memory is read");
        while stands {
            rows.push(Bytes::copy_from_slice(&cursor.key()[range.start.len()..]));
            stands = cursor.next().expect("memory is read");
        }
        ensure(
            (rows.len(), state.bytes) == (log.len() + heads.len() + 2, bytes as u64),
            NO_ROW_LEFT,
            || format!("{tenant} has {state:?} and {rows:?}, for the {bytes} bytes of {log:?}"),
        )
    }
}
