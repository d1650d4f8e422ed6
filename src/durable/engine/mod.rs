//! The durable engine: one blocking thread that owns the cache and commits requests in batches.
//!
//! Tenants are divided among *log groups*, and every broker runs one engine per log group. Only the
//! group's elected leader writes. Its period of leadership is a *term*, whose number PostgreSQL
//! checks in every commit as a fencing token. Without a term the engine saves pushes in the
//! *spool*, a log on local disk that is replayed later, and rejects other requests.
//!
//! [`Engine::run`] is the event loop. Requests wait in `request_queue` until `serve` passes them to
//! the `scheduler`, which *plans* them: it validates them and applies them to the cache, without
//! I/O. `leader` commits the resulting batches and sends cache misses to the `workers`. `responder`
//! replies or spools, and `connect` manages the connection and the term. The engine knows nothing
//! about HTTP or ephemeral queues.

mod batch_policy;
mod connect;
mod dispatch;
mod leader;
mod leadership;
mod pacer;
mod request;
mod request_queue;
mod responder;
mod scheduler;
mod serve;
mod spool_replay;
#[cfg(test)]
mod tests;
mod ticker;
mod waiters;
mod workers;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Select, Sender, TryRecvError};

use self::leader::Leader;
pub use self::leadership::{Leadership, Role};
pub use self::request::EngineRequest;
use self::request_queue::RequestQueue;
use self::responder::Responder;
use self::spool_replay::ReplayProgress;
pub use super::cache::CacheLimits;
pub use super::queue::planner::DurableSettings;
use super::retention::config::RetentionConfig;
use super::spool::spooler::{SpoolConfig, Spooler};
use super::status::EngineStatus;
use super::storage::Storage;
use super::types::Reply;
use queen_postgres::{
    ActiveEndpoint, Backoff, ConnectOptions, DbError, EmbeddedConfig, EmbeddedError,
    EmbeddedPostgres, ServerRules,
};
use queen_types::{LogGroup, LogGroups, ReplySink, ShutdownToken};

/// How often requests that cannot be served yet are checked again.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest sleep of the event loop, which also paces retries of a spool replay.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

/// Posts a spool replay to the leader and returns the response body. Blocks.
pub type SendToLeader = Arc<dyn Fn(Bytes) -> Result<Bytes, String> + Send + Sync>;

/// How the engine finds its PostgreSQL server.
#[derive(Clone, Debug)]
pub enum DatabaseMode {
    External(Box<ConnectOptions>),
    /// A server that this broker creates, starts and stops.
    Embedded(EmbeddedConfig),
    /// The server that the engine of log group 0 has found. The other engines connect only to lead.
    Shared(Arc<ActiveEndpoint>),
}

pub struct EngineConfig {
    pub log_group: LogGroup,
    pub log_groups: LogGroups,
    pub database: DatabaseMode,
    /// Options for the checks of the server's settings on each new connection.
    pub rules: ServerRules,
    /// Identifies this run of the process.
    pub incarnation: String,
    pub leadership: Arc<Leadership>,
    pub send_to_leader: SendToLeader,
    pub status: Arc<EngineStatus>,
    pub settings: DurableSettings,
    pub spool: SpoolConfig,
    pub retention: RetentionConfig,
    /// The server that the engine is connected to, published for the other database threads.
    pub endpoint: Arc<ActiveEndpoint>,
}

#[derive(Debug)]
pub struct EngineChannels {
    pub inbox: Receiver<EngineRequest>,
    /// Signalled when the pause switches change. The engine exits when all senders are dropped.
    pub wake: Receiver<()>,

    pub startup_events: Sender<StartupEvent>,
    /// Once cancelled, the engine completes long polls and stops reconnecting.
    pub shutdown: Arc<ShutdownToken>,
}

/// Tells the main thread whether to keep waiting for the database, start without it, or exit.
#[derive(Debug)]
pub enum StartupEvent {
    EmbeddedReady,
    /// The embedded server did not start. The engine keeps retrying.
    EmbeddedFailed,
    DataDirUnusable(EmbeddedError),
    /// The server's settings or schema are unsupported. The message includes the remedy.
    Incompatible(String),
}

pub struct Engine {
    config: EngineConfig,
    wake: Receiver<()>,
    startup_events: Sender<StartupEvent>,
    shutdown: Arc<ShutdownToken>,
    queue: RequestQueue,
    responder: Responder,
    embedded: Option<EmbeddedPostgres>,
    /// `None` while disconnected.
    storage: Option<Storage>,
    /// The server of the latest connection.
    server: Option<Arc<ConnectOptions>>,
    /// Paces attempts to connect and to start a term.
    backoff: Backoff,
    role: Role,
    /// `Some` during a term.
    leader: Option<Leader>,
    replay: ReplayProgress,
    housekeeping_at: Instant,
}

