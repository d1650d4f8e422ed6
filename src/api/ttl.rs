//! Validates TTL and expiry fields, which clients may send either in milliseconds (`ttlMs`) or in
//! seconds (`ttlSeconds`).

use serde_json::value::RawValue;

use super::{FieldError, excerpt};
use queen_types::limits::TTL_MS_MAX;

/// The two JSON keys of a duration field, and whether 0 is valid.
#[derive(Clone, Copy, Debug)]
pub struct DurationField {
    pub ms: &'static str,
    pub seconds: &'static str,
    /// The error code for 0, if that is invalid.
    pub zero_code: Option<&'static str>,
}

pub const TTL: DurationField =
    DurationField { ms: "ttlMs", seconds: "ttlSeconds", zero_code: None };

pub const QUEUE_EXPIRES: DurationField = DurationField {
    ms: "queueExpiresMs",
    seconds: "queueExpiresSeconds",
    zero_code: Some("queue_expires_too_small"),
};

pub const GROUP_EXPIRES: DurationField = DurationField {
    ms: "groupExpiresMs",
    seconds: "groupExpiresSeconds",
    zero_code: Some("group_expires_too_small"),
};

impl DurationField {
    /// Returns the duration in milliseconds, or `None` if both keys are absent or null.
    ///
    /// # Errors
    /// Both are set, or a value is not an integer between the lower bound and 3650 days.
    pub fn read(
        &self,
        ms: Option<&RawValue>,
        seconds: Option<&RawValue>,
    ) -> Result<Option<u64>, FieldError> {
        match (self.read_one(self.ms, ms, 1)?, self.read_one(self.seconds, seconds, 1_000)?) {
            (Some(_), Some(_)) => Err(FieldError::new(
                "ttl_conflict",
                self.ms,
                format!("and {} are the same setting; send only one", self.seconds),
            )),
            (ms, seconds) => Ok(ms.or(seconds)),
        }
    }

    /// Reads the value of `key`, which counts units of `unit_ms`.
    pub fn read_one(
        &self,
        key: &str,
        raw: Option<&RawValue>,
        unit_ms: u64,
    ) -> Result<Option<u64>, FieldError> {
        let text = raw.map_or("null", RawValue::get);
        let max = TTL_MS_MAX / unit_ms;
        let (code, rule) = match (Unsigned::read(text), self.zero_code) {
            (Unsigned::Absent, _) => return Ok(None),
            (Unsigned::Value(0), Some(code)) => (code, "at least 1, or null for off".to_owned()),
            (Unsigned::Value(value), _) if value <= max => return Ok(Some(value * unit_ms)),
            (Unsigned::Value(_), _) => ("ttl_too_large", format!("at most {max} (3650 days)")),
            (Unsigned::Negative, _) => ("ttl_negative", "non-negative".to_owned()),
            (Unsigned::NotInteger, _) => ("ttl_not_integer", "an integer".to_owned()),
        };
        Err(FieldError::new(code, key, format!("must be {rule}, not {}", excerpt(text))))
    }
}

/// A JSON value interpreted as an unsigned integer.
pub enum Unsigned {
    Absent,
    Value(u64),
    Negative,
    NotInteger,
}

impl Unsigned {
    /// `text` must be well-formed JSON without surrounding whitespace.
    pub fn read(text: &str) -> Unsigned {
        if text == "null" {
            return Unsigned::Absent;
        }
        let digits = text.strip_prefix('-').unwrap_or(text);
        if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            Unsigned::NotInteger
        } else if digits == "0" {
            Unsigned::Value(0)
        } else if digits.len() < text.len() {
            Unsigned::Negative
        } else {
            Unsigned::Value(digits.parse().unwrap_or(u64::MAX))
        }
    }
}
