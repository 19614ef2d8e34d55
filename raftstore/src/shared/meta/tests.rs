//! Tests range queries against a brute-force check of every key, and removal, reservation and parking.

use skerry_base::time::splitmix64;

use super::*;

/// The number of distinct keys, and the end of the last region.
const KEYS: u8 = 12;

fn key(number: u8) -> bytes::Bytes {
    vec![b'a' + number].into()
}

/// A key range. A start of 0 and an end of `KEYS` are unbounded.
fn bounds(start: u8, end: u8) -> (bytes::Bytes, bytes::Bytes) {
    let start = if start == 0 { bytes::Bytes::new() } else { key(start) };
    (start, if end == KEYS { bytes::Bytes::new() } else { key(end) })
}

fn region(id: u64, start: u8, end: u8) -> Arc<metapb::Region> {
    let (start_key, end_key) = bounds(start, end);
    Arc::new(metapb::Region { id, start_key, end_key, ..metapb::Region::default() })
}

fn numbers(start: &[u8], end: &[u8]) -> std::ops::Range<u8> {
    let number = |key: &[u8]| key[0] - b'a';
    let start = if start.is_empty() { 0 } else { number(start) };
    start..if end.is_empty() { KEYS } else { number(end) }
}

/// A row of regions with gaps between them, each either present or an accepted snapshot.
fn layout(seed: u64) -> (StoreMeta, Vec<Arc<metapb::Region>>) {
    let (mut meta, mut all, mut from) = (StoreMeta::default(), Vec::new(), 0);
    let mut drawn = seed;
    while from < KEYS {
        drawn = splitmix64(drawn);
        let to = (from + 1 + (drawn % 4) as u8).min(KEYS);
        let region = region(all.len() as u64 + 1, from, to);
        match (drawn >> 8) & 3 {
            0 => {}
            1 => {
                meta.accept_snapshot(region.clone());
                all.push(region);
            }
            _ => {
                meta.set_region(region.clone(), PeerId::new(region.id * 10));
                all.push(region);
            }
        }
        from = to;
    }
    (meta, all)
}

#[test]
fn what_is_taken_and_what_is_free_is_so_for_every_key() {
    for seed in 0..200 {
        let (meta, all) = layout(seed);
        let holder = |key: u8| {
            let holds = |region: &&Arc<metapb::Region>| {
                numbers(&region.start_key, &region.end_key).contains(&key)
            };
            all.iter().find(holds).map(|region| region.id)
        };
        for (start, end) in (0..KEYS).flat_map(|it| (it + 1..=KEYS).map(move |end| (it, end))) {
            let (start_key, end_key) = bounds(start, end);
            let asked = KeyBounds::new(&start_key, &end_key);
            let held: Vec<u64> = (start..end).filter_map(holder).collect();
            for but in [0, 1, 2] {
                let found = meta.conflict(&asked, RegionId::new(but)).map(|region| region.id);
                let mut others = held.iter().filter(|id| **id != but);
                let is_right =
                    found.map_or(others.clone().count() == 0, |id| others.any(|it| *it == id));
                assert!(is_right, "seed {seed}: {found:?} in {asked} but {but}");
            }
            let gaps = meta.gaps(&KeyRange { start: start_key.clone(), end: end_key.clone() });
            let free: Vec<u8> = gaps.iter().flat_map(|gap| numbers(&gap.start, &gap.end)).collect();
            let expected: Vec<u8> = (start..end).filter(|key| holder(*key).is_none()).collect();
            assert_eq!(free, expected, "seed {seed}: {asked}");
        }
    }
}

#[test]
fn a_region_that_was_cut_or_has_gone_gives_its_range_away() {
    let (mut meta, one) = (StoreMeta::default(), PeerId::new(10));
    meta.set_region(region(1, 0, KEYS), one);
    meta.reserve_child(RegionId::new(2), PeerId::new(20));
    let parts = [(region(2, 0, 5), PeerId::new(20)), (region(1, 5, KEYS), one)];
    meta.split(&parts, RegionId::new(1));
    assert_eq!(meta.reserved_child(RegionId::new(2)), None, "it is there");
    assert_eq!(
        meta.regions().cloned().collect::<Vec<_>>(),
        [parts[1].0.clone(), parts[0].0.clone()]
    );

    // The old replica is removed late, after a newer one has replaced it.
    meta.set_region(region(1, 5, KEYS), PeerId::new(11));
    meta.remove(RegionId::new(1), one);
    assert_eq!(meta.peer(RegionId::new(1)), Some(PeerId::new(11)));
    meta.accept_snapshot(region(1, 5, KEYS));
    meta.remove(RegionId::new(1), PeerId::new(11));
    assert_eq!(
        (meta.peer(RegionId::new(1)), meta.has_accepted_snapshot(RegionId::new(1))),
        (None, false)
    );
    meta.set_region(region(3, 5, KEYS), PeerId::new(30));
    assert_eq!(meta.gaps(&KeyRange::default()), []);
}

#[test]
#[should_panic(expected = "overlaps")]
fn a_region_over_another_ends_the_store() {
    let mut meta = StoreMeta::default();
    meta.set_region(region(1, 0, 5), PeerId::new(10));
    meta.set_region(region(2, 4, 6), PeerId::new(20));
}

#[test]
fn of_messages_that_wait_the_newest_are_kept_and_each_region_gets_its_own() {
    let mut meta = StoreMeta::default();
    let message = |region_id, number: u64| RaftMessage {
        region_id,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: number, version: 0 }),
        ..RaftMessage::default()
    };
    for number in 0..10_000 {
        meta.park(message(number % 2 + 1, number));
    }
    let kept = meta.unpark(RegionId::new(1));
    assert!((10..200).contains(&kept.len()), "{} of five thousand", kept.len());
    let newest: Vec<RaftMessage> =
        (0..10_000).step_by(2).map(|number| message(1, number)).collect();
    assert_eq!(kept[..], newest[newest.len() - kept.len()..], "in their order");
    assert_eq!(meta.unpark(RegionId::new(1)), []);
    assert_eq!(meta.unpark(RegionId::new(2)).len(), kept.len());
}
