//! A blocking PostgreSQL session with client-side timeouts, built on a private Tokio runtime.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error};

use super::connection::{CANCEL_TIMEOUT_MS, Connection, connect};
use super::error::error_text;
use super::pooler::reject_pooler;
use super::schema::{CREATE_TIMEOUT_MS, Schema, check_server};
use super::timeout::{Timeout, WaitError};
use super::{ConnectOptions, DbError};
use queen_types::limits::{SESSION_MARGIN_MS, SESSION_STATEMENT_MS};

const LOCK_TIMEOUT_MS: u64 = 1_500;
const _: () = assert!(LOCK_TIMEOUT_MS < SESSION_STATEMENT_MS - SESSION_MARGIN_MS);

/// Lets the server release the locks of a broker that freezes in a transaction.
const IDLE_IN_TRANSACTION_TIMEOUT_MS: u64 = 10_000;

/// Options for the server checks in [`Session::open`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServerRules {
    pub allow_fsync_off: bool,
    /// Whether to reject a transaction-mode pooler such as PgBouncer. The check needs a second
    /// connection, so only the engine thread runs it, before other threads connect.
    pub detect_pooler: bool,
}

const STANDBY_WAIT_CANCELLED: &str =
    "the wait for a synchronous standby was cancelled; the commit may not be replicated";
const CANCELLED: &str = "database call cancelled because the broker is shutting down";

/// One connection and its prepared statements.
///
/// After a [`DbError::Connection`] every call fails. Open a new session and reload any cached
/// state, because the new connection may reach a different server.
#[derive(derive_more::Debug)]
#[debug("Session {{ close_reason: {close_reason:?}, .. }}")]
pub struct Session<S = ()> {
    runtime: BackgroundRuntime,
    connection: Connection,
    /// The caller's prepared statements; see [`Session::prepare`].
    statements: S,
    /// Set by the first connection error.
    close_reason: Option<String>,
    /// Set by the first error that [`DbError::is_read_only`].
    is_read_only: bool,
}

/// A runtime whose drop does not wait for blocking tasks, because a DNS lookup can hang.
struct BackgroundRuntime(Option<Runtime>);

impl Session {
    /// Connects, checks the server and creates or migrates the schema; each phase has its own
    /// timeout.
    ///
    /// `keep_waiting` is polled every 50 ms and cancels the call by returning `false`.
    ///
    /// # Errors
    /// [`DbError::Connection`] or [`DbError::Incompatible`].
    pub fn open(
        options: &ConnectOptions,
        rules: &ServerRules,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Session, DbError> {
        Session::open_with_schema(options, rules, Schema::current(), keep_waiting)
    }

    /// Like [`Session::open`], for the schema of another release.
    pub fn open_with_schema(
        options: &ConnectOptions,
        rules: &ServerRules,
        schema: &Schema,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Session, DbError> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|err| DbError::connection(format!("failed to create a runtime: {err}")))?;
        let connection = runtime.block_on(open(options, rules, schema, keep_waiting));
        let runtime = BackgroundRuntime(Some(runtime));
        Ok(Session {
            runtime,
            connection: connection?,
            statements: (),
            close_reason: None,
            is_read_only: false,
        })
    }

    /// Moves this session's endpoint to the front, so that further connections do not wait for the
    /// hosts that failed.
    pub fn prefer_endpoint(&self, options: &mut ConnectOptions) {
        options.endpoints.sort_by_key(|endpoint| *endpoint != self.connection.endpoint);
    }

    /// Prepares a set of statements, which [`Session::run`] and [`Session::write`] pass to their
    /// closures.
    pub fn prepare<S>(
        mut self,
        keep_waiting: &mut dyn FnMut() -> bool,
        prepare: impl AsyncFnOnce(&Client) -> Result<S, Error>,
    ) -> Result<Session<S>, DbError> {
        let timeout = Timeout::from_ms(SESSION_STATEMENT_MS);
        let statements = self
            .run(&timeout, keep_waiting, async |connection, ()| prepare(&connection.client).await)
            .map_err(|err| DbError::connection(err.to_string()))?;
        Ok(Session {
            runtime: self.runtime,
            connection: self.connection,
            statements,
            close_reason: None,
            is_read_only: self.is_read_only,
        })
    }
}

impl<S> Session<S> {
    /// Whether an error has shown that the session must be replaced: it is lost, or cannot write.
    pub fn is_closed(&self) -> bool {
        self.close_reason.is_some() || self.is_read_only
    }

    /// Runs `work` in a transaction, committing on success and rolling back on error.
    pub fn write<T>(
        &mut self,
        limit: Duration,
        work: impl AsyncFnOnce(&Client, &S) -> Result<T, Error>,
    ) -> Result<T, DbError> {
        let timeout = Timeout::new(limit);
        self.run(&timeout, &mut || true, async |connection, statements| {
            let client = &connection.client;
            let result = match client.batch_execute(&begin_sql(limit)).await {
                Ok(()) => work(client, statements).await,
                Err(error) => Err(error),
            };
            // Disable the server's timeout for COMMIT: if it interrupted a standby wait, the commit
            // would still report success. The client-side timeout remains.
            let end_result = match &result {
                Ok(_) => client.batch_execute("SET LOCAL statement_timeout = 0; COMMIT").await,
                Err(_) => client.batch_execute("ROLLBACK").await,
            };
            match (result, end_result) {
                (Ok(value), Ok(())) => Ok(value),
                (Ok(_), Err(error)) => {
                    client.batch_execute("ROLLBACK").await?;
                    Err(error)
                }
                (Err(error), _) => Err(error),
            }
        })
    }

