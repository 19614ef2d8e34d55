//! An actor's inbox: no message is left in it while the actor sleeps or after it has stopped.

use shuttle::thread;

use crate::in_any_order;
use crate::raftstore::store::inbox::{Capacity, Inbox, Urgency};
use crate::sync::Mutex;

fn inbox<T>() -> Inbox<T> {
    Inbox::new(Capacity::INTERNAL)
}

#[test]
fn an_inbox_wakes_its_owner_for_every_message() {
    in_any_order(|| {
        let inbox = inbox();

        thread::scope(|scope| {
            scope.spawn(|| inbox.push([1]));
            scope.spawn(|| inbox.offer(2, 9, Urgency::Urgent).expect("there is capacity"));
            scope.spawn(|| assert_eq!(inbox.offer_all(vec![(3, 1), (4, 1)], |_| false), 0));

            // Messages left over from a batch cause no second wakeup.
            let take = |_| inbox.take(&mut None, 1).expect("it is open");
            let mut taken: Vec<i32> = (0..4).flat_map(take).collect();
            taken.sort_unstable();
            assert_eq!(taken, [1, 2, 3, 4]);
        });
    });
}

#[test]
fn a_deferrable_message_does_not_wait_for_a_result_that_has_arrived() {
    in_any_order(|| {
        let inbox = inbox();
        inbox.expect(1);

        thread::scope(|scope| {
            scope.spawn(|| inbox.push_expected("entries are written", 1));
            scope.spawn(|| inbox.push_with_urgency("a split is applied", Urgency::Deferrable));
            scope.spawn(|| {
                inbox.offer("a proposal", 1, Urgency::Deferrable).expect("there is capacity")
            });

            let mut taken = 0;
            // The first may stay behind as a deferred result, but never keeps the others waiting.
            while taken < 2 {
                let batch = inbox.take(&mut None, 9).expect("it is open");
                taken += batch.iter().filter(|message| **message != "entries are written").count();
            }
        });
    });
}

#[test]
fn a_closed_inbox_loses_no_accepted_message() {
    in_any_order(|| {
        let inbox = inbox();

        thread::scope(|scope| {
            let accept = |number: &i32| inbox.offer(*number, 1, Urgency::Urgent).is_ok();
            let client = scope.spawn(move || (1..4).filter(accept).collect::<Vec<i32>>());
            let owner = scope.spawn(|| {
                let batches = std::iter::from_fn(|| inbox.take(&mut None, 2));
                batches.flatten().collect::<Vec<i32>>()
            });

            inbox.close();
            let mut answered = owner.join().expect("it ends");
            answered.extend(inbox.drain());
            assert_eq!(answered, client.join().expect("it ends"), "the inbox is never read again");
        });
    });
}

#[test]
fn a_deferred_result_is_delivered_if_it_arrives_just_as_it_becomes_wanted() {
    in_any_order(|| {
        let inbox = &inbox();
        let mut hold = None;
        inbox.push(["a read"]);
        inbox.take(&mut hold, 9).expect("it is open");
        thread::scope(|scope| {
            scope.spawn(|| inbox.push_with_urgency("entries are applied", Urgency::DeferredResult));
            inbox.set_wants_deferred_results(true);
            assert_eq!(inbox.take(&mut hold, 9), Some(vec!["entries are applied"]));
        });
    });
}

#[test]
fn two_threads_of_one_actor_take_turns_and_an_inline_turn_leaves_no_message_behind() {
    in_any_order(|| {
        let (inboxes, queue) = Inbox::<i32>::pool(1, Capacity::INTERNAL);
        let inbox = &inboxes[0];
        let actor = Mutex::new(Vec::new());
        let run = || {
            while let Some(searcher) = queue.search().wait() {
                let guard = searcher.pop().and_then(|_| inbox.acquire_if_due());
                drop(searcher);

                // As before an inline turn, the guard is dropped while the thread is not searching.
                let Some(guard) = guard else { continue };
                let mut seen = actor.try_lock().expect("no other thread runs the actor");
                seen.extend(guard.take(1));
                if seen.len() == 3 {
                    queue.close();
                }
            }
        };
        thread::scope(|scope| {
            scope.spawn(run);
            scope.spawn(run);
            for number in 1..4 {
                inbox.push([number]);
            }
        });
        assert_eq!(*actor.lock(), [1, 2, 3]);
    });
}

#[test]
fn a_worker_is_not_left_queued_behind_a_round_that_hangs() {
    in_any_order(|| {
        let (inboxes, queue) = Inbox::<usize>::pool(3, Capacity::INTERNAL);

        // Each thread takes one worker and never returns to the pool. A lost wake-up is then a deadlock.
        let run = || loop {
            let searcher = queue.search().wait().expect("it is open");
            if let Some(guard) = searcher.pop().and_then(|index| inboxes[index].acquire_if_due()) {
                assert_eq!(guard.take(9).len(), 1);
                break;
            }
        };

        thread::scope(|scope| {
            for _ in &inboxes {
                scope.spawn(run);
            }
            scope.spawn(|| inboxes[0].push([0]));
            queue.wake_once(|| {
                inboxes[1].push([1]);
                inboxes[2].push([2]);
            });
        });
    });
}
