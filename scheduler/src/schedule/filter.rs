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

use std::fmt;

use skerry_proto::metapb::{DiskUsage, Peer};
use skerry_proto::types::StoreId;

use crate::schedule::cluster_view::ClusterView;
use crate::schedule::location::{Crowding, broken_isolation};
use crate::schedule::operator::limits::Way;
use crate::schedule::rules::{Claim, Fit};
use crate::schedule::spread::crowding;
use crate::schedule::waiting::Slot;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, SLOW, StoreRecord};

/// Replicas are negligible if they use less than one part in this many of the disk, and less than [`OWN_BYTES_MIN`].
const OWN_PART_MIN: u64 = 10;

/// See [`OWN_PART_MIN`]. Dozens of regions of usual size.
const OWN_BYTES_MIN: u64 = 8 << 30;

/// Why a store is not chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// It is unknown or a tombstone.
    Gone,
    /// It is being emptied.
    Offline,
    /// It has been silent for longer than the down timeout.
    Down,
    /// It has missed several heartbeats, or closed its connection.
    Disconnected,
    /// It reports being overloaded.
    Busy,
    /// It reports being slow, with this score.
    Slow(u64),
    /// It is about to stop.
    Stopping,
    /// Its disk has no space.
    Full,
    /// Its disk usage would exceed this percentage.
    LowSpace(u32),
    /// It has a replica of the region.
    HasReplica,
    /// It lacks the labels that a placement rule requires for this replica.
    Labels,
    /// The placement rules prefer the present leader.
    Role,
    /// It shares a location with another replica, which the isolation level forbids.
    Isolation(String),
    /// Another store is farther from the region's other replicas, and is worth waiting for.
    WorseLocation,
    /// It has many replicas without data.
    Pending(u64),
    /// This many consecutive replicas failed to receive their data there.
    Fails(u32),
    /// Its next slot is reserved for a region with fewer replicas.
    Kept,
    /// It is sending or receiving too many snapshots.
    Snapshots(u64),
    /// It has reached its limit of replicas added or removed per minute.
    Limit(Way, u32),
    /// Leaders are being evicted from it.
    EvictsLeaders,
    /// Its replica has no vote.
    NoVote,
    /// Its replica needs a snapshot or is silent.
    Unwell,
}

impl Reason {
    /// Whether this is only throttling, which clears as other operators finish.
    pub fn is_turn(&self) -> bool {
        matches!(self, Reason::Pending(_) | Reason::Snapshots(_) | Reason::Limit(..) | Reason::Kept)
    }

    /// Whether this is expected to clear by itself. A store that stays silent becomes [`Reason::Down`].
    pub fn is_temporary(&self) -> bool {
        self.is_turn()
            || matches!(
                self,
                Reason::Disconnected
                    | Reason::Busy
                    | Reason::Slow(_)
                    | Reason::Stopping
                    | Reason::Unwell
            )
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Gone => formatter.write_str("is not part of the cluster"),
            Reason::Offline => formatter.write_str("is being emptied"),
            Reason::Down => formatter.write_str("is down"),
            Reason::Disconnected => formatter.write_str("is not responding"),
            Reason::Busy => formatter.write_str("is busy"),
            Reason::Slow(score) => write!(formatter, "is slow (score {score})"),
            Reason::Stopping => formatter.write_str("is stopping"),
            Reason::Full => formatter.write_str("has a disk that is nearly full"),
            Reason::LowSpace(percent) => {
                write!(formatter, "would have its disk above {percent} %")
            }
            Reason::HasReplica => formatter.write_str("has a replica already"),
            Reason::Labels => formatter.write_str("lacks the labels that the rules require"),
            Reason::Role => formatter.write_str("is not where the rules want the leader"),
            Reason::Isolation(place) => write!(formatter, "is in {place}"),
            Reason::WorseLocation => formatter.write_str("is too close to another replica"),
            Reason::Pending(count) => write!(formatter, "waits for the data of {count} replicas"),
            Reason::Fails(count) => {
                write!(formatter, "did not take the data of its last {count} replicas")
            }
            Reason::Kept => {
                formatter.write_str("reserves its next slot for a region that needs it more")
            }
            Reason::Snapshots(count) => write!(formatter, "is at {count} snapshots"),
            Reason::Limit(Way::Add, rate) => {
                write!(formatter, "takes no more than {rate} replicas a minute")
            }
            Reason::Limit(Way::Remove, rate) => {
                write!(formatter, "gives no more than {rate} replicas a minute")
            }
            Reason::EvictsLeaders => formatter.write_str("must not lead"),
            Reason::NoVote => formatter.write_str("has a replica without a vote"),
            Reason::Unwell => formatter.write_str("has a replica that lags or is not responding"),
        }
    }
}

/// A store that was not chosen, and why: `store 4 is down`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub store: StoreId,
    pub reason: Reason,
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.store, self.reason)
    }
}

