//! Regions whose data was deleted are merged, while clients work.

use std::time::Duration;

use skerry_tests::cluster::{Cluster, Placement, get_pd_json, split_evenly};
use skerry_tests::process::ctl;
use skerry_tests::wait::{self, Stopwatch};
use skerry_tests::workload::{KeyPattern, Workload, retrying_client};

const REGIONS: usize = 1_000;
/// More than [`CONFIGURATION`] allows a region that is merged.
const KEYS_PER_REGION: usize = 30;

const CONFIGURATION: &str = "[raftstore]\nreport-interval = '2s'\n\
    [scheduler]\nmax-merge-region-keys = 20\nsplit-merge-interval = '0s'\nmerge-schedule-limit = 0\n";

/// The keys of one of the regions that [`split_evenly`] makes.
fn keys_of(region: usize) -> impl Iterator<Item = String> {
    (0..KEYS_PER_REGION).map(move |key| format!("{:08x}-{key}", (region << 32) / REGIONS))
}

fn count(cluster: &Cluster) -> usize {
    Placement::fetch(cluster.address()).regions.len()
}

#[test]
fn an_operator_merges_two_neighbours_and_no_others() {
    let cluster = Cluster::builder().separate_processes(1, 3).start();
    let scheduler = cluster.address();
    split_evenly(scheduler, 4);
    cluster.wait_until_replicated(3);

    let ids: Vec<u64> =
        Placement::fetch(scheduler).regions.iter().map(|region| region.id).collect();
    let merge = |source: usize, target: usize| {
        ctl(scheduler, &format!("operator add merge-region {} {}", ids[source], ids[target]))
    };

    merge(0, 2).assert_failed(&["neighbour"]);

    wait::until("the merge is accepted", || merge(1, 2).status.success().then_some(()));
    wait::until("the regions are merged", || (count(&cluster) < ids.len()).then_some(()));
    let region = |id: u64| get_pd_json(scheduler, &format!("/region/id/{id}"));
    assert_eq!(region(ids[2])["start_key"], region(ids[0])["end_key"]);

    cluster.stop();
}

mod slow {
    use super::*;

    #[test]
    fn a_thousand_empty_regions_merge_without_failing_a_client() {
        let cluster = Cluster::builder().separate_processes(1, 3).config(CONFIGURATION).start();
        let scheduler = cluster.address();
        split_evenly(scheduler, REGIONS);
        let lines: String = (0..REGIONS).flat_map(keys_of).map(|key| key + "\tvalue\n").collect();
        let file = cluster.env().write_file("pairs", &lines);
        ctl(scheduler, &format!("raw load {}", file.display())).assert_success();
        let before = count(&cluster);
        assert!(before > REGIONS);

        let kept = [100, 101, 700];
        let emptied: Vec<String> =
            (0..REGIONS).filter(|region| !kept.contains(region)).flat_map(keys_of).collect();
        for keys in emptied.chunks(5_000) {
            ctl(scheduler, &format!("raw delete {}", keys.join(" "))).assert_success();
        }
        // Few keys, so that they keep no region from being merged.
        let writers =
            Workload::builder(scheduler).keys(KeyPattern::PerWriter(4)).value_size(64).start();
        let watch = Stopwatch::start();
        ctl(scheduler, "config set merge-schedule-limit 64").assert_success();
        let mut left = before;
        while left > 20 {
            left = wait::until("more regions are merged", || {
                wait::sleep_for(Duration::from_millis(500));
                Some(count(&cluster)).filter(|now| *now < left)
            });
        }
        writers.finish();
        println!("{before} regions became {left} in {:?}", watch.elapsed());

        println!("all stores are killed, perhaps in the middle of merges");
        for store in cluster.stores() {
            store.kill();
        }
        for store in cluster.stores() {
            store.start();
        }
        let client = retrying_client(scheduler);
        for region in [0, 100, 101, 102, 699, 700, 999] {
            for key in keys_of(region) {
                let found = client.raw().get(&key).expect("it is served");
                assert_eq!(found.is_some(), kept.contains(&region), "{key}");
            }
        }
        cluster.assert_alive();
    }
}
