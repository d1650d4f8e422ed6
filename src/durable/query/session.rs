//! A query worker's PostgreSQL connection: read-only transactions and lazily prepared statements.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt;
use tokio_postgres::{Client, Error, Row, Statement};

use super::{Cancellation, QueryConfig, QueryError, QueryResult};
use crate::clock::EngineClock;
use crate::storage::Params;
use queen_postgres::timeout::Timeout;
use queen_postgres::{ConnectOptions, DbError, Session};
use queen_types::limits::{QUERY_STATEMENT_TIMEOUT_MS, SESSION_MARGIN_MS, SESSION_STATEMENT_MS};
use queen_types::{LogGroup, ShutdownToken};

/// Every call blocks until it completes, times out or is interrupted by shutdown.
pub(super) struct ReadSession {
    session: Session,
    prepared: HashMap<&'static str, Statement>,
    shutdown: Arc<ShutdownToken>,
    has_unread_rows: bool,
}

impl ReadSession {
    pub(super) fn open(
        target: &ConnectOptions,
        config: &QueryConfig,
    ) -> Result<ReadSession, DbError> {
        let keep_waiting = &mut || !config.shutdown.is_cancelled();
        Ok(ReadSession {
            session: Session::open(target, &config.rules, keep_waiting)?,
            prepared: HashMap::new(),
            shutdown: Arc::clone(&config.shutdown),
            has_unread_rows: false,
        })
    }

    /// A session with unread rows is closed instead, which stops the server from sending them.
    pub(super) fn is_reusable(&self) -> bool {
        !self.has_unread_rows && !self.session.is_closed()
    }

    pub(super) fn begin(
        &mut self,
        log_group: LogGroup,
        clock: Option<EngineClock>,
    ) -> QueryResult<()> {
        // The server times out first, because a client-side timeout closes the connection.
        let timeout_ms = QUERY_STATEMENT_TIMEOUT_MS - SESSION_MARGIN_MS;
        let begin = include_str!("sql/begin.sql");
        let set_time = clock.map(EngineClock::set_local_sql).unwrap_or_default();
        let sql = format!(
            "{begin}SET LOCAL statement_timeout = {timeout_ms}; SET queen.log_group = {log_group}; {set_time}"
        );
        self.execute(&sql)
    }

    /// Ends the transaction, whether or not one of its statements failed.
    pub(super) fn end(&mut self) -> QueryResult<()> {
        // END commits, or rolls back if the transaction has failed.
        self.execute("END")
    }

    /// Fails unless `term` (this broker's fencing token as leader) is current and everything read
    /// so far is on the synchronous standbys.
    pub(super) fn confirm_term(&mut self, term: Option<i64>) -> QueryResult<()> {
        let sql = format!("SELECT queen.confirm_term({})", term.unwrap_or(0));
        self.execute(&sql)
    }

    /// Passes each row to `visit` as it arrives. An error from `visit` abandons the statement.
    pub(super) fn for_each_row(
        &mut self,
        sql: &'static str,
        params: Params<'_>,
        cancellation: &Cancellation,
        mut visit: impl FnMut(Row) -> QueryResult<()>,
    ) -> QueryResult<()> {
        if !self.prepared.contains_key(sql) {
            let prepare = async |client: &Client| client.prepare(sql).await;
            let statement = self.run(QUERY_STATEMENT_TIMEOUT_MS, Some(cancellation), prepare)?;
            self.prepared.insert(sql, statement);
        }
        let statement = self.prepared[sql].clone();
        let visited = self.run(QUERY_STATEMENT_TIMEOUT_MS, Some(cancellation), async |client| {
            let mut rows = pin!(client.query_raw(&statement, params.iter().copied()).await?);
            while let Some(row) = rows.try_next().await? {
                if let Err(err) = visit(row) {
                    return Ok(Err(err));
                }
            }
            Ok(Ok(()))
        })?;
        self.has_unread_rows |= visited.is_err();
        visited
    }

    fn execute(&mut self, sql: &str) -> QueryResult<()> {
        self.run(SESSION_STATEMENT_MS, None, async |client| client.batch_execute(sql).await)
    }

    fn run<T>(
        &mut self,
        timeout_ms: u64,
        cancellation: Option<&Cancellation>,
        work: impl AsyncFnOnce(&Client) -> Result<T, Error>,
    ) -> QueryResult<T> {
        let timeout = Timeout::from_ms(timeout_ms);
        let mut is_cancelled = false;
        let keep_waiting = &mut || {
            // Reported only once, so that the session then waits until its cancel request is sent.
            if !is_cancelled && cancellation.is_some_and(Cancellation::is_cancelled) {
                is_cancelled = true;
                return false;
            }
            !self.shutdown.is_cancelled()
        };
        let result = self
            .session
            .run(&timeout, keep_waiting, async |connection, _| work(&connection.client).await);
        result.map_err(|err| if is_cancelled { QueryError::Cancelled } else { err.into() })
    }
}
