//! Parsers for flags that take a duration such as `10m`. A bare number counts seconds or, for certificates, days.

use skerry_base::config::ReadableDuration;

const DAY_MS: u64 = 86_400_000;
const VALIDITY_DAYS_MAX: u64 = 3_650;

/// Why the value of a flag is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidDuration {
    #[error("expected a duration such as 10m, 1h30m or 7d")]
    Malformed,
    #[error("it must be greater than 0")]
    Zero,
    #[error("it is too long")]
    TooLong,
    #[error("it must be a whole number of days, from 1d to {}d", VALIDITY_DAYS_MAX)]
    Validity,
}

/// Parses a duration into seconds. Rounds up, because 0 often means forever.
pub(crate) fn parse_seconds<T: TryFrom<u64>>(text: &str) -> Result<T, InvalidDuration> {
    let seconds = match text.parse::<u64>() {
        Ok(seconds) => seconds,
        Err(_) => parse_millis(text)?.div_ceil(1_000),
    };
    T::try_from(seconds).map_err(|_| InvalidDuration::TooLong)
}

/// Like [`parse_seconds`], but refuses 0.
pub(crate) fn parse_positive_seconds(text: &str) -> Result<u32, InvalidDuration> {
    match parse_seconds::<u32>(text)? {
        0 => Err(InvalidDuration::Zero),
        seconds => Ok(seconds),
    }
}

/// Parses the validity of a certificate into days.
pub(crate) fn parse_validity_days(text: &str) -> Result<u64, InvalidDuration> {
    let millis = match text.parse::<u64>() {
        Ok(days) => days.saturating_mul(DAY_MS),
        Err(_) => parse_millis(text)?,
    };

    // Rounding up would make a certificate valid for longer than requested.
    let days = millis / DAY_MS;
    if !millis.is_multiple_of(DAY_MS) || !(1..=VALIDITY_DAYS_MAX).contains(&days) {
        return Err(InvalidDuration::Validity);
    }
    Ok(days)
}

fn parse_millis(text: &str) -> Result<u64, InvalidDuration> {
    let duration: ReadableDuration = text.parse().map_err(|_| InvalidDuration::Malformed)?;
    Ok(duration.as_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_takes_a_duration_or_a_number_in_its_own_unit() {
        assert_eq!(parse_positive_seconds("90"), Ok(90));
        assert_eq!(parse_positive_seconds("1m29.1s"), Ok(90));
        assert_eq!(parse_positive_seconds("0s"), Err(InvalidDuration::Zero));
        assert_eq!(parse_validity_days("90"), Ok(90));
        assert_eq!(parse_validity_days("90d"), Ok(90));
        assert_eq!(parse_validity_days("36h"), Err(InvalidDuration::Validity));
    }
}
