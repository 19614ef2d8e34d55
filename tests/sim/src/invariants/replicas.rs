//! Replica invariants: a replica is compared with its previous state, with the other replicas of its region and with
//! the other regions of its store.

use std::collections::btree_map::Entry;

use skerry_proto::metapb::{Peer, PeerRole, Region};
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};
use skerry_raftstore::engine::{ColumnFamily, keys};
use skerry_raftstore::peer::PeerStatus;

use super::super::node::Node;
use super::super::trace::{Digest, Moment, Trace};
use super::*;

impl Invariants {
    pub(super) fn check_replica(
        &mut self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        before: Option<&PeerStatus>,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let same_peer = before.filter(|before| before.peer.id == status.peer.id);
        if let Some(before) = same_peer {
            check_monotonic(node, before, status)?;
        }
        self.check_peer_location(node, status)?;
        if status.is_destroying {
            // It no longer acts for its region, and its status may be partly out of date.
            return Ok(());
        }
        // While a snapshot is being installed its index runs ahead, and later entries wait inside raft.
        let ascend = status.is_installing
            || status.truncated <= status.applied
                && status.applied <= status.commit
                && status.commit <= status.last_index;
        ensure(ascend, INDEXES_ASCEND, || describe_replica(node, status))?;
        let is_initialised = !status.region.peers.is_empty();
        if is_initialised && before.is_none_or(|before| before.region != status.region) {
            self.check_region(node, status)?;
        }
        let was_whole = before.is_some_and(has_region_data);
        if has_region_data(status) && !was_whole {
            check_created_durably(node, status)?;
        }
        let applied_before = same_peer.map_or(0, |before| before.applied);
        if status.applied > applied_before {
            self.check_applied_entries(node, applied_before, status)?;
        }
        if status.is_leader {
            self.check_leader(nodes, number, now, same_peer, status)?;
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

    fn check_peer_location(
        &mut self,
        node: &Node,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let has_risen = self.destroyed.contains(&(node.number, status.peer.id));
        ensure(!has_risen, TOMBSTONE_STAYS, || describe_replica(node, status))?;
        let place = (status.region.id, node.number);
        let known = *self.peer_locations.entry(status.peer.id).or_insert(place);
        ensure(known == place, UNIQUE_PEER_ID, || {
            format!(
                "{}; known in region {} on store number {}",
                describe_replica(node, status),
                known.0,
                known.1
            )
        })
    }

    fn check_region(&mut self, node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
        let region = &status.region;
        let epoch = region.epoch();
        let shape = (region.id, epoch.version, epoch.conf_ver);
        let known = self.regions_by_epoch.entry(shape).or_insert_with(|| region.clone());
        ensure(**known == **region, ONE_REGION_PER_EPOCH, || {
            format!(
                "{}: {} {} and elsewhere {} {}",
                node.id,
                region,
                region.bounds(),
                known,
                known.bounds()
            )
        })?;
        let mut stores: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).collect();
        stores.sort_unstable();
        let is_once = stores.windows(2).all(|pair| pair[0] != pair[1]);
        ensure(is_once, ONE_PEER_PER_STORE, || describe_replica(node, status))
    }

    /// Compares newly applied entries with those that other replicas applied at the same indexes.
    fn check_applied_entries(
        &mut self,
        node: &Node,
        applied_before: u64,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let region_id = status.region.id;
        let known = self.applied.entry(region_id).or_default();
        let log = node.disk().log();
        let first = applied_before.max(status.truncated) + 1;
        for index in first..=status.applied {
            let entry = log.entry(region_id, index).expect("memory is read");
            // It may have been compacted since.
            let Some(entry) = entry else { continue };
            let mut digest = Digest::default();
            digest.write_bytes(&entry.data);
            let term = entry.term;
            let digest = digest.value();
            let mark = EntryFingerprint { term, digest, applied_in_term: status.term };
            match known.entry(index) {
                Entry::Vacant(vacant) => drop(vacant.insert(mark)),
                Entry::Occupied(first) => ensure(first.get().is_same(&mark), SAME_ENTRIES, || {
                    format!(
                        "{}: index {index} has {mark:?}, elsewhere {:?}",
                        describe_replica(node, status),
                        first.get()
                    )
                })?,
            }
        }
        Ok(())
    }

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
        let votes = !status.peer.is_learner();
        ensure(votes, LEADER_VOTES, || describe_replica(node, status))?;
        let led = before.filter(|before| before.is_leader && before.term == status.term);
        match led {
            Some(before) => {
                ensure(before.last_index <= status.last_index, LEADER_APPENDS, || {
                    describe_replica(node, status)
                })?;
            }
            None => {
                self.check_new_leader(nodes, number, now, status)?;
            }
        }
        let committed_more = led.is_some_and(|before| before.commit < status.commit);
        match led {
            Some(before) if committed_more => check_commit_quorum(nodes, node, before, status),
            _ => Ok(()),
        }
    }

