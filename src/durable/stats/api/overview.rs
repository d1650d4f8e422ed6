//! Routes that aggregate all queues of a tenant.
//!
//! Time series come from the memory of the leader, and count the messages that it has committed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;

use super::seconds;
use crate::query::api::{NameFilter, NextPage, Page, PageQuery};
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::stats::store::{LabelRange, MessageCounts, QueueSelector};
use crate::stats::sums::{Grouping, LagSpread, QueueSums, visit_sums};
use queen_api::openapi::{Doc, Tag};
use queen_api::series::{Point, SeriesHeader, SeriesParams, parse_window};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::{Action, Class};
use queen_metrics::{Interval, MessageRates, Window, unix_now_us};

/// Message rates are counted per tenant, so a scope cannot filter them.
fn permit_rates(request: &Request<'_>) -> Result<(), ApiError> {
    NameFilter::statistics(request, Class::Durable).permit_all()
}

/// Totals over a set of queues.
#[derive(Clone, Copy, Default, Serialize, JsonSchema)]
struct Totals {
    queues: i64,
    partitions: i64,
    messages: MessageCounts,
    /// Present while the partitions of a large queue are counted for the first time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    #[serde(skip)]
    leases: i64,
}

impl Totals {
    fn add(&mut self, sums: &QueueSums) {
        self.queues += sums.queues;
        self.partial |= sums.is_partial;
        self.partitions += sums.partitions;
        self.messages += sums.messages;
        self.leases += sums.leases;
    }
}

#[derive(Clone, Copy, Serialize, JsonSchema)]
struct LabelCounts {
    namespaces: i64,
    tasks: i64,
}

