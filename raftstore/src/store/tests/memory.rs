//! Memory and disk use while another store is down.

use std::sync::atomic::Ordering;

use skerry_base::config::ByteSize;

use super::*;

fn cached(cluster: &Cluster) -> Vec<u64> {
    let of_store =
        |machine: &Machine| machine.store.handle().counters().cached_bytes.load(Ordering::Relaxed);
    cluster.machines.values().map(of_store).collect()
}

/// Regression: each region kept up to 4 MiB indefinitely, so stores with many regions ran out of memory.
#[test]
fn no_entry_stays_in_memory_for_a_store_that_is_away() {
    let mut cluster = Cluster::with_leader(3, 3);
    let away = cluster.leader(1).0 % 3 + 1;
    cluster.machine(away).is_cut_off = true;

    let value = "v".repeat(1 << 20);
    for number in 0..3 {
        done(cluster.put(1, &format!("k{number}"), &value));
    }

    let (leader, _) = cluster.leader(1);
    let kept =
        cluster.machines[&leader].store.handle().counters().cached_bytes.load(Ordering::Relaxed);
    assert!(kept > 3 << 20, "a follower may want them in a moment: {kept}");

    cluster.run(100);
    assert_eq!(cached(&cluster), [0, 0, 0]);
}

#[test]
fn the_entry_caches_of_all_regions_share_one_limit() {
    let mut cluster = Cluster::with_leader(3, 3);
    let entry_caches_size_max = ByteSize::kib(64);
    cluster.reopen_all(&RaftConfig { entry_caches_size_max, ..config() });
    for number in 0..100 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(4 << 10)));
        let most = cached(&cluster).into_iter().max().expect("three");
        assert!(most < (64 + 8) << 10, "{most} bytes");
    }
}

/// Regression: only the number of entries was limited, although each may be megabytes long.
#[test]
fn a_log_of_few_long_entries_is_cut_although_a_store_is_away_which_then_gets_a_snapshot() {
    let mut cluster = Cluster::with_leader(3, 3);
    let log_gc_size_max = ByteSize::mib(1);
    cluster.reopen_all(&RaftConfig { log_gc_size_max, ..config() });

    let away = cluster.leader(1).0 % 3 + 1;
    cluster.machine(away).is_cut_off = true;
    for number in 0..100 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(64 << 10)));
    }
    cluster.run(config().log_gc_ticks as usize + 1);

    let (_, status) = cluster.leader(1);
    assert!(status.applied - status.truncated < 25, "{status:?}");

    cluster.machine(away).is_cut_off = false;
    cluster.run(60);
    assert!(cluster.value_on(away, "k0").is_some(), "it has caught up");
}

/// Under heavy load the log grows a lot between checks. A follower that lags briefly must not be treated as down.
#[test]
fn followers_that_keep_up_get_no_snapshot_however_fast_the_log_grows() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { log_gc_size_max: ByteSize::kib(512), ..config() });
    let (store, _) = cluster.leader(1);
    for number in 0..60 {
        done(cluster.put(1, &format!("k{number}"), &"v".repeat(64 << 10)));
    }

    let follower = store % 3 + 1;
    cluster.hang(follower, |actor| matches!(actor, Actor::LogWriter));
    let responses = cluster.begin_put(1, "last", "v");
    cluster.run(config().log_gc_ticks as usize + 1);

    let (_, status) = cluster.leader(1);
    assert!(status.truncated > 30, "what all have goes: {status:?}");
    let matched = cluster.machines[&follower].store.peer_statuses()[0].applied;
    assert!(status.truncated <= matched, "what one lacks stays: {status:?}, {matched}");

    drop(responses);
}
