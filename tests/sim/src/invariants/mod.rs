//! Invariants of the cluster, which must hold after every step regardless of faults.
//!
//! # How
//!
//! 1. After each actor turn, [`Invariants::check_store`] compares the replicas that may have changed with their
//!    previous state (`replicas`). No former leader on any store may have a lease (`leases`).
//! 2. Every message that a store sends goes through [`Invariants::check_sent_message`]: votes and acknowledged entries
//!    must be durable (`messages`).
//! 3. Periodically, [`Invariants::check_disks`] checks all disks, and `hibernation` checks hibernating replicas.
//! 4. In scheduler-driven runs, [`scheduler`] checks the scheduler's region records, decisions and instructions.
//! 5. In runs with transactions, [`records`] checks their writes, reads and outcomes, and [`cycles`] their deadlocks.
//!
//! A failure message begins with one of [`NAMES`]. This module remembers everything that it has observed on *any*
//! store, even after that store has lost it in a power failure.
//!
//! The checker never looks inside an actor, only at `Store::peer_statuses`, disks, messages and responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skerry_proto::metapb::Region;
use skerry_raftstore::peer::PeerStatus;
use skerry_raftstore::store::Store;

use super::node::Node;
use super::trace::{Moment, Trace};
use crate::timeline::hooks;

pub mod cycles;
mod disks;
mod hibernation;
mod leases;
mod messages;
pub mod records;
mod replicas;
pub mod scheduler;
pub(crate) mod zones;

pub(super) use self::disks::{apply_state, region_digests};
pub(super) use self::replicas::describe_replica;

/// One in this many checks of a store compares all of its replicas, to verify that it reports every change.
const CHECKS_PER_COMPARISON: u64 = 200;

/// A violated invariant.
#[derive(Clone, Debug)]
pub struct InvariantViolation {
    /// The invariant's text, one of [`NAMES`].
    pub invariant: &'static str,
    /// The observed state that violates the invariant.
    pub details: String,
}

impl std::fmt::Display for InvariantViolation {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "broken invariant `{}`: {}", self.invariant, self.details)
    }
}

/// Declares the invariants: a constant for each, and the list of all.
macro_rules! invariants {
    ($($name:ident = $text:literal;)*) => {
        $(pub(super) const $name: &str = $text;)*
        /// Every invariant, as failures name it.
        pub const NAMES: &[&str] = &[$($text),*];
    };
}

