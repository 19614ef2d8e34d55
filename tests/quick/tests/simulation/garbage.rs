//! Scripted tests of when garbage collection scans a region. The regions of random seeds have so few keys that almost
//! every write is worth a scan.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_proto::kvrpcpb::{Context, DeleteRangeRequest};
use skerry_proto::metapb::DiskUsage;
use skerry_proto::types::Ts;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::trace::{Moment, SECOND};

/// The keys are `a000` to `j039`, so a tenth of them begin with each letter.
const KEYS: usize = 400;
const TENTH: usize = KEYS / 10;
/// Long enough for an election, and for all stores to hear from the scheduler.
const SETTLE_TIME: Moment = 3 * SECOND;
const NO_FAULTS: &str = "no faults are injected";

fn key(number: usize) -> String {
    format!("{}{:03}", char::from(b'a' + (number / TENTH) as u8), number % TENTH)
}

/// An event after which the stores must know as much about their garbage as before.
#[derive(Clone, Copy, Debug)]
enum Disruption {
    Restart,
    LostLeader,
    Snapshot,
    Split,
    Merge,
}

/// In this order, they begin and end with a single region.
const DISRUPTIONS: [Disruption; 5] = [
    Disruption::Restart,
    Disruption::LostLeader,
    Disruption::Snapshot,
    Disruption::Split,
    Disruption::Merge,
];

/// Three stores with [`KEYS`] keys, which a round has scanned.
struct Cluster {
    lab: Lab,
    client: Client,
}

impl Cluster {
    fn run(script: impl AsyncFn(&Cluster)) {
        lab::run(&Setup { has_client: true, ..Setup::new(3) }, async |lab| {
            let client = lab.client().with_deadline(Duration::from_secs(100));
            let cluster = Cluster { lab, client };

            cluster.overwrite(0..KEYS).await;
            cluster.round().await;
            assert!(cluster.scan_steps() > 0, "the first round counts the keys");

            script(&cluster).await;
        });
    }

    async fn now(&self) -> Ts {
        self.client.transport().timestamp().await.expect(NO_FAULTS)
    }

    async fn overwrite(&self, numbers: Range<usize>) {
        let pairs: Vec<_> = numbers.map(|number| (key(number), "value")).collect();
        self.client.transaction(async |txn| txn.put_many(pairs.clone())).await.expect(NO_FAULTS);
    }

    async fn delete(&self, number: usize) {
        self.client.transaction(async |txn| txn.delete(key(number))).await.expect(NO_FAULTS);
    }

    /// Runs a scheduled round up to the present. Returns the number of obsolete records that are left.
    async fn round(&self) -> usize {
        self.round_to(self.now().await).await
    }

    /// Like [`Cluster::round`], up to `safe_point`.
    async fn round_to(&self, safe_point: Ts) -> usize {
        self.lab.collect_garbage(safe_point).await;
        self.lab.sleep(SECOND).await;
        self.lab.garbage_records()
    }

    /// Requests a round, which cannot raise the safe point any further. Returns the obsolete records that are left.
    async fn request(&self) -> usize {
        self.lab.request_gc();
        self.lab.sleep(SETTLE_TIME).await;
        self.lab.garbage_records()
    }

    fn scan_steps(&self) -> u64 {
        self.lab.event_count("txn: step of garbage collection")
    }

    async fn disrupt(&self, disruption: Disruption) {
        let lab = &self.lab;
        let region_id = lab.region_of(b"a").await.id;
        let (leader, _) = lab.leader_of(region_id).expect("the region has a leader");

        match disruption {
            Disruption::Restart => {
                for store in lab.stores() {
                    lab.power_off(store);
                    lab.power_on(store);
                }
            }
            Disruption::LostLeader => {
                lab.partition(&[leader]);
                lab.sleep(SETTLE_TIME).await;
                lab.heal_partition();
            }
            Disruption::Snapshot => {
                let follower = leader % 3 + 1;
                lab.must_remove_peer(region_id, follower).await;
                lab.must_add_peer(region_id, follower).await;
                lab.must_transfer_leader(region_id, follower).await;
            }
            Disruption::Split => lab.must_split("f").await,
            Disruption::Merge => lab.must_merge("a", "j").await,
        }
        lab.sleep(SETTLE_TIME).await;
    }
}

#[test]
fn a_region_is_scanned_only_when_a_tenth_has_changed_whatever_happens_to_it() {
    Cluster::run(async |cluster| {
        let steps = cluster.scan_steps();
        cluster.overwrite(0..TENTH - 10).await;
        for disruption in DISRUPTIONS {
            cluster.disrupt(disruption).await;
            assert_eq!(cluster.round().await, TENTH - 10, "{disruption:?}");
            assert_eq!(cluster.scan_steps(), steps, "{disruption:?}");
        }

        cluster.overwrite(0..9).await;
        assert_eq!(cluster.round().await, TENTH - 1);
        cluster.overwrite(0..1).await;
        assert_eq!(cluster.round().await, 0);
    });
}

