//! `GET /api/v1/resources/timers`: the queues that have pending timers. A queue need not exist
//! before its first timer fires, so the list of queues does not have them all.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::query::api::{NameFilter, Param};
use crate::query::{self, Query};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Class;

const PAGE_QUEUES_MAX: i64 = 100;
const COUNT_MAX: i64 = 10_000;

#[derive(Deserialize, JsonSchema)]
struct Params {
    /// The `nextAfter` of the previous page.
    after: Param,
    /// The page size, at most 100.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Param,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TimerQueueList<'a> {
    queues: &'a [TimerQueue<'a>],
    next_after: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TimerQueue<'a> {
    queue: &'a str,
    /// Counted up to 10,000.
    timers: i64,
    /// Null if the queue has over 10,000 timers, and as many of other queues are due earlier.
    next_due_at: Option<Timestamp>,
}

/// Responds with a page of queues, sorted by name.
pub fn list(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let params = request.query::<Params>()?;
    let after = params.after.name("after")?.unwrap_or_default();
    let limit = params.limit.integer("limit", 1..=i64::MAX)?;
    let limit = limit.unwrap_or(PAGE_QUEUES_MAX).min(PAGE_QUEUES_MAX);
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    Ok(query::boxed(move |context| {
        let rows = context.query(
            include_str!("../sql/queues.sql"),
            &[&context.tenant_uuid(), &after, &(limit + 1), &patterns, &COUNT_MAX],
        )?;
        let mut page = Vec::new();
        for row in rows.iter().take(limit as usize) {
            page.push(TimerQueue {
                queue: row.try_get("queue")?,
                timers: row.try_get("timers")?,
                next_due_at: row.try_get::<_, Option<i64>>("due_us")?.map(Timestamp),
            });
        }
        let next_after = page.last().filter(|_| rows.len() > page.len()).map(|last| last.queue);
        Ok(JsonResponse::ok(&TimerQueueList { queues: &page, next_after }))
    }))
}

pub const DOC: Doc = Doc::new(Tag::State, "List the queues that have timers")
    .query::<Params>()
    .returns::<TimerQueueList<'_>>()
    .bounds(
        "Returns at most 100 queues and reads at most 10,000 timers of each, for at most 15 s.",
    );
