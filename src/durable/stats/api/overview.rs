//! Routes that aggregate all queues of a tenant.
//!
//! Time series come from the memory of the leader, and count the messages that it has committed.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::Serialize;

use super::seconds;
use crate::query::api::{NameFilter, Page, PageQuery};
use crate::query::totals::Lag;
use crate::query::{self, Query, QueryContext, QueryResult};
use crate::stats::store::{MessageCounts, QueueSelector, QueueStats};
use queen_api::openapi::{Doc, Tag};
use queen_api::series::{Point, SeriesHeader, SeriesParams, parse_window};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::{Action, Class};
use queen_metrics::{Interval, MessageRates, Window, unix_now_us};

/// Queues per statement. Their rows are several times as large as their [`QueueFigures`].
const PAGE_QUEUES: usize = 5_000;

/// The part of [`QueueStats`] that is kept for every queue of the tenant.
struct QueueFigures {
    name: String,
    namespace: String,
    task: String,
    computed_us: i64,
    partitions: i64,
    partitions_pending: i64,
    leases: i64,
    messages: MessageCounts,
    time_lag_us: Lag,
    offset_lag: Lag,
    is_partial: bool,
}

impl From<QueueStats> for QueueFigures {
    fn from(stats: QueueStats) -> QueueFigures {
        QueueFigures {
            name: stats.name,
            namespace: stats.namespace,
            task: stats.task,
            computed_us: stats.computed_us,
            partitions: stats.totals.partitions,
            partitions_pending: stats.totals.partitions_pending,
            leases: stats.totals.leases,
            messages: stats.messages,
            time_lag_us: stats.totals.time_lag_us,
            offset_lag: stats.totals.pending,
            is_partial: stats.sampling.is_some_and(|sampling| sampling.partial),
        }
    }
}

/// Loads every queue that `selector` selects, a page at a time.
fn load_all(
    context: &mut QueryContext<'_>,
    selector: QueueSelector<'_>,
) -> QueryResult<Vec<QueueFigures>> {
    let mut queues: Vec<QueueFigures> = Vec::new();
    loop {
        let after = queues.last().map(|queue| queue.name.as_str());
        let page = QueueSelector { after, limit: Some(PAGE_QUEUES as i64), ..selector };
        let page = page.load(context)?;
        let is_last = page.len() < PAGE_QUEUES;
        for queue in page {
            let name_bytes = queue.name.len() + queue.namespace.len() + queue.task.len();
            context.reserve(size_of::<QueueFigures>() + name_bytes)?;
            queues.push(queue.into());
        }
        if is_last {
            return Ok(queues);
        }
    }
}

/// Message rates are counted per tenant, so a scope cannot filter them.
fn permit_rates(request: &Request<'_>) -> Result<(), ApiError> {
    NameFilter::statistics(request, Class::Durable).permit_all()
}

/// Totals over a set of queues.
#[derive(Clone, Copy, Default, Serialize, JsonSchema)]
struct Totals {
    queues: usize,
    partitions: i64,
    messages: MessageCounts,
    /// Present while the partitions of a large queue are counted for the first time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    #[serde(skip)]
    leases: i64,
}

impl Totals {
    fn add(&mut self, queue: &QueueFigures) {
        self.queues += 1;
        self.partial |= queue.is_partial;
        self.partitions += queue.partitions;
        self.messages += queue.messages;
        self.leases += queue.leases;
    }
}

struct TenantStats {
    queues: Vec<QueueFigures>,
    totals: Totals,
    computed_us: i64,
}

impl TenantStats {
    fn load(context: &mut QueryContext<'_>) -> QueryResult<TenantStats> {
        let selector = QueueSelector { with_time_lag: true, ..QueueSelector::default() };
        let queues = load_all(context, selector)?;
        let mut totals = Totals::default();
        queues.iter().for_each(|queue| totals.add(queue));
        let computed_us = match queues.first() {
            Some(queue) => queue.computed_us,
            None => context.now_us()?,
        };
        Ok(TenantStats { queues, totals, computed_us })
    }

    /// Counts the distinct non-empty values of a queue attribute.
    fn count_distinct(&self, attribute: fn(&QueueFigures) -> &str) -> usize {
        let values = self.queues.iter().map(attribute);
        BTreeSet::from_iter(values.filter(|value| !value.is_empty())).len()
    }

