//! Liveness and readiness probes for orchestrators. Neither waits for PostgreSQL.

use schemars::JsonSchema;
use serde::Serialize;

use crate::monitoring::{BrokerView, FIXED_REPORT};
use crate::status::Database;
use queen_api::JsonResponse;
use queen_api::openapi::{Doc, Tag};
use queen_cluster::JoinState;

#[derive(Serialize, JsonSchema)]
pub(crate) struct Probe {
    /// `alive`, `starting`, `unconfirmed`, `ready`, `excluded`, `evicted`, `lapsed` or `stopping`.
    status: &'static str,
}

/// `GET /livez`. Always 200: a restart cannot repair the database, and loses ephemeral messages.
pub(crate) fn live(_: &BrokerView<'_>) -> JsonResponse {
    JsonResponse::ok(&Probe { status: "alive" })
}

/// `GET /readyz`. 503 until the catalog (stored declarations and settings) has been loaded once,
/// which halts a rollout with wrong database settings. A later outage affects all brokers, which
/// must stay in the load balancer's rotation to buffer pushes on disk. A broker that alone has lost
/// the database is evicted, and its peers then no longer wait for its broadcast workers. A new
/// broker waits until a peer has connected to it, which halts a rollout with a wrong address.
pub(crate) fn ready(broker: &BrokerView<'_>) -> JsonResponse {
    let has_catalog =
        broker.status.catalog.is_loaded() || broker.status.get().database == Database::Off;
    let (http_status, status) = match broker.cluster.join_state() {
        _ if broker.is_stopping => (503, "stopping"),
        JoinState::Evicted => (503, "evicted"),
        JoinState::Lapsed => (503, "lapsed"),
        JoinState::Excluded => (503, "excluded"),
        JoinState::Unconfirmed => (503, "unconfirmed"),
        _ if !has_catalog => (503, "starting"),
        JoinState::Pending | JoinState::Joined | JoinState::Isolated => (200, "ready"),
    };
    JsonResponse::new(http_status, &Probe { status })
}

pub(crate) const LIVE: Doc =
    Doc::new(Tag::System, "Check liveness").returns::<Probe>().bounds(FIXED_REPORT);
pub(crate) const READY: Doc = Doc::new(Tag::System, "Check readiness")
    .returns::<Probe>()
    .or_status(503, "The broker is starting, stopping, or cut off from its cluster")
    .bounds(FIXED_REPORT);
