//! A query worker's PostgreSQL connection: read-only transactions and lazily prepared statements.

use std::collections::HashMap;
use std::sync::Arc;

use tokio_postgres::{Client, Error, Row, Statement};

use super::{QueryConfig, QueryResult};
use crate::clock::EngineClock;
use crate::storage::Params;
use queen_postgres::timeout::Timeout;
use queen_postgres::{ConnectOptions, Session};
use queen_types::limits::{QUERY_STATEMENT_TIMEOUT_MS, SESSION_MARGIN_MS, SESSION_STATEMENT_MS};
use queen_types::{LogGroup, ShutdownToken};

/// Every call blocks until it completes, times out or is interrupted by shutdown.
pub(super) struct ReadSession {
    session: Session,
    prepared: HashMap<&'static str, Statement>,
    shutdown: Arc<ShutdownToken>,
}

impl ReadSession {
    pub(super) fn open(target: &ConnectOptions, config: &QueryConfig) -> QueryResult<ReadSession> {
        let keep_waiting = &mut || !config.shutdown.is_cancelled();
        Ok(ReadSession {
            session: Session::open(target, &config.rules, keep_waiting)?,
            prepared: HashMap::new(),
            shutdown: Arc::clone(&config.shutdown),
        })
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

    pub(super) fn query(&mut self, sql: &'static str, params: Params<'_>) -> QueryResult<Vec<Row>> {
        if !self.prepared.contains_key(sql) {
            let statement =
                self.run(QUERY_STATEMENT_TIMEOUT_MS, async |client| client.prepare(sql).await)?;
            self.prepared.insert(sql, statement);
        }
        let statement = self.prepared[sql].clone();
        self.run(QUERY_STATEMENT_TIMEOUT_MS, async |client| client.query(&statement, params).await)
    }

    fn execute(&mut self, sql: &str) -> QueryResult<()> {
        self.run(SESSION_STATEMENT_MS, async |client| client.batch_execute(sql).await)
    }

    fn run<T>(
        &mut self,
        timeout_ms: u64,
        work: impl AsyncFnOnce(&Client) -> Result<T, Error>,
    ) -> QueryResult<T> {
        let timeout = Timeout::from_ms(timeout_ms);
        let keep_waiting = &mut || !self.shutdown.is_cancelled();
        self.session
            .run(&timeout, keep_waiting, async |connection, _| work(&connection.client).await)
    }
}