    fn check_new_leader(
        &self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let known = self.applied.get(&status.region.id);
        // By log matching, it is enough to check the newest entry that was applied in an earlier term.
        let newest = known.and_then(|known| {
            known.iter().rev().find(|(_, mark)| mark.applied_in_term < status.term)
        });
        if let Some((index, mark)) = newest.filter(|(index, _)| **index > status.truncated) {
            let entry = node.disk().log().entry(status.region.id, *index).expect("memory is read");
            let has = entry.as_ref().is_some_and(|entry| entry.term == mark.term);
            ensure(has, LEADER_COMPLETE, || {
                let found = entry.map(|entry| entry.term);
                format!(
                    "{}: index {index} has term {found:?}, applied elsewhere: {}",
                    describe_replica(node, status),
                    mark.term
                )
            })?;
        }
        for other in nodes.iter().filter(|other| other.number != number) {
            let Some(held) = self.statuses[other.number].get(&status.region.id) else { continue };
            // A replica that learns late that it won an earlier term cannot serve requests, so it does no harm.
            let shuts_out = held.term < status.term && holds_lease(other, held, now);
            ensure(!shuts_out, LEASE_BLOCKS_ELECTION, || {
                format!(
                    "{} while {}",
                    describe_replica(node, status),
                    describe_replica(other, held)
                )
            })?;
        }
        Ok(())
    }

    fn check_exclusive_lease(
        &self,
        nodes: &[Node],
        number: usize,
        now: Moment,
        before: Option<&PeerStatus>,
        status: &PeerStatus,
    ) -> Result<(), InvariantViolation> {
        let node = &nodes[number];
        let is_same = before.is_some_and(|before| {
            before.lease == status.lease && before.region.bounds() == status.region.bounds()
        });
        if is_same || !holds_lease(node, status, now) {
            return Ok(());
        }
        for other in nodes {
            for held in self.statuses[other.number].values() {
                let is_other = (other.number, held.region.id) != (number, status.region.id);
                let overlaps = held.region.bounds().overlaps(&status.region.bounds());
                // Skip this store: the other statuses recorded for it may predate this turn.
                let is_both = is_other && other.number != number && overlaps;
                ensure(!is_both || !holds_lease(other, held, now), ONE_LEASE, || {
                    format!(
                        "{} and {}",
                        describe_replica(node, status),
                        describe_replica(other, held)
                    )
                })?;
            }
        }
        Ok(())
    }
}

/// Whether a replica has its region's data and may act for it.
pub(super) fn has_region_data(status: &PeerStatus) -> bool {
    !status.region.peers.is_empty() && !status.is_installing
}

fn check_created_durably(node: &Node, status: &PeerStatus) -> Result<(), InvariantViolation> {
    let state = durable_region_state(node, status.region.id);
    // After a restart, a neighbour on another worker may absorb a frozen replica before that has had its first turn.
    let is_born = state.is_some_and(|state| {
        state.state() == PeerState::Normal || state.is_region_gone && status.merge.is_some()
    });
    ensure(is_born, CREATION_DURABLE, || describe_replica(node, status))
}

/// Checks that a replica's term, indexes and epoch never decrease, and that it votes once per term.
fn check_monotonic(
    node: &Node,
    before: &PeerStatus,
    status: &PeerStatus,
) -> Result<(), InvariantViolation> {
    let told = |name: &str, from: u64, to: u64| {
        format!("{name} from {from} to {to}: {}", describe_replica(node, status))
    };
    let numbers = [
        (TERM_GROWS, "term", before.term, status.term),
        (COMMIT_GROWS, "commit", before.commit, status.commit),
        (APPLIED_GROWS, "applied", before.applied, status.applied),
        (TRUNCATED_GROWS, "truncated", before.truncated, status.truncated),
    ];
    for (invariant, name, from, to) in numbers {
        ensure(from <= to, invariant, || told(name, from, to))?;
    }
    let from = before.region.epoch();
    let to = status.region.epoch();
    ensure(!to.is_stale(&from), EPOCH_GROWS, || {
        format!("{from} to {to}: {}", describe_replica(node, status))
    })?;
    let stays = before.term != status.term || before.vote == 0 || before.vote == status.vote;
    ensure(stays, VOTE_STAYS, || told("vote", before.vote, status.vote))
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
    let left = |holder: &Node| {
        let state = durable_region_state(holder, status.region.id);
        state.is_some_and(|state| state.state() == PeerState::Tombstone)
    };
    let has = |peer: &Peer| {
        let holder = nodes.iter().find(|node| node.id == peer.store());
        let has = |holder| has_durable(holder, status.region.id, status.commit) || left(holder);
        holder.is_some_and(has)
    };
    // A joint configuration needs a majority of both halves. Otherwise the two are the same.
    let is_enough = |region: &Region| {
        let old = [PeerRole::Voter, PeerRole::DemotingVoter];
        let new = [PeerRole::Voter, PeerRole::IncomingVoter];
        [old, new].iter().all(|roles| {
            let voters = region.peers.iter().filter(|peer| roles.contains(&peer.role()));
            let count = voters.clone().count();
            voters.filter(|peer| has(peer)).count() > count / 2
        })
    };
    let enough = is_enough(&status.region) || is_enough(&before.region);
    ensure(enough, COMMIT_QUORUM, || describe_replica(node, status))
}

