//! The disk states of this store and its peers, and the admission of writes that follows from them.
//!
//! | the best majority of a region's voters | writes that add data | others: deletes, commits, rollbacks |
//! | --- | --- | --- |
//! | enough, short | allowed | allowed |
//! | full | rejected | allowed: they need little space and free a lot |
//! | exhausted | rejected | rejected, except [range deletions](DiskSpace::admit_range_deletion) |
//!
//! 1. The store's disk monitor determines the local state ([`DiskSpace::set_local_usage`]).
//! 2. Stores send their state with every batch of raft messages ([`DiskSpace::on_report`]), several times a second even
//!    while all regions hibernate.
//! 3. The leader rejects a write before proposing it if it could not commit without a store that lacks space. Learners
//!    and silent stores do not count, and a joint configuration needs both of its majorities. A follower whose
//!    snapshot does not fit counts as full.
//! 4. Whatever leaders send, a full store appends entries only within a budget ([`DiskSpace::charge_append`]).
//!
//! **Invariant.** A rejected write has certainly not happened. Checked by
//! `a_leader_with_a_full_disk_refuses_new_data_without_proposing_it`.
//!
//! **Invariant.** A minority of full disks never stops writes. Checked by `swarm_seeds_hold`.
//!
//! This module does not keep admitted writes away from the full stores. Leaders do (`peer/full_disk.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_proto::metapb::{DiskUsage, Peer, Region};
use skerry_proto::types::{PeerId, RegionId, StoreId};

use crate::config::RaftConfig;
use crate::message::reply::Refusal;
use crate::planted::planted_bug;
use crate::region::has_quorum;

/// A store counts as silent after this many election timeouts without a report.
const SILENT_AFTER_TIMEOUTS: u64 = 2;
/// The last report of a silent store is kept this much longer. The store may have left the cluster.
const REPORT_RETENTION: Duration = Duration::from_secs(60);

/// The largest write of a range deletion that exhausted disks accept. Leaders still send them a backlog of this size.
pub const EXHAUSTED_DELETION_BYTES_MAX: usize = 256 << 10;

/// An entry is written to the raft log, to the data engine's write-ahead log, and to a table.
const WRITE_AMPLIFICATION: u64 = 3;
/// An append stays charged for one to two such periods. A disk check sees its cost only once it has been applied.
const CHARGE_PERIOD: Duration = Duration::from_secs(5);

/// How many bytes of a full disk the entries from leaders may take, as of the last disk check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendLimits {
    /// The budget that all replicas share.
    pub general: u64,
    /// An extra budget for replicas that have caught up, so that the backlog of others does not stop their deletes.
    pub caught_up: u64,
}

/// The space that a store has for receiving a snapshot.
///
/// Installing a snapshot makes no second copy: the engine takes over its tables as hard links. But the data that they
/// replace is freed only by compactions that rewrite them, so the largest table must fit once more. That copy is
/// temporary, and may use the space that is kept free for such work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// The bytes that snapshots may take.
    pub free_bytes: u64,
    /// The further bytes that only compactions may take.
    pub compaction_bytes: u64,
}

impl SnapshotSpace {
    /// The space of a disk that is not monitored.
    pub const UNLIMITED: SnapshotSpace =
        SnapshotSpace { free_bytes: u64::MAX, compaction_bytes: u64::MAX };

    /// Returns the size of the largest snapshot that fits, if none of its tables exceeds `table_bytes_max`.
    pub fn bytes_max(self, table_bytes_max: u64) -> u64 {
        let Some(total) = self.free_bytes.checked_add(self.compaction_bytes) else {
            return self.free_bytes;
        };
        self.free_bytes.min(total - table_bytes_max.min(total.div_ceil(2)))
    }
}

/// Disk space promised to recent appends, which the last disk check may not have seen.
#[derive(Default)]
struct Charges {
    /// The number of the current [`CHARGE_PERIOD`] on the monotonic clock.
    period: u64,
    /// The bytes charged in the current period.
    current: u64,
    /// The bytes charged in the period before it.
    previous: u64,
}

impl Charges {
    /// Adds `bytes`, unless that would exceed `limit`. Returns whether they were added.
    fn try_add(&mut self, bytes: u64, limit: u64, now: MonotonicTime) -> bool {
        let period = now.as_secs() / CHARGE_PERIOD.as_secs();
        if period > self.period {
            let previous = if period == self.period + 1 { self.current } else { 0 };
            *self = Charges { period, current: 0, previous };
        }

        let fits = self.previous + self.current + bytes <= limit;
        if fits {
            self.current += bytes;
        }
        fits
    }
}

