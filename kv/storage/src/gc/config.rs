//! `[gc]`: garbage collection settings of a store. The life time of old versions is set in `[scheduler]`.

use skerry_base::config::{ByteSize, SectionValidator};

skerry_base::section! {
    /// A store's part in collecting old versions of transactional data. The scheduler decides when to collect and what
    /// to keep: see `gc-life-time-ms` and `gc-interval-ms` below.
    pub struct GcConfig in "gc" {
        /// How often the store asks the scheduler for GC work, in milliseconds.
        poll_interval_ms: u64 = 10_000,
        /// Bytes that GC may read and write per second. `"0B"` is no limit.
        io_bytes_per_second: ByteSize = ByteSize::mib(16),
    }
}

impl GcConfig {
    /// Returns one sentence for each invalid value.
    pub fn problems(&self) -> Vec<String> {
        // A store trusts a safe point for five minutes, which must span many polls.
        let mut check = SectionValidator::new(Self::SECTION);
        check.within("poll-interval-ms", self.poll_interval_ms, 50..=15_000);
        check.problems
    }
}