    /// Runs `work` with a timeout. On timeout or cancellation, the statement is cancelled and the
    /// session becomes unusable. A cancelled standby wait is also a connection error, because the
    /// commit may not survive a failover.
    pub fn run<T>(
        &mut self,
        timeout: &Timeout,
        keep_waiting: &mut dyn FnMut() -> bool,
        work: impl AsyncFnOnce(&mut Connection, &S) -> Result<T, Error>,
    ) -> Result<T, DbError> {
        if let Some(reason) = &self.close_reason {
            return Err(DbError::connection(reason.clone()));
        }
        let runtime = self.runtime.0.as_ref().expect("taken only on drop");
        let connection = &mut self.connection;
        let statements = &self.statements;
        let token = connection.client.cancel_token();
        let events = Arc::clone(&connection.events);
        let keep_waiting = &mut || {
            if timeout.resets_on_activity && events.take_activity() {
                timeout.reset();
            }
            keep_waiting()
        };
        let outcome = runtime.block_on(async {
            match timeout.run(work(connection, statements), keep_waiting).await {
                Ok(Ok(_)) if connection.standby_wait_cancelled() => {
                    Err(DbError::connection(STANDBY_WAIT_CANCELLED))
                }
                Ok(Ok(value)) => Ok(value),
                Ok(Err(error)) if error.as_db_error().is_none() => {
                    Err(connection.classify_error(&error).await)
                }
                Ok(Err(error)) => Err(DbError::from_driver(&error)),
                Err(err) => {
                    let cancel = Connection::cancel(token, connection.connector.clone());
                    // Best effort: the session is abandoned either way.
                    let _ = Timeout::from_ms(CANCEL_TIMEOUT_MS).run(cancel, keep_waiting).await;
                    Err(DbError::connection(match err {
                        WaitError::Cancelled => CANCELLED.to_owned(),
                        WaitError::TimedOut => {
                            let limit_ms = timeout.limit().as_millis();
                            format!("PostgreSQL did not respond within {limit_ms} ms")
                        }
                    }))
                }
            }
        });
        if let Err(DbError::Connection { reason }) = &outcome {
            self.close_reason = Some(reason.clone());
        }
        self.is_read_only |= outcome.as_ref().is_err_and(DbError::is_read_only);
        outcome
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Builds a BEGIN whose server-side timeouts fire just before `timeout`, so that a slow statement
/// fails without losing the session.
fn begin_sql(timeout: Duration) -> String {
    let limit_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    let statement_ms = limit_ms.saturating_sub(SESSION_MARGIN_MS).max(limit_ms / 2);
    // PostgreSQL settings are 32-bit integers.
    let statement_ms = statement_ms.clamp(1, 1 << 30);
    let lock_ms = LOCK_TIMEOUT_MS.min(statement_ms * 3 / 4).max(1);
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {statement_ms}; \
         SET LOCAL lock_timeout = {lock_ms}"
    )
}

async fn open(
    options: &ConnectOptions,
    rules: &ServerRules,
    schema: &Schema,
    keep_waiting: &mut dyn FnMut() -> bool,
) -> Result<Connection, DbError> {
    // At most two attempts per endpoint. Each has its own timeout, so this one is only a backstop.
    let attempts = 2 * options.endpoints.len() as u32;
    let margin = Duration::from_millis(SESSION_MARGIN_MS);
    let timeout = Timeout::new(attempts * options.limit.current() + margin);
    let connected = timeout.run(connect(options), keep_waiting).await;
    let wait_error = |err: WaitError, phase: &str| {
        DbError::connection(match err {
            WaitError::Cancelled => CANCELLED.to_owned(),
            WaitError::TimedOut => {
                format!("PostgreSQL did not respond during {phase}")
            }
        })
    };
    let connection = connected.map_err(|err| wait_error(err, "connection setup"))??;
    let client = &connection.client;
    // The check for a pooler opens a second connection.
    let connect_limit = if rules.detect_pooler { options.limit.current() } else { Duration::ZERO };
    Timeout::new(Duration::from_millis(SESSION_STATEMENT_MS) + connect_limit)
        .run(
            async {
                if rules.detect_pooler {
                    reject_pooler(options, &connection).await?;
                }
                apply_session_settings(client).await?;
                check_server(client, rules.allow_fsync_off).await
            },
            keep_waiting,
        )
        .await
        .map_err(|err| wait_error(err, "the server checks"))??;
    let timeout_ms = Timeout::from_ms(CREATE_TIMEOUT_MS)
        .run(schema.migration_timeout_ms(client), keep_waiting)
        .await
        .map_err(|err| wait_error(err, "schema setup"))??;
    if let Some(timeout_ms) = timeout_ms {
        Timeout::from_ms(timeout_ms + SESSION_MARGIN_MS)
            .run(schema.migrate(client, timeout_ms), keep_waiting)
            .await
            .map_err(|err| wait_error(err, "schema setup"))??;
    }
    Ok(connection)
}

async fn apply_session_settings(client: &Client) -> Result<(), DbError> {
    let statement = (SESSION_STATEMENT_MS - SESSION_MARGIN_MS).to_string();
    let lock = LOCK_TIMEOUT_MS.to_string();
    let idle = IDLE_IN_TRANSACTION_TIMEOUT_MS.to_string();
    let connection_error = |error: Error| DbError::connection(error_text(&error));
    // Set this first: a very short server default can cancel any statement, including this one.
    // The caller's timeout bounds the retries.
    let set_timeout = format!("SET statement_timeout = {statement}");
    while let Err(error) = client.batch_execute(&set_timeout).await {
        if error.code() != Some(&SqlState::QUERY_CANCELED) {
            return Err(connection_error(error));
        }
    }
    client
        .execute(include_str!("sql/session.sql"), &[&statement, &lock, &idle])
        .await
        .map_err(connection_error)?;
    Ok(())
}
