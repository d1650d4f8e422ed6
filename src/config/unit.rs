//! Parses sizes and durations with a unit, such as `1GiB` and `30s`, for settings and for the
//! arguments of client commands.

use std::time::Duration;

const BINARY_SIZES: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];
const DECIMAL_SIZES: [(&str, u64); 4] =
    [("TB", 1_000_000_000_000), ("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1_000)];
const DURATIONS_US: [(&str, u64); 6] = [
    ("d", 86_400_000_000),
    ("h", 3_600_000_000),
    ("m", 60_000_000),
    ("s", 1_000_000),
    ("ms", 1_000),
    ("us", 1),
];

/// The unit of a value that is written as a bare number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Unit {
    Bytes,
    Microseconds,
    Milliseconds,
    Seconds,
    Days,
}

impl Unit {
    /// Converts a bare number, or a size or duration with any unit, to this unit. Returns `None`
    /// for other text, and for a duration that is not a whole number of this unit.
    pub fn parse(self, text: &str) -> Option<u64> {
        if let Ok(number) = text.parse() {
            return Some(number);
        }
        if self == Unit::Bytes {
            return parse_size(text);
        }
        let total_ns = parse_duration(text)?.as_nanos();
        let unit_ns = u128::from(self.scale()) * 1_000;
        let count = total_ns / unit_ns;
        u64::try_from(count).ok().filter(|_| count * unit_ns == total_ns)
    }

    /// Writes a number of this unit with the largest unit that keeps it exact.
    pub(super) fn format(self, number: u64) -> String {
        if number == 0 {
            return "0".to_owned();
        }
        let units: &[(&str, u64)] = if self == Unit::Bytes { &BINARY_SIZES } else { &DURATIONS_US };
        let total = number * self.scale();
        let exact = units.iter().find(|(_, scale)| total / scale * scale == total);
        let (suffix, scale) = exact.expect("the last scale is 1");
        format!("{}{suffix}", total / scale)
    }

    /// The size of the unit in bytes or microseconds.
    fn scale(self) -> u64 {
        match self {
            Unit::Bytes | Unit::Microseconds => 1,
            Unit::Milliseconds => 1_000,
            Unit::Seconds => 1_000_000,
            Unit::Days => 86_400_000_000,
        }
    }
}

/// Parses a duration such as `500ms` or `1h30m`. A day has 24 hours.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let span: jiff::Span = text.parse().ok()?;
    span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// Parses a size such as `1.5GiB`, and rounds it to whole bytes.
fn parse_size(text: &str) -> Option<u64> {
    let (number, suffix) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let mut units = BINARY_SIZES.iter().chain(&DECIMAL_SIZES);
    let (_, scale) = units.find(|(name, _)| name.eq_ignore_ascii_case(suffix.trim_start()))?;
    let bytes = number.parse::<f64>().ok()? * *scale as f64;
    (bytes < u64::MAX as f64).then_some(bytes.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_to_the_unit() {
        for (unit, text, expected) in [
            (Unit::Bytes, "17", Some(17)),
            (Unit::Bytes, "1.5 gib", Some(3 << 29)),
            (Unit::Bytes, "2MB", Some(2_000_000)),
            (Unit::Bytes, "1G", None),
            (Unit::Bytes, "1.5", None),
            (Unit::Bytes, "-1KiB", None),
            (Unit::Bytes, "99999999TiB", None),
            (Unit::Bytes, "30s", None),
            (Unit::Microseconds, "2ms", Some(2_000)),
            (Unit::Milliseconds, "1.5s", Some(1_500)),
            (Unit::Seconds, "1h30m", Some(5_400)),
            (Unit::Seconds, "500ms", None),
            (Unit::Seconds, "-1s", None),
            (Unit::Days, "48h", Some(2)),
        ] {
            assert_eq!(unit.parse(text), expected, "{text} in {unit}");
        }
    }
}
