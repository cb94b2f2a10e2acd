//! Durations in the format of Docker and Compose, which is that of Go's `time.ParseDuration`: `10s`, `1m30s`, `500ms`, `1.5h`.

use portolan_model::{Explain, Mistake};

/// The reason why a text is not a valid duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.explain())]
pub enum DurationError {
    /// The text is not a number with a unit.
    Form(String),
    /// The text is a number without a unit.
    NoUnit(String, String),
    /// The duration is not a whole number of milliseconds.
    TooFine(String),
    /// The duration is too long.
    TooLong(String),
    /// The duration is longer than any client waits.
    HoldTooLong,
}

impl Explain for DurationError {
    fn explain(&self) -> Mistake {
        match self {
            Self::Form(text) => Mistake::new(
                format!("{text} is not a duration"),
                "write a number and its unit, such as 500ms, 10s or 1m30s",
            ),
            Self::NoUnit(text, number) => Mistake::new(
                format!("{text} has no unit"),
                format!("write {number}s for seconds, or use ms, m or h"),
            ),
            Self::TooFine(text) => Mistake::new(
                format!("{text} is finer than a millisecond"),
                "use whole milliseconds",
            ),
            Self::TooLong(text) => {
                Mistake::new(format!("{text} is too long"), "the maximum is 1000h")
            }
            Self::HoldTooLong => Mistake::new("no client waits that long", "write 10m or less"),
        }
    }
}

/// The maximum, 1000 hours. It is a round number below 49 days, which is the maximum that fits into
/// 32 bits of milliseconds.
const MAX_US: i128 = 1000 * 3_600_000_000;
/// The digits of a fraction that count. Further ones are less than a nanosecond in every unit.
const MAX_FRACTION_DIGITS: usize = 18;

/// Parses a duration and returns it in milliseconds. `0` needs no unit.
///
/// # Errors
/// The text is not a valid duration. See [`DurationError`].
pub fn parse_duration(text: &str) -> Result<u32, DurationError> {
    let quoted = || crate::diagnostic::quoted(text);
    if text == "0" {
        return Ok(0);
    }
    if !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(DurationError::NoUnit(quoted(), text.to_owned()));
    }
    let nanoseconds = parse_nanoseconds(text).filter(|nanoseconds| *nanoseconds >= 0);
    let nanoseconds = nanoseconds.ok_or_else(|| DurationError::Form(quoted()))?;
    let total_us = nanoseconds / 1000;
    if total_us > MAX_US {
        return Err(DurationError::TooLong(quoted()));
    }
    if total_us % 1000 != 0 || (1..1000).contains(&nanoseconds) {
        return Err(DurationError::TooFine(quoted()));
    }
    u32::try_from(total_us / 1000).map_err(|_| DurationError::TooLong(quoted()))
}

/// Parses a sign and a sequence of numbers with units, as Go does, and returns nanoseconds. The result saturates.
pub fn parse_nanoseconds(text: &str) -> Option<i128> {
    let is_of_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }
    let mut total: i128 = 0;
    loop {
        let (number, after) = rest.split_at(rest.find(|character| !is_of_number(character))?);
        let (unit, after) = after.split_at(after.find(is_of_number).unwrap_or(after.len()));
        let unit_ns = match unit {
            "ns" => 1,
            // The micro sign, and the Greek letter.
            "us" | "\u{b5}s" | "\u{3bc}s" => 1000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };
        total = total.saturating_add(scaled(number, unit_ns)?);
        rest = after;
        if rest.is_empty() {
            return Some(if text.starts_with('-') { -total } else { total });
        }
    }
}

/// Returns `number * unit` for a decimal number, which may lack the digits before or after its point.
fn scaled(number: &str, unit: i128) -> Option<i128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return None;
    }
    let fraction = fraction.get(..MAX_FRACTION_DIGITS).unwrap_or(fraction);
    let value = |digits: &str| {
        let digits = digits.bytes().map(|digit| i128::from(digit - b'0'));
        digits.fold(0_i128, |value, digit| value.saturating_mul(10).saturating_add(digit))
    };
    let scale = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    Some(value(whole).saturating_mul(unit).saturating_add(value(fraction) * unit / scale))
}

/// Parses the time for which clients wait for a task, into milliseconds.
///
/// # Errors
/// The text is no duration, or a longer one than any client waits.
pub fn parse_hold(text: &str) -> Result<u32, DurationError> {
    match parse_duration(text)? {
        ms if ms > portolan_model::Service::MAX_HOLD_MS => Err(DurationError::HoldTooLong),
        ms => Ok(ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_compose() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("500ms", 500),
            ("10s", 10_000),
            ("1m30s", 90_000),
            ("1h5m30s20ms", 3_930_020),
            ("1.5s", 1500),
            ("2000us", 2),
            ("2000\u{b5}s3000\u{3bc}s", 5),
            ("3000000ns", 3),
            (".5h", 1_800_000),
            ("5.s", 5000),
            ("+1.5h30m", 7_200_000),
            ("30m1h30m", 7_200_000),
            ("0.500000000000000000000000000000000000000000s", 500),
            ("1000h", 3_600_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn texts_that_go_refuses_are_no_durations() {
        for text in
            ["", "-", "3", "s", ".", ".s", "-.s", "+-1s", "1h-5m", "1h 5m", "1h5", "1.2.3s", "1H"]
        {
            assert_eq!(parse_nanoseconds(text), None, "{text}");
        }
    }

    #[test]
    fn errors_say_how_to_write_a_duration() {
        for (text, message) in [
            ("", "'' is not a duration; write a number and its unit, such as 500ms, 10s or 1m30s"),
            ("10", "'10' has no unit; write 10s for seconds, or use ms, m or h"),
            (
                "5d",
                "'5d' is not a duration; write a number and its unit, such as 500ms, 10s or 1m30s",
            ),
            (
                "-5s",
                "'-5s' is not a duration; write a number and its unit, such as 500ms, 10s or 1m30s",
            ),
            (
                "1..5s",
                "'1..5s' is not a duration; write a number and its unit, such as 500ms, 10s or 1m30s",
            ),
            ("1500us", "'1500us' is finer than a millisecond; use whole milliseconds"),
            ("1001h", "'1001h' is too long; the maximum is 1000h"),
            ("99999999999999999999h", "'99999999999999999999h' is too long; the maximum is 1000h"),
        ] {
            assert_eq!(parse_duration(text).unwrap_err().to_string(), message, "{text}");
        }
    }
}