invariants! {
    // One replica over time.
    TERM_GROWS = "a replica's term never falls";
    VOTE_STAYS = "a replica votes once in a term";
    COMMIT_GROWS = "a replica's commit index never falls";
    APPLIED_GROWS = "a replica's applied index never falls";
    TRUNCATED_GROWS = "a replica's truncated index never falls";
    EPOCH_GROWS = "a region's epoch never falls on a replica";
    INDEXES_ASCEND = "truncated <= applied <= commit <= last";
    LEADER_APPENDS = "a leader's log never gets shorter in its term";
    LEADER_VOTES = "a leader is a voter of its region";
    // All replicas of a region.
    ONE_LEADER = "a term of a region has one leader";
    LEADER_COMPLETE = "a leader's log has every entry that was applied before its term";
    SAME_ENTRIES = "an applied entry is the same on all replicas";
    COMMIT_QUORUM = "a committed entry is durable on a majority";
    ONE_REGION_PER_EPOCH = "an epoch names one range and one set of peers";
    ONE_LEASE = "no two replicas hold a lease over the same key";
    LEASE_BLOCKS_ELECTION = "no replica becomes leader while another's lease is valid";
    NO_STALE_LEASE = "no replica would serve a lease read once it has a successor";
    SAME_DATA = "replicas at the same applied index have the same data";
    HIBERNATES_WHEN_CAUGHT_UP = "a leader hibernates only when its followers have caught up";
    WAKES_ON_SILENCE = "a replica wakes when a store it depends on is silent";
    WAKES_ON_SPACE = "a leader wakes when the full disk of a follower has space again";
    HANGING_LEADS_NOTHING = "a store whose disk hangs leads nothing that another could lead";
    // Stores and their regions.
    NO_OVERLAP = "regions of a store do not overlap";
    UNIQUE_PEER_ID = "a peer id belongs to one region on one store";
    ONE_PEER_PER_STORE = "a region has at most one peer on a store";
    TOMBSTONE_STAYS = "a destroyed replica never reappears";
    TOMBSTONE_DURABLE = "a destroyed replica's tombstone is durable";
    CREATION_DURABLE = "a new replica is durable before it acts";
    NO_DROPPED_REPLY = "every request is answered";
    // After a lost majority.
    BEST_SURVIVES = "a rebuilt region has the newest surviving data";
    // Disks.
    LOG_HAS_NO_GAP = "a log has all entries between its truncated and applied indexes";
    TRUNCATION_IS_SAFE = "a log is truncated only up to the durable applied index";
    APPLIED_IS_LOGGED = "an applied entry is in the log or in a snapshot";
    // Messages, responses and reports.
    VOTE_DURABLE = "a vote is sent after it is durable";
    APPEND_DURABLE = "entries are acknowledged after they are durable";
    SNAPSHOT_INSTALLED = "a snapshot is acknowledged after it is installed";
    CHANGE_KNOWN = "a replica with a membership change knows the previous one is committed";
    SENDER_IS_LOCAL = "a store sends messages only for its own replicas";
    ACK_MATCHES_LOG = "a write is acknowledged with the index and term of its entry";
    REPORTER_IS_LEADER = "a replica that reports a region leads it";
    // The scheduler, in scheduler-driven runs.
    EPOCH_KNOWN_GROWS = "the scheduler's view of a region never gets older";
    TERM_KNOWN_GROWS = "the leader that the scheduler knows of is never an older one";
    UNIQUE_IDS = "the scheduler allocates each id once";
    ADDED_ONCE = "a peer is added to its region once";
    BALANCE_AFTER_REPORTS = "balancing starts only after most regions have reported";
    ONE_OPERATOR = "a region has one operator at a time";
    VOTERS_STAY = "the scheduler removes no voter that is needed";
    VOTES_HAVE_DATA = "a learner is promoted only when it has the data";
    VOTERS_STAY_APART = "no operator spreads a region worse than the zones allow";
    ZONE_LOSS_SURVIVED = "every region serves while one zone is lost";
    TOMBSTONE_STORE_IS_EMPTY = "a store becomes a tombstone only when it has no voters";
    TIMESTAMPS_GROW = "timestamps grow over every restart";
    OLD_COPY_NOTICED = "a scheduler raises an alarm on an old copy of its disk, and only then";
    // A group of schedulers.
    BOOTSTRAPPED_ONCE = "a cluster is bootstrapped once";
    STATE_KEPT = "a scheduler's response reflects all earlier responses";
    LEADER_INSTRUCTS = "a deposed scheduler instructs no region";
    TIME_IS_SANE = "one wrong clock does not move the cluster's time";
    GROUP_HEALS = "a scheduler group recovers by itself";
    // Disaster recovery.
    COPY_HAS_ONE_HISTORY = "a restored or promoted cluster holds a state of one history";
    LOCATION_HAS_ONE_HISTORY = "no cluster extends the backups of another history";
    OWNER_STAYS = "a cluster loses its backup location only to a copy of itself";
    RECOVERY_POINT_RESTORES = "the recovery point of a healthy cluster can be restored";
    STANDBY_STAYS_WHOLE = "a complete standby can be promoted, and never to an older state";
    PROMOTED_KEEPS_WRITES = "a promoted cluster reopens with all its writes after a rollback of its scheduler";
    ONE_PRIMARY = "a primary becomes read-only if and only if its standby replaces it";
    BACKUPS_HEAL = "backups become healthy again by themselves";
    STANDBY_CATCHES_UP = "a standby catches up";
    // Transactions.
    COMMIT_AFTER_START = "a commit timestamp is above its start timestamp";
    ONE_COMMIT = "a timestamp of a key belongs to one transaction";
    ONE_COMMIT_TS = "a transaction commits all its keys at one timestamp";
    ONE_OUTCOME = "a transaction is not both committed and rolled back at a key";
    ALL_OR_NOTHING = "a transaction that commits one key is rolled back at none";
    PRIMARY_FIRST = "in two-phase commit the primary key is committed first";
    MIN_COMMIT_TS_RESPECTED = "no commit is below its lock's min_commit_ts";
    LOCK_IS_OPEN = "a lock's transaction has not ended at that key";
    MEMORY_LOCK_IS_CURRENT = "a lock in a leader's memory agrees with the stored data";
    MOVE_KEEPS_LOCKS = "a split or merge loses no pessimistic lock";
    SHARED_STAYS = "a key is not written under a shared lock";
    VALUE_IS_THERE = "the record of a long value has its value";
    NO_COMMIT_BELOW_READ = "nothing is committed at or below a timestamp that was read";
    READ_SEES_NEWEST = "a read shows the newest commit up to its timestamp";
    GC_KEEPS_VISIBLE_VERSIONS = "GC keeps every version visible at or above the safe point";
    OUTCOME_IS_FINAL = "a transaction's reported outcome never changes";
    MAX_TS_GROWS = "max_ts never falls while a store runs";
    NO_CYCLE = "lock waits on one store form no cycle";
    CYCLES_BREAK = "a cycle of waits is broken within a second";
    NO_FALSE_DEADLOCK = "a reported deadlock is a cycle of real waits";
    SNAPSHOT_ISOLATION = "every transaction sees a snapshot, and no update is lost";
    SERIALIZABLE = "the reads of a serializable transaction are true when it commits";
    COMMIT_WAITS_FOR_OLDER = "a commit waits for or pushes only older transactions";
    COMMIT_IS_VISIBLE = "the next snapshot includes an acknowledged commit";
    CLIENT_RESULTS_VALID = "transactional clients get valid results";
    FAILED_STORE_AVOIDED = "a client that has lost a request to a store sends it no other until a probe succeeds";
    RESTORE_IS_CORRECT = "a backup has deleted keys as they were, or names a gap";
    CHECKPOINT_IS_TRUE = "a checkpoint follows exactly the commits at or below it";
    MIRROR_IS_TRUE = "a mirror that is built from a watch equals the stores";
    // etcd tenants.
    PERMISSIONS_HOLD = "an acknowledged change of permissions holds on every store and under every leader";
    MATCHES_ETCD = "a response is what etcd would give at its revision";
    REAL_TIME = "a response's revision was the newest at some time during its call";
    REVISIONS_DENSE = "every revision has a change";
    ONE_REVISION = "each revision is a request of its own, or the end of a lease";
    WATCH_IS_COMPLETE = "a watcher has exactly its events up to the revision of a response";
    LEASE_LASTS = "no lease expires early";
    KEYS_END_WITH_LEASE = "no key outlives its lease";
    HISTORY_KEPT = "a tenant is compacted only on request, or beyond its retention";
    QUOTA_HOLDS = "a tenant stays within its quota";
    TENANT_STAYS_WHOLE = "a tenant's region is neither split nor merged";
    NO_ROW_LEFT = "a compacted tenant has no needless row, and knows its size";
    // During a long-lasting fault, and after everything has healed.
    LATENCY_BOUNDED = "a client unaffected by a fault is served within two seconds";
    FULL_MINORITY_STOPS_NOTHING = "a minority of full disks never stops writes";
    FULL_STORE_LAGS = "a full store leads nothing, and an exhausted one is sent no entries";
    CACHES_BOUNDED = "entries in memory stay within their budget";
    LOGS_BOUNDED = "a log is truncated even while a store is down";
    OUTAGE_SURVIVED = "every region has a leader and accepts writes while one store fails";
    IDLE_REGIONS_RECOVER = "regions elect leaders and catch up without a request";
    IDLE_CLUSTER_IS_QUIET = "an idle cluster stays quiet";
    // Any time.
    HEALTH_IS_TRUE = "a cluster that stays healthy serves every key, and can restore its backup";
    HEALTH_TOLERATES_A_LOSS = "while a cluster is healthy, every region can lose any one store";
    STORE_LIVES = "a store does not stop while its disk works";
}

