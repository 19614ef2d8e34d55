//! `[gc]`: garbage collection settings of a store. The life time of old versions is set in `[scheduler]`.

use skerry_base::config::TimeUnit::Milliseconds;
use skerry_base::config::{ByteSize, SectionValidator};

skerry_base::section! {
    /// A store's part in collecting old versions of transactional data. The scheduler decides when to collect and what
    /// to keep: see `gc-life-time` and `gc-interval` below.
    pub struct GcConfig in "gc" {
        /// How often the store asks the scheduler for GC work.
        advanced poll_interval_ms as "poll-interval": u64 = 10_000,
        /// Bytes that GC may read and write per second. `"0B"` is no limit.
        stable io_bytes_per_second: ByteSize = ByteSize::mib(16),
    }
}

impl GcConfig {
    /// Returns one sentence for each invalid value.
    pub fn problems(&self) -> Vec<String> {
        // A store trusts a safe point for five minutes, which must span many polls.
        let mut validator = SectionValidator::new(Self::SECTION);
        validator.duration_within(
            "poll-interval",
            self.poll_interval_ms,
            50..=15_000,
            Milliseconds,
        );
        validator.problems
    }
}
