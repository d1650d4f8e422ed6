//! The thread pool that runs read-only queries, such as listings and statistics.
//!
//! ```text
//! shard cores --requests--> workers --completions--> responder --> shard cores
//!                              ^------long polls---------'
//! ```
//!
//! The responder thread never touches the database. It sends responses, and parks long polls between
//! runs so that they do not occupy a worker.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, TrySendError, at, bounded, never, select};
use schemars::JsonSchema;
use serde::Serialize;

use super::worker::Worker;
use super::{Query, QueryOutcome};
use crate::status::EngineStatus;
use crate::storage::cipher::PayloadCipher;
use queen_api::JsonResponse;
use queen_postgres::{ActiveEndpoint, DbError, ServerRules};
use queen_types::limits::{FETCHES_WAITING_MAX, PENDING_QUERIES_MAX, QUERY_QUEUE_TIMEOUT_MS};
use queen_types::{
    LogGroup, LogGroups, ReplySink, RequestError, RequestId, ShutdownToken, TenantId,
};

/// Each worker uses one PostgreSQL connection.
const WORKERS: usize = 3;
const LONG_POLL_INTERVAL: Duration = Duration::from_millis(100);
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
}

impl QueryConfig {
    pub(super) fn log_group(&self, tenant: TenantId) -> LogGroup {
        LogGroups(self.engines.len()).of(tenant)
    }
}

#[derive(Debug)]
struct QueryRequest {
    id: RequestId,
    tenant: TenantId,
    query: Box<dyn Query>,
    received: Instant,
    /// Whether the request is counted in `Responder::long_polls`.
    is_long_poll: bool,
}

struct Completion {
    request: QueryRequest,
    result: Result<QueryOutcome, RequestError>,
}

/// Submits queries to the pool. Each shard core has a clone.
#[derive(Clone, Debug)]
pub struct QueryHandle {
    requests: Sender<QueryRequest>,
    busy: Arc<AtomicUsize>,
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
        PoolUsage {
            pool_size: WORKERS,
            idle_connections: WORKERS - self.busy.load(Ordering::Relaxed),
            waiting_requests: self.requests.len(),
        }
    }

    /// Enqueues `query` without blocking. The response for `id` arrives through the [`ReplySink`].
    ///
    /// # Errors
    /// [`PENDING_QUERIES_MAX`] queries are already queued, or the pool has stopped.
    pub fn submit(
        &self,
        id: RequestId,
        tenant: TenantId,
        query: Box<dyn Query>,
    ) -> Result<(), RequestError> {
        let request =
            QueryRequest { id, tenant, query, received: Instant::now(), is_long_poll: false };
        self.requests.try_send(request).map_err(|err| match err {
            TrySendError::Full(_) => {
                RequestError::Overloaded { text: "too many pending queries; retry shortly" }
            }
            TrySendError::Disconnected(_) => unavailable(SHUTTING_DOWN),
        })
    }
}

/// Owns the worker and responder threads.
#[derive(Debug)]
pub struct QueryPool {
    handle: QueryHandle,
    threads: Vec<JoinHandle<()>>,
    /// Dropped to stop the workers, because handles may outlive the pool.
    exit: Sender<()>,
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
        let (request_sender, requests) = bounded(PENDING_QUERIES_MAX);
        let (rerun_sender, reruns) = bounded(FETCHES_WAITING_MAX);
        let (completions, completion_receiver) = bounded(WORKERS);
        let (exit_sender, exit) = bounded(0);
        let channels = WorkerChannels { requests, reruns, completions, exit, busy: Arc::default() };
        let cache = Arc::default();
        let mut threads = Vec::new();
        for index in 0..WORKERS {
            let worker = Worker::new(config.clone(), Arc::clone(&cache));
            let channels = channels.clone();
            let shutdown = Arc::clone(&config.shutdown);
            let run = move || run_worker(worker, &channels, &shutdown);
            threads.push(spawn(format!("query-{index}"), Box::new(run))?);
        }
        let responder = Responder {
            sink,
            shutdown: Arc::clone(&config.shutdown),
            reruns: rerun_sender,
            parked: Vec::new(),
            long_polls: 0,
        };
        let run = move || responder.run(&completion_receiver);
        threads.push(spawn("query-responder".to_owned(), Box::new(run))?);
        Ok(QueryPool {
            handle: QueryHandle {
                requests: request_sender,
                busy: channels.busy,
                config: Arc::new(config.clone()),
            },
            threads,
            exit: exit_sender,
        })
    }

    pub fn handle(&self) -> QueryHandle {
        self.handle.clone()
    }

    /// Stops the threads and closes their connections. Queued and parked requests are dropped.
    pub fn join(self) {
        drop(self.exit);
        for thread in self.threads {
            thread.join().expect("a panic aborts the process");
        }
    }
}

