//! Fair use of limited resources: regions share a worker's credit, and snapshot builds share a rate limit only with
//! each other.

use std::time::Duration;

use skerry_base::config::ByteSize;

use super::overload::about_to_append;
use super::*;
use crate::message::{PeerSerial, SnapshotBuildTask};
use crate::snapshot::Side;

/// The regions, from left to right.
const REGIONS: [u64; 4] = [2, 3, 4, 1];
const ROUNDS: usize = 20;

impl Cluster {
    /// Restarts the only store with a modified [`config`].
    pub(super) fn single_store_with(changed: impl FnOnce(RaftConfig) -> RaftConfig) -> Cluster {
        let mut cluster = Cluster::new(1, 1);
        cluster.reopen(1, changed(config()));
        cluster.run(2);
        cluster
    }
}

/// Regression: every round started at the smallest region id, which starved the others while it was busy.
#[test]
fn regions_that_wait_for_credit_get_it_in_turn_however_busy_each_is() {
    // One region's in-flight entries use up all the credit.
    let mut cluster = Cluster::single_store_with(|config| RaftConfig {
        workers: 1,
        log_waiting_size_max: ByteSize::kib(1),
        ..config
    });
    cluster.split_at(1, vec!["b".into(), "c".into(), "d".into()], 2);

    let mut appended = Vec::new();
    for round in 0..ROUNDS {
        for (region_id, key) in REGIONS.into_iter().zip(["a", "b", "c", "d"]) {
            drop(cluster.begin_put(region_id, &format!("{key}{round}"), &"v".repeat(1_024)));
        }

        let store = &mut cluster.machine(1).store;
        // Every region has work before the worker runs. Then the slow log writer drains its queue, and so on.
        let worker = (0..store.actor_count())
            .find(|actor| matches!(store.actor_at(*actor), Actor::Worker(_)));
        store.run_actor(worker.expect("there is one")).expect("it works");

        let entries = about_to_append(store).into_iter();
        let mut taken: Vec<u64> = entries.map(|(region_id, _)| region_id).collect();
        taken.dedup();
        assert_eq!(taken.len(), 1, "there is credit for one: {taken:?}");
        appended.extend(taken);

        let others: Vec<usize> =
            (0..store.actor_count()).filter(|actor| Some(*actor) != worker).collect();
        while let Some(actor) = others.iter().find(|actor| store.has_work(**actor)) {
            store.run_actor(*actor).expect("it works");
        }
    }

    let mut in_turn = REGIONS;
    in_turn.sort_unstable();
    for turn in appended.chunks_exact(REGIONS.len()) {
        let mut turn = turn.to_vec();
        turn.sort_unstable();
        assert_eq!(turn, in_turn, "{appended:?}");
    }

    cluster.settle();
}

/// A request for a snapshot of region 1.
fn order(cluster: &mut Cluster) -> SnapshotBuildTask {
    let (_, leader) = cluster.leader(1);
    SnapshotBuildTask {
        merge: None,
        state: Default::default(),
        progress: None,
        serial: PeerSerial(0),
        id: SnapshotId { region_id: 1, term: leader.term, index: leader.applied },
        region: leader.region,
        view: cluster.machine(1).store.store_context().engine.view(),
    }
}

#[test]
fn a_split_check_does_not_wait_for_a_snapshot_that_is_built() {
    let mut cluster = Cluster::single_store_with(|config| config);
    done(cluster.put(1, "a", "1"));
    let order = order(&mut cluster);
    let check = BackgroundTask::CheckSplit {
        region: order.region.clone(),
        kind: crate::message::SplitCheckKind::Halve,
        size: Default::default(),
    };

    cluster.hang(1, |actor| matches!(actor, Actor::Builder));
    let router = cluster.machine(1).store.handle.router.clone();
    router.dispatch(Effects {
        snapshot_builds: vec![order],
        background: vec![check],
        ..Effects::default()
    });
    cluster.settle();

    assert_eq!((router.snapshot_builds.drain().len(), router.background.drain().len()), (1, 0));
}

/// Builds a snapshot of region 1 and returns the total pause. The clock advances only during pauses.
fn build(cluster: &mut Cluster) -> Duration {
    let clock = cluster.clock.clone();
    let order = order(cluster);
    let id = order.id;
    let store = &mut cluster.machine(1).store;
    let mut paused = Duration::ZERO;
    let mut pause = |wait: Duration| {
        paused += wait;
        clock.advance_ms(u64::try_from(wait.as_millis()).expect("it fits") + 1);
    };
    build_snapshot(store.store_context(), order, &mut pause, &mut Effects::default());
    let built = store.handle().snapshots().stored().expect("a directory");
    assert_eq!(built, [(id, Side::Sender)].into(), "it is built");
    paused
}

#[test]
fn a_snapshot_is_built_at_the_pace_of_building_whatever_is_sent_and_received_meanwhile() {
    let mut cluster = Cluster::single_store_with(|config| RaftConfig {
        snapshot_bytes_per_second: ByteSize(1_000),
        ..config
    });
    for number in 0..20 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(1_000)));
    }

    let rates = cluster.machine(1).store.store_context().snapshot_rates.clone();
    // Overdraw the sending and receiving limits by months.
    let owed = rates.take(&rates.sending, 1 << 34);
    assert_eq!(rates.take(&rates.receiving, 1 << 34), owed);

    let began = cluster.clock.monotonic();
    let paused = build(&mut cluster);
    assert!((19..30).contains(&paused.as_secs()), "20 KB at 1 KB/s took {paused:?}");

    let passed = cluster.clock.monotonic() - began;
    let sending = rates.take(&rates.sending, 0);
    let receiving = rates.take(&rates.receiving, 0);
    assert_eq!(
        (sending + passed, receiving + passed),
        (owed, owed),
        "and they paid nothing for it"
    );
}

#[test]
fn each_snapshot_activity_is_limited_as_configured() {
    let mut cluster = Cluster::single_store_with(|config| RaftConfig {
        snapshot_generating_max: 1,
        snapshot_sending_max: 2,
        snapshot_receiving_max: 3,
        snapshot_applying_max: 4,
        ..config
    });
    let snapshots = cluster.machine(1).store.handle().snapshots();

    let begun = Activity::ALL.map(|activity| {
        let begin = |region_id| {
            snapshots.register(SnapshotId { region_id, term: 6, index: 6 }, activity).ok()
        };
        (1..100).map_while(begin).collect::<Vec<ActivityGuard>>().len()
    });

    assert_eq!(begun, [1, 2, 3, 4]);
}
