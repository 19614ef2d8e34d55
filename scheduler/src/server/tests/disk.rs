//! Tests that decisions are serialised, and durable before their response, using a disk that the test can block. All
//! but the last test are deterministic: they use no sockets, and only one thread besides the disk's.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use skerry_base::time::ManualClock;
use skerry_proto::metapb::{self, Store};
use skerry_proto::types::{ClusterId, Ts};
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{
    ColumnFamily, Durability, Engine, KeyRange, TableWriter, View, WriteBatch,
};
use slog::{Discard, Logger, o};
use tokio::sync::watch;
use tokio::task::{JoinHandle, yield_now};

use super::harness::{Served, region, store, with_timeout};
use crate::Result;
use crate::config::SchedulerConfig;
use crate::leader_state::LeaderState;
use crate::persist::{Change, Storage};
use crate::server::Scheduler;

type EngineResult<T> = skerry_raftstore::Result<T>;

/// A memory engine whose writes block while a test holds it.
struct HeldEngine {
    memory: MemoryEngine,
    is_held: Mutex<bool>,
    let_go: Condvar,
    /// How many writes have begun.
    begun: watch::Sender<usize>,
}

/// Unblocks writes when dropped, even if the test fails.
struct Hold<'a>(&'a HeldEngine);

impl HeldEngine {
    fn hold(&self) -> Hold<'_> {
        *self.is_held.lock() = true;
        self.begun.send_replace(0);
        Hold(self)
    }

    /// Waits until a write has started on the held disk.
    async fn is_written_to(&self) {
        let mut begun = self.begun.subscribe();
        with_timeout(begun.wait_for(|count| *count > 0)).await.expect("it is still there");
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        *self.0.is_held.lock() = false;
        self.0.let_go.notify_all();
    }
}

impl Engine for HeldEngine {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> EngineResult<Option<Bytes>> {
        self.memory.get(family, key)
    }

    fn view(&self) -> Arc<dyn View> {
        self.memory.view()
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> EngineResult<()> {
        self.begun.send_modify(|count| *count += 1);
        self.let_go.wait_while(&mut self.is_held.lock(), |is_held| *is_held);
        self.memory.write(batch, durability)
    }

    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<()> {
        self.memory.destroy_range(family, range)
    }

    fn table_writer(&self, of: ColumnFamily, path: &Path) -> EngineResult<Box<dyn TableWriter>> {
        self.memory.table_writer(of, path)
    }

    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> EngineResult<()> {
        self.memory.ingest(family, tables)
    }

    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<u64> {
        self.memory.table_size(family, range)
    }

    fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> EngineResult<u64> {
        self.memory.memtable_size(family, range)
    }
}

/// The scheduler of a cluster with store 1, without its sockets.
struct OfflineScheduler {
    engine: Arc<HeldEngine>,
    clock: ManualClock,
    leader_state: Arc<LeaderState>,
}

impl OfflineScheduler {
    fn with(config: SchedulerConfig) -> OfflineScheduler {
        let engine = Arc::new(HeldEngine {
            memory: MemoryEngine::new(),
            is_held: Mutex::new(false),
            let_go: Condvar::new(),
            begun: watch::Sender::new(0),
        });

        let settings = metapb::Cluster { id: 7, max_peer_count: 3 };
        let rows = vec![Change::Cluster(settings), Change::Store(store(1))];
        let storage = Storage::new(Arc::clone(&engine) as Arc<_>);
        let clock = ManualClock::at(1_700_000_000_000);
        let id = ClusterId::new(7);
        let logger = Logger::root(Discard, o!());

        let leader_state = LeaderState::new(
            config,
            id,
            rows,
            crate::server::StorageBackend::Single(storage),
            Arc::new(clock.clone()),
            logger,
        );
        OfflineScheduler { engine, clock, leader_state: Arc::new(leader_state) }
    }

    /// The rows that would survive a power loss.
    fn on_disk(&self) -> Vec<Change> {
        let left = Arc::new(self.engine.memory.crash(0));
        Storage::new(left).load().expect("the rows are good")
    }

    fn register(&self, store: Store) -> JoinHandle<Result<()>> {
        let leader_state = Arc::clone(&self.leader_state);
        tokio::spawn(async move {
            leader_state.decide(|cluster, now| cluster.put_store(Some(store), now)).await
        })
    }

    /// Saves the limit of timestamps when it is time, as the server does.
    fn keep_window(&self) {
        let leader_state = Arc::clone(&self.leader_state);
        tokio::spawn(async move { leader_state.renew_limit_periodically().await });
    }

