//! Compares garbage collection of random histories with a trivial model: a list of records per key.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use skerry_raftstore::engine::ColumnFamily;

use super::*;
use crate::mvcc::tests::drawing::records;
use crate::mvcc::{Changes, RecordKind, WriteRecord};
use crate::txn::commands::gc::GcKeys;

const KEYS: [&str; 3] = ["a", "a1", "b"];
/// Above all timestamps of the histories.
const LAST: u64 = 100;

/// By commit timestamp: kind, and whether the value is long.
type History = BTreeMap<u64, (RecordKind, bool)>;

fn history() -> impl Strategy<Value = History> {
    let kind = prop_oneof![
        4 => Just(RecordKind::Put),
        2 => Just(RecordKind::Delete),
        1 => Just(RecordKind::Lock),
        1 => Just(RecordKind::Rollback),
    ];
    btree_map((1..LAST / 10).prop_map(|number| number * 10), (kind, any::<bool>()), 0..10)
}

/// A value that identifies its key and version.
fn value(user: &str, commit_ts: u64, is_long: bool) -> Bytes {
    let text = format!("{user}@{commit_ts};");
    text.repeat(if is_long { 100 } else { 1 }).into()
}

fn world(histories: &[History]) -> World {
    let world = World::new();
    let mut changes = Changes::new();
    for (user, history) in KEYS.iter().zip(histories) {
        for (&commit_ts, &(kind, is_long)) in history {
            let start_ts =
                Ts::from(if kind == RecordKind::Rollback { commit_ts } else { commit_ts - 5 });
            let short = match kind {
                RecordKind::Put => changes.inline_or_put_value(
                    &key(user),
                    start_ts,
                    value(user, commit_ts, is_long),
                ),
                _ => None,
            };
            let write = WriteRecord::new(kind, start_ts, short);
            changes.put_record(&key(user), Ts::from(commit_ts), &write);
        }
    }
    world.apply(changes.into_batch());
    world
}

/// Returns the value of the newest put or delete at or below `ts`.
fn expected(user: &str, history: &History, ts: u64) -> Option<Bytes> {
    let data = |(_, (kind, _)): &(&u64, &(RecordKind, bool))| kind.changes_data();
    let (commit_ts, (kind, is_long)) = history.range(..=ts).rev().find(data)?;
    (*kind == RecordKind::Put).then(|| value(user, *commit_ts, *is_long))
}

/// Returns the records that must survive: all above the safe point, and the put visible at the safe point.
fn survivors(history: &History, safe_point: u64) -> BTreeSet<u64> {
    let above = history.range(safe_point + 1..).map(|(commit_ts, _)| *commit_ts);
    let data = |(_, (kind, _)): &(&u64, &(RecordKind, bool))| kind.changes_data();
    let newest = history.range(..=safe_point).rev().find(data);
    let seen = newest.filter(|(_, (kind, _))| *kind == RecordKind::Put).map(|(ts, _)| *ts);
    above.chain(seen).collect()
}

fn check_reads(world: &World, histories: &[History], safe_point: u64) {
    for (user, history) in KEYS.iter().zip(histories) {
        for ts in safe_point..=LAST {
            let get = Get { key: key(user), rules: ReadRules::at(Ts::from(ts)) };
            let found = world.read(get).expect("nothing is locked");
            let found = found.map(|version| version.value);
            assert_eq!(found, expected(user, history, ts), "{user} at {ts}, gc at {safe_point}");
        }
    }
}

fn long_values(world: &World) -> usize {
    let view = world.engine.view();
    let mut cursor = view.cursor(ColumnFamily::Default, &KeyRange::default()).expect("memory");
    let mut count = 0;
    let mut valid = cursor.seek_to_first().expect("memory");
    while valid {
        count += 1;
        valid = cursor.next().expect("memory");
    }
    count
}

proptest! {
    #[test]
    fn gc_preserves_reads_at_or_above_the_safe_point_and_removes_everything_else(
        histories in vec(history(), KEYS.len()),
        safe_point in 0..LAST,
        records_max in 1..5_usize,
    ) {
        let world = world(&histories);
        check_reads(&world, &histories, safe_point);

        let mut steps = GcRegion::new(Ts::from(safe_point));
        while let Some(found) = steps.next_command(&world.view()).expect("memory") {
            let mut command = GcKeys { records_max, ..found };
            loop {
                let (collected, _) = world.write(&command).expect("memory");
                prop_assert!(collected.records <= records_max + 1);
                // Collection could stop here for good, so reads must be correct.
                check_reads(&world, &histories, safe_point);
                if collected.resume_at.is_none() {
                    break;
                }
                command.resume_at = collected.resume_at;
                prop_assert!(collected.records > 0, "it goes on");
            }
        }

        let mut left: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
        for (user, ts, _) in records(&world.engine) {
            left.entry(user).or_default().insert(ts.get());
        }

        let mut long = 0;
        for (user, history) in KEYS.iter().zip(&histories) {
            let expected = survivors(history, safe_point);
            let is_long = |ts: &&u64| history[ts] == (RecordKind::Put, true);
            long += expected.iter().filter(is_long).count();
            prop_assert_eq!(left.remove(*user).unwrap_or_default(), expected);
        }
        prop_assert_eq!(long_values(&world), long, "values go with their records");

        let remaining = GcRegion::new(Ts::from(safe_point)).next_command(&world.view()).unwrap();
        prop_assert_eq!(remaining.map(|command| command.keys), None);
    }
}

/// Shows why the safe point is enforced: what a read would see if it were admitted below it.
#[test]
fn a_read_below_the_safe_point_would_see_something_else() {
    let history = History::from([(10, (RecordKind::Put, false)), (20, (RecordKind::Put, false))]);
    let histories = [history, History::new(), History::new()];
    let world = world(&histories);
    world.walk(GcRegion::new(Ts::from(30))).expect("memory");
    let get = Get { key: key("a"), rules: ReadRules::at(Ts::from(15)) };
    assert_eq!(world.read(get).expect("nothing is locked"), None, "it was there at 15");
}