    /// Combines the lag of all queues. `convert` maps a stored value to the response's unit.
    fn lag_distribution(
        &self,
        lag: fn(&QueueFigures) -> Lag,
        convert: fn(i64) -> f64,
    ) -> Distribution {
        let lagging = || self.queues.iter().filter(|queue| queue.partitions_pending > 0);
        let partitions: i64 = lagging().map(|queue| queue.partitions_pending).sum();
        let sum: f64 = lagging().map(|queue| convert(lag(queue).sum)).sum();
        let mut averages: Vec<f64> = lagging()
            .map(|queue| convert(lag(queue).sum) / queue.partitions_pending as f64)
            .collect();
        averages.sort_by(f64::total_cmp);
        let round = |value: f64| (value * 1_000.0).round() / 1_000.0;
        Distribution {
            avg: round(sum / partitions.max(1) as f64),
            median: round(averages.get(averages.len() / 2).copied().unwrap_or(0.0)),
            min: convert(lagging().map(|queue| lag(queue).min).min().unwrap_or(0)),
            max: convert(lagging().map(|queue| lag(queue).max).max().unwrap_or(0)),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Overview {
    #[serde(flatten)]
    totals: Totals,
    namespaces: usize,
    tasks: usize,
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
        let stats = TenantStats::load(context)?;
        let seconds_window = Window::new(Interval::Second, None, None, unix_now_us());
        let (_, rates) = context.message_rates(seconds_window).pop().unwrap_or_default();
        Ok(JsonResponse::ok(&Overview {
            totals: stats.totals,
            namespaces: stats.count_distinct(|queue| &queue.namespace),
            tasks: stats.count_distinct(|queue| &queue.task),
            lag: LagSummary {
                time: stats.lag_distribution(|queue| queue.time_lag_us, seconds),
                offset: stats.lag_distribution(|queue| queue.offset_lag, |count| count as f64),
            },
            throughput: Throughput {
                ingested_per_second: rates.pushed_per_second,
                processed_per_second: rates.acked_per_second,
            },
            timestamp: Timestamp(stats.computed_us),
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
    total: usize,
    partitions: i64,
    namespaces: usize,
    tasks: usize,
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
        let stats = TenantStats::load(context)?;
        let messages = stats.totals.messages;
        let throughput = series(context, window);
        Ok(JsonResponse::ok(&Status {
            header: SeriesHeader::new(window, throughput.len()),
            stats_age: context.cache_age().as_secs(),
            partial: stats.totals.partial,
            throughput,
            workers: workers(context),
            queues: QueueCounts {
                total: stats.totals.queues,
                partitions: stats.totals.partitions,
                namespaces: stats.count_distinct(|queue| &queue.namespace),
                tasks: stats.count_distinct(|queue| &queue.task),
            },
            messages,
            leases: LeaseCounts { active: stats.totals.leases, messages: messages.processing },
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
struct WorkerMetrics<'a> {
    #[serde(flatten)]
    header: SeriesHeader,
    summary: WorkerSummary,
    time_series: Series,
    workers: [EngineSummary; 1],
    queues: Vec<QueueActivity<'a>>,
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
struct QueueActivity<'a> {
    queue: &'a str,
    active_leases: i64,
    messages: MessageCounts,
    max_lag_seconds: f64,
}

/// `GET /api/v1/analytics/worker-metrics`: leases and lag per queue.
pub fn worker_metrics(request: &Request<'_>) -> Result<Box<dyn Query>, ApiError> {
    permit_rates(request)?;
    let window = parse_window(request)?;
    Ok(query::boxed(move |context| {
        let stats = TenantStats::load(context)?;
        let queues = stats.queues.iter().map(|queue| QueueActivity {
            queue: &queue.name,
            active_leases: queue.leases,
            messages: queue.messages,
            max_lag_seconds: seconds(queue.time_lag_us.max),
        });
        let time_series = series(context, window);
        Ok(JsonResponse::ok(&WorkerMetrics {
            header: SeriesHeader::new(window, time_series.len()),
            summary: WorkerSummary { totals: stats.totals, active_leases: stats.totals.leases },
            time_series,
            workers: workers(context),
            queues: queues.collect(),
        }))
    }))
}

#[derive(Serialize, JsonSchema)]
struct NamespaceList {
    namespaces: Vec<NamespaceTotals>,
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
        let namespaces = totals_by(context, &page, patterns.as_deref(), |queue| &queue.namespace)?
            .map(|(namespace, totals)| NamespaceTotals { namespace, totals })
            .collect();
        Ok(JsonResponse::ok(&NamespaceList { namespaces }))
    }))
}

#[derive(Serialize, JsonSchema)]
struct TaskList {
    tasks: Vec<TaskTotals>,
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
        let tasks = totals_by(context, &page, patterns.as_deref(), |queue| &queue.task)?
            .map(|(task, totals)| TaskTotals { task, totals })
            .collect();
        Ok(JsonResponse::ok(&TaskList { tasks }))
    }))
}

/// Groups the queues by an attribute and returns one page of totals. Empty values are skipped.
fn totals_by(
    context: &mut QueryContext<'_>,
    page: &Page,
    patterns: Option<&[String]>,
    attribute: fn(&QueueFigures) -> &str,
) -> QueryResult<impl Iterator<Item = (String, Totals)>> {
    let mut totals: BTreeMap<String, Totals> = BTreeMap::new();
    for queue in load_all(context, QueueSelector { patterns, ..QueueSelector::default() })? {
        let value = attribute(&queue);
        if value > page.after.as_deref().unwrap_or("") {
            totals.entry(value.to_owned()).or_default().add(&queue);
        }
    }
    Ok(totals.into_iter().skip(page.offset as usize).take(page.limit as usize))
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

const TOTALS_BOUNDS: &str = "Visits all queues of the tenant, for at most \
    30 s, in steps that have the limits and samples of the queue listing. \
    Holds at most 32 MiB, which is enough for 100,000 queues with short names.";

pub const GET: Doc =
    Doc::new(Tag::Statistics, "Get totals and lag").returns::<Overview>().bounds(TOTALS_BOUNDS);
pub const NAMESPACES: Doc = Doc::new(Tag::Statistics, "List namespaces")
    .query::<PageQuery>()
    .returns::<NamespaceList>()
    .bounds(TOTALS_BOUNDS);
pub const TASKS: Doc = Doc::new(Tag::Statistics, "List tasks")
    .query::<PageQuery>()
    .returns::<TaskList>()
    .bounds(TOTALS_BOUNDS);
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
    .returns::<WorkerMetrics<'_>>()
    .bounds(TOTALS_BOUNDS);
pub const REFRESH: Doc = Doc::new(Tag::Statistics, "Clear cached statistics")
    .returns::<Refreshed>()
    .bounds("Does no database work that depends on the stored data.");
