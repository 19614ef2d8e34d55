//! The cost of watchers that resume far behind, in rows read.

use futures_util::future::join_all;

use super::*;
use crate::host::Config;
use crate::tests::fixture::ROWS_READ;

const WATCHERS: usize = 200;
/// For its creation, and for its two events with the state rows of their views.
const ROWS_PER_WATCHER: usize = 10;

/// Writes `changes` that no watcher wants. Each watcher has an event in their middle, and one after them.
fn history(changes: usize, watch_cache_bytes: usize) -> (Fixture, Arc<Watches>) {
    let (fixture, watches) =
        Fixture::watch(Fixture::with(|config| Config { watch_cache_bytes, ..config }));
    for _ in 0..2 {
        for _ in 0..changes / 1_000 {
            fixture.set_many(500, 0);
        }
        fixture
            .execute_all((0..WATCHERS).map(|number| Request::Put(put(format!("w{number}/a"), ""))));
    }
    ROWS_READ.set(0);
    (fixture, watches)
}

/// Watches a key or a prefix. Each watcher starts before the previous one.
fn request(number: usize) -> Create {
    let keys = if number.is_multiple_of(2) {
        keys(&format!("w{number}/a"), "")
    } else {
        keys(&format!("w{number}/"), &format!("w{number}0"))
    };
    Create { start_revision: 2 + 7 * (WATCHERS - number) as i64, ..keys }
}

async fn receive_events(client: &mut Client<'_>, mut count: usize) {
    while count > 0 {
        count -= client.responses.next().await.unwrap().unwrap().events.len();
    }
}

#[track_caller]
fn assert_scans_at_most(scans: usize, changes: usize) {
    let limit = scans * changes * 11 / 10 + ROWS_PER_WATCHER * WATCHERS;
    let rows = ROWS_READ.take();
    assert!((changes / 2..limit).contains(&rows), "{rows} rows were read");
}

/// Resumes all watchers at the same time.
fn resume_together(fixture: &Fixture, watches: &Arc<Watches>, streams: usize) {
    let mut clients: Vec<_> = (0..streams).map(|_| fixture.client(watches)).collect();
    for number in 0..WATCHERS {
        clients[number % streams].create(request(number));
    }
    fixture.run(join_all(
        clients.iter_mut().map(|client| receive_events(client, 2 * WATCHERS / streams)),
    ));
    drop(clients);
    fixture.wait(SECOND);
    assert_eq!(watches.cached_bytes.load(Relaxed), 0);
}

#[test]
fn resuming_watchers_share_one_scan() {
    let changes = 50_000;
    let (fixture, watches) = history(changes, 16 << 20);
    for streams in [1, WATCHERS] {
        resume_together(&fixture, &watches, streams);
        assert_scans_at_most(1, changes);
    }

    // Each arrives only once the previous one has caught up.
    let mut clients: Vec<_> = (0..WATCHERS).map(|_| fixture.client(&watches)).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        fixture.run(receive_events(client.create(request(number)), 2));
        fixture.wait(SECOND / 10);
    }
    assert_scans_at_most(1, changes);
    assert_eq!(fixture.world().blocking_scans, 0, "no list has waited for them");
}

#[test]
fn watchers_share_scans_of_a_log_whose_index_does_not_fit_into_memory() {
    let changes = 10_000;
    let memory_bytes = 128 << 10;
    let (fixture, watches) = history(changes, memory_bytes);
    for streams in [1, 10, WATCHERS] {
        resume_together(&fixture, &watches, streams);
        assert_scans_at_most(3, changes);
    }

    let mut client = fixture.client(&watches);
    fixture.run(receive_events(client.create(request(0)), 2));
    assert!((1..=memory_bytes * 2 / 3).contains(&watches.cached_bytes.load(Relaxed)));
}

#[test]
fn watchers_of_the_same_keys_share_their_events() {
    let changes = 2_000;
    let (fixture, watches) = history(changes, 16 << 20);
    let mut clients: Vec<_> = (0..20).map(|_| fixture.client(&watches)).collect();
    for client in &mut clients {
        client.create(Create { start_revision: 2, ..keys("k", "l") });
    }
    fixture.run(join_all(clients.iter_mut().map(|client| receive_events(client, changes))));
    assert_scans_at_most(2, changes);
}
