//! The `/api/v1/activity` routes: the queues, topics and services with their rates, and what needs attention.
//!
//! `sampler` keeps a [`Snapshot`] of the queues that this broker owns or leads. A request goes to
//! every broker, which computes an [`ActivityPart`] from its snapshot. The broker that received the
//! request merges the parts, even if there is only one.

pub(crate) mod attention;
mod attention_item;
mod counts;
mod drops;
pub(crate) mod listing;
mod paging;
mod queue;
mod rules;
mod sampler;
pub(crate) mod services;

pub(super) use sampler::{Snapshot, run};

use std::sync::Arc;

use serde::de::DeserializeOwned;

use self::sampler::DurableSample;
use crate::monitoring::{BrokerState, BrokerView, health};
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Scope;
use queen_http::EncodedResponse;
use queen_metrics::lock;
use queen_types::{QueueClass, RequestError, TenantId};

/// Per tenant and broker. A part is computed even if its client has left.
const REQUESTS_MAX: usize = 64;

const TOO_MANY_REQUESTS: RequestError = RequestError::Overloaded {
    text: "too many activity requests are in progress (limit 64); retry shortly",
};

/// A decoded request to one of the routes.
pub(crate) struct ActivityRequest {
    report: Report,
    scope: Option<Arc<Scope>>,
}

enum Report {
    Queues(listing::Selection),
    Services(services::listing::Selection),
    Attention { per_kind: usize },
}

impl ActivityRequest {
    fn new(request: &Request<'_>, report: Report) -> ActivityRequest {
        ActivityRequest { report, scope: request.principal.scope().cloned() }
    }

    fn reveals(&self, class: QueueClass, name: &str) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.reveals(class.into(), name))
    }

    /// Whether the response depends on the database.
    fn includes_durable(&self) -> bool {
        match &self.report {
            Report::Queues(selection) => selection.class != Some(QueueClass::Ephemeral),
            Report::Services(_) => false,
            Report::Attention { .. } => true,
        }
    }

    /// Combines the HTTP `responses` of `brokers` into the client's response.
    pub(crate) fn merge(
        &self,
        brokers: &[String],
        responses: &[EncodedResponse],
    ) -> EncodedResponse {
        let response = match &self.report {
            Report::Queues(selection) => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                match listing::merge(selection, parts, unreachable) {
                    Ok(list) => JsonResponse::ok(&list),
                    Err(err) => return EncodedResponse::new(0, |style, out| err.write(style, out)),
                }
            }
            Report::Services(selection) => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                JsonResponse::ok(&services::listing::merge(selection, parts, unreachable))
            }
            Report::Attention { per_kind } => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                JsonResponse::ok(&attention::merge(*per_kind, parts, &unreachable))
            }
        };
        response.encode()
    }
}

/// Returns the parts, and the brokers that did not deliver one.
pub(super) fn parse_parts<T: DeserializeOwned>(
    brokers: &[String],
    responses: &[EncodedResponse],
) -> (Vec<T>, Vec<String>) {
    let mut parts = Vec::new();
    let mut unreachable = Vec::new();
    for (broker, response) in brokers.iter().zip(responses) {
        match serde_json::from_slice(&response.body()) {
            Ok(part) => parts.push(part),
            Err(_) => unreachable.push(broker.clone()),
        }
    }
    (parts, unreachable)
}

/// The earliest of the parts' times, or `None` if any part is incomplete.
fn earliest(times: impl Iterator<Item = Option<Timestamp>>) -> Option<Timestamp> {
    times.min().flatten()
}

/// This broker's share of a request in progress.
pub(crate) struct ActivityPart {
    broker: Arc<BrokerState>,
    tenant: TenantId,
    request: ActivityRequest,
    /// Only a core can read this.
    degraded_reason: Option<String>,
}

impl ActivityPart {
    /// Wakes the samplers if nobody was watching.
    ///
    /// # Errors
    /// 429 if the tenant has too many requests in progress.
    pub(crate) fn begin(
        broker: Arc<BrokerState>,
        view: &BrokerView<'_>,
        tenant: TenantId,
        request: ActivityRequest,
    ) -> Result<ActivityPart, ApiError> {
        let monitor = &broker.monitor;
        if monitor.activity_requests.count(&tenant) >= REQUESTS_MAX {
            return Err(TOO_MANY_REQUESTS.into());
        }
        monitor.activity_requests.add(tenant, 1);
        if !matches!(request.report, Report::Services(_)) {
            monitor.demand.record_view();
        }
        let is_attention = matches!(request.report, Report::Attention { .. });
        let degraded_reason =
            is_attention.then(|| health::degraded_reason(view, &view.status.get())).flatten();
        Ok(ActivityPart { broker, tenant, request, degraded_reason })
    }

    /// Whether the samplers have only just been woken, and have not delivered yet.
    pub(crate) fn should_wait(&self) -> bool {
        let snapshot = self.broker.monitor.activity.load();
        !matches!(self.request.report, Report::Services(_))
            && self.sampled_at(&snapshot).is_none()
            && !snapshot.is_storage_overdue()
    }

    fn durable_sample(&self, snapshot: &Snapshot) -> Option<DurableSample> {
        let sample = || snapshot.durable_sample(self.tenant, &self.broker.status);
        self.request.includes_durable().then(sample)
    }

    /// The time of the oldest values of this part, or `None` if some have yet to be sampled.
    fn sampled_at(&self, snapshot: &Snapshot) -> Option<Timestamp> {
        let ephemeral = snapshot.sampled_at()?;
        match self.durable_sample(snapshot) {
            Some(DurableSample::TakenAt(time)) => Some(time),
            Some(DurableSample::Loading) => None,
            Some(DurableSample::Unavailable) | None => Some(ephemeral),
        }
    }

    /// Whether the request needs durable queues, and this broker cannot supply them.
    fn lacks_durable(&self, snapshot: &Snapshot) -> bool {
        self.durable_sample(snapshot) == Some(DurableSample::Unavailable)
    }

    pub(crate) fn queue_count(&self) -> usize {
        let snapshot = self.broker.monitor.activity.load();
        QueueClass::ALL.iter().map(|&class| snapshot.queues(self.tenant, class).len()).sum()
    }

    /// Takes time in proportion to [`Self::queue_count`].
    pub(crate) fn compute(self) -> JsonResponse {
        let snapshot = self.broker.monitor.activity.load_full();
        match &self.request.report {
            Report::Queues(selection) => {
                JsonResponse::ok(&listing::part(&self, &snapshot, selection))
            }
            Report::Services(selection) => {
                let part =
                    services::listing::part(&self, &lock(&self.broker.monitor.services), selection);
                JsonResponse::ok(&part)
            }
            Report::Attention { per_kind } => {
                let shows_counts = !self.broker.has_tenancy && self.request.scope.is_none();
                let reason = self.degraded_reason.as_deref();
                let broker_items = rules::broker_items(&self.broker, reason, shows_counts);
                JsonResponse::ok(&attention::part(&self, &snapshot, *per_kind, broker_items))
            }
        }
    }
}

impl Drop for ActivityPart {
    fn drop(&mut self) {
        self.broker.monitor.activity_requests.add(self.tenant, -1);
    }
}
