//! Reads whose thread stalls midway: the order of taking the view and checking the clock matters.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::*;
use crate::engine::{Durability, KeyRange, TableWriter, View};

/// An engine whose next view takes some time, in which others may write.
struct SlowViews {
    engine: Arc<MemoryEngine>,
    clock: ManualClock,
    next_takes_ms: AtomicU64,
}

impl Engine for SlowViews {
    fn view(&self) -> Arc<dyn View> {
        let view = self.engine.view();
        self.clock.advance_ms(self.next_takes_ms.swap(0, Ordering::SeqCst));
        view
    }

    fn get(&self, family: ColumnFamily, key: &[u8]) -> crate::Result<Option<Bytes>> {
        self.engine.get(family, key)
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> crate::Result<()> {
        self.engine.write(batch, durability)
    }

    fn destroy_range(&self, family: ColumnFamily, range: &KeyRange) -> crate::Result<()> {
        self.engine.destroy_range(family, range)
    }

    fn table_writer(
        &self,
        family: ColumnFamily,
        path: &Path,
    ) -> crate::Result<Box<dyn TableWriter>> {
        self.engine.table_writer(family, path)
    }

    fn ingest(&self, family: ColumnFamily, tables: &[PathBuf]) -> crate::Result<()> {
        self.engine.ingest(family, tables)
    }

    fn table_size(&self, family: ColumnFamily, range: &KeyRange) -> crate::Result<u64> {
        self.engine.table_size(family, range)
    }

    fn memtable_size(&self, family: ColumnFamily, range: &KeyRange) -> crate::Result<u64> {
        self.engine.memtable_size(family, range)
    }
}

impl Cluster {
    /// A region with a value, and a store that follows or leads it, whose views may be slow.
    fn with_slow_views(leads: bool) -> (Cluster, u64, Arc<SlowViews>) {
        let mut cluster = Cluster::with_leader(3, 3);
        let store_id = cluster.leader(1).0 % 3 + 1;
        cluster.restart(store_id);
        let machine = cluster.machines.remove(&store_id).expect("it is there");
        let Machine { store, engine, log, directory, is_cut_off } = machine;
        drop(store);
        let clock = cluster.clock.clone();
        let next_takes_ms = AtomicU64::new(0);
        let slow = Arc::new(SlowViews { engine: engine.clone(), clock, next_takes_ms });
        let store = Store::open(StoreOptions {
            store_id: StoreId::new(store_id),
            engine: slow.clone(),
            log: log.clone(),
            snapshots: directory.path().to_path_buf(),
            clock: Arc::new(cluster.clock.clone()),
            config: config(),
            policies: Default::default(),
            seed: store_id,
            logger: Logger::root(slog::Discard, slog::o!()),
        });
        let store = store.expect("the store opens");
        let machine = Machine { store, engine, log, directory, is_cut_off };
        cluster.machines.insert(store_id, machine);
        cluster.run(20);
        if leads {
            cluster.hand_over(1, store_id);
        }
        done(cluster.put(1, "a", "1"));
        (cluster, store_id, slow)
    }
}

/// By the time it has the view, a new leader may have written.
#[test]
fn a_lease_that_ends_while_a_view_is_taken_serves_no_read() {
    let (mut cluster, leader, slow) = Cluster::with_slow_views(true);
    let context = cluster.context(1);
    assert_eq!(cluster.read_by_lease(leader, &context, "a").as_deref(), Some("1"));
    let read = cluster.begin_get(leader, Consistency::Leader);
    slow.next_takes_ms.store(900, Ordering::SeqCst);
    turn_all(&mut cluster.machine(leader).store).expect("it works");
    assert!(read.try_recv().is_err(), "it has to ask whether it leads");
    cluster.settle();
    assert!(matches!(read.try_recv(), Ok(Outcome::Done(_))));

    done(cluster.put(1, "a", "2"));
    slow.next_takes_ms.store(900, Ordering::SeqCst);
    assert_eq!(cluster.read_by_lease(leader, &context, "a"), None);
}

/// The leader maintains its read floor for a follower read only for a few seconds.
#[test]
fn a_follower_repeats_its_read_index_request_if_its_view_took_too_long() {
    for (takes_ms, requests) in [(1_000, 1), (6_000, 2)] {
        let (mut cluster, follower, slow) = Cluster::with_slow_views(false);
        cluster.run(3);
        cluster.sent_messages.clear();

        let read = cluster.begin_get(follower, Consistency::Replica);
        // The first view is taken when the command comes, the second when the leader has answered.
        turn_all(&mut cluster.machine(follower).store).expect("it works");
        slow.next_takes_ms.store(takes_ms, Ordering::SeqCst);
        done(cluster.wait(&read));

        let asks = |sent: &&RaftMessage| {
            let message = Message::parse_from_bytes(&sent.message).expect("raft has made it");
            message.get_msg_type() == MessageType::MsgReadIndex
        };
        assert_eq!(cluster.sent_messages.iter().filter(asks).count(), requests, "{takes_ms} ms");
    }
}
