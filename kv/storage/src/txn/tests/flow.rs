//! Transactional reads are counted in the read flow of their view.

use super::*;
use crate::mvcc::{Changes, RecordKind, WriteRecord};

#[test]
fn gets_and_scans_count_the_versions_that_they_return() {
    let world = World::new();
    let mut changes = Changes::new();
    for user in ["a", "b", "c"] {
        let start_ts = Ts::from(5);
        let value = changes.inline_or_put_value(&key(user), start_ts, "value".into());
        changes.put_record(
            &key(user),
            Ts::from(10),
            &WriteRecord::new(RecordKind::Put, start_ts, value),
        );
    }
    world.apply(changes.into_batch());
    let view = world.view();
    let rules = ReadRules::at(Ts::from(20));
    let bytes = |count: u64| count * (key("a").as_bytes().len() + "value".len()) as u64;

    Get { key: key("a"), rules: rules.clone() }.run(&view).expect("nothing is locked");
    let read = view.reads.take();
    assert_eq!((read.keys, read.bytes), (1, bytes(1)));
    let keys = vec![key("a"), key("c"), key("none")];
    let response_bytes_max = 1_000;
    let batch = BatchGet { keys, rules: rules.clone(), response_bytes_max };
    batch.run(&view).expect("nothing is locked");
    let read = view.reads.take();
    assert_eq!((read.keys, read.bytes), (2, bytes(2)));
    for limit in [2, 100] {
        let scan = Scan::new(Bytes::new(), Bytes::new(), limit, rules.clone());
        let found = scan.run(&view).expect("nothing is locked").entries.len() as u64;
        assert_eq!(view.reads.take().keys, found);
    }
}
