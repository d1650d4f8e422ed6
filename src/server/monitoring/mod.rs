//! The health, metrics and activity routes, and the threads that sample values for them.
//!
//! The routes read only memory, so they also respond while PostgreSQL is unavailable. Health is reported
//! on the core; metrics and activity are rendered on its offload threads.

pub(crate) mod activity;
mod backlog;
mod budgets;
pub(crate) mod connections;
mod demand;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod prometheus;
pub(crate) mod summary;
mod view;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};

use crate::Status;
use queen_auth::TokenVerifier;
use queen_durable::query::QueryHandle;
use queen_durable::status::SharedCounts;
use queen_ephemeral::registry::QueueRegistry;
use queen_messaging::SharedMessaging;
use queen_metrics::{History, Interval, MetricsRegistry, unix_now_us};
use queen_types::TenantId;
pub(crate) use view::{BrokerState, BrokerView, FIXED_REPORT, LocalResponse, ReportCharge};

/// The parts of the broker that the threads sample.
#[derive(Clone)]
pub(crate) struct Sources {
    pub(crate) metrics: MetricsRegistry,
    pub(crate) registry: Arc<QueueRegistry>,
    pub(crate) messaging: Arc<SharedMessaging>,
    pub(crate) status: Arc<Status>,
    pub(crate) queries: Option<QueryHandle>,
    pub(crate) tokens: Option<Arc<TokenVerifier>>,
    /// The directories whose disk space is reported, each with its label.
    pub(crate) directories: Vec<(&'static str, PathBuf)>,
    /// `QUEEN_STALL_MS`.
    pub(crate) stall: Duration,
    /// Follows from `QUEEN_MEMORY_BYTES`.
    pub(crate) monitored_queues_max: usize,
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
    /// See [`ReportCharge`].
    reports: SharedCounts<Option<TenantId>>,
    health_log: health::HealthLog,
    /// See [`health::update_gauge`].
    is_degraded: AtomicBool,
    tokens: Option<Arc<TokenVerifier>>,
    /// The threads whose pin cannot be restored.
    unpinned_threads: AtomicU64,
}

impl Monitor {
    /// Starts the threads on `cpus`. They need no cleanup, so they run until the process exits.
    pub(crate) fn start(sources: &Sources, cpus: &[usize]) -> io::Result<Arc<Monitor>> {
        let monitor = Arc::new(Monitor { tokens: sources.tokens.clone(), ..Monitor::default() });
        let spawn = |name, run: fn(&Monitor, &Sources)| {
            let monitor = Arc::clone(&monitor);
            let sources = sources.clone();
            queen_affinity::spawn_pinned(name, cpus, move || run(&monitor, &sources))
        };
        spawn("history", sample_each_second)?;
        spawn("backlog", backlog::run)?;
        spawn("large-queues", backlog::run_large_queues)?;
        spawn("activity", activity::run)?;
        Ok(monitor)
    }
}

/// Samples at the start of each second, so that no sample straddles two buckets of a history.
fn sample_each_second(monitor: &Monitor, sources: &Sources) {
    let mut sample_load = history::sampler(monitor, sources);
    let mut sample_services = activity::services::sampler(monitor, sources);
    let second_us = Interval::Second.width_us();
    loop {
        #[expect(clippy::disallowed_methods, reason = "samples periodically")]
        std::thread::sleep(Duration::from_micros((second_us - unix_now_us() % second_us) as u64));
        sample_load();
        sample_services();
        sources.messaging.worker_log().flush();
        // Checked here because this thread wakes each second even in an idle broker.
        let unpinned = queen_affinity::restore_pins();
        monitor.unpinned_threads.store(unpinned as u64, Ordering::Relaxed);
    }
}
