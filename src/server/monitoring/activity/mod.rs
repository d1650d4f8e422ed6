//! The `/api/v1/activity` routes: the queues, topics and services with their rates, and what needs attention.
//!
//! `sampler` keeps a [`Snapshot`] of the queues that this broker owns or leads. A request goes to
//! every broker, which computes an [`ActivityPart`] from its snapshot. The broker that received the
//! request merges the parts, even if there is only one.

pub(crate) mod attention;
pub(crate) mod listing;
mod paging;
mod queue;
mod rules;
mod sampler;
pub(crate) mod services;

pub(super) use queue::QueueClass;
pub(super) use sampler::{Snapshot, run};

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::Monitor;
use crate::monitoring::BrokerView;
use queen_api::timestamp::Timestamp;
use queen_api::{ApiError, JsonResponse, Request};
use queen_auth::Scope;
use queen_ephemeral::registry::QueueRegistry;
use queen_http::EncodedResponse;
use queen_metrics::lock;
use queen_types::{RequestError, TenantId};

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
    pub(crate) fn merge(&self, brokers: &[String], responses: &[EncodedResponse]) -> JsonResponse {
        match &self.report {
            Report::Queues(selection) => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                JsonResponse::ok(&listing::merge(selection, parts, unreachable))
            }
            Report::Services(selection) => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                JsonResponse::ok(&services::listing::merge(selection, parts, unreachable))
            }
            Report::Attention { per_kind } => {
                let (parts, unreachable) = parse_parts(brokers, responses);
                JsonResponse::ok(&attention::merge(*per_kind, parts, &unreachable))
            }
        }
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
    monitor: Arc<Monitor>,
    registry: Arc<QueueRegistry>,
    tenant: TenantId,
    request: ActivityRequest,
    /// The problems of the broker itself, which only a core can read.
    broker_items: Vec<attention::Item>,
}

impl ActivityPart {
    /// Wakes the samplers if nobody was watching.
    ///
    /// # Errors
    /// 429 if the tenant has too many requests in progress.
    pub(crate) fn begin(
        monitor: Arc<Monitor>,
        registry: Arc<QueueRegistry>,
        broker: &BrokerView<'_>,
        tenant: TenantId,
        request: ActivityRequest,
    ) -> Result<ActivityPart, ApiError> {
        if monitor.activity_requests.count(&tenant) >= REQUESTS_MAX {
            return Err(TOO_MANY_REQUESTS.into());
        }
        monitor.activity_requests.add(tenant, 1);
        if !matches!(request.report, Report::Services(_)) {
            monitor.demand.record_view();
        }
        let broker_items = match &request.report {
            Report::Queues(_) | Report::Services(_) => Vec::new(),
            Report::Attention { .. } => {
                let shows_counts = !broker.has_tenancy && request.scope.is_none();
                rules::broker_items(broker, shows_counts)
            }
        };
        Ok(ActivityPart { monitor, registry, tenant, request, broker_items })
    }

    /// Whether the samplers have only just been woken, and have not delivered yet.
    pub(crate) fn should_wait(&self) -> bool {
        let snapshot = self.monitor.activity.load();
        !matches!(self.request.report, Report::Services(_))
            && snapshot.sampled_at(self.request.includes_durable()).is_none()
            && !snapshot.is_storage_overdue()
    }

    pub(crate) fn queue_count(&self) -> usize {
        let snapshot = self.monitor.activity.load();
        QueueClass::ALL.iter().map(|&class| snapshot.queues(self.tenant, class).len()).sum()
    }

    /// Takes time in proportion to [`Self::queue_count`].
    pub(crate) fn compute(mut self) -> JsonResponse {
        let snapshot = self.monitor.activity.load_full();
        let broker_items = std::mem::take(&mut self.broker_items);
        match &self.request.report {
            Report::Queues(selection) => {
                JsonResponse::ok(&listing::part(&self, &snapshot, selection))
            }
            Report::Services(selection) => {
                let part = services::listing::part(&self, &lock(&self.monitor.services), selection);
                JsonResponse::ok(&part)
            }
            Report::Attention { per_kind } => {
                JsonResponse::ok(&attention::part(&self, &snapshot, *per_kind, broker_items))
            }
        }
    }
}

impl Drop for ActivityPart {
    fn drop(&mut self) {
        self.monitor.activity_requests.add(self.tenant, -1);
    }
}
