//! State for threads that keep a connection open: the server to use, connection health and
//! reconnect backoff.
//!
//! The heartbeat calls [`ConnectOptions::reconnect_cycle`] to extend its failure timeout by the
//! time that a reconnect may take.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};

use super::ConnectOptions;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

impl ConnectOptions {
    /// The longest time between two attempts at the same host, if no host responds.
    pub fn reconnect_cycle(&self) -> Duration {
        self.limit.recent() * self.endpoints.len() as u32 + BACKOFF_MAX
    }
}

/// The server that the engine (the thread that runs durable queues) is connected to. Other threads
/// connect only while it is available, because the engine starts the embedded server and creates
/// the schema.
#[derive(Debug, Default)]
pub struct ActiveEndpoint(ArcSwap<EndpointState>);

#[derive(Clone, Debug, Default)]
pub enum EndpointState {
    /// The first attempt since startup or a lost connection is in progress.
    #[default]
    Connecting,
    /// The engine is connected with these options. Every reconnect publishes a new `Arc`, since it
    /// may have reached a different server.
    Available(Arc<ConnectOptions>),
    /// The last attempt failed with this error.
    Unavailable(String),
}

impl ActiveEndpoint {
    pub fn state(&self) -> EndpointState {
        EndpointState::clone(&self.0.load())
    }

    pub fn get(&self) -> Option<Arc<ConnectOptions>> {
        match self.state() {
            EndpointState::Available(target) => Some(target),
            _ => None,
        }
    }

    pub fn set(&self, state: EndpointState) {
        self.0.store(Arc::new(state));
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionHealth {
    pub connected: bool,
    /// While disconnected, the reason. While connected, the error of the last write if it failed.
    pub error: Option<String>,
}

/// The health of one thread's connection. Only that thread writes it; changes are logged.
#[derive(Debug)]
pub struct ConnectionStatus {
    health: ArcSwap<ConnectionHealth>,
    disk_full: ArcSwapOption<String>,
    connects: AtomicU64,
}

const NOT_CONNECTED_YET: &str = "not connected to PostgreSQL yet";

impl Default for ConnectionStatus {
    fn default() -> Self {
        let error = Some(NOT_CONNECTED_YET.to_owned());
        ConnectionStatus {
            health: ArcSwap::from_pointee(ConnectionHealth { connected: false, error }),
            disk_full: ArcSwapOption::empty(),
            connects: AtomicU64::new(0),
        }
    }
}

impl ConnectionStatus {
    pub fn get(&self) -> Arc<ConnectionHealth> {
        self.health.load_full()
    }

    /// Number of connections opened since startup.
    pub fn connects(&self) -> u64 {
        self.connects.load(Ordering::Acquire)
    }

    pub fn set_connected(&self) {
        self.set(true, None);
        self.connects.fetch_add(1, Ordering::Release);
    }

    pub fn set_disconnected(&self, reason: &str) {
        self.set(false, Some(reason));
    }

    pub fn write_failed(&self, reason: &str) {
        self.set(self.get().connected, Some(reason));
    }

    pub fn write_succeeded(&self) {
        if self.get().connected {
            self.set(true, None);
        }
    }

    /// Sets or clears an error that takes precedence over the outcomes of writes.
    pub fn set_disk_full(&self, reason: Option<String>) {
        self.disk_full.store(reason.map(Arc::new));
        self.write_succeeded();
    }

    fn set(&self, connected: bool, error: Option<&str>) {
        let disk_full = self.disk_full.load_full().filter(|_| connected);
        let error = disk_full.as_deref().map(String::as_str).or(error);
        let previous = self.get();
        if previous.error.as_deref() != error {
            let thread = std::thread::current();
            let connection = thread.name();
            match error {
                None if previous.error.as_deref() == Some(NOT_CONNECTED_YET) => {}
                None => tracing::info!(connection, "the database is connected"),
                Some(reason) => tracing::warn!(connection, reason, "the broker is degraded"),
            }
        }
        let error = error.map(str::to_owned);
        self.health.store(Arc::new(ConnectionHealth { connected, error }));
    }
}

/// Exponential backoff between connection attempts. The first attempt is immediate.
#[derive(Debug)]
pub struct Backoff {
    /// The earliest time for the next attempt.
    until: Instant,
    /// The wait that follows the next failure.
    delay: Duration,
}

impl Backoff {
    pub fn new(now: Instant) -> Backoff {
        Backoff { until: now, delay: BACKOFF_MIN }
    }

    pub fn until(&self) -> Instant {
        self.until
    }

    pub fn is_over(&self, now: Instant) -> bool {
        self.until <= now
    }

    pub fn failed(&mut self, now: Instant) {
        self.until = now + self.delay;
        self.delay = (self.delay * 2).min(BACKOFF_MAX);
    }
}
