//! Commands are validated before they take effect, and executed as requested.

use skerry_base::config::ByteSize;
use skerry_proto::types::Term;
use skerry_proto::watchpb::Position;

use super::*;
use crate::engine::keys::DataSpace;
use crate::engine::{Durability, KeyRange};
use crate::store::stored::StoredReplicas as _;

impl Cluster {
    /// Writes with the given, possibly stale, context.
    fn write_as(&mut self, context: RequestContext, batch: WriteBatch) -> Outcome<WriteReceipt> {
        let store = self.leader(context.region_id.get()).0;
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Write { batch, reply });
        self.wait(&answers)
    }
}

fn batch_of_one(key: &[u8]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    batch.put(RAW, data_key(key), "1");
    batch
}

#[test]
fn a_command_with_a_stale_term_peer_or_epoch_is_refused() {
    let mut cluster = Cluster::led(3, 3);
    let (store, leader) = cluster.leader(1);
    let right = RequestContext {
        peer_id: leader.peer.peer_id(),
        term: Some(Term::new(leader.term)),
        ..cluster.context(1)
    };
    let before = metapb::RegionEpoch { version: right.epoch.version - 1, ..right.epoch };
    let wrong = [
        ("StaleCommand", RequestContext { term: Some(Term::new(leader.term - 1)), ..right }),
        ("PeerMismatch", RequestContext { peer_id: PeerId::new(99), ..right }),
        ("EpochNotMatch", RequestContext { epoch: before, ..right }),
    ];
    for (reason, context) in wrong {
        let written = format!("{:?}", cluster.write_as(context, batch_of_one(b"a")));
        assert!(written.starts_with(&format!("Refused({reason}")), "{written}");
        for consistency in [Consistency::Leader, Consistency::Replica] {
            let (reply, answers) = cluster.reply::<RegionView>();
            cluster.send(store, context, CommandKind::Read { consistency, reply });
            let read = format!("{:?}", cluster.wait(&answers));
            assert!(read.starts_with(&format!("Refused({reason}")), "{read}");
        }
    }
    assert_eq!(cluster.value_on(store, "a"), None);
    done(cluster.write_as(right, batch_of_one(b"a")));
}

#[test]
fn an_oversized_write_is_refused_and_small_writes_are_batched_within_the_entry_limit() {
    let mut cluster = Cluster::new(1, 1);
    let entry_size_max = ByteSize::kib(4);
    cluster.reopen(1, RaftConfig { entry_size_max, ..config() });
    cluster.run(2);
    let refused = cluster.put(1, "a", &"v".repeat(4 << 10));
    assert!(matches!(refused, Outcome::Refused(Refusal::EntryTooLarge { .. })), "{refused:?}");
    let mut tiny = WriteBatch::new();
    for _ in 0..1_000 {
        tiny.delete(RAW, data_key(b"a"));
    }
    let refused = cluster.write_as(cluster.context(1), tiny);
    assert!(matches!(refused, Outcome::Refused(Refusal::EntryTooLarge { .. })), "{refused:?}");
    let last = cluster.leader(1).1.last_index;
    let value = "v".repeat(100);
    let all: Vec<_> = (0..60).map(|key| cluster.begin_put(1, &format!("k{key}"), &value)).collect();
    cluster.settle();
    for answer in &all {
        done(answer.try_recv().expect("it is applied"));
    }
    let entries = cluster.leader(1).1.last_index - last;
    assert!((3..=6).contains(&entries), "six kilobytes and some took {entries} entries");
    let longest = (last + 1..=last + entries).map(|index| {
        let entry = cluster.machines[&1].log.entry(1, index).expect("in memory");
        entry.expect("it was written").data.len()
    });
    assert!(longest.max() <= Some(entry_size_max.as_usize()), "an entry is over the limit");
}

