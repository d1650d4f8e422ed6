//! Parameter validation, pagination and JSON value types shared by the read routes.

mod scope;

use std::fmt::Display;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

pub(crate) use self::scope::{ID_DENIED, NameFilter};
pub(crate) use queen_api::raw_json::RawJson;
pub(crate) use queen_api::series::parse_time_us;
use queen_api::unknown::field_names;
use queen_api::{ApiError, ErrorKind, JsonResponse, Request};
use queen_types::limits::{READ_OFFSET_MAX, READ_ROWS_MAX};
use queen_types::{NameError, QueueName};

/// An optional query-string value. An empty value counts as absent.
///
/// The conversion methods take the parameter's name for use in their 400 error.
#[derive(Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline, description = "")]
pub(crate) struct Param(Option<String>);

impl Param {
    pub(crate) fn text(&self) -> Option<&str> {
        self.0.as_deref().filter(|text| !text.is_empty())
    }

    /// A queue, partition, group, namespace or task name.
    pub(crate) fn name(&self, key: &str) -> Result<Option<String>, ApiError> {
        self.text().map(|text| parse_name(key, text)).transpose()
    }

    /// An ISO 8601 timestamp, as microseconds since the Unix epoch.
    pub(crate) fn time_us(&self, key: &str) -> Result<Option<i64>, ApiError> {
        self.text().map(|text| parse_time_us(key, text)).transpose()
    }

    /// An unsigned decimal integer. It saturates at `i64::MAX` before the range check.
    pub(crate) fn integer(
        &self,
        key: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.text() else {
            return Ok(None);
        };
        let value = text.parse().unwrap_or(i64::MAX);
        if text.bytes().all(|byte| byte.is_ascii_digit()) && range.contains(&value) {
            return Ok(Some(value));
        }
        Err(ApiError::bad_request(match range.into_inner() {
            (min, i64::MAX) => format!("{key} must be an integer of at least {min}"),
            (min, max) => format!("{key} must be an integer from {min} to {max}"),
        }))
    }

    /// A page size. Values above [`READ_ROWS_MAX`] are clamped, not rejected.
    pub(crate) fn limit(&self, default: i64) -> Result<i64, ApiError> {
        let limit = self.integer("limit", 1..=i64::MAX)?;
        Ok(limit.unwrap_or(default).min(READ_ROWS_MAX))
    }

    pub(crate) fn offset(&self) -> Result<i64, ApiError> {
        Ok(self.integer("offset", 0..=READ_OFFSET_MAX)?.unwrap_or(0))
    }
}

pub(crate) fn parse_name(key: &str, text: &str) -> Result<String, ApiError> {
    match QueueName::new(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(err) => Err(invalid_name(key, err)),
    }
}

pub(crate) fn invalid_name(key: &str, err: NameError) -> ApiError {
    let kind = match err {
        NameError::TooLong => ErrorKind::NameTooLong,
        NameError::Empty | NameError::Control => ErrorKind::BadRequest,
    };
    ApiError::new(kind, format!("{key} {err}"))
}

/// The requested page of a listing that is sorted by name.
pub(crate) struct Page {
    pub(crate) limit: i64,
    pub(crate) offset: i64,
    /// Only names that sort after this one are listed.
    pub(crate) after: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct PageQuery {
    /// The page size.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Param,
    /// Rows to skip.
    #[schemars(with = "Option<u32>")]
    offset: Param,
    /// The `nextAfter` of the previous page.
    after: Param,
}

/// For listings that are not sorted by one name.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct OffsetQuery {
    /// The page size.
    #[schemars(with = "Option<u32>", range(min = 1))]
    pub(crate) limit: Param,
    /// Rows to skip.
    #[schemars(with = "Option<u32>")]
    pub(crate) offset: Param,
}

impl OffsetQuery {
    /// `limit` defaults to `limit_max` and is clamped to it.
    pub(crate) fn resolve(&self, limit_max: i64) -> Result<Pagination, ApiError> {
        let limit = self.limit.integer("limit", 1..=i64::MAX)?;
        Ok(Pagination {
            limit: limit.unwrap_or(limit_max).min(limit_max),
            offset: self.offset.offset()?,
        })
    }
}

impl Page {
    /// Parses `limit`, `offset` and `after`. `limit` defaults to `limit_max` and is clamped to it.
    pub(crate) fn parse(request: &Request<'_>, limit_max: i64) -> Result<Page, ApiError> {
        Page::parse_allowing(request, limit_max, &[])
    }

    /// Like [`Page::parse`], for a query string that also has the parameters of `F`.
    pub(crate) fn with_filter<'a, F: Deserialize<'a>>(
        request: &Request<'a>,
        limit_max: i64,
    ) -> Result<(Page, F), ApiError> {
        let page = Page::parse_allowing(request, limit_max, field_names::<F>())?;
        Ok((page, request.query_allowing(field_names::<PageQuery>())?))
    }

    fn parse_allowing(
        request: &Request<'_>,
        limit_max: i64,
        others: &[&str],
    ) -> Result<Page, ApiError> {
        let PageQuery { limit, offset, after } = request.query_allowing(others)?;
        let Pagination { limit, offset } = OffsetQuery { limit, offset }.resolve(limit_max)?;
        Ok(Page { limit, offset, after: after.name("after")? })
    }

    /// Cuts `rows` to the page size. Callers read `limit + 1` rows to detect a further page.
    pub(crate) fn truncate<T>(
        &self,
        rows: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
    ) -> Option<NextPage> {
        let truncated = rows.len() > self.limit as usize;
        rows.truncate(self.limit as usize);
        let last = rows.last().filter(|_| truncated)?;
        Some(NextPage::after(name(last)))
    }
}

/// Flattened into a response that has a further page.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NextPage {
    truncated: bool,
    next_after: String,
}

impl NextPage {
    pub(crate) fn after(name: &str) -> NextPage {
        NextPage { truncated: true, next_after: name.to_owned() }
    }
}

/// The effective `limit` and `offset`, echoed in a response.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub(crate) struct Pagination {
    pub(crate) limit: i64,
    pub(crate) offset: i64,
}

impl Pagination {
    /// Like [`Page::with_filter`], without `after`.
    pub(crate) fn with_filter<'a, F: Deserialize<'a>>(
        request: &Request<'a>,
        limit_max: i64,
    ) -> Result<(Pagination, F), ApiError> {
        let params: OffsetQuery = request.query_allowing(field_names::<F>())?;
        Ok((params.resolve(limit_max)?, request.query_allowing(field_names::<OffsetQuery>())?))
    }
}

/// Serializes as a JSON string. Used for ids, which are opaque to clients.
#[derive(Clone, Copy, JsonSchema)]
#[schemars(inline, with = "String", description = "")]
pub(crate) struct AsString<T>(pub T);

impl<T: Display> Serialize for AsString<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Microseconds since the Unix epoch, serialized as ISO 8601 with exactly six fractional digits so
/// that text order equals time order.
#[derive(JsonSchema)]
#[schemars(inline, with = "queen_api::timestamp::Timestamp", description = "")]
pub(crate) struct MicroTimestamp(pub i64);

impl Serialize for MicroTimestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Only a corrupt record has a time that is out of range.
        let time = jiff::Timestamp::from_microsecond(self.0).unwrap_or_default();
        serializer.collect_str(&format_args!("{time:.6}"))
    }
}

pub(crate) fn error_response(status: u16, code: &str, message: &str) -> JsonResponse {
    JsonResponse::new(status, &serde_json::json!({"error": message, "code": code}))
}
