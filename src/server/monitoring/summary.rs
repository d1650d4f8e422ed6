//! `GET /metrics`: a JSON summary, as the SDKs expect it.

use schemars::JsonSchema;
use serde::Serialize;

use super::prometheus;
use crate::monitoring::{BrokerState, LocalResponse};
use queen_api::openapi::{Doc, Tag};
use queen_api::write_json::thousandths;
use queen_api::{ApiError, JsonResponse, Request};
use queen_durable::query::{PoolUsage, QueryHandle};
use queen_metrics::{CoreCounters, ProcessStats};

/// Counters are totals since startup, over both storage classes.
#[derive(Serialize, JsonSchema)]
struct Metrics {
    #[serde(rename = "uptime")]
    uptime_s: u64,
    requests: RequestMetrics,
    messages: MessageMetrics,
    memory: MemoryMetrics,
    cpu: CpuMetrics,
    database: PoolUsage,
}

#[derive(Serialize, JsonSchema)]
struct RequestMetrics {
    total: u64,
    /// Requests per second, averaged since startup.
    rate: serde_json::Number,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct MessageMetrics {
    pushed: u64,
    /// Includes redeliveries.
    popped: u64,
    acked: u64,
    dropped: u64,
    /// Payload bytes currently in ephemeral queues.
    held_bytes: u64,
}

#[derive(Serialize, JsonSchema)]
struct MemoryMetrics {
    /// Resident set size in bytes.
    rss: u64,
}

/// CPU time in microseconds.
#[derive(Serialize, JsonSchema)]
struct CpuMetrics {
    user: u64,
    system: u64,
}

/// Returns the summary, or Prometheus text if `Accept` lists a text format and not JSON.
pub(crate) fn metrics(
    broker: &BrokerState,
    request: &Request<'_>,
) -> Result<LocalResponse, ApiError> {
    let accepts = |media_type: &str| {
        let mut headers = request.headers("accept").map(<[u8]>::to_ascii_lowercase);
        headers.any(|header| memchr::memmem::find(&header, media_type.as_bytes()).is_some())
    };
    if (accepts("text/plain") || accepts("application/openmetrics-text"))
        && !accepts("application/json")
    {
        return prometheus::public(broker, request);
    }
    Ok(LocalResponse::json(summary(broker).body))
}

fn summary(broker: &BrokerState) -> JsonResponse {
    let metrics = &broker.metrics;
    let process = ProcessStats::read();
    let database = broker.status.traffic();
    JsonResponse::ok(&Metrics {
        uptime_s: broker.metrics.uptime().as_secs(),
        requests: RequestMetrics {
            total: metrics.sum(CoreCounters::received_requests),
            rate: thousandths((broker.metrics.request_rate() * 1_000.0) as u64),
        },
        messages: MessageMetrics {
            pushed: metrics.sum(|core| core.pushed.get()) + database.pushed,
            popped: metrics.sum(|core| core.popped.get()) + database.popped,
            acked: metrics.sum(|core| core.acked.get()) + database.settled,
            dropped: metrics.sum(|core| core.dropped_bounds.get())
                + metrics.sum(|core| core.dropped_ttl.get())
                + metrics.sum(|core| core.dropped_retry.get())
                + metrics.sum(|core| core.dropped_abandoned.get()),
            held_bytes: broker.registry.broker().used(),
        },
        memory: MemoryMetrics { rss: process.resident_bytes },
        cpu: CpuMetrics {
            user: (process.cpu_user_s * 1e6) as u64,
            system: (process.cpu_system_s * 1e6) as u64,
        },
        database: broker.queries.as_ref().map(QueryHandle::usage).unwrap_or_default(),
    })
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "Get metrics")
    .note("`Accept` selects the format.")
    .returns::<Metrics>()
    .returns_text("application/openmetrics-text")
    .bounds(prometheus::BOUNDS);
