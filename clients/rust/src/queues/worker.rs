//! Pops the messages of an ephemeral queue, runs a handler for each, and acks them.
//!
//! One task has at most one pop and one request with acks in progress. A job keeps its slot until its
//! ack is sent. The pop for that slot follows in the same write, so a round takes one round trip, and
//! the broker has the ack before it leases the next message.

use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::panic::catch_unwind;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use foldhash::HashMap;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::options::TIMEOUT;
use super::route::{Ack, Popped, RouteRequest, raw_messages};
use super::{AckOutcome, AckStatus, PopOptions, QueueMessage, Requests, WorkOptions};
use crate::connector::Backoff;
use crate::parent::Parent;
use crate::service::Services;
use crate::worker::{FLUSH_TIMEOUT, INLINE_POLL_MAX};
use crate::{Error, HandlerError, Service, json};

const POLL_TIME: Duration = Duration::from_secs(5);
/// After more failed jobs in a row, pops are delayed, so that a broken worker leaves the jobs to others.
const FAILURES_WITHOUT_DELAY: usize = 3;
/// Keeps a request with the longest ids below 1 MiB, which is a common limit of proxies.
const ACKS_PER_REQUEST_MAX: usize = 256;
/// This many completed jobs are remembered, for redeliveries that wait behind other partitions.
const COMPLETED_IDS_MIN: usize = 1000;

type Handled = Result<(), HandlerError>;
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Running = BoxFuture<Handled>;
/// [`jobs_of`] with the application's handler.
type Decode = Box<dyn Fn(&str) -> Result<Vec<Job>, Error> + Send + Sync>;

/// A delivery of a message.
pub(super) struct Job {
    id: String,
    attempts: u32,
    /// Calls the handler when it is first polled.
    running: Running,
}

/// Returns a job for each message in the body of a pop's response.
pub(super) fn jobs_of<T, E, F>(
    body: &str,
    handler: &Arc<impl Fn(QueueMessage<T>) -> F + Send + Sync + 'static>,
) -> Result<Vec<Job>, Error>
where
    T: DeserializeOwned + Send + 'static,
    E: Into<HandlerError>,
    F: Future<Output = Result<(), E>> + Send,
{
    // One pass over the body is faster, but cannot tell which payloads are invalid.
    if let Ok(Ok(Popped { messages })) = catch_unwind(|| json::decode::<Popped<T>>(body)) {
        return Ok(messages.into_iter().map(|message| Job::new(message, Ok, handler)).collect());
    }
    let job = |message| Job::new(message, QueueMessage::into_decoded, handler);
    Ok(raw_messages(body)?.into_iter().map(job).collect())
}

impl Job {
    fn new<P: Send + 'static, T: Send, E, F>(
        message: QueueMessage<P>,
        decode: impl FnOnce(QueueMessage<P>) -> Result<QueueMessage<T>, Error> + Send + 'static,
        handler: &Arc<impl Fn(QueueMessage<T>) -> F + Send + Sync + 'static>,
    ) -> Job
    where
        E: Into<HandlerError>,
        F: Future<Output = Result<(), E>> + Send,
    {
        let (id, attempts, handler) = (message.id.clone(), message.attempts, Arc::clone(handler));
        let running = Box::pin(async move {
            let message = decode(message).map_err(HandlerError::invalid_payload)?;
            handler(message).await.map_err(Into::into)
        });
        Job { id, attempts, running }
    }
}

/// The part of a worker that its jobs and requests share.
pub(super) struct QueueWorker {
    requests: Arc<Requests>,
    queue: String,
    decode: Decode,
    options: WorkOptions,
    /// Whether the first poll of the latest job exceeded [`INLINE_POLL_MAX`].
    is_slow: AtomicBool,
    is_closing: AtomicBool,
    /// The code of the latest failure of a request, so that an outage is logged once.
    problem: Mutex<Option<String>>,
}

