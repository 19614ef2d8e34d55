//! Transactional follower reads: the leader prepares them, and holds them back until it can.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::*;
use crate::message::external::ReadGuard;

/// Records its calls and returns a preset result.
#[derive(Default)]
struct Guard {
    asked: Mutex<Vec<u64>>,
    lets_pass: AtomicBool,
}

impl ReadGuard for Guard {
    fn prepare(&self, region: &metapb::Region, timestamp: u64) -> bool {
        assert_eq!(region.id, 1);
        self.asked.lock().push(timestamp);
        self.lets_pass.load(Ordering::SeqCst)
    }
}

impl Guard {
    fn asked(&self) -> Vec<u64> {
        std::mem::take(&mut *self.asked.lock())
    }
}

/// Three stores with a guard each, and one that follows.
fn guarded() -> (Cluster, BTreeMap<u64, Arc<Guard>>, u64) {
    let mut cluster = Cluster::with_leader(3, 3);
    done(cluster.put(1, "a", "1"));
    let mut guards = BTreeMap::new();
    for store in 1..=3 {
        let guard = Arc::new(Guard::default());
        let set = cluster.machine(store).store.store_context().read_guard.set(guard.clone());
        assert!(set.is_ok(), "a store has one guard");
        guards.insert(store, guard);
    }
    let leader = cluster.leader(1).0;
    let follower = (1..=3).find(|store| *store != leader).expect("two follow");
    (cluster, guards, follower)
}

impl Cluster {
    fn ask_at(&mut self, store: u64, timestamp: u64) -> Receiver<Outcome<RegionView>> {
        let context = self.context(1);
        let (reply, answers) = self.reply::<RegionView>();
        let consistency = Consistency::ReplicaAt(timestamp);
        self.send(store, context, CommandKind::Read { consistency, reply });
        answers
    }
}

#[test]
fn a_read_at_a_follower_waits_until_its_leader_is_prepared() {
    let (mut cluster, guards, follower) = guarded();
    let leader = cluster.leader(1).0;

    let responses = cluster.ask_at(follower, 70);
    let lower = cluster.ask_at(follower, 60);
    cluster.settle();

    assert_eq!(guards[&leader].asked(), [70], "the highest of a round");
    assert!(responses.try_recv().is_err() && lower.try_recv().is_err(), "it is held back");

    // The blocking write is applied now, so the follower's read includes it.
    guards[&leader].lets_pass.store(true, Ordering::SeqCst);
    done(cluster.put(1, "a", "2"));
    for responses in [responses, lower] {
        let view = done(cluster.wait(&responses));
        let value = view.data.get(RAW, &data_key(b"a")).expect("get");
        assert_eq!(value.as_deref(), Some(&b"2"[..]));
    }

    assert!(guards[&follower].asked().is_empty(), "only the leader knows");
}

#[test]
fn a_read_that_was_held_back_by_a_former_leader_is_prepared_by_the_next() {
    let (mut cluster, guards, follower) = guarded();
    let former = cluster.leader(1).0;

    let responses = cluster.ask_at(follower, 70);
    cluster.settle();
    assert_eq!(guards[&former].asked(), [70]);

    for guard in guards.values() {
        guard.lets_pass.store(true, Ordering::SeqCst);
    }
    guards[&former].lets_pass.store(false, Ordering::SeqCst);

    let transferee = (1..=3).find(|store| ![former, follower].contains(store)).expect("a third");
    let (_, status) = cluster.leader(1);
    let peer = status.region.peer_on_store(StoreId::new(transferee)).copied();
    let request = TransferLeaderRequest { peer, peers: Vec::new() };
    done(cluster.admin(1, admin_request::Command::TransferLeader(request)));

    done(cluster.wait(&responses));
    assert_eq!(cluster.leader(1).0, transferee);
    assert_eq!(guards[&transferee].asked().last(), Some(&70));
}

/// Raft drops reads until the leader has committed an entry in its term, and the next tick would be a second away.
#[test]
fn a_read_that_comes_to_a_new_leader_at_once_is_answered_with_its_first_entry() {
    let mut cluster = Cluster::with_leader(3, 3);
    let old = cluster.leader(1).0;
    let transferee = old % 3 + 1;
    let third = (old + 1) % 3 + 1;

    let request = TransferLeaderRequest {
        peer: Some(peer(10 + transferee, transferee)),
        ..Default::default()
    };
    let request = admin_request::Command::TransferLeader(request);
    let context = cluster.context(1);
    let (reply, _) = cluster.reply();
    cluster.send(old, context, CommandKind::Admin { request, reply });

    // Run until the transfer target leads, but before the others know.
    for store in [old, transferee, third].into_iter().cycle() {
        let machine = cluster.machine(store);
        turn_all(&mut machine.store).expect("nothing fails");
        if store == transferee
            && machine.store.peer_statuses().iter().any(|status| status.is_leader)
        {
            break;
        }
        for message in machine.store.take_sent() {
            cluster.deliver(message);
        }
    }

    let context = cluster.context(1);
    let (reply, answers) = cluster.reply::<RegionView>();
    cluster.send(
        transferee,
        context,
        CommandKind::Read { consistency: Consistency::Leader, reply },
    );
    turn_all(&mut cluster.machine(transferee).store).expect("nothing fails");
    assert!(answers.try_recv().is_err(), "no follower has confirmed that it leads");

    cluster.settle();
    assert!(matches!(answers.try_recv(), Ok(Outcome::Done(_))), "without a tick");
}