#[test]
fn one_delete_is_collected_whatever_happens_to_its_region() {
    Cluster::run(async |cluster| {
        for (number, disruption) in DISRUPTIONS.into_iter().enumerate() {
            cluster.delete(number).await;
            cluster.disrupt(disruption).await;
            assert_eq!(cluster.round().await, 0, "{disruption:?}");
        }
    });
}

#[test]
fn a_request_collects_one_overwrite_whatever_happens_to_its_region() {
    Cluster::run(async |cluster| {
        for disruption in DISRUPTIONS {
            cluster.overwrite(0..1).await;
            cluster.disrupt(disruption).await;
            assert_eq!(cluster.round().await, 1, "{disruption:?}");
            assert_eq!(cluster.request().await, 0, "{disruption:?}");
        }
    });
}

#[test]
fn garbage_above_the_safe_point_is_collected_when_the_safe_point_reaches_it() {
    Cluster::run(async |cluster| {
        let before_deletes = cluster.now().await;
        cluster.delete(0).await;
        let between_deletes = cluster.now().await;
        cluster.delete(1).await;
        let after_deletes = cluster.now().await;
        cluster.overwrite(2..3).await;

        let steps = cluster.scan_steps();
        assert_eq!(cluster.round_to(before_deletes).await, 5);
        assert_eq!(cluster.scan_steps(), steps, "a scan would remove nothing yet");

        assert_eq!(cluster.round_to(between_deletes).await, 3);
        assert_eq!(cluster.round_to(after_deletes).await, 1);
        assert_eq!(cluster.round().await, 1, "one overwrite is not worth a scan");
        assert_eq!(cluster.request().await, 0);
    });
}

#[test]
fn one_overwrite_with_a_large_value_is_worth_a_scan() {
    Cluster::run(async |cluster| {
        let value = vec![0; TENTH * 256];
        cluster.client.transaction(async |txn| txn.put(key(0), &value)).await.expect(NO_FAULTS);
        assert_eq!(cluster.round().await, 0);
    });
}

#[test]
fn a_few_lock_records_on_a_hot_key_are_worth_a_scan() {
    Cluster::run(async |cluster| {
        for _ in 0..5 {
            let lock_and_write = cluster.client.transaction(async |txn| {
                txn.get_for_update(key(0)).await?;
                txn.put(key(1), "value")
            });
            lock_and_write.await.expect(NO_FAULTS);
        }
        assert_eq!(cluster.round().await, 0);
    });
}

#[test]
fn the_records_that_a_range_deletion_leaves_are_collected() {
    Cluster::run(async |cluster| {
        // The invariants allow range deletions of only a few keys.
        cluster.client.transaction(async |txn| txn.put("c/r1", "value")).await.expect(NO_FAULTS);

        let transport = cluster.client.transport();
        let (region, peer) = transport.region(b"a").await.expect(NO_FAULTS);
        let region_epoch = region.region_epoch;
        let request = DeleteRangeRequest {
            context: Some(Context {
                region_id: region.id,
                region_epoch,
                peer,
                ..Context::default()
            }),
            start_key: "c/r1".into(),
            end_key: "c/r2".into(),
            notify_only: false,
        };
        let leader = peer.expect("the region has a leader");
        let steps = cluster.scan_steps();
        transport.send(leader.store(), request.into()).await.expect(NO_FAULTS);

        assert_eq!(cluster.round().await, 0);
        assert!(cluster.scan_steps() > steps);
    });
}

#[test]
fn one_overwrite_is_worth_a_scan_if_a_follower_is_short_of_space() {
    Cluster::run(async |cluster| {
        let lab = &cluster.lab;
        lab.must_transfer_leader(lab.region_of(b"a").await.id, 1).await;
        cluster.overwrite(0..1).await;
        assert_eq!(cluster.round().await, 1);

        lab.report_disk_usage(2, DiskUsage::Short);
        assert_eq!(cluster.round().await, 0);

        let steps = cluster.scan_steps();
        cluster.round().await;
        assert_eq!(cluster.scan_steps(), steps, "the region has no more garbage");
    });
}

#[test]
fn regions_take_turns_to_collect_their_last_garbage_within_a_day_despite_restarts() {
    Cluster::run(async |cluster| {
        let lab = &cluster.lab;
        let boundaries: Vec<_> = (b'b'..=b'j').map(|letter| Bytes::from(vec![letter])).collect();
        lab.must_split_at_all(&boundaries).await;

        // Regions that were idle for days do not come due together either.
        lab.skip_hours(100);
        for number in (0..KEYS).step_by(TENTH) {
            cluster.overwrite(number..number + 1).await;
        }

        let mut left = vec![cluster.round().await];
        for _ in 0..4 {
            lab.skip_hours(6);
            cluster.disrupt(Disruption::Restart).await;
            left.push(cluster.round().await);
        }
        assert!(matches!(left[..], [10, _, 1..=9, _, 0]), "{left:?}");

        let steps = cluster.scan_steps();
        lab.skip_hours(24);
        cluster.round().await;
        assert_eq!(cluster.scan_steps(), steps, "no region has been written since its scan");
    });
}
