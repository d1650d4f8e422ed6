//! The metrics and activity routes, and the threads that sample values for them.
//!
//! The routes read only memory, so they are fast and also respond while PostgreSQL is unavailable.

pub(crate) mod activity;
mod backlog;
pub(crate) mod connections;
mod demand;
pub(crate) mod history;
pub(crate) mod prometheus;
pub(crate) mod summary;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};

use crate::{Status, pinning};
use queen_durable::query::QueryHandle;
use queen_durable::status::SharedCounts;
use queen_ephemeral::registry::QueueRegistry;
use queen_metrics::{History, MetricsRegistry};
use queen_types::TenantId;

/// The parts of the broker that the threads sample.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) metrics: MetricsRegistry,
    pub(crate) registry: Arc<QueueRegistry>,
    pub(crate) status: Arc<Status>,
    pub(crate) queries: Option<QueryHandle>,
    /// The directories whose disk space is reported, each with its label.
    pub(crate) directories: Vec<(&'static str, PathBuf)>,
    /// `QUEEN_STALL_MS`.
    pub(crate) stall: Duration,
}

/// The sampled values, shared by all cores.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    history: Mutex<History<history::BrokerLoad>>,
    backlog: ArcSwap<backlog::Sample>,
    /// `None` while nobody needs it, and until the first pass has ended.
    storage: ArcSwapOption<backlog::StorageSample>,
    activity: ArcSwap<activity::Snapshot>,
    /// Cores do not take this lock.
    services: Mutex<activity::services::ServiceTable>,
    service_series: ArcSwap<activity::services::ServiceSeries>,
    demand: demand::Demand,
    /// The activity requests in progress.
    activity_requests: SharedCounts<TenantId>,
    pub(super) health_log: super::health::HealthLog,
}

impl Monitor {
    /// Starts the threads on `cpus`. They only read, so they run until the process exits.
    pub(crate) fn start(sources: &Sources, cpus: &[usize]) -> io::Result<Arc<Monitor>> {
        let monitor = Arc::new(Monitor::default());
        let spawn = |name, run: fn(&Monitor, &Sources)| {
            let monitor = Arc::clone(&monitor);
            let sources = sources.clone();
            pinning::spawn_pinned(name, cpus, move || run(&monitor, &sources))
        };
        spawn("history", history::run)?;
        spawn("backlog", backlog::run)?;
        spawn("large-queues", backlog::run_large_queues)?;
        spawn("activity", activity::run)?;
        spawn("services", activity::services::run)?;
        Ok(monitor)
    }
}
