//! Replica invariants: a replica is compared with its previous state, with the other replicas of its region and with
//! the other regions of its store.

use std::time::Duration;

use prost::Message as _;
use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};
use skerry_raftstore::engine::{ColumnFamily, keys};
use skerry_raftstore::peer::PeerStatus;

use super::*;
use crate::node::Node;
use crate::timeline::{Category, hooks};
use crate::trace::{Digest, Moment, Trace};

impl Invariants {
    /// Checks a replica on store `number` whose status has changed. `before` is the store's previous status for the
    /// same region, which may belong to an earlier peer.
    pub(super) fn check_replica(
        &mut self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        before: Option<&PeerStatus>,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let same_peer_before = before.filter(|before| before.peer.id == status.peer.id);
        if let Some(before) = same_peer_before {
            check_monotonic(node, before, status)?;
        }
        self.check_peer_location(node, status)?;
        if status.is_destroying {
            // It no longer acts for its region, and its status may be partly out of date.
            return Ok(());
        }

        // While a snapshot is being installed its index runs ahead, and later entries wait inside raft.
        let indexes_ascend = status.is_installing
            || status.truncated <= status.applied
                && status.applied <= status.commit
                && status.commit <= status.last_index;
        ensure(indexes_ascend, INDEXES_ASCEND, || describe_replica(node, status))?;

        let is_initialised = !status.region.peers.is_empty();
        if is_initialised && before.is_none_or(|before| !has_same_region(before, status)) {
            self.check_region(node, status)?;
        }
        let had_data = before.is_some_and(has_region_data);
        if has_region_data(status) && !had_data {
            check_created_durably(node, status)?;
        }

        let applied_before = same_peer_before.map_or(0, |before| before.applied);
        if status.applied > applied_before {
            self.check_applied_entries(node, applied_before, status)?;
        }

        if status.is_leader {
            self.check_leader(nodes, number, now, same_peer_before, status)?;
        }
        if status.is_leader && status.is_hibernating {
            self.check_hibernating_leader(nodes, number, status)?;
        }
        self.check_exclusive_lease(nodes, number, now, before, status)
    }

    /// Checks that a replica that has disappeared from a running store left a durable tombstone.
    pub(super) fn check_destroyed_replica(
        &mut self,
        node: &Node,
        before: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        self.destroyed.insert((node.number, before.peer.id));
        let state = durable_region_state(node, before.region.id);
        let is_tombstone = state.is_some_and(|state| state.state() == PeerState::Tombstone);
        ensure(is_tombstone, TOMBSTONE_DURABLE, || describe_replica(node, before))
    }

    /// Checks that the peer was never destroyed, and that its id was never seen in another region or on another store.
    fn check_peer_location(
        &mut self,
        node: &Node,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let was_destroyed = self.destroyed.contains(&(node.number, status.peer.id));
        ensure(!was_destroyed, TOMBSTONE_STAYS, || describe_replica(node, status))?;

        let location = (status.region.id, node.number);
        let first_location = *self.peer_locations.entry(status.peer.id).or_insert(location);
        ensure(first_location == location, UNIQUE_PEER_ID, || {
            let (region_id, store_number) = first_location;
            let replica = describe_replica(node, status);
            format!("{replica}; first seen in region {region_id} on store number {store_number}")
        })
    }

    /// Checks that all replicas agree on the region's metadata at this epoch, and that no store has two of its peers.
    fn check_region(&mut self, node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
        let region = &status.region;
        let epoch = region.epoch();
        let epoch_key = (region.id, epoch.version, epoch.conf_ver);
        let first_seen = self.regions_by_epoch.entry(epoch_key).or_insert_with(|| region.clone());
        ensure(**first_seen == **region, ONE_REGION_PER_EPOCH, || {
            format!(
                "{}: {} {} and elsewhere {} {}",
                node.id,
                region,
                region.bounds(),
                first_seen,
                first_seen.bounds()
            )
        })?;

        let mut stores: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        stores.sort_unstable();
        let stores_are_distinct = stores.windows(2).all(|pair| pair[0] != pair[1]);
        ensure(stores_are_distinct, ONE_PEER_PER_STORE, || describe_replica(node, status))
    }

