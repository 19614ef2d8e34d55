//! Finds the most requested keys in bounded memory, with the Misra-Gries algorithm.
//!
//! Each new key gets a counter until all [`COUNTERS_MAX`] are in use. After that, a new key decrements every counter
//! instead, which soon frees the counters of rare keys.
//!
//! **Invariant.** A count is never too high, and is too low by at most the number of requests divided by
//! [`COUNTERS_MAX`]. Checked by `a_key_with_a_twentieth_of_the_requests_is_found_among_thousands_that_came_before_it`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_net::calls::Effect;
use skerry_proto::activitypb::HotKey;

/// The number of keys that are tracked at a time.
const COUNTERS_MAX: usize = 128;

/// Approximate read and write counts of the most requested keys.
#[derive(Default)]
pub(super) struct HotKeys {
    counters: BTreeMap<Bytes, HotKey>,
}

impl HotKeys {
    /// Counts one request for `key`.
    pub(super) fn count(&mut self, region_id: u64, key: &[u8], effect: Effect) {
        if !self.counters.contains_key(key) {
            if self.counters.len() == COUNTERS_MAX {
                self.counters.retain(|_, counter| decrement(counter) > 0);
                return;
            }

            // Copy the key, because it shares its memory with the whole request.
            let key = Bytes::copy_from_slice(key);
            self.counters.insert(key.clone(), HotKey { key, ..HotKey::default() });
        }

        let counter = self.counters.get_mut(key).expect("inserted above");
        counter.region_id = region_id;
        match effect {
            Effect::Read => counter.reads += 1,
            Effect::Write => counter.writes += 1,
        }
    }

    /// Returns the keys that were counted at least `count_min` times, the hottest first.
    pub(super) fn hottest(self, count_min: u64) -> Vec<HotKey> {
        let mut keys: Vec<HotKey> = self.counters.into_values().collect();
        keys.retain(|key| key.reads + key.writes >= count_min);
        keys.sort_by_key(|key| Reverse(key.reads + key.writes));
        keys
    }
}

/// Decrements the larger of the read and write counts, and returns their new sum.
fn decrement(counter: &mut HotKey) -> u64 {
    if counter.reads >= counter.writes {
        counter.reads -= 1;
    } else {
        counter.writes -= 1;
    }
    counter.reads + counter.writes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_a_twentieth_of_the_requests_is_found_among_thousands_that_came_before_it() {
        let mut keys = HotKeys::default();

        for number in 0..21_000_u32 {
            if number >= 1_000 && number % 20 == 0 {
                keys.count(7, b"hot", Effect::Write)
            } else {
                keys.count(8, &number.to_be_bytes(), Effect::Read)
            }
            assert!(keys.counters.len() <= COUNTERS_MAX);
        }

        let [hot] = &keys.hottest(2)[..] else { panic!("only one key is repeated") };
        assert_eq!((hot.region_id, &hot.key[..], hot.reads), (7, &b"hot"[..], 0));
        let least = 1_000 - 21_000 / COUNTERS_MAX as u64;
        assert!((least..=1_000).contains(&hot.writes), "{hot:?}");
    }
}
