//! The catalog thread's state and event loop. Each iteration checks the connection, commits the
//! queued requests (`write`), and polls for other brokers' changes when that is due (`sync`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;

use super::queue::CatalogQueue;
use super::sync::Declared;
use super::{CatalogRequest, CatalogStatus, CatalogStore, Shards};
use queen_postgres::{
    ActiveEndpoint, Backoff, ConnectOptions, DbError, EndpointState, ServerRules, Session,
};
use queen_types::limits::{POLL_MS, SESSION_STATEMENT_MS, WRITE_RETRY_MS};
use queen_types::{Policies, ShutdownToken, TenantId};

pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_millis(SESSION_STATEMENT_MS);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// How often the catalog checks which PostgreSQL server to use while it is disconnected.
const ENDPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct CatalogConfig {
    pub endpoint: Arc<ActiveEndpoint>,
    pub rules: ServerRules,
    pub status: Arc<CatalogStatus>,
    /// Limits each tenant to a share of the request queue.
    pub has_tenancy: bool,
}

pub struct Catalog<S> {
    pub(crate) config: CatalogConfig,
    pub(crate) shutdown: Arc<ShutdownToken>,
    pub(crate) queue: CatalogQueue<S>,
    /// `None` while disconnected.
    pub(crate) store: Option<CatalogStore>,
    /// The endpoint of the last connection attempt.
    target: Option<Arc<ConnectOptions>>,
    backoff: Backoff,
    /// The declarations already applied on this broker.
    pub(crate) declared: Declared,
    /// Queues that were deleted for being unused, and whose declarations have yet to be deleted.
    pub(crate) expired: BTreeSet<(TenantId, String)>,
    pub(crate) policies: Arc<Policies>,
    /// The last revision applied, or `None` if a full load is needed.
    pub(crate) revision: Option<u64>,
    poll_at: Instant,
    maintenance_at: Instant,
}

impl<S: Shards> Catalog<S> {
    pub fn new(
        config: CatalogConfig,
        inbox: Receiver<CatalogRequest>,
        shutdown: Arc<ShutdownToken>,
        shards: S,
    ) -> Self {
        let now = Instant::now();
        Catalog {
            queue: CatalogQueue::new(inbox, shards, Arc::clone(&config.status), config.has_tenancy),
            config,
            shutdown,
            store: None,
            target: None,
            backoff: Backoff::new(now),
            declared: Declared::default(),
            expired: BTreeSet::new(),
            policies: Arc::default(),
            revision: None,
            poll_at: now,
            maintenance_at: now,
        }
    }

    /// Runs until `exit` is closed.
    pub fn run(mut self, exit: &Receiver<()>) {
        while self.queue.wait(self.idle_time(), exit) {
            let sync_request = self.queue.sync_request.take();
            self.track_endpoint();
            if self.store.is_none() {
                self.queue.expire_queued();
                continue;
            }
            self.serve_queued();
            self.queue.flush();
            if sync_request.is_some() || self.poll_at <= Instant::now() {
                if let Err(err) = self.sync().and_then(|()| self.remove_expired()) {
                    self.handle_error(err);
                }
                self.poll_at = Instant::now() + Duration::from_millis(POLL_MS);
            }
            drop(sync_request);
            if self.maintenance_at <= Instant::now() {
                self.maintain();
            }
        }
    }

    fn idle_time(&self) -> Duration {
        match self.store {
            None => ENDPOINT_POLL_INTERVAL,
            Some(_) if !self.queue.is_empty() => Duration::ZERO,
            Some(_) => self.poll_at.saturating_duration_since(Instant::now()),
        }
    }

    /// Connects to the active endpoint, the PostgreSQL server that the durable engine uses. It
    /// reconnects whenever the engine has, so that it cannot stay on an old primary after a
    /// failover.
    fn track_endpoint(&mut self) {
        let target = match self.config.endpoint.state() {
            EndpointState::Available(target) => target,
            EndpointState::Unavailable(reason) => return self.set_unavailable(reason),
            EndpointState::Connecting => return,
        };
        let previous = self.target.replace(Arc::clone(&target));
        if !previous.is_some_and(|previous| Arc::ptr_eq(&previous, &target)) {
            self.store = None;
            self.backoff = Backoff::new(Instant::now());
        }
        // A lost connection has been dropped already, so this is one that cannot write.
        let is_read_only = self.store.as_ref().is_some_and(CatalogStore::is_closed);
        let is_due = self.backoff.is_over(Instant::now()) && !self.shutdown.is_cancelled();
        if !is_due || (self.store.is_some() && !is_read_only) {
            return;
        }
        match self.connect(&target) {
            // Health stays degraded until `maintain` has written on the new connection.
            Ok(()) if is_read_only => self.backoff.failed(Instant::now()),
            Ok(()) => {
                self.backoff = Backoff::new(Instant::now());
                self.config.status.connection.set_connected();
                self.save_switches();
            }
            Err(err) => {
                self.set_unavailable(err.to_string());
                self.backoff.failed(Instant::now());
            }
        }
    }

    fn connect(&mut self, target: &ConnectOptions) -> Result<(), DbError> {
        self.store = None;
        let keep_waiting = &mut || self.queue.keep_waiting(&self.shutdown);
        let config = &self.config;
        let session = Session::open(target, &config.rules, keep_waiting)?;
        self.store = Some(CatalogStore::new(session, keep_waiting)?);
        // Revisions are not comparable if this is a different server.
        self.revision = None;
        // Another broker may now own the expired queues. If not, they expire again.
        self.collect_expired();
        self.expired.clear();
        self.sync()?;
        self.queue.unavailable = None;
        self.queue.shards.on_loaded();
        Ok(())
    }

    /// Purges tombstones or, after a failed write, checks whether writes work again.
    fn maintain(&mut self) {
        let Some(store) = &mut self.store else {
            return;
        };
        self.queue.expire_queued();
        self.maintenance_at = Instant::now() + MAINTENANCE_INTERVAL;
        let result = match self.config.status.connection.get().error {
            Some(_) => store.probe_write(WRITE_TIMEOUT),
            None => store.purge_tombstones(WRITE_TIMEOUT),
        };
        self.queue.expire_queued();
        match result {
            Ok(()) => {
                self.config.status.connection.write_succeeded();
                self.save_switches();
            }
            Err(err) => self.handle_error(err),
        }
    }

    /// A statement error degrades health until a write succeeds. Other errors disconnect.
    pub(crate) fn handle_error(&mut self, err: DbError) {
        match err {
            DbError::Statement { reason, .. } => {
                self.config.status.connection.write_failed(&reason);
                self.maintenance_at = Instant::now() + Duration::from_millis(WRITE_RETRY_MS);
            }
            err => self.disconnect(&err.to_string()),
        }
    }

    fn set_unavailable(&mut self, reason: String) {
        self.disconnect(&reason);
        self.queue.unavailable = Some(reason);
    }

    fn disconnect(&mut self, reason: &str) {
        self.store = None;
        self.config.status.set_mirrored(false);
        self.config.status.connection.set_disconnected(reason);
    }
}