    /// Compares newly applied entries with those that other replicas applied at the same indexes.
    fn check_applied_entries(
        &mut self,
        node: &Node,
        applied_before: u64,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let region_id = status.region.id;
        let fingerprints = self.applied.entry(region_id).or_default();
        let log = node.disk().log();
        let first = applied_before.max(status.truncated) + 1;
        for index in first..=status.applied {
            let entry = log.entry(region_id, index).expect("in-memory reads succeed");
            // The entry may have been compacted since it was applied.
            let Some(entry) = entry else { continue };

            let mut digest = Digest::default();
            digest.write_bytes(&entry.data);
            let fingerprint = EntryFingerprint {
                term: entry.term,
                digest: digest.value(),
                applied_in_term: status.term,
            };

            let first_seen = fingerprints.entry(index).or_insert(fingerprint);
            ensure(first_seen.is_same(&fingerprint), SAME_ENTRIES, || {
                let replica = describe_replica(node, status);
                format!("{replica}: index {index} has {fingerprint:?}, elsewhere {first_seen:?}")
            })?;
        }
        Ok(())
    }

    /// Checks that a leader is a voter and the only leader of its term, only appends, and commits only with a quorum.
    fn check_leader(
        &mut self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        before: Option<&PeerStatus>,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let leader = *self.leaders.entry((status.region.id, status.term)).or_insert(status.peer.id);
        ensure(leader == status.peer.id, ONE_LEADER, || {
            format!("{}, but peer {leader} led in this term", describe_replica(node, status))
        })?;
        let is_voter = !status.peer.is_learner();
        ensure(is_voter, LEADER_VOTES, || describe_replica(node, status))?;

        let same_leadership =
            before.filter(|before| before.is_leader && before.term == status.term);
        let Some(before) = same_leadership else {
            return self.check_new_leader(nodes, number, now, status);
        };

        ensure(before.last_index <= status.last_index, LEADER_APPENDS, || {
            describe_replica(node, status)
        })?;
        if before.commit < status.commit {
            check_commit_quorum(nodes, node, before, status)?;
        }
        Ok(())
    }

    /// Checks that a newly elected leader has all applied entries, and that no earlier leader still holds a lease.
    fn check_new_leader(
        &self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let fingerprints = self.applied.get(&status.region.id);
        // By log matching, it is enough to check the newest entry that was applied in an earlier term.
        let newest = fingerprints.and_then(|fingerprints| {
            fingerprints
                .iter()
                .rev()
                .find(|(_, fingerprint)| fingerprint.applied_in_term < status.term)
        });
        if let Some((index, fingerprint)) = newest.filter(|(index, _)| **index > status.truncated) {
            let entry =
                node.disk().log().entry(status.region.id, *index).expect("in-memory reads succeed");
            let has_entry = entry.as_ref().is_some_and(|entry| entry.term == fingerprint.term);
            ensure(has_entry, LEADER_COMPLETE, || {
                let term = entry.map(|entry| entry.term);
                format!(
                    "{}: index {index} has term {term:?}, applied elsewhere: {}",
                    describe_replica(node, status),
                    fingerprint.term
                )
            })?;
        }

        for other in nodes.iter().filter(|other| other.number != number) {
            let Some(other_status) = self.statuses[other.number].get(&status.region.id) else {
                continue;
            };
            // A replica that learns late that it won an earlier term cannot serve requests, so it does no harm.
            let has_older_lease =
                other_status.term < status.term && holds_lease(other, other_status, now);
            ensure(!has_older_lease, LEASE_BLOCKS_ELECTION, || {
                format!(
                    "{} while {}",
                    describe_replica(node, status),
                    describe_replica(other, other_status)
                )
            })?;
        }
        Ok(())
    }

    /// Checks that no replica on another store holds a lease on any key that this replica's lease covers.
    fn check_exclusive_lease(
        &self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        before: Option<&PeerStatus>,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let is_unchanged = before.is_some_and(|before| {
            before.lease == status.lease && before.region.bounds() == status.region.bounds()
        });
        if is_unchanged || !holds_lease(node, status, now) {
            return Ok(());
        }

        // Skip this store: the other statuses recorded for it may predate this turn.
        for other in nodes.iter().filter(|other| other.number != number) {
            for other_status in self.statuses[other.number].values() {
                let conflicts = holds_lease(other, other_status, now)
                    && other_status.region.bounds().overlaps(&status.region.bounds());
                ensure(!conflicts, ONE_LEASE, || {
                    format!(
                        "{} and {}",
                        describe_replica(node, status),
                        describe_replica(other, other_status)
                    )
                })?;
            }
        }
        Ok(())
    }
}

