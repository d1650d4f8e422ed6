//! Routes that list queues and partitions with their message counts.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::seconds;
use crate::query::api::{
    AsString, NameFilter, NextPage, Page, PageQuery, Pagination, Param, error_response, parse_name,
};
use crate::query::totals::QueueTotals;
use crate::query::{self, Query, QueryContext, QueryError, QueryResult};
use crate::queue::api::{OptionLayerView, OptionsView, unset_options};
use crate::stats::large::ranked_partitions;
use crate::stats::sampling::Sampling;
use crate::stats::store::{MessageCounts, PARTITIONS_MAX, QueueSelector, QueueStats, ROWS_MAX};
use crate::storage::TenantUsage;
use crate::types::ExpiredCounts;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Class;
use queen_types::limits::{READ_ROWS_MAX, TOP_PARTITIONS_OFFSET_MAX};

const TOP_PARTITIONS_LIMIT_DEFAULT: i64 = 610;

#[derive(Serialize, JsonSchema)]
struct SegmentCounts {
    segments: i64,
    messages: i64,
}

// The fields that a summary and a detail have in common.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct QueueFields<'a> {
    id: AsString<i64>,
    name: &'a str,
    namespace: &'a str,
    task: &'a str,
    created_at: Timestamp,
    /// An estimate, like the number of segments.
    retained_bytes: i64,
    segments: SegmentCounts,
    expired: ExpiredCounts,
    waiting: usize,
    #[serde(flatten)]
    sampling: Option<Sampling>,
}

#[derive(Serialize, JsonSchema)]
struct QueueSummary<'a> {
    #[serde(flatten)]
    fields: QueueFields<'a>,
    partitions: i64,
    messages: MessageCounts,
}

impl<'a> From<&'a QueueStats> for QueueSummary<'a> {
    fn from(stats: &'a QueueStats) -> Self {
        let fields = QueueFields {
            id: AsString(stats.id),
            name: &stats.name,
            namespace: &stats.namespace,
            task: &stats.task,
            created_at: Timestamp(stats.created_us),
            retained_bytes: stats.totals.bytes,
            segments: SegmentCounts {
                segments: stats.totals.segments,
                messages: stats.totals.stored,
            },
            expired: stats.expired,
            waiting: stats.waiting,
            sampling: stats.sampling,
        };
        QueueSummary { fields, partitions: stats.totals.partitions, messages: stats.messages }
    }
}

#[derive(Serialize, JsonSchema)]
struct QueueList<'a> {
    queues: Vec<QueueSummary<'a>>,
    pagination: Pagination,
    #[serde(flatten)]
    next_page: Option<NextPage>,
    #[serde(flatten)]
    usage: Option<TenantUsage>,
}

/// `GET /api/v1/resources/queues`: queues by name, filtered by `prefix`, `namespace` and `task`.
pub fn list(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    list_queues(request, true)
}

/// `GET /api/v1/status/queues`: the same queues as [`list`], without the tenant's KV and timer
/// usage.
pub fn list_status(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    list_queues(request, false)
}

#[derive(Deserialize, JsonSchema)]
struct ListParams {
    namespace: Param,
    task: Param,
    /// Only names that start with this.
    prefix: Param,
}

fn list_queues(request: &Request<'_>, with_usage: bool) -> Result<Box<dyn Query>, ApiError> {
    let (page, params) = Page::with_filter::<ListParams>(request, READ_ROWS_MAX)?;
    let namespace = params.namespace.name("namespace")?;
    let prefix = params.prefix.name("prefix")?;
    let task = params.task.name("task")?;
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    // The usage covers all namespaces and timers of the tenant.
    let with_usage =
        with_usage && patterns.is_none() && NameFilter::statistics(request, Class::Kv).allows_all();
    Ok(query::boxed(move |context| {
        let selector = QueueSelector {
            namespace: namespace.as_deref(),
            task: task.as_deref(),
            prefix: prefix.as_deref(),
            patterns: patterns.as_deref(),
            after: page.after.as_deref(),
            limit: Some(page.limit + 1),
            offset: page.offset,
            ..QueueSelector::default()
        };
        let mut queues = selector.load(context)?;
        let next_page = page.truncate(&mut queues, |queue| &queue.name);
        let mut usage = None;
        if with_usage {
            let sql = "SELECT kv_rows, kv_bytes, timer_rows, timer_bytes
                FROM queen.tenant_usage WHERE tenant = $1";
            let rows = context.query(sql, &[&context.tenant_uuid()])?;
            usage = Some(rows.first().map(TenantUsage::from_row).transpose()?.unwrap_or_default());
        }
        Ok(JsonResponse::ok(&QueueList {
            queues: queues.iter().map(QueueSummary::from).collect(),
            pagination: Pagination { limit: page.limit, offset: page.offset },
            next_page,
            usage,
        }))
    }))
}

