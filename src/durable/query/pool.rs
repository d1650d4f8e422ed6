//! The thread pool that runs read-only queries, such as listings and statistics.
//!
//! ```text
//! shard cores --requests--> workers --completions--> responder --> shard cores
//!                              ^------long polls---------'
//! ```
//!
//! The responder thread never touches the database. It sends responses, and parks long polls between
//! runs so that they do not occupy a worker. Requests and reruns wait in a [`QueryQueue`].

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, at, bounded, never, select};
use schemars::JsonSchema;
use serde::Serialize;

use super::api::error_response;
use super::cache::ResultCache;
use super::query_queue::QueryQueue;
use super::worker::Worker;
use super::{Cancellation, Query, QueryError, QueryOutcome, QueueSamples};
use crate::status::EngineStatus;
use crate::storage::cipher::PayloadCipher;
use queen_api::JsonResponse;
use queen_metrics::lock;
use queen_postgres::{ActiveEndpoint, DbError, ServerRules};
use queen_types::limits::{FETCHES_WAITING_MAX, PENDING_QUERIES_MAX, QUERY_QUEUE_TIMEOUT_MS};
use queen_types::{
    BufferBudget, LogGroup, LogGroups, RESPONSE_BUDGET_FULL, ReplySink, RequestError, RequestId,
    ShutdownToken, TenantId, TenantLedger,
};

/// Each worker uses one PostgreSQL connection.
const WORKERS: usize = 3;
const LONG_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After a slow run, a long poll pauses this many times as long, up to [`LONG_POLL_INTERVAL_MAX`].
const LONG_POLL_PAUSE_FACTOR: u32 = 4;
const LONG_POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
const FLUSH_RETRY_INTERVAL: Duration = Duration::from_millis(1);
const SHUTTING_DOWN: &str = "the broker is shutting down";

/// Settings and shared state of the query workers.
#[derive(Clone, Debug)]
pub struct QueryConfig {
    pub rules: ServerRules,

    /// The server that the engine is connected to.
    pub endpoint: Arc<ActiveEndpoint>,
    /// Indexed by log group.
    pub engines: Vec<Arc<EngineStatus>>,
    pub cipher: PayloadCipher,
    /// Once triggered, new queries are rejected, running ones are cancelled and long polls end.
    pub shutdown: Arc<ShutdownToken>,
    /// Large results count against this while they are read.
    pub response_budget: BufferBudget,
    /// Payload bytes after which a fetch or listing ends. The result cache holds eight times as much.
    pub page_bytes: i64,
    /// The most queues, namespaces or tasks whose statistics a sample or a response holds.
    pub monitored_queues_max: usize,
    /// Whether a tenant is limited to its share of the workers and slots.
    pub has_tenancy: bool,
    /// Time without progress after which a consumer group is stuck or idle.
    pub stall: Duration,
    pub samples: Arc<QueueSamples>,
}

impl QueryConfig {
    pub(super) fn cache_bytes(&self) -> usize {
        8 * self.page_bytes as usize
    }

    pub(crate) fn log_group(&self, tenant: TenantId) -> LogGroup {
        LogGroups(self.engines.len()).of(tenant)
    }
}

#[derive(Debug)]
struct QueryRequest {
    id: RequestId,
    tenant: TenantId,
    query: Box<dyn Query>,
    cancellation: Arc<Cancellation>,
    received: Instant,
    /// Whether the request is counted in `Inbox::long_polls`.
    is_long_poll: bool,
}

struct Completion {
    request: QueryRequest,
    result: Result<QueryOutcome, RequestError>,
    run_time: Duration,
}

/// The requests that wait for a worker.
#[derive(Debug)]
struct Inbox {
    /// `None` once the pool has stopped.
    queue: Mutex<Option<QueryQueue<QueryRequest>>>,
    changed: Condvar,
    /// Counts the long polls that are parked, queued for a rerun or running.
    long_polls: Mutex<TenantLedger>,
}

impl Inbox {
    /// A long poll already has a slot, so only a new request can find the queue full.
    fn push(&self, request: QueryRequest) -> Result<(), RequestError> {
        let mut guard = lock(&self.queue);
        let queue = guard.as_mut().ok_or_else(|| unavailable(SHUTTING_DOWN))?;
        if !request.is_long_poll && !queue.has_room(request.tenant, PENDING_QUERIES_MAX) {
            return Err(RequestError::Overloaded {
                text: "too many pending queries; retry shortly",
            });
        }
        queue.push(request.tenant, request);
        drop(guard);
        self.changed.notify_one();
        Ok(())
    }

