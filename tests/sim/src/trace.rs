//! The record of a run: a hash that two runs of a seed must share, event counts, and a readable log (the *trace*).

use std::collections::BTreeMap;
use std::fmt::Display;

use skerry_base::time::splitmix64;

use crate::timeline::{Category, hooks};

/// Simulated microseconds since the start of the run.
pub type Moment = u64;

pub const MILLISECOND: Moment = 1_000;

pub const SECOND: Moment = 1_000 * MILLISECOND;

/// A hash that depends only on its input, not on the process or on memory addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Digest(u64);

impl Default for Digest {
    fn default() -> Digest {
        Digest(0xD16E_5700)
    }
}

impl Digest {
    /// Adds a number to the hash.
    pub fn write_u64(&mut self, number: u64) {
        self.0 = splitmix64(self.0 ^ number);
    }

    /// Adds a byte string and its length to the hash.
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);

        // Hash whole blocks first, then the remaining whole words, then the remaining bytes.
        let (words, rest) = bytes.as_chunks::<8>();
        let (blocks, words) = words.as_chunks::<LANES>();
        if !blocks.is_empty() {
            let mut lanes = [self.0; LANES];
            for block in blocks {
                // Development builds do not inline `zip`.
                for index in 0..LANES {
                    lanes[index] = mix_word(lanes[index], &block[index]);
                }
            }
            for lane in lanes {
                self.write_u64(lane);
            }
        }

        self.0 = words.iter().fold(self.0, mix_word);
        self.write_u64(rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }

    /// The hash so far.
    pub fn value(self) -> u64 {
        self.0
    }
}

/// The number of words that are hashed independently, so that the CPU can overlap their multiplications.
const LANES: usize = 8;

/// Mixes one word into a hash. This is weaker but faster than `splitmix64`, as it runs over all data sent or written.
fn mix_word(state: u64, word: &[u8; 8]) -> u64 {
    (state ^ u64::from_le_bytes(*word)).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
}

/// Collects the hash and the event counts of a run.
#[derive(Debug, Default)]
pub struct Trace {
    digest: Digest,
    counts: BTreeMap<&'static str, u64>,
}

impl Trace {
    /// Hashes an event, such as a delivery, a response or a disk write. `kind` is an arbitrary tag that distinguishes
    /// the call sites, and `detail` is any number that characterizes the event.
    pub fn hash_event(&mut self, now: Moment, kind: u64, detail: u64) {
        self.digest.write_u64(now);
        self.digest.write_u64(kind << 56 ^ detail);
    }

    /// Mixes bytes into the hash.
    pub fn hash_bytes(&mut self, bytes: &[u8]) {
        self.digest.write_bytes(bytes);
    }

    /// The hash so far.
    pub fn hash(&self) -> u64 {
        self.digest.value()
    }

    /// Counts a fault or a rare event.
    pub fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// All counts, by name.
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// Adds a line to the trace and the timeline. `event` is only called if the run is recorded.
    pub fn log(&self, now: Moment, component: impl Display, event: impl FnOnce() -> String) {
        hooks::instant(now, Category::Other, component, event);
    }
}
