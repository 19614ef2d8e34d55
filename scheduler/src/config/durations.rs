//! Durations in PD's format, such as `10m0s`. Used by the HTTP API and by settings.

use std::time::Duration;

/// Like [`format_duration`], but with milliseconds, as in PD's configuration: `1m0.5s`.
pub(crate) fn format_exact_duration(length: Duration) -> String {
    let text = format_duration(length);
    match length.subsec_millis() {
        0 => text,
        milliseconds => {
            let fraction = format!("{milliseconds:03}");
            format!("{}.{}s", text.trim_end_matches('s'), fraction.trim_end_matches('0'))
        }
    }
}

/// Formats a duration as `26h3m9s`.
pub(crate) fn format_duration(length: Duration) -> String {
    let seconds = length.as_secs();
    let hours = seconds / 3_600;
    let minutes = seconds / 60 % 60;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{}s", seconds % 60),
        _ => format!("{hours}h{minutes}m{}s", seconds % 60),
    }
}

#[cfg(test)]
mod tests {
    use skerry_base::config::ReadableDuration;

    use super::*;

    #[test]
    fn lengths_are_for_people() {
        let lengths =
            [0, 59, 60, 3_599, 3_600, 93_784].map(Duration::from_secs).map(format_duration);
        assert_eq!(lengths, ["0s", "59s", "1m0s", "59m59s", "1h0m0s", "26h3m4s"]);
    }

    #[test]
    fn lengths_are_read_as_they_are_written() {
        for text in ["0s", "10s", "0.25s", "10m0s", "1h0m1.5s", "26h3m4s"] {
            let length: ReadableDuration = text.parse().expect(text);
            assert_eq!(format_exact_duration(length.into()), text);
        }
    }
}
