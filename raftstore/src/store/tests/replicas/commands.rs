//! Commands are validated before they take effect, and executed as requested.

use skerry_base::config::ByteSize;
use skerry_proto::types::Term;
use skerry_proto::watchpb::Position;

use super::*;
use crate::engine::keys::{DataSpace, data_range};
use crate::engine::{Durability, KeyRange};
use crate::store::stored::StoredReplicas as _;

/// A limit on the size of raft entries that a test reaches with little data.
const ENTRY_SIZE_MAX: ByteSize = ByteSize::kib(4);

impl Cluster {
    /// Sends a write with the given, possibly stale, context to the region's leader, and waits for the outcome.
    fn write_with(&mut self, context: RequestContext, batch: WriteBatch) -> Outcome<WriteReceipt> {
        let (leader_store, _) = self.leader(context.region_id.get());
        let (reply, receiver) = self.reply();
        self.send(leader_store, context, CommandKind::Write { batch, reply });
        self.wait(&receiver)
    }

    /// Asserts that a write, a leader read and a replica read with this context are all refused as expected.
    #[track_caller]
    fn assert_commands_refused(
        &mut self,
        context: RequestContext,
        is_expected: impl Fn(&Refusal) -> bool,
    ) {
        let refusal = refused(self.write_with(context, put_batch(b"a")));
        assert!(is_expected(&refusal), "write: {refusal:?}");

        let (leader_store, _) = self.leader(context.region_id.get());
        for consistency in [Consistency::Leader, Consistency::Replica] {
            let (reply, receiver) = self.reply::<RegionView>();
            self.send(leader_store, context, CommandKind::Read { consistency, reply });
            let refusal = refused(self.wait(&receiver));
            assert!(is_expected(&refusal), "{consistency:?} read: {refusal:?}");
        }
    }

    /// Deletes a range of engine keys through a region's leader.
    fn delete_range(&mut self, region_id: u64, range: KeyRange) -> Outcome<WriteReceipt> {
        let mut batch = WriteBatch::new();
        batch.delete_range(RAW, range);
        self.write_with(self.context(region_id), batch)
    }
}

/// Returns a batch that puts one key.
fn put_batch(key: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(RAW, data_key(key), "1");
    batch
}

#[test]
fn a_command_with_a_stale_term_peer_or_epoch_is_refused() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, leader) = cluster.leader(1);
    let current = RequestContext {
        peer_id: leader.peer.peer_id(),
        term: Some(Term::new(leader.term)),
        ..cluster.context(1)
    };

    let old_term = RequestContext { term: Some(Term::new(leader.term - 1)), ..current };
    cluster.assert_commands_refused(old_term, |refusal| matches!(refusal, Refusal::StaleCommand));

    let other_peer = RequestContext { peer_id: PeerId::new(99), ..current };
    cluster.assert_commands_refused(other_peer, |refusal| {
        matches!(refusal, Refusal::PeerMismatch { .. })
    });

    let mut old_epoch = current;
    old_epoch.epoch.version -= 1;
    cluster
        .assert_commands_refused(old_epoch, |refusal| matches!(refusal, Refusal::EpochNotMatch(_)));

    // None of the writes took effect, and only their context was wrong.
    assert_eq!(cluster.value_on(leader_store, "a"), None);
    done(cluster.write_with(current, put_batch(b"a")));
}

/// Returns a cluster of one store whose entries are limited to [`ENTRY_SIZE_MAX`].
fn cluster_with_small_entries() -> Cluster {
    let mut cluster = Cluster::new(1, 1);
    cluster.reopen(1, RaftConfig { entry_size_max: ENTRY_SIZE_MAX, ..config() });
    cluster.run(2);
    cluster
}

#[test]
fn a_write_that_exceeds_the_entry_limit_is_refused() {
    let mut cluster = cluster_with_small_entries();
    let (_, before) = cluster.leader(1);

    let large_value = "v".repeat(ENTRY_SIZE_MAX.as_usize());
    let refusal = refused(cluster.put(1, "a", &large_value));
    assert!(matches!(refusal, Refusal::EntryTooLarge { .. }), "{refusal:?}");

    // These keys add up to less than the limit, but their encoding does not.
    let mut many_deletes = WriteBatch::new();
    for _ in 0..1_000 {
        many_deletes.delete(RAW, data_key(b"a"));
    }
    let refusal = refused(cluster.write_with(cluster.context(1), many_deletes));
    assert!(matches!(refusal, Refusal::EntryTooLarge { .. }), "{refusal:?}");

    let (_, after) = cluster.leader(1);
    assert_eq!(after.last_index, before.last_index, "nothing was proposed");
    done(cluster.put(1, "a", "small"));
}

