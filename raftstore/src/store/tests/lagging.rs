//! A follower that lags far behind but can still catch up from the log.

use skerry_base::config::ByteSize;

use super::*;
use crate::shared::lag::LAG_BYTES_MIN;

const MESSAGE: ByteSize = ByteSize::kib(16);
const VALUE: ByteSize = ByteSize::kib(4);

/// One worker of each kind, so that all regions share its credit, and nothing old in memory.
fn with_short_messages() -> RaftConfig {
    let workers = 1;
    let apply_workers = 1;
    let entry_cache_size = ByteSize(0);
    RaftConfig { workers, apply_workers, message_size_max: MESSAGE, entry_cache_size, ..config() }
}

impl Cluster {
    /// Writes a hundred values to each region while one store is disconnected. Returns that store.
    fn leave_behind(&mut self, keys: &[(u64, &str)]) -> u64 {
        let leaders: Vec<u64> = keys.iter().map(|(region, _)| self.leader(*region).0).collect();
        let away = (1..=3).find(|store| !leaders.contains(store)).expect("one store has no leader");
        self.machine(away).is_cut_off = true;
        let value = "v".repeat(VALUE.as_usize());
        for number in 0..100 {
            for (region_id, prefix) in keys {
                done(self.put(*region_id, &format!("{prefix}{number}"), &value));
            }
        }
        self.sent_messages.clear();
        self.machine(away).is_cut_off = false;
        away
    }

    /// The stores that the first region's leader has recorded as far behind.
    fn lagging_stores(&self) -> Vec<u64> {
        let lags = self.machines[&self.leader(1).0].store.store_context().lag_tracker.list();
        lags.iter().map(|(.., lag)| lag.store_id.get()).collect()
    }
}

/// Regression: all missing entries came in one message. If that exceeded the receiver's limit, the connection between
/// the two stores broke repeatedly, for all regions.
#[test]
fn a_lagging_follower_gets_entries_in_messages_of_the_usual_size() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&with_short_messages());
    let away = cluster.leave_behind(&[(1, "k")]);
    cluster.run(20);
    assert!(cluster.value_on(away, "k99").is_some(), "it has caught up");
    let longest = cluster.sent_messages.iter().map(|message| message.message.len()).max();
    let longest = longest.expect("it was sent what it lacked");
    assert!(longest > VALUE.as_usize(), "it came by the log: {longest} bytes");
    assert!(longest < MESSAGE.as_usize() + VALUE.as_usize(), "{longest} bytes in one message");
}

/// Regression: raft read all of a follower's missing entries at once, for every region the two stores shared.
#[test]
fn old_entries_go_to_followers_in_portions_and_no_region_is_forgotten() {
    let mut cluster = Cluster::with_leader(3, 3);
    let catch_up_size_max = ByteSize(2 * MESSAGE.0);
    cluster.reopen_all(&RaftConfig { catch_up_size_max, ..with_short_messages() });
    cluster.split(1, "m", 2);

    let leader = cluster.leader(1).0;
    if cluster.leader(2).0 != leader {
        let peer = cluster.leader(2).1.region.peer_on_store(StoreId::new(leader)).copied();
        let request = TransferLeaderRequest { peer, ..TransferLeaderRequest::default() };
        done(cluster.admin(2, admin_request::Command::TransferLeader(request)));
        cluster.run(10);
    }

    let away = cluster.leave_behind(&[(1, "x"), (2, "a")]);
    cluster.longest_burst = 0;
    // Driven by heartbeats alone, this would take fifty ticks.
    cluster.run(15);

    for last in ["x99", "a99"] {
        assert!(cluster.value_on(away, last).is_some(), "{last}");
    }
    let most = catch_up_size_max.as_usize() + 2 * MESSAGE.as_usize();
    assert!(cluster.longest_burst < most, "{} bytes at once", cluster.longest_burst);
}

/// Returns a cluster whose leader has recorded that a store, which is cut off, is far behind; and that store.
fn with_a_recorded_lag() -> (Cluster, u64) {
    let mut cluster = Cluster::with_leader(3, 3);
    let away = cluster.leader(1).0 % 3 + 1;
    cluster.machine(away).is_cut_off = true;
    done(cluster.put(1, "k", &"v".repeat(LAG_BYTES_MIN as usize)));
    for _ in 0..config().log_gc_ticks {
        if cluster.lagging_stores() == [away] {
            break;
        }
        cluster.run(1);
    }
    assert_eq!(cluster.lagging_stores(), [away]);
    (cluster, away)
}

/// Regression: `health` showed its lag for as long as the leader stayed.
#[test]
fn a_removed_replica_no_longer_lags() {
    let (mut cluster, away) = with_a_recorded_lag();
    cluster.change(1, &[(ConfChangeType::RemoveNode, peer(10 + away, away))]);
    // Writes keep the region awake.
    for _ in 0..config().log_gc_ticks {
        done(cluster.put(1, "k", "v"));
        cluster.run(1);
    }
    assert_eq!(cluster.lagging_stores(), [0; 0]);
}

/// Regression: the region hibernated before its leader measured again.
#[test]
fn no_replica_of_a_hibernating_region_lags() {
    let (mut cluster, away) = with_a_recorded_lag();
    cluster.machine(away).is_cut_off = false;
    cluster.run(2 * config().log_gc_ticks as usize);
    assert!(cluster.value_on(away, "k").is_some(), "it has caught up");
    assert_eq!(cluster.lagging_stores(), [0; 0]);
}
