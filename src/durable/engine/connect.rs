//! Connects the engine to PostgreSQL, manages the embedded server, and starts a term (a period of
//! exclusive write access) when this broker is elected leader.
//!
//! The event loop calls [`Engine::follow_role`] in each iteration. Once a term has started, `serve`
//! runs batches.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::key_guard::with_remedy;
use super::leader::Leader;
use super::{DatabaseMode, Engine, StartupEvent};
use crate::storage::{KeyRefusal, Storage, Term};
use queen_postgres::{
    Backoff, ConnectOptions, DbError, EmbeddedConfig, EmbeddedError, EmbeddedPostgres,
    EndpointState, Progress, ServerRules, Session,
};
use queen_types::Role;
use queen_types::limits::SHUTDOWN_MS_MAX;

/// Part of the shutdown deadline reserved for exiting after the embedded server has stopped.
const EXIT_MARGIN_MS: u64 = 500;
const _: () = assert!(EXIT_MARGIN_MS < SHUTDOWN_MS_MAX);

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Embedded(#[from] EmbeddedError),
    #[error(transparent)]
    Database(#[from] DbError),
    #[error("{0}; restart the broker with the same setting as the others")]
    Key(KeyRefusal),
}

impl Engine {
    /// Connects, and starts or ends the term to match the election.
    pub(super) fn follow_role(&mut self) {
        let role = self.config.leadership.role();
        if std::mem::replace(&mut self.role, role) != role {
            self.end_term(&DbError::Fenced);
            if role == Role::Leader {
                // The next pushes follow those in the previous leader's spool; see `replay_order`.
                self.responder.spooler.end_series();
            }
            if self.connects_only_to_lead() {
                self.storage = None;
            }
            if self.storage.is_some() || self.connects_only_to_lead() {
                self.mark_available();
            }
        }
        if self.has_attempt_pending() && self.backoff.is_over(Instant::now()) {
            if self.storage.is_none() {
                self.reconnect();
            }
            if role == Role::Leader {
                self.begin_term();
            }
        }
    }

    /// Whether a connection or a term should be attempted when the backoff ends.
    pub(super) fn has_attempt_pending(&self) -> bool {
        let lacks_term = self.role == Role::Leader && self.leader.is_none();
        let lacks_connection = self.storage.is_none() && !self.connects_only_to_lead();
        (lacks_connection || lacks_term) && !self.shutdown.is_cancelled()
    }

    pub(super) fn connects_only_to_lead(&self) -> bool {
        matches!(self.config.database, DatabaseMode::Shared(_))
    }

    /// Resets the backoff and reports the database as healthy. A follower still cannot serve
    /// requests.
    pub(super) fn mark_available(&mut self) {
        self.backoff = Backoff::new(Instant::now());
        self.queue.unavailable = (self.role == Role::Follower)
            .then(|| "the leader is not reachable; retry shortly".to_owned());
        let connection = &self.config.status.connection;
        if connection.get().connected {
            connection.write_succeeded();
        } else {
            connection.set_connected();
        }
    }

    fn reconnect(&mut self) {
        let server = match self.connect() {
            Ok(options) => self.server.insert(Arc::new(options)).clone(),
            Err(err) => return self.connect_failed(err),
        };
        if self.connects_only_to_lead() {
            return;
        }
        self.config.status.set_pauses_loaded(false);
        // A leader is healthy only once its term starts, which may wait for a stopped standby.
        if self.role != Role::Leader {
            self.mark_available();
        }
        self.config.endpoint.set(EndpointState::Available(server));
    }

    fn begin_term(&mut self) {
        let (Some(storage), Some(options)) = (&mut self.storage, self.server.clone()) else {
            return;
        };
        let keep_waiting = &mut || self.queue.keep_waiting(&mut self.responder, &self.shutdown);
        match storage.begin_term(&self.config.incarnation, &mut self.term_timeout, keep_waiting) {
            Ok(Some(start)) => {
                let log_group = self.config.log_group;
                tracing::info!(log_group, term = start.number, "leading the durable class");
                let term = Term {
                    read_bytes: self.config.settings.pop_max_bytes,
                    log_group,
                    number: start.number,
                    clock: start.clock,
                    options,
                    rules: self.config.rules,
                };
                self.leader = Some(Leader::new(&self.config, term, start, self.last_stall));
                self.config.status.clock.set_engine(Some(start.clock));
                self.report_clock_offset();
                self.config.status.set_term(Some(start.number));
                self.mark_available();
                return self.probe_disk();
            }
            // Another broker has been elected, and the role is about to change.
            Ok(None) => {}
            Err(error) => {
                self.queue.unavailable = Some(error.to_string());
                if matches!(error, DbError::Statement { .. })
                    && !self.config.status.connection.get().connected
                {
                    self.config.status.connection.set_connected();
                }
                self.handle_error(error);
            }
        }
        self.backoff.failed(Instant::now());
    }

    fn connect_failed(&mut self, err: ConnectError) {
        let reason = err.to_string();
        self.disconnect(&reason);
        self.config.endpoint.set(EndpointState::Unavailable(reason.clone()));
        self.queue.unavailable = Some(reason);
        self.queue.expire_queued(&mut self.responder);
        self.responder.flush();
        self.backoff.failed(Instant::now());
        match err {
            // Of the errors in opening the data directory, only a full disk is worth retrying.
            ConnectError::Embedded(err)
                if self.embedded.is_none() && !matches!(err, EmbeddedError::DiskFull { .. }) =>
            {
                self.report(StartupEvent::DataDirUnusable(err));
            }
            ConnectError::Embedded(err @ EmbeddedError::UnknownUser { .. }) => {
                self.report(StartupEvent::DataDirUnusable(err));
            }
            ConnectError::Embedded(_) => self.report(StartupEvent::EmbeddedFailed),
            ConnectError::Database(DbError::Incompatible { reason }) => {
                self.report(StartupEvent::Incompatible(reason))
            }
            ConnectError::Database(_) => {}
            ConnectError::Key(refusal) => {
                self.report(StartupEvent::WrongKey(with_remedy(&refusal)))
            }
        }
    }

    fn report(&self, event: StartupEvent) {
        // The channel is read only during startup; later events are dropped.
        let _ = self.startup_events.try_send(event);
    }

    fn connect(&mut self) -> Result<ConnectOptions, ConnectError> {
        let mut target = match self.config.database.clone() {
            DatabaseMode::External(target) => *target,
            DatabaseMode::Embedded(config) => self.start_embedded(config)?,
            DatabaseMode::Shared(endpoint) => endpoint
                .get()
                .map(Arc::unwrap_or_clone)
                .ok_or_else(|| DbError::connection("not connected to PostgreSQL"))?,
        };
        let keep_waiting = &mut || self.queue.keep_waiting(&mut self.responder, &self.shutdown);
        let rules = ServerRules {
            detect_pooler: matches!(self.config.database, DatabaseMode::External(_)),
            ..self.config.rules
        };
        let session = Session::open(&target, &rules, keep_waiting)?;
        session.prefer_endpoint(&mut target);
        let mut storage = Storage::new(session, self.config.log_group)?;
        storage.read_bytes = self.config.settings.pop_max_bytes;
        storage.init_log_groups(self.config.log_groups)?;
        if let Some(refusal) = self.config.key_guard.admit(&mut storage, keep_waiting)? {
            return Err(ConnectError::Key(refusal));
        }
        self.storage = Some(storage);
        Ok(target)
    }

    /// Starts the embedded server unless it is running, and restarts one whose socket was deleted.
    fn start_embedded(&mut self, config: EmbeddedConfig) -> Result<ConnectOptions, EmbeddedError> {
        if self.embedded.is_none() {
            let server = self.embedded.insert(EmbeddedPostgres::open(config)?);
            self.config.status.disk_reserve.watch(server.volume());
            self.responder.spooler.recover();
        }
        let server = self.embedded.as_mut().expect("opened above");
        if !server.is_reachable() {
            let started = server.start(&mut |progress| {
                match progress {
                    Progress::Phase(phase) => tracing::info!("{phase}"),
                    Progress::Initdb(line) => tracing::debug!("initdb: {line}"),
                    Progress::Waiting => {}
                }
                if self.queue.keep_waiting(&mut self.responder, &self.shutdown) {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                }
            })?;
            tracing::debug!(?started, "embedded PostgreSQL is ready");
        }
        let address = server.address().expect("a started server has an address");
        self.report(StartupEvent::EmbeddedReady);
        Ok(ConnectOptions::for_embedded(&address))
    }

    pub(super) fn disconnect(&mut self, reason: &str) {
        self.storage = None;
        self.config.status.connection.set_disconnected(reason);
        self.config.endpoint.set(EndpointState::Connecting);
    }

    /// Closes the connection and stops the embedded server within the shutdown deadline.
    pub(super) fn close(mut self) {
        self.leader = None;
        self.storage = None;
        if let Some(mut server) = self.embedded.take() {
            let limit = Duration::from_millis(SHUTDOWN_MS_MAX - EXIT_MARGIN_MS);
            let stopped = server.stop(self.shutdown.remaining(limit));
            tracing::info!(?stopped, "embedded PostgreSQL stopped");
        }
    }
}
