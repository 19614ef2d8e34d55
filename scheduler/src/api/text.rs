//! The text formats of keys, sizes, dates and durations in the HTTP API.

use std::time::{Duration, UNIX_EPOCH};

use percent_encoding::percent_decode_str;
pub(super) use skerry_base::hex::{from_hex, to_hex};

/// Decodes escapes such as `%7A`. A percent sign without two hex digits after it is kept as is.
pub(super) fn percent_decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

/// Formats a size as PD does, such as `1.816TiB`: in the largest unit that gives at least 1, with up to three decimals.
pub(super) fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = bytes.max(1).ilog2() as usize / 10;

    // Three decimals are exact enough for a human-readable size.
    let scaled = bytes as f64 / (1u64 << (10 * unit)) as f64;
    let number = format!("{scaled:.3}");
    let number = number.trim_end_matches('0').trim_end_matches('.');
    format!("{number}{}", UNITS[unit])
}

/// Formats a time as RFC 3339 in UTC: `2026-03-01T12:00:00.250Z`.
pub fn format_rfc3339(wall_ms: u64) -> String {
    // A store may report any time, and formatting fails after the year 9999.
    const LATEST_MS: u64 = 253_402_300_799_999;
    let time = UNIX_EPOCH + Duration::from_millis(wall_ms.min(LATEST_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Like [`format_duration`], but with milliseconds, as in PD's configuration: `1m0.5s`.
pub(super) fn format_exact_duration(duration: Duration) -> String {
    let text = format_duration(duration);
    match duration.subsec_millis() {
        0 => text,
        milliseconds => {
            let fraction = format!("{milliseconds:03}");
            format!("{}.{}s", text.trim_end_matches('s'), fraction.trim_end_matches('0'))
        }
    }
}

/// Formats a duration as `26h3m9s`.
pub(super) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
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
    fn durations_are_formatted_for_people() {
        let lengths =
            [0, 59, 60, 3_599, 3_600, 93_784].map(Duration::from_secs).map(format_duration);
        assert_eq!(lengths, ["0s", "59s", "1m0s", "59m59s", "1h0m0s", "26h3m4s"]);
    }

    #[test]
    fn durations_are_parsed_as_they_are_formatted() {
        for text in ["0s", "10s", "0.25s", "10m0s", "1h0m1.5s", "26h3m4s"] {
            let duration: ReadableDuration = text.parse().expect(text);
            assert_eq!(format_exact_duration(duration.into()), text);
        }
    }

    #[test]
    fn keys_survive_a_round_trip_through_a_url_path() {
        assert_eq!(percent_decode("abc"), b"abc");
        assert_eq!(percent_decode("r%00%00%00%FF/%2f"), b"r\0\0\0\xff//");
        assert_eq!(percent_decode("100%"), b"100%");
        assert_eq!(percent_decode("%zz%4"), b"%zz%4");
        assert_eq!(to_hex(b"r\0\xfa"), "7200FA");
        assert_eq!(from_hex("7a00fF"), Some(b"z\0\xff".to_vec()));
        assert_eq!(["7", "7x", "7a0"].map(from_hex), [None, None, None]);
    }

    #[test]
    fn sizes_are_formatted_for_people() {
        let sizes = [0, 1_023, 1_536, 1 << 30, (1 << 40) + (1 << 39), u64::MAX].map(format_size);
        assert_eq!(sizes, ["0B", "1023B", "1.5KiB", "1GiB", "1.5TiB", "16EiB"]);
    }

    #[test]
    fn every_time_can_be_formatted_as_a_date() {
        assert_eq!(format_rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_rfc3339(1_735_689_599_250), "2024-12-31T23:59:59.250Z");
        assert_eq!(format_rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
