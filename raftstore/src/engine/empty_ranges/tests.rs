//! Compares skipping scans with plain ones, on old and new views and during writes. A value is its time of death.

use proptest::prelude::*;

use super::*;
use crate::engine::memory::MemoryEngine;
use crate::engine::{Cursor, Durability, Engine, View};

const RAW: ColumnFamily = ColumnFamily::Raw;

/// An engine whose writes begin and end when the test says so.
struct Viewed(Arc<dyn View>, Option<EmptyRangeView>);

impl View for Viewed {
    fn get(&self, family: ColumnFamily, key: &[u8]) -> crate::Result<Option<Bytes>> {
        self.0.get(family, key)
    }

    fn cursor(
        &self,
        family: ColumnFamily,
        range: &KeyRange,
    ) -> crate::Result<Box<dyn Cursor + '_>> {
        self.0.cursor(family, range)
    }

    fn empty_ranges(&self) -> Option<&EmptyRangeView> {
        self.1.as_ref()
    }
}

fn key(number: u16) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

fn change(number: u16, dies_at: Option<u8>) -> WriteBatch {
    let mut batch = WriteBatch::new();
    match dies_at {
        Some(time) => batch.put(RAW, key(number), vec![time]),
        None => batch.delete(RAW, key(number)),
    }
    batch
}

/// Returns the live keys, and how many dead ones were read.
fn scan(view: &dyn View, range: &KeyRange, time: u8, reverse: bool) -> (Vec<Vec<u8>>, usize) {
    let mut cursor = SkippingCursor::new(view, ScanTarget::Keys(RAW), range, time.into(), reverse);
    let mut is_valid = cursor.seek_to_start().unwrap();
    let mut live = Vec::new();
    let mut dead = 0;
    while is_valid {
        if cursor.value()[0] <= time {
            dead += 1;
            cursor.mark_dead(cursor.value()[0].into());
        } else {
            live.push(cursor.key().to_vec());
            cursor.mark_live();
        }
        is_valid = cursor.advance().unwrap();
    }
    (live, dead)
}

proptest! {
    #[test]
    fn a_skipping_scan_finds_what_a_plain_one_does(
        steps in prop::collection::vec((0..16_u8, 0..12_u16, 0..6_u8, any::<usize>()), 300),
    ) {
        let engine = MemoryEngine::new();
        let cache = EmptyRangeCache::new(0);
        let view = || Viewed(engine.view(), Some(cache.for_view()));
        let mut views = vec![view()];
        let mut writes = Vec::new();

        for (action, number, time, pick) in steps {
            match action {
                0 | 1 => {
                    let batch = change(number, Some(time).filter(|time| *time > 0));
                    writes.push((cache.begin_write(&batch), batch));
                }
                2..=5 if !writes.is_empty() => {
                    let (_writing, batch) = writes.remove(pick % writes.len());
                    engine.write(batch, Durability::Buffered).unwrap();
                }
                6..=8 => views.insert(0, view()),
                _ => {
                    let view = &views[(pick % 8).saturating_sub(4) % views.len()];
                    let range = KeyRange::new(key(number / 3), key(12 - number % 3));
                    let read = |view| scan(view, &range, time, action % 2 == 0).0;
                    let plain = Viewed(view.0.clone(), None);
                    prop_assert_eq!(read(view), read(&plain));
                }
            }
        }
    }
}

#[test]
fn a_queue_costs_little_even_for_a_view_that_lags() {
    let engine = MemoryEngine::new();
    let all = KeyRange::default();
    let mut views = VecDeque::new();

    for number in 0..1_000 {
        engine.write(change(number + 1, Some(9)), Durability::Buffered).unwrap();
        engine.write(change(number, Some(1)), Durability::Buffered).unwrap();
        views.push_front(engine.view());
        views.truncate(10);

        assert!(scan(&*views[0], &all, 1, false).1 <= 2);
        assert!(scan(&*views[views.len() - 1], &all, 1, false).1 <= 90, "at {number}");
    }

    let entries = views[0].empty_ranges().unwrap().cache.state.lock().entries[RAW as usize].len();
    assert!(entries < 12, "{entries}");
}

#[test]
fn puts_into_an_emptied_queue_leave_few_entries_and_the_one_for_its_consumed_items() {
    let engine = MemoryEngine::new();
    let all = KeyRange::default();
    let write =
        |number, time| engine.write(change(number, Some(time)), Durability::Buffered).unwrap();
    for number in 0..500 {
        write(number, 1);
    }

    let passed = || scan(&*engine.view(), &all, 1, false).1;
    assert!(passed() >= 500 && passed() >= 500);

    for number in (500..550).rev() {
        write(number, 9);
    }
    assert!(
        engine.view().empty_ranges().unwrap().cache.state.lock().entries[RAW as usize].len() <= 4
    );
    assert!(passed() <= 50);
}

#[test]
fn the_empty_range_cache_is_bounded() {
    let cache = EmptyRangeCache::new(0);
    for number in 0..200 {
        let start = key(number).repeat(8 << 10);
        cache.for_view().report(ScanTarget::Keys(RAW), &start, &key(number + 1), 0);
    }
    assert!(cache.state.lock().entries[RAW as usize].len() <= 64);
}
