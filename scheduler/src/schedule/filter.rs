//! Which stores may take a replica or a leader, and why others may not. Used by all checkers and balancers, so that
//! they agree and so that inaction can be explained.
//!
//! Checks run from the most permanent obstacle to the most transient, and the first failure is returned. The caller
//! ranks the eligible stores by score.
//!
//! **Disk space.** No replica goes to a store whose disk it would fill above `low-space-ratio`, counting replicas in
//! flight: if a store dies while the others are three quarters full, they must not all fill up together. Its regions
//! keep serving with fewer replicas until there is space. If replicas are a negligible part of a disk's usage, as in a
//! playground, the store is rejected only when it reports low space itself. It knows how much to leave free
//! (`storage.disk-free-min`) and logs a warning, so no store is skipped silently.

use skerry_proto::metapb::{DiskUsage, Peer, PeerRole};
use skerry_proto::types::StoreId;

use crate::schedule::cluster_view::{ClusterView, crowding};
use crate::schedule::location::{Crowding, isolation_violation};
use crate::schedule::operator::limits::StoreLimitKind;
use crate::schedule::repair_queue::Slot;
use crate::schedule::rules::{FitReplica, LeaderPreference, RegionFit};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, SLOW_SCORE_MIN, StoreRecord};

/// The total size from which replicas are not negligible on any disk. It equals dozens of regions of the usual size.
const NEGLIGIBLE_BYTES_MAX: u64 = 8 << 30;

/// Why a store is not chosen. Each message follows the name of the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterReason {
    /// The store is unknown or a tombstone.
    #[error("is not part of the cluster")]
    Removed,
    /// The store is being emptied.
    #[error("is being emptied")]
    Offline,
    /// The store has been silent for longer than the down timeout.
    #[error("is down")]
    Down,
    /// The store has missed several heartbeats, or closed its connection.
    #[error("is not responding")]
    Disconnected,
    /// The store reports being overloaded.
    #[error("is busy")]
    Busy,
    /// The store reports being slow, with this score.
    #[error("is slow (score {0})")]
    Slow(u64),
    /// The store is about to stop.
    #[error("is stopping")]
    Stopping,
    /// The store's disk has no space.
    #[error("has a disk that is nearly full")]
    DiskFull,
    /// The store's disk usage would exceed this percentage.
    #[error("would have its disk above {0} %")]
    LowSpace(u32),
    /// The store already has a replica of the region.
    #[error("has a replica already")]
    HasReplica,
    /// The store lacks the labels that a placement rule requires for this replica.
    #[error("lacks the labels that the rules require")]
    LabelMismatch,
    /// The placement rules prefer the present leader.
    #[error("is not where the rules want the leader")]
    RoleMismatch,
    /// The store shares this location with another replica, which the isolation level forbids.
    #[error("is in {0}")]
    Isolation(String),
    /// Another store is farther from the region's other replicas, and is worth waiting for.
    #[error("is too close to another replica")]
    WorseLocation,
    /// The store has this many replicas without data, which reaches the limit.
    #[error("waits for the data of {0} replicas")]
    PendingPeers(u64),
    /// This many consecutive replicas on the store failed to receive their data.
    #[error("failed to receive the data of its last {0} replicas")]
    SnapshotFailures(u32),
    /// The store's next slot is reserved for a region with fewer replicas.
    #[error("reserves its next slot for a region that needs it more")]
    SlotReserved,
    /// The store is sending or receiving this many snapshots, which reaches the limit.
    #[error("is at {0} snapshots")]
    SnapshotLimit(u64),
    /// The store has reached its limit of replicas added or removed per minute.
    #[error("is limited to {verb} {1} replicas a minute", verb = .0.verb())]
    StoreLimit(StoreLimitKind, u32),
    /// Leaders are being evicted from the store.
    #[error("must not lead")]
    EvictsLeaders,
    /// The store's replica is a learner.
    #[error("has a replica without a vote")]
    NotVoter,
    /// The store's replica needs a snapshot or is not responding.
    #[error("has a replica that lags or is not responding")]
    Unhealthy,
}

impl FilterReason {
    /// Whether this is only throttling, which clears as other operators finish.
    pub fn is_throttled(&self) -> bool {
        matches!(
            self,
            FilterReason::PendingPeers(_)
                | FilterReason::SnapshotLimit(_)
                | FilterReason::StoreLimit(..)
                | FilterReason::SlotReserved
        )
    }

    /// Whether this is expected to clear by itself. A store that stays silent becomes [`FilterReason::Down`].
    pub fn is_temporary(&self) -> bool {
        self.is_throttled()
            || matches!(
                self,
                FilterReason::Disconnected
                    | FilterReason::Busy
                    | FilterReason::Slow(_)
                    | FilterReason::Stopping
                    | FilterReason::Unhealthy
            )
    }
}

