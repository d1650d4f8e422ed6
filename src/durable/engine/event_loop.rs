//! The engine's state and event loop. Each iteration follows the election (`connect`), runs one
//! batch (`serve`), sends the replies and continues the replay of the spool (`spool_replay`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, TryRecvError};

use super::disk::DiskWatch;
use super::leader::Leader;
use super::request_queue::RequestQueue;
use super::responder::Responder;
use super::spool_replay::ReplayProgress;
use super::{DatabaseMode, EngineChannels, EngineConfig, StartupEvent};
use crate::cache::Stall;
use crate::spool::spooler::Spooler;
use crate::storage::{CommitTimeout, Storage};
use crate::types::Reply;
use queen_postgres::{Backoff, ConnectOptions, DbError, EmbeddedPostgres};
use queen_types::{ReplySink, Role, ShutdownToken};

/// How often requests that cannot be served yet are checked again.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest sleep of the event loop, which also paces retries of a spool replay.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);

/// The engine of one log group on this broker.
pub struct Engine {
    pub(super) config: EngineConfig,
    wake: Receiver<()>,
    pub(super) startup_events: Sender<StartupEvent>,
    pub(super) shutdown: Arc<ShutdownToken>,
    pub(super) queue: RequestQueue,
    pub(super) responder: Responder,
    pub(super) embedded: Option<EmbeddedPostgres>,
    /// `None` while disconnected.
    pub(super) storage: Option<Storage>,
    /// The server of the latest connection.
    pub(super) server: Option<Arc<ConnectOptions>>,
    /// Paces attempts to connect and to start a term.
    pub(super) backoff: Backoff,
    pub(super) commit_timeout: CommitTimeout,
    /// For starting a term. It is separate, so that a long wait for a stopped standby does not
    /// extend the timeouts of the commits that follow.
    pub(super) term_timeout: CommitTimeout,
    pub(super) role: Role,
    /// `Some` during a term.
    pub(super) leader: Option<Leader>,
    /// From the previous term, which may have ended during its grace period.
    pub(super) last_stall: Stall,
    pub(super) replay: ReplayProgress,
    pub(super) disk: DiskWatch,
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
            commit_timeout: CommitTimeout::default(),
            term_timeout: CommitTimeout::default(),
            role: Role::Unknown,
            leader: None,
            last_stall: Stall::default(),
            replay: ReplayProgress::default(),
            disk: DiskWatch::default(),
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
        if !self.can_serve() {
            self.queue.expire_queued(&mut self.responder);
            self.spool_pushes();
            self.responder.flush();
        }
        let waiting = self.leader.as_ref().map_or(0, |leader| leader.scheduler.waiting_pops());
        self.config.status.waiting.set(waiting as u64);
        if self.housekeeping_at.elapsed() >= HOUSEKEEPING_INTERVAL {
            self.housekeeping();
        }
    }

    fn can_serve(&self) -> bool {
        self.leader.is_some() && self.config.status.pauses_loaded()
    }

    fn can_serve_all(&self) -> bool {
        self.can_serve() && self.replay.in_flight.is_none() && !self.replay.holds_requests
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
            self.responder.announcer.register_wakeup(&mut select);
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
        // The size goes first, so that a spool that has just been opened never seems healthy and empty.
        self.config.status.set_spooled(self.responder.spooler.size());
        self.config.status.set_spool_fault(self.responder.spooler.fault());
        // A leader notices a broken connection through its commits.
        if self.leader.is_none() {
            self.ping();
        }
        self.report_clock_offset();
        if let Some(embedded) = &mut self.embedded {
            self.disk.check_reserve(&self.config);
            if let Some(usage) = self.config.status.disk_reserve.usage() {
                embedded.adjust_wal_size(usage.space);
            }
        }
        if self.disk.is_probe_due() {
            self.probe_disk();
        }
    }

    pub(super) fn probe_disk(&mut self) {
        if let Err(error) = self.disk.probe(self.storage.as_mut(), &self.config.status.connection) {
            self.handle_error(error);
        }
    }

    pub(super) fn report_clock_offset(&self) {
        let offset_us = self.storage.as_ref().and_then(|storage| storage.clock_offset_us);
        self.config.status.clock.set_database_offset_us(offset_us);
    }

    fn ping(&mut self) {
        if let Some(Err(error)) = self.storage.as_mut().map(Storage::ping) {
            self.handle_error(error);
        }
    }

    pub(super) fn handle_error(&mut self, error: DbError) {
        self.disk.record(&error, &self.config.status.connection);
        match &error {
            // `follow_role` reconnects. Other threads keep reading from the server meanwhile.
            DbError::Statement { reason, .. } if error.is_read_only() => {
                self.end_term(&error);
                self.storage = None;
                self.config.status.connection.write_failed(reason);
            }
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
