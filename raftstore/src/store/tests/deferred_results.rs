//! Results that nothing waits for cost no turn of a raft worker. All others are handled at once, without a tick.

use super::*;

fn is_log_writer(actor: Actor) -> bool {
    matches!(actor, Actor::LogWriter)
}

impl Cluster {
    /// Runs a store until it is idle, and delivers its messages. Returns its raft workers' number of turns.
    fn worker_turns(&mut self, store_id: u64) -> usize {
        let store = &mut self.machine(store_id).store;
        let mut turns = 0;
        while let Some(actor) = (0..store.actor_count()).find(|actor| store.has_work(*actor)) {
            turns += usize::from(matches!(store.actor_at(actor), Actor::Worker(_)));
            store.run_actor(actor).expect("nothing fails");
        }
        for message in store.take_sent() {
            self.deliver(message);
        }
        turns
    }
}

#[test]
fn a_put_takes_two_turns_of_the_leaders_worker_and_one_of_each_followers() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let order = [leader, leader % 3 + 1, (leader + 1) % 3 + 1, leader];
    for key in ["a", "b", "c"] {
        let responses = cluster.begin_put(1, key, "v");
        assert_eq!(order.map(|store| cluster.worker_turns(store)), [1, 1, 1, 1], "for {key}");
        done(responses.try_recv().expect("it is answered"));
    }
    let before = cluster.leader(1).1;
    assert_eq!(before.applied + 1, before.commit, "the last result is a deferred result");
    cluster.run(ELECTION_TICKS);
    assert_eq!(cluster.leader(1).1.applied, before.commit);
}

#[test]
fn a_commit_that_lacks_only_the_leaders_disk_follows_its_sync_at_once() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    cluster.machine(leader % 3 + 1).is_cut_off = true;
    cluster.hang(leader, is_log_writer);
    let responses = cluster.begin_put(1, "a", "1");
    cluster.settle();
    assert!(responses.try_recv().is_err(), "one follower is no majority");
    cluster.hanging = None;
    cluster.settle();
    done(responses.try_recv().expect("no tick is needed"));
}

#[test]
fn a_follower_acknowledges_only_after_its_sync_and_then_applies_what_was_committed_meanwhile() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, before) = cluster.leader(1);
    let slow = leader % 3 + 1;
    cluster.hang(slow, is_log_writer);
    cluster.sent_messages.clear();

    // The second append says that the first is committed.
    let _answers = ["a", "b"].map(|key| (cluster.begin_put(1, key, "1"), cluster.settle()));

    let is_from_slow =
        |message: &RaftMessage| message.from_peer.is_some_and(|from| from.store_id == slow);
    assert!(!cluster.sent_messages.iter().any(is_from_slow));
    assert_eq!(cluster.machine(slow).store.peer_statuses()[0].commit, before.commit + 1);

    cluster.hanging = None;
    cluster.settle();
    assert!(cluster.sent_messages.iter().any(is_from_slow));
    assert_eq!(cluster.value_on(slow, "a").as_deref(), Some("1"));
}

#[test]
fn a_follower_read_is_served_as_soon_as_its_index_is_applied() {
    let mut cluster = Cluster::with_leader(3, 3);
    let follower = cluster.leader(1).0 % 3 + 1;
    let _written = cluster.begin_put(1, "a", "1");
    cluster.settle();
    let (reply, answers) = cluster.reply::<RegionView>();
    let read = CommandKind::Read { consistency: Consistency::Replica, reply };
    cluster.send(follower, cluster.context(1), read);
    cluster.settle();
    let view = done(answers.try_recv().expect("no tick is needed")).data;
    assert!(view.get(RAW, &data_key(b"a")).expect("in memory").is_some());
}
