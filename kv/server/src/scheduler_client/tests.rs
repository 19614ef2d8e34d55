//! Tests failover, timeouts and response validation.

use std::sync::atomic::{AtomicU32, Ordering};

use super::*;
use crate::fixtures::{
    CLUSTER_ID, FakeScheduler, PausedTime, bind_free_port, discard_logger, new_scheduler_client,
};

#[tokio::test]
async fn an_unresponsive_scheduler_address_is_skipped_and_the_next_one_is_preferred() {
    let first = FakeScheduler::default();
    let second = FakeScheduler::default();
    let addresses = ["127.0.0.1:1".to_string(), first.serve().await, second.serve().await];
    let client = new_scheduler_client(&addresses);
    let ask = async || client.is_bootstrapped().await.expect("one of them answers");
    let asked = || [&first, &second].map(|scheduler| scheduler.call_count("is_bootstrapped"));

    ask().await;
    assert_eq!(asked(), [1, 0]);

    first.state().is_unavailable = true;
    ask().await;
    assert_eq!(asked(), [2, 1]);

    ask().await;
    assert_eq!(asked(), [2, 2]);

    first.state().is_unavailable = false;
    second.state().is_unavailable = true;
    ask().await;
    assert_eq!(asked(), [3, 3], "behind the last comes the first");
}

/// Using an id twice would create two replicas with the same id.
#[tokio::test]
async fn exactly_the_allocated_ids_are_used() {
    let scheduler = FakeScheduler::default();
    scheduler.state().last_id = 20;
    let client = scheduler.client().await;
    assert_eq!(client.allocate_ids(3).await.expect("three"), [21, 22, 23]);
    assert_eq!(client.allocate_ids(1).await.expect("one"), [24]);
}

#[tokio::test]
async fn a_response_from_another_cluster_is_rejected() {
    let client = FakeScheduler::default().client().await;
    client.expect_cluster(CLUSTER_ID + 1);
    let response = client.allocate_ids(1).await;
    assert!(matches!(response, Err(SchedulerError::WrongCluster(_))), "{response:?}");
    client.expect_cluster(CLUSTER_ID);
    client.allocate_ids(1).await.expect("this one is ours");
}

#[tokio::test]
async fn a_call_to_a_silent_scheduler_times_out() {
    let (_silent, address) = bind_free_port().await;
    let client = new_scheduler_client(&[address]);
    let time = PausedTime::new();
    tokio::select! {
        answer = client.is_bootstrapped() => {
            assert!(matches!(answer, Err(SchedulerError::Unreachable(_))), "{answer:?}");
        }
        () = time.advance(Duration::from_secs(8)) => panic!("the caller has other work"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_caller_retries_every_few_seconds_however_long_the_scheduler_is_away() {
    let asked = AtomicU32::new(0);
    let call = || async {
        asked.fetch_add(1, Ordering::Relaxed);
        Err::<(), _>(SchedulerError::Unreachable("it is away".to_string()))
    };
    let logger = discard_logger();
    let waits = retry_while_unreachable(&logger, call);
    let answered = tokio::time::timeout(Duration::from_secs(600), waits).await;
    assert!(answered.is_err(), "the scheduler is unreachable");
    let asked = asked.into_inner();
    assert!((120..1_200).contains(&asked), "{asked} times in ten minutes");
}