/// It would delete the neighbouring region's data without that region's leader knowing.
#[test]
fn a_range_deletion_that_reaches_beyond_its_region_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    cluster.split(1, "m", 2);
    let mut all = WriteBatch::new();
    let keys = DataSpace::ALL.map(|space| [space.key(b"b"), space.key(b"x")]).concat();
    for key in keys.iter() {
        all.put(RAW, key.clone(), "v");
    }
    cluster.machines[&1].engine.write(all, Durability::Synced).expect("in memory");
    let left = |cluster: &Cluster| {
        let engine = &cluster.machines[&1].engine;
        keys.iter().filter(|key| engine.get(RAW, key).expect("in memory").is_some()).count()
    };
    let mut remove = |region_id: u64, range: KeyRange| {
        let mut batch = WriteBatch::new();
        batch.delete_range(RAW, range);
        let context = cluster.context(region_id);
        (cluster.write_as(context, batch), left(&cluster))
    };
    for space in DataSpace::ALL {
        let range = |start: &str, end: &str| {
            let (start, end) = space.range(start.as_bytes(), end.as_bytes());
            KeyRange { start, end }
        };
        let endless = KeyRange { end: Default::default(), ..range("m", "") };
        let beyond =
            [(2, range("a", "ma")), (2, range("a", "")), (1, range("l", "z")), (1, endless)];
        for (region_id, range) in beyond {
            let (outcome, left) = remove(region_id, range);
            let is_refused = matches!(outcome, Outcome::Refused(Refusal::KeyNotInRegion { .. }));
            assert!(is_refused && left == 8, "{outcome:?} {left}");
        }
    }
    for (region_id, (start, end), rest) in [(2, ("", "m"), 7), (1, ("m", ""), 6)] {
        let (start, end) = crate::engine::keys::data_range(start.as_bytes(), end.as_bytes());
        let (outcome, left) = remove(region_id, KeyRange { start, end });
        assert_eq!(left, rest, "{outcome:?}");
    }
}

#[test]
fn operations_are_applied_in_order_to_their_own_column_families() {
    let mut cluster = Cluster::new(1, 1);
    cluster.run(2);
    let expected = MemoryEngine::new();
    let key = |name: String| data_key(name.as_bytes());
    let mut puts = WriteBatch::new();
    let mut changes = WriteBatch::new();
    for (number, family) in ColumnFamily::DATA.into_iter().enumerate() {
        for name in 0..10 {
            puts.put(family, key(name.to_string()), format!("{family} {name}"));
        }
        changes.delete(family, key(number.to_string()));
        changes.put(family, key("8".to_string()), format!("{family} again"));
        changes.delete_range(family, KeyRange::new(key((4 + number).to_string()), key("9".into())));
        changes.put(family, key("7".to_string()), format!("{family} last"));
    }
    for batch in [puts, changes] {
        expected.write(batch.clone(), Durability::Buffered).expect("in memory");
        let context = cluster.context(1);
        done(cluster.write_as(context, batch));
    }
    for family in ColumnFamily::DATA {
        for name in 0..10 {
            let value = |engine: &MemoryEngine| engine.get(family, &key(name.to_string()));
            let found = value(&cluster.machines[&1].engine);
            let wanted = value(&expected);
            assert_eq!(found.expect("in memory"), wanted.expect("in memory"), "{family} {name}");
        }
    }
}

/// It would be proposed with the new epoch but unchecked against the new range, and its key would be stored where no
/// read looks for it.
#[test]
fn a_write_checked_before_a_split_is_not_proposed_after_it() {
    let mut cluster = Cluster::led(3, 3);
    let leader = cluster.leader(1).0;
    cluster.stop_applying(leader, 1);
    let split = cluster.begin_admin(1, split_command("m", 2));
    cluster.settle();
    // The worker receives this write and then the split result, in one round.
    let written = cluster.begin_put(1, "a", "1");
    let (_, applier) = cluster.hanging.take().expect("set above");
    cluster.machine(leader).store.run_actor(applier).expect("it works");
    cluster.settle();
    done(split.try_recv().expect("it is cut"));
    let told = written.try_recv();
    let is_refused = matches!(told, Ok(Outcome::Refused(Refusal::EpochNotMatch(_))));
    assert!(is_refused && cluster.value_on(leader, "a").is_none(), "{told:?}");
}

