//! Promises that a store must keep across a restart, because others have acted on them.

use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use skerry_proto::mergepb::{Step, step};
use skerry_proto::raft_serverpb::{PeerState, RegionLocalState};

use super::*;

impl Cluster {
    /// Returns the ticks until an otherwise isolated replica would vote for `candidate`.
    fn ticks_until_it_votes(&mut self, voter: metapb::Peer, candidate: metapb::Peer) -> usize {
        let mut ask = Message { from: candidate.id, to: voter.id, ..Default::default() };
        ask.set_msg_type(MessageType::MsgRequestPreVote);
        (ask.term, ask.index, ask.log_term) = (90, 900, 80);
        let request = RaftMessage {
            region_id: 1,
            from_peer: Some(candidate),
            to_peer: Some(voter),
            message: ask.write_to_bytes().expect("no required fields").into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            ..RaftMessage::default()
        };
        let is_vote = |sent: &RaftMessage| {
            let response = Message::parse_from_bytes(&sent.message).expect("raft has made it");
            response.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !response.reject
        };
        let votes = |ticks: &usize| {
            self.run(usize::from(*ticks > 0));
            let store = &mut self.machine(voter.store_id).store;
            store.receive(request.clone());
            turn_all(store).expect("nothing fails");
            store.take_sent().iter().any(is_vote)
        };
        (0..100).find(votes).expect("it votes at last")
    }
}

/// A lease may depend on its last message before the restart, even if the replica had persisted nothing.
#[test]
fn a_store_that_was_restarted_lets_a_lease_end_before_it_votes() {
    let mut cluster = Cluster::with_leader(4, 3);
    let (leader, status) = cluster.leader(1);
    let [voter, candidate] =
        [leader % 3 + 1, (leader + 1) % 3 + 1].map(|store| peer(10 + store, store));
    cluster.cut_off_only(&[1, 2, 3, 4]);
    cluster.restart(voter.store_id);
    let ticks = cluster.ticks_until_it_votes(voter, candidate);
    let lease = config().election_ticks - 1;
    assert!(ticks > lease && ticks <= config().election_ticks, "after {ticks} ticks: {status:?}");

    cluster.restart(4);
    cluster.run(4);
    let ticks = 4 + cluster.ticks_until_it_votes(peer(14, 4), candidate);
    assert!(ticks > lease && ticks <= config().election_ticks, "after {ticks} ticks");
}

/// Without pre-vote it would return with a higher term and depose the leader.
#[test]
fn a_follower_that_was_away_does_not_unseat_its_leader() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, before) = cluster.leader(1);
    cluster.cut_off_only(&[leader % 3 + 1]);
    cluster.run(60);
    cluster.cut_off_only(&[]);
    cluster.run(20);
    let (now, status) = cluster.leader(1);
    assert_eq!((now, status.term), (leader, before.term));
}

/// A vote that bypasses entries waiting for a slow disk must still never be cast twice.
#[test]
fn a_vote_that_overtakes_entries_is_on_the_disk_before_it_leaves() {
    let mut cluster = Cluster::with_little_credit();
    let (store, before) = cluster.leader(1);
    let slow = store % 3 + 1;

    cluster.hang(slow, |actor| matches!(actor, Actor::Applier(_)));
    let _answers = cluster.overload();
    cluster.cut_off_only(&[store]);
    cluster.run(60);

    let voted = cluster.machines[&slow].store.peer_statuses().remove(0);
    assert!(voted.term > before.term && voted.vote != 0, "{voted:?}");

    cluster.cut_off_only(&[1, 2, 3]);
    cluster.restart(slow);
    cluster.settle();

    let found = cluster.machines[&slow].store.peer_statuses().remove(0);
    assert_eq!((found.term, found.vote), (voted.term, voted.vote));
}

/// The region state that would survive a power loss now.
fn region_after_power_loss(machine: &Machine, region_id: u64) -> Option<RegionLocalState> {
    let engine = machine.engine.crash(0);
    let key = crate::engine::keys::region_state(region_id);
    let stored = engine.get(ColumnFamily::Raft, &key).expect("in memory");
    stored.map(|state| RegionLocalState::decode(state).expect("the store has written it"))
}

