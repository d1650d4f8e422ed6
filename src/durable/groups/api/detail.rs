//! `GET /api/v1/consumer-groups/{group}/queues/{queue}`: a group's progress in one queue, and the
//! message that it must settle next.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;
use uuid::Uuid;

use super::list::GroupSummary;
use crate::query::api::{AsString, NameFilter, RawJson, error_response, parse_name};
use crate::query::totals::Blocking;
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::stats::progress::{GroupSelector, GroupStats};
use crate::types::records;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Class;

#[derive(Serialize, JsonSchema)]
struct GroupDetail<'a> {
    #[serde(flatten)]
    summary: GroupSummary<'a>,
    /// The message that has awaited an ack the longest, or else the oldest pending one. `null` if
    /// the group has neither.
    blocking: Option<BlockingMessage>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BlockingMessage {
    partition: String,
    partition_id: AsString<i64>,
    offset: i64,
    /// `null` if the stored message is damaged; likewise `createdAt`.
    transaction_id: Option<String>,
    created_at: Option<Timestamp>,
    /// Deliveries since the group last settled a message of this partition.
    attempts: i64,
    /// The first 400 characters of the last error that a consumer reported for those deliveries.
    /// `null` without the permission to consume; likewise `data`.
    last_error: Option<String>,
    leased_until: Option<Timestamp>,
    lease_id: Option<AsString<Uuid>>,
    data: Option<RawJson>,
}

/// The group and queue in the path of a read request.
pub(super) struct GroupPath {
    pub(super) group: String,
    pub(super) queue: String,
}

impl GroupPath {
    /// Also checks that the token may read the queue's statistics.
    pub(super) fn parse(request: &Request<'_>) -> Result<GroupPath, ApiError> {
        let group = parse_name("consumerGroup", &request.param("group")?)?;
        let queue = parse_name("queue", &request.param("queue")?)?;
        NameFilter::statistics(request, Class::Durable).permit(&queue)?;
        Ok(GroupPath { group, queue })
    }

    pub(super) fn exists(&self, context: &mut QueryContext<'_>) -> QueryResult<bool> {
        let sql = include_str!("../sql/has_group.sql");
        let rows = context.query(sql, &[&context.tenant_uuid(), &self.group, &self.queue])?;
        Ok(!rows.is_empty())
    }
}

pub(super) fn no_such_group() -> JsonResponse {
    let text = "the queue has no consumer group of this name; list the groups with \
        GET /api/v1/consumer-groups";
    error_response(404, "not_found", text)
}

pub fn detail(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let GroupPath { group, queue } = GroupPath::parse(request)?;
    let may_consume = NameFilter::contents(request).allows(&queue);
    Ok(query::boxed(move |context| {
        let selector = GroupSelector {
            queue: Some(queue.as_str()),
            group: Some(group.as_str()),
            limit: 1,
            ..GroupSelector::default()
        };
        let Some(group) = selector.load(context)?.pop() else {
            return Ok(no_such_group());
        };
        let summary = GroupSummary::new(&group, context.stall());
        let mut blocking = load_blocking(context, &group)?;
        if let Some(message) = blocking.as_mut().filter(|_| !may_consume) {
            message.last_error = None;
            message.data = None;
        }
        Ok(JsonResponse::ok(&GroupDetail { summary, blocking }))
    }))
}

/// Returns `None` if there is no such message, or retention has just removed it.
fn load_blocking(
    context: &mut QueryContext<'_>,
    stats: &GroupStats,
) -> QueryResult<Option<BlockingMessage>> {
    let group = &stats.totals;
    // The lag omits a message that expired under its lease.
    let blocking = group.blocking.filter(|blocking| group.lag > 0 || blocking.attempts > 0);
    let Some(Blocking { partition_id, offset, attempts, .. }) = blocking else {
        return Ok(None);
    };
    let sql = include_str!("../sql/blocking.sql");
    let Some(row) = context.query(sql, &[&group.group_id, &partition_id, &offset])?.pop() else {
        return Ok(None);
    };
    let base_offset: i64 = row.try_get("base_offset")?;
    let segment = Bytes::copy_from_slice(row.try_get("payload")?);
    let record = records(&segment).nth((offset - base_offset) as usize);
    let transaction_id =
        record.as_ref().map(|one| String::from_utf8_lossy(&one.transaction_id).into_owned());
    let created_at = record.as_ref().map(|one| Timestamp(one.created_us));
    let plaintext = record.and_then(|one| context.decrypt(partition_id, offset, one).ok());
    Ok(Some(BlockingMessage {
        partition: row.try_get("partition")?,
        partition_id: AsString(partition_id),
        offset,
        transaction_id,
        created_at,
        attempts,
        last_error: row.try_get("last_error")?,
        leased_until: row.try_get::<_, Option<_>>("lease_until_us")?.map(Timestamp),
        lease_id: row.try_get::<_, Option<_>>("lease_id")?.map(AsString),
        data: plaintext.map(|one| RawJson(one.payload)),
    }))
}

pub const DOC: Doc = Doc::new(Tag::Groups, "Show a group's progress and its blocking message")
    .returns::<GroupDetail<'_>>()
    .bounds("Returns one message. Visits each partition of the queue, unless it is large, for at most 15 s.");