/// A store that was not chosen, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{store} {reason}")]
pub struct StoreRefusal {
    pub store: StoreId,
    pub reason: FilterReason,
}

/// Checks that `store` may take a new replica of the region now. The replica on `leaving_store` is ignored.
pub(crate) fn check_replica_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaving_store: Option<StoreId>,
) -> Result<(), FilterReason> {
    check_placement(view, record, store, leaving_store)?;
    check_target_load(view, record, store)
}

/// Checks that `store` is responsive, and that no reservation or limit keeps it from receiving a replica now.
pub(crate) fn check_target_load(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
) -> Result<(), FilterReason> {
    check_responsive(view, store)?;
    check_reservation(view, record, Slot::Receiver(store.id()))?;
    check_snapshot_receiver(view, store)?;
    check_store_limit(view, store.id(), StoreLimitKind::Add, record)
}

/// Checks that `store` is up, and has the disk space, labels and location for a new replica of the region. Its current
/// load and the replica on `leaving_store` are ignored.
pub(crate) fn check_placement(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaving_store: Option<StoreId>,
) -> Result<(), FilterReason> {
    check_placement_among(view, record, store, leaving_store, || {
        view.peer_stores(record, leaving_store)
    })
}

/// Like [`check_placement`], but checks the isolation level against `others` instead of the present replicas.
pub(crate) fn check_placement_among<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaving_store: Option<StoreId>,
    others: impl FnOnce() -> Vec<&'a StoreRecord>,
) -> Result<(), FilterReason> {
    view.budget.spend(1);
    check_store_up(view, store.id())?;
    if record.region.peer_on_store(store.id()).is_some() {
        return Err(FilterReason::HasReplica);
    }
    check_space(view, store, record.weight())?;

    if let Some(fit) = view.fit(record) {
        return check_rules(&fit, store, leaving_store);
    }
    match isolation_violation(store, &others(), view.settings.into()) {
        Some(location) => Err(FilterReason::Isolation(location)),
        None => Ok(()),
    }
}

/// Checks that some rule admits `store`, and that a replica there satisfies the rules as well as the one on
/// `leaving_store` does.
fn check_rules(
    fit: &RegionFit<'_>,
    store: &StoreRecord,
    leaving_store: Option<StoreId>,
) -> Result<(), FilterReason> {
    if !fit.assignments().any(|(rule, _)| rule.matches_store(store)) {
        return Err(FilterReason::LabelMismatch);
    }

    let Some(source) = leaving_store else { return Ok(()) };
    let new_fit = fit.with_move(source, store);
    if new_fit.assigned_count() < fit.assigned_count() {
        return Err(FilterReason::LabelMismatch);
    }
    match new_fit.new_violation(fit, store) {
        Some(location) => Err(FilterReason::Isolation(location)),
        None => Ok(()),
    }
}

/// Whether moving a replica would put the region's replicas closer together.
pub(crate) fn reduces_isolation(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: &StoreRecord,
    to: &StoreRecord,
) -> bool {
    if let Some(fit) = view.fit(record) {
        return is_worse_fit(view, record, &fit, &fit.with_move(from.id(), to));
    }

    let peer_stores = view.peer_stores(record, Some(from.id()));
    let topology = view.settings.into();
    Crowding::new(to, &peer_stores, topology) > Crowding::new(from, &peer_stores, topology)
}

/// Whether `after` satisfies the rules less well than `before`, or equally well with the voters closer together.
pub(crate) fn is_worse_fit(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    before: &RegionFit<'_>,
    after: &RegionFit<'_>,
) -> bool {
    let voter_crowding = |fit: &RegionFit<'_>| {
        // A fit omits the voters that must leave, which vote until they are replaced.
        let leaving = record.voters().filter(|peer| view.must_leave(record, peer)).map(Peer::store);
        let voters = fit.replicas().iter().filter(|replica| replica.is_voter);
        crowding(view, record, voters.map(|replica| replica.store.id()).chain(leaving))
    };

    !after.is_as_good_as(before)
        || (before.is_as_good_as(after) && voter_crowding(after) > voter_crowding(before))
}

/// Checks that the leader on `store` may send a snapshot to a new replica.
pub(crate) fn check_snapshot_sender(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: StoreId,
) -> Result<(), FilterReason> {
    check_reservation(view, record, Slot::Sender(store))?;

    let stats = view.stores.get(store).and_then(StoreRecord::stats);
    let reported = stats.map_or(0, |stats| u64::from(stats.sending_snap_count));
    // Heartbeats miss the operators that have just started, and operators miss the snapshots that raft sends by itself.
    let count = reported.max(non_negative(view.operators.influence_on(store).sending_snapshots));
    if count >= u64::from(view.settings.max_snapshot_count) {
        return Err(FilterReason::SnapshotLimit(count));
    }
    Ok(())
}

