//! Reads jump over deleted keys and over records that changed nothing, and still find what a model has.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn record(runner: &Runner, key: impl std::fmt::Display, ts: u64, kind: RecordKind) {
    let value = (kind == RecordKind::Put).then(|| Bytes::from_static(b"v"));
    runner.record(&key.to_string(), ts, kind, ts - 1, value);
}

fn read(view: &dyn View, ts: u64, reverse: bool, limit: usize) -> (Vec<u64>, Statistics) {
    let (found, cost) =
        scan(view, &range_of("", ""), ReadRules::at(Ts::from(ts)), reverse, false, limit).unwrap();
    let commit_ts = |found| match found {
        ScanItem::Value(_, version) => version.commit_ts.get(),
        ScanItem::Locked(..) => panic!("nothing is locked"),
    };
    (found.into_iter().map(commit_ts).collect(), cost)
}

#[test]
fn a_repeated_scan_skips_deleted_keys_from_the_third_time_on() {
    for reverse in [false, true] {
        let runner = Runner::default();
        for key in 1_000..3_000 {
            record(&runner, key, 10, RecordKind::Delete);
        }
        record(&runner, 2_000, 20, RecordKind::Put);
        let [first, _, third] = [(); 3].map(|()| read(&*runner.engine.view(), 30, reverse, 1));
        assert!(first.1.steps > 900 && third.1.steps < 5 && third.0 == [20], "{first:?} {third:?}");
    }
}

#[test]
fn a_repeated_get_skips_most_lock_records_from_the_third_time_on() {
    let runner = Runner::default();
    record(&runner, "k", 2, RecordKind::Put);
    for ts in 3..1_000 {
        record(&runner, "k", ts, RecordKind::Lock);
    }
    let view = runner.engine.view();
    let steps = [(); 3].map(|()| {
        let mut mvcc = Mvcc::new(MvccReader::new(&*view));
        assert!(mvcc.get(&Key::from_user_key(b"k"), Ts::MAX).unwrap().is_some());
        mvcc.reader.statistics().steps
    });
    assert_eq!(steps, [997, 997, 10]);
}

proptest! {
    #[test]
    fn scans_at_any_timestamp_agree_with_the_model(
        steps in prop::collection::vec((0..20_u8, 0..6_u8, 0..40_u64), 150),
    ) {
        let runner = Runner::default();
        let mut model = BTreeMap::new();

        for (now, (action, key, pick)) in (100..).step_by(20).zip(steps) {
            match action {
                0..=3 => {
                    let kind = if action == 0 { RecordKind::Put } else { RecordKind::Delete };
                    record(&runner, key, now, kind);
                    model.insert((key, now), kind);
                }
                4 => for ts in now..now + 15 {
                    record(&runner, key, ts, RecordKind::Lock);
                },
                // A rollback is flagged in an old commit by writing that again.
                5 => if let Some(((key, ts), kind)) = model.iter().nth(pick as usize) {
                    record(&runner, key, *ts, *kind);
                },
                _ => {
                    let ts = now.saturating_sub(30 * pick.saturating_sub(25));
                    let reverse = action % 2 == 0;
                    let limit = usize::from(key);

                    let visible = (0..6).filter_map(|key| model.range((key, 0)..=(key, ts)).next_back());
                    let puts = visible.filter(|(_, kind)| **kind == RecordKind::Put);
                    let mut expected: Vec<_> = puts.map(|((_, commit_ts), _)| *commit_ts).collect();
                    if reverse {
                        expected.reverse();
                    }
                    expected.truncate(limit);

                    prop_assert_eq!(read(&*runner.engine.view(), ts, reverse, limit).0, expected);
                }
            }
        }
    }
}
