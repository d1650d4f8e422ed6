//! A connection of the engine or of one of its workers, with its prepared statements and timeouts.

use std::time::{Duration, Instant};

use hashbrown::HashMap;
use tokio_postgres::{Client, Row, Statement};

use super::Params;
use crate::clock::{EngineClock, broker_now_us};
use queen_postgres::timeout::Timeout;
use queen_postgres::{DbError, Session};
use queen_types::{LogGroup, LogGroups};

/// Timeout of a small commit. When it passes, the outcome is unknown and the term ends.
pub(super) const COMMIT_TIMEOUT_MS: u64 = 2_000;
/// Payload bytes after which a segment read stops, unless pops are limited to less.
pub(super) const READ_BYTES_MAX: usize = 16 << 20;
/// Prepared statements per connection. A commit's statement takes about 330 KiB in PostgreSQL.
const STATEMENTS_MAX: usize = 128;
pub(super) const LOAD_TIMEOUT_MS: u64 = 15_000;
/// Timeout of a statement that may touch every partition of a queue.
pub(crate) const TASK_TIMEOUT_MS: u64 = 300_000;

/// A PostgreSQL connection whose writes succeed only while its term is current.
#[derive(Debug)]
pub struct Storage {
    pub(super) session: Session,
    pub(super) statements: StatementCache,
    /// Zero, which is never current, until a term is started or joined.
    pub(super) term: i64,
    /// The clock of that term.
    pub(super) clock: Option<EngineClock>,
    /// How far the server's clock was ahead of the broker's at the last commit or ping.
    pub(crate) clock_offset_us: Option<i64>,
    pub(super) used_at: Instant,
    /// Payload bytes after which a segment read stops.
    pub(crate) read_bytes: usize,
}

/// Prepared statements by SQL text.
#[derive(Debug, Default)]
pub(super) struct StatementCache(HashMap<Box<str>, Statement>);

impl StatementCache {
    pub(super) async fn prepare(
        &mut self,
        client: &Client,
        sql: &str,
    ) -> Result<Statement, tokio_postgres::Error> {
        if let Some(statement) = self.0.get(sql) {
            return Ok(statement.clone());
        }
        // Each combination of row kinds in a commit is a statement of its own.
        if self.0.len() == STATEMENTS_MAX {
            self.0.clear();
        }
        let statement = client.prepare(sql).await?;
        self.0.insert(sql.into(), statement.clone());
        Ok(statement)
    }
}

impl Storage {
    pub fn new(session: Session, log_group: LogGroup) -> Result<Storage, DbError> {
        let mut storage = Storage {
            session,
            statements: StatementCache::default(),
            term: 0,
            clock: None,
            clock_offset_us: None,
            used_at: Instant::now(),
            read_bytes: READ_BYTES_MAX,
        };
        // Timeouts differ per statement. The session cancels a statement that exceeds its own.
        let sql = "SELECT set_config('statement_timeout', '0', false), set_config('queen.log_group', $1, false)";
        storage.query(sql, &[&log_group.to_string()], COMMIT_TIMEOUT_MS)?;
        Ok(storage)
    }

    /// Stores the number of log groups in a new database.
    ///
    /// # Errors
    /// [`DbError::Incompatible`] if the database has a different number.
    pub(crate) fn init_log_groups(&mut self, LogGroups(count): LogGroups) -> Result<(), DbError> {
        let rows =
            self.query("SELECT queen.init_log_groups($1)", &[&(count as i32)], COMMIT_TIMEOUT_MS)?;
        match rows[0].try_get::<_, i32>(0)? {
            stored if stored as usize == count => Ok(()),
            stored => Err(DbError::incompatible(format!(
                "QUEEN_LOG_GROUPS is {count}, but the database was created with {stored}; set it to {stored} or use a new database"
            ))),
        }
    }

    /// Checks that the server responds.
    pub(crate) fn ping(&mut self) -> Result<(), DbError> {
        let sql = "SELECT queen.unix_us(statement_timestamp())";
        let sent_us = broker_now_us();
        match self.query(sql, &[], COMMIT_TIMEOUT_MS) {
            // A rejection is a response too.
            Err(DbError::Statement { .. }) => Ok(()),
            result => self.record_clock(sent_us, &result?),
        }
    }

    /// Updates `clock_offset_us` from a response whose first column is the server's time.
    pub(super) fn record_clock(&mut self, sent_us: i64, rows: &[Row]) -> Result<(), DbError> {
        let server_us: i64 = rows[0].try_get(0)?;
        // Any time within the round trip counts as agreement, so latency is not taken for an offset.
        let nearest_us = server_us.max(sent_us).min(broker_now_us());
        self.clock_offset_us = Some(server_us - nearest_us);
        Ok(())
    }

    /// Writes a temporary file on the database's disk.
    pub(crate) fn probe_disk(&mut self) -> Result<(), DbError> {
        let timeout = Timeout::from_ms(COMMIT_TIMEOUT_MS);
        self.session.run(&timeout, &mut || true, async |connection, ()| {
            connection.client.batch_execute(include_str!("sql/probe_disk.sql")).await
        })
    }

    /// Runs a statement, which fails after `timeout_ms` without network activity.
    pub(super) fn query(
        &mut self,
        sql: &str,
        params: Params<'_>,
        timeout_ms: u64,
    ) -> Result<Vec<Row>, DbError> {
        self.query_while(sql, params, Duration::from_millis(timeout_ms), &mut || true)
    }

    /// Like [`Storage::query`], but also fails as soon as `keep_waiting` returns `false`.
    pub(super) fn query_while(
        &mut self,
        sql: &str,
        params: Params<'_>,
        timeout: Duration,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<Row>, DbError> {
        self.used_at = Instant::now();
        self.session.run(&Timeout::of_inactivity(timeout), keep_waiting, async |connection, ()| {
            let statement = self.statements.prepare(&connection.client, sql).await?;
            connection.client.query(&statement, params).await
        })
    }

    /// Sends the term check, the statement and the commit together, so that no lock is held while
    /// the server waits for the broker. After an error PostgreSQL turns the commit into a rollback.
    pub(super) fn fenced_query(
        &mut self,
        sql: &str,
        params: Params<'_>,
    ) -> Result<Vec<Row>, DbError> {
        let set_time = self.clock.map(EngineClock::set_local_sql).unwrap_or_default();
        let begin = format!("BEGIN; SELECT queen.confirm_term({}); {set_time}", self.term);
        self.used_at = Instant::now();
        self.session.run(
            &Timeout::from_ms(TASK_TIMEOUT_MS),
            &mut || true,
            async |connection, ()| {
                let client = &connection.client;
                let statement = self.statements.prepare(client, sql).await?;
                let (begun, rows, committed) = futures_util::future::join3(
                    client.batch_execute(&begin),
                    client.query(&statement, params),
                    client.batch_execute("COMMIT"),
                )
                .await;
                begun.and(rows).and_then(|rows| committed.map(|()| rows))
            },
        )
    }
}