#[test]
fn small_writes_are_batched_within_the_entry_limit() {
    let mut cluster = cluster_with_small_entries();
    let (_, before) = cluster.leader(1);

    // All writes are queued before the raft worker runs, so it can batch them.
    let value = "v".repeat(100);
    let writes: Vec<_> =
        (0..60).map(|number| cluster.begin_put(1, &format!("k{number}"), &value)).collect();
    cluster.settle();
    for write in &writes {
        done(write.try_recv().expect("the write has an outcome"));
    }

    let (_, after) = cluster.leader(1);
    let entry_count = after.last_index - before.last_index;
    assert!((3..=6).contains(&entry_count), "60 writes of 100 bytes took {entry_count} entries");

    for index in before.last_index + 1..=after.last_index {
        let entry = cluster.machines[&1].log.entry(1, index).expect("in memory");
        let size = entry.expect("the entry is in the log").data.len();
        assert!(size <= ENTRY_SIZE_MAX.as_usize(), "entry {index} has {size} bytes");
    }
}

/// Such a deletion would remove the neighbouring region's data without that region's leader knowing.
#[test]
fn a_range_deletion_that_reaches_beyond_its_region_is_refused() {
    const LEFT: u64 = 2;
    const RIGHT: u64 = 1;

    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    cluster.split(RIGHT, "m", LEFT);

    // Each region has one key in every data space.
    let keys = DataSpace::ALL.map(|space| [space.key(b"b"), space.key(b"x")]).concat();
    let mut puts = WriteBatch::new();
    for key in &keys {
        puts.put(RAW, key.clone(), "v");
    }
    let engine = cluster.machines[&1].engine.clone();
    engine.write(puts, Durability::Synced).expect("in memory");
    let remaining_keys =
        || keys.iter().filter(|key| engine.get(RAW, key).expect("in memory").is_some()).count();

    for space in DataSpace::ALL {
        let range = |start: &str, end: &str| space.range(start.as_bytes(), end.as_bytes());
        let beyond_the_space = KeyRange { end: Default::default(), ..range("m", "") };
        let deletions = [
            (LEFT, range("a", "ma")),
            (LEFT, range("a", "")),
            (RIGHT, range("l", "z")),
            (RIGHT, beyond_the_space),
        ];

        for (region_id, range) in deletions {
            let refusal = refused(cluster.delete_range(region_id, range));
            assert!(matches!(refusal, Refusal::KeyNotInRegion { .. }), "{refusal:?}");
            assert_eq!(remaining_keys(), keys.len());
        }
    }

    // A deletion of exactly a region's range is accepted, and removes that region's key in the main space.
    let range = data_range(b"", b"m");
    done(cluster.delete_range(LEFT, range));
    assert_eq!(remaining_keys(), keys.len() - 1);

    let range = data_range(b"m", b"");
    done(cluster.delete_range(RIGHT, range));
    assert_eq!(remaining_keys(), keys.len() - 2);
}

#[test]
fn operations_are_applied_in_order_to_their_own_column_families() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    let key = |number: usize| data_key(number.to_string().as_bytes());

    // Each family loses different keys, so an operation in the wrong family changes the result. So does a wrong order:
    // key 8 is written before the range deletion, and key 7 after it.
    let mut puts = WriteBatch::new();
    let mut changes = WriteBatch::new();
    for (position, family) in ColumnFamily::DATA.into_iter().enumerate() {
        for number in 0..10 {
            puts.put(family, key(number), format!("{family} {number}"));
        }
        changes.delete(family, key(position));
        changes.put(family, key(8), format!("{family} again"));
        changes.delete_range(family, KeyRange::new(key(4 + position), key(9)));
        changes.put(family, key(7), format!("{family} last"));
    }

    // The same batches go through raft, and directly into a reference engine.
    let reference = MemoryEngine::new();
    for batch in [puts, changes] {
        reference.write(batch.clone(), Durability::Buffered).expect("in memory");
        done(cluster.write_with(cluster.context(1), batch));
    }

    let engine = &cluster.machines[&1].engine;
    for family in ColumnFamily::DATA {
        for number in 0..10 {
            let actual = engine.get(family, &key(number)).expect("in memory");
            let expected = reference.get(family, &key(number)).expect("in memory");
            assert_eq!(actual, expected, "key {number} in {family}");
        }
    }
}

/// The write would be proposed with the new epoch but unchecked against the new range, and its key would be stored
/// where no read looks for it.
#[test]
fn a_write_checked_before_a_split_is_not_proposed_after_it() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, _) = cluster.leader(1);

    // The split is committed, but the leader does not apply it yet.
    cluster.stop_applying(leader_store, 1);
    let split = cluster.begin_admin(1, split_command("m", 2));
    cluster.settle();

    // The raft worker receives the write and then the result of the split, in one round.
    let write = cluster.begin_put(1, "a", "1");
    let (_, apply_worker) = cluster.hanging.take().expect("the apply worker is stalled");
    cluster.machine(leader_store).store.run_actor(apply_worker).expect("the split is applied");
    cluster.settle();

    done(split.try_recv().expect("the split has an outcome"));
    let refusal = refused(write.try_recv().expect("the write has an outcome"));
    assert!(matches!(refusal, Refusal::EpochNotMatch(_)), "{refusal:?}");
    assert_eq!(cluster.value_on(leader_store, "a"), None);
}

