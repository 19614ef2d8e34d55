//! The extra faults of runs with tenants, and how such a run ends.
//!
//! * The operator changes the regions of tenants more often than others, and tries to split and merge them.
//! * A leader's task hangs, while the leadership moves away and back.
//! * A leader's raft workers stall, so that its store does not learn of a successor.
//! * A TiKV client destroys a range that covers all tenants.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use skerry_etcd::{Request, TenantId};
use skerry_proto::etcdserverpb::CompactionRequest;
use skerry_raftstore::engine::ColumnFamily;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::peer::PeerStatus;
use skerry_storage::storage::ApiVersion;
use skerry_storage::txn::commands::delete_range::UnsafeDestroyRange;

use super::history::History;
use super::requests::{LONG_TTL_SECONDS, lease_ttl_seconds};
use super::{EtcdEvent, TENANTS};
use crate::faults::ActorKind;
use crate::invariants::{InvariantViolation, NO_ROW_LEFT, ensure};
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

const FAULT_INTERVAL: Moment = 100 * MILLISECOND;
/// How long a healed cluster may take to reach each of the final conditions.
const SETTLE_TIMEOUT: Moment = 40 * SECOND;
/// The time between two checks of a final condition. While the run waits for long leases to expire, it also moves the
/// leaders this often.
const CHECK_INTERVAL: Moment = 800 * MILLISECOND;
/// The bytes that each version counts against the quota, in addition to its key and its value.
const VERSION_OVERHEAD_BYTES: usize = 100;
/// Every tenant has one row for its state and one for its record.
const METADATA_ROWS: usize = 2;

impl World {
    /// Runs every [`FAULT_INTERVAL`]. Creates the tenants, and then sometimes injects a fault.
    pub(super) fn inject_tenant_fault(&mut self) {
        let tenant = TENANTS[self.rng.index(TENANTS.len())];
        let are_created = self.tenants.as_ref().is_some_and(|tenants| !tenants.regions.is_empty());
        if self.is_fault_phase || !are_created {
            self.schedule_etcd_event(FAULT_INTERVAL, EtcdEvent::InjectFault);
        }

        let Some((node, leader)) = self.tenant_leader(tenant) else { return };
        let choice = self.rng.below(200);
        if !are_created {
            // A tenant is created by splitting off exactly its key range.
            let bounds = [TENANTS[0].start_key()].into_iter().chain(TENANTS.map(TenantId::end_key));
            self.request_tenant_split(&leader, bounds.map(|key| key.to_vec().into()).collect());
            return;
        }
        if !self.is_fault_phase || TenantId::from_region(&leader.region).is_none() {
            return;
        }

        match choice {
            0..70 if !self.settings.scheduler_driven => {
                let step = self.scheduler.step_for((*leader.region).clone(), leader.peer, false);
                if let Some(step) = step
                    && step.workload().is_none_or(|name| self.count_if_enabled(name))
                {
                    self.schedule_step(step);
                }
            }
            70..74 if self.count_if_enabled("etcd: split tried") => {
                let inner_key = [&tenant.start_key()[..], b"l"].concat();
                self.request_tenant_split(&leader, vec![inner_key.into()]);
            }
            74..78 if self.count_if_enabled("etcd: range destroyed around tenants") => {
                self.destroy_range(node)
            }
            78 if self.count_if_enabled("fault: tenant's leader stalls") => {
                self.last_fault_at = self.now + self.rng.between(2 * SECOND, 4 * SECOND);
                self.stall(node, ActorKind::Workers, self.last_fault_at);
            }
            // Hang a read-only batch. It proposes nothing, so no check of the term protects it from a change of
            // leader.
            80..100 if self.count_if_enabled("etcd: read-only batch hangs") => {
                self.etcd_server(node).service.host.hangs_on_next_view.store(true, Relaxed);
                self.call_etcd(node, tenant, Request::LeaseLeases(Default::default()));
            }
            _ => {}
        }
    }