    fn draw(&self) -> JoinHandle<Vec<Ts>> {
        let leader_state = Arc::clone(&self.leader_state);
        tokio::spawn(async move { leader_state.allocate_timestamps(&[1]).await.expect("it leads") })
    }
}

/// Yields until all tasks are idle.
async fn rest() {
    for _ in 0..64 {
        yield_now().await;
    }
}

#[tokio::test]
async fn no_decision_is_visible_before_it_is_durable() {
    let scheduler = OfflineScheduler::with(SchedulerConfig::default());
    let disk = scheduler.engine.hold();

    let leader_state = Arc::clone(&scheduler.leader_state);
    let raised = tokio::spawn(async move {
        leader_state.decide(|cluster, now| cluster.raise_safe_point(None, 50, now)).await
    });
    scheduler.engine.is_written_to().await;
    rest().await;

    assert!(!raised.is_finished());
    let seen = || scheduler.leader_state.cluster().gc_safe_point().expect("there is a cluster");
    assert_eq!(seen(), 0, "a client that asked now would see what may be lost");

    drop(disk);
    assert_eq!(with_timeout(raised).await.expect("no panic").expect("it may rise"), 50);
    assert_eq!(seen(), 50);
    assert!(scheduler.on_disk().contains(&Change::GcSafePoint(50)));
}

#[tokio::test]
async fn all_changes_of_a_decision_are_one_write() {
    let scheduler = OfflineScheduler::with(SchedulerConfig::default());
    let raised =
        scheduler.leader_state.decide(|cluster, now| cluster.raise_safe_point(None, 50, now));
    with_timeout(raised).await.expect("it may rise");
    // The safe point, and the client's target.
    assert_eq!(scheduler.on_disk().len(), 2);
    assert_eq!(*scheduler.engine.begun.borrow(), 1);
}

#[tokio::test]
async fn no_write_lands_after_a_leader_state_is_closed() {
    let scheduler = OfflineScheduler::with(SchedulerConfig::default());
    let disk = scheduler.engine.hold();
    let _writing = scheduler.register(store(4));
    scheduler.engine.is_written_to().await;
    let leader_state = Arc::clone(&scheduler.leader_state);
    let closed = tokio::spawn(async move { leader_state.close().await });
    rest().await;
    assert!(!closed.is_finished());
    drop(disk);
    with_timeout(closed).await.expect("no panic");
    with_timeout(scheduler.register(store(5))).await.expect("no panic").expect_err("it is closed");
    assert_eq!(scheduler.on_disk().len(), 1);
}

/// A write is installed before the next decision, even if its caller disconnects.
#[tokio::test]
async fn of_two_stores_that_want_one_address_at_once_the_first_gets_it() {
    for hangs_up in [false, true] {
        let scheduler = OfflineScheduler::with(SchedulerConfig::default());

        let disk = scheduler.engine.hold();
        let first = scheduler.register(store(4));
        scheduler.engine.is_written_to().await;
        if hangs_up {
            first.abort();
        }

        let second = scheduler.register(Store { address: store(4).address, ..store(5) });
        rest().await;

        drop(disk);
        let refused = with_timeout(second).await.expect("no panic").expect_err("it is taken");
        assert!(refused.to_string().contains("store 4 has address"), "{refused}");

        let known = |change: &Change| matches!(change, Change::Store(store) if store.id == 4);
        assert!(scheduler.on_disk().iter().any(known));
    }
}

#[tokio::test]
async fn no_timestamp_is_issued_that_could_be_issued_again_after_power_loss() {
    let scheduler = OfflineScheduler::with(SchedulerConfig::default());

    let disk = scheduler.engine.hold();
    scheduler.keep_window();
    scheduler.engine.is_written_to().await;

    let drawn = scheduler.draw();
    rest().await;
    assert!(!drawn.is_finished(), "nothing is on disk yet");

    drop(disk);
    let drawn = with_timeout(drawn).await.expect("no panic")[0];
    let limit_ms = scheduler.on_disk().iter().find_map(|change| match change {
        Change::TimestampLimit(limit_ms) => Some(*limit_ms),
        _ => None,
    });
    assert!(limit_ms.is_some_and(|limit_ms| drawn.physical_ms() < limit_ms), "{drawn}");
}

#[tokio::test]
async fn a_caller_that_needs_a_higher_limit_does_not_wait_for_the_next_one_that_is_due() {
    // The next one is due ten seconds later.
    let config = SchedulerConfig { tso_window_ms: 60_000, ..SchedulerConfig::default() };
    let scheduler = OfflineScheduler::with(config);
    scheduler.keep_window();
    let first = with_timeout(scheduler.draw()).await.expect("no panic")[0];
    scheduler.clock.advance_ms(120_000);
    let second = tokio::time::timeout(Duration::from_secs(5), scheduler.draw()).await;
    assert!(second.expect("it is saved at once").expect("no panic")[0] > first);
}

#[test]
fn the_cluster_id_is_durable_from_the_first_start() {
    let open = |engine: &Arc<MemoryEngine>, config| {
        let clock = Arc::new(ManualClock::at(0));
        let logger = Logger::root(Discard, o!());
        Scheduler::open(config, Arc::clone(engine) as Arc<_>, clock, logger)
    };
    let engine = Arc::new(MemoryEngine::new());
    let wrong = SchedulerConfig { replicas_max: 0, ..SchedulerConfig::default() };
    assert!(open(&engine, wrong).is_err(), "what cannot work is refused");
    let first = open(&engine, SchedulerConfig::default()).expect("open").cluster_id();
    let engine = Arc::new(engine.crash(0));
    let second = open(&engine, SchedulerConfig::default()).expect("open").cluster_id();
    assert_eq!(first, second, "stores remember it");
}

/// A scheduler that is killed has no time to write anything.
#[tokio::test(flavor = "multi_thread")]
async fn region_heartbeats_are_persisted_while_the_scheduler_serves() {
    let config = SchedulerConfig { region_save_ms: 10, ..SchedulerConfig::default() };
    let clock = ManualClock::at(1_700_000_000_000);
    let served = Served::with(config, Arc::new(MemoryEngine::new()), clock).await;
    served.bootstrap().await;

    let (beats, _answers) = served.heartbeats().await;
    beats.send(served.report(region(2, 3, "", "m"))).await.expect("open");

    let is_written = || {
        let rows = Storage::new(Arc::new(served.engine.reopen())).load().expect("they are good");
        rows.contains(&Change::Region(region(2, 3, "", "m")))
    };
    with_timeout(async {
        while !is_written() {
            yield_now().await;
        }
    })
    .await;
}
