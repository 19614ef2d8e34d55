//! Tests how long a store waits for an unresponsive detector.

use skerry_proto::metapb::{Peer, Region, Store};

use super::*;
use crate::fixtures::{StandIn, StoppedTime, port, silence};

/// Returns a task for a detector on store 1 at `address`.
async fn task_for(scheduler: &StandIn, address: String) -> StreamTask {
    let peer = Peer { id: 11, store_id: 1, ..Default::default() };
    let region = Region { id: 2, peers: vec![peer], ..Default::default() };
    scheduler.knows().regions.push((region, peer));
    scheduler.knows().stores.insert(1, Store { id: 1, address, ..Default::default() });
    let scheduler = scheduler.client().await;
    let resolver = Resolver::new(scheduler.clone());
    let (_words, waiting) = mpsc::channel(1);
    StreamTask { scheduler, resolver, waiting, watched: Arc::default(), logger: silence() }
}

/// The detector's machine is gone. Deadlocks persist until the waits reach a new detector.
#[tokio::test]
async fn a_detector_that_falls_silent_is_left_within_seconds() {
    let (_silent, address) = port().await;
    let mut connection = task_for(&StandIn::default(), address).await;
    let time = StoppedTime::now();
    tokio::select! {
        ended = connection.stream(DeadlockRequest::default()) => drop(ended.expect_err("it is not responding")),
        () = time.pass(Duration::from_secs(4)) => panic!("it is still waited for"),
    }
}

#[tokio::test]
async fn a_detector_that_has_moved_is_looked_for_where_it_is() {
    let (scheduler, (gone, address)) = (StandIn::default(), port().await);
    drop(gone);
    let connection = task_for(&scheduler, address).await;
    connection.connect().await.expect_err("the port is closed");
    let (_there, address) = port().await;
    scheduler.knows().stores.insert(1, Store { id: 1, address, ..Default::default() });
    connection.connect().await.expect("it is there");
}
