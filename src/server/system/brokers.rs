//! `GET /api/v1/cluster`: the brokers, as seen from this broker.

use schemars::JsonSchema;
use serde::Serialize;

use crate::monitoring::BrokerView;
use queen_api::JsonResponse;
use queen_api::openapi::{Doc, Tag};
use queen_cluster::{BrokerStatus, DepartedBroker};

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct ClusterBrokers {
    /// Oldest first. Empty without a database.
    members: Vec<BrokerStatus>,
    /// Former brokers whose spools have not been replayed.
    departed: Vec<DepartedBroker>,
    /// What this broker waits for. Absent unless it is stopping.
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_reason: Option<String>,
}

pub(crate) fn list(broker: &BrokerView<'_>) -> JsonResponse {
    let stop_reason = broker.status.stop_reason();
    let mut members = broker.owner_client.brokers();
    // A broker without peers keeps its queues while it waits, so its view does not show the stop.
    for member in &mut members {
        member.is_stopping |= member.is_local && stop_reason.is_some();
    }
    JsonResponse::ok(&ClusterBrokers { members, departed: broker.cluster.departed(), stop_reason })
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "List the brokers of the cluster")
    .returns::<ClusterBrokers>()
    .bounds("Reads one entry per current or departed broker from memory.");
