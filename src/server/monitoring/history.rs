//! Samples this broker's load every second, and serves it as time series.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;

use super::{Monitor, Sources};
use crate::monitoring::{BrokerState, LocalResponse};
use queen_api::openapi::{Doc, Tag};
use queen_api::series::{Point, SeriesHeader, SeriesParams, parse_window};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_metrics::{
    CoreCounters, Interval, Latencies, MessageRates, ProcessStats, lock, per_second, unix_now_us,
};

/// Rates are averages over the bucket. Other values are from its end.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct BrokerLoad {
    /// HTTP requests and session operations.
    requests_per_second: f64,
    /// Responses with a 4xx or 5xx status, and session errors.
    errors_per_second: f64,
    ephemeral: MessageRates,
    /// Counted by the leader.
    durable: MessageRates,
    /// Null if no request was timed.
    latency_ms: Option<Percentiles>,
    /// The fraction of a CPU that each shard used, including busy polling.
    core_load: Vec<f64>,
    connections: u64,
    resident_bytes: u64,
    ephemeral_bytes: u64,
    /// Messages in the spool.
    spooled: u64,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
struct Percentiles {
    p50: f64,
    p90: f64,
    p99: f64,
    max: f64,
}

/// The counters at one instant.
#[derive(Clone)]
struct Reading {
    time_us: i64,
    requests: u64,
    errors: u64,
    /// Messages pushed, popped and acked; likewise `durable`.
    ephemeral: [u64; 3],
    durable: [u64; 3],
    core_time: Vec<Duration>,
}

impl Reading {
    fn take(sources: &Sources) -> Reading {
        let metrics = &sources.metrics;
        Reading {
            time_us: unix_now_us(),
            requests: metrics.sum(CoreCounters::received_requests),
            errors: metrics.sum(CoreCounters::errors),
            ephemeral: [
                metrics.sum(|core| core.pushed.get()),
                metrics.sum(|core| core.popped.get()),
                metrics.sum(|core| core.acked.get()),
            ],
            durable: sources.status.traffic().by_verb(),
            core_time: sources.metrics.cores().iter().map(|core| core.cpu_time()).collect(),
        }
    }
}

/// A bucket that is still being filled.
struct OpenBucket {
    start: Reading,
    latencies: Latencies,
}

impl OpenBucket {
    fn new(start: &Reading) -> OpenBucket {
        OpenBucket { start: start.clone(), latencies: Latencies::default() }
    }

    fn load_until(&self, end: &Reading, sources: &Sources) -> BrokerLoad {
        let start = &self.start;
        let latencies = &self.latencies.0;
        let period_us = (end.time_us - start.time_us).max(1);
        let rates = |start: [u64; 3], end: [u64; 3]| {
            // A delivery that is requeued may be subtracted from the totals.
            MessageRates::new(
                std::array::from_fn(|verb| end[verb].saturating_sub(start[verb])),
                period_us,
            )
        };
        let load = |(start, end): (&Duration, &Duration)| {
            let permille = end.saturating_sub(*start).as_nanos() as i64 / period_us;
            permille.min(1_000) as f64 / 1e3
        };
        let [p50, p90, p99, max] =
            [0.5, 0.9, 0.99, 1.0].map(|rank| latencies.value_at_quantile(rank) as f64 / 1e3);
        BrokerLoad {
            requests_per_second: per_second(end.requests - start.requests, period_us),
            errors_per_second: per_second(end.errors - start.errors, period_us),
            ephemeral: rates(start.ephemeral, end.ephemeral),
            durable: rates(start.durable, end.durable),
            latency_ms: (!latencies.is_empty()).then_some(Percentiles { p50, p90, p99, max }),
            core_load: start.core_time.iter().zip(&end.core_time).map(load).collect(),
            connections: sources.metrics.sum(CoreCounters::open_connections),
            resident_bytes: ProcessStats::read().resident_bytes,
            ephemeral_bytes: sources.registry.broker().used(),
            spooled: sources.status.spooled().0,
        }
    }
}

pub(crate) fn sampler(monitor: &Monitor, sources: &Sources) -> impl FnMut() {
    let start = Reading::take(sources);
    let mut buckets = Interval::ALL.map(|interval| (interval, OpenBucket::new(&start)));
    move || {
        let now = Reading::take(sources);
        let mut latencies = Latencies::default();
        for core in sources.metrics.cores() {
            latencies.0 += core.responses.take_latencies().0;
        }
        for (interval, bucket) in &mut buckets {
            bucket.latencies.0 += &latencies.0;
            let load = bucket.load_until(&now, sources);
            *lock(&monitor.history).current(*interval, bucket.start.time_us) = load;
            if interval.start_us(now.time_us) > bucket.start.time_us {
                *bucket = OpenBucket::new(&now);
            }
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SystemMetrics<'a> {
    #[serde(flatten)]
    header: SeriesHeader,
    /// Only the broker that responds.
    replicas: [Replica<'a>; 1],
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Replica<'a> {
    id: &'a str,
    time_series: Vec<Point<BrokerLoad>>,
}

/// `GET /api/v1/analytics/system-metrics`. The series cover all tenants.
pub(crate) fn system_metrics(
    broker: &BrokerState,
    request: &Request<'_>,
) -> Result<LocalResponse, ApiError> {
    request.principal.require_all_tenants()?;
    let window = parse_window(request)?;
    let history = lock(&broker.monitor.history);
    let time_series = Vec::from_iter(window.starts_us().filter_map(|start_us| {
        let values = history.get(window.interval, start_us)?.clone();
        Some(Point { timestamp: Timestamp(start_us), values })
    }));
    drop(history);
    let response = SystemMetrics {
        header: SeriesHeader::new(window, time_series.len()),
        replicas: [Replica { id: &broker.cluster.incarnation, time_series }],
    };
    Ok(LocalResponse::json(JsonResponse::ok(&response).body))
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "Get the load history")
    .query::<SeriesParams>()
    .returns::<SystemMetrics<'_>>()
    .bounds("Reads at most 300 points from memory, within `QUEEN_CONNECTION_BUFFER_BYTES`.");
