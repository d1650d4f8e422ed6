//! ISO 8601 timestamps in requests and responses. Internally, times are Unix microseconds.

use std::borrow::Cow;
use std::cell::Cell;

use bytes::BytesMut;
use jiff::SignedDuration;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// 0000-01-01T00:00:00Z, the earliest time with a four-digit year.
const MIN_US: i64 = -62_167_219_200_000_000;
/// The end of the year 9999.
const END_US: i64 = 253_402_300_800_000_000;

/// Unix microseconds that serialize as a string such as `"2026-01-31T12:00:00.000Z"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub i64);

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [_, text @ .., _] = format_quoted(self.0);
        serializer.serialize_str(str::from_utf8(&text).expect("timestamps are ASCII"))
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let time_us = parse_timestamp(&String::deserialize(deserializer)?);
        time_us.map(Timestamp).ok_or_else(|| de::Error::custom("expected an ISO 8601 timestamp"))
    }
}

/// Appends a JSON string such as `"2026-01-31T12:00:00.000Z"`, clamped to the years 0 to 9999.
pub fn put_timestamp(out: &mut BytesMut, time_us: i64) {
    thread_local! {
        /// The second that was formatted last, and its text. Most messages are popped within it.
        static LAST: Cell<(i64, [u8; 26])> = const { Cell::new((0, *b"\"1970-01-01T00:00:00.000Z\"")) };
    }
    let (second, mut text) = LAST.get();
    let time_ms = time_us.div_euclid(1_000);
    // A time that is clamped has other milliseconds.
    if time_ms.div_euclid(1_000) == second && (MIN_US..END_US).contains(&time_us) {
        write_digits(&mut text[21..24], time_ms.rem_euclid(1_000) as i16);
    } else {
        text = format_quoted(time_us);
        LAST.set((time_ms.div_euclid(1_000), text));
    }
    out.extend_from_slice(&text);
}

/// Fills in a fixed template instead of using a formatter, because it runs for every popped
/// message.
#[inline]
fn format_quoted(time_us: i64) -> [u8; 26] {
    let time = match jiff::Timestamp::from_microsecond(time_us.max(MIN_US)) {
        Ok(timestamp) => Offset::UTC.to_datetime(timestamp),
        // The range of `jiff::Timestamp` ends 26 hours before the year 9999 does.
        Err(_) => UNIX_EPOCH.saturating_add(SignedDuration::from_micros(time_us)),
    };
    let mut text = *b"\"0000-00-00T00:00:00.000Z\"";
    write_digits(&mut text[1..5], time.year());
    write_digits(&mut text[6..8], time.month());
    write_digits(&mut text[9..11], time.day());
    write_digits(&mut text[12..14], time.hour());
    write_digits(&mut text[15..17], time.minute());
    write_digits(&mut text[18..20], time.second());
    write_digits(&mut text[21..24], time.millisecond());
    text
}

#[inline(always)]
fn write_digits(field: &mut [u8], value: impl Into<i16>) {
    let mut value = value.into().cast_unsigned();
    for digit in field[1..].iter_mut().rev() {
        *digit = b'0' + (value % 10) as u8;
        value /= 10;
    }
    field[0] = b'0' + value as u8;
}

/// Parses `YYYY-MM-DD[Thh:mm[:ss[.fraction]][zone]]` into Unix microseconds.
///
/// The zone is `Z`, `±hh`, `±hhmm` or `±hh:mm` and defaults to UTC. A space may replace the `T`.
/// Digits beyond microseconds are dropped.
pub fn parse_timestamp(text: &str) -> Option<i64> {
    let (date, rest) = text.split_at_checked(10)?;
    let (time, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));
    let (time, excess) = time.split_at_checked("Thh:mm:ss.ffffff".len()).unwrap_or((time, ""));
    // jiff accepts more than the API does: compact forms, offsets with seconds, and zone names.
    let is_supported = date.get(4..5) == Some("-")
        && (time.is_empty() || time.get(3..4) == Some(":"))
        && excess.bytes().all(|byte| byte.is_ascii_digit())
        && zone.len() <= "+hh:mm".len()
        && !text.contains('[');
    let truncated = is_supported.then(|| [date, time, zone].concat())?;
    let pieces = Pieces::parse(&truncated).ok()?;
    let offset_s = i64::from(pieces.to_numeric_offset().map_or(0, Offset::seconds));
    // jiff reads a leap second as second 59.
    let leap_s = i64::from(time.get(6..9) == Some(":60"));
    let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let local_us = i64::try_from(local.duration_since(UNIX_EPOCH).as_micros()).ok()?;
    (offset_s.abs() < 86_400).then_some(local_us + (leap_s - offset_s) * 1_000_000)
}