    /// Returns the store index and the status of the newest leader of the region that contains the tenant.
    fn tenant_leader(&self, tenant: TenantId) -> Option<(usize, PeerStatus)> {
        let replicas = (0..self.nodes.len())
            .flat_map(|node| self.invariants.statuses(node).map(move |status| (node, status)));
        let leaders = replicas.filter(|(_, status)| {
            status.is_leader && status.region.contains_key(&tenant.start_key())
        });
        let (node, leader) =
            leaders.max_by_key(|(_, status)| (status.region.epoch().version, status.term))?;
        Some((node, leader.clone()))
    }

    fn request_tenant_split(&mut self, leader: &PeerStatus, split_keys: Vec<Bytes>) {
        let command = self.scheduler.split_unchecked(&leader.region, split_keys);
        self.schedule_step(Step { region: (*leader.region).clone(), leader: leader.peer, command });
    }

    /// Destroys a range that covers all tenants on one store. The range starts after the keys of the TiKV clients,
    /// whose history is checked too.
    fn destroy_range(&mut self, node: usize) {
        let command =
            UnsafeDestroyRange { start: Bytes::from_static(b"zz"), end: vec![0xff; 32].into() };
        for range in command.raw_ranges(ApiVersion::V1).expect("the range has both bounds") {
            // If this fails because the disk has lost power, the store notices when it next runs.
            let _ = self.nodes[node].disk().engine().destroy_range(ColumnFamily::Raw, &range);
        }
    }

    /// Requests a transfer of the tenant's leadership to another voter. Returns the status of the old leader, or
    /// `None` if there is no leader or no other voter.
    fn move_leader(&mut self, tenant: TenantId) -> Option<PeerStatus> {
        let (_, leader) = self.tenant_leader(tenant)?;
        let peers = leader.region.peers.iter();
        let other_voters: Vec<_> =
            peers.filter(|peer| peer.id != leader.peer.id && !peer.is_learner()).collect();
        let transferee = *self.rng.choose(&other_voters)?;
        self.transfer_region_leader(leader.region.id, transferee);
        Some(leader)
    }

    /// Moves the tenant's leadership away now, and back again shortly before `within` has passed.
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
        let Some(shared) = self.tenants.as_ref().map(|tenants| tenants.shared.clone()) else {
            return Ok(());
        };
        let healed_at = self.settings.fault_duration;
        self.run_until_tenants("every store accepts a put", |world, history| {
            history.last_put_at.values().filter(|at| **at > healed_at).count() == world.nodes.len()
        })?;

        shared.has_active_clients.set(false);
        self.has_active_clients = false;
        self.run_until_tenants("long leases expire while leaders move", |world, history| {
            // With handovers, short leases must expire too.
            let must_expire = |id: &i64| {
                !world.loses_handovers(history.id()) || lease_ttl_seconds(*id) == LONG_TTL_SECONDS
            };
            let has_lease = history.last_applied().leases.iter().any(must_expire);
            if has_lease && world.move_leader(history.id()).is_some() {
                world.trace.count("etcd: leader moves under a long lease");
            }
            !has_lease
        })?;
        self.run_until_tenants("all leases expire", |_, history| {
            history.last_applied().leases.is_empty()
        })?;

        self.run_until_tenants("watchers get all events", |_, history| {
            history.watchers.values().all(|watcher| watcher.is_caught_up(&history.revisions))
        })?;
        self.run_until_tenants("history is compacted to its retention", |_, history| {
            let record = &history.record;
            let state = &history.last_applied().state;
            let has_retention = record.retention_ms + record.retention_revisions > 0;
            let retained_revisions = state.revision - state.compacted.max(1);
            !has_retention || retained_revisions <= record.retention_revisions as i64
        })?;

