//! The record of a run: a hash that two runs of a seed must share, event counts, and a readable log (the *trace*).

use std::collections::BTreeMap;
use std::fmt::Display;

use skerry_base::time::splitmix64;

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
    /// Mixes a number in.
    pub fn write_u64(&mut self, number: u64) {
        self.0 = splitmix64(self.0 ^ number);
    }

    /// Mixes bytes in, with their length.
    pub fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u64(bytes.len() as u64);
        let (words, rest) = bytes.as_chunks::<8>();
        let (blocks, words) = words.as_chunks::<LANES>();
        if !blocks.is_empty() {
            let mut lanes = [self.0; LANES];
            for block in blocks {
                for (lane, word) in lanes.iter_mut().zip(block) {
                    *lane = mix_word(*lane, word);
                }
            }
            for lane in lanes {
                self.write_u64(lane);
            }
        }
        self.0 = words.iter().fold(self.0, mix_word);
        self.write_u64(rest.iter().fold(0, |rest, byte| rest << 8 | u64::from(*byte)));
    }

    /// The hash so far.
    pub fn value(self) -> u64 {
        self.0
    }
}

/// Words of a long value that are mixed side by side, so that one multiplication does not wait for the last.
const LANES: usize = 8;

/// A weaker mix than that of numbers: it runs over every byte that is sent or written.
fn mix_word(state: u64, word: &[u8; 8]) -> u64 {
    (state ^ u64::from_le_bytes(*word)).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
}

#[derive(Debug, Default)]
pub struct Trace {
    digest: Digest,
    counts: BTreeMap<&'static str, u64>,
    /// Whether the trace is printed. Printing costs as much as the run itself.
    is_printed: bool,
}

impl Trace {
    /// The trace is printed if `is_printed` is set.
    pub fn new(is_printed: bool) -> Trace {
        Trace { is_printed, ..Trace::default() }
    }

    /// Hashes an event: a delivery, an answer or a disk write.
    pub fn hash_event(&mut self, now: Moment, kind: u64, number: u64) {
        self.digest.write_u64(now);
        self.digest.write_u64(kind << 56 ^ number);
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
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// All counts, by name.
    pub fn counts(&self) -> &BTreeMap<&'static str, u64> {
        &self.counts
    }

    /// Whether the trace is printed.
    pub fn is_printed(&self) -> bool {
        self.is_printed
    }

    /// Prints a line of the trace: time, component, event.
    pub fn log(&self, now: Moment, component: impl Display, event: impl FnOnce() -> String) {
        if self.is_printed {
            let seconds = now / SECOND;
            let rest = now % SECOND;
            println!("{seconds:3}.{rest:06} {component:>4}  {}", event());
        }
    }
}
