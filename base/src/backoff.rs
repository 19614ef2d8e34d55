//! Growing delays between the attempts of an operation.
//!
//! A [`Backoff`] has no clock and no source of randomness. The caller sleeps, and supplies the random numbers for
//! jitter, so the simulator can replay every delay.

use std::time::Duration;

/// How many different values jitter can give one delay.
const JITTER_STEPS: u32 = 64;

/// A sequence of growing delays.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    next: Duration,
    growth: Growth,
}

#[derive(Clone, Copy, Debug)]
enum Growth {
    Exponential { max: Duration },
    Linear { step: Duration },
}

impl Backoff {
    /// Delays that start at `first` and double until they reach `max`.
    pub const fn exponential(first: Duration, max: Duration) -> Backoff {
        Backoff { first, next: first, growth: Growth::Exponential { max } }
    }

    /// Delays that start at `first` and grow by `step`, for callers that limit the number of attempts.
    pub const fn linear(first: Duration, step: Duration) -> Backoff {
        Backoff { first, next: first, growth: Growth::Linear { step } }
    }

    /// Returns the next delay, without jitter and without advancing.
    pub fn peek(&self) -> Duration {
        self.next
    }

    /// Moves on to the following delay.
    pub fn advance(&mut self) {
        self.next = match self.growth {
            Growth::Exponential { max } => self.next.saturating_mul(2).min(max),
            Growth::Linear { step } => self.next.saturating_add(step),
        };
    }

    /// Returns the next delay, and advances.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.advance();
        delay
    }

    /// Like [`Backoff::next_delay`], but shortens the delay by up to half, according to the low bits of `random`.
    /// Callers that failed at the same moment then do not retry at the same moment.
    pub fn next_delay_with_jitter(&mut self, random: u64) -> Duration {
        let jitter = random as u32 % JITTER_STEPS;
        self.next_delay().saturating_mul(JITTER_STEPS + jitter) / (2 * JITTER_STEPS)
    }

    /// Starts again from the first delay.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    fn delays_ms(backoff: &mut Backoff, count: usize) -> Vec<u128> {
        (0..count).map(|_| backoff.next_delay().as_millis()).collect()
    }

    #[test]
    fn exponential_delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::exponential(2 * MILLISECOND, 10 * MILLISECOND);
        assert_eq!(delays_ms(&mut backoff, 5), [2, 4, 8, 10, 10]);

        backoff.reset();
        assert_eq!(delays_ms(&mut backoff, 2), [2, 4]);
    }

    #[test]
    fn linear_delays_grow_by_the_step() {
        let mut backoff = Backoff::linear(Duration::ZERO, 3 * MILLISECOND);
        assert_eq!(delays_ms(&mut backoff, 4), [0, 3, 6, 9]);
    }

    #[test]
    fn unlimited_delays_do_not_overflow() {
        let mut backoff = Backoff::exponential(MILLISECOND, Duration::MAX);
        for random in 0..100 {
            backoff.next_delay_with_jitter(random);
        }
        assert_eq!(backoff.peek(), Duration::MAX);
    }

    /// Recorded simulator seeds depend on these exact values.
    #[test]
    fn jitter_shortens_a_delay_by_up_to_half_and_does_not_affect_the_next() {
        for (random, expected_ms) in [(0, 64), (1, 65), (63, 127), (64, 64), (u64::MAX, 127)] {
            let mut backoff = Backoff::exponential(128 * MILLISECOND, Duration::MAX);
            assert_eq!(backoff.next_delay_with_jitter(random).as_millis(), expected_ms);
            assert_eq!(backoff.peek(), 256 * MILLISECOND);
        }
    }
}