/// Others rely on it at once: a new member may complete a quorum, and a split's child may acknowledge writes.
#[test]
fn a_change_of_the_region_is_durable_as_soon_as_it_is_applied() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, status) = cluster.leader(1);
    let removed = leader % 3 + 1;

    let split = cluster.begin_admin(1, split_command("m", 2));
    cluster.settle();
    done(split.try_recv().expect("it is applied"));

    for machine in cluster.machines.values() {
        for (region_id, bounds) in [(1, "[m, ∞)"), (2, "[, m)")] {
            let state = region_after_power_loss(machine, region_id).expect("it was born");
            let region = state.region.expect("a state has a region");
            assert_eq!(region.bounds().to_string(), bounds);
        }
    }

    // A write is applied in the same batch as the change, which must still be synced.
    let leaving = peer(10 + removed, removed);
    cluster.stop_applying(leader, 1);
    let change = cluster.begin_admin(1, change_one(ConfChangeType::RemoveNode, leaving));
    cluster.settle();
    let _written = cluster.begin_put(1, "x", "1");
    cluster.settle();
    cluster.hanging = None;
    cluster.settle();
    done(change.try_recv().expect("it is applied"));

    for (store, machine) in &cluster.machines {
        let state = region_after_power_loss(machine, 1).expect("it was there");
        assert_eq!(state.state() == PeerState::Tombstone, *store == removed, "store {store}");
        let epoch = state.region.expect("a state has a region").epoch();
        assert_eq!(epoch.conf_ver, status.region.epoch().conf_ver + 1);
    }
}

/// The old log may or may not be gone by then, and the new data is not installed yet.
#[test]
fn a_snapshot_that_was_accepted_before_a_power_loss_is_installed_by_the_start() {
    for has_new_log in [false, true] {
        let mut cluster = Cluster::with_leader(3, 3);
        let leader = cluster.leader(1).0;
        let away = leader % 3 + 1;
        done(cluster.put(1, "old", "v"));
        cluster.cut_off_only(&[away]);
        cluster.put_twenty("k");
        cluster.cut_log(1);
        let busy = cluster.occupy(away, Activity::Applying);
        if !has_new_log {
            cluster.hang(away, |actor| matches!(actor, Actor::LogWriter));
        }
        cluster.cut_off_only(&[]);
        while !cluster.machines[&away].store.peer_statuses()[0].is_installing {
            cluster.run(1);
        }
        cluster.settle();
        cluster.cut_off_only(&[away]);
        assert_eq!(cluster.value_on(away, "k7"), None);
        cluster.restart(away);
        cluster.hanging = None;
        cluster.settle();
        let found = cluster.machines[&away].store.peer_statuses().remove(0);
        assert_eq!(
            (found.truncated, found.last_index),
            (found.applied, found.applied),
            "{found:?}"
        );
        assert_eq!(cluster.value_on(away, "k7").as_deref(), Some("v"));
        assert!(cluster.machines[&away].log.bounds(1).expect("in memory").is_none());
        drop(busy);

        cluster.cut_off_only(&[]);
        cluster.run(5);
        done(cluster.put(1, "new", "v"));
        cluster.run(ELECTION_TICKS);
        assert_eq!(cluster.value_on(away, "new").as_deref(), Some("v"));
    }
}

#[test]
fn a_target_may_absorb_its_source_before_that_has_started() {
    for by_snapshot in [false, true] {
        let mut cluster = Cluster::with_leader(3, 3);
        let late = cluster.leader(1).0 % 3 + 1;
        let config = RaftConfig { workers: 2, hang_ticks: 1_000, hang_ticks_max: 0, ..config() };
        cluster.reopen(late, config.clone());
        let store_context = cluster.machines[&late].store.store_context().clone();
        let worker_of = |region_id| store_context.worker_of(RegionId::new(region_id));
        let source = (2..).find(|id| worker_of(*id) != worker_of(1)).expect("there are two");
        done(cluster.put(1, "a", "of the source"));
        cluster.split(1, "m", source);
        cluster.run(40);

        cluster.muted_to = Some((1, late));
        let freeze = Step::new(step::Kind::Freeze, (*cluster.leader(1).1.region).clone());
        done(cluster.admin(source, admin_request::Command::Merge(freeze)));
        cluster.run(10);
        if by_snapshot {
            cluster.put_twenty("k");
            cluster.cut_log(1);
        }
        let merged = cluster.replicas(cluster.leader(1).0);
        assert_eq!((merged.len(), cluster.replicas(late).len()), (1, 2));

        cluster.reopen(late, config);
        cluster.hang(
            late,
            |actor| matches!(actor, Actor::Worker(number) if number == worker_of(source)),
        );
        cluster.muted_to = None;
        cluster.run(40);
        assert_eq!(cluster.replicas(late), merged, "the source has not started");
        cluster.hanging = None;
        cluster.run(40);
        assert_eq!(cluster.replicas(late), merged, "it has ended");
        assert_eq!(cluster.value_on(late, "a").as_deref(), Some("of the source"));
        let left = region_after_power_loss(&cluster.machines[&late], source).expect("a tombstone");
        assert!(left.is_region_gone, "{left:?}");
    }
}
