//! Scans of every shape return what a sorted map would.

use std::collections::BTreeMap;

use super::*;

/// Half of the keys are in each region, where they fill more than a page.
fn key(number: u32) -> Vec<u8> {
    [&[if number < 1_500 { b'a' } else { 0xFF }; 9][..], &number.to_be_bytes()].concat()
}

fn compare(model: &BTreeMap<Vec<u8>, Vec<u8>>, run: impl Fn(&Scan) -> Result<Vec<Pair>>) {
    let bounds = [Vec::new(), vec![0], key(3), key(1_499), key(1_500), key(2_990)];
    for (start, end) in bounds.iter().flat_map(|start| bounds.iter().map(move |end| (start, end))) {
        for (reverse, limit) in
            [None, Some(0), Some(2)].map(|limit| [(false, limit), (true, limit)]).concat()
        {
            let mut expected: Vec<Pair> = model.clone().into_iter().collect();
            expected.retain(|(key, _)| key >= start && (end.is_empty() || key < end));
            if reverse {
                expected.reverse();
            }
            expected.truncate(limit.unwrap_or(usize::MAX));
            let scan = Scan::range(start, end).with_reverse(reverse).with_limit(limit);
            assert!(run(&scan).unwrap() == expected, "{scan:?}");
        }
    }
}

#[test]
fn scans_cross_pages_and_regions_in_both_directions_and_include_own_writes() {
    let directory = temp_directory();
    let db = open(&directory);
    let mut model: BTreeMap<_, _> = (0..3_000)
        .filter(|number| number % 7 > 0)
        .map(|number| (key(number), key(number)))
        .collect();
    model.insert(Vec::new(), b"of the empty key".to_vec());
    db.raw().put_many(model.clone()).unwrap();
    compare(&model, |scan| db.raw().iter(scan).collect());

    db.transaction(|txn| txn.put_many(model.clone())).unwrap();
    let mut txn = db.begin().unwrap();
    for number in (0..3_010).step_by(3) {
        txn.put(key(number), "own").unwrap();
        model.insert(key(number), b"own".to_vec());
        txn.delete(key(number + 1)).unwrap();
        model.remove(&key(number + 1));
    }
    compare(&model, |scan| txn.iter(scan).collect());
}
