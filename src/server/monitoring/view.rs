//! The input and the output of the routes about the broker itself.

use std::rc::Rc;

use bytes::Bytes;

use super::Monitor;
use crate::{EngineHandle, Status};
use queen_api::JSON;
use queen_cluster::{Cluster, LeaderClient, OwnerClient};
use queen_durable::query::QueryHandle;
use queen_ephemeral::registry::QueueRegistry;
use queen_metrics::MetricsRegistry;
use queen_types::{BufferBudgets, PauseTarget};

/// The `Doc::bounds` of a route that reports a few values.
pub(crate) const FIXED_REPORT: &str = "Reads a fixed number of values from memory.";

/// What these routes may read of the broker, as seen from the core that serves the request.
pub(crate) struct BrokerView<'a> {
    pub(crate) status: &'a Status,
    pub(crate) registry: &'a QueueRegistry,
    pub(crate) cluster: &'a Cluster,
    /// This core's links to the leaders, by log group.
    pub(crate) leader_clients: &'a [Rc<LeaderClient>],
    /// This core's links to the other brokers.
    pub(crate) owner_client: &'a OwnerClient,
    /// `None` without a database.
    pub(crate) queries: Option<&'a QueryHandle>,
    pub(crate) engine: Option<&'a EngineHandle>,
    pub(crate) metrics: &'a MetricsRegistry,
    pub(crate) monitor: &'a Monitor,
    pub(crate) budgets: &'a BufferBudgets,
    pub(crate) network: &'a queen_net::Settings,
    /// Returns the index, method and pattern of each route.
    pub(crate) route_labels: fn() -> Vec<(u8, &'static str, &'static str)>,
    pub(crate) is_stopping: bool,
    pub(crate) has_tenancy: bool,
    pub(crate) has_authentication: bool,
}

impl BrokerView<'_> {
    /// The pause switches that are set.
    pub(crate) fn paused(&self) -> Vec<PauseTarget> {
        let durable = self.status.durable.pauses();
        let is_paused = |target: &PauseTarget| match target {
            PauseTarget::Ephemeral => self.registry.paused(),
            PauseTarget::Push => durable.pushes,
            PauseTarget::Pop => durable.pops,
            PauseTarget::Kv => durable.kv,
            PauseTarget::TimerScheduling => durable.timer_scheduling,
            PauseTarget::TimerFiring => durable.timer_firing,
        };
        PauseTarget::ALL.into_iter().filter(is_paused).collect()
    }
}

/// A 200 response.
pub(crate) struct LocalResponse {
    pub(crate) content_type: &'static str,
    pub(crate) body: Bytes,
}

impl LocalResponse {
    pub(crate) fn json(body: Bytes) -> LocalResponse {
        LocalResponse { content_type: JSON, body }
    }
}
