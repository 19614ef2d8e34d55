//! The building blocks of the configuration: section declarations, sizes, durations, range checks, removed
//! settings and spelling suggestions.

mod byte_size;
mod check;
mod duration;
mod removed;
mod section;
pub mod spelling;

pub use byte_size::{ByteSize, ParseSizeError};
pub use check::SectionValidator;
pub use duration::{
    DEFAULT_TICK_MS, DurationField, ParseDurationError, ReadableDuration, TimeUnit,
};
pub use removed::RemovedSetting;
pub use section::{Section, Setting, Stability};