/// Checks that `peer` may take over the leadership of its region now.
pub(crate) fn check_leader_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    peer: &Peer,
) -> Result<(), FilterReason> {
    let store = peer.store();
    // On an offline store, leadership would have to move again right away.
    check_store_up(view, store)?;
    if view.evicted_stores.contains(&store) {
        return Err(FilterReason::EvictsLeaders);
    }
    if peer.is_learner() {
        return Err(FilterReason::NotVoter);
    }

    // A store with a full disk would give the leadership back at once.
    let is_leader_full = record.leader.is_some_and(|leader| view.has_full_disk(leader.store()));
    if view.has_full_disk(store) && !is_leader_full {
        return Err(FilterReason::DiskFull);
    }

    check_leader_preference(view, record, store)?;
    if !record.is_peer_healthy(peer) {
        return Err(FilterReason::Unhealthy);
    }
    view.stores.get(store).map_or(Ok(()), |store| check_responsive(view, store))
}

/// Stores that may take over leadership when the leader's replica moves, fewest leaders first.
pub(crate) fn transferee_candidates(view: &ClusterView<'_>, record: &RegionRecord) -> Vec<StoreId> {
    let may_lead = |peer: &&Peer| check_leader_target(view, record, peer).is_ok();
    let mut transferees: Vec<StoreId> = record.voters().filter(may_lead).map(Peer::store).collect();
    let score = |store: &StoreId| view.leader_score(*store, 0);
    transferees.sort_by(|a, b| score(a).total_cmp(&score(b)).then(a.cmp(b)));
    transferees
}

/// Whether a balancer may transfer the region's leadership: every replica is either settled and healthy, or dead.
/// Missing replicas do not matter, as there may never be stores for them.
pub(crate) fn is_stable(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let is_acceptable = |peer: &Peer| {
        view.is_dead(record, peer)
            || (has_stable_role(view, record, peer) && record.is_peer_healthy(peer))
    };
    let has_leader = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    has_leader && record.region.peers.iter().all(is_acceptable)
}

/// Whether the region has exactly the required replicas, all healthy, so that a balancer may move one. The replica on
/// `leaving_store` may be unhealthy.
pub(crate) fn is_fully_replicated(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    leaving_store: Option<StoreId>,
) -> bool {
    let peers = &record.region.peers;
    let is_acceptable = |peer: &Peer| {
        has_stable_role(view, record, peer)
            && (Some(peer.store()) == leaving_store || record.is_peer_healthy(peer))
    };
    let has_leader = record.leader.is_some_and(|leader| view.is_reachable(leader.store()));
    let is_complete = view.fit(record).map_or(peers.len() == view.replicas_max, |fit| {
        let has_uniform_rules = view.rules.boundaries(record.region.bounds()).next().is_none();
        has_uniform_rules
            && fit.unsatisfied_rules().next().is_none()
            && fit.assigned_count() == peers.len()
    });
    has_leader && is_complete && peers.iter().all(is_acceptable)
}

/// Whether a replica is in a permanent role: a voter, or a learner where the rules require learners.
fn has_stable_role(view: &ClusterView<'_>, record: &RegionRecord, peer: &Peer) -> bool {
    let wants_learners =
        || view.rules.for_key(&record.region.start_key).any(|rule| !rule.is_voting());
    peer.role() == PeerRole::Voter || (peer.is_learner() && wants_learners())
}

/// Whether the voter `peer` is on a store that is being drained, but is otherwise fit to lead while it sends a
/// snapshot.
pub(crate) fn may_lead_while_draining(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    peer: &Peer,
) -> bool {
    let id = peer.store();
    let (Some(store), Some(leader)) = (view.stores.get(id), record.leader) else { return false };
    let rules_allow = |fit: RegionFit<'_>| {
        // A fit omits the replicas that must leave.
        let fit = fit.with_replica(FitReplica { store, is_voter: true });
        fit.leader_preference(id) >= fit.leader_preference(leader.store())
    };

    view.liveness(id) == Liveness::Offline
        && !view.is_silent(id)
        && !view.evicted_stores.contains(&id)
        && !store.has_full_disk()
        && record.is_peer_healthy(peer)
        && check_responsive(view, store).is_ok()
        && view.fit(record).is_none_or(rules_allow)
}