/// Whether the same request can succeed later, after an outage, a pause or a change of the token.
fn is_temporary(error: &Error) -> bool {
    matches!(
        error,
        Error::Unavailable(_)
            | Error::OutcomeUnknown(_)
            | Error::Rejected { status: 401 | 429 | 503, .. }
    )
}

fn is_unauthorized(error: &Error) -> bool {
    matches!(error, Error::Rejected { status: 401, .. })
}

impl QueueWorker {
    pub(super) fn new(
        requests: Arc<Requests>,
        queue: &str,
        decode: Decode,
        options: WorkOptions,
    ) -> Result<Arc<QueueWorker>, Error> {
        if options.concurrency == 0 {
            return Err(Error::invalid("concurrency must be at least 1"));
        }
        if options.timeout.is_some_and(|limit| limit.is_zero()) {
            return Err(Error::invalid("timeout must be positive"));
        }
        let (queue, (is_slow, is_closing, problem)) = (queue.to_owned(), Default::default());
        Ok(Arc::new(QueueWorker { requests, queue, decode, options, is_slow, is_closing, problem }))
    }

    /// Unique among the workers that exist, which never move.
    fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    pub(super) async fn start(self: Arc<Self>, services: &Services) -> Result<Service, Error> {
        let first_pop = || self.pop(self.options.concurrency, Duration::ZERO);
        let should_repeat = |error: &Error| is_temporary(error) && !is_unauthorized(error);
        let jobs = self.repeat(first_pop, should_repeat).await?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(Jobs::new(Arc::clone(&self)).run(jobs, stopped));
        let id = self.id();
        let close = move |deadline| -> BoxFuture<()> {
            self.is_closing.store(true, Relaxed);
            let _ = stop.send(deadline);
            Box::pin(async { _ = task.await })
        };
        Ok(services.add(id, Box::new(close)))
    }

    /// Repeats a request without a time limit.
    async fn repeat<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
        should_repeat: impl Fn(&Error) -> bool,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::default();
        loop {
            match attempt().await {
                Err(error) if should_repeat(&error) => self.report(Some(&error)),
                outcome => return outcome.inspect(|_| self.report(None)),
            }
            sleep_until(backoff.next_attempt()).await;
        }
    }

    fn report(&self, error: Option<&Error>) {
        let (queue, mut problem) = (&self.queue, self.problem.lock().expect("not poisoned"));
        if problem.as_deref() != error.map(Error::code) {
            *problem = error.map(|error| error.code().to_owned());
            match error {
                Some(error) => tracing::warn!(%error, queue, "a request has failed; retrying"),
                None => tracing::info!(queue, "resumed"),
            }
        }
    }

    async fn pop(&self, batch: usize, wait: Duration) -> Result<Vec<Job>, Error> {
        let group = self.options.group.clone();
        let options = PopOptions { group, batch, wait, ..PopOptions::default() };
        let request = RouteRequest::pop(&self.queue, &options);
        self.requests.send(request.without_slot()).await?.take(&self.decode)
    }

    async fn next_jobs(self: Arc<Self>, batch: usize, at: Option<Instant>) -> Vec<Job> {
        if let Some(at) = at {
            sleep_until(at).await;
        }
        self.repeat(|| self.pop(batch, POLL_TIME), |_| true).await.unwrap_or_default()
    }

    async fn send_acks(self: Arc<Self>, acks: Vec<Ack>) {
        let (queue, group) = (&self.queue, self.options.group.as_deref());
        let attempt = || async {
            let request = RouteRequest::ack(queue, group, &acks, TIMEOUT)?;
            self.requests.send(request.without_slot()).await?.into_outcomes()
        };
        let may_have_run = AtomicBool::new(false);
        let should_repeat = |error: &Error| {
            may_have_run.fetch_or(matches!(error, Error::OutcomeUnknown(_)), Relaxed);
            // `Client::run` closes the worker because of a rejected token.
            is_temporary(error) && !(is_unauthorized(error) && self.is_closing.load(Relaxed))
        };
        match self.repeat(attempt, should_repeat).await {
            Err(error) => tracing::warn!(%error, queue, "cannot ack jobs, which will run again"),
            Ok(_) if may_have_run.load(Relaxed) => {}
            Ok(outcomes) => {
                for (Ack { id, .. }, outcome) in acks.iter().zip(outcomes) {
                    if outcome == AckOutcome::Unknown {
                        tracing::warn!(queue, id, "lost the lease of a job; raise leaseSeconds");
                    }
                }
            }
        }
    }

    fn poll(&self, running: &mut Running, context: &mut Context<'_>) -> Poll<Handled> {
        let parent =
            Parent { worker_id: self.id(), deadline: None, cancellation: None, trace: None };
        let poll = parent.enter(|| running.as_mut().poll(context));
        poll.unwrap_or_else(|error| Poll::Ready(Err(error)))
    }

    fn poll_first(&self, running: &mut Running) -> Poll<Handled> {
        let started = Instant::now();
        let poll = self.poll(running, &mut Context::from_waker(Waker::noop()));
        self.is_slow.store(started.elapsed() > INLINE_POLL_MAX, Relaxed);
        poll
    }

    async fn run_job(&self, mut running: Running, is_started: bool) -> Handled {
        if !is_started && let Poll::Ready(handled) = self.poll_first(&mut running) {
            return handled;
        }
        let handled = poll_fn(|context| self.poll(&mut running, context));
        let Some(limit) = self.options.timeout else { return handled.await };
        let timed_out = |_| Err(format!("the handler timed out after {limit:?}").into());
        timeout(limit, handled).await.unwrap_or_else(timed_out)
    }
}

