//! Reads the key-value state that a stream query keeps for each partition of its source queue. A
//! read sees every state change whose commit has been reported to a client.

use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::Row;

use super::id;
use crate::query::api::{ID_DENIED, NameFilter, RawJson};
use crate::query::{self, Query, QueryContext, QueryError, QueryResult};
use crate::queue::api::validate::parse_id;
use crate::types::STREAM_GROUP_PREFIX;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_postgres::DbError;
use queen_types::limits::STREAM_STATE_READ_BYTES_MAX;

const PARTITIONS_PER_PAGE: i64 = 1_000;

/// The filters combine.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct StreamStateFilter {
    query_id: String,
    partition_id: String,
    /// Absent or empty selects all keys.
    keys: Option<Vec<String>>,
    key_prefix: Option<String>,
    /// Selects values whose `windowEnd` is at most this many Unix milliseconds, and not after a message that the query's group has leased.
    ripe_at_or_before: Option<f64>,
}

/// [`get`] encodes this row by row.
#[derive(Serialize, JsonSchema)]
#[schemars(description = "")]
struct StreamState<'a> {
    success: bool,
    rows: Vec<StreamStateRow<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct StreamStateRow<'a> {
    key: String,
    value: RawJson<&'a [u8]>,
    updated_at: Timestamp,
}

/// `POST /streams/v1/state/get`: rows in key order. The protocol has no paging, so a result over
/// [`STREAM_STATE_READ_BYTES_MAX`] is a 413 rather than truncated.
pub fn get(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let filter: StreamStateFilter = request.json()?;
    let query_id = id("query_id", &filter.query_id)?;
    let partition_id = id("partition_id", &filter.partition_id)?;
    let keys = Vec::from_iter(filter.keys.into_iter().flatten().map(String::into_bytes));
    let prefix = filter.key_prefix.unwrap_or_default().into_bytes();
    let ripe_ms = filter.ripe_at_or_before;
    let readable = NameFilter::contents(request);
    Ok(query::boxed(move |context| {
        let queue = source_queue(context, query_id)?;
        if queue.as_ref().is_some_and(|queue| !readable.allows(queue)) {
            return Ok(error_response(403, "scope_denied", ID_DENIED));
        }
        let query_id = queue.and(query_id);
        let ripe_ms = ripe_ms.map(|ms| limit_to_lease(context, query_id, partition_id, ms));
        let ripe_ms = ripe_ms.transpose()?;
        let mut body = br#"{"success":true,"rows":["#.to_vec();
        let encoded = context.encode_rows(
            include_str!("../sql/state.sql"),
            &[&query_id, &partition_id, &keys, &prefix, &ripe_ms, &STREAM_STATE_READ_BYTES_MAX],
            &mut body,
            encode_state_row,
        );
        if let Err(QueryError::TooLarge) = encoded {
            let error = format!(
                "the state exceeds {STREAM_STATE_READ_BYTES_MAX} bytes; filter by key, or spread the source over more partitions"
            );
            return Ok(error_response(413, "state_too_large", &error));
        }
        encoded?;
        body.extend_from_slice(b"]}");
        Ok(JsonResponse { status: 200, body: body.into() })
    }))
}

/// Keeps a flush from reading a window to which a leased batch may add. If that batch committed
/// before the flush, nothing would show that the flush is stale, and it would delete the additions.
fn limit_to_lease(
    context: &mut QueryContext<'_>,
    query_id: Option<i64>,
    partition_id: Option<i64>,
    ripe_ms: f64,
) -> QueryResult<f64> {
    let sql = include_str!("../sql/leased_since.sql");
    let rows = context.query(sql, &[&query_id, &partition_id, &STREAM_GROUP_PREFIX])?;
    let created_us: Option<i64> = rows.first().map(|row| row.try_get(0)).transpose()?;
    Ok(created_us.map_or(ripe_ms, |us| ripe_ms.min((us / 1_000) as f64)))
}