/// Whether two statuses have equal region metadata. Usually they share it, which is much faster to detect.
pub(super) fn has_same_region(before: &PeerStatus, status: &PeerStatus) -> bool {
    Arc::ptr_eq(&before.region, &status.region) || before.region == status.region
}

/// Whether a replica has its region's data and may act for it.
pub(super) fn has_region_data(status: &PeerStatus) -> bool {
    !status.region.peers.is_empty() && !status.is_installing
}

/// Checks that a replica that has just got its region's data would still exist after a power loss.
fn check_created_durably(node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
    let state = durable_region_state(node, status.region.id);
    // After a restart, a neighbour on another worker may absorb a frozen replica before that has had its first turn.
    let is_durable = state.is_some_and(|state| {
        state.state() == PeerState::Normal || state.is_region_gone && status.merge.is_some()
    });
    ensure(is_durable, CREATION_DURABLE, || describe_replica(node, status))
}

/// Checks that a replica's term, indexes and epoch never decrease, and that it votes once per term.
fn check_monotonic(
    node: &Node,
    before: &PeerStatus,
    status: &PeerStatus,
) -> Result<(), InvariantViolation> {
    let evidence = |name: &str, from: u64, to: u64| {
        format!("{name} from {from} to {to}: {}", describe_replica(node, status))
    };
    let counters = [
        (TERM_GROWS, "term", before.term, status.term),
        (COMMIT_GROWS, "commit", before.commit, status.commit),
        (APPLIED_GROWS, "applied", before.applied, status.applied),
        (TRUNCATED_GROWS, "truncated", before.truncated, status.truncated),
    ];
    for (invariant, name, from, to) in counters {
        ensure(from <= to, invariant, || evidence(name, from, to))?;
    }

    let from = before.region.epoch();
    let to = status.region.epoch();
    ensure(!to.is_stale(&from), EPOCH_GROWS, || {
        format!("{from} to {to}: {}", describe_replica(node, status))
    })?;

    let keeps_vote = before.term != status.term || before.vote == 0 || before.vote == status.vote;
    ensure(keeps_vote, VOTE_STAYS, || evidence("vote", before.vote, status.vote))
}

/// Checks that the entry at the leader's commit index is durable on a majority of voters. The membership may have
/// changed in the same turn, after the commit.
fn check_commit_quorum(
    nodes: &[Node],
    node: &Node,
    before: &PeerStatus,
    status: &PeerStatus,
) -> Result<(), InvariantViolation> {
    // A replica that has applied its own removal did acknowledge the entry, but has since deleted its log.
    let was_removed = |holder: &Node| {
        let state = durable_region_state(holder, status.region.id);
        state.is_some_and(|state| state.state() == PeerState::Tombstone)
    };
    let has_entry = |peer: &Peer| {
        let holder = nodes.iter().find(|node| node.id == peer.store());
        holder.is_some_and(|holder| {
            has_durable_entry(holder, status.region.id, status.commit) || was_removed(holder)
        })
    };

    // A joint configuration needs a majority of both halves. Otherwise the two are the same.
    let has_quorum = |region: &Region| {
        let outgoing = [PeerRole::Voter, PeerRole::DemotingVoter];
        let incoming = [PeerRole::Voter, PeerRole::IncomingVoter];
        [outgoing, incoming].iter().all(|roles| {
            let voters = region.peers.iter().filter(|peer| roles.contains(&peer.role()));
            let count = voters.clone().count();
            voters.filter(|peer| has_entry(peer)).count() > count / 2
        })
    };

    let is_committed = has_quorum(&status.region) || has_quorum(&before.region);
    ensure(is_committed, COMMIT_QUORUM, || describe_replica(node, status))
}

/// Whether a region's log would reach `index` after a power loss. An installed snapshot counts.
fn has_durable_entry(node: &Node, region_id: u64, index: u64) -> bool {
    let durable_log = node.disk().durable_log_state(region_id);
    let recorded_last_index = durable_log.state.map_or(0, |state| state.last_index);
    durable_log.last.unwrap_or(0).max(recorded_last_index) >= index
}

/// Returns the region state that would survive a power loss now.
fn durable_region_state(node: &Node, region_id: u64) -> Option<RegionLocalState> {
    let bytes = node.disk().get_durable(ColumnFamily::Raft, &keys::region_state(region_id))?;
    Some(RegionLocalState::decode(bytes).expect("stores write valid data"))
}