impl JsonSchema for Timestamp {
    fn schema_name() -> Cow<'static, str> {
        "Timestamp".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "format": "date-time"})
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY_US: i64 = 86_400_000_000;
    const MAX_US: i64 = 253_402_300_799_999_999;

    fn formatted(us: i64) -> String {
        let mut out = BytesMut::new();
        put_timestamp(&mut out, us);
        let text = String::from_utf8(out.to_vec()).unwrap();
        text.trim_matches('"').to_owned()
    }

    #[test]
    fn formats_known_times() {
        for (us, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (951_782_400_000_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199_999_999, "2024-02-29T23:59:59.999Z"),
            (1_796_038_920_123_456, "2026-11-30T11:42:00.123Z"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000Z"),
            (MIN_US, "0000-01-01T00:00:00.000Z"),
            (i64::MIN, "0000-01-01T00:00:00.000Z"),
            (MAX_US, "9999-12-31T23:59:59.999Z"),
            (i64::MAX, "9999-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(formatted(us), text);
        }
    }

    #[test]
    fn parses_supported_formats() {
        for text in [
            "2026-11-30T11:42:00.123456Z",
            "2026-11-30t11:42:00.123456789z",
            "2026-11-30T11:42:00.123456789012Z",
            "2026-11-30 11:42:00.123456",
            "2026-11-30T11:42:00,123456+00:00",
            "2026-11-30T13:12:00.123456+01:30",
            "2026-11-30T13:12:00.123456+0130",
            "2026-11-30T06:42:00.123456-05",
            "2026-12-01T01:42:00.123456+14:00",
        ] {
            assert_eq!(parse_timestamp(text), Some(1_796_038_920_123_456), "{text}");
        }
        assert_eq!(parse_timestamp("1970-01-02"), Some(DAY_US));
        assert_eq!(parse_timestamp("1970-01-01T00:01"), Some(60_000_000));
        assert_eq!(parse_timestamp("1970-01-01T00:00:00.5"), Some(500_000));
        assert_eq!(parse_timestamp("1970-01-01T23:59:60Z"), Some(DAY_US));
    }

    #[test]
    fn rejects_invalid_timestamps() {
        for text in [
            "",
            "now",
            "1970",
            "1970-01",
            "70-01-01",
            "1970-1-1",
            "1970-13-01",
            "1970-00-01",
            "1970-01-00",
            "1970-02-29",
            "1900-02-29",
            "1970-01-01T",
            "1970-01-01T24:00",
            "1970-01-01T00",
            "1970-01-01T00:60",
            "1970-01-01T00:00:61",
            "1970-01-01T00:00:00.",
            "1970-01-01T00:00:00.Z",
            "1970-01-01T00:00:00X",
            "1970-01-01T00:00:00Zx",
            "1970-01-01T00:00:00+",
            "1970-01-01T00:00:00+1",
            "1970-01-01T00:00:00+01:",
            "1970-01-01T00:00:00+01:60",
            "1970-01-01T00:00:00+24:00",
            "1970-01-01T00:00:00 00:00",
            "19700101T000000Z",
            "1970-01-01T00:00:00+01:00:00",
            "1970-01-01T00:00Z[UTC]",
            "+1970-01-01",
            "1970-01-01T00:00:00.\u{663}",
        ] {
            assert_eq!(parse_timestamp(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn round_trips(us in MIN_US..=MAX_US) {
            prop_assert_eq!(parse_timestamp(&formatted(us)), Some(us - us.rem_euclid(1_000)));
        }

        #[test]
        fn cached_second_gives_the_same_text(
            start_us in prop::sample::select(&[MIN_US, 0, 1_800_000_000_000_000, END_US][..]),
            offsets_us in prop::collection::vec(-1_500_000..1_500_000_i64, 8),
        ) {
            for time_us in offsets_us.into_iter().map(|offset_us| start_us + offset_us) {
                let mut out = BytesMut::new();
                put_timestamp(&mut out, time_us);
                prop_assert_eq!(&out[..], format_quoted(time_us));
            }
        }

        #[test]
        fn parsing_never_panics(text in ".{0,40}") {
            parse_timestamp(&text);
        }
    }
}