/// Returns a violation of `invariant` unless `condition` holds. `evidence` is called only on failure.
pub(super) fn ensure(
    condition: bool,
    invariant: &'static str,
    evidence: impl FnOnce() -> String,
) -> Result<(), InvariantViolation> {
    if condition { Ok(()) } else { Err(InvariantViolation { invariant, details: evidence() }) }
}

/// Fails if a turn returned an error, which stops the store.
pub(super) fn ensure_store_alive(
    node: &Node,
    outcome: skerry_raftstore::Result<()>,
) -> Result<(), InvariantViolation> {
    let error = outcome.err();
    ensure(error.is_none(), STORE_LIVES, || format!("{} stops: {error:?}", node.id))
}

/// The fingerprint of a log entry, for comparing replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EntryFingerprint {
    term: u64,
    digest: u64,
    /// The term of the replica that applied it first: it was committed in that term at the latest. The entry's
    /// own term may be older, and leaders in between need not have it.
    applied_in_term: u64,
}

impl EntryFingerprint {
    /// Whether both fingerprints are of the same entry.
    fn is_same(&self, other: &EntryFingerprint) -> bool {
        (self.term, self.digest) == (other.term, other.digest)
    }
}

/// The observed history of all replicas, against which each new state is checked. A store's *number* is its index in
/// the list of nodes.
#[derive(Default)]
pub struct Invariants {
    /// The last status of each replica, by store and region. Cleared when the store stops.
    statuses: Vec<BTreeMap<u64, PeerStatus>>,
    /// The leader's peer id, by region and term.
    leaders: BTreeMap<(u64, u64), u64>,
    former_leaders: Vec<leases::FormerLeader>,
    /// Every entry that was applied somewhere, by region and index.
    applied: BTreeMap<u64, BTreeMap<u64, EntryFingerprint>>,
    /// The first metadata seen for each region id, `version` and `conf_ver`.
    regions_by_epoch: BTreeMap<(u64, u64, u64), Arc<Region>>,
    /// The region id and the store number with which each peer id was first seen.
    peer_locations: BTreeMap<u64, (u64, usize)>,
    /// The store number and the id of each destroyed peer.
    destroyed: BTreeSet<(usize, u64)>,
    /// The digest of a region's data and metadata, by region id and applied index.
    data_digests: BTreeMap<(u64, u64), u64>,
    /// The entries, by region and index, that a replica has ingested. A crash may leave one ahead of the applied index.
    ingested: BTreeSet<(u64, u64)>,
    /// When each hibernating replica was first seen hibernating, by store number, incarnation and region id.
    hibernating_since: BTreeMap<(usize, u64, u64), Moment>,
    /// Since when each store has had unapplied entries.
    unapplied_since: Vec<Option<Moment>>,
    /// When a store last heard from another, by the receiver's number and the sender's id.
    last_heard: BTreeMap<(usize, u64), Moment>,
    /// The number of calls of [`Invariants::check_store`].
    store_checks: u64,
}