impl Engine {
    pub fn new(
        config: EngineConfig,
        channels: EngineChannels,
        replies: Box<dyn ReplySink<Reply>>,
    ) -> Engine {
        let now = Instant::now();
        let spooler = Spooler::new(
            config.spool.clone(),
            config.settings.cipher.clone(),
            config.status.spooled_partitions.clone(),
        );
        Engine {
            wake: channels.wake,
            startup_events: channels.startup_events,
            shutdown: channels.shutdown,
            queue: RequestQueue::new(channels.inbox, config.leadership.clone()),
            responder: Responder::new(replies, spooler, &config),
            embedded: None,
            storage: None,
            server: None,
            backoff: Backoff::new(now),
            role: Role::Unknown,
            leader: None,
            replay: ReplayProgress::default(),
            housekeeping_at: now,
            config,
        }
    }

    /// Runs until [`EngineChannels::wake`] is closed, then stops the embedded server.
    pub fn run(mut self) {
        // With an embedded server, recovery follows locking the data directory, so that a second
        // broker reports that lock instead of the spool's.
        if !matches!(self.config.database, DatabaseMode::Embedded(_)) {
            self.responder.spooler.recover();
        }
        if self.connects_only_to_lead() {
            self.mark_available();
        }
        while self.wait() {
            self.run_once();
        }
        self.close();
    }

    fn run_once(&mut self) {
        self.config.leadership.record_progress();
        if self.config.status.needs_ping() {
            self.ping();
            self.config.status.set_needs_ping(false);
        }
        self.follow_role();
        if let Err(error) = self.serve() {
            self.handle_error(error);
        }
        self.responder.flush();
        self.advance_replay();
        if !self.can_serve_all() {
            self.queue.expire_queued(&mut self.responder);
            self.spool_pushes();
            self.responder.flush();
        }
        let waiting = self.leader.as_ref().map_or(0, |leader| leader.scheduler.waiting_pops());
        self.config.status.set_waiting(waiting);
        if self.housekeeping_at.elapsed() >= HOUSEKEEPING_INTERVAL {
            self.housekeeping();
        }
    }

    fn can_serve_all(&self) -> bool {
        self.leader.is_some()
            && self.config.status.pauses_loaded()
            && self.replay.in_flight.is_none()
    }

    /// Blocks until there is work. Returns `false` if the engine must exit.
    fn wait(&mut self) -> bool {
        self.queue.receive();
        if self.queue.is_empty() || !self.can_serve_all() {
            let interval = if self.queue.is_empty() { IDLE_INTERVAL } else { QUEUE_POLL_INTERVAL };
            let mut deadline = self.responder.next_flush(Instant::now() + interval);
            let mut select = Select::new();
            select.recv(&self.wake);
            select.recv(self.config.leadership.changes());
            select.recv(&self.replay.responses.1);
            self.queue.register_wakeup(&mut select);
            if let Some(leader) = &self.leader {
                deadline = deadline.min(leader.register_wakeups(&mut select));
            } else if self.has_attempt_pending() {
                deadline = deadline.min(self.backoff.until());
            }
            let _ = select.ready_deadline(deadline);
            let _ = self.config.leadership.changes().try_recv();
            self.queue.receive();
        }
        self.queue.wait_for_batch();
        self.wake.try_recv() != Err(TryRecvError::Disconnected) || !self.queue.is_empty()
    }

    fn housekeeping(&mut self) {
        self.housekeeping_at = Instant::now();
        if self.storage.is_some() || self.connects_only_to_lead() {
            self.responder.spooler.retry_recovery();
        }
        let damage = self.responder.spooler.damage();
        self.config.status.set_spool_damage(damage);
        // A leader notices a broken connection through its commits.
        if self.leader.is_none() {
            self.ping();
        }
    }

    fn ping(&mut self) {
        if let Some(Err(error)) = self.storage.as_mut().map(Storage::ping) {
            self.handle_error(error);
        }
    }

    fn handle_error(&mut self, error: DbError) {
        match &error {
            // Health stays degraded until a commit succeeds.
            DbError::Statement { reason, .. } => self.config.status.connection.write_failed(reason),
            DbError::Fenced => self.end_term(&error),
            _ => {
                self.end_term(&error);
                self.disconnect(&error.to_string());
            }
        }
    }
}