/// One page of a queue's partitions. `totals` covers all partitions.
#[derive(Serialize, JsonSchema)]
struct PartitionPage {
    partitions: Vec<Partition>,
    totals: MessageCounts,
    #[serde(flatten)]
    next_page: Option<NextPage>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Partition {
    id: AsString<i64>,
    name: String,
    created_at: Timestamp,
    stats: MessageCounts,
    oldest_message: Option<Timestamp>,
    newest_message: Option<Timestamp>,
}

/// Builds the query of a single-queue route: loads the queue named in the path and a page of its
/// partitions, and passes both to `respond`. An unknown queue is 404.
fn query_queue(
    request: &Request<'_>,
    page: Page,
    group: Option<String>,
    respond: impl Fn(&mut QueryContext<'_>, &QueueStats, PartitionPage) -> QueryResult + Send + 'static,
) -> Result<Box<dyn Query>, ApiError> {
    let name = parse_name("queue", &request.param("queue")?)?;
    NameFilter::statistics(request, Class::Durable).permit(&name)?;
    Ok(query::boxed(move |context| {
        let selector = QueueSelector {
            name: Some(&name),
            group: group.as_deref(),
            is_for_later_page: page.after.is_some(),
            ..QueueSelector::default()
        };
        let Some(queue) = selector.load(context)?.pop() else {
            return Ok(error_response(404, "not_found", "Queue not found"));
        };
        let partitions = load_partitions(context, &queue, selector.group, &page)?;
        respond(context, &queue, partitions)
    }))
}

fn load_partitions(
    context: &mut QueryContext<'_>,
    queue: &QueueStats,
    group: Option<&str>,
    page: &Page,
) -> QueryResult<PartitionPage> {
    let rows = context.query(
        include_str!("../sql/partition_stats.sql"),
        &[
            &context.tenant_uuid(),
            &queue.name,
            &group,
            &page.after,
            &(page.limit + 1),
            &page.offset,
        ],
    )?;
    let mut partitions = Vec::new();
    for row in &rows {
        let oldest: Option<&[u8]> = row.try_get("oldest_us_le")?;
        let oldest_us = oldest.and_then(|bytes| bytes.try_into().ok()).map(i64::from_le_bytes);
        partitions.push(Partition {
            id: AsString(row.try_get("id")?),
            name: row.try_get("name")?,
            created_at: Timestamp(row.try_get("created_us")?),
            stats: MessageCounts::from_row(row)?,
            oldest_message: oldest_us.map(Timestamp),
            newest_message: row.try_get::<_, Option<_>>("newest_us")?.map(Timestamp),
        });
    }
    let next_page = page.truncate(&mut partitions, |partition| &partition.name);
    Ok(PartitionPage { partitions, totals: queue.messages, next_page })
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct QueueDetail<'a> {
    #[serde(flatten)]
    fields: QueueFields<'a>,
    #[serde(flatten)]
    page: PartitionPage,
    options: OptionsView,
    /// Names `retryLimit` and `retryDelay` while they are unset, and so have only nominal values.
    unset_options: Vec<&'static str>,
    /// The values that `configure` has set. `options` has those in effect.
    own_options: OptionLayerView,
    /// The values of the policy that matches the queue.
    policy_options: OptionLayerView,
    /// The last error that a consumer reported to this leader. Needs the permission to consume.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<ConsumerErrorView<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct ConsumerErrorView<'a> {
    /// The first 256 bytes.
    message: &'a str,
    timestamp: Timestamp,
}

/// `GET /api/v1/resources/queues/{queue}`: a queue with its options and partitions.
pub fn get(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let contents = NameFilter::contents(request);
    query_queue(request, Page::parse(request, READ_ROWS_MAX)?, None, move |_, stats, page| {
        let last_error = stats.last_error.as_ref().filter(|_| contents.allows(&stats.name));
        let last_error = last_error.map(|error| ConsumerErrorView {
            message: &error.message,
            timestamp: Timestamp(error.time_us),
        });
        let fields = QueueSummary::from(stats).fields;
        Ok(JsonResponse::ok(&QueueDetail {
            fields,
            page,
            options: OptionsView::from(&stats.options),
            unset_options: unset_options(&stats.options),
            own_options: stats.options.own_layer().into(),
            policy_options: stats.options.policy_layer().into(),
            last_error,
        }))
    })
}

#[derive(Serialize, JsonSchema)]
struct QueueStatus<'a> {
    queue: QueueWithConfig<'a>,
    #[serde(flatten)]
    page: PartitionPage,
}

#[derive(Serialize, JsonSchema)]
struct QueueWithConfig<'a> {
    #[serde(flatten)]
    summary: QueueSummary<'a>,
    config: OptionsView,
}

