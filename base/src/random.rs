//! The seeded random number generator of the scheduler, the load generators, the simulator and the tests.
//!
//! **Invariant.** The sequence of a seed never changes, because recorded seeds and golden scripts depend on it.
//! Checked by `a_seed_always_gives_the_same_sequence`.

use crate::time::splitmix64;

/// A generator that hashes a counter for each draw. It is not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Rng {
    counter: u64,
    /// A value that is mixed into each draw. Only [`Rng::keyed`] sets it.
    key: Option<u64>,
}

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng::for_purpose(seed, "")
    }

    /// Creates a generator. Each `purpose` gets an independent sequence from the same `seed`.
    pub fn for_purpose(seed: u64, purpose: &str) -> Rng {
        let mix = |state, byte: u8| splitmix64(state ^ u64::from(byte));
        Rng { counter: purpose.bytes().fold(splitmix64(seed), mix), key: None }
    }

    /// Creates the generator that the scheduler's balancers use. It counts from 0, and mixes `key` into each draw.
    pub fn keyed(key: u64) -> Rng {
        Rng { counter: 0, key: Some(key) }
    }

    /// Returns a uniformly distributed number.
    pub fn next_u64(&mut self) -> u64 {
        self.counter = self.counter.wrapping_add(1);
        splitmix64(self.key.map_or(self.counter, |key| key ^ self.counter.rotate_left(32)))
    }

    /// Returns a number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        // Use the upper 53 bits, which is the precision of an `f64`.
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Returns a number below `limit`, which must not be 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        // The modulo bias is one part in 2^64 / limit, which is negligible here.
        self.next_u64() % limit
    }

    /// Returns an index below `length`, which must not be 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("the index is less than a length")
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of `percent` in 100.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns true with a probability of 1 in `count`.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns a random item, or `None` if there are no items.
    pub fn choose<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        if items.is_empty() {
            return None;
        }
        Some(items[self.index(items.len())].clone())
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for end in (1..items.len()).rev() {
            items.swap(end, self.index(end + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_sequence() {
        let first = |mut rng: Rng| [(); 2].map(|()| rng.below(1_000_000));
        assert_eq!(first(Rng::new(7)), [693_257, 108_587]);
        assert_eq!(first(Rng::for_purpose(7, "a")), [573_917, 642_871]);
        assert_eq!(first(Rng::keyed(7)), [192_863, 57_095]);
    }
}
