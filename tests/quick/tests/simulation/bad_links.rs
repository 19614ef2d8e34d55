//! Stores measure their links, and the scheduler moves leaders off bad ones. `LAB_SEEDS=100` runs more seeds.

use bytes::Bytes;
use skerry_raftstore::config::RaftConfig;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::trace::{MILLISECOND, SECOND};

fn has_leaders(lab: &Lab, store: usize) -> bool {
    let regions = lab.regions();
    regions.iter().any(|region| lab.status(store, region.id).is_some_and(|status| status.is_leader))
}

/// Checks that `fault` makes all leaders leave the `evicted` stores, and that they return some time after its end.
fn assert_leaders_leave_and_return(fault: fn(&Lab), evicted: &[usize]) {
    let mut setup = Setup::new(3);
    setup.config.tick_ms = RaftConfig::default().tick_ms;
    let all_lead = |lab: &Lab| lab.stores().all(|store| has_leaders(lab, store));
    let have_left = |lab: &Lab| !evicted.iter().any(|store| has_leaders(lab, *store));

    lab::run(&setup, async |lab: Lab| {
        let keys: Vec<Bytes> = (b'a'..=b'z').map(|letter| Bytes::from(vec![letter])).collect();
        lab.must_split_at_all(&keys).await;
        lab.start_scheduling();
        lab.wait_until("all stores lead", 60 * SECOND, all_lead).await;

        fault(&lab);
        lab.sleep(20 * SECOND).await;
        assert!(have_left(&lab), "leaders remain:\n{}", lab.describe_cluster());
        lab.put("a", "written during the fault").await;

        lab.make_reliable();
        lab.heal_partition();
        lab.sleep(20 * SECOND).await;
        assert!(have_left(&lab), "leaders have returned before the end of the recovery period");
        lab.wait_until("leaders return", 60 * SECOND, all_lead).await;
    });
}

#[test]
fn leaders_leave_a_store_with_slow_links_and_return() {
    assert_leaders_leave_and_return(|lab| lab.delay_links_of(3, 75 * MILLISECOND), &[3]);
}

#[test]
fn leaders_leave_both_ends_of_a_one_way_link_and_return() {
    assert_leaders_leave_and_return(|lab| lab.close_link(1, 2), &[1, 2]);
}
