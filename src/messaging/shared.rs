//! The state that the shards of one broker share with each other and with its other threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use crate::budget::MessagingBudget;
use crate::types::ServiceReport;
use crate::worker_log::WorkerLog;
use queen_ephemeral::registry::QueueRegistry;
use queen_metrics::lock;
use queen_types::MonoTime;

/// How long calls wait for a worker after the last has left, and after a start or a change of membership.
pub const WORKER_GRACE_MS: u64 = 5_000;

/// Further reports are dropped until the monitoring has taken these.
const SERVICE_REPORTS_MAX: usize = 65_536;

#[derive(Debug)]
pub struct SharedMessaging {
    registry: Arc<QueueRegistry>,
    budget: MessagingBudget,
    workers_expected_until_us: AtomicU64,
    service_reports: Mutex<Vec<ServiceReport>>,
    worker_log: WorkerLog,
}

impl SharedMessaging {
    /// `limit_bytes` is `QUEEN_MESSAGING_MAX_BYTES`.
    pub fn new(registry: &Arc<QueueRegistry>, limit_bytes: u64) -> Arc<SharedMessaging> {
        Arc::new(SharedMessaging {
            registry: Arc::clone(registry),
            budget: MessagingBudget::new(limit_bytes, registry.has_tenancy()),
            workers_expected_until_us: AtomicU64::new(0),
            service_reports: Mutex::default(),
            worker_log: WorkerLog::default(),
        })
    }

    pub fn registry(&self) -> &Arc<QueueRegistry> {
        &self.registry
    }

    pub fn budget(&self) -> &MessagingBudget {
        &self.budget
    }

    pub fn worker_log(&self) -> &WorkerLog {
        &self.worker_log
    }

    /// Lets the calls of every service wait until `end`. Workers need time to arrive after a start or a
    /// move, so call this before [`QueueRegistry::set_placement`].
    pub fn expect_workers_until(&self, end: MonoTime) {
        self.workers_expected_until_us.fetch_max(end.as_us(), Ordering::SeqCst);
    }

    pub(crate) fn workers_expected_until(&self) -> MonoTime {
        MonoTime::from_us(self.workers_expected_until_us.load(Ordering::SeqCst))
    }

    pub(crate) fn report_service(&self, report: ServiceReport) {
        let mut reports = lock(&self.service_reports);
        if reports.len() < SERVICE_REPORTS_MAX {
            reports.push(report);
        }
    }

    /// Returns the reports since the last call, oldest first.
    pub fn take_service_reports(&self) -> Vec<ServiceReport> {
        std::mem::take(&mut lock(&self.service_reports))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use queen_ephemeral::registry::RegistryConfig;

    pub(crate) fn shared() -> Arc<SharedMessaging> {
        let registry = QueueRegistry::new(RegistryConfig {
            broker_bytes: 1_000,
            queue_bytes: 1 << 20,
            queue_length: 10_000,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 2,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        });
        SharedMessaging::new(&Arc::new(registry), 1 << 20)
    }
}
