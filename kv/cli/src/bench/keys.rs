//! Key distributions, and the bytes of generated keys and values.
//!
//! * *uniform*: every key is as likely as any other.
//! * *zipfian*: the key of rank r is chosen about 1/r as often as the first, as YCSB does it (constant 0.99), by the
//!   method of Gray et al. for a generator without tables. Ranks are scattered over all keys.
//! * *latest*: zipfian, but the newest key has rank one.
//!
//! Keys are numbered. Their bytes are a hash of the number, so consecutive keys are not adjacent in the store.

use clap::ValueEnum;
pub use skerry_base::random::Rng;
use skerry_base::time::splitmix64;

/// The exponent of the zipfian distribution, as in YCSB.
const SKEW: f64 = 0.99;

/// The prefix of every key that the benchmark writes.
pub(super) const KEY_PREFIX: &str = "bench";
/// Minimum number of digits after the prefix.
const DIGITS_MIN: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// Every key is as likely as any other
    Uniform,
    /// A few keys get most requests, as in YCSB
    Zipfian,
    /// Like zipfian; the newest keys get most requests
    Latest,
}

/// Chooses among `count` ranks, the first most often.
#[derive(Clone, Debug)]
pub(super) struct Zipfian {
    count: u64,
    /// The sum of 1/r^skew over all ranks.
    sum: f64,
    /// The scale factor in the approximation of Gray et al.
    eta: f64,
}

impl Zipfian {
    fn new(count: u64) -> Zipfian {
        let harmonic_sum =
            |count: u64| -> f64 { (1..=count).map(|rank| (rank as f64).powf(-SKEW)).sum() };
        let sum = harmonic_sum(count);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - SKEW)) / (1.0 - harmonic_sum(2) / sum);
        Zipfian { count, sum, eta }
    }

    /// Returns a zero-based rank.
    fn rank(&self, rng: &mut Rng) -> u64 {
        let uniform = rng.fraction();
        let weight = uniform * self.sum;

        // The first two ranks are exact. The others are approximated.
        if weight < 1.0 || self.count < 2 {
            return 0;
        }
        if weight < 1.0 + 0.5_f64.powf(SKEW) {
            return 1;
        }

        let alpha = 1.0 / (1.0 - SKEW);
        let rank = self.count as f64 * (self.eta * (uniform - 1.0) + 1.0).powf(alpha);
        (rank as u64).min(self.count - 1)
    }
}

/// Chooses among existing keys.
#[derive(Clone, Debug)]
pub(super) enum KeyChooser {
    Uniform,
    Zipfian(Zipfian),
    Latest(Zipfian),
}

impl KeyChooser {
    /// Creates a chooser for a data set that starts with `key_count` keys.
    pub(super) fn new(distribution: Distribution, key_count: u64) -> KeyChooser {
        match distribution {
            Distribution::Uniform => KeyChooser::Uniform,
            Distribution::Zipfian => KeyChooser::Zipfian(Zipfian::new(key_count)),
            Distribution::Latest => KeyChooser::Latest(Zipfian::new(key_count)),
        }
    }

    /// Returns a key number below the current `key_count`.
    pub(super) fn choose(&self, rng: &mut Rng, key_count: u64) -> u64 {
        match self {
            KeyChooser::Uniform => rng.below(key_count),
            // Use the initial count: otherwise every insert would map the ranks to different keys.
            KeyChooser::Zipfian(zipfian) => splitmix64(zipfian.rank(rng)) % zipfian.count,
            KeyChooser::Latest(zipfian) => key_count - 1 - zipfian.rank(rng).min(key_count - 1),
        }
    }
}

/// Returns the key for `number`: the prefix, then hex digits. Long keys are padded with random digits, because repeated
/// bytes would be compressed away.
pub fn key_bytes(number: u64, length: usize) -> Vec<u8> {
    let mut hash = splitmix64(number);
    let mut key = format!("{KEY_PREFIX}{hash:016x}").into_bytes();
    let length_min = key.len();

    while key.len() < length {
        hash = splitmix64(hash);
        key.extend_from_slice(format!("{hash:016x}").as_bytes());
    }
    key.truncate(length.max(length_min));
    key
}

/// Returns the key at `fraction` (0 to 1) of the key space.
pub fn key_at(fraction: f64) -> Vec<u8> {
    format!("{KEY_PREFIX}{:016x}", (fraction * u64::MAX as f64) as u64).into_bytes()
}

/// Whether `key` has the form of a benchmark key.
pub(super) fn is_bench_key(key: &[u8]) -> bool {
    let digits = key.strip_prefix(KEY_PREFIX.as_bytes()).unwrap_or_default();
    digits.len() >= DIGITS_MIN
        && digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns an incompressible value.
pub fn value_bytes(rng: &mut Rng, length: usize) -> Vec<u8> {
    // The last eight-byte word may exceed `length` by up to seven bytes.
    let mut value = Vec::with_capacity(length + 7);
    while value.len() < length {
        value.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    value.truncate(length);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often each of 100 keys is chosen in 100,000 draws.
    fn counts(distribution: Distribution) -> Vec<u32> {
        let chooser = KeyChooser::new(distribution, 100);
        let mut rng = Rng::new(7);
        let mut counts = vec![0; 100];
        for _ in 0..100_000 {
            counts[chooser.choose(&mut rng, 100) as usize] += 1;
        }
        counts
    }

    #[test]
    fn uniform_keys_are_chosen_about_equally_often() {
        let counts = counts(Distribution::Uniform);
        assert!(counts.iter().all(|count| (800..1_200).contains(count)), "{counts:?}");
    }

    #[test]
    fn the_latest_distribution_chooses_the_newest_keys_most_often() {
        let counts = counts(Distribution::Latest);
        // 1 / (1 + 1/2^0.99 + ... + 1/100^0.99) is 0.19.
        assert!((18_000..20_000).contains(&counts[99]), "{counts:?}");
        assert!((8_500..10_500).contains(&counts[98]), "{counts:?}");
        let older: u32 = counts[..50].iter().sum();
        assert!((8_000..18_000).contains(&older), "{older}");
    }

    #[test]
    fn popular_keys_are_spread_over_the_key_range() {
        let counts = counts(Distribution::Zipfian);
        let most = counts.iter().max().expect("there are keys");
        let place = counts.iter().position(|count| count == most).expect("it is there");
        assert_eq!(place as u64, splitmix64(0) % 100);
        assert!(*most > 15_000, "{counts:?}");
    }

    #[test]
    fn half_of_the_keys_lie_below_the_middle() {
        let below = (0..1_000).filter(|number| key_bytes(*number, 21) < key_at(0.5)).count();
        assert!((450..550).contains(&below), "{below}");
    }

    #[test]
    fn keys_and_values_have_the_length_that_was_asked_for() {
        assert_eq!(key_bytes(1, 32).len(), 32);
        assert_eq!(key_bytes(1, 0).len(), 21);
        assert_ne!(key_bytes(1, 32), key_bytes(2, 32));
        assert!(key_bytes(1, 256).starts_with(&key_bytes(1, 21)));

        assert!(
            is_bench_key(&key_bytes(1, 21))
                && is_bench_key(&key_bytes(7, 50))
                && is_bench_key(&key_at(0.3))
        );
        assert!(
            !is_bench_key(b"bench")
                && !is_bench_key(b"benched")
                && !is_bench_key(b"benchmark-of-all-that-there-is")
        );

        assert_ne!(key_bytes(1, 256)[200..], key_bytes(2, 256)[200..]);
        assert_eq!(value_bytes(&mut Rng::new(1), 13).len(), 13);
    }
}
