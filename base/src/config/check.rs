//! Range checks for the values of a configuration section, with readable errors. Used by all crates.

use std::fmt::Display;
use std::ops::RangeInclusive;

use super::TimeUnit;

/// Collects a section's problems, each as one sentence that begins with the key.
#[derive(Debug)]
pub struct SectionValidator {
    section: &'static str,
    pub problems: Vec<String>,
}

impl SectionValidator {
    pub fn new(section: &'static str) -> SectionValidator {
        SectionValidator { section, problems: Vec::new() }
    }

    /// Records a problem if `value` is outside `allowed`.
    pub fn within<T: PartialOrd + Display>(
        &mut self,
        name: &str,
        value: T,
        allowed: RangeInclusive<T>,
    ) {
        if !allowed.contains(&value) {
            self.report_out_of_range(name, value, &allowed.start().to_string(), allowed.end());
        }
    }

    /// Like `within`, for a count of `unit`. The problem shows the value and its limits as durations.
    pub fn duration_within(
        &mut self,
        name: &str,
        count: impl Into<u64>,
        allowed: RangeInclusive<u64>,
        unit: TimeUnit,
    ) {
        let allowed = unit.duration(*allowed.start())..=unit.duration(*allowed.end());
        self.within(name, unit.duration(count.into()), allowed);
    }

    /// Like `within`, where the minimum depends on another setting. `reason` says how, for example `the value of
    /// split-size`. An empty range is skipped: the other setting is then wrong, and gets its own error.
    pub fn at_least<T: PartialOrd + Display>(
        &mut self,
        name: &str,
        value: T,
        allowed: RangeInclusive<T>,
        reason: &str,
    ) {
        if !allowed.is_empty() && !allowed.contains(&value) {
            let minimum = format!("{} ({reason})", allowed.start());
            self.report_out_of_range(name, value, &minimum, allowed.end());
        }
    }

    fn report_out_of_range<T: Display>(&mut self, name: &str, value: T, low: &str, high: &T) {
        let section = self.section;
        let problem = format!("{section}.{name} is {value}; it must be from {low} to {high}");
        self.problems.push(problem);
    }
}
