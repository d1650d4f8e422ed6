//! Reads pending timers on the query workers. No quota or pause switch applies.

use std::borrow::Cow;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use schemars::JsonSchema;
use serde::Serialize;
use uuid::Uuid;

use super::{key_param, queue_param, schema, timer_key};
use crate::query::api::{AsString, MicroTimestamp, NameFilter, error_response};
use crate::query::{self, Query};
use crate::state::api::{TIMERS, page_limit};
use crate::storage::Timer;
use queen_api::openapi::{Doc, Or, Tag};
use queen_api::{ApiError, JsonResponse, Request, query_values};

const COUNT_PREFIX_BYTES_MAX: usize = 128;

/// `GET /api/v1/timers/{queue}/{timerKey}`: one timer, with its payload as it was scheduled.
pub fn peek(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let queue = queue_param(request)?;
    NameFilter::contents(request).permit(&queue)?;
    let key = key_param(request)?;
    Ok(query::boxed(move |context| {
        let sql = include_str!("../sql/peek.sql");
        let Some(row) = context.query(sql, &[&context.tenant_uuid(), &&*queue, &&*key])?.pop()
        else {
            let absent = AbsentTimer { found: false, queue: &queue, timer_key: &key };
            return Ok(JsonResponse::ok(&absent));
        };
        let timer = Timer::from_row(&row)?;
        Ok(match context.cipher().decrypt_bytes(timer.location(), timer.record.clone()) {
            Ok(record) => JsonResponse::ok(&FoundTimer {
                found: true,
                timer: PendingTimer::new(&timer),
                payload: BASE64_STANDARD.encode(record.payload),
            }),
            Err(cause) => error_response(500, cause.code(), &format!("the timer {}", cause.text())),
        })
    }))
}

/// `GET /api/v1/timers/{queue}`: a page of timers by key, or with `mode=count` their number.
pub fn list(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let queue = queue_param(request)?;
    NameFilter::contents(request).permit(&queue)?;
    let [mode, prefix, after, limit] =
        query_values(request.raw_query, ["mode", "prefix", "after", "limit"])
            .map_err(|message| TIMERS.invalid("bad_request", message))?;
    match mode.as_deref() {
        None | Some("list") => {}
        Some("count") if after.is_none() && limit.is_none() => {
            return count(queue, prefix.unwrap_or_default().into());
        }
        Some("count") => {
            return Err(
                TIMERS.invalid("count_not_paged", "mode=count takes neither after nor limit")
            );
        }
        Some(_) => return Err(TIMERS.invalid("read_mode_unknown", "mode must be list or count")),
    }
    let after = after
        .filter(|after| !after.is_empty())
        .map_or(Ok(Arc::default()), |after| timer_key(after.into(), "after"))?;
    let prefix = prefix
        .filter(|prefix| !prefix.is_empty())
        .map_or(Ok(Arc::default()), |prefix| timer_key(prefix.into(), "prefix"))?;
    let limit = page_limit(limit.and_then(|limit| limit.parse().ok()));
    Ok(query::boxed(move |context| {
        let rows = context.query(
            include_str!("../sql/list.sql"),
            &[&context.tenant_uuid(), &&*queue, &&*after, &(limit as i64 + 1), &&*prefix],
        )?;
        let timers = rows.iter().take(limit).map(Timer::from_row);
        let timers: Vec<Timer> = timers.collect::<Result<_, _>>()?;
        let truncated = rows.len() > limit;
        Ok(JsonResponse::ok(&TimerList {
            rows: timers.iter().map(PendingTimer::new).collect(),
            truncated,
            next_after: timers.last().filter(|_| truncated).map(|timer| &*timer.key.name),
        }))
    }))
}

fn count(queue: Arc<str>, prefix: String) -> Result<Box<dyn Query>, ApiError> {
    if !(1..=COUNT_PREFIX_BYTES_MAX).contains(&prefix.len()) || prefix.contains('\0') {
        return Err(TIMERS.invalid(
            "count_prefix_required",
            format_args!("prefix must have 1 to {COUNT_PREFIX_BYTES_MAX} bytes and no NUL"),
        ));
    }
    Ok(query::boxed(move |context| {
        let rows = context.query(
            include_str!("../sql/count.sql"),
            &[&context.tenant_uuid(), &&*queue, &prefix],
        )?;
        Ok(JsonResponse::ok(&TimerCount { count: rows[0].try_get(0)? }))
    }))
}

#[derive(Serialize, JsonSchema)]
struct FoundTimer<'a> {
    found: bool,
    #[serde(flatten)]
    timer: PendingTimer<'a>,
    /// In base64.
    payload: String,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AbsentTimer<'a> {
    found: bool,
    queue: &'a str,
    timer_key: &'a str,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TimerList<'a> {
    rows: Vec<PendingTimer<'a>>,
    truncated: bool,
    next_after: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
struct TimerCount {
    count: i64,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PendingTimer<'a> {
    queue: &'a str,
    timer_key: &'a str,
    partition: &'a str,
    deliver_at: MicroTimestamp,
    txn: Cow<'a, str>,
    message_id: AsString<Uuid>,
    payload_zstd: bool,
    encrypted: bool,
    producer_sub: Option<Cow<'a, str>>,
    attempts: i32,
    last_error: Option<&'a str>,
    claimed: bool,
    created_at: MicroTimestamp,
    updated_at: MicroTimestamp,
}

impl<'a> PendingTimer<'a> {
    fn new(timer: &'a Timer) -> Self {
        let Timer { key, record, format, .. } = timer;
        PendingTimer {
            queue: &key.scope,
            timer_key: &key.name,
            partition: &timer.partition,
            deliver_at: MicroTimestamp(timer.deliver_us),
            txn: String::from_utf8_lossy(&record.transaction_id),
            message_id: AsString(record.message_id),
            payload_zstd: format.zstd,
            encrypted: format.client_encrypted,
            producer_sub: record.producer.as_deref().map(String::from_utf8_lossy),
            attempts: timer.attempts,
            last_error: timer.last_error.as_deref(),
            // Firing is a single commit, so there is no state between pending and fired.
            claimed: false,
            created_at: MicroTimestamp(record.created_us),
            updated_at: MicroTimestamp(timer.updated_us),
        }
    }
}

pub const LIST: Doc = Doc::new(Tag::State, "List or count timers")
    .query::<schema::ListParams>()
    .returns::<Or<TimerList<'_>, TimerCount>>()
    .bounds(
        "Returns at most 1,000 timers, without payloads. A count visits every matching key, for \
         at most 15 s.",
    );
pub const PEEK: Doc = Doc::new(Tag::State, "Get a timer")
    .returns::<Or<FoundTimer<'_>, AbsentTimer<'_>>>()
    .bounds("Reads one timer.");
