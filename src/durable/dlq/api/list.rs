//! Lists dead letters (copies of failed or expired messages) with their payloads and failure
//! details, under `GET /api/v1/dlq`.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;

use crate::dlq::newest::OlderDeadLetters;
use crate::query::api::{AsString, NameFilter, Pagination, Param, RawJson};
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::queue::api::validate;
use crate::types::{Record, records};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_types::limits::READ_ROWS_MAX;

const LIMIT_DEFAULT: i64 = 100;
/// Dead letters that one request examines.
const EXAMINED_ROWS_MAX: i64 = 10_000_000;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DeadLetterList<'a> {
    messages: Vec<DeadLetterView<'a>>,
    pagination: Pagination,
    /// Matches on all pages. Absent with `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<i64>,
    /// The `offset` of the next page, if there is one. Null with `after`.
    next_offset: Option<i64>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_after: Option<AsString<i64>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct DeadLetterView<'a> {
    id: AsString<i64>,
    transaction_id: &'a str,
    partition_id: AsString<i64>,
    queue: &'a str,
    partition: &'a str,
    consumer_group: &'a str,
    /// The group has been deleted, so a bulk replay leaves this dead letter.
    orphaned: bool,
    error_message: &'a str,
    retry_count: i32,
    /// `None` if the record is corrupt or cannot be decrypted.
    data: Option<RawJson>,
    payload_available: bool,
    producer_sub: Option<String>,
    created_at: Option<Timestamp>,
    failed_at: Timestamp,
    /// Equals `failedAt`.
    dead_lettered_at: Timestamp,
    /// `expired`, `rejected`, `delivery_limit` or `timer`.
    reason: &'a str,
    /// -1 if the message never reached its partition.
    offset: i64,
    attempts: i32,
    expired_at: Option<Timestamp>,
    /// `message`, `queue` or `overflow`.
    ttl_source: Option<&'a str>,
    original_ttl_ms: Option<u64>,
    /// Includes this failure.
    death_count: u32,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Params {
    queue: Param,
    consumer_group: Param,
    partition: Param,
    /// The earliest time of failure, in ISO 8601.
    from: Param,
    /// The exclusive end of the time range.
    to: Param,
    /// Selects the dead letters of deleted groups, or all others.
    #[schemars(with = "Option<bool>")]
    orphaned: Param,
    /// The page size.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Param,
    /// Rows to skip.
    #[schemars(with = "Option<u32>")]
    offset: Param,
    /// The `nextAfter` of the previous page. It cannot be combined with `offset`.
    after: Param,
}

/// `GET /api/v1/dlq`: dead letters, newest first.
///
/// `from` (inclusive) and `to` (exclusive) filter on the failure time. A page ends early once it
/// reaches the page size.
pub fn dead_letters(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let params: Params = request.query()?;
    let queue = params.queue.name("queue")?;
    let group = params.consumer_group.name("consumerGroup")?;
    let partition = params.partition.name("partition")?;
    let from_us = params.from.time_us("from")?;
    let to_us = params.to.time_us("to")?;
    let flag = |text: &str| validate::flag("orphaned", Some(text.into()));
    let orphaned = params.orphaned.text().map(flag).transpose()?;
    let limit = params.limit.limit(LIMIT_DEFAULT)?;
    let offset = params.offset.offset()?;
    let after = params.after.integer("after", 0..=i64::MAX)?;
    if after.is_some() && offset > 0 {
        return Err(ApiError::bad_request("after cannot be combined with offset"));
    }
    let patterns = NameFilter::contents(request).for_listing(queue.as_deref())?;
    Ok(query::boxed(move |context| {
        let (mut ids, mut unexamined_end) = (None, None);
        if let Some(end_id) = after {
            let (queue, patterns) = (queue.as_deref(), patterns.as_deref());
            let older = OlderDeadLetters { queue, patterns, end_id };
            let newest = older.newest_ids(context, READ_ROWS_MAX)?;
            (ids, unexamined_end) = (Some(newest.ids), newest.next_end_id);
        }
        let rows = context.query(
            include_str!("../sql/list.sql"),
            &[
                &context.tenant_uuid(),
                &queue,
                &group,
                &partition,
                &from_us,
                &to_us,
                &limit,
                &offset,
                &context.page_bytes(),
                &patterns,
                &EXAMINED_ROWS_MAX,
                &ids,
                &orphaned,
            ],
        )?;
        query::check_row_limit(&rows)?;
        let mut messages = Vec::new();
        for row in &rows {
            messages.extend(decode_row(context, row)?);
        }
        let matches: i64 = rows[0].try_get("total")?;
        let end = offset + messages.len() as i64;
        let last = messages.last().filter(|_| end < matches);
        Ok(JsonResponse::ok(&DeadLetterList {
            next_after: last.map(|last| last.id).or(unexamined_end.map(AsString)),
            messages,
            pagination: Pagination { limit, offset },
            total: after.is_none().then_some(matches),
            next_offset: (after.is_none() && end < matches).then_some(end),
        }))
    }))
}

/// Returns `None` for the placeholder row of an empty page.
fn decode_row<'a>(
    context: &QueryContext<'_>,
    row: &'a Row,
) -> QueryResult<Option<DeadLetterView<'a>>> {
    let Some(id) = row.try_get("id")? else {
        return Ok(None);
    };
    let partition_id = row.try_get("partition_id")?;
    let offset = row.try_get("message_offset")?;
    let record = records(&Bytes::copy_from_slice(row.try_get("record")?)).next();
    let plaintext =
        record.clone().and_then(|record| context.decrypt(partition_id, offset, record).ok());
    // An encrypted record's metadata is readable without the key; a corrupt one's is not trusted.
    let record = record.filter(|record| record.encrypted || plaintext.is_some());
    let producer = record.as_ref().and_then(|record| record.producer.as_ref());
    Ok(Some(DeadLetterView {
        id: AsString(id),
        transaction_id: row.try_get("transaction_id")?,
        partition_id: AsString(partition_id),
        queue: row.try_get("queue")?,
        partition: row.try_get("partition")?,
        consumer_group: row.try_get("group_name")?,
        orphaned: row.try_get("is_orphaned")?,
        error_message: row.try_get("error")?,
        retry_count: row.try_get("retries")?,
        payload_available: plaintext.is_some(),
        data: plaintext.map(|record| RawJson(record.payload)),
        producer_sub: producer.map(|name| String::from_utf8_lossy(name).into_owned()),
        dead_lettered_at: Timestamp(row.try_get("failed_us")?),
        reason: row.try_get("reason")?,
        offset,
        attempts: row.try_get("attempts")?,
        expired_at: row.try_get::<_, Option<_>>("expired_us")?.map(Timestamp),
        ttl_source: row.try_get("ttl_source")?,
        original_ttl_ms: record.as_ref().and_then(Record::ttl_ms),
        death_count: record.as_ref().map_or(1, Record::death_count),
        created_at: record.map(|record| Timestamp(record.created_us)),
        failed_at: Timestamp(row.try_get("failed_us")?),
    }))
}

pub const DOC: Doc = Doc::new(Tag::DeadLetters, "List dead letters")
    .query::<Params>()
    .returns::<DeadLetterList<'_>>()
    .bounds(
        "A page has at most 1,000 dead letters, and ends with the one that reaches 8 MiB. The \
         total visits every dead letter of the selected queues. Above 10 million, the response is 413. \
         With `after`, a page filters only the next 1,000 dead letters, so it can be empty and still \
         have a `nextAfter`. It visits each selected queue, unless there are more than 2,000 and \
         they have 1,000 of the broker's next 32,000 dead letters.",
    );
