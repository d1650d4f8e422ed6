//! Routes that list consumer groups, their cursors (one position per partition) and their lag.
//!
//! Offset lag is the number of stored messages that a group has not consumed. Time lag is the age
//! of the oldest of them. The protocol's `workerId` is the id of the live lease.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::query::api::{AsString, NameFilter, OffsetQuery, Pagination, Param, parse_name};
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::stats::large::ranked_partitions;
use crate::stats::progress::{GroupSelector, GroupState, GroupStats, Progress};
use crate::stats::sampling::Sampling;
use crate::types::QUEUE_MODE_GROUP;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Class;
use queen_types::limits::READ_GROUPS_MAX;

const MIN_LAG_DEFAULT_S: i64 = 3_600;
/// A thousand years, which keeps the value in microseconds from overflowing.
const MIN_LAG_MAX_S: i64 = 31_536_000_000;

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupSummary<'a> {
    name: &'a str,
    topics: [&'a str; 1],
    queue_name: &'a str,
    /// Live leases.
    members: i64,
    partition_cursors: i64,
    partitions_with_lag: i64,
    total_lag: i64,
    /// In seconds.
    max_time_lag: i64,
    state: GroupState,
    last_ack_at: Option<Timestamp>,
    /// How long the group, or its stuck partition, has had work and has acked nothing.
    no_progress_seconds: u64,
    storage: &'static str,
    /// `None` for the implicit queue-mode group, which always starts at the oldest message.
    subscription_mode: Option<&'a str>,
    subscription_timestamp: Option<Timestamp>,
    subscription_created_at: Timestamp,
    conflation: bool,
    #[serde(flatten)]
    sampling: Option<Sampling>,
}

