//! How the JSON interface writes sizes, dates and keys. Used by the shapes and the router.

use skerry_base::hex::digit;
pub(super) use skerry_base::hex::{from_hexadecimal, hexadecimal};

/// Decodes escapes such as `%7A`. A percent sign without two hex digits after it is kept as is.
pub(super) fn percent_decoded(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, behind)) = rest.split_first() {
        let escaped = match (first, behind) {
            (b'%', [high, low, ..]) => digit(*high).zip(digit(*low)),
            _ => None,
        };
        match escaped {
            Some((high, low)) => {
                bytes.push(high << 4 | low);
                rest = &behind[2..];
            }
            None => {
                bytes.push(*first);
                rest = behind;
            }
        }
    }
    bytes
}

/// A size in the largest unit that leaves at least 1, with up to three decimals: `1.816TiB`.
pub(super) fn size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut unit = 0;
    while unit + 1 < UNITS.len() && bytes >> (10 * (unit + 1)) > 0 {
        unit += 1;
    }
    // Three decimals are exact enough for a size that people read.
    let scaled = bytes as f64 / (1u64 << (10 * unit)) as f64;
    let number = format!("{scaled:.3}");
    let number = number.trim_end_matches('0').trim_end_matches('.');
    format!("{number}{}", UNITS[unit])
}

/// Formats a time as RFC 3339 in UTC: `2026-03-01T12:00:00.250Z`.
pub(super) fn calendar(wall_ms: u64) -> String {
    let (seconds, milliseconds) = (wall_ms / 1_000, wall_ms % 1_000);
    let (days, second) = (seconds / 86_400, seconds % 86_400);
    let (year, month, day) = date(days);
    let (hour, minute, second) = (second / 3_600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milliseconds:03}Z")
}

/// Year, month and day of a day counted from 1970. A year is taken to begin in March, so that the leap day
/// is its last and months have lengths by one formula.
fn date(days_since_1970: u64) -> (u64, u64, u64) {
    // Days since 1 March of year 0; 400 years have 146,097 days.
    let days = days_since_1970 + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let leap_days = day_of_era / 1_460 - day_of_era / 36_524 + day_of_era / 146_096;
    let year_of_era = (day_of_era - leap_days) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_survive_a_path() {
        assert_eq!(percent_decoded("abc"), b"abc");
        assert_eq!(percent_decoded("r%00%00%00%FF/%2f"), b"r\0\0\0\xff//");
        assert_eq!(percent_decoded("100%"), b"100%");
        assert_eq!(percent_decoded("%zz%4"), b"%zz%4");
        assert_eq!(hexadecimal(b"r\0\xfa"), "7200FA");
        assert_eq!(from_hexadecimal("7a00fF"), Some(b"z\0\xff".to_vec()));
        assert_eq!(["7", "7x", "7a0"].map(from_hexadecimal), [None, None, None]);
    }

    #[test]
    fn sizes_are_for_people() {
        let sizes = [0, 1_023, 1_536, 1 << 30, (1 << 40) + (1 << 39), u64::MAX].map(size);
        assert_eq!(sizes, ["0B", "1023B", "1.5KiB", "1GiB", "1.5TiB", "16EiB"]);
    }

    #[test]
    fn the_calendar_knows_leap_years() {
        assert_eq!(calendar(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(calendar(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(calendar(951_868_800_000), "2000-03-01T00:00:00.000Z");
        assert_eq!(calendar(1_709_164_799_999), "2024-02-28T23:59:59.999Z");
        assert_eq!(calendar(1_709_164_800_000), "2024-02-29T00:00:00.000Z");
        assert_eq!(calendar(1_735_689_599_250), "2024-12-31T23:59:59.250Z");
        assert_eq!(calendar(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
    }
}
