//! Scripted tests that watches stay cheap when regions change. The random seeds check only that events are correct.

use std::time::Duration;

use skerry_client::{Client, Event, Watch, WatchOptions};
use skerry_client_core::ClientExt as _;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::trace::SECOND;

/// One key on each side of the split key "m".
const KEYS: [&str; 2] = ["a", "z"];

/// A transactional and a raw watch of all keys.
struct Watched {
    client: Client,
    watches: [Watch; 2],
}

impl Watched {
    /// Writes `value` to both keys, once in a transaction and once as a raw pair.
    async fn write(&self, value: &str) {
        for key in KEYS {
            let written = self.client.transaction(async |txn| txn.put(key, value)).await;
            written.expect("no faults are injected");
            self.client.raw().put(key, value).await.expect("no faults are injected");
        }
    }

    /// Follows both watches to the present. Each must deliver `count` changes on the way.
    async fn must_deliver(&mut self, count: usize) {
        let now = self.client.transport().timestamp().await.expect("no faults are injected");

        for watch in &mut self.watches {
            let mut delivered = 0;
            loop {
                match watch.next().await.expect("no faults are injected") {
                    Event::Commit { changes, .. } => delivered += changes.len(),
                    Event::Checkpoint(ts) if ts >= now => break,
                    Event::Checkpoint(_) => {}
                    other => panic!("unexpected event: {other:?}"),
                }
            }

            assert_eq!(delivered, count);
        }
    }
}

/// Runs a script on three stores between two rounds of writes, and checks that neither watch fell back to a scan.
fn without_scan(script: impl AsyncFn(&Lab, &mut Watched)) {
    without_scan_in(Setup::new(3), script);
}

/// Like [`without_scan`], with a custom cluster setup.
fn without_scan_in(setup: Setup, script: impl AsyncFn(&Lab, &mut Watched)) {
    lab::run(&Setup { has_client: true, ..setup }, async |lab| {
        let client = lab.client().with_deadline(Duration::from_secs(100));
        lab.must_split("m").await;

        let open = async |options| client.watch(options).await.expect("no faults are injected");
        let all = WatchOptions::prefix("");
        let watches = [open(all.clone()).await, open(all.raw()).await];
        let mut watched = Watched { client, watches };
        watched.must_deliver(0).await;

        watched.write("before").await;
        watched.must_deliver(KEYS.len()).await;

        script(&lab, &mut watched).await;

        watched.write("after").await;
        watched.must_deliver(KEYS.len()).await;
        assert_eq!(watched.watches.each_ref().map(Watch::scanned_pages), [0, 0]);
    });
}

#[test]
fn a_leader_move_causes_no_scan() {
    without_scan(async |lab, watched| {
        for store in lab.stores() {
            watched.write("unread at the move").await;
            lab.must_transfer_leader(lab.region_of(b"a").await.id, store).await;
            watched.must_deliver(KEYS.len()).await;
        }
    });
}

#[test]
fn a_split_causes_no_scan() {
    without_scan(async |lab, watched| {
        for key in ["f", "t", "c", "w"] {
            watched.write("unread at the split").await;
            lab.must_split(key).await;
            watched.write("in the parts").await;
            watched.must_deliver(2 * KEYS.len()).await;
        }
    });
}

#[test]
fn a_merge_of_idle_regions_causes_no_scan() {
    for (source, target) in [("a", "z"), ("z", "a")] {
        without_scan(async |lab, watched| {
            lab.must_merge(source, target).await;
            watched.must_deliver(0).await;
        });
    }
}

#[test]
fn checkpoints_wake_no_region() {
    // A hibernating replica wakes by itself after some report intervals. The test must end before that.
    let mut setup = Setup::new(3);
    setup.config.report_ticks = 200;

    without_scan_in(setup, async |lab, watched| {
        let is_hibernating = |region_id| {
            lab.stores().all(|store| {
                lab.status(store, region_id).is_some_and(|status| status.is_hibernating)
            })
        };

        // A reordered heartbeat wakes a follower at once, so the first hibernation may not last.
        lab.sleep(10 * SECOND).await;
        lab.wait_until("all regions hibernate", 10 * SECOND, |lab| {
            lab.regions().iter().all(|region| is_hibernating(region.id))
        })
        .await;

        let wakeups = lab.event_count("waking");
        for _ in 0..3 {
            watched.must_deliver(0).await;
        }
        assert_eq!(lab.event_count("waking"), wakeups);
    });
}
