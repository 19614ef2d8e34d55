//! The log writer's assumptions, the disk latency it measures, and the purging of log files.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft::eraftpb::Entry;
use skerry_proto::raft_serverpb::RaftLocalState;

use super::*;
use crate::background;
use crate::engine::Durability;
use crate::engine::log::{LogBounds, LogOperation};
use crate::message::LogTask;
use crate::message::PeerSerial;

/// How long a sync takes.
const SYNC_MS: u64 = 400;

/// A log on a slow disk, with old files that region 1 holds.
struct SlowLog {
    log: MemoryLog,
    clock: ManualClock,
    purges: AtomicU64,
    is_full: AtomicBool,
}

impl LogEngine for SlowLog {
    fn write(&self, batch: Vec<LogOperation>, durability: Durability) -> crate::Result<u64> {
        if self.is_full.load(Ordering::Relaxed) {
            let reason = "no space left".to_string();
            return Err(crate::Error::Engine { operation: "writing the raft log", reason });
        }
        if durability == Durability::Synced {
            self.clock.advance_ms(SYNC_MS);
        }
        self.log.write(batch, durability)
    }

    fn state(&self, region: u64) -> crate::Result<Option<RaftLocalState>> {
        self.log.state(region)
    }

    fn bounds(&self, region: u64) -> crate::Result<Option<LogBounds>> {
        self.log.bounds(region)
    }

    fn entry(&self, region: u64, index: u64) -> crate::Result<Option<Entry>> {
        self.log.entry(region, index)
    }

    fn entries(&self, region: u64, low: u64, high: u64, most: usize) -> crate::Result<Vec<Entry>> {
        self.log.entries(region, low, high, most)
    }

    fn regions(&self) -> crate::Result<Vec<u64>> {
        self.log.regions()
    }

    fn purge(&self) -> crate::Result<Vec<u64>> {
        self.purges.fetch_add(1, Ordering::Relaxed);
        Ok(vec![1])
    }
}

/// A store's context, but with such a log.
fn on_slow_log() -> (StoreContext, Arc<SlowLog>) {
    let cluster = Cluster::new(1, 1);
    let log = MemoryLog::new();
    let clock = cluster.clock.clone();
    let purges = AtomicU64::new(0);
    let is_full = AtomicBool::new(false);
    let log = Arc::new(SlowLog { log, clock, purges, is_full });
    let store_context = cluster.machines[&1].store.store_context().clone();
    (StoreContext { log: log.clone(), ..store_context }, log)
}

/// One entry of a region.
fn task(region_id: u64, must_sync: bool) -> LogTask {
    let entry = Entry { index: 6, term: 6, ..Entry::default() };
    let operations = vec![LogOperation::Append(region_id, vec![entry])];
    LogTask { must_sync, ..LogTask::new(RegionId::new(region_id), PeerSerial(1), 1, operations) }
}

#[test]
fn a_batch_is_synced_if_any_of_its_tasks_must_be() {
    let (store_context, log) = on_slow_log();
    let write = |tasks| {
        let mut effects = Effects::default();
        log_writer::handle_batch(&store_context, tasks, &mut effects)
            .expect("memory does not fail");
        assert!(!effects.persisted.is_empty());
    };

    write(vec![task(1, false)]);
    assert_eq!(store_context.disk_health.sync_latency(), Duration::ZERO, "nothing was synced");

    write(vec![task(2, false), task(3, true), task(4, false)]);
    assert!(store_context.disk_health.sync_latency() > Duration::ZERO);

    write(vec![task(5, false)]);
    log.log.crash(0);
    assert_eq!(log.regions().expect("it reads"), [1, 2, 3, 4]);
}

/// The error stops the store, and no client gets an acknowledgement.
#[test]
fn entries_that_cannot_be_written_are_an_error() {
    let (store_context, log) = on_slow_log();
    log.is_full.store(true, Ordering::Relaxed);
    let failed =
        log_writer::handle_batch(&store_context, vec![task(1, true)], &mut Effects::default());
    failed.expect_err("the disk is full");
}

/// Otherwise the log would grow forever, however little of it is needed.
#[test]
fn log_files_are_purged_periodically_and_regions_that_hold_them_are_asked_to_compact() {
    let (store_context, log) = on_slow_log();
    let mut background = BackgroundWorker::new(&store_context);
    let config = Arc::new(RaftConfig { log_purge_ticks: 200, ..config() });
    let rounds = 10 * config.log_purge_ticks / background::TICK_INTERVAL;

    let mut effects = Effects::default();
    background.handle_batch(vec![BackgroundTask::Reconfigure(config)], &mut effects).unwrap();
    for _ in 0..rounds {
        let tick = vec![BackgroundTask::Tick];
        background.handle_batch(tick, &mut effects).expect("memory does not fail");
    }

    assert_eq!(log.purges.load(Ordering::Relaxed), 10);
    let asked = effects.workers.iter().filter_map(|message| match message {
        WorkerMessage::ForceCompactLog { region_id } => Some(region_id.get()),
        _ => None,
    });
    assert_eq!(asked.collect::<Vec<_>>(), [1; 10]);
}

/// Raft has forgotten these entries; on the disk they would stay for ever.
#[test]
fn truncated_entries_are_removed_from_every_store() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.put_twenty("k");
    cluster.cut_log(1);
    cluster.run(10);
    for (store, machine) in &cluster.machines {
        let truncated = machine.store.peer_statuses()[0].truncated;
        assert!(truncated > 20, "store {store} has cut nothing");
        let bounds = machine.log.bounds(1).expect("in memory").expect("the last entry stays");
        assert_eq!(bounds.first, truncated + 1, "on store {store}");
    }
}

#[test]
fn a_watched_store_keeps_recent_entries_within_the_limits() {
    let mut cluster = Cluster::with_leader(1, 1);
    cluster.reopen(
        1,
        RaftConfig { log_gc_ticks: 2, log_gc_threshold: 5, log_gc_count_max: 50, ..config() },
    );
    cluster.run(30);
    let stored = cluster.machine(1).store.handle().stored_replicas();

    let mut kept_after = |ms, twenties, is_watched: bool| {
        cluster.clock.advance_ms(ms);
        is_watched.then(|| stored.mark_watched());
        for _ in 0..twenties {
            cluster.put_twenty("k");
        }
        done(cluster.put(1, "k", "v"));
        cluster.run(3 * ELECTION_TICKS);
        let (_, leader) = cluster.leader(1);
        leader.applied - leader.truncated
    };

    assert!(kept_after(0, 1, true) > 20);
    assert!((20..=50).contains(&kept_after(0, 6, true)));
    assert!(kept_after(30_000, 0, true) < 5);
    assert!(kept_after(60_000, 1, false) < 5);
}

#[test]
fn an_idle_region_does_not_stay_awake_for_the_periodic_truncation() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig { log_gc_ticks: 100_000, ..config() });
    for _ in 0..10 {
        done(cluster.put(1, "k", "v"));
    }
    cluster.run(60);

    let (_, status) = cluster.leader(1);
    assert!(status.is_hibernating, "{status:?}");
    assert!(status.applied - status.truncated < config().log_gc_threshold, "{status:?}");
}
