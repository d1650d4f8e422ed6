//! The input and the output of the routes about the broker itself.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use super::Monitor;
use crate::{EngineHandle, Status};
use queen_api::JSON;
use queen_cluster::{Cluster, LeaderClient, OwnerClient};
use queen_durable::query::QueryHandle;
use queen_ephemeral::registry::QueueRegistry;
use queen_messaging::SharedMessaging;
use queen_metrics::MetricsRegistry;
use queen_types::{BufferBudgets, PauseTarget, RequestError, TenantId};

/// The `Doc::bounds` of a route that reports a few values.
pub(crate) const FIXED_REPORT: &str = "Reads a fixed number of values from memory.";

/// Per tenant and broker. Each uses two file descriptors while it waits.
const REPORTS_MAX: usize = 64;

const TOO_MANY_REPORTS: RequestError = RequestError::Overloaded {
    text: "too many requests for metrics or listings are in progress (limit 64); retry shortly",
};

/// The state of the broker that these routes can read on any thread.
pub(crate) struct BrokerState {
    pub(crate) status: Arc<Status>,
    pub(crate) registry: Arc<QueueRegistry>,
    pub(crate) messaging: Arc<SharedMessaging>,
    pub(crate) cluster: Arc<Cluster>,
    /// `None` without a database.
    pub(crate) queries: Option<QueryHandle>,
    pub(crate) engine: Option<EngineHandle>,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) budgets: BufferBudgets,
    pub(crate) network: queen_net::Settings,
    pub(crate) admitted_connections: queen_net::ConnectionCount,
    /// Returns the index, method and pattern of each route.
    pub(crate) route_labels: fn() -> Vec<(u8, &'static str, &'static str)>,
    pub(crate) has_tenancy: bool,
    pub(crate) has_authentication: bool,
}

/// Adds the state that only the core that serves the request can read.
#[derive(derive_more::Deref)]
pub(crate) struct BrokerView<'a> {
    #[deref(forward)]
    pub(crate) state: &'a BrokerState,
    /// This core's links to the leaders, by log group.
    pub(crate) leader_clients: &'a [Rc<LeaderClient>],
    /// This core's links to the other brokers.
    pub(crate) owner_client: &'a OwnerClient,
    pub(crate) is_stopping: bool,
    pub(crate) max_body_bytes: u64,
}

impl BrokerState {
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
        PauseTarget::ALL.iter().copied().filter(is_paused).collect()
    }
}

/// Counts a report that waits for an offload thread or is being rendered.
pub(crate) struct ReportCharge {
    monitor: Arc<Monitor>,
    tenant: Option<TenantId>,
}

impl ReportCharge {
    /// `tenant` is `None` for an anonymous client.
    pub(crate) fn acquire(
        monitor: &Arc<Monitor>,
        tenant: Option<TenantId>,
    ) -> Result<ReportCharge, RequestError> {
        if monitor.reports.count(&tenant) >= REPORTS_MAX {
            return Err(TOO_MANY_REPORTS);
        }
        monitor.reports.add(tenant, 1);
        Ok(ReportCharge { monitor: Arc::clone(monitor), tenant })
    }
}

impl Drop for ReportCharge {
    fn drop(&mut self) {
        self.monitor.reports.add(self.tenant, -1);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_reports_are_limited_apart_from_those_of_tenants() {
        let monitor = Arc::default();
        let acquire = |tenant| ReportCharge::acquire(&monitor, tenant).ok();
        let charges = Vec::from_iter((0..=REPORTS_MAX).filter_map(|_| acquire(None)));
        assert_eq!(charges.len(), REPORTS_MAX);
        assert!(acquire(Some(TenantId::DEFAULT)).is_some());
        drop(charges);
        assert!(acquire(None).is_some());
    }
}