impl LabelCounts {
    fn load(context: &mut QueryContext<'_>) -> QueryResult<LabelCounts> {
        let sql = include_str!("../sql/count_labels.sql");
        let row = &context.query_cached(sql, &[&context.tenant_uuid()])?[0];
        Ok(LabelCounts { namespaces: row.try_get("namespaces")?, tasks: row.try_get("tasks")? })
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Overview {
    #[serde(flatten)]
    totals: Totals,
    #[serde(flatten)]
    labels: LabelCounts,
    lag: LagSummary,
    throughput: Throughput,
    timestamp: Timestamp,
    /// Whole seconds for which the statistics have been cached, or the age of the oldest sample.
    stats_age: u64,
}

/// Lag of the slowest group per lagging partition, in seconds (`time`) and messages (`offset`).
#[derive(Serialize, JsonSchema)]
struct LagSummary {
    time: Distribution,
    offset: Distribution,
}

#[derive(Serialize, JsonSchema)]
struct Distribution {
    avg: f64,
    /// The median of the per-queue averages.
    median: f64,
    min: f64,
    max: f64,
}

impl Distribution {
    /// `unit` is the size of the response's unit, in the unit of `lag`.
    fn new(mut lag: LagSpread, unit: f64) -> Distribution {
        lag.means.sort_unstable_by(f64::total_cmp);
        let convert = |value: f64| (value / unit * 1_000.0).round() / 1_000.0;
        Distribution {
            avg: convert(lag.sum / lag.partitions.max(1) as f64),
            median: convert(lag.means.get(lag.means.len() / 2).copied().unwrap_or(0.0)),
            min: convert(lag.min.unwrap_or(0) as f64),
            max: convert(lag.max as f64),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Throughput {
    ingested_per_second: f64,
    processed_per_second: f64,
}

/// `GET /api/v1/resources/overview`: totals, lag and current throughput.
pub fn get(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    permit_rates(request)?;
    Ok(query::boxed(|context| {
        let mut totals = Totals::default();
        let (mut time_lag_us, mut offset_lag) = (LagSpread::default(), LagSpread::default());
        let mut computed_us = context.now_us()?;
        let selector = QueueSelector { with_time_lag: true, ..QueueSelector::default() };
        visit_sums(context, selector, Grouping::Label, |sums| {
            totals.add(&sums);
            time_lag_us.add(&sums.time_lag_us);
            offset_lag.add(&sums.offset_lag);
            computed_us = computed_us.min(sums.computed_us);
            2 * size_of_val(&*sums.offset_lag.means)
        })?;
        let seconds_window = Window::new(Interval::Second, None, None, unix_now_us());
        let (_, rates) = context.message_rates(seconds_window).pop().unwrap_or_default();
        Ok(JsonResponse::ok(&Overview {
            totals,
            labels: LabelCounts::load(context)?,
            lag: LagSummary {
                time: Distribution::new(time_lag_us, 1e6),
                offset: Distribution::new(offset_lag, 1.0),
            },
            throughput: Throughput {
                ingested_per_second: rates.pushed_per_second,
                processed_per_second: rates.acked_per_second,
            },
            timestamp: Timestamp(computed_us),
            stats_age: context.cache_age().as_secs(),
        }))
    }))
}

type Series = Vec<Point<MessageRates>>;

fn series(context: &mut QueryContext<'_>, window: Window) -> Series {
    let point = |(start_us, values)| Point { timestamp: Timestamp(start_us), values };
    context.message_rates(window).into_iter().map(point).collect()
}

/// The engine that serves the tenant.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct EngineSummary {
    log_group: usize,
    /// Null during a change of leader.
    term: Option<i64>,
}

fn workers(context: &QueryContext<'_>) -> [EngineSummary; 1] {
    let (log_group, engine) = context.engine();
    [EngineSummary { log_group, term: engine.term() }]
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Status {
    #[serde(flatten)]
    header: SeriesHeader,
    stats_age: u64,
    /// Present while the partitions of a large queue are counted for the first time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    throughput: Series,
    workers: [EngineSummary; 1],
    queues: QueueCounts,
    messages: MessageCounts,
    leases: LeaseCounts,
    dead_letter_queue: DeadLetterCounts,
    errors: ErrorCounts,
}

#[derive(Serialize, JsonSchema)]
struct QueueCounts {
    total: i64,
    partitions: i64,
    #[serde(flatten)]
    labels: LabelCounts,
}

#[derive(Serialize, JsonSchema)]
struct LeaseCounts {
    active: i64,
    messages: i64,
}

#[derive(Serialize, JsonSchema)]
struct DeadLetterCounts {
    total: i64,
}

#[derive(Serialize, JsonSchema)]
struct ErrorCounts {
    failing: i64,
}

/// `GET /api/v1/status`: queue, message, lease and failure counts.
pub fn status(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    permit_rates(request)?;
    let window = parse_window(request)?;
    Ok(query::boxed(move |context| {
        let mut totals = Totals::default();
        visit_sums(context, QueueSelector::default(), Grouping::Label, |sums| {
            totals.add(&sums);
            0
        })?;
        let labels = LabelCounts::load(context)?;
        let messages = totals.messages;
        let throughput = series(context, window);
        Ok(JsonResponse::ok(&Status {
            header: SeriesHeader::new(window, throughput.len()),
            stats_age: context.cache_age().as_secs(),
            partial: totals.partial,
            throughput,
            workers: workers(context),
            queues: QueueCounts { total: totals.queues, partitions: totals.partitions, labels },
            messages,
            leases: LeaseCounts { active: totals.leases, messages: messages.processing },
            dead_letter_queue: DeadLetterCounts { total: messages.dead_letter },
            errors: ErrorCounts { failing: messages.failed },
        }))
    }))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Analytics {
    interval: Interval,
    from: Timestamp,
    to: Timestamp,
    data_points: Series,
}

/// `GET /api/v1/status/analytics`: the tenant's message rates.
pub fn analytics(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    permit_rates(request)?;
    let window = parse_window(request)?;
    Ok(query::boxed(move |context| {
        Ok(JsonResponse::ok(&Analytics {
            interval: window.interval,
            from: Timestamp(window.from_us),
            to: Timestamp(window.to_us),
            data_points: series(context, window),
        }))
    }))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct WorkerMetrics {
    #[serde(flatten)]
    header: SeriesHeader,
    summary: WorkerSummary,
    time_series: Series,
    workers: [EngineSummary; 1],
    /// Sorted by name.
    queues: Vec<QueueActivity>,
    /// Present if `queues` has only those with the most pending messages and dead letters. The
    /// summary covers all.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    capped: bool,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct WorkerSummary {
    #[serde(flatten)]
    totals: Totals,
    active_leases: i64,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct QueueActivity {
    queue: String,
    active_leases: i64,
    messages: MessageCounts,
    max_lag_seconds: f64,
}

/// `GET /api/v1/analytics/worker-metrics`: leases and lag per queue.
pub fn worker_metrics(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    permit_rates(request)?;
    let window = parse_window(request)?;
    Ok(query::boxed(move |context| {
        let (totals, queues) = load_worst_queues(context)?;
        let time_series = series(context, window);
        Ok(JsonResponse::ok(&WorkerMetrics {
            header: SeriesHeader::new(window, time_series.len()),
            summary: WorkerSummary { totals, active_leases: totals.leases },
            time_series,
            workers: workers(context),
            capped: totals.queues > queues.len() as i64,
            queues,
        }))
    }))
}

/// Returns the totals of all queues, and as many queues as a response may hold.
fn load_worst_queues(context: &mut QueryContext<'_>) -> QueryResult<(Totals, Vec<QueueActivity>)> {
    let queues_max = context.monitored_queues_max();
    let mut totals = Totals::default();
    let mut worst = BTreeMap::new();
    let selector = QueueSelector { with_time_lag: true, ..QueueSelector::default() };
    visit_sums(context, selector, Grouping::Queue, |sums| {
        totals.add(&sums);
        let bytes = size_of::<QueueActivity>() + sums.key.len();
        let rank = (Reverse(sums.messages.pending + sums.messages.dead_letter), totals.queues);
        let queue = QueueActivity {
            queue: sums.key,
            active_leases: sums.leases,
            messages: sums.messages,
            max_lag_seconds: seconds(sums.time_lag_us.max),
        };
        worst.insert(rank, queue);
        if worst.len() <= queues_max {
            return bytes;
        }
        worst.pop_last();
        0
    })?;
    let mut queues = Vec::from_iter(worst.into_values());
    queues.sort_unstable_by(|left, right| left.queue.cmp(&right.queue));
    Ok((totals, queues))
}

#[derive(Serialize, JsonSchema)]
struct NamespaceList {
    namespaces: Vec<NamespaceTotals>,
    #[serde(flatten)]
    next_page: Option<NextPage>,
}

#[derive(Serialize, JsonSchema)]
struct NamespaceTotals {
    namespace: String,
    #[serde(flatten)]
    totals: Totals,
}

/// `GET /api/v1/resources/namespaces`: totals per namespace.
pub fn namespaces(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let page = Page::parse(request, i64::MAX)?;
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    Ok(query::boxed(move |context| {
        let (rows, next_page) = totals_by(context, "namespace", &page, patterns.as_deref())?;
        let rows =
            rows.into_iter().map(|(namespace, totals)| NamespaceTotals { namespace, totals });
        Ok(JsonResponse::ok(&NamespaceList { namespaces: rows.collect(), next_page }))
    }))
}

#[derive(Serialize, JsonSchema)]
struct TaskList {
    tasks: Vec<TaskTotals>,
    #[serde(flatten)]
    next_page: Option<NextPage>,
}

#[derive(Serialize, JsonSchema)]
struct TaskTotals {
    task: String,
    #[serde(flatten)]
    totals: Totals,
}

/// `GET /api/v1/resources/tasks`: totals per task.
pub fn tasks(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    let page = Page::parse(request, i64::MAX)?;
    let patterns = NameFilter::statistics(request, Class::Durable).patterns();
    Ok(query::boxed(move |context| {
        let (rows, next_page) = totals_by(context, "task", &page, patterns.as_deref())?;
        let rows = rows.into_iter().map(|(task, totals)| TaskTotals { task, totals });
        Ok(JsonResponse::ok(&TaskList { tasks: rows.collect(), next_page }))
    }))
}

/// Returns one page of the totals by `column`, which is `namespace` or `task`. It examines only the
/// queues of that page.
fn totals_by(
    context: &mut QueryContext<'_>,
    column: &'static str,
    page: &Page,
    patterns: Option<&[String]>,
) -> QueryResult<(BTreeMap<String, Totals>, Option<NextPage>)> {
    let limit = page.limit.min(context.monitored_queues_max() as i64);
    let after = page.after.as_deref().unwrap_or("");
    let range = &context.query_statistics(
        include_str!("../sql/label_range.sql"),
        &[&context.tenant_uuid(), &column, &after, &limit, &page.offset, &patterns],
    )?[0];
    let mut totals = BTreeMap::<String, Totals>::new();
    let (Some(first), Some(last)) = (range.try_get("first")?, range.try_get("last")?) else {
        return Ok((totals, None));
    };
    let labels = Some(LabelRange { column, first, last });
    let selector = QueueSelector { labels, patterns, ..QueueSelector::default() };
    visit_sums(context, selector, Grouping::Label, |sums| {
        let mut bytes = 0;
        let entry = totals.entry(sums.key.clone()).or_insert_with_key(|label| {
            bytes = size_of::<(String, Totals)>() + label.len();
            Totals::default()
        });
        entry.add(&sums);
        bytes
    })?;
    let mut next_page = range.try_get::<_, bool>("has_more")?.then(|| NextPage::after(last));
    // Queues that were created since the range was read may have added to it.
    while totals.len() as i64 > limit {
        totals.pop_last();
        next_page = totals.last_key_value().map(|(label, _)| NextPage::after(label));
    }
    Ok((totals, next_page))
}

#[derive(Serialize, JsonSchema)]
struct Refreshed {
    success: bool,
    refreshed: bool,
}

/// `POST /api/v1/stats/refresh`: discards the tenant's cached statistics on this broker.
pub fn refresh(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    if let Some(scope) = request.principal.scope() {
        scope.permit_all(Class::Durable, Action::Manage)?;
    }
    Ok(query::boxed(|context| {
        context.invalidate_cache();
        Ok(JsonResponse::ok(&Refreshed { success: true, refreshed: true }))
    }))
}

const TOTALS_BOUNDS: &str = "Visits all queues of the tenant, for at most 30 s, in steps that have \
    the limits and samples of the queue listing.";
const LABELS_BOUNDS: &str = "Returns at most as many rows as the broker monitors queues: from 1,024 \
    to 131,072, depending on `QUEEN_MEMORY_BYTES`. Visits their queues like the totals.";
const ACTIVITY_BOUNDS: &str = "Returns at most as many queues as the broker monitors: from 1,024 to \
    131,072, depending on `QUEEN_MEMORY_BYTES`. Visits all queues like the totals.";

pub const GET: Doc =
    Doc::new(Tag::Statistics, "Get totals and lag").returns::<Overview>().bounds(TOTALS_BOUNDS);
pub const NAMESPACES: Doc = Doc::new(Tag::Statistics, "List namespaces")
    .query::<PageQuery>()
    .returns::<NamespaceList>()
    .bounds(LABELS_BOUNDS);
pub const TASKS: Doc = Doc::new(Tag::Statistics, "List tasks")
    .query::<PageQuery>()
    .returns::<TaskList>()
    .bounds(LABELS_BOUNDS);
pub const STATUS: Doc = Doc::new(Tag::Statistics, "Get totals and throughput")
    .query::<SeriesParams>()
    .returns::<Status>()
    .bounds(TOTALS_BOUNDS);
pub const ANALYTICS: Doc = Doc::new(Tag::Statistics, "Get message rates")
    .query::<SeriesParams>()
    .returns::<Analytics>()
    .bounds("Reads a series of fixed length from the leader's memory.");
pub const WORKER_METRICS: Doc = Doc::new(Tag::Statistics, "Get queue activity")
    .query::<SeriesParams>()
    .returns::<WorkerMetrics>()
    .bounds(ACTIVITY_BOUNDS);
pub const REFRESH: Doc = Doc::new(Tag::Statistics, "Clear cached statistics")
    .returns::<Refreshed>()
    .bounds("Does no database work that depends on the stored data.");
