//! Six stores in three zones: a drain keeps the regions spread, and `health` says when they are not.

use std::collections::{BTreeMap, BTreeSet};

use skerry_tests::cluster::{Cluster, Placement, split_evenly};
use skerry_tests::wait::until;

const LABELS: [&str; 6] = ["zone=a", "zone=b", "zone=c", "zone=a", "zone=b", "zone=c"];
const REGIONS: usize = 32;

#[test]
fn health_warns_of_a_zone_that_has_most_voters_and_most_schedulers() {
    let cluster = Cluster::builder().nodes(3).labels(&["zone=a", "zone=a", "zone=b"]).start();
    until("health warns of both", || {
        let report = cluster.ctl("health").stdout;
        let warns = report.contains("loss of zone a would stop the schedulers")
            && report.contains("At least half of their voters");
        warns.then_some(())
    });

    cluster.ctl_ok(&format!("store label {} zone=c", cluster.store_id(0)));
    assert!(!cluster.ctl("health").stdout.contains("would stop"));
}

mod slow {
    use super::*;

    #[test]
    fn every_region_accepts_writes_when_a_zone_is_lost_during_a_drain() {
        let config = "[scheduler]\nlocation-labels = ['zone']";
        let cluster =
            Cluster::builder().separate_processes(1, 6).labels(&LABELS).config(config).start();
        let zones: BTreeMap<u64, &str> =
            (0..6).map(|store| cluster.store_id(store)).zip(LABELS).collect();
        let placement = || Placement::fetch(cluster.address());
        let is_spread = |placement: &Placement| {
            placement.regions.iter().all(|region| {
                region.peers.values().map(|store| zones[store]).collect::<BTreeSet<_>>().len() == 3
            })
        };
        let until_spread = || {
            until("every region is in three zones", || {
                Some(placement()).filter(|now| now.is_fully_replicated(3) && is_spread(now))
            })
        };
        cluster.ctl_ok("scheduler pause all 600");
        until_spread();
        split_evenly(cluster.address(), REGIONS);
        let held = until_spread().replica_counts();

        // The other store of zone a takes ten empty regions at once, and then one every six seconds.
        let zone_a = [0, 3].map(|store| cluster.store_id(store));
        let drained =
            zone_a.into_iter().max_by_key(|store| held.get(store)).expect("there are two");
        cluster.ctl_ok("config set store-limit 1");
        cluster.ctl_ok(&format!("store offline {drained} --no-wait"));
        until("the drain has met the limit", || {
            let now = placement();
            assert!(is_spread(&now), "{now:?}");
            (now.replica_counts().get(&drained).unwrap_or(&0) + 10 < held[&drained]).then_some(())
        });
        assert!(!cluster.ctl("health").stdout.contains("would stop"));

        cluster.store(1).kill();
        cluster.store(4).kill();
        for region in 0..REGIONS {
            let put = format!("raw put {:08x}-key value", (region << 32) / REGIONS);
            until("the region accepts a write", || {
                cluster.ctl(&put).status.success().then_some(())
            });
        }
    }
}