/// Whether the store has durably recorded that the whole region no longer exists, as after a merge.
pub(super) fn is_gone_durably(node: &Node, region_id: u64) -> bool {
    durable_region_state(node, region_id).is_some_and(|state| state.is_region_gone)
}

/// Whether the replica holds a leader lease that is valid by its own store's clock.
fn holds_lease(node: &Node, status: &PeerStatus, now: Moment) -> bool {
    // A paused store with a valid lease counts: it may resume and serve reads.
    let is_running = node.store.is_some();
    is_running && status.is_leader && status.lease.is_some_and(|until| node.clock_at(now) < until)
}

/// Counts and logs the events that a replica's change of status implies.
pub(super) fn count_events(
    trace: &mut Trace,
    now: Moment,
    node: &Node,
    before: Option<&PeerStatus>,
    status: &PeerStatus,
) {
    let Some(before) = before else {
        trace.log(now, node.id, || format!("new replica {}", describe_replica(node, status)));
        return;
    };

    let old_epoch = before.region.epoch();
    let new_epoch = status.region.epoch();
    let was_initialised = !before.region.peers.is_empty();
    let old_range = before.region.bounds();
    let new_range = status.region.bounds();
    let is_frozen =
        |status: &PeerStatus| status.merge.as_ref().is_some_and(|step| step.target().is_some());
    let is_modified = was_initialised && !has_same_region(before, status);
    let has_grown = is_modified && !old_range.encloses(&new_range);

    let events = [
        ("split", is_modified && !new_range.encloses(&old_range) && !before.is_installing),
        ("merge", has_grown && !status.is_installing),
        ("merge by snapshot", has_grown && status.is_installing),
        ("freeze by snapshot", before.is_installing && !is_frozen(before) && is_frozen(status)),
        ("thaw", is_frozen(before) && !is_frozen(status)),
        ("frozen replica notified of its removal", {
            is_frozen(status)
                && status.is_destroying
                && !before.is_destroying
                && !is_gone_durably(node, status.region.id)
        }),
        (
            "conf change",
            was_initialised && old_epoch.conf_ver < new_epoch.conf_ver && !before.is_installing,
        ),
        ("snapshot install", before.is_installing && !status.is_installing),
        ("truncation", before.truncated < status.truncated && !before.is_installing),
        ("election", status.is_leader && !before.is_leader),
        ("sleep", status.is_leader && status.is_hibernating && !before.is_hibernating),
        ("waking", status.is_leader && !status.is_hibernating && before.is_hibernating),
    ];
    for (name, _) in events.iter().filter(|(_, happened)| *happened) {
        trace.count(name);
        if !matches!(*name, "truncation" | "election" | "sleep" | "waking") {
            let region = &status.region;
            hooks::instant(now, Category::Region, node.id, || {
                format!("{name}: {region} {}", region.bounds())
            });
        }
    }

    let is_notable = status.is_leader != before.is_leader
        || old_epoch != new_epoch
        || status.is_installing != before.is_installing
        || before.truncated != status.truncated
        || before.is_hibernating != status.is_hibernating;
    if is_notable {
        trace.log(now, node.id, || describe_replica(node, status));
    }
}

/// Formats a replica's status as one line.
pub(crate) fn describe_replica(node: &Node, status: &PeerStatus) -> String {
    let role = if status.is_leader { "leads" } else { "follows" };
    let lease = match status.lease {
        None => String::new(),
        Some(Duration::MAX) => ", unlimited lease".to_string(),
        Some(end) => format!(", lease until {end:.6?} on its clock"),
    };
    let installing = if status.is_installing { ", installing" } else { "" };
    let hibernating = if status.is_hibernating { ", hibernating" } else { "" };
    let destroying = if status.is_destroying { ", destroying" } else { "" };
    let merge = status.merge.as_ref().map_or(String::new(), |step| {
        format!(", {:?} {}", step.kind(), step.other.clone().unwrap_or_default().region_id())
    });
    let flags = format!("{lease}{hibernating}{installing}{destroying}{merge}");

    format!(
        "{} {} {} {role}: term {}, vote {}, truncated {}, applied {}, commit {}, last {}{flags}",
        node.id,
        status.region,
        status.region.bounds(),
        status.term,
        status.vote,
        status.truncated,
        status.applied,
        status.commit,
        status.last_index,
    )
}
