//! Searches traces, the events that clients attach to messages, by message or by name (a label that
//! the client chose). Unlike most of the API, the responses use snake_case keys.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use crate::query::api::{
    AsString, ID_DENIED, NameFilter, OffsetQuery, Pagination, Param, RawJson, error_response,
};
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::queue::api::validate;
use crate::storage::replace_nul;
use crate::types::records_from;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::unknown::field_names;
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::{
    READ_BYTES_MAX, TRACE_ROWS_DEFAULT, TRACE_ROWS_MAX, TRACE_SEGMENT_BYTES,
};

#[derive(Deserialize, JsonSchema)]
struct NamesParams {
    /// `recent` (the default) puts the most recently used first. `name` is faster for a long list.
    sort: Param,
    /// The `nextAfter` of the previous page. It needs `sort=name`.
    after: Param,
}

/// `GET /api/v1/traces/names`: one page of trace names.
pub fn trace_names(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let (page, params) = pagination::<NamesParams>(request)?;
    let after = params.after.name("after")?;
    let is_by_name = match params.sort.text() {
        Some("name") => true,
        None | Some("recent") if after.is_none() => false,
        _ => return Err(ApiError::bad_request("sort must be recent or name, and name with after")),
    };
    let patterns = NameFilter::contents(request).patterns();
    Ok(query::boxed(move |context| {
        let tenant = context.tenant_uuid();
        let mut total = None;
        if after.is_none() {
            let sql = include_str!("../sql/count_names.sql");
            total = context.query(sql, &[&tenant, &patterns])?[0].try_get("total")?;
        }
        let rows = if is_by_name {
            let sql = include_str!("../sql/names_after.sql");
            let after = after.as_deref().unwrap_or("");
            context.query(sql, &[&tenant, &page.limit, &page.offset, &patterns, &after])?
        } else {
            let sql = include_str!("../sql/names.sql");
            context.query(sql, &[&tenant, &page.limit, &page.offset, &patterns])?
        };
        let names = rows.iter().map(TraceName::from_row).collect::<Result<Vec<_>, _>>()?;
        let last = names.get(page.limit as usize - 1).filter(|_| is_by_name);
        let next_after = last.map(|last| last.trace_name);
        Ok(JsonResponse::ok(&NamesResponse {
            trace_names: names,
            total,
            pagination: page,
            next_after,
        }))
    }))
}

#[derive(Deserialize, JsonSchema)]
struct ByNameParams {
    /// The `nextAfter` of the previous page. Unlike `offset`, it does not slow down later pages.
    after: Param,
}

/// `GET /api/v1/traces/by-name/{name}`: one page of traces with message payloads, newest first.
pub fn traces_by_name(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let name = validate::path_name(request, "name")?;
    let (page, params) = pagination::<ByNameParams>(request)?;
    let after = params.after.integer("after", 0..=i64::MAX)?;
    let patterns = NameFilter::contents(request).patterns();
    Ok(query::boxed(move |context| {
        let tenant = context.tenant_uuid();
        let mut total = None;
        if after.is_none() {
            let sql = include_str!("../sql/count_by_name.sql");
            total = context.query(sql, &[&tenant, &name, &patterns])?[0].try_get("total")?;
        }
        let end_id = after.unwrap_or(i64::MAX);
        let rows = context.query(
            include_str!("../sql/by_name.sql"),
            &[&tenant, &name, &page.limit, &page.offset, &TRACE_SEGMENT_BYTES, &patterns, &end_id],
        )?;
        let mut traces = Vec::with_capacity(rows.len());
        for row in &rows {
            let mut trace = Trace::from_row(row)?;
            trace.message_payload = message_payload(context, row, &trace)?;
            traces.push(trace);
        }
        let next_after = traces.get(page.limit as usize - 1).map(|last| last.id);
        Ok(JsonResponse::ok(&ByNameResponse { traces, total, pagination: page, next_after }))
    }))
}

/// `GET /api/v1/traces/{partitionId}/{transactionId}`: the traces of one message, oldest first.
pub fn traces_by_message(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let address = validate::message_address(request)?;
    let readable = NameFilter::contents(request);
    Ok(query::boxed(move |context| {
        let sql = include_str!("../sql/partition_queue.sql");
        if !readable.allows_all()
            && let Some(owner) =
                context.query(sql, &[&context.tenant_uuid(), &address.partition_id])?.pop()
            && !readable.allows(owner.try_get("name")?)
        {
            return Ok(error_response(403, "scope_denied", ID_DENIED));
        }
        let rows = context.query(
            include_str!("../sql/by_message.sql"),
            &[
                &context.tenant_uuid(),
                &address.partition_id,
                &replace_nul(&address.transaction_id),
                &i64::from(TRACE_ROWS_MAX),
                &READ_BYTES_MAX,
                &readable.patterns(),
            ],
        )?;
        let traces = rows.iter().map(Trace::from_row).collect::<Result<_, _>>()?;
        Ok(JsonResponse::ok(&ByMessageResponse { traces }))
    }))
}

/// Parses a query string that also has the parameters of `F`.
fn pagination<F: DeserializeOwned>(request: &Request<'_>) -> Result<(Pagination, F), ApiError> {
    let params: OffsetQuery = request.query_allowing(field_names::<F>())?;
    let limit = params.limit.integer("limit", 1..=i64::MAX)?;
    let page = Pagination {
        limit: limit.unwrap_or(TRACE_ROWS_DEFAULT.into()).min(TRACE_ROWS_MAX.into()),
        offset: params.offset.integer("offset", 0..=i64::MAX)?.unwrap_or(0),
    };
    Ok((page, request.query_allowing(field_names::<OffsetQuery>())?))
}

