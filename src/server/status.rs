//! Combines the status of the durable engines and the catalog thread, which each have a PostgreSQL
//! connection, for the health, metrics and system routes.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use queen_catalog::CatalogStatus;
use queen_durable::meter::Traffic;
use queen_durable::status::EngineStatus;
use queen_postgres::ConnectionHealth;
use queen_types::{LogGroup, LogGroups};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Database {
    /// The broker runs without a database.
    Off,
    Connected,
    /// The engine or the catalog has no connection.
    Unavailable,
}

/// A snapshot of [`Status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) database: Database,
    /// Why the database is off, unavailable or rejecting writes.
    pub(crate) reason: Option<String>,
    /// Whether this broker's pause switches are known to match the database.
    pub(crate) mirrored: bool,
    pub(crate) pushes_paused: bool,
    pub(crate) pops_paused: bool,
    pub(crate) is_intentionally_off: bool,
}

/// What the broker waits for after the stop signal.
#[derive(Debug)]
pub(crate) struct StopProgress {
    deadline: Instant,
    /// Only a broker without peers counts its calls, and only while it still serves.
    calls: AtomicUsize,
}

impl StopProgress {
    pub(crate) fn new(timeout: Duration) -> StopProgress {
        StopProgress { deadline: Instant::now() + timeout, calls: AtomicUsize::new(0) }
    }

    pub(crate) fn set_calls(&self, calls: usize) {
        self.calls.store(calls, Ordering::Relaxed);
    }

    /// Completes "the broker is".
    pub(crate) fn describe(&self) -> String {
        let awaited = match self.calls.load(Ordering::Relaxed) {
            0 => "any calls in progress, and for its clients to leave".to_owned(),
            1 => "1 call in progress".to_owned(),
            calls => format!("{calls} calls in progress"),
        };
        let seconds = self.deadline.saturating_duration_since(Instant::now()).as_secs();
        format!("stopping, and waits up to {seconds} s for {awaited}")
    }
}

/// The live status, shared by all threads.
#[derive(Debug)]
pub struct Status {
    /// The first of `engines`. The pause switches of all engines are read and set through it.
    pub(crate) durable: Arc<EngineStatus>,
    /// Indexed by log group (a set of tenants with one leader).
    pub(crate) engines: Vec<Arc<EngineStatus>>,
    pub catalog: Arc<CatalogStatus>,
    /// Set at the stop signal.
    pub(crate) stop: OnceLock<StopProgress>,
    off_reason: Option<String>,
    is_intentionally_off: bool,
}

impl Status {
    /// The status of a broker without a database, which is degraded unless that is intended.
    pub fn off(reason: &str, is_intended: bool) -> Status {
        Status {
            off_reason: Some(reason.to_owned()),
            is_intentionally_off: is_intended,
            ..Status::starting(LogGroups(1), 0)
        }
    }

    /// The status of a broker that has not connected yet. Each engine counts the traffic of up to
    /// `queues_max` queues.
    pub fn starting(log_groups: LogGroups, queues_max: usize) -> Status {
        let engines = EngineStatus::per_group(log_groups, queues_max);
        Status {
            durable: Arc::clone(&engines[0]),
            engines,
            catalog: Arc::default(),
            stop: OnceLock::new(),
            off_reason: None,
            is_intentionally_off: false,
        }
    }

    pub(crate) fn log_groups(&self) -> LogGroups {
        LogGroups(self.engines.len())
    }

    pub(crate) fn led_log_groups(&self) -> Vec<LogGroup> {
        self.log_groups().all().filter(|&group| self.engines[group].term().is_some()).collect()
    }

    /// The connection health of the first engine that has an error, or else of the first engine.
    pub(crate) fn engine_connection(&self) -> Arc<ConnectionHealth> {
        let connections = self.engines.iter().map(|engine| engine.connection.get());
        connections
            .min_by_key(|health| health.error.is_none())
            .expect("there is at least one log group")
    }

    /// The longest time for which one of the engines has not run.
    pub(crate) fn engine_silence(&self) -> Duration {
        self.engines.iter().map(|engine| engine.pulse.silence()).max().unwrap_or_default()
    }

    /// Sums a value over all engines.
    pub(crate) fn sum(&self, count: impl Fn(&EngineStatus) -> u64) -> u64 {
        self.engines.iter().map(|engine| count(engine)).sum()
    }

    pub(crate) fn get(&self) -> State {
        // Read in the order in which they change after a restart of PostgreSQL.
        let catalog = self.catalog.connection.get();
        let is_unverified = self.engines.iter().any(|engine| engine.needs_ping());
        let engine = self.engine_connection();
        let unverified = is_unverified.then(|| "reconnecting to PostgreSQL".to_owned());
        let (database, reason) = match &self.off_reason {
            Some(reason) => (Database::Off, Some(reason)),
            None if !engine.connected => (Database::Unavailable, engine.error.as_ref()),
            None if !catalog.connected => (Database::Unavailable, catalog.error.as_ref()),
            None if is_unverified => (Database::Unavailable, unverified.as_ref()),
            None => (Database::Connected, engine.error.as_ref().or(catalog.error.as_ref())),
        };
        let pauses = self.durable.pauses();
        State {
            database,
            reason: reason.cloned(),
            mirrored: database == Database::Connected && self.catalog.is_mirrored(),
            pushes_paused: pauses.pushes,
            pops_paused: pauses.pops,
            is_intentionally_off: self.is_intentionally_off,
        }
    }

    /// Says what the broker waits for, once it has received the stop signal.
    pub(crate) fn stop_reason(&self) -> Option<String> {
        self.stop.get().map(|stop| format!("the broker is {}", stop.describe()))
    }

    /// Number of spooled messages, and the size of the spool in bytes.
    pub(crate) fn spooled(&self) -> (u64, u64) {
        (self.sum(|engine| engine.spooled().0), self.sum(|engine| engine.spooled().1))
    }

    /// Message counts since startup.
    pub(crate) fn traffic(&self) -> Traffic {
        let mut messages = Traffic::default();
        self.engines.iter().for_each(|engine| messages += engine.traffic());
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_connection_degrades_health() {
        let status = Status::starting(LogGroups(1), 0);
        let connections = [&status.durable.connection, &status.catalog.connection];
        for connection in connections {
            connection.write_succeeded();
            assert!(status.get().reason.is_some() && !status.catalog.is_loaded());
            connection.set_connected();
        }
        status.catalog.set_mirrored(true);
        status.durable.set_needs_ping(true);
        assert_eq!(status.get().database, Database::Unavailable);
        status.durable.set_needs_ping(false);
        for connection in connections {
            assert!(status.get().reason.is_none() && status.get().mirrored);
            connection.write_failed("disk full");
            assert!(status.get().reason.is_some());
            assert_eq!(status.get().reason.as_deref(), Some("disk full"));
            assert_eq!(status.get().database, Database::Connected);
            connection.write_succeeded();
            assert!(status.get().reason.is_none());
            connection.set_disconnected("connection lost");
            assert!(status.get().reason.is_some() && !status.get().mirrored);
            assert!(status.catalog.is_loaded());
            connection.set_connected();
        }
    }
}