impl Invariants {
    pub fn new(stores: usize) -> Invariants {
        Invariants {
            statuses: vec![BTreeMap::new(); stores],
            unapplied_since: vec![None; stores],
            ..Invariants::default()
        }
    }

    /// Starts tracking a store that has joined the cluster. It gets the next store number.
    pub fn add_store(&mut self) {
        self.statuses.push(BTreeMap::new());
        self.unapplied_since.push(None);
    }

    /// Returns the last status of each replica on a store.
    pub fn statuses(&self, number: usize) -> impl Iterator<Item = &PeerStatus> {
        self.statuses[number].values()
    }

    /// Returns since when a store has had unapplied entries.
    pub fn unapplied_since(&self, number: usize) -> Option<Moment> {
        self.unapplied_since[number]
    }

    /// Forgets a stopped store's replicas, so that their state after the restart is not compared with the old one.
    pub fn on_store_stopped(&mut self, number: usize) {
        self.statuses[number].clear();
        self.unapplied_since[number] = None;
        self.former_leaders.retain(|former| former.node != number);
    }

    /// Checks a store after an event. `changed` is the result of its `take_changed_statuses`.
    pub fn check_store(
        &mut self,
        nodes: &[Node],
        number: usize,
        changed: Vec<PeerStatus>,
        now: Moment,
        trace: &mut Trace,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let Some(store) = &node.store else { return Ok(()) };
        let dropped = node.replies.dropped();
        ensure(dropped == 0, NO_DROPPED_REPLY, || {
            format!("{} dropped {dropped} replies", node.id)
        })?;

        let destroyed_ids = self.destroyed_regions(number, store, &changed);
        if !changed.is_empty() || !destroyed_ids.is_empty() {
            self.check_changes(nodes, number, &destroyed_ids, changed, now, trace)?;
        }

        self.store_checks += 1;
        if self.store_checks.is_multiple_of(CHECKS_PER_COMPARISON) {
            let recorded: Vec<PeerStatus> = self.statuses(number).cloned().collect();
            assert_eq!(recorded, store.peer_statuses(), "{} has not reported a change", node.id);
        }
        Ok(())
    }

