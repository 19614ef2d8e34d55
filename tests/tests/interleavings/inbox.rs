//! An actor's inbox: no message is left in it while the actor sleeps or after it has stopped.

use shuttle::thread;

use crate::in_any_order;
use crate::raftstore::store::inbox::{Capacity, Inbox, Urgency};

fn inbox<T>() -> Inbox<T> {
    Inbox::new(Capacity::INTERNAL)
}

#[test]
fn the_owner_is_woken_for_every_message() {
    in_any_order(|| {
        let inbox = inbox();
        thread::scope(|scope| {
            scope.spawn(|| inbox.push([1]));
            scope.spawn(|| inbox.offer(2, 9, Urgency::Urgent).expect("there is room"));
            scope.spawn(|| assert_eq!(inbox.offer_all(vec![(3, 1), (4, 1)]), 0));
            // Messages left over from a batch cause no second wakeup.
            let take = |_| inbox.take(1).expect("it is open");
            let mut taken: Vec<i32> = (0..4).flat_map(take).collect();
            taken.sort_unstable();
            assert_eq!(taken, [1, 2, 3, 4]);
        });
    });
}

#[test]
fn a_message_that_can_wait_does_not_wait_for_what_has_come_already() {
    in_any_order(|| {
        let inbox = inbox();
        inbox.expect(1);
        thread::scope(|scope| {
            scope.spawn(|| inbox.push_expected("entries are written", 1));
            scope.spawn(|| inbox.push_deferrable("entries are applied"));
            scope.spawn(|| {
                inbox.offer("a proposal", 1, Urgency::Deferrable).expect("there is room")
            });
            let mut taken = 0;
            while taken < 3 {
                taken += inbox.take(9).expect("it is open").len();
            }
        });
    });
}

#[test]
fn what_a_stopped_store_has_accepted_is_taken_by_the_owner_or_left_for_an_answer() {
    in_any_order(|| {
        let inbox = inbox();
        thread::scope(|scope| {
            let accept = |number: &i32| inbox.offer(*number, 1, Urgency::Urgent).is_ok();
            let client = scope.spawn(move || (1..4).filter(accept).collect::<Vec<i32>>());
            let owner = scope.spawn(|| {
                let batches = std::iter::from_fn(|| inbox.take(2));
                batches.flatten().collect::<Vec<i32>>()
            });
            inbox.close();
            let mut answered = owner.join().expect("it ends");
            answered.extend(inbox.drain());
            assert_eq!(answered, client.join().expect("it ends"), "nobody looks in there again");
        });
    });
}
