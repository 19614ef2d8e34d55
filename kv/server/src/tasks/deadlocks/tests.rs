//! Tests how long a store waits for an unresponsive detector.

use skerry_proto::metapb::{Peer, Region, Store};

use super::*;
use crate::fixtures::{FakeScheduler, PausedTime, bind_free_port, discard_logger};

/// Returns a task for a detector on store 1 at `address`.
async fn task_for(scheduler: &FakeScheduler, address: String) -> StreamTask {
    let peer = Peer { id: 11, store_id: 1, ..Default::default() };
    let region = Region { id: 2, peers: vec![peer], ..Default::default() };
    scheduler.state().regions.push((region, peer));
    scheduler.state().stores.insert(1, Store { id: 1, address, ..Default::default() });
    let scheduler = scheduler.client().await;
    let resolver = AddressResolver::new(scheduler.clone());
    let (_words, queue) = mpsc::channel(1);
    StreamTask {
        scheduler,
        resolver,
        queue,
        reported_waits: Arc::default(),
        logger: discard_logger(),
    }
}

/// The detector's machine is gone. Deadlocks persist until the waits reach a new detector.
#[tokio::test]
async fn a_detector_that_falls_silent_is_left_within_seconds() {
    let (_silent, address) = bind_free_port().await;
    let mut connection = task_for(&FakeScheduler::default(), address).await;
    let time = PausedTime::new();
    tokio::select! {
        ended = connection.stream(DeadlockRequest::default()) => drop(ended.expect_err("it is not responding")),
        () = time.advance(Duration::from_secs(4)) => panic!("it is still waited for"),
    }
}

#[tokio::test]
async fn a_detector_that_has_moved_is_looked_for_where_it_is() {
    let (scheduler, (gone, address)) = (FakeScheduler::default(), bind_free_port().await);
    drop(gone);
    let connection = task_for(&scheduler, address).await;
    connection.connect().await.expect_err("the port is closed");
    let (_there, address) = bind_free_port().await;
    scheduler.state().stores.insert(1, Store { id: 1, address, ..Default::default() });
    connection.connect().await.expect("it is there");
}