    /// Returns the regions whose replicas have disappeared from a store since its last check.
    fn destroyed_regions(&self, number: usize, store: &Store, changed: &[PeerStatus]) -> Vec<u64> {
        let known = &self.statuses[number];
        let created =
            changed.iter().filter(|status| !known.contains_key(&status.region.id)).count();
        if known.len() + created == store.peer_count() {
            return Vec::new();
        }

        let present: BTreeSet<u64> =
            store.peer_statuses().iter().map(|status| status.region.id).collect();
        known.keys().filter(|id| !present.contains(id)).copied().collect()
    }

    /// Checks and records the destroyed and the changed replicas of a store.
    fn check_changes(
        &mut self,
        nodes: &[Node],
        number: usize,
        destroyed_ids: &[u64],
        changed: Vec<PeerStatus>,
        now: Moment,
        trace: &mut Trace,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        for region_id in destroyed_ids {
            let before = self.statuses[number].remove(region_id).expect("a key of the map");
            self.check_destroyed_replica(node, &before)?;
            trace.count("destroy");
            hooks::replica_destroyed(now, node.id, *region_id);
            trace.log(now, node.id, || format!("{} is destroyed", before.region));
        }

        let mut has_new_role = !destroyed_ids.is_empty();
        let mut has_new_range = false;
        for status in changed {
            let before = self.statuses[number].get(&status.region.id);
            if before == Some(&status) {
                continue;
            }
            has_new_range |=
                before.is_none_or(|before| !replicas::has_same_region(before, &status));
            has_new_role |= before.is_none_or(|before| {
                before.is_leader != status.is_leader || before.term != status.term
            });
            let before = before.cloned();
            hooks::replica(now, node.id, &status);
            self.check_replica(nodes, number, now, before.as_ref(), &status)?;
            replicas::count_events(trace, now, node, before.as_ref(), &status);
            self.statuses[number].insert(status.region.id, status);
        }

        let has_unapplied_entries =
            self.statuses(number).any(|status| status.last_index > status.applied);
        let since = self.unapplied_since[number].unwrap_or(now);
        self.unapplied_since[number] = has_unapplied_entries.then_some(since);

        if has_new_role || has_new_range {
            self.find_former_leaders();
        }

        // A split or a merge changes several replicas at once, so compare ranges only after all are recorded.
        if has_new_range { self.check_no_overlap(node) } else { Ok(()) }
    }

    /// Checks that the key ranges of a store's initialised replicas are disjoint.
    fn check_no_overlap(&self, node: &Node) -> Result<(), InvariantViolation> {
        let statuses = &self.statuses[node.number];
        // The source of a merge exists for a moment after the target has taken its range, or has begun to install it.
        let is_absorbed = |status: &PeerStatus| {
            let Some(target) = status.merge.as_ref().and_then(|step| step.target()) else {
                return false;
            };
            let is_installing_source_range = |target: &PeerStatus| {
                target.is_installing && target.region.bounds().overlaps(&status.region.bounds())
            };
            statuses.get(&target.id).is_some_and(is_installing_source_range)
                || replicas::is_gone_durably(node, status.region.id)
        };

        let has_range =
            |status: &&PeerStatus| !status.region.peers.is_empty() && !is_absorbed(status);
        let mut replicas: Vec<_> = statuses.values().filter(has_range).collect();
        replicas.sort_by(|a, b| a.region.start_key.cmp(&b.region.start_key));
        for pair in replicas.windows(2) {
            let overlaps = pair[0].region.bounds().overlaps(&pair[1].region.bounds());
            ensure(!overlaps, NO_OVERLAP, || {
                format!(
                    "{} and {}",
                    describe_replica(node, pair[0]),
                    describe_replica(node, pair[1])
                )
            })?;
        }
        Ok(())
    }
}
