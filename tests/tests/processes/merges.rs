//! Regions whose data was deleted are merged, while clients work.

use std::time::Duration;

use bytes::Bytes;
use skerry_tests::chaos::{Cluster, PatientClient, Placement, WriteLoad, Writers, cut, get};
use skerry_tests::process::ctl;
use skerry_tests::wait::{self, Stopwatch};

const REGIONS: usize = 1_000;
/// More than [`CONFIGURATION`] allows a region that is merged.
const KEYS_PER_REGION: usize = 30;

const CONFIGURATION: &str = "[raftstore]\nreport-ticks = 20\n\
    [scheduler]\nmax-merge-region-keys = 20\nsplit-merge-interval-ms = 0\nmerge-schedule-limit = 0\n";

/// Few keys, so that they keep no region from being merged.
const LOAD: WriteLoad =
    WriteLoad { clients: 4, keys: 4, value_size: 64, pause: Duration::from_millis(5) };

/// The keys of one of the regions that [`cut`] makes.
fn keys_of(region: usize) -> impl Iterator<Item = String> {
    (0..KEYS_PER_REGION).map(move |key| format!("{:08x}-{key}", (region << 32) / REGIONS))
}

fn count(cluster: &Cluster) -> usize {
    Placement::of(cluster.scheduler()).regions.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_emptied_regions_become_a_few_and_no_client_is_harmed() {
    let mut cluster = Cluster::start_configured(3, CONFIGURATION).await;
    let scheduler = cluster.scheduler();
    cut(scheduler, REGIONS);
    let lines: String = (0..REGIONS).flat_map(keys_of).map(|key| key + "\tvalue\n").collect();
    let file = cluster.ground().file("pairs", &lines);
    ctl(scheduler, &format!("raw load {}", file.display())).assert_clean();
    let before = count(&cluster);
    assert!(before > REGIONS);

    let kept = [100, 101, 700];
    let emptied: Vec<String> =
        (0..REGIONS).filter(|region| !kept.contains(region)).flat_map(keys_of).collect();
    for keys in emptied.chunks(5_000) {
        ctl(scheduler, &format!("raw delete {}", keys.join(" "))).assert_clean();
    }
    let (writers, watch) = (Writers::start(scheduler, LOAD, 1), Stopwatch::start());
    ctl(scheduler, "config set merge-schedule-limit 64").assert_clean();
    let mut left = before;
    while left > 20 {
        left = wait::until("more regions are merged", || {
            wait::let_pass(Duration::from_millis(500));
            Some(count(&cluster)).filter(|now| *now < left)
        });
    }
    let outcome = writers.stop().await;
    println!("{before} regions became {left} in {:?}; {outcome:?}", watch.elapsed());
    assert!(outcome.failures.is_empty() && outcome.lost.is_empty(), "{outcome:?}");

    println!("all stores are killed, perhaps in the middle of merges");
    (0..3).for_each(|store| cluster.kill(store));
    (0..3).for_each(|store| cluster.revive(store));
    let mut client = PatientClient::new(scheduler);
    for region in [0, 100, 101, 102, 699, 700, 999] {
        for key in keys_of(region) {
            let found = client.get(&Bytes::from(key.clone())).await.expect("it is served");
            assert_eq!(found.is_some(), kept.contains(&region), "{key}");
        }
    }
    cluster.assert_alive();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_merges_two_neighbours_and_no_others() {
    let cluster = Cluster::start(3, &[]).await;
    let scheduler = cluster.scheduler();
    cut(scheduler, 4);
    cluster.until_whole(3).await;
    let ids: Vec<u64> = Placement::of(scheduler).regions.iter().map(|region| region.id).collect();
    let merge = |source: usize, target: usize| {
        ctl(scheduler, &format!("operator add merge-region {} {}", ids[source], ids[target]))
    };
    merge(0, 2).assert_failed(&["neighbour"]);
    wait::until("the merge is accepted", || merge(1, 2).status.success().then_some(()));
    wait::until("the regions are merged", || (count(&cluster) < ids.len()).then_some(()));
    let region = |id: u64| get(scheduler, &format!("/region/id/{id}"));
    assert_eq!(region(ids[2])["start_key"], region(ids[0])["end_key"]);
    cluster.stop();
}
