//! Field validation shared by the durable routes. Every error is a 400 that names the field.

use std::borrow::Cow;
use std::fmt::Display;
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::query::api::invalid_name;
use crate::types::{DEFAULT_PARTITION, MessageAddress, QUEUE_MODE_GROUP};
use queen_api::raw_json::JsonPayload;
use queen_api::{ApiError, Request, query_flag};
use queen_types::QueueName;
use queen_types::limits;

/// Validates a name. `field` builds the field's path and is only called on error.
pub(crate) fn name(
    text: Cow<'_, str>,
    field: impl FnOnce() -> String,
) -> Result<Box<str>, ApiError> {
    match QueueName::new(&*text) {
        Ok(_) => Ok(text.into_owned().into_boxed_str()),
        Err(err) => Err(invalid_name(&field(), err)),
    }
}

/// Validates a consumer group name; absent or empty selects the default group.
pub(crate) fn group(
    text: Option<Cow<'_, str>>,
    field: impl FnOnce() -> String,
) -> Result<Box<str>, ApiError> {
    match text.filter(|text| !text.is_empty()) {
        None => Ok(QUEUE_MODE_GROUP.into()),
        Some(text) => name(text, field),
    }
}

/// Validates a partition name; absent selects the default partition.
pub(crate) fn partition(
    text: Option<Cow<'_, str>>,
    field: impl FnOnce() -> String,
) -> Result<Box<str>, ApiError> {
    match text {
        None => Ok(DEFAULT_PARTITION.into()),
        Some(text) => name(text, field),
    }
}

pub(crate) fn required<T>(value: Option<T>, field: impl FnOnce() -> String) -> Result<T, ApiError> {
    value.ok_or_else(|| ApiError::bad_request(format!("{} is required", field())))
}

/// Returns the payload's text, or an error if it is nested too deeply for the SDKs to parse.
pub(crate) fn check_nesting(
    payload: JsonPayload<'_>,
    field: impl FnOnce() -> String,
) -> Result<&str, ApiError> {
    if payload.is_deeper_than(limits::NESTING_MAX) {
        let max = limits::NESTING_MAX;
        let text = format!("{} is nested deeper than {max} levels", field());
        return Err(ApiError::bad_request(text));
    }
    Ok(payload.text)
}

/// Reads a required partition id from a JSON string or number. Anything but a decimal id gives
/// `None`, which callers report as not found.
pub(crate) fn partition_id(
    raw: Option<&RawValue>,
    field: impl Fn() -> String,
) -> Result<Option<i64>, ApiError> {
    let raw = raw.map(RawValue::get).filter(|text| *text != "null");
    let text = required(raw, &field)?;
    let text: Cow<'_, str> = match text.as_bytes()[0] {
        b'"' => serde_json::from_str::<String>(text)
            .map_err(|_| ApiError::bad_request(format!("{} is not valid Unicode", field())))?
            .into(),
        b'-' | b'0'..=b'9' => text.into(),
        _ => {
            let text = format!("{} must be a string", field());
            return Err(ApiError::bad_request(text));
        }
    };
    Ok(parse_id(&text))
}

/// Parses an integer parameter. Values below the minimum are rejected; values above the maximum are
/// clamped.
pub(crate) fn clamped_param(
    key: &str,
    text: Option<Cow<'_, str>>,
    range: RangeInclusive<u64>,
) -> Result<Option<u64>, ApiError> {
    let Some(text) = text else {
        return Ok(None);
    };
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    let (min, max) = range.into_inner();
    let value = text.parse().unwrap_or(u64::MAX);
    if !is_number || value < min {
        let text = format!("{key} must be a whole number of at least {min}");
        return Err(ApiError::bad_request(text));
    }
    Ok(Some(value.min(max)))
}

/// Parses a boolean parameter that defaults to false.
pub(crate) fn flag(key: &str, text: Option<Cow<'_, str>>) -> Result<bool, ApiError> {
    query_flag(key, text.as_deref()).map_err(ApiError::bad_request)
}

/// Deserializes a body that the client may omit.
pub(crate) fn optional_json<'a, T: Deserialize<'a> + Default>(
    request: &Request<'a>,
) -> Result<T, ApiError> {
    if request.body.is_empty() { Ok(T::default()) } else { request.json() }
}

/// Validates a name if it is present.
pub(crate) fn optional_name(
    field: &str,
    text: Option<String>,
) -> Result<Option<Box<str>>, ApiError> {
    text.map(|text| name(text.into(), || field.to_owned())).transpose()
}

/// Validates the path parameter `param` as a name.
pub(crate) fn path_name(request: &Request<'_>, param: &str) -> Result<Box<str>, ApiError> {
    name(request.param(param)?, || param.to_owned())
}

/// Reads the `{partitionId}/{transactionId}` path parameters, which may be any text.
pub(crate) fn message_address(request: &Request<'_>) -> Result<MessageAddress, ApiError> {
    let raw_partition_id = request.param("partitionId")?;
    Ok(MessageAddress {
        partition_id: parse_id(&raw_partition_id),
        raw_partition_id: raw_partition_id.into(),
        transaction_id: request.param("transactionId")?.into(),
    })
}

/// Parses a database id, which consists of decimal digits only.
pub(crate) fn parse_id(text: &str) -> Option<i64> {
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_number)
}

/// Reads a whole number in any JSON notation (`60`, `60.0`, `6e1`), saturating at the `i64` limits.
pub(super) fn as_integer(value: &Value) -> Option<i64> {
    let float = value.as_f64().filter(|number| number.fract() == 0.0)?;
    Some(value.as_i64().unwrap_or(float as i64))
}

/// Reads a whole number that must lie in `range`.
pub(super) fn integer<T>(
    field: &str,
    value: &Value,
    range: RangeInclusive<T>,
) -> Result<T, ApiError>
where
    T: TryFrom<i64> + PartialOrd + Display,
{
    let number = as_integer(value).and_then(|number| T::try_from(number).ok());
    number.filter(|number| range.contains(number)).ok_or_else(|| {
        let (min, max) = range.into_inner();
        ApiError::bad_request(format!("{field} must be a whole number from {min} to {max}"))
    })
}
