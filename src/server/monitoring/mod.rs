//! The metrics routes, and the two threads that sample values for them.
//!
//! The routes read only memory, so they are fast and also respond while PostgreSQL is unavailable.

mod backlog;
pub(super) mod history;
pub(super) mod prometheus;
pub(super) mod summary;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use arc_swap::ArcSwap;

use super::{Status, pinning};
use crate::durable::query::QueryHandle;
use crate::ephemeral::registry::QueueRegistry;
use crate::metrics::{History, MetricsRegistry};

/// The parts of the broker that the threads sample.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) metrics: MetricsRegistry,
    pub(super) registry: Arc<QueueRegistry>,
    pub(super) status: Arc<Status>,
    pub(super) queries: Option<QueryHandle>,
}

/// The sampled values, shared by all cores.
#[derive(Debug, Default)]
pub struct Monitor {
    history: Mutex<History<history::BrokerLoad>>,
    backlog: ArcSwap<backlog::Sample>,
    last_scrape: Mutex<Option<Instant>>,
}

impl Monitor {
    /// Starts the threads on `cpus`. They only read, so they run until the process exits.
    pub(super) fn start(sources: &Sources, cpus: &[usize]) -> io::Result<Arc<Monitor>> {
        let monitor = Arc::new(Monitor::default());
        let spawn = |name, run: fn(&Monitor, &Sources)| {
            let (monitor, sources) = (Arc::clone(&monitor), sources.clone());
            pinning::spawn_pinned(name, cpus, move || run(&monitor, &sources))
        };
        spawn("history", history::run)?;
        spawn("backlog", backlog::run)?;
        Ok(monitor)
    }
}
