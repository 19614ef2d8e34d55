//! Times two stages of a put on a manually driven store: proposing in the raft worker, and applying in the apply
//! worker. The steps in between run but are not timed.
//!
//! 1. 256 puts are submitted, to one region or to 256.
//! 2. The raft worker checks them, proposes one entry per region, and emits a log task. That is *proposal*.
//! 3. The in-memory log is written, the worker is notified, and the entries commit.
//! 4. The apply worker writes one buffered RocksDB batch and replies to each put. That is *apply*.
//!
//! In one region all puts share an entry; in 256 none does.

use std::sync::Arc;
use std::time::Duration;

use criterion::{Criterion, Throughput};
use skerry_base::time::{Clock, ManualClock, SystemClock};
use skerry_benches::{VALUE_BYTES, put_into};
use skerry_proto::metapb::Region;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::{RaftConfig, RocksConfig};
use skerry_raftstore::engine::log::memory::MemoryLog;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::message::reply::{Outcome, ReplyTracker};
use skerry_raftstore::region::policy::RegionPolicies;
use skerry_raftstore::store::bootstrap::bootstrap;
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_tests::local_cluster::even_regions;
use slog::{Discard, Logger, o};
use tempfile::TempDir;

/// Puts per round, and the region count of the many-region case.
const PUTS: u64 = 256;

/// The actors of a store with one worker of each kind, as [`Store::run_actor`] numbers them.
const WORKER: usize = 0;
const LOG_WRITER: usize = 1;
const APPLIER: usize = 2;

/// The stage to time.
#[derive(Clone, Copy)]
enum Stage {
    Proposal,
    Apply,
}

/// A manually driven store that holds the only replica of each region.
struct ManualStore {
    store: Store,
    clock: ManualClock,
    regions: Vec<Region>,
    replies: Arc<ReplyTracker>,
    next: u64,
    _directory: TempDir,
}

pub(crate) fn benches(criterion: &mut Criterion) {
    let stages = [("proposal", Stage::Proposal), ("apply", Stage::Apply)];
    for regions in [1, PUTS] {
        let mut group = criterion.benchmark_group(format!("write path, {regions} regions"));
        group.throughput(Throughput::Elements(PUTS)).sample_size(10);

        for (name, stage) in stages {
            let mut manual = ManualStore::start(regions);
            group.bench_function(name, |bencher| {
                bencher
                    .iter_custom(|iterations| (0..iterations).map(|_| manual.round(stage)).sum());
            });
        }
        group.finish();
    }
}

impl ManualStore {
    fn start(regions: u64) -> ManualStore {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let regions = even_regions(1, regions);
        let rocks = RocksConfig::default();
        let engine = RocksEngine::open(&directory.path().join("data"), &rocks, None);
        let engine = Arc::new(engine.expect("it opens"));
        let log = Arc::new(MemoryLog::new());

        for region in &regions {
            bootstrap(engine.as_ref(), log.as_ref(), region).expect("bootstrap");
        }

        let clock = ManualClock::default();
        let parts = StoreOptions {
            store_id: StoreId::new(1),
            engine,
            log,
            snapshots: directory.path().join("snapshots"),
            clock: Arc::new(clock.clone()),
            config: RaftConfig { workers: 1, apply_workers: 1, ..RaftConfig::default() },
            policies: RegionPolicies::default(),
            seed: 1,
            logger: Logger::root(Discard, o!()),
        };
        let mut manual = ManualStore {
            store: Store::open(parts).expect("it opens"),
            clock,
            regions,
            replies: ReplyTracker::new(),
            next: 0,
            _directory: directory,
        };

        manual.settle();
        manual
    }

    /// Runs a round of puts to completion. Returns the duration of the `timed` stage.
    fn round(&mut self, timed: Stage) -> Duration {
        for _ in 0..PUTS {
            self.put();
        }

        let proposal = self.turn(WORKER);
        self.turn(LOG_WRITER);
        self.turn(WORKER);
        let apply = self.turn(APPLIER);

        // Without ticks the log would never be truncated.
        self.clock.advance_ms(RaftConfig::default().tick_ms);
        self.store.tick();
        self.settle();

        match timed {
            Stage::Proposal => proposal,
            Stage::Apply => apply,
        }
    }

    fn put(&mut self) {
        self.next += 1;
        let region = &self.regions[(self.next % self.regions.len() as u64) as usize];
        let reply = self.replies.reply(|outcome| {
            assert!(matches!(outcome, Outcome::Done(_)), "a put failed");
        });
        self.store.send_command(put_into(region, self.next, VALUE_BYTES, reply));
    }

    /// Runs an actor until it is idle. Returns how long that took.
    fn turn(&mut self, actor: usize) -> Duration {
        let clock = SystemClock;
        let began = clock.monotonic();
        while self.store.has_work(actor) {
            self.store.run_actor(actor).expect("nothing fails");
        }
        clock.monotonic() - began
    }

    /// Runs all actors until they are idle.
    fn settle(&mut self) {
        while (0..self.store.actor_count()).any(|actor| self.store.has_work(actor)) {
            for actor in 0..self.store.actor_count() {
                self.turn(actor);
            }
        }
        self.store.take_reports();
    }
}
