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

/// Parses `1h30m`, `0.5s` or `250ms`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 4] = [("ms", 0.001), ("s", 1.0), ("m", 60.0), ("h", 3_600.0)];
    let mut rest = text;
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|it: char| !it.is_ascii_digit() && it != '.')?;
        let (number, behind) = rest.split_at(end);
        let end = behind.find(|it: char| it.is_ascii_digit()).unwrap_or(behind.len());
        let (unit, behind) = behind.split_at(end);
        let (_, length) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * length;
        rest = behind;
    }
    Duration::try_from_secs_f64(seconds).ok().filter(|_| !text.is_empty())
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
            let length = parse_duration(text).expect(text);
            assert_eq!(format_exact_duration(length), text);
        }
        assert_eq!(parse_duration("250ms"), Some(Duration::from_millis(250)));
        assert_eq!(parse_duration("1h30m"), Some(Duration::from_secs(5_400)));
        for nonsense in ["", "10", "s", "1d", "-1s", "1s2", "1..0s", "99999999999999999999999h"] {
            assert_eq!(parse_duration(nonsense), None, "{nonsense}");
        }
    }
}
