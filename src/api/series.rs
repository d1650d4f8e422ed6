//! The query parameters and response fields shared by the routes that return time series.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::timestamp::{Timestamp, parse_timestamp};
use super::{ApiError, Request};
use queen_metrics::{Interval, Window, unix_now_us};

#[derive(Deserialize, JsonSchema)]
pub struct SeriesParams {
    /// Only buckets that start after this ISO 8601 time.
    from: Option<String>,
    /// Only buckets that start at or before this ISO 8601 time.
    to: Option<String>,
    #[serde(default)]
    interval: Interval,
}

/// Parses `from`, `to` and `interval`.
pub fn parse_window(request: &Request<'_>) -> Result<Window, ApiError> {
    let params: SeriesParams = request.query()?;
    let parse = |key, text: Option<String>| {
        let text = text.filter(|text| !text.is_empty());
        text.map(|text| parse_time_us(key, &text)).transpose()
    };
    let from_us = parse("from", params.from)?;
    let to_us = parse("to", params.to)?;
    Ok(Window::new(params.interval, from_us, to_us, unix_now_us()))
}

pub fn parse_time_us(key: &str, text: &str) -> Result<i64, ApiError> {
    parse_timestamp(text).ok_or_else(|| {
        ApiError::bad_request(format!(
            "{key} must be an ISO 8601 time such as 2026-01-31T12:00:00.000Z"
        ))
    })
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SeriesHeader {
    time_range: TimeRange,
    /// Rounded down.
    bucket_minutes: i64,
    bucket_seconds: i64,
    point_count: usize,
}

#[derive(Serialize, JsonSchema)]
struct TimeRange {
    from: Timestamp,
    to: Timestamp,
}

impl SeriesHeader {
    pub fn new(window: Window, point_count: usize) -> SeriesHeader {
        let bucket_seconds = window.interval.width_us() / 1_000_000;
        SeriesHeader {
            time_range: TimeRange { from: Timestamp(window.from_us), to: Timestamp(window.to_us) },
            bucket_minutes: bucket_seconds / 60,
            bucket_seconds,
            point_count,
        }
    }
}

/// One bucket of a series.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Point")]
pub struct Point<T> {
    /// The start of the bucket.
    pub timestamp: Timestamp,
    #[serde(flatten)]
    pub values: T,
}
