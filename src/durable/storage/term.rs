//! Starts a leader's term, and opens worker connections for it.
//!
//! A *term* is one period of leadership. Its number is a fencing token: every write checks it, so
//! nothing from an earlier term can commit once a new one has started.
//!
//! `engine::connect` calls [`Storage::begin_term`] when this broker is elected or has reconnected
//! as the leader, and then starts a scheduler with an empty cache.

use std::sync::Arc;
use std::time::Duration;

use super::connection::{COMMIT_TIMEOUT_MS, Storage};
use super::{CommitTimeout, WriteSet};
use crate::clock::{Checkpoint, EngineClock, broker_now_us};
use queen_postgres::timeout::Timeout;
use queen_postgres::{ConnectOptions, DbError, ServerRules, Session};
use queen_types::LogGroup;

/// A worker's connection is tested before use if it has been idle for this long.
const IDLE_CHECK: Duration = Duration::from_millis(500);

/// The state that a new leader takes over.
#[derive(Clone, Copy, Debug)]
pub struct TermStart {
    pub number: i64,
    /// The next id for a queue, partition or group.
    pub next_id: i64,
    pub clock: EngineClock,
    /// The last engine time that an earlier term has stored, or 0.
    pub previous_us: i64,
}

/// What a worker needs to connect on behalf of a term.
#[derive(Debug)]
pub struct Term {
    pub log_group: LogGroup,
    pub number: i64,
    pub clock: EngineClock,
    pub options: Arc<ConnectOptions>,
    pub rules: ServerRules,
    /// Payload bytes after which a segment read stops.
    pub read_bytes: usize,
}

impl Storage {
    /// Starts a new term, which fences all earlier ones. Returns `None` if `incarnation`, the id of
    /// this broker process, is not the elected leader.
    pub fn begin_term(
        &mut self,
        incarnation: &str,
        timeout: &mut CommitTimeout,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<TermStart>, DbError> {
        let standbys: String =
            self.query("SHOW synchronous_standby_names", &[], COMMIT_TIMEOUT_MS)?[0].try_get(0)?;
        let row = timeout.run(CommitTimeout::normal(0, 0), |limit| {
            self.session.run(&Timeout::new(limit), keep_waiting, async |connection, ()| {
                let sql = "SELECT * FROM queen.begin_term($1)";
                connection.client.query_opt(sql, &[&incarnation]).await
            })
        });
        // The server has just responded to a read, so the likely cause is the wait for a standby.
        let row = row.map_err(|error| match error {
            DbError::Connection { reason } if !standbys.is_empty() => DbError::connection(format!(
                "{reason}; check that its synchronous standbys ({standbys}) are running"
            )),
            other => other,
        })?;
        let Some(row) = row else { return Ok(None) };
        self.term = row.try_get("term")?;
        // Read separately, because starting the term may have waited for the standbys.
        let sql = "SELECT next_id, engine_us, database_us, queen.unix_us(clock_timestamp()) AS now_us \
            FROM queen.engine_state WHERE log_group = queen.log_group()";
        let state = &self.query(sql, &[], COMMIT_TIMEOUT_MS)?[0];
        let previous_us = state.try_get("engine_us")?;
        let checkpoint =
            Checkpoint { engine_us: previous_us, database_us: state.try_get("database_us")? };
        let start_us = checkpoint.next_start_us(broker_now_us(), state.try_get("now_us")?);
        let clock = EngineClock::starting_at(start_us);
        self.clock = Some(clock);
        // A worker may store a time before the first batch commits.
        let checkpoint = WriteSet { clock_us: Some(start_us), ..WriteSet::default() };
        self.commit_while(&checkpoint, timeout, keep_waiting)?;
        let next_id = state.try_get("next_id")?;
        Ok(Some(TermStart { number: self.term, next_id, clock, previous_us }))
    }
}

impl Term {
    /// Returns the connection in `slot`, replacing it first if it is missing or broken.
    pub fn connect<'a>(&self, slot: &'a mut Option<Storage>) -> Result<&'a mut Storage, DbError> {
        slot.take_if(|storage| {
            storage.session.is_closed()
                || (storage.used_at.elapsed() > IDLE_CHECK && storage.ping().is_err())
        });
        if let Some(storage) = slot {
            return Ok(storage);
        }
        let session = Session::open(&self.options, &self.rules, &mut || true)?;
        let mut storage = Storage::new(session, self.log_group)?;
        storage.term = self.number;
        storage.read_bytes = self.read_bytes;
        storage.clock = Some(self.clock);
        // After a failover the same address may lead to a different server.
        storage.query("SELECT queen.check_term($1)", &[&self.number], COMMIT_TIMEOUT_MS)?;
        Ok(slot.insert(storage))
    }
}
