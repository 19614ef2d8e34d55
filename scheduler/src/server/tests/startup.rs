//! What a scheduler holds back while it cannot trust its disk or its clock.

use std::sync::Arc;
use std::time::Duration;

use skerry_proto::metapb::Store;
use skerry_proto::nodepb::NodeReport;
use slog::{Discard, Logger, o};
use tokio::time::timeout;

use super::harness::store;
use super::*;
use crate::members::clock::MajorityClock;
use crate::server::Scheduler;

#[tokio::test]
async fn after_a_start_ids_wait_for_the_stores_and_gc_waits_for_a_steady_clock() {
    let served = Served::start().await;
    served.bootstrap().await;
    let store = Store {
        generation: 1,
        newest_format: skerry_raftstore::engine::format::NEWEST,
        ..store(1)
    };
    let put = PutStoreRequest { header: served.header(), store: Some(store.clone()) };
    served.client().await.put_store(put).await.expect("PutStore");
    let config = served.leader_state.config.clone();
    let engine = served.engine.clone();
    let machine = served.clock.clone();
    served.stop().await;
    let clock = MajorityClock::new(Arc::new(machine.clone()), "10.0.0.1:1", 1);
    let scheduler = Scheduler::open_with_majority_clock(
        config,
        engine,
        clock.clone(),
        Logger::root(Discard, o!()),
    );
    let leader_state = scheduler.expect("it opens").leader_state;

    assert!(timeout(Duration::from_millis(20), leader_state.wait_for_stores()).await.is_err());
    assert!(timeout(Duration::from_millis(20), leader_state.wait_for_time()).await.is_err());
    machine.advance_ms(2_000);
    leader_state.wait_for_stores().await;

    assert!(!leader_state.may_run_gc(), "no other clock is known");
    let own = clock.own_report(&Default::default());
    let ahead = NodeReport { process: 2, steady_ms: own.steady_ms + 86_400_000, ..own };
    clock.on_report(&store.address, ahead.clone());
    assert!(leader_state.may_run_gc(), "the earlier of two clocks is safe");
    clock.on_report("10.0.0.3:1", ahead);
    assert!(!leader_state.may_run_gc(), "the versions of the last minutes look a day old");
    machine.advance_ms(leader_state.config.gc_life_time_ms);
    assert!(leader_state.may_run_gc());
}