#[test]
fn a_watch_gets_no_write_from_an_entry_that_apply_has_refused() {
    let mut cluster = Cluster::led(3, 3);
    let leader = cluster.leader(1).0;
    let version = cluster.context(1).epoch.version;
    cluster.stop_applying(leader, 1);
    let _split = cluster.begin_admin(1, split_command("m", 2));
    cluster.settle();
    let refused = cluster.begin_put(1, "x", "1");
    cluster.settle();
    cluster.hanging = None;
    cluster.settle();
    assert!(matches!(refused.try_recv(), Ok(Outcome::Refused(Refusal::EpochNotMatch(_)))));
    done(cluster.put(1, "x", "2"));

    let stored = cluster.machine(leader).store.store_context();
    let last = stored.replica(RegionId::new(1)).unwrap().unwrap().applied_index;
    let writes = [last - 1, last].map(|index| {
        let position = Position { region_id: 1, version: version + 1, index, offset: 0 };
        stored.operations(&position).unwrap().expect("the log has it").len()
    });
    assert_eq!(writes, [0, 1]);
}

#[test]
fn an_admin_command_is_refused_until_the_previous_one_is_applied() {
    let mut cluster = Cluster::led(3, 3);
    let leader = cluster.leader(1).0;
    cluster.stop_applying(leader, 1);
    let first = cluster.begin_admin(1, split_command("m", 2));
    let learner = peer(14, 4);
    for request in [split_command("x", 3), change_one(ConfChangeType::AddLearnerNode, learner)] {
        let second = cluster.begin_admin(1, request);
        cluster.settle();
        let told = second.try_recv();
        assert!(matches!(told, Ok(Outcome::Refused(Refusal::Busy(_)))), "{told:?}");
    }
    cluster.hanging = None;
    cluster.settle();
    done(first.try_recv().expect("it is applied"));
    cluster.split(1, "x", 3);
}

/// A client may read immediately, on a different thread from the one that replied.
#[test]
fn a_write_is_visible_when_its_reply_is_sent() {
    let mut cluster = Cluster::led(3, 3);
    let leader = cluster.leader(1).0;
    let context = cluster.context(1);
    let engine = cluster.machines[&leader].engine.clone();
    let (sender, answers) = sync_channel(1);
    let reply = cluster.replies.reply(move |outcome: Outcome<WriteReceipt>| {
        let seen = engine.get(RAW, &data_key(b"a")).expect("in memory").is_some();
        sender.send((matches!(outcome, Outcome::Done(_)), seen)).expect("it is heard");
    });
    cluster.send(leader, context, CommandKind::Write { batch: batch_of_one(b"a"), reply });
    cluster.settle();
    assert_eq!(answers.try_recv(), Ok((true, true)), "done, and there");
}

/// The other replicas may still commit it, so reporting failure could make it happen twice.
#[test]
fn a_proposal_has_an_unknown_outcome_if_its_replica_is_removed_or_its_store_stops() {
    for is_removed in [true, false] {
        let mut cluster = Cluster::led(3, 3);
        let (leader, status) = cluster.leader(1);
        cluster.cut_off_only(&[leader]);
        let written = cluster.begin_put(1, "a", "1");
        cluster.settle();
        if is_removed {
            let told = ends::tombstone(status.peer, status.region.epoch().conf_ver + 1);
            cluster.machine(leader).store.receive(told);
            cluster.settle();
        } else {
            cluster.machines.remove(&leader).expect("it is there").store.stop();
        }
        let told = written.try_recv();
        assert!(matches!(told, Ok(Outcome::Unknown(_))), "{told:?}");
        assert_eq!(cluster.replies.dropped(), 0, "it was not just forgotten");
    }
}