/// `GET /api/v1/status/queues/{queue}`: like [`get`], with the queue in a nested object.
pub fn get_status(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    query_queue(request, Page::parse(request, READ_ROWS_MAX)?, None, |_, stats, page| {
        let queue = QueueWithConfig {
            summary: QueueSummary::from(stats),
            config: OptionsView::from(&stats.options),
        };
        Ok(JsonResponse::ok(&QueueStatus { queue, page }))
    })
}

/// The `effective_*` counts are deliveries: one per partition if the group conflates.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct QueueDepth<'a> {
    queue: &'a str,
    group: Option<&'a str>,
    pending: i64,
    processing: i64,
    ready: i64,
    partitions_pending: i64,
    partitions_ready: i64,
    conflation: bool,
    effective_pending: i64,
    effective_ready: i64,
    expired: ExpiredCounts,
    waiting: usize,
    partitions: Vec<PartitionDepth>,
    #[serde(flatten)]
    sampling: Option<Sampling>,
    #[serde(flatten)]
    next_page: Option<NextPage>,
}

#[derive(Serialize, JsonSchema)]
struct PartitionDepth {
    partition: String,
    pending: i64,
    processing: i64,
    ready: i64,
}

#[derive(Deserialize, JsonSchema)]
struct DepthParams {
    /// Defaults to the slowest group.
    group: Param,
}

/// `GET /api/v1/resources/queues/{queue}/depth`: the backlog of `group`, or of the slowest group.
pub fn depth(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let (page, params) = Page::with_filter::<DepthParams>(request, READ_ROWS_MAX)?;
    let group = params.group.name("group")?;
    query_queue(request, page, group.clone(), move |context, queue, page| {
        // An autoscaler would act on a depth that is too low.
        if queue.sampling.is_some_and(|sampling| sampling.partial) {
            return Err(QueryError::NotSampled);
        }
        // A group that conflates receives only the newest message of each partition.
        let sql = include_str!("../sql/is_conflated.sql");
        let conflation = group.is_some()
            && !context.query(sql, &[&context.tenant_uuid(), &queue.name, &group])?.is_empty();
        let QueueTotals { partitions_pending, partitions_ready, .. } = queue.totals;
        let partitions = page.partitions.into_iter().map(|partition| PartitionDepth {
            partition: partition.name,
            pending: partition.stats.pending,
            processing: partition.stats.processing,
            ready: partition.stats.ready(),
        });
        Ok(JsonResponse::ok(&QueueDepth {
            queue: &queue.name,
            group: group.as_deref(),
            pending: queue.messages.pending,
            processing: queue.messages.processing,
            ready: queue.messages.ready(),
            expired: queue.expired,
            waiting: queue.waiting,
            partitions_pending,
            partitions_ready,
            conflation,
            effective_pending: if conflation { partitions_pending } else { queue.messages.pending },
            effective_ready: if conflation { partitions_ready } else { queue.messages.ready() },
            partitions: partitions.collect(),
            sampling: queue.sampling,
            next_page: page.next_page,
        }))
    })
}