/// Appends an element to the open array in `out`.
fn encode_state_row(row: &Row, out: &mut Vec<u8>) -> QueryResult<()> {
    // The statement counts stored bytes, but escaping can make a key six times as long.
    if row.try_get("is_over_limit")? || out.len() as i64 > STREAM_STATE_READ_BYTES_MAX {
        return Err(QueryError::TooLarge);
    }
    let value = row.try_get("value")?;
    serde_json::from_slice::<IgnoredAny>(value).map_err(|error| DbError::Statement {
        reason: format!("invalid stored stream state: {error}"),
        retryable: false,
        sqlstate: None,
    })?;
    let element = StreamStateRow {
        key: String::from_utf8_lossy(row.try_get("key")?).into(),
        value: RawJson(value),
        updated_at: Timestamp(row.try_get("updated_us")?),
    };
    if !out.ends_with(b"[") {
        out.push(b',');
    }
    serde_json::to_writer(out, &element).expect("a row serializes to JSON");
    Ok(())
}

fn error_response(status: u16, code: &str, error: &str) -> JsonResponse {
    JsonResponse::new(status, &json!({"success": false, "error": error, "code": code, "rows": []}))
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct StreamPartitionFilter {
    query_id: String,
    /// Selects partitions whose newest row is at least this old.
    untouched_for_ms: Option<u64>,
    /// The `next` of the previous page.
    after: Option<String>,
    /// At most 1,000, which is the default.
    limit: Option<std::num::NonZeroU32>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct StreamPartitions<'a> {
    success: bool,
    partitions: Vec<StreamPartition<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct StreamPartition<'a> {
    partition_id: String,
    partition: &'a str,
    queue: &'a str,
    updated_at: Timestamp,
}

/// `POST /streams/v1/state/partitions`: the partitions that have state, by id. An unknown query
/// gets an empty list, because a 404 would make the SDKs stop using `/streams/v1/claim`.
pub fn partitions(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let filter: StreamPartitionFilter = request.json()?;
    let query_id = id("query_id", &filter.query_id)?;
    let after =
        filter.after.filter(|text| !text.is_empty()).map_or(Some(0), |text| parse_id(&text));
    let after = after.ok_or_else(|| ApiError::bad_request("after must be a partition id"))?;
    let limit = filter.limit.map_or(i64::MAX, |limit| limit.get().into()).min(PARTITIONS_PER_PAGE);
    let readable = NameFilter::contents(request);
    Ok(query::boxed(move |context| {
        let queue = source_queue(context, query_id)?;
        if queue.as_ref().is_some_and(|queue| !readable.allows(queue)) {
            return Ok(error_response(403, "scope_denied", ID_DENIED));
        }
        let updated_us_max = match filter.untouched_for_ms {
            None | Some(0) => i64::MAX,
            Some(age_ms) => context.now_us()?.saturating_sub_unsigned(age_ms.saturating_mul(1_000)),
        };
        let rows = context.query(
            include_str!("../sql/partitions.sql"),
            &[&queue.as_ref().and(query_id), &after, &updated_us_max, &(limit + 1)],
        )?;
        let mut page = StreamPartitions { success: true, partitions: Vec::new(), next: None };
        for row in rows.iter().take(limit as usize) {
            let partition_id = row.try_get::<_, i64>("partition_id")?.to_string();
            page.next = (rows.len() > limit as usize).then(|| partition_id.clone());
            if let (Some(partition), Some(queue)) = (row.try_get("name")?, &queue) {
                page.partitions.push(StreamPartition {
                    partition_id,
                    partition,
                    queue,
                    updated_at: Timestamp(row.try_get("updated_us")?),
                });
            }
        }
        Ok(JsonResponse::ok(&page))
    }))
}

/// Returns `None` unless the query belongs to the requesting tenant.
fn source_queue(
    context: &mut QueryContext<'_>,
    query_id: Option<i64>,
) -> QueryResult<Option<String>> {
    let rows =
        context.query(include_str!("../sql/query.sql"), &[&context.tenant_uuid(), &query_id])?;
    Ok(rows.first().map(|row| row.try_get(0)).transpose()?)
}

pub const GET: Doc = Doc::new(Tag::Streams, "Get stream state")
    .body::<StreamStateFilter>()
    .returns::<StreamState<'_>>()
    .bounds(
        "Reads the state of one partition, for at most 15 s, and returns at most 64 MiB. \
         Repeated keys are merged.",
    );
pub const PARTITIONS: Doc = Doc::new(Tag::Streams, "List partitions with state")
    .body::<StreamPartitionFilter>()
    .returns::<StreamPartitions<'_>>()
    .bounds("Returns at most 1,000 partitions, and visits their keys for at most 15 s.");