    /// Blocks until a request may start. Returns `None` once the pool has stopped.
    fn start(&self) -> Option<QueryRequest> {
        let mut queue = lock(&self.queue);
        loop {
            if let Some(request) = queue.as_mut()?.start() {
                return Some(request);
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn finish(&self, tenant: TenantId) {
        if let Some(queue) = lock(&self.queue).as_mut() {
            queue.finish(tenant);
            if queue.waiting() > 0 {
                // The worker that was kept for other tenants may be free to start one of them.
                self.changed.notify_one();
            }
        }
    }

    fn close(&self) {
        *lock(&self.queue) = None;
        self.changed.notify_all();
    }
}

/// Submits queries to the pool. Each shard core has a clone.
#[derive(Clone, Debug)]
pub struct QueryHandle {
    inbox: Arc<Inbox>,
    config: Arc<QueryConfig>,
}

/// The query workers, each of which connects on first use.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PoolUsage {
    pool_size: usize,
    idle_connections: usize,
    waiting_requests: usize,
}

impl QueryHandle {
    pub fn config(&self) -> &QueryConfig {
        &self.config
    }

    pub fn usage(&self) -> PoolUsage {
        let queue = lock(&self.inbox.queue);
        PoolUsage {
            pool_size: WORKERS,
            idle_connections: queue.as_ref().map_or(0, QueryQueue::idle_workers),
            waiting_requests: queue.as_ref().map_or(0, QueryQueue::waiting),
        }
    }

    /// The used part of the limit on queries that wait for a worker, from 0 to about 1.
    pub fn queue_fill(&self) -> f64 {
        self.usage().waiting_requests as f64 / PENDING_QUERIES_MAX as f64
    }

    /// Like [`Self::queue_fill`], for fetches that wait for messages.
    pub fn long_poll_fill(&self) -> f64 {
        lock(&self.inbox.long_polls).total() as f64 / FETCHES_WAITING_MAX as f64
    }

    /// Enqueues `query`. The response for `id` arrives through the [`ReplySink`], even if the query
    /// is cancelled.
    ///
    /// # Errors
    /// The tenant's share of [`PENDING_QUERIES_MAX`] is already queued, or the pool has stopped.
    pub fn submit(
        &self,
        id: RequestId,
        tenant: TenantId,
        query: Box<dyn Query>,
    ) -> Result<Arc<Cancellation>, RequestError> {
        let cancellation = Arc::<Cancellation>::default();
        self.inbox.push(QueryRequest {
            id,
            tenant,
            query,
            cancellation: Arc::clone(&cancellation),
            received: Instant::now(),
            is_long_poll: false,
        })?;
        Ok(cancellation)
    }
}

/// Owns the worker and responder threads.
#[derive(Debug)]
pub struct QueryPool {
    handle: QueryHandle,
    threads: Vec<JoinHandle<()>>,
}

impl QueryPool {
    /// Starts the pool. `spawn` creates a named thread, which lets the caller set its CPU affinity.
    ///
    /// # Errors
    /// Any error from `spawn`.
    pub fn start(
        config: &QueryConfig,
        sink: impl ReplySink<JsonResponse>,
        spawn: impl Fn(String, Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>>,
    ) -> io::Result<QueryPool> {
        let queue = QueryQueue::new(WORKERS, config.has_tenancy);
        let inbox = Arc::new(Inbox {
            queue: Mutex::new(Some(queue)),
            changed: Condvar::new(),
            long_polls: Mutex::default(),
        });
        let handle = QueryHandle { inbox: Arc::clone(&inbox), config: Arc::new(config.clone()) };
        let mut pool = QueryPool { handle, threads: Vec::new() };
        let (completions, completion_receiver) = bounded(WORKERS);
        let cache = Arc::new(ResultCache::new(config.cache_bytes()));
        for index in 0..WORKERS {
            let worker = Worker::new(config.clone(), Arc::clone(&cache));
            let handle = pool.handle();
            let completions = completions.clone();
            let run = move || run_worker(worker, &handle, &completions);
            pool.threads.push(spawn(format!("query-{index}"), Box::new(run))?);
        }
        let responder = Responder { sink, pool: pool.handle(), parked: Vec::new() };
        let run = move || responder.run(&completion_receiver);
        pool.threads.push(spawn("query-responder".to_owned(), Box::new(run))?);
        Ok(pool)
    }

    pub fn handle(&self) -> QueryHandle {
        self.handle.clone()
    }

    /// Stops the threads and closes their connections. Queued and parked requests are dropped.
    pub fn join(mut self) {
        self.handle.inbox.close();
        for thread in self.threads.drain(..) {
            thread.join().expect("a panic aborts the process");
        }
    }
}

impl Drop for QueryPool {
    /// Stops the workers, because handles may outlive the pool.
    fn drop(&mut self) {
        self.handle.inbox.close();
    }
}

fn run_worker(mut worker: Worker, pool: &QueryHandle, completions: &Sender<Completion>) {
    while let Some(request) = pool.inbox.start() {
        let started = Instant::now();
        let result = admit(&request, &pool.config.shutdown).and_then(|()| {
            let QueryRequest { tenant, query, cancellation, .. } = &request;
            worker.execute_for(*tenant, cancellation, |context| query.run(context)).or_else(reject)
        });
        pool.inbox.finish(request.tenant);
        if completions.send(Completion { request, result, run_time: started.elapsed() }).is_err() {
            return;
        }
    }
}

/// Rejects a request whose client has left, and a new one during shutdown or after a long wait.
fn admit(request: &QueryRequest, shutdown: &ShutdownToken) -> Result<(), RequestError> {
    let timeout = Duration::from_millis(QUERY_QUEUE_TIMEOUT_MS);
    if request.cancellation.is_cancelled() {
        Err(unavailable(QueryError::Cancelled.to_string()))
    } else if request.is_long_poll {
        Ok(())
    } else if shutdown.is_cancelled() {
        Err(unavailable(SHUTTING_DOWN))
    } else if request.received.elapsed() >= timeout {
        Err(unavailable(format!(
            "query timed out after {} s in the queue; retry shortly",
            timeout.as_secs()
        )))
    } else {
        Ok(())
    }
}

struct Responder<S> {
    sink: S,
    pool: QueryHandle,
    /// Long polls, each with the time of its next run.
    parked: Vec<(Instant, QueryRequest)>,
}

impl<S: ReplySink<JsonResponse>> Responder<S> {
    /// Runs until all workers have exited.
    fn run(mut self, completions: &Receiver<Completion>) {
        loop {
            let now = Instant::now();
            for (_, request) in self.parked.extract_if(.., |(due, _)| *due <= now) {
                if self.pool.inbox.push(request).is_err() {
                    return;
                }
            }
            let next_flush = self.sink.flush().then(|| now + FLUSH_RETRY_INTERVAL);
            let deadline = self.parked.iter().map(|(due, _)| *due).chain(next_flush).min();
            select! {
                recv(completions) -> completion => match completion {
                    Ok(completion) => self.respond_or_park(completion),
                    Err(_) => return,
                },
                recv(deadline.map_or_else(never, at)) -> _ => {}
            }
        }
    }

    fn respond_or_park(&mut self, Completion { mut request, result, run_time }: Completion) {
        let tenant = self.pool.config.has_tenancy.then_some(request.tenant);
        let long_polls = &self.pool.inbox.long_polls;
        if request.is_long_poll {
            lock(long_polls).subtract(tenant, 1);
        }
        let now = Instant::now();
        let max_wait = result.as_ref().ok().and_then(|outcome| outcome.max_wait);
        let deadline = request.received + max_wait.unwrap_or_default();
        let may_wait = request.cancellation.may_wait() && !self.pool.config.shutdown.is_cancelled();
        let has_no_term = matches!(result, Err(RequestError::NotLeader));
        if has_no_term && request.query.is_long_poll() && !request.id.is_forwarded() {
            // A forwarded fetch is rerouted. This one gets the status of a waiting pop.
            let text = "the leader of the durable class is changing; retry shortly";
            self.sink.send(request.id, Err(RequestError::Overloaded { text }));
        } else if now >= deadline || !may_wait {
            self.sink.send(request.id, result.map(|outcome| outcome.response));
        } else if request.is_long_poll || lock(long_polls).fits(tenant, 1, FETCHES_WAITING_MAX) {
            lock(long_polls).add(tenant, 1);
            request.is_long_poll = true;
            let pause = run_time * LONG_POLL_PAUSE_FACTOR;
            let pause = pause.clamp(LONG_POLL_INTERVAL, LONG_POLL_INTERVAL_MAX);
            self.parked.push((deadline.min(now + pause), request));
        } else {
            // After an empty response, the client would ask again at once.
            let text = "too many fetches are waiting; retry after the delay in the Retry-After \
                        header, or put more entries into each fetch";
            self.sink.send(request.id, Err(RequestError::Overloaded { text }));
        }
    }
}

/// Converts an error to its response.
fn reject(err: QueryError) -> Result<QueryOutcome, RequestError> {
    match err {
        QueryError::TooLarge => {
            let response = error_response(413, "result_too_large", &err.to_string());
            Ok(QueryOutcome { response, max_wait: None })
        }
        QueryError::BudgetFull => Err(RESPONSE_BUDGET_FULL),
        QueryError::Database(DbError::Statement { reason, retryable: false, .. }) => {
            Err(RequestError::DurableFailed { reason })
        }
        QueryError::Database(DbError::Fenced) => Err(RequestError::NotLeader),
        err => Err(unavailable(err.to_string())),
    }
}

fn unavailable(reason: impl Into<String>) -> RequestError {
    RequestError::DurableUnavailable { reason: reason.into(), outcome_unknown: false }
}