/// Checks that `store` may take a new replica of the region now. The replica on `leaves` is ignored.
pub(crate) fn replica_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaves: Option<StoreId>,
) -> Result<(), Reason> {
    replica_place(view, record, store, leaves)?;
    takes_replica_now(view, record, store)
}

/// The part of [`replica_target`] that is about the store's current load.
pub(crate) fn takes_replica_now(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
) -> Result<(), Reason> {
    keeps_up(view, store)?;
    is_its_turn(view, record, Slot::Receiver(store.id()))?;
    takes_data(view, store)?;
    within_limit(view, store.id(), Way::Add, record)
}

/// Like [`replica_target`], but ignores the store's current load.
pub(crate) fn replica_place(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaves: Option<StoreId>,
) -> Result<(), Reason> {
    replica_place_among(view, record, store, leaves, || view.peer_stores(record, leaves))
}

/// Like [`replica_place`], but checks the isolation level against `others` instead of the present replicas.
pub(crate) fn replica_place_among<'a>(
    view: &ClusterView<'a>,
    record: &RegionRecord,
    store: &StoreRecord,
    leaves: Option<StoreId>,
    others: impl FnOnce() -> Vec<&'a StoreRecord>,
) -> Result<(), Reason> {
    stays(view, store.id())?;
    if record.region.peer_on_store(store.id()).is_some() {
        return Err(Reason::HasReplica);
    }
    has_space(view, store, record.weight())?;
    if let Some(fit) = view.fit(record) {
        return keeps_rules(&fit, store, leaves);
    }
    match broken_isolation(store, &others(), view.settings.into()) {
        Some(place) => Err(Reason::Isolation(place)),
        None => Ok(()),
    }
}

/// Checks that some rule admits `store`, and that a replica there satisfies the rules as well as the one on `leaves`.
fn keeps_rules(fit: &Fit<'_>, store: &StoreRecord, leaves: Option<StoreId>) -> Result<(), Reason> {
    if !fit.served().any(|(rule, _)| rule.admits(store)) {
        return Err(Reason::Labels);
    }
    let Some(after) = leaves.map(|from| fit.moved(from, store)) else { return Ok(()) };
    if after.assigned() < fit.assigned() {
        return Err(Reason::Labels);
    }
    after.new_breach(fit, store).map_or(Ok(()), |place| Err(Reason::Isolation(place)))
}

/// Whether moving a replica would put the region's replicas closer together.
pub(crate) fn crowds(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    from: &StoreRecord,
    to: &StoreRecord,
) -> bool {
    if let Some(fit) = view.fit(record) {
        return is_worse_fit(view, record, &fit, &fit.moved(from.id(), to));
    }
    let (peer_stores, places) = (view.peer_stores(record, Some(from.id())), view.settings.into());
    Crowding::of(to, &peer_stores, places) > Crowding::of(from, &peer_stores, places)
}

/// Whether `after` satisfies the rules less well than `before`, or equally well with the voters closer together.
pub(crate) fn is_worse_fit(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    before: &Fit<'_>,
    after: &Fit<'_>,
) -> bool {
    let of_voters = |fit: &Fit<'_>| {
        // A fit omits the voters that must leave, which vote until they are replaced.
        let leaving = record.voters().filter(|peer| view.must_leave(record, peer)).map(Peer::store);
        let voters = fit.replicas().iter().filter(|replica| replica.votes);
        crowding(view, record, voters.map(|replica| replica.store.id()).chain(leaving))
    };
    !after.is_as_good_as(before)
        || (before.is_as_good_as(after) && of_voters(after) > of_voters(before))
}

/// Checks that the leader on `store` may send a snapshot to a new replica.
pub(crate) fn snapshot_sender(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: StoreId,
) -> Result<(), Reason> {
    is_its_turn(view, record, Slot::Sender(store))?;
    let sending = view.stores.get(store).and_then(|record| record.heartbeat.as_ref());
    let sending = sending.map_or(0, |heartbeat| u64::from(heartbeat.stats.sending_snap_count));
    // Heartbeats miss the operators that have just started, and operators miss the snapshots that raft sends by itself.
    let count = sending.max(counted(view.operators.effect_on(store).sending_snapshots));
    if count >= u64::from(view.settings.max_snapshot_count) {
        return Err(Reason::Snapshots(count));
    }
    Ok(())
}

/// Checks that a replica may be moved off `store` for balance.
pub(crate) fn replica_source(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    store: StoreId,
) -> Result<(), Reason> {
    within_limit(view, store, Way::Remove, record)
}

/// Whether the replica `peer` may lead its region.
pub(crate) fn leader_target(
    view: &ClusterView<'_>,
    record: &RegionRecord,
    peer: &Peer,
) -> Result<(), Reason> {
    let store = peer.store();
    // On an offline store, leadership would have to move again right away.
    stays(view, store)?;
    if view.no_leaders.contains(&store) {
        return Err(Reason::EvictsLeaders);
    }
    if peer.is_learner() {
        return Err(Reason::NoVote);
    }
    // The store would give the leadership back at once.
    let is_leader_full = record.leader.is_some_and(|leader| view.has_full_disk(leader.store()));
    if view.has_full_disk(store) && !is_leader_full {
        return Err(Reason::Full);
    }
    has_claim(view, record, store)?;
    if !record.is_well(peer) {
        return Err(Reason::Unwell);
    }
    view.stores.get(store).map_or(Ok(()), |store| keeps_up(view, store))
}