/// Checks that the rules rank `store` at least as high as the current leader's store. An eviction overrides a leader
/// rule, but not a follower rule.
fn check_leader_preference(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: StoreId,
) -> Result<(), FilterReason> {
    let (Some(fit), Some(leader)) = (view.fit(record), record.leader) else { return Ok(()) };
    let sufficient = if view.evicted_stores.contains(&leader.store()) {
        LeaderPreference::Voter
    } else {
        LeaderPreference::Leader
    };

    let required = fit.leader_preference(leader.store()).min(sufficient);
    if fit.leader_preference(store) >= required { Ok(()) } else { Err(FilterReason::RoleMismatch) }
}

/// Checks that the store responds, and does not report being stopping, busy or slow.
fn check_responsive(view: &ClusterView<'_>, store: &StoreRecord) -> Result<(), FilterReason> {
    let Some(stats) = store.stats() else {
        return Ok(());
    };

    if stats.is_stopping {
        return Err(FilterReason::Stopping);
    }
    if view.is_silent(store.id()) {
        return Err(FilterReason::Disconnected);
    }
    if stats.is_busy {
        return Err(FilterReason::Busy);
    }
    if stats.slow_score >= SLOW_SCORE_MIN {
        return Err(FilterReason::Slow(stats.slow_score));
    }
    Ok(())
}

/// Checks that the slot is not reserved for a more urgent region.
fn check_reservation(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    slot: Slot,
) -> Result<(), FilterReason> {
    match view.repair_queue.reserved_for(slot) {
        Some(rank) if rank < view.repair_rank(record) => Err(FilterReason::SlotReserved),
        _ => Ok(()),
    }
}

/// Checks that the store is up and not being removed.
pub(crate) fn check_store_up(view: &ClusterView<'_>, store: StoreId) -> Result<(), FilterReason> {
    match view.liveness(store) {
        Liveness::Up => Ok(()),
        Liveness::Disconnected => Err(FilterReason::Disconnected),
        Liveness::Down => Err(FilterReason::Down),
        Liveness::Offline => Err(FilterReason::Offline),
        Liveness::Tombstone => Err(FilterReason::Removed),
    }
}

/// Checks that the store's disk has space for `more_mib`. See the module docs.
fn check_space(
    view: &ClusterView<'_>,
    store: &StoreRecord,
    more_mib: u64,
) -> Result<(), FilterReason> {
    let Some(disk) = view.disk(store, more_mib) else { return Ok(()) };

    // A disk that is short of space may still take the empty regions of a new cluster.
    let refused_usage = if more_mib > 1 { DiskUsage::Short } else { DiskUsage::Full };
    let reports_low_space = store.stats().is_some_and(|stats| stats.disk_usage() >= refused_usage);
    if reports_low_space || disk.available == 0 {
        return Err(FilterReason::DiskFull);
    }

    // Replicas that take less than a tenth of the disk are a negligible part of its usage.
    let has_significant_data = disk.replica_bytes >= NEGLIGIBLE_BYTES_MAX.min(disk.capacity / 10);
    let used_ratio_max = view.settings.low_space_ratio;
    if has_significant_data && disk.used_ratio() > used_ratio_max {
        Err(FilterReason::LowSpace((used_ratio_max * 100.0).round() as u32))
    } else {
        Ok(())
    }
}

/// Checks that the store is neither backed off nor at its limit of pending peers or snapshots.
fn check_snapshot_receiver(
    view: &ClusterView<'_>,
    store: &StoreRecord,
) -> Result<(), FilterReason> {
    let arriving = non_negative(view.operators.influence_on(store.id()).incoming_replicas);
    let reported =
        u64::try_from(view.regions.store_totals(store.id()).pending.len()).unwrap_or(u64::MAX);
    if store.arrivals.is_backing_off(view.now, arriving) {
        return Err(FilterReason::SnapshotFailures(store.arrivals.failures));
    }

    // The maximum, not the sum: a new learner is in both counts once its leader has reported it.
    let pending = arriving.max(reported);
    if pending >= u64::from(view.settings.max_pending_peer_count) {
        return Err(FilterReason::PendingPeers(pending));
    }

    let snapshots = store.stats().map_or(0, |stats| {
        u64::from(stats.receiving_snap_count) + u64::from(stats.applying_snap_count)
    });
    let snapshots = snapshots.max(arriving);
    if snapshots >= u64::from(view.settings.max_snapshot_count) {
        return Err(FilterReason::SnapshotLimit(snapshots));
    }
    Ok(())
}

/// Checks that the store's rate limit allows adding or removing a replica of the region now.
pub(crate) fn check_store_limit(
    view: &ClusterView<'_>,
    store: StoreId,
    kind: StoreLimitKind,
    record: &RegionRecord,
) -> Result<(), FilterReason> {
    let rate = view.store_limit(store, kind);
    if view.store_limits.allows(store, kind, record.weight(), rate, view.now) {
        Ok(())
    } else {
        Err(FilterReason::StoreLimit(kind, rate))
    }
}

fn non_negative(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}