#[derive(Serialize, JsonSchema)]
struct NamesResponse<'a> {
    trace_names: Vec<TraceName<'a>>,
    /// Absent with `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<i64>,
    pagination: Pagination,
    /// Present with `sort=name` if the page is full.
    #[serde(rename = "nextAfter", skip_serializing_if = "Option::is_none")]
    next_after: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
struct ByNameResponse<'a> {
    traces: Vec<Trace<'a>>,
    /// Absent with `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<i64>,
    pagination: Pagination,
    /// Present if the page is full.
    #[serde(rename = "nextAfter", skip_serializing_if = "Option::is_none")]
    next_after: Option<AsString<i64>>,
}

#[derive(Serialize, JsonSchema)]
struct ByMessageResponse<'a> {
    traces: Vec<Trace<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct TraceName<'a> {
    trace_name: &'a str,
    trace_count: i64,
    message_count: i64,
    last_seen: Timestamp,
}

impl TraceName<'_> {
    fn from_row(row: &Row) -> QueryResult<TraceName<'_>> {
        Ok(TraceName {
            trace_name: row.try_get("name")?,
            trace_count: row.try_get("traces")?,
            message_count: row.try_get("messages")?,
            last_seen: Timestamp(row.try_get("last_seen_us")?),
        })
    }
}

#[derive(Serialize, JsonSchema)]
struct Trace<'a> {
    id: AsString<i64>,
    transaction_id: &'a str,
    partition_id: AsString<i64>,
    queue_name: &'a str,
    /// Empty if the partition has been removed.
    partition_name: &'a str,
    event_type: &'a str,
    data: RawJson,
    consumer_group: &'a str,
    worker_id: Option<&'a str>,
    created_at: Timestamp,
    trace_names: Vec<&'a str>,
    message_payload: Option<RawJson>,
}

impl Trace<'_> {
    fn from_row(row: &Row) -> QueryResult<Trace<'_>> {
        Ok(Trace {
            id: AsString(row.try_get("id")?),
            transaction_id: row.try_get("transaction_id")?,
            partition_id: AsString(row.try_get("partition_id")?),
            queue_name: row.try_get("queue")?,
            partition_name: row.try_get::<_, Option<_>>("partition")?.unwrap_or(""),
            event_type: row.try_get("event")?,
            data: RawJson(row.try_get::<_, String>("data")?.into()),
            consumer_group: row.try_get("group_name")?,
            worker_id: row.try_get("worker")?,
            created_at: Timestamp(row.try_get("created_us")?),
            trace_names: row.try_get("names")?,
            message_payload: None,
        })
    }
}

/// Extracts the traced message's payload from the segment in `row`. Returns `None` if the row has no
/// segment, the offset holds a different message, or decryption fails.
fn message_payload(
    context: &QueryContext<'_>,
    row: &Row,
    trace: &Trace<'_>,
) -> QueryResult<Option<RawJson>> {
    let offset: Option<i64> = row.try_get("message_offset")?;
    let base_offset: Option<i64> = row.try_get("base_offset")?;
    let segment: Option<&[u8]> = row.try_get("payload")?;
    let (Some(offset), Some(base_offset), Some(segment)) = (offset, base_offset, segment) else {
        return Ok(None);
    };
    let segment = Bytes::copy_from_slice(segment);
    Ok(records_from(&segment, (offset - base_offset) as usize)
        .next()
        .filter(|record| record.transaction_id == trace.transaction_id)
        .and_then(|record| context.decrypt(trace.partition_id.0, offset, record).ok())
        .map(|record| RawJson(record.payload)))
}

pub const NAMES: Doc = Doc::new(Tag::Traces, "List trace names")
    .query::<NamesParams>()
    .query::<OffsetQuery>()
    .returns::<NamesResponse<'_>>()
    .bounds(
        "Returns at most 1,000 names. Visits all named traces of the tenant, for at most 30 s; \
         with `after`, only those of the page.",
    );
pub const BY_NAME: Doc = Doc::new(Tag::Traces, "List traces by name")
    .query::<ByNameParams>()
    .query::<OffsetQuery>()
    .returns::<ByNameResponse<'_>>()
    .bounds(
        "A page has at most 1,000 traces and 32 MiB, of which 16 MiB are segments with their \
         messages. The total visits every trace with the name, for at most 15 s.",
    );
pub const BY_MESSAGE: Doc = Doc::new(Tag::Traces, "List the traces of a message")
    .returns::<ByMessageResponse<'_>>()
    .bounds("Returns the newest 1,000 traces, or fewer once their data reaches 8 MiB.");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::{assert_rejected, with_request};

    #[test]
    fn decodes_pagination() {
        for (query, limit, offset) in [
            ("", TRACE_ROWS_DEFAULT, 0),
            ("limit=&offset=", TRACE_ROWS_DEFAULT, 0),
            ("limit=7&offset=9", 7, 9),
            ("limit=99999999999999999999", TRACE_ROWS_MAX, 0),
        ] {
            let (page, _) = with_request(query, "", pagination::<ByNameParams>).unwrap();
            assert_eq!((page.limit, page.offset), (limit.into(), offset), "{query}");
        }
        for query in ["limit=0", "limit=-1", "limit=x", "offset=-1", "offset=1.5"] {
            let result = with_request(query, "", pagination::<ByNameParams>);
            assert_rejected(result.map(|(page, _)| page), "an integer");
        }
    }
}