#[derive(Serialize, JsonSchema)]
struct TopPartitions<'a> {
    partitions: Vec<PartitionBacklog<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct PartitionBacklog<'a> {
    queue: &'a str,
    partition: &'a str,
    id: AsString<i64>,
    pending: i64,
    processing: i64,
    /// Age of the oldest pending message.
    lag_seconds: Option<f64>,
}

#[derive(Deserialize, JsonSchema)]
struct TopParams {
    queue: Param,
    /// The page size.
    #[schemars(with = "Option<u32>", range(min = 1))]
    limit: Param,
    /// Rows to skip.
    #[schemars(with = "Option<u32>")]
    offset: Param,
}

/// `GET /api/v1/resources/partitions`: partitions by backlog, largest first.
pub fn top_partitions(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let params: TopParams = request.query()?;
    let queue = params.queue.name("queue")?;
    let limit = params.limit.limit(TOP_PARTITIONS_LIMIT_DEFAULT)?;
    let offset = params.offset.integer("offset", 0..=TOP_PARTITIONS_OFFSET_MAX)?.unwrap_or(0);
    let patterns = NameFilter::statistics(request, Class::Durable).for_listing(queue.as_deref())?;
    Ok(query::boxed(move |context| {
        let ranked =
            ranked_partitions(context, queue.as_deref(), patterns.as_deref(), |one| &one.longest)?;
        let rows = context.query_cached(
            include_str!("../sql/top_partitions.sql"),
            &[
                &context.tenant_uuid(),
                &queue,
                &(limit + offset),
                &patterns,
                &PARTITIONS_MAX,
                &ROWS_MAX,
                &ranked,
            ],
        )?;
        query::check_row_limit(&rows)?;
        let mut partitions = Vec::new();
        for row in rows.iter().skip(offset as usize) {
            partitions.push(PartitionBacklog {
                queue: row.try_get("queue")?,
                partition: row.try_get("name")?,
                id: AsString(row.try_get("id")?),
                pending: row.try_get("pending")?,
                processing: row.try_get("processing")?,
                lag_seconds: row.try_get::<_, Option<_>>("lag_us")?.map(seconds),
            });
        }
        Ok(JsonResponse::ok(&TopPartitions { partitions }))
    }))
}

const LIST_BOUNDS: &str = "Returns at most 1,000 queues. Counts up to 50,001 partitions of each \
    queue, then computes the statistics of at most 250,000 partitions in all, and samples further \
    queues in the background. Responds with 413 if there are more than 20 million dead letters.";
const QUEUE_BOUNDS: &str = "Returns at most 1,000 partitions. The totals of a large queue are \
    sampled in the background, and with `after` any may be 5 s old. Responds with 413 if it has \
    more than 20 million dead letters.";

pub const LIST: Doc = Doc::new(Tag::Statistics, "List queues")
    .query::<ListParams>()
    .query::<PageQuery>()
    .returns::<QueueList<'_>>()
    .bounds(LIST_BOUNDS);
pub const LIST_STATUS: Doc = Doc::new(Tag::Statistics, "List queues without usage")
    .query::<ListParams>()
    .query::<PageQuery>()
    .returns::<QueueList<'_>>()
    .bounds(LIST_BOUNDS);
pub const GET: Doc = Doc::new(Tag::Statistics, "Get a queue")
    .query::<PageQuery>()
    .returns::<QueueDetail<'_>>()
    .bounds(QUEUE_BOUNDS);
pub const GET_STATUS: Doc = Doc::new(Tag::Statistics, "Get the status of a queue")
    .query::<PageQuery>()
    .returns::<QueueStatus<'_>>()
    .bounds(QUEUE_BOUNDS);
pub const DEPTH: Doc = Doc::new(Tag::Statistics, "Get a backlog")
    .query::<DepthParams>()
    .query::<PageQuery>()
    .returns::<QueueDepth<'_>>()
    .bounds(QUEUE_BOUNDS);
pub const TOP_PARTITIONS: Doc = Doc::new(Tag::Statistics, "List partitions by backlog")
    .query::<TopParams>()
    .returns::<TopPartitions<'_>>()
    .bounds(
        "Returns at most 1,000 partitions, at an offset of at most 10,000. Of a large queue, visits \
         only the 1,000 that had the most pending messages in its sample. Responds with 413 if \
         the other queues have more than 2 million partitions or 20 million cursors.",
    );