/// Checks that the rules rank `store` at least as high as the current leader's store. An eviction overrides a leader
/// rule, but not a follower rule.
fn has_claim(view: &ClusterView<'_>, record: &RegionRecord, store: StoreId) -> Result<(), Reason> {
    let (Some(fit), Some(leader)) = (view.fit(record), record.leader) else { return Ok(()) };
    let enough = match view.no_leaders.contains(&leader.store()) {
        true => Claim::Voter,
        false => Claim::Leader,
    };
    match fit.claim(store) >= fit.claim(leader.store()).min(enough) {
        true => Ok(()),
        false => Err(Reason::Role),
    }
}

/// Checks that the store responds, and does not report being stopping, busy or slow.
fn keeps_up(view: &ClusterView<'_>, store: &StoreRecord) -> Result<(), Reason> {
    let Some(stats) = store.heartbeat.as_ref().map(|heartbeat| &heartbeat.stats) else {
        return Ok(());
    };
    match stats.slow_score {
        _ if stats.is_stopping => Err(Reason::Stopping),
        _ if view.is_silent(store.id()) => Err(Reason::Disconnected),
        _ if stats.is_busy => Err(Reason::Busy),
        score if score >= SLOW => Err(Reason::Slow(score)),
        _ => Ok(()),
    }
}

/// Checks that the slot is not reserved for a more urgent region.
fn is_its_turn(view: &ClusterView<'_>, record: &RegionRecord, place: Slot) -> Result<(), Reason> {
    match view.waiting.kept_for(place) {
        Some(need) if need < view.need(record) => Err(Reason::Kept),
        _ => Ok(()),
    }
}

/// Checks that the store is up and not being removed.
pub(crate) fn stays(view: &ClusterView<'_>, store: StoreId) -> Result<(), Reason> {
    match view.liveness(store) {
        Liveness::Up => Ok(()),
        Liveness::Disconnected => Err(Reason::Disconnected),
        Liveness::Down => Err(Reason::Down),
        Liveness::Offline => Err(Reason::Offline),
        Liveness::Tombstone => Err(Reason::Gone),
    }
}

/// Checks that the store's disk has space for `more_mib`. See the module docs.
fn has_space(view: &ClusterView<'_>, store: &StoreRecord, more_mib: u64) -> Result<(), Reason> {
    let Some(disk) = view.disk(store, more_mib) else { return Ok(()) };
    // A disk that is short of space may still take the empty regions of a new cluster.
    let too_little = if more_mib > 1 { DiskUsage::Short } else { DiskUsage::Full };
    let reports_too_little =
        store.heartbeat.as_ref().is_some_and(|it| it.stats.disk_usage() >= too_little);
    if reports_too_little || disk.available == 0 {
        return Err(Reason::Full);
    }
    let is_its_own = disk.own >= OWN_BYTES_MIN.min(disk.capacity / OWN_PART_MIN);
    let allowed = view.settings.low_space_ratio;
    match is_its_own && disk.used() > allowed {
        true => Err(Reason::LowSpace((allowed * 100.0).round() as u32)),
        false => Ok(()),
    }
}

/// Checks that the store is neither backed off nor at its limit of pending peers or snapshots.
fn takes_data(view: &ClusterView<'_>, store: &StoreRecord) -> Result<(), Reason> {
    let arriving = counted(view.operators.effect_on(store.id()).arriving);
    let reported = u64::try_from(view.regions.on(store.id()).pending.len()).unwrap_or(u64::MAX);
    if store.intake.rests(view.now, arriving) {
        return Err(Reason::Fails(store.intake.failures));
    }
    // The maximum, not the sum: a new learner is in both counts once its leader has reported it.
    let pending = arriving.max(reported);
    if pending >= u64::from(view.settings.max_pending_peer_count) {
        return Err(Reason::Pending(pending));
    }
    let stats = store.heartbeat.as_ref().map(|heartbeat| &heartbeat.stats);
    let snapshots = stats.map_or(0, |stats| {
        u64::from(stats.receiving_snap_count) + u64::from(stats.applying_snap_count)
    });
    let snapshots = snapshots.max(arriving);
    if snapshots >= u64::from(view.settings.max_snapshot_count) {
        return Err(Reason::Snapshots(snapshots));
    }
    Ok(())
}

fn within_limit(
    view: &ClusterView<'_>,
    store: StoreId,
    way: Way,
    record: &RegionRecord,
) -> Result<(), Reason> {
    let rate = view.rate(store, way);
    match view.limits.allows(store, way, record.weight(), rate, view.now) {
        true => Ok(()),
        false => Err(Reason::Limit(way, rate)),
    }
}

fn counted(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}