/// The [`AppendLimits`], if any, and the charges against each of the two limits.
#[derive(Default)]
struct AppendBudget {
    limits: Option<AppendLimits>,
    general: Charges,
    caught_up: Charges,
}

/// Why a write is not admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoSpace {
    /// Too few voters respond and have space. The lists are store ids.
    InMajority { full: Vec<u64>, silent: Vec<u64> },
    /// A majority has space, but the leader has none at all. It is about to transfer its leadership.
    OnLeader(RegionId),
}

/// The ids of the stores without which a region has no majority.
struct Shortage {
    full: Vec<u64>,
    silent: Vec<u64>,
}

/// The disk state that another store last reported.
struct Report {
    usage: DiskUsage,
    received_at: MonotonicTime,
}

/// The disk states of this store and its peers.
pub struct DiskSpace {
    store_id: StoreId,
    /// The [`DiskUsage`] of this store, as its wire value.
    local_usage: AtomicI32,
    build_bytes_max: AtomicU64,
    snapshot_space: Mutex<SnapshotSpace>,
    append_budget: Mutex<AppendBudget>,
    /// Whether any of `reports` is full or exhausted. Lets almost all writes skip the mutex.
    is_any_other_full: AtomicBool,
    reports: Mutex<BTreeMap<StoreId, Report>>,
    /// How many times another store has reported more space than its full or exhausted disk had before.
    recoveries: AtomicU64,
    /// The followers of this store's leaders that cannot catch up, because their snapshots do not fit.
    without_snapshot_space: Mutex<BTreeSet<PeerId>>,
    /// The time without a report after which a store counts as silent.
    silent_after: Duration,
    refused_writes: AtomicU64,
    clock: Arc<dyn Clock>,
}

impl DiskSpace {
    /// Creates an instance that is not connected to any replica. A running store's instance comes from its handle.
    pub fn new(store_id: StoreId) -> Arc<DiskSpace> {
        DiskSpace::with_config(store_id, &RaftConfig::default(), Arc::new(SystemClock))
    }

    /// Creates the instance of a store. It assumes enough space until the disk is first checked.
    pub(crate) fn with_config(
        store_id: StoreId,
        config: &RaftConfig,
        clock: Arc<dyn Clock>,
    ) -> Arc<DiskSpace> {
        Arc::new(DiskSpace {
            store_id,
            local_usage: AtomicI32::new(DiskUsage::Enough.into()),
            build_bytes_max: AtomicU64::new(u64::MAX),
            snapshot_space: Mutex::new(SnapshotSpace::UNLIMITED),
            append_budget: Mutex::default(),
            is_any_other_full: AtomicBool::new(false),
            reports: Mutex::default(),
            recoveries: AtomicU64::new(0),
            without_snapshot_space: Mutex::default(),
            silent_after: Duration::from_millis(SILENT_AFTER_TIMEOUTS * config.election_ms()),
            refused_writes: AtomicU64::new(0),
            clock,
        })
    }

