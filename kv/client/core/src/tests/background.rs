//! What finishes in the background, and what waits for it.

use std::pin::pin;

use super::*;
use crate::background::BACKGROUND_TASKS_MAX;
use crate::blocking;

/// Returns a client whose background tasks run only if the test takes them.
fn holding_tasks() -> (Client, Arc<Script>) {
    let (client, script) = scripted([]);
    script.state().holds_tasks = true;
    (client, script)
}

/// Commits keys in two regions with async commit. Returns whether the commit has left its locks to the background.
fn commit_returns_early(client: &Client, script: &Script) -> bool {
    let locked = || prewritten(|response| response.min_commit_ts = 9);
    script.state().responses = [locked(), locked(), committed(None), committed(None)].into();
    block_on(client.transaction(async |txn| txn.put_many([("a", "1"), ("z", "2")]))).unwrap();
    !script.state().responses.is_empty()
}

fn finish_one_task(script: &Script) {
    let task = script.state().spawned.pop().expect("a task is left");
    block_on(task);
}

#[test]
fn with_too_many_background_tasks_a_commit_finishes_before_it_returns() {
    let (client, script) = holding_tasks();
    for _ in 0..BACKGROUND_TASKS_MAX {
        assert!(commit_returns_early(&client, &script));
    }
    assert!(!commit_returns_early(&client, &script));

    script.state().responses = [committed(None), committed(None)].into();
    finish_one_task(&script);
    assert!(commit_returns_early(&client, &script));
}

#[test]
fn new_commits_do_not_prolong_a_close() {
    let (client, script) = holding_tasks();
    script.state().is_slow = true;
    assert!(commit_returns_early(&client, &script));

    let mut close = pin!(client.close());
    assert_eq!(close.as_mut().now_or_never(), None);
    assert!(!commit_returns_early(&client, &script));

    script.state().responses = [committed(None), committed(None)].into();
    finish_one_task(&script);
    assert_eq!(close.now_or_never(), Some(()));
}

#[test]
fn a_close_waits_for_a_dropped_commit() {
    let (client, script) = holding_tasks();
    script.state().is_slow = true;
    script.state().responses = [prewritten(|response| response.one_pc_commit_ts = 9)].into();
    assert_eq!(client.put("a", "1").now_or_never(), None);

    let mut close = pin!(client.close());
    assert_eq!(close.as_mut().now_or_never(), None);
    finish_one_task(&script);
    assert_eq!(close.now_or_never(), Some(()));
}

#[test]
fn only_the_last_clone_of_a_blocking_client_waits_when_it_is_dropped() {
    let (client, script) = holding_tasks();
    let first = blocking::Client::from(client);
    let last = first.with_options(Options::default());
    assert!(commit_returns_early(first.as_async(), &script));

    drop(first);
    assert_eq!(script.now(), Duration::ZERO);
    drop(last);
    assert_eq!(script.now(), Duration::from_secs(3));
}