/// Completes with the future in `slot`, and empties it. Never completes if it is empty.
async fn outcome_of<T>(slot: &mut Option<BoxFuture<T>>) -> T {
    let Some(future) = slot else { return pending().await };
    let output = future.await;
    *slot = None;
    output
}

/// The state of a worker's task.
struct Jobs {
    worker: Arc<QueueWorker>,
    /// Each ends with the id of its message.
    tasks: JoinSet<(String, Handled)>,
    /// By id, the `attempts` of the newest delivery of each message that has a task. A lease cannot
    /// be extended, so a message can be delivered again while its job runs, or after it has ended.
    deliveries: HashMap<String, u32>,
    completed_ids: VecDeque<String>,
    unsent_acks: Vec<Ack>,
    acking: Option<BoxFuture<()>>,
    popping: Option<BoxFuture<Vec<Job>>>,
    /// Since the last job that succeeded.
    failures: usize,
    backoff: Backoff,
}

impl Jobs {
    fn new(worker: Arc<QueueWorker>) -> Jobs {
        Jobs {
            worker,
            tasks: JoinSet::new(),
            deliveries: HashMap::default(),
            completed_ids: VecDeque::new(),
            unsent_acks: Vec::new(),
            acking: None,
            popping: None,
            failures: 0,
            backoff: Backoff::default(),
        }
    }

    async fn run(mut self, first: Vec<Job>, mut stopped: oneshot::Receiver<Instant>) {
        self.start_all(first);
        let deadline = loop {
            self.start_acking();
            self.start_popping();
            tokio::select! {
                biased;
                deadline = &mut stopped => break deadline.unwrap_or_else(|_| Instant::now()),
                () = self.next_event() => {}
            }
        };
        self.popping = None;
        if timeout_at(deadline, self.finish_all()).await.is_err() {
            let (queue, jobs) = (&self.worker.queue, self.tasks.len() + self.unsent_acks.len());
            tracing::warn!(queue, jobs, "closing has timed out");
        }
        let _ = timeout(FLUSH_TIMEOUT, self.release_all()).await;
    }