    /// The state of this store's disk.
    pub fn local_usage(&self) -> DiskUsage {
        DiskUsage::try_from(self.local_usage.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// Records the state of this store's disk.
    pub fn set_local_usage(&self, usage: DiskUsage) {
        self.local_usage.store(usage.into(), Ordering::Relaxed);
    }

    /// The space for the snapshots that this store receives.
    pub fn snapshot_space(&self) -> SnapshotSpace {
        *self.snapshot_space.lock()
    }

    pub fn set_snapshot_space(&self, space: SnapshotSpace) {
        *self.snapshot_space.lock() = space;
    }

    /// How large a snapshot this store can build.
    pub(crate) fn build_bytes_max(&self) -> u64 {
        self.build_bytes_max.load(Ordering::Relaxed)
    }

    pub fn set_build_bytes_max(&self, bytes: u64) {
        self.build_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// Records whether a follower waits for a snapshot that does not fit on its disk or on this one.
    pub(crate) fn set_lacks_snapshot_space(&self, follower: PeerId, lacks_space: bool) {
        let mut followers = self.without_snapshot_space.lock();
        if lacks_space {
            followers.insert(follower);
        } else {
            followers.remove(&follower);
        }
    }

    /// Returns the followers of this store's leaders that wait for a snapshot that does not fit.
    pub fn followers_without_snapshot_space(&self) -> Vec<PeerId> {
        self.without_snapshot_space.lock().iter().copied().collect()
    }

    /// Records the result of a disk check. Recent appends stay charged.
    pub fn set_append_limits(&self, limits: Option<AppendLimits>) {
        self.append_budget.lock().limits = limits;
    }

    /// Charges entries that a full store has received. Returns `false`, and charges nothing, if they do not fit.
    pub fn charge_append(&self, entry_bytes: u64, is_caught_up: bool) -> bool {
        let mut budget = self.append_budget.lock();
        let Some(limits) = budget.limits else { return true };
        let bytes = entry_bytes * WRITE_AMPLIFICATION;
        let now = self.clock.monotonic();

        budget.general.try_add(bytes, limits.general, now)
            || (is_caught_up && budget.caught_up.try_add(bytes, limits.caught_up, now))
    }

    /// Records the state that another store reported.
    pub fn on_report(&self, store_id: StoreId, usage: DiskUsage) {
        let now = self.clock.monotonic();
        let mut reports = self.reports.lock();
        let former = reports.insert(store_id, Report { usage, received_at: now });
        if former.as_ref().is_some_and(|former| former.usage > usage.max(DiskUsage::Short)) {
            self.recoveries.fetch_add(1, Ordering::SeqCst);
        }

        if former.is_none() || usage >= DiskUsage::Full || self.is_any_other_full() {
            let age_max = self.silent_after + REPORT_RETENTION;
            reports.retain(|_, report| now.saturating_sub(report.received_at) < age_max);
            let is_any_full = reports.values().any(|report| report.usage >= DiskUsage::Full);
            self.is_any_other_full.store(is_any_full, Ordering::Relaxed);
        }
    }

    /// A number that grows whenever a paused follower may have become able to take entries.
    pub(crate) fn recoveries(&self) -> u64 {
        self.recoveries.load(Ordering::SeqCst)
    }

    /// Whether another store has reported a full or exhausted disk.
    pub fn is_any_other_full(&self) -> bool {
        self.is_any_other_full.load(Ordering::Relaxed)
    }

    /// Whether no other store has reported more space than this one has.
    pub(crate) fn are_all_others_as_full(&self) -> bool {
        let local_usage = self.local_usage();
        self.reports.lock().values().all(|report| report.usage >= local_usage)
    }

    /// The last known state of a store's disk. An unknown store is assumed to have space.
    pub fn usage_of(&self, store_id: StoreId) -> DiskUsage {
        if store_id == self.store_id {
            return self.local_usage();
        }
        self.reports.lock().get(&store_id).map_or(DiskUsage::Enough, |report| report.usage)
    }

    /// How many writes were refused because no majority had space.
    pub fn refused_writes(&self) -> u64 {
        self.refused_writes.load(Ordering::Relaxed)
    }

    /// Rejects a write that could not commit without a disk that is `refused_from` or worse. `region` returns the
    /// write's region if this store leads it.
    pub fn admit(
        &self,
        refused_from: DiskUsage,
        region: impl FnOnce() -> Option<Arc<Region>>,
    ) -> Result<(), NoSpace> {
        let local_usage = self.local_usage();
        if local_usage < refused_from && !self.is_any_other_full() {
            return Ok(());
        }
        let Some(region) = region() else { return Ok(()) };

        if let Some(Shortage { full, silent }) =
            self.shortage(&region, |_, usage| usage >= refused_from)
        {
            self.refused_writes.fetch_add(1, Ordering::Relaxed);
            return Err(NoSpace::InMajority { full, silent });
        }

        // A full leader has space for the few writes before its transfer. An exhausted leader does not.
        if local_usage == DiskUsage::Exhausted {
            return Err(NoSpace::OnLeader(region.region_id()));
        }
        Ok(())
    }

    /// Admits a write of a range deletion. A small one may use a majority of exhausted disks, within their budgets for
    /// appends, because nothing else lets a client free them.
    pub fn admit_range_deletion(
        &self,
        bytes: usize,
        region: Option<Arc<Region>>,
    ) -> Result<(), NoSpace> {
        let Some(region) = region else { return Ok(()) };

        let shortage = self.shortage(&region, |_, usage| usage == DiskUsage::Exhausted);
        if shortage.is_some() && bytes <= EXHAUSTED_DELETION_BYTES_MAX {
            // Followers charge the entry when they receive it.
            let is_caught_up = true;
            if self.local_usage() < DiskUsage::Exhausted
                || self.charge_append(bytes as u64, is_caught_up)
            {
                return Ok(());
            }
        }

        self.admit(DiskUsage::Exhausted, || Some(region))
    }

    /// Rejects a write that could not commit without a replica that is stalled for lack of space.
    pub(crate) fn admit_without(
        &self,
        region: &Region,
        is_stalled: impl Fn(&Peer) -> bool,
    ) -> Result<(), Refusal> {
        let Some(Shortage { full, silent }) = self.shortage(region, |voter, _| is_stalled(voter))
        else {
            return Ok(());
        };

        self.refused_writes.fetch_add(1, Ordering::Relaxed);
        Err(Refusal::DiskFull { full, silent })
    }

    /// Returns the full and the silent voters, if some voter lacks space and the remaining ones are not a majority.
    fn shortage(
        &self,
        region: &Region,
        lacks_space: impl Fn(&Peer, DiskUsage) -> bool,
    ) -> Option<Shortage> {
        let mut full = Vec::new();
        let mut silent = Vec::new();
        for voter in region.peers.iter().filter(|peer| !peer.is_learner()) {
            let mut usage = self.recent_usage_of(voter.store());
            if self.without_snapshot_space.lock().contains(&voter.peer_id()) {
                usage = usage.map(|usage| usage.max(DiskUsage::Full));
            }

            match usage {
                None => silent.push(voter.store_id),
                Some(usage) if lacks_space(voter, usage) => full.push(voter.store_id),
                Some(_) => {}
            }
        }

        // Without a full disk, a lack of voters is for raft to handle.
        let can_store =
            |peer: &Peer| !full.contains(&peer.store_id) && !silent.contains(&peer.store_id);
        let is_admitted = full.is_empty() || has_quorum(region, can_store);
        planted_bug!(OneFullDiskRefuses, let is_admitted = full.is_empty());
        if is_admitted { None } else { Some(Shortage { full, silent }) }
    }

    /// Returns the state of a store's disk, or `None` if the store is silent.
    fn recent_usage_of(&self, store_id: StoreId) -> Option<DiskUsage> {
        if store_id == self.store_id {
            return Some(self.local_usage());
        }

        let reports = self.reports.lock();
        let report = reports.get(&store_id)?;
        let age = self.clock.monotonic().saturating_sub(report.received_at);
        (age < self.silent_after).then_some(report.usage)
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::time::ManualClock;
    use skerry_proto::metapb::DiskUsage::{Enough, Exhausted, Full, Short};
    use skerry_proto::metapb::PeerRole::{self, DemotingVoter, IncomingVoter, Learner, Voter};

    use super::*;

    /// Returns what store 1 knows about stores 1 to n with these disks.
    fn space_with(disks: &[DiskUsage], clock: &ManualClock) -> Arc<DiskSpace> {
        let clock = Arc::new(clock.clone());
        let space = DiskSpace::with_config(StoreId::new(1), &RaftConfig::default(), clock);
        space.set_local_usage(disks[0]);
        for (store, usage) in (1..).zip(disks).skip(1) {
            space.on_report(StoreId::new(store), *usage);
        }
        space
    }

    fn region(roles: &[PeerRole]) -> Option<Arc<Region>> {
        let peer = |(store_id, role): (u64, &PeerRole)| Peer {
            id: store_id,
            store_id,
            role: (*role).into(),
        };
        let peers = (1..).zip(roles).map(peer).collect();
        Some(Arc::new(Region { id: 7, peers, ..Region::default() }))
    }

    /// Returns whether a put and a delete are admitted.
    fn admitted(disks: &[DiskUsage], roles: &[PeerRole]) -> [bool; 2] {
        let space = space_with(disks, &ManualClock::default());
        [Full, Exhausted].map(|refused_from| space.admit(refused_from, || region(roles)).is_ok())
    }

    #[test]
    fn a_write_needs_a_majority_with_space() {
        let cases: [(&[DiskUsage], [bool; 2]); 10] = [
            (&[Short], [true, true]),
            (&[Full], [false, true]),
            (&[Exhausted], [false, false]),
            (&[Enough, Full], [false, true]),
            (&[Full, Short, Enough], [true, true]),
            (&[Enough, Enough, Exhausted], [true, true]),
            (&[Enough, Full, Exhausted], [false, true]),
            (&[Enough, Exhausted, Exhausted], [false, false]),
            (&[Enough, Enough, Enough, Full, Exhausted], [true, true]),
            (&[Enough, Enough, Full, Full, Full], [false, true]),
        ];

        for (disks, expected) in cases {
            assert_eq!(admitted(disks, &vec![Voter; disks.len()]), expected, "{disks:?}");
        }
    }

    #[test]
    fn learners_do_not_count_and_a_joint_configuration_needs_both_majorities() {
        assert_eq!(admitted(&[Enough, Full, Full], &[Voter, Learner, Learner]), [true, true]);
        assert_eq!(admitted(&[Enough, Full, Enough], &[Voter, Voter, Learner]), [false, true]);

        let joint = [Voter, Voter, DemotingVoter, IncomingVoter];
        assert_eq!(admitted(&[Enough, Enough, Full, Full], &joint), [true, true]);
        assert_eq!(admitted(&[Enough, Full, Full, Enough], &joint), [false, true]);
        assert_eq!(admitted(&[Enough, Full, Enough, Full], &joint), [false, true]);
    }

    #[test]
    fn a_full_and_a_silent_store_of_three_are_both_named_and_deletes_go_on() {
        let clock = ManualClock::default();
        let space = space_with(&[Enough, Full, Enough], &clock);
        let three = || region(&[Voter; 3]);

        clock.advance_ms(2_000);
        space.on_report(StoreId::new(2), Full);
        let refusal = NoSpace::InMajority { full: vec![2], silent: vec![3] };
        assert_eq!(space.admit(Full, three), Err(refusal));
        assert_eq!(space.admit(Exhausted, three), Ok(()));
        assert_eq!(space.refused_writes(), 1);

        clock.advance_ms(62_000);
        space.on_report(StoreId::new(3), Enough);
        assert!(!space.is_any_other_full(), "store 2 may have left");
    }

    #[test]
    fn appends_stay_charged_across_disk_checks_and_a_backlog_leaves_space_for_deletes() {
        let clock = ManualClock::default();
        let space = space_with(&[Full], &clock);
        assert!(space.charge_append(1 << 40, false), "no limits are set");

        let limits = Some(AppendLimits { general: 300, caught_up: 30 });
        space.set_append_limits(limits);
        assert!(!space.charge_append(101, false));
        assert!(space.charge_append(100, false));

        clock.advance_ms(5_000);
        space.set_append_limits(limits);
        assert!(!space.charge_append(1, false));
        assert!(space.charge_append(10, true));
        assert!(!space.charge_append(1, true));

        clock.advance_ms(5_000);
        assert!(space.charge_append(100, false));
    }

    #[test]
    fn a_snapshot_must_fit_once_and_its_largest_table_must_fit_a_compaction() {
        let space = SnapshotSpace { free_bytes: 1_000, compaction_bytes: 200 };
        assert_eq!(space.bytes_max(200), 1_000);
        assert_eq!(space.bytes_max(300), 900);
        assert_eq!(space.bytes_max(u64::MAX), 600);
        assert_eq!(SnapshotSpace { free_bytes: 150, ..space }.bytes_max(u64::MAX), 150);
        assert_eq!(SnapshotSpace::UNLIMITED.bytes_max(u64::MAX), u64::MAX);
    }

    #[test]
    fn a_full_store_notices_when_another_has_more_space() {
        let space = space_with(&[Full, Full, Exhausted], &ManualClock::default());
        assert!(space.are_all_others_as_full());
        space.on_report(StoreId::new(3), Enough);
        assert!(!space.are_all_others_as_full());
    }

    #[test]
    fn an_exhausted_leader_leaves_writes_to_its_successor() {
        let space = space_with(&[Exhausted, Enough, Enough], &ManualClock::default());
        let refusal = NoSpace::OnLeader(RegionId::new(7));
        assert_eq!(space.admit(Full, || region(&[Voter; 3])), Err(refusal));
        assert_eq!(space.admit(Full, || None), Ok(()), "a follower has a refusal of its own");
    }
}
