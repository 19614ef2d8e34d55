//! The seeded random number generator of the scheduler, the load generators, the simulator and the tests.
//!
//! **Invariant.** The sequence of a seed never changes, because kept seeds and golden scripts depend on it. Checked
//! by `sequences_stay_the_same`.

use crate::time::splitmix64;

/// A counter that is hashed for each draw. Not for secrets.
#[derive(Clone, Debug)]
pub struct Rng {
    counter: u64,
    /// See [`Rng::keyed`].
    key: Option<u64>,
}

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng::for_purpose(seed, "")
    }

    /// Each `purpose` gets an independent sequence from the same `seed`.
    pub fn for_purpose(seed: u64, purpose: &str) -> Rng {
        let mix = |state, byte: u8| splitmix64(state ^ u64::from(byte));
        Rng { counter: purpose.bytes().fold(splitmix64(seed), mix), key: None }
    }

    /// The sequence of the scheduler's balancers: it counts from 0, and mixes `key` into each draw.
    pub fn keyed(key: u64) -> Rng {
        Rng { counter: 0, key: Some(key) }
    }

    /// Any number.
    pub fn next_u64(&mut self) -> u64 {
        self.counter = self.counter.wrapping_add(1);
        splitmix64(self.key.map_or(self.counter, |key| key ^ self.counter.rotate_left(32)))
    }

    /// A number in `0.0..1.0`.
    pub fn fraction(&mut self) -> f64 {
        // The upper 53 bits: as many as a float keeps.
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// A number below `limit`, which is not 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        // Skewed by one part in 2^64 / limit, which no run notices.
        self.next_u64() % limit
    }

    /// A random index below `length`, which is not 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("below a length")
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// True `percent` times of a hundred.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// True once in `count` times.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// One of `things`, if there is any.
    pub fn choose<T: Clone>(&mut self, things: &[T]) -> Option<T> {
        (!things.is_empty()).then(|| things[self.index(things.len())].clone())
    }

    pub fn shuffle<T>(&mut self, things: &mut [T]) {
        for end in (1..things.len()).rev() {
            things.swap(end, self.index(end + 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_stay_the_same() {
        let first = |mut rng: Rng| [(); 2].map(|()| rng.below(1_000_000));
        assert_eq!(first(Rng::new(7)), [693_257, 108_587]);
        assert_eq!(first(Rng::for_purpose(7, "a")), [573_917, 642_871]);
        assert_eq!(first(Rng::keyed(7)), [192_863, 57_095]);
    }
}
