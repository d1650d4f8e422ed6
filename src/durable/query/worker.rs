//! Runs one query at a time, connecting to PostgreSQL on first use and after a connection failure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::Row;

use super::cache::ResultCache;
use super::memory::QueryMemory;
use super::session::ReadSession;
use super::{Cancellation, QueryConfig, QueryContext, QueryError, QueryResult};
use queen_postgres::{ConnectOptions, DbError};
use queen_types::{LogGroup, TenantId};

/// After a failed connection attempt, queries fail immediately for this long.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct Worker {
    config: QueryConfig,
    cache: Arc<ResultCache<Arc<[Row]>>>,
    /// The endpoint that `session` and `connect_failure` refer to.
    target: Option<Arc<ConnectOptions>>,
    session: Option<ReadSession>,
    connect_failure: Option<(Instant, DbError)>,
    has_clients: bool,
}

impl Worker {
    pub(super) fn new(config: QueryConfig, cache: Arc<ResultCache<Arc<[Row]>>>) -> Worker {
        Worker {
            config,
            cache,
            target: None,
            session: None,
            connect_failure: None,
            has_clients: true,
        }
    }

    /// Creates a worker outside the pool.
    pub(crate) fn standalone(config: &QueryConfig) -> Worker {
        Worker {
            has_clients: false,
            ..Worker::new(config.clone(), Arc::new(ResultCache::new(config.cache_bytes())))
        }
    }

    /// Like [`Self::execute_for`], for a query that has no client.
    pub(crate) fn execute<T>(
        &mut self,
        tenant: TenantId,
        query: impl FnOnce(&mut QueryContext<'_>) -> QueryResult<T>,
    ) -> QueryResult<T> {
        self.execute_for(tenant, &Cancellation::default(), query)
    }

    /// Runs `query` in a read-only transaction. Unless it read statistics, which may be stale, then
    /// confirms that this broker is still the leader, so that a replaced one returns no old data.
    pub(super) fn execute_for<T>(
        &mut self,
        tenant: TenantId,
        cancellation: &Cancellation,
        query: impl FnOnce(&mut QueryContext<'_>) -> QueryResult<T>,
    ) -> QueryResult<T> {
        let log_group = self.config.log_group(tenant);
        let mut session = self.begin(log_group)?;
        let term = self.config.engines[log_group].term();
        let mut context = QueryContext {
            tenant,
            session: &mut session,
            config: &self.config,
            cache: &self.cache,
            cancellation,
            memory: QueryMemory::new(self.config.response_budget.for_tenant(tenant)),
            started: Instant::now(),
            cache_age: Duration::ZERO,
            is_statistics: false,
            has_client: self.has_clients,
        };
        let result = query(&mut context);
        let needs_term = result.is_ok() && !context.is_statistics;
        let is_broken = matches!(
            &result,
            Err(QueryError::Database(err)) if !matches!(err, DbError::Statement { .. })
        );
        if session.is_reusable() && !is_broken {
            session.end()?;
            if needs_term {
                session.confirm_term(term)?;
            }
            self.session = Some(session);
        }
        result
    }

    /// Returns a session with an open transaction.
    fn begin(&mut self, log_group: LogGroup) -> QueryResult<ReadSession> {
        let target = self.config.endpoint.get();
        if let Some(target) = &target
            && !self.target.as_ref().is_some_and(|previous| Arc::ptr_eq(previous, target))
        {
            // The engine has reconnected, possibly to a new primary.
            self.target = Some(Arc::clone(target));
            self.session = None;
            self.connect_failure = None;
        }
        let clock = self.config.engines[log_group].clock.engine();
        // A connection that broke while idle is replaced without failing the request.
        if let Some(mut session) = self.session.take()
            && session.begin(log_group, clock).is_ok()
        {
            return Ok(session);
        }
        let mut session = self.connect()?;
        session.begin(log_group, clock)?;
        Ok(session)
    }

    fn connect(&mut self) -> Result<ReadSession, DbError> {
        let Some(target) = self.config.endpoint.get() else {
            let status = self.config.engines[0].connection.get();
            return Err(DbError::connection(
                status.error.as_deref().unwrap_or("not connected yet"),
            ));
        };
        if let Some((failed_at, err)) = &self.connect_failure
            && failed_at.elapsed() < RECONNECT_DELAY
        {
            return Err(err.clone());
        }
        ReadSession::open(&target, &self.config)
            .inspect_err(|err| self.connect_failure = Some((Instant::now(), err.clone())))
    }
}
