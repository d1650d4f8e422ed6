//! `GET /api/v1/cluster`: the brokers, as seen from this broker.

use schemars::JsonSchema;
use serde::Serialize;

use crate::monitoring::BrokerView;
use queen_api::JsonResponse;
use queen_api::openapi::{Doc, Tag};
use queen_cluster::{BrokerStatus, DepartedBroker};

#[derive(Serialize, JsonSchema)]
struct ClusterBrokers {
    /// Oldest first. Empty without a database.
    members: Vec<BrokerStatus>,
    /// Former brokers whose spools have not been replayed.
    departed: Vec<DepartedBroker>,
}

pub(crate) fn list(broker: &BrokerView<'_>) -> JsonResponse {
    JsonResponse::ok(&ClusterBrokers {
        members: broker.owner_client.brokers(),
        departed: broker.cluster.departed(),
    })
}

pub(crate) const DOC: Doc = Doc::new(Tag::System, "List the brokers of the cluster")
    .returns::<ClusterBrokers>()
    .bounds("Reads one entry per current or departed broker from memory.");