/// Whether a region's log would reach `index` after a power loss. An installed snapshot counts.
fn has_durable(node: &Node, region_id: u64, index: u64) -> bool {
    let kept = node.disk().durable_log_state(region_id);
    let state = kept.state.map_or(0, |state| state.last_index);
    kept.last.unwrap_or(0).max(state) >= index
}

/// Returns the region state that would survive a power loss now.
fn durable_region_state(node: &Node, region_id: u64) -> Option<RegionLocalState> {
    use prost::Message as _;
    let bytes = node.disk().get_durable(ColumnFamily::Raft, &keys::region_state(region_id))?;
    Some(RegionLocalState::decode(bytes).expect("a store wrote it"))
}

pub(super) fn is_gone_durably(node: &Node, region_id: u64) -> bool {
    durable_region_state(node, region_id).is_some_and(|state| state.is_region_gone)
}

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
        trace.log(now, node.id, || format!("begins {}", describe_replica(node, status)));
        return;
    };
    let from = before.region.epoch();
    let to = status.region.epoch();
    let is_known = !before.region.peers.is_empty();
    let had = before.region.bounds();
    let has = status.region.bounds();
    let is_frozen =
        |status: &PeerStatus| status.merge.as_ref().is_some_and(|step| step.target().is_some());
    let has_grown = is_known && !had.encloses(&has);
    let events = [
        ("split", is_known && !has.encloses(&had) && !before.is_installing),
        ("merge", has_grown && !status.is_installing),
        ("merge by snapshot", has_grown && status.is_installing),
        ("freeze by snapshot", before.is_installing && !is_frozen(before) && is_frozen(status)),
        ("thaw", is_frozen(before) && !is_frozen(status)),
        ("frozen replica told of its end", {
            is_frozen(status)
                && status.is_destroying
                && !before.is_destroying
                && !is_gone_durably(node, status.region.id)
        }),
        ("conf change", is_known && from.conf_ver < to.conf_ver && !before.is_installing),
        ("snapshot install", before.is_installing && !status.is_installing),
        ("truncation", before.truncated < status.truncated && !before.is_installing),
        ("election", status.is_leader && !before.is_leader),
        ("sleep", status.is_leader && status.is_hibernating && !before.is_hibernating),
        ("waking", status.is_leader && !status.is_hibernating && before.is_hibernating),
    ];
    for (name, _) in events.iter().filter(|(_, happened)| *happened) {
        trace.count(name);
    }
    let is_news = status.is_leader != before.is_leader
        || from != to
        || status.is_installing != before.is_installing
        || before.truncated != status.truncated
        || before.is_hibernating != status.is_hibernating;
    if is_news {
        trace.log(now, node.id, || describe_replica(node, status));
    }
}

/// Formats a replica's status as one line.
pub(crate) fn describe_replica(node: &Node, status: &PeerStatus) -> String {
    let role = if status.is_leader { "leads" } else { "follows" };
    let lease = status.lease.map_or(String::new(), |lease| format!(" lease {}", lease.as_micros()));
    let installing = if status.is_installing { " installing" } else { "" };
    let asleep = if status.is_hibernating { " asleep" } else { "" };
    let ending = if status.is_destroying { " ending" } else { "" };
    let merge = status.merge.as_ref().map_or(String::new(), |step| {
        format!(" {:?} {}", step.kind(), step.other.clone().unwrap_or_default().region_id())
    });
    let more = format!("{lease}{asleep}{installing}{ending}{merge}");
    format!(
        "{} {} {} t{} vote {} {role} truncated {} applied {} commit {} last {}{more}",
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
