//! Converts between timestamps and wall-clock times, and shortens lists for messages.

use std::time::Duration;

use skerry_proto::types::Ts;
use skerry_scheduler::api::format_rfc3339;

/// How many items of a longer list are shown.
const ITEMS_SHOWN: usize = 5;

/// Formats the physical time of a timestamp, in UTC.
pub fn format_ts(ts: u64) -> String {
    format_rfc3339(Ts::from(ts).physical_ms())
}

/// Returns the first timestamp of the millisecond that is `age` before the Unix time `wall_ms`.
pub fn ts_before(wall_ms: u64, age: Duration) -> u64 {
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    Ts::compose(wall_ms.saturating_sub(age_ms).min(Ts::PHYSICAL_MS_MAX), 0).get()
}

/// Joins texts with semicolons, without consecutive duplicates. A long list is cut short with "and N more".
pub fn join_truncated(texts: impl IntoIterator<Item = String>) -> String {
    let mut texts: Vec<String> = texts.into_iter().collect();
    texts.dedup();
    if texts.len() > ITEMS_SHOWN + 1 {
        let rest = texts.split_off(ITEMS_SHOWN);
        texts.push(format!("and {} more", rest.len()));
    }
    texts.join("; ")
}