        // `check_rows` expects that all history has been compacted and removed.
        self.run_until_tenants("a compaction finishes", |world, history| {
            let state = &history.last_applied().state;
            if state.compacted < state.revision {
                let request = CompactionRequest { revision: state.revision, physical: false };
                world.call_etcd(0, history.id(), Request::Compact(request));
            }
            state.removed == state.revision
        })?;
        self.run_until_tenants("tenants hibernate", |world, history| {
            world
                .tenant_leader(history.id())
                .is_some_and(|(_, leader)| leader.is_hibernating || !world.may_hibernate())
        })?;

        for history in &shared.histories {
            let mut history = history.borrow_mut();
            history.check_unclaimed()?;
            self.check_rows(&history)?;
            for event in &history.trace_events {
                self.trace.count(event);
            }
        }
        Ok(())
    }

    /// Runs the cluster until `condition` holds for all tenants at once. Fails after [`SETTLE_TIMEOUT`].
    fn run_until_tenants(
        &mut self,
        description: &str,
        condition: impl Fn(&mut World, &History) -> bool,
    ) -> Result<(), InvariantViolation> {
        let shared = self.etcd_shared();
        let deadline = self.now + SETTLE_TIMEOUT;
        loop {
            // Some conditions also act on their tenant, so each round evaluates all tenants.
            let pending: Vec<_> = TENANTS
                .into_iter()
                .filter(|tenant| !condition(self, &shared.history(*tenant)))
                .collect();
            let Some(tenant) = pending.first() else { return Ok(()) };

            ensure(self.now < deadline, "liveness", || {
                let state = shared.history(*tenant).last_applied().state.clone();
                let cluster = self.describe_cluster();
                format!("timed out waiting until {description}\n{tenant}: {state:?}\n{cluster}")
            })?;
            self.run_until(self.now + CHECK_INTERVAL)?;
        }
    }

    /// Checks that a fully compacted tenant has leaked no rows and no quota. Besides its metadata, it needs only its
    /// live keys and the changes of its last revision.
    fn check_rows(&self, history: &History) -> Result<(), InvariantViolation> {
        let tenant = history.id();
        let newest = history.newest();
        let state = &history.last_applied().state;

        // Each version has a row in the log, and each key has a head row. Deletes do not count against the quota.
        let older_versions = newest.keys.values().filter(|kv| kv.mod_revision < state.revision);
        let versions: Vec<_> = older_versions.chain(&newest.changes).collect();
        let keys: BTreeSet<_> = versions.iter().map(|kv| &kv.key).collect();
        let auth_rows = usize::from(state.auth_stamp != 0);
        let expected_rows = versions.len() + keys.len() + METADATA_ROWS + auth_rows;
        let puts = versions.iter().filter(|kv| kv.version > 0);
        let expected_bytes: usize =
            puts.map(|kv| VERSION_OVERHEAD_BYTES + kv.key.len() + kv.value.len()).sum();

        let rows = self.tenant_row_keys(tenant);
        let is_exact = rows.len() == expected_rows && state.bytes == expected_bytes as u64;
        ensure(is_exact, NO_ROW_LEFT, || {
            format!(
                "{tenant} has {state:?} and {rows:?}; expected {expected_bytes} bytes for {versions:?}"
            )
        })
    }

    /// Returns the keys of all rows that the tenant's leader stores, without the tenant's prefix.
    fn tenant_row_keys(&self, tenant: TenantId) -> Vec<Bytes> {
        let (node, _) = self.tenant_leader(tenant).expect("a hibernating tenant has a leader");
        let view = self.nodes[node].disk().engine().view();
        let range = DataSpace::Reserved.range(&tenant.start_key(), &tenant.end_key());

        let mut keys = Vec::new();
        let mut cursor = view.cursor(ColumnFamily::Raw, &range).expect("in-memory reads succeed");
        let mut is_valid = cursor.seek_to_first().expect("in-memory reads succeed");
        while is_valid {
            keys.push(Bytes::copy_from_slice(&cursor.key()[range.start.len()..]));
            is_valid = cursor.next().expect("in-memory reads succeed");
        }
        keys
    }
}