#[derive(Clone)]
struct WorkerChannels {
    requests: Receiver<QueryRequest>,
    reruns: Receiver<QueryRequest>,
    completions: Sender<Completion>,
    exit: Receiver<()>,
    /// The number of workers that are running a query.
    busy: Arc<AtomicUsize>,
}

fn run_worker(mut worker: Worker, channels: &WorkerChannels, shutdown: &ShutdownToken) {
    loop {
        let received = select! {
            recv(channels.requests) -> request => request,
            recv(channels.reruns) -> request => request,
            recv(channels.exit) -> _ => return,
        };
        let Ok(request) = received else { return };
        channels.busy.fetch_add(1, Ordering::Relaxed);
        let result = admit(&request, shutdown).and_then(|()| {
            worker
                .execute(request.tenant, |context| request.query.run(context))
                .map_err(to_request_error)
        });
        channels.busy.fetch_sub(1, Ordering::Relaxed);
        if channels.completions.send(Completion { request, result }).is_err() {
            return;
        }
    }
}

/// Rejects a new request during shutdown, or if it was queued for too long.
fn admit(request: &QueryRequest, shutdown: &ShutdownToken) -> Result<(), RequestError> {
    let timeout = Duration::from_millis(QUERY_QUEUE_TIMEOUT_MS);
    if request.is_long_poll {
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
    shutdown: Arc<ShutdownToken>,
    reruns: Sender<QueryRequest>,
    /// Long polls, each with the time of its next run.
    parked: Vec<(Instant, QueryRequest)>,
    /// Long polls that are parked, queued for a rerun or running.
    long_polls: usize,
}

impl<S: ReplySink<JsonResponse>> Responder<S> {
    /// Runs until all workers have exited.
    fn run(mut self, completions: &Receiver<Completion>) {
        loop {
            let now = Instant::now();
            for (_, request) in self.parked.extract_if(.., |(due, _)| *due <= now) {
                // Never blocks: the channel has capacity for every long poll.
                if self.reruns.send(request).is_err() {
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

    fn respond_or_park(&mut self, Completion { mut request, result }: Completion) {
        self.long_polls -= usize::from(request.is_long_poll);
        let now = Instant::now();
        let max_wait = result.as_ref().ok().and_then(|outcome| outcome.max_wait);
        let deadline = request.received + max_wait.unwrap_or_default();
        if now < deadline && self.long_polls < FETCHES_WAITING_MAX && !self.shutdown.is_cancelled()
        {
            self.long_polls += 1;
            request.is_long_poll = true;
            self.parked.push((deadline.min(now + LONG_POLL_INTERVAL), request));
        } else {
            self.sink.send(request.id, result.map(|outcome| outcome.response));
        }
    }
}

fn to_request_error(err: DbError) -> RequestError {
    match err {
        DbError::Statement { reason, retryable: false } => RequestError::DurableFailed { reason },
        DbError::Fenced => RequestError::NotLeader,
        err => unavailable(err.to_string()),
    }
}

fn unavailable(reason: impl Into<String>) -> RequestError {
    RequestError::DurableUnavailable { reason: reason.into(), outcome_unknown: false }
}