impl<'a> GroupSummary<'a> {
    pub(super) fn new(group: &'a GroupStats, stall: Duration) -> GroupSummary<'a> {
        let mode = match group.mode.as_str() {
            "from" => "timestamp",
            mode => mode,
        };
        let progress = Progress::of(group, stall);
        let totals = &group.totals;
        GroupSummary {
            name: &group.name,
            topics: [&group.queue],
            queue_name: &group.queue,
            members: totals.members,
            partition_cursors: totals.cursors,
            partitions_with_lag: totals.lagging_partitions,
            total_lag: totals.lag,
            max_time_lag: totals.lag_us / 1_000_000,
            state: progress.state,
            last_ack_at: (totals.acked_us > 0).then_some(Timestamp(totals.acked_us)),
            no_progress_seconds: progress.no_progress.as_secs(),
            storage: "segments",
            subscription_mode: (group.name != QUEUE_MODE_GROUP).then_some(mode),
            subscription_timestamp: group.from_us.map(Timestamp),
            subscription_created_at: Timestamp(group.created_us),
            conflation: group.conflation,
            sampling: group.sampling,
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct GroupParams {
    queue: Param,
    /// Text in the name of the group or of its queue, in either ASCII case.
    search: Param,
    /// `name` (the default) sorts by queue and group. `state` puts the worst of the first 10,000
    /// groups first.
    sort: Param,
    /// The `queueName` of the previous page's last row. Unlike `offset`, it does not slow down later
    /// pages. It needs `afterGroup`, and the order by name.
    after_queue: Param,
    /// The `name` of that row.
    after_group: Param,
}

/// `GET /api/v1/consumer-groups`: an array with one entry per group and queue.
pub fn groups(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let (page, params) = Pagination::with_filter::<GroupParams>(request, READ_GROUPS_MAX)?;
    let queue = params.queue.name("queue")?;
    let patterns = NameFilter::statistics(request, Class::Durable).for_listing(queue.as_deref())?;
    let search = params.search.name("search")?;
    let is_by_state = match params.sort.text() {
        None | Some("name") => false,
        Some("state") => true,
        Some(_) => return Err(ApiError::bad_request("sort must be name or state")),
    };
    let after_queue = params.after_queue.name("afterQueue")?;
    let after = match (after_queue, params.after_group.name("afterGroup")?) {
        (None, None) => Default::default(),
        (Some(queue), Some(group)) if !is_by_state => (queue, group),
        _ => {
            let text =
                "afterQueue and afterGroup need each other, and cannot be combined with sort=state";
            return Err(ApiError::bad_request(text));
        }
    };
    Ok(query::boxed(move |context| {
        let selector = GroupSelector {
            after: (&after.0, &after.1),
            queue: queue.as_deref(),
            patterns: patterns.as_deref(),
            search: search.as_deref(),
            limit: page.limit,
            offset: page.offset,
            group: None,
        };
        let groups = if is_by_state {
            load_worst_first(selector, context)?
        } else {
            selector.load(context)?
        };
        let summaries = groups.iter().map(|group| GroupSummary::new(group, context.stall()));
        Ok(JsonResponse::ok(&Vec::from_iter(summaries)))
    }))
}

/// The state is derived from a group's statistics, so the page is cut after they have been loaded.
/// Groups beyond [`READ_GROUPS_MAX`] follow in name order, which bounds the work.
fn load_worst_first(
    selector: GroupSelector<'_>,
    context: &mut QueryContext<'_>,
) -> QueryResult<Vec<GroupStats>> {
    let (limit, offset) = (selector.limit, selector.offset);
    if offset >= READ_GROUPS_MAX {
        return selector.load(context);
    }
    let all = GroupSelector { limit: READ_GROUPS_MAX.max(offset + limit), offset: 0, ..selector };
    let mut groups = all.load(context)?;
    let ranked = groups.len().min(READ_GROUPS_MAX as usize);
    let stall = context.stall();
    groups[..ranked]
        .sort_by_cached_key(|group| (Progress::of(group, stall).state, Reverse(group.totals.lag)));
    Ok(groups.into_iter().skip(offset as usize).take(limit as usize).collect())
}

/// The protocol uses snake_case keys for this response.
#[derive(Serialize, JsonSchema)]
struct PartitionLag<'a> {
    consumer_group: &'a str,
    queue_name: &'a str,
    partition_name: &'a str,
    partition_id: AsString<i64>,
    worker_id: Option<AsString<Uuid>>,
    offset_lag: i64,
    time_lag_seconds: i64,
    /// Truncated to two decimals.
    lag_hours: f64,
    oldest_unconsumed_at: Timestamp,
    last_consumed_at: Option<Timestamp>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct LagParams {
    /// Defaults to 3,600.
    #[schemars(with = "Option<u32>")]
    min_lag_seconds: Param,
}

/// `GET /api/v1/consumer-groups/lagging`: an array of the (group, partition) pairs whose time lag
/// exceeds `minLagSeconds`, largest first.
pub fn lagging(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let (page, params) = Pagination::with_filter::<LagParams>(request, READ_GROUPS_MAX)?;
    let min_lag_s = params.min_lag_seconds.integer("minLagSeconds", 0..=MIN_LAG_MAX_S)?;
    let min_lag_us = min_lag_s.unwrap_or(MIN_LAG_DEFAULT_S) * 1_000_000;
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    Ok(query::boxed(move |context| {
        let ranked = ranked_partitions(context, None, patterns.as_deref(), |one| &one.oldest)?;
        let rows = context.query_cached(
            include_str!("../sql/list_lagging.sql"),
            &[&context.tenant_uuid(), &min_lag_us, &page.limit, &page.offset, &patterns, &ranked],
        )?;
        let mut partitions = Vec::new();
        for row in rows.iter() {
            let time_lag_seconds = time_lag_s(row)?;
            partitions.push(PartitionLag {
                consumer_group: row.try_get("group_name")?,
                queue_name: row.try_get("queue")?,
                partition_name: row.try_get("partition")?,
                partition_id: AsString(row.try_get("partition_id")?),
                worker_id: row.try_get::<_, Option<_>>("lease_id")?.map(AsString),
                offset_lag: row.try_get("lag")?,
                time_lag_seconds,
                lag_hours: (time_lag_seconds / 36) as f64 / 100.0,
                oldest_unconsumed_at: Timestamp(row.try_get("oldest_us")?),
                last_consumed_at: last_consumed_at(row)?,
            });
        }
        Ok(JsonResponse::ok(&partitions))
    }))
}

#[derive(Default, Serialize, JsonSchema)]
struct QueueCursors<'a> {
    conflation: bool,
    partitions: Vec<CursorView<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CursorView<'a> {
    partition: &'a str,
    worker_id: Option<AsString<Uuid>>,
    last_consumed_at: Option<Timestamp>,
    total_consumed: i64,
    offset_lag: i64,
    time_lag_seconds: i64,
    lease_active: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CursorParams {
    /// The last queue of the previous page. Unlike `offset`, it does not slow down later pages.
    after_queue: Param,
    /// The last partition of that queue on that page, if it has any.
    after_partition: Param,
}

/// `GET /api/v1/consumer-groups/{group}`: the group's cursors, in an object keyed by queue name. An
/// unknown group yields `{}`.
pub fn cursors(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let group = parse_name("consumerGroup", &request.param("group")?)?;
    let (page, params) = Pagination::with_filter::<CursorParams>(request, READ_GROUPS_MAX)?;
    let after_queue = params.after_queue.name("afterQueue")?.unwrap_or_default();
    let after_partition = params.after_partition.name("afterPartition")?;
    if after_queue.is_empty() && after_partition.is_some() {
        return Err(ApiError::bad_request("afterPartition needs afterQueue"));
    }
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    Ok(query::boxed(move |context| {
        let rows = context.query(
            include_str!("../sql/list_cursors.sql"),
            &[
                &context.tenant_uuid(),
                &group,
                &page.limit,
                &page.offset,
                &patterns,
                &after_queue,
                &after_partition,
            ],
        )?;
        let mut queues: BTreeMap<&str, QueueCursors<'_>> = BTreeMap::new();
        for row in &rows {
            let queue = queues.entry(row.try_get("queue")?).or_default();
            queue.conflation = row.try_get("conflation")?;
            let Some(partition) = row.try_get("partition")? else {
                continue;
            };
            let lease_id: Option<Uuid> = row.try_get("lease_id")?;
            queue.partitions.push(CursorView {
                partition,
                worker_id: lease_id.map(AsString),
                last_consumed_at: last_consumed_at(row)?,
                total_consumed: row.try_get("settled_count")?,
                offset_lag: row.try_get("lag")?,
                time_lag_seconds: time_lag_s(row)?,
                lease_active: lease_id.is_some(),
            });
        }
        Ok(JsonResponse::ok(&queues))
    }))
}

fn time_lag_s(row: &Row) -> QueryResult<i64> {
    let lag_us: Option<i64> = row.try_get("lag_us")?;
    Ok(lag_us.unwrap_or(0) / 1_000_000)
}

/// `settled_us` is NULL without a cursor, and 0 until the first ack.
fn last_consumed_at(row: &Row) -> QueryResult<Option<Timestamp>> {
    let settled_us: Option<i64> = row.try_get("settled_us")?;
    Ok(settled_us.filter(|&time_us| time_us > 0).map(Timestamp))
}

pub const GROUPS: Doc = Doc::new(Tag::Groups, "List consumer groups")
    .query::<GroupParams>()
    .query::<OffsetQuery>()
    .returns::<Vec<GroupSummary<'_>>>()
    .bounds(
        "Returns at most 10,000 groups. Visits at most 500,000 of their cursors, for at most 15 s, \
         and samples further queues in the background.",
    );
pub const LAGGING: Doc = Doc::new(Tag::Groups, "List lagging cursors")
    .query::<LagParams>()
    .query::<OffsetQuery>()
    .returns::<Vec<PartitionLag<'_>>>()
    .bounds(
        "Returns at most 10,000 cursors. Visits each of the tenant's partitions once per group, \
         for at most 15 s; of a large queue, only the 1,000 that were furthest behind in its sample.",
    );
pub const CURSORS: Doc = Doc::new(Tag::Groups, "List the cursors of a group")
    .query::<CursorParams>()
    .query::<OffsetQuery>()
    .returns::<BTreeMap<&str, QueueCursors<'_>>>()
    .bounds("Returns at most 10,000 cursors. In each queue, visits up to 20,000 of them, or its partitions up to the page, for at most 15 s.");
