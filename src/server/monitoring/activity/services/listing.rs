//! `GET /api/v1/activity/services`: searches and sorts the services, and adds up their calls.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::{Value, to_raw_value};

use super::ServiceTable;
use super::service::{CallHistory, ServiceActivity};
use crate::monitoring::activity::paging::Paging;
use crate::monitoring::activity::{ActivityPart, ActivityRequest, Report, earliest};
use queen_api::nesting::is_deeper_than;
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, Request};
use queen_auth::{Access, Action, Class};
use queen_messaging::types::{RunningCall, WorkerReport, WorkerTotals};
use queen_metrics::{
    CallOutcome, CallStats, CallTally, Interval, KeyChoices, Percentiles, per_second,
};
use queen_types::QueueClass;
use queen_types::limits::NESTING_MAX;

const WORKERS_MAX: usize = 200;

#[derive(Clone, Copy, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(inline)]
enum Sort {
    #[default]
    Rate,
    Failures,
    Latency,
    Name,
}

/// Selects the services to list.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "ServiceSelection")]
pub(in crate::monitoring::activity) struct Selection {
    /// Descending, except for `name`. The default is `rate`. `latency` is the p99 of `durationMs`.
    sort: Option<Sort>,
    /// Only names that contain this, ignoring case.
    search: Option<String>,
    /// Only this service, with its workers and its oldest running calls.
    service: Option<String>,
    /// Adds the history of `service`, or else of all services unless the token has a scope.
    interval: Option<Interval>,
    /// 50 by default. `offset` and `limit` may add up to 1,000.
    #[schemars(range(min = 1, max = 1_000))]
    limit: Option<u32>,
    #[schemars(range(max = 999))]
    offset: Option<u32>,
    #[serde(skip)]
    paging: Paging,
    /// The token may see the callers of `service`, and its error messages, which can contain any of
    /// its data.
    #[serde(skip)]
    shows_details: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(in crate::monitoring::activity) struct ServiceList {
    sampled_at: Option<Timestamp>,
    /// The number of matching services.
    total: u64,
    /// A broker has reached its limit of services with statistics, so others may be missing here
    /// and in `total`. Their calls count under `*`.
    #[serde(default)]
    capped: bool,
    /// The brokers whose services are missing.
    unreachable: Vec<String>,
    /// Of all services that the token may see.
    totals: CallRates,
    /// Oldest first, without the buckets that have no calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<Vec<CallPoint>>,
    services: Vec<ServiceRow>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CallRates {
    calls_per_second: f64,
    /// The outcome `ok`.
    successes_per_second: f64,
    /// The outcome `application_error`.
    application_errors_per_second: f64,
    /// All other outcomes but `cancelled` and `stream_cancelled`.
    failures_per_second: f64,
    /// The outcome `cancelled`.
    cancelled_per_second: f64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct CallPoint {
    timestamp: Timestamp,
    #[serde(flatten)]
    rates: CallRates,
    /// Only with the parameter `service`.
    duration_ms: Option<Percentiles>,
}

/// Rates and percentiles cover the last 10 to 20 seconds.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ServiceRow {
    /// `*` combines the services beyond the limits.
    service: String,
    /// Only workers on sessions have slots and running calls.
    workers: u64,
    slots: u64,
    avoided_workers: u64,
    running: u64,
    waiting: u64,
    #[serde(flatten)]
    rates: CallRates,
    #[schemars(with = "BTreeMap<String, f64>")]
    outcomes_per_second: BTreeMap<CallOutcome, f64>,
    /// These totals restart when the queue moves to another broker.
    #[schemars(with = "BTreeMap<String, u64>")]
    outcomes: BTreeMap<CallOutcome, u64>,
    /// Totals, like `outcomes`.
    #[serde(default)]
    keyed_calls: KeyChoices,
    wait_ms: Option<Percentiles>,
    handler_ms: Option<Percentiles>,
    /// The waiting and handler time of the calls whose handler has ended.
    duration_ms: Option<Percentiles>,
    /// From the arrival of a stream until its first part.
    first_part_ms: Option<Percentiles>,
    last_error: Option<LastError>,
    /// Only with the parameter `service`, and for an admin that may `manage` its queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_handler_error: Option<LastHandlerError>,
    /// Only with the parameter `service`. At most 200: avoided workers first, and then by failures,
    /// cancellations and handler time.
    #[serde(skip_serializing_if = "Option::is_none")]
    worker_list: Option<Vec<WorkerRow>>,
    /// Only with the parameter `service`. The 20 oldest running calls, oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_calls: Option<Vec<CallRow>>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "RunningCall")]
struct CallRow {
    /// The time since its arrival at the service, when it was sampled.
    age_ms: u64,
    /// The `id` of its worker.
    worker: String,
    /// The name and address of the worker's client.
    worker_client: Option<String>,
    /// The name and address of the caller's client, or `HTTP`. Only for an admin that may `manage`
    /// the queue, and once the call is half a second old.
    caller: Option<String>,
    /// The subject of the caller's token, likewise.
    subject: Option<String>,
    /// The parts that the worker has sent, if the call is a stream.
    parts: Option<u32>,
    /// It has been cancelled or has timed out, but its handler has not ended.
    cancelled: bool,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
struct LastError {
    outcome: CallOutcome,
    /// The code of an application error or of an overload, or else the outcome.
    code: String,
    timestamp: Timestamp,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
struct LastHandlerError {
    /// At most 512 bytes. It can contain text from callers, so escape it.
    message: String,
    timestamp: Timestamp,
}

#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct WorkerRow {
    id: String,
    /// The name and address of its client.
    client: Option<String>,
    label: Option<Value>,
    subject: Option<String>,
    /// It gets fewer calls, or only trial calls, because its recent calls failed or timed out
    /// while those of other workers succeeded.
    avoided: bool,
    slots: u32,
    running: u32,
    #[serde(flatten)]
    rates: CallRates,
    calls: u64,
    failures: u64,
    handler_mean_ms: Option<f64>,
}

pub(crate) fn decode(request: &Request<'_>) -> Result<ActivityRequest, ApiError> {
    let mut selection: Selection = request.query()?;
    selection.search = selection.search.map(|text| text.to_lowercase());
    selection.paging = Paging::new(selection.offset, selection.limit)?;
    selection.shows_details = selection.service.as_ref().is_some_and(|name| {
        request.principal.level() == Access::Admin
            && request.principal.permit(Class::Ephemeral, Action::Manage, name).is_ok()
    });
    Ok(ActivityRequest::new(request, Report::Services(selection)))
}

impl CallRates {
    fn new(tally: CallTally, period_us: i64) -> CallRates {
        CallRates {
            calls_per_second: per_second(tally.calls, period_us),
            successes_per_second: per_second(tally.successes, period_us),
            application_errors_per_second: per_second(tally.application_errors, period_us),
            failures_per_second: per_second(tally.failures, period_us),
            cancelled_per_second: per_second(tally.cancelled, period_us),
        }
    }

    fn add(&mut self, other: CallRates) {
        let sum = |left: f64, right: f64| ((left + right) * 1e3).round() / 1e3;
        self.calls_per_second = sum(self.calls_per_second, other.calls_per_second);
        self.successes_per_second = sum(self.successes_per_second, other.successes_per_second);
        self.application_errors_per_second =
            sum(self.application_errors_per_second, other.application_errors_per_second);
        self.failures_per_second = sum(self.failures_per_second, other.failures_per_second);
        self.cancelled_per_second = sum(self.cancelled_per_second, other.cancelled_per_second);
    }
}

impl ServiceRow {
    fn new(
        name: &str,
        service: &ServiceActivity,
        recent: &CallStats,
        period_us: i64,
    ) -> ServiceRow {
        let rates =
            recent.outcomes.iter().map(|(outcome, count)| (outcome, per_second(count, period_us)));
        ServiceRow {
            service: name.to_owned(),
            workers: service.load.workers,
            slots: service.load.slots,
            avoided_workers: service.load.avoided_workers,
            running: service.load.running,
            waiting: service.load.waiting,
            rates: CallRates::new(recent.outcomes.tally(), period_us),
            outcomes_per_second: rates.collect(),
            outcomes: service.totals.iter().collect(),
            keyed_calls: service.choices,
            wait_ms: recent.wait.percentiles(),
            handler_ms: recent.handler.percentiles(),
            duration_ms: recent.duration.percentiles(),
            first_part_ms: recent.first_part.percentiles(),
            last_error: service.last_error.as_ref().map(|error| LastError {
                outcome: error.outcome,
                code: match (&error.code, error.outcome) {
                    (Some(code), _) => code.to_string(),
                    (None, CallOutcome::Overloaded) => "service_overloaded".to_owned(),
                    (None, outcome) => outcome.name().to_owned(),
                },
                timestamp: Timestamp(error.at.to_unix_us()),
            }),
            last_handler_error: None,
            worker_list: None,
            oldest_calls: None,
        }
    }
}

impl CallRow {
    fn new(call: &RunningCall, shows_caller: bool) -> CallRow {
        let caller = call.caller.as_ref().and_then(|name| name.get()).filter(|_| shows_caller);
        CallRow {
            age_ms: call.age.as_millis() as u64,
            worker: call.worker.id.to_string(),
            worker_client: call.worker.client.as_deref().map(str::to_owned),
            caller: caller.map(|name| name.client.as_deref().unwrap_or("HTTP").to_owned()),
            subject: caller.and_then(|name| name.subject.as_deref()).map(str::to_owned),
            parts: call.parts,
            cancelled: call.is_cancelled,
        }
    }
}

/// Returns `None` for a label that would make the whole listing unreadable for the broker that
/// merges it. A `Value` sorts its keys, which can move a reserved key to the front.
fn decode_label(label: &str) -> Option<Value> {
    let value = serde_json::from_str(label).ok()?;
    (!is_deeper_than(label, NESTING_MAX) && to_raw_value(&value).is_ok()).then_some(value)
}

fn worker_rows(service: &ServiceActivity, period_us: i64) -> Vec<WorkerRow> {
    let mut workers = Vec::from_iter(service.workers.iter().map(|it| (it, service.recent_of(it))));
    workers.sort_by_key(|(worker, it)| {
        std::cmp::Reverse((
            worker.is_avoided,
            it.tally.failures,
            it.tally.cancelled,
            handler_mean_us(worker, it),
        ))
    });
    let rows = workers.into_iter().take(WORKERS_MAX).map(|(worker, recent)| WorkerRow {
        id: worker.member.id.to_string(),
        client: worker.member.client.as_deref().map(str::to_owned),
        label: worker.member.label.as_deref().and_then(decode_label),
        subject: worker.member.subject.as_deref().map(str::to_owned),
        avoided: worker.is_avoided,
        slots: worker.slots,
        running: worker.running,
        rates: CallRates::new(recent.tally, period_us),
        calls: worker.totals.tally.calls,
        failures: worker.totals.tally.failures,
        handler_mean_ms: handler_mean_us(worker, &recent).map(|us| us as f64 / 1e3),
    });
    rows.collect()
}

/// A slow worker gets few calls, so without recent ones this uses all of them.
fn handler_mean_us(worker: &WorkerReport, recent: &WorkerTotals) -> Option<u64> {
    [recent, &worker.totals].iter().find_map(|it| it.handler_us.checked_div(it.handlers))
}

fn points(history: Option<&CallHistory>, interval: Interval, now_us: i64) -> Vec<CallPoint> {
    let buckets = history.into_iter().flat_map(|history| history.points(interval, now_us));
    Vec::from_iter(buckets.map(|(start_us, length_us, bucket)| CallPoint {
        timestamp: Timestamp(start_us),
        rates: CallRates::new(bucket.tally, length_us),
        duration_ms: bucket.duration_ms,
    }))
}

impl Selection {
    fn matches(&self, name: &str) -> bool {
        match (&self.service, &self.search) {
            (Some(only), _) => name == only,
            (None, text) => text.as_ref().is_none_or(|text| name.to_lowercase().contains(text)),
        }
    }

    fn compare(&self, left: &ServiceRow, right: &ServiceRow) -> Ordering {
        let value = |row: &ServiceRow| match self.sort.unwrap_or_default() {
            Sort::Rate => row.rates.calls_per_second,
            Sort::Failures => row.rates.failures_per_second,
            Sort::Latency => row.duration_ms.map_or(-1.0, |duration| duration.p99),
            Sort::Name => 0.0,
        };
        let mut order = value(right).total_cmp(&value(left));
        if matches!(self.sort, Some(Sort::Failures)) {
            // Most services have no failures.
            let (left, right) = (left.rates, right.rates);
            order = order.then(right.cancelled_per_second.total_cmp(&left.cancelled_per_second));
            order = order.then(right.calls_per_second.total_cmp(&left.calls_per_second));
        }
        order.then_with(|| left.service.cmp(&right.service))
    }
}

pub(in crate::monitoring::activity) fn part(
    part: &ActivityPart,
    table: &ServiceTable,
    selection: &Selection,
) -> ServiceList {
    let now_us = table.time_us;
    let is_visible = |name: &str| part.request.reveals(QueueClass::Ephemeral, name);
    let (mut totals, mut services) = (CallRates::default(), Vec::new());
    for (name, service) in
        table.owned(part.tenant, &part.broker.registry).filter(|(name, _)| is_visible(name))
    {
        let (recent, period_us) = (service.recent(), service.recent_us(now_us));
        totals.add(CallRates::new(recent.outcomes.tally(), period_us));
        if selection.matches(name) {
            let worker_list = selection.service.as_ref().map(|_| worker_rows(service, period_us));
            let error = service.last_handler_error.as_ref().filter(|_| selection.shows_details);
            let calls = service.oldest_calls.iter();
            let calls = calls.map(|call| CallRow::new(call, selection.shows_details));
            services.push(ServiceRow {
                oldest_calls: selection.service.as_ref().map(|_| calls.collect()),
                last_handler_error: error.map(|(message, at)| LastHandlerError {
                    message: message.to_string(),
                    timestamp: Timestamp(at.to_unix_us()),
                }),
                worker_list,
                ..ServiceRow::new(name, service, &recent, period_us)
            });
        }
    }
    let total = services.len() as u64;
    selection.paging.keep_to_end(&mut services, |left, right| selection.compare(left, right));
    // A service that has moved still has its earlier history here.
    let tenant = table.tenants.get(&part.tenant);
    let history = selection.interval.and_then(|interval| {
        let history = match &selection.service {
            Some(name) if is_visible(name) => {
                tenant.and_then(|it| it.by_name.get(&**name)?.history.as_deref())
            }
            None if part.request.scope.is_none() => tenant.and_then(|it| it.history.as_deref()),
            _ => return None,
        };
        Some(points(history, interval, now_us))
    });
    let sampled_at = Some(Timestamp(now_us));
    let capped = table.is_capped(part.tenant);
    ServiceList { sampled_at, total, capped, unreachable: Vec::new(), totals, history, services }
}

pub(in crate::monitoring::activity) fn merge(
    selection: &Selection,
    parts: Vec<ServiceList>,
    unreachable: Vec<String>,
) -> ServiceList {
    let sampled_at = earliest(parts.iter().map(|part| part.sampled_at));
    let capped = parts.iter().any(|part| part.capped);
    let (mut total, mut totals) = (0, CallRates::default());
    let mut history = None::<BTreeMap<Timestamp, CallPoint>>;
    let mut services = Vec::new();
    for part in parts {
        total += part.total;
        totals.add(part.totals);
        if let Some(points) = part.history {
            let history = history.get_or_insert_default();
            for point in points {
                let sum = history.entry(point.timestamp);
                sum.and_modify(|sum| sum.rates.add(point.rates)).or_insert(point);
            }
        }
        services.extend(part.services);
    }
    selection.paging.keep_page(&mut services, |left, right| selection.compare(left, right));
    let history = history.map(|points| points.into_values().collect());
    ServiceList { sampled_at, total, capped, unreachable, totals, history, services }
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "List services by activity")
    .query::<Selection>()
    .returns::<ServiceList>()
    .bounds(
        "Each broker examines at most 2,000 services of the tenant on an offload thread, and returns \
         at most 1,000. A tenant may have 64 activity requests in progress.",
    );
