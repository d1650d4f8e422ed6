//! Read-only queries against durable storage, and the worker pool that runs them.
//!
//! A route handler validates its request on the shard core and returns a [`Query`]. A worker runs
//! the query on its own PostgreSQL connection and encodes the response, so a slow listing delays
//! neither the engine nor a shard. Queries take no leases and move no cursors.
//!
//! Every query is limited in memory and time, and is cancelled when its client leaves. A route
//! needs no code for that, because `QueryContext` checks each statement and row.

pub(crate) mod api;
mod cache;
mod context;
mod memory;
mod pool;
mod query_queue;
pub(crate) mod samples;
mod session;
pub(crate) mod totals;
mod worker;

use std::fmt;
use std::time::Duration;

pub(crate) use self::context::{QueryContext, check_row_limit, queue_options};
pub use self::pool::{PoolUsage, QueryConfig, QueryHandle, QueryPool};
pub use self::samples::QueueSamples;
pub(crate) use self::worker::Worker;
pub use crate::types::Cancellation;
use queen_api::JsonResponse;
use queen_postgres::DbError;
use queen_types::limits::QUERY_STATEMENT_TIMEOUT_MS;

pub type QueryResult<T = JsonResponse> = Result<T, QueryError>;

/// Why a query has no result.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// A transient error becomes a 503 response, any other a 500.
    #[error(transparent)]
    Database(#[from] DbError),
    #[error(
        "the result exceeds {} MiB or is too costly to build; lower the limit or add a filter",
        memory::RESULT_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error("the response budget is full")]
    BudgetFull,
    #[error(
        "the query took more than {} s; lower the limit or add a filter",
        QUERY_STATEMENT_TIMEOUT_MS / 1_000
    )]
    TimedOut,
    #[error("the queue has many partitions, which are still being counted; retry shortly")]
    NotSampled,
    #[error("the query was cancelled; keep the connection open until the response arrives")]
    Cancelled,
}

impl From<tokio_postgres::Error> for QueryError {
    fn from(err: tokio_postgres::Error) -> QueryError {
        QueryError::Database(err.into())
    }
}

/// A validated read request. Most routes build one from a closure with `boxed`.
pub trait Query: Send {
    /// Runs the query inside a read-only transaction, blocking the worker thread.
    fn run(&self, context: &mut QueryContext<'_>) -> QueryResult<QueryOutcome>;

    /// Whether the query may wait for data.
    fn is_long_poll(&self) -> bool {
        false
    }
}

impl fmt::Debug for dyn Query {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Query")
    }
}

/// The result of one run of a [`Query`].
#[derive(Debug)]
pub struct QueryOutcome {
    pub(crate) response: JsonResponse,
    /// Set by a long poll that needs more data. The pool discards the response and reruns the query
    /// periodically until this much time has passed since the request arrived.
    pub(crate) max_wait: Option<Duration>,
}

impl<F: Fn(&mut QueryContext<'_>) -> QueryResult + Send> Query for F {
    fn run(&self, context: &mut QueryContext<'_>) -> QueryResult<QueryOutcome> {
        Ok(QueryOutcome { response: self(context)?, max_wait: None })
    }
}

/// Creates a query that runs `run` once and sends its response.
pub(crate) fn boxed(
    run: impl Fn(&mut QueryContext<'_>) -> QueryResult + Send + 'static,
) -> Box<dyn Query> {
    Box::new(run)
}
