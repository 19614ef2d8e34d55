//! The simulator's only source of randomness: a counter that is hashed for each draw.

use skerry_base::time::splitmix64;

/// A deterministic random number generator.
#[derive(Clone, Debug)]
pub struct Chance {
    state: u64,
}

impl Chance {
    /// Each `purpose` gets an independent sequence from the same `seed`.
    pub fn new(seed: u64, purpose: &str) -> Chance {
        let mix = |state, byte: u8| splitmix64(state ^ u64::from(byte));
        Chance { state: purpose.bytes().fold(splitmix64(seed), mix) }
    }

    /// Any number.
    pub fn draw(&mut self) -> u64 {
        self.state = self.state.wrapping_add(1);
        splitmix64(self.state)
    }

    /// A number below `limit`, which is not 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        // Skewed by one part in 2^64 / limit, which no run notices.
        self.draw() % limit
    }

    /// A random index below `length`, which is not 0.
    pub fn place(&mut self, length: usize) -> usize {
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

    /// One of `things`, if there is any.
    pub fn pick<T: Clone>(&mut self, things: &[T]) -> Option<T> {
        (!things.is_empty()).then(|| things[self.place(things.len())].clone())
    }

    pub fn shuffle<T>(&mut self, things: &mut [T]) {
        for end in (1..things.len()).rev() {
            things.swap(end, self.place(end + 1));
        }
    }
}