#[test]
fn a_watch_gets_no_write_from_an_entry_that_apply_has_refused() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, _) = cluster.leader(1);
    let version_after_split = cluster.context(1).epoch.version + 1;

    // A write with the old epoch enters the log behind a split that the leader has not applied yet.
    cluster.stop_applying(leader_store, 1);
    let _split = cluster.begin_admin(1, split_command("m", 2));
    cluster.settle();
    let stale_write = cluster.begin_put(1, "x", "1");
    cluster.settle();

    // The apply worker refuses that write, and accepts the next one.
    cluster.hanging = None;
    cluster.settle();
    let refusal = refused(stale_write.try_recv().expect("the write has an outcome"));
    assert!(matches!(refusal, Refusal::EpochNotMatch(_)), "{refusal:?}");
    done(cluster.put(1, "x", "2"));

    // A watch reads both entries from the log.
    let store = cluster.machine(leader_store).store.store_context();
    let last_index = store.replica(RegionId::new(1)).unwrap().unwrap().applied_index;
    let writes_at = |index| {
        let position = Position { region_id: 1, version: version_after_split, index, offset: 0 };
        store.operations(&position).unwrap().expect("the entry is in the log").len()
    };
    assert_eq!(writes_at(last_index - 1), 0);
    assert_eq!(writes_at(last_index), 1);
}

#[test]
fn an_admin_command_is_refused_until_the_previous_one_is_applied() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, _) = cluster.leader(1);
    cluster.stop_applying(leader_store, 1);
    let first_split = cluster.begin_admin(1, split_command("m", 2));

    let second_split = split_command("x", 3);
    let add_learner = change_one(ConfChangeType::AddLearnerNode, peer(14, 4));
    for request in [second_split, add_learner] {
        let command = cluster.begin_admin(1, request);
        cluster.settle();
        let refusal = refused(command.try_recv().expect("the command has an outcome"));
        assert!(matches!(refusal, Refusal::Busy(_)), "{refusal:?}");
    }

    // Once the first split is applied, the second one succeeds.
    cluster.hanging = None;
    cluster.settle();
    done(first_split.try_recv().expect("the split has an outcome"));
    cluster.split(1, "x", 3);
}

/// A client may read immediately, on a different thread from the one that replied.
#[test]
fn a_write_is_visible_when_its_reply_is_sent() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, _) = cluster.leader(1);
    let context = cluster.context(1);

    // The callback reads the engine at the moment of the reply.
    let engine = cluster.machines[&leader_store].engine.clone();
    let (sender, receiver) = sync_channel(1);
    let reply = cluster.replies.reply(move |outcome: Outcome<WriteReceipt>| {
        let is_visible = engine.get(RAW, &data_key(b"a")).expect("in memory").is_some();
        sender.send((outcome, is_visible)).expect("the test is waiting");
    });
    cluster.send(leader_store, context, CommandKind::Write { batch: put_batch(b"a"), reply });
    cluster.settle();

    let (outcome, is_visible) = receiver.try_recv().expect("the write has an outcome");
    done(outcome);
    assert!(is_visible);
}

/// Lets a leader that is cut off propose a write, and then calls `end_replica` with that leader's store and status.
///
/// The leader cannot know whether the other replicas will commit the write. If it reported a failure, the client's
/// retry could apply the write twice.
#[track_caller]
fn assert_proposal_is_unknown_after(end_replica: impl FnOnce(&mut Cluster, u64, PeerStatus)) {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader_store, leader) = cluster.leader(1);
    cluster.cut_off_only(&[leader_store]);
    let write = cluster.begin_put(1, "a", "1");
    cluster.settle();

    end_replica(&mut cluster, leader_store, leader);

    let outcome = write.try_recv();
    assert!(matches!(outcome, Ok(Outcome::Unknown(_))), "{outcome:?}");
    assert_eq!(cluster.replies.dropped(), 0, "the reply was sent, not just dropped");
}

#[test]
fn a_proposal_has_an_unknown_outcome_if_its_replica_is_removed_or_its_store_stops() {
    assert_proposal_is_unknown_after(|cluster, leader_store, leader| {
        let removal = ends::tombstone(leader.peer, leader.region.epoch().conf_ver + 1);
        cluster.machine(leader_store).store.receive(removal);
        cluster.settle();
    });

    assert_proposal_is_unknown_after(|cluster, leader_store, _| {
        cluster.machines.remove(&leader_store).expect("the store is running").store.stop();
    });
}