    async fn next_event(&mut self) {
        // In this order, the acks are sent before the pop.
        tokio::select! {
            biased;
            () = outcome_of(&mut self.acking) => {}
            jobs = outcome_of(&mut self.popping) => self.start_all(jobs),
            Some(joined) = self.tasks.join_next() => self.end_tasks(joined.ok()),
        }
    }

    fn start_acking(&mut self) {
        if self.acking.is_none() && !self.unsent_acks.is_empty() {
            let count = self.unsent_acks.len().min(ACKS_PER_REQUEST_MAX);
            let acks = self.unsent_acks.drain(..count).collect();
            self.acking = Some(Box::pin(Arc::clone(&self.worker).send_acks(acks)));
        }
    }

    fn start_popping(&mut self) {
        let used_slots = self.tasks.len() + self.unsent_acks.len();
        let batch = self.worker.options.concurrency.saturating_sub(used_slots);
        if self.popping.is_none() && batch > 0 {
            let at = (self.failures > FAILURES_WITHOUT_DELAY).then(|| self.backoff.next_attempt());
            self.popping = Some(Box::pin(Arc::clone(&self.worker).next_jobs(batch, at)));
        }
    }

    fn start_all(&mut self, jobs: Vec<Job>) {
        for job in jobs {
            if let Some(newest) = self.deliveries.get_mut(&job.id) {
                *newest = job.attempts;
            } else if job.attempts > 1 && self.completed_ids.contains(&job.id) {
                self.unsent_acks.push(Ack::new(job.id, job.attempts, AckStatus::Completed));
            } else {
                self.start(job);
            }
        }
    }

    fn start(&mut self, Job { id, attempts, mut running }: Job) {
        // Many handlers finish without waiting, and need no task.
        let is_inline = !self.worker.is_slow.load(Relaxed);
        if is_inline && let Poll::Ready(handled) = self.worker.poll_first(&mut running) {
            self.end(id, attempts, handled);
            return;
        }
        self.deliveries.insert(id.clone(), attempts);
        let worker = Arc::clone(&self.worker);
        self.tasks.spawn(async move { (id, worker.run_job(running, is_inline).await) });
    }

    /// Also takes the other tasks that have ended, so that their acks share a request.
    fn end_tasks(&mut self, mut ended: Option<(String, Handled)>) {
        while let Some((id, handled)) = ended {
            let attempts = self.deliveries.remove(&id).expect("a task has a delivery");
            self.end(id, attempts, handled);
            ended = self.tasks.try_join_next().and_then(Result::ok);
        }
    }

    fn end(&mut self, id: String, attempts: u32, handled: Handled) {
        if let Err(HandlerError { message: error, .. }) = handled {
            tracing::error!(queue = self.worker.queue, id, attempts, error, "a job failed");
            self.failures += 1;
            self.unsent_acks.push(Ack::new(id, attempts, AckStatus::Failed));
            return;
        }
        self.failures = 0;
        // Each slot can complete one job while an ack is in flight, and another during the pop.
        let in_flight = self.worker.options.concurrency.saturating_mul(2);
        if self.completed_ids.len().saturating_sub(in_flight) >= COMPLETED_IDS_MIN {
            self.completed_ids.pop_front();
        }
        self.completed_ids.push_back(id.clone());
        self.unsent_acks.push(Ack::new(id, attempts, AckStatus::Completed));
    }

    async fn finish_all(&mut self) {
        self.start_acking();
        while self.acking.is_some() || !self.tasks.is_empty() {
            self.next_event().await;
            self.start_acking();
        }
    }

    /// Cancels the remaining jobs, and returns their messages once the handlers have been dropped.
    async fn release_all(&mut self) {
        self.tasks.abort_all();
        self.finish_all().await;
        let retry = |(id, attempts)| Ack::new(id, attempts, AckStatus::Retry);
        self.unsent_acks.extend(self.deliveries.drain().map(retry));
        self.finish_all().await;
        // The process may exit next, so the cancellation of the last pop must have been sent.
        self.worker.requests.flush().await;
    }
}
