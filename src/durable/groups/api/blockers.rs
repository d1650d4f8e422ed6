//! `GET /api/v1/consumer-groups/{group}/queues/{queue}/blockers`: for each partition, the message
//! that the group has received and must settle next.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;
use uuid::Uuid;

use super::detail::{GroupPath, no_such_group};
use crate::query::api::{AsString, NameFilter, Param};
use crate::query::{self, Query, QueryResult};
use queen_api::openapi::{Doc, Tag};
use queen_api::{ApiError, JsonResponse, Request};

const BLOCKERS_MAX: i64 = 100;

#[derive(Deserialize, JsonSchema)]
struct BlockerParams {
    partition: Param,
}

#[derive(Serialize, JsonSchema)]
struct Blockers {
    /// Those that have awaited an ack the longest come first, and running first deliveries last.
    blockers: Vec<Blocker>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Blocker {
    partition: String,
    partition_id: AsString<i64>,
    offset: i64,
    state: BlockerState,
    attempts: i32,
    /// `null` unless the message is leased.
    lease_id: Option<AsString<Uuid>>,
    /// `null` without the permission to consume.
    last_error: Option<String>,
}

/// The first variant that applies is reported.
#[derive(Serialize, JsonSchema)]
enum BlockerState {
    /// The message awaits its delivery, and has not failed. Listed only for a named partition.
    Pending,
    /// The message has not been acked for `QUEEN_STALL_MS`, and is not within its first lease.
    Stuck,
    /// It has failed, or its lease has expired.
    Retrying,
    Delivered,
}

impl Blocker {
    fn from_row(row: &Row, stall: Duration, may_consume: bool) -> QueryResult<Blocker> {
        let attempts: i32 = row.try_get("attempts")?;
        let retries: i32 = row.try_get("retries")?;
        let is_running: bool = row.try_get("is_running")?;
        let is_pending: bool = row.try_get("is_pending")?;
        let unacked_us: i64 = row.try_get("unacked_us")?;
        let state = if is_pending {
            BlockerState::Pending
        } else if is_running {
            BlockerState::Delivered
        } else if Duration::from_micros(unacked_us.max(0) as u64) >= stall {
            BlockerState::Stuck
        } else if attempts > 0 || retries > 0 {
            BlockerState::Retrying
        } else {
            BlockerState::Delivered
        };
        Ok(Blocker {
            partition: row.try_get("partition")?,
            partition_id: AsString(row.try_get("partition_id")?),
            offset: row.try_get("message_offset")?,
            state,
            attempts: if is_pending { 0 } else { attempts.max(1) },
            lease_id: row.try_get::<_, Option<_>>("lease_id")?.map(AsString),
            last_error: row.try_get::<_, Option<_>>("last_error")?.filter(|_| may_consume),
        })
    }
}

pub fn blockers(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let path = GroupPath::parse(request)?;
    let partition = request.query::<BlockerParams>()?.partition.name("partition")?;
    let may_consume = NameFilter::contents(request).allows(&path.queue);
    Ok(query::boxed(move |context| {
        if partition.is_some() {
            context.reuse_plans()?;
        }
        if !path.exists(context)? {
            return Ok(no_such_group());
        }
        let rows = context.query(
            include_str!("../sql/blockers.sql"),
            &[&context.tenant_uuid(), &path.group, &path.queue, &partition, &BLOCKERS_MAX],
        )?;
        let blockers = rows.iter().map(|row| Blocker::from_row(row, context.stall(), may_consume));
        Ok(JsonResponse::ok(&Blockers { blockers: blockers.collect::<QueryResult<Vec<_>>>()? }))
    }))
}

pub const DOC: Doc = Doc::new(Tag::Groups, "List the messages that block a group's partitions")
    .query::<BlockerParams>()
    .returns::<Blockers>()
    .bounds("Returns at most 100 messages. Visits each cursor of the group, for at most 15 s.");
