//! Runs the handlers of a service, at most `concurrency` at once over all of its sessions.
//!
//! Each call is a [`Job`]. The broker limits the jobs of one membership. Those of earlier
//! memberships are *inherited*: the broker learns of them as `busy`, and of their end as `credit`.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::data::{CALL, Content, END, END_USER, ERROR, FAILURE, Frame, Header, PART, REPLY};
use crate::parent::{Cancellation, Parent, TraceContext, unless};
use crate::registration::{Consumer, Membership, Registration};
use crate::session::Session;
use crate::stream::PartSender;
use crate::{HandlerError, Request, ServeOptions};

/// The broker's limit.
const SLOTS_MAX: usize = 65_536;
/// A handler that computes for longer than this starts as a task, so that it can use other threads.
pub(crate) const INLINE_POLL_MAX: Duration = Duration::from_micros(200);
/// How long closing may exceed its time limit to send the last answers.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A reply, or the reason why there is none.
type Handled = Result<Content, HandlerError>;
pub(crate) type Running = Pin<Box<dyn Future<Output = Handled> + Send>>;
type BlockingFn = dyn Fn(Request<Content>) -> Handled + Send + Sync;

pub(crate) enum Handler {
    /// The function only creates the future, and runs no code of the application.
    Async(Box<dyn Fn(Request<Content>) -> Running + Send + Sync>),
    Blocking(Arc<BlockingFn>),
    /// Like `Async`. If the caller accepts parts, the future sends them, and its reply is empty.
    Stream(Box<dyn Fn(Request<Content>, Option<PartSender>) -> Running + Send + Sync>),
}

pub(crate) struct Worker {
    service: String,
    handler: Handler,
    options: ServeOptions,
    /// Identifies a broadcast worker across its sessions.
    secret: Option<String>,
    slots: Arc<Semaphore>,
    /// Whether the first poll of the latest call exceeded `INLINE_POLL_MAX`.
    is_slow: AtomicBool,
    state: Mutex<State>,
    /// Notified while closing.
    job_ended: Notify,
    /// Set when closing has reached its time limit.
    is_cancelled: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    attempt: u64,
    membership: Option<Membership>,
    jobs: usize,
    inherited_jobs: usize,
    /// The slots that the broker counts as taken by inherited jobs.
    busy: usize,
    /// While closing, the sessions that may have answers to write.
    unflushed: Option<Vec<Arc<Session>>>,
}

impl Worker {
    pub(crate) fn new(service: &str, handler: Handler, mut options: ServeOptions) -> Worker {
        let random_name = || format!("{:032x}", rand::random::<u128>());
        options.concurrency = options.concurrency.min(SLOTS_MAX);
        options.instance.get_or_insert_with(random_name);
        Worker {
            service: service.to_owned(),
            handler,
            secret: options.broadcast.then(random_name),
            slots: Arc::new(Semaphore::new(options.concurrency)),
            options,
            is_slow: AtomicBool::new(false),
            state: Mutex::default(),
            job_ended: Notify::new(),
            is_cancelled: watch::Sender::new(false),
        }
    }

    /// Unique among the workers that exist, which never move.
    pub(crate) fn id(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    /// Ends the registration at once. The future finishes the jobs, or cancels them at `deadline`.
    pub(crate) fn close(
        self: Arc<Self>,
        registration: Registration,
        deadline: Instant,
    ) -> impl Future<Output = ()> {
        let mut state = self.state();
        let session = state.membership.as_ref().and_then(|current| current.session.upgrade());
        state.unflushed = Some(Vec::from_iter(session));
        drop(state);
        let unregistered = registration.end();
        async move {
            let drained = async {
                let _ = unregistered.await;
                self.wait_for_jobs().await;
            };
            let _ = timeout_at(deadline, drained).await;
            self.is_cancelled.send_replace(true);
            // The process may exit next, so the last answers must have been sent.
            let flushed = async {
                self.wait_for_jobs().await;
                let sessions = self.state().unflushed.take();
                for session in sessions.into_iter().flatten() {
                    session.flush().await;
                }
            };
            let _ = timeout_at(deadline.max(Instant::now() + FLUSH_TIMEOUT), flushed).await;
        }
    }

    async fn wait_for_jobs(&self) {
        while self.state().jobs > 0 {
            self.job_ended.notified().await;
        }
    }

    /// Waits for the work that continues after a cancellation.
    async fn wait_or_abandon(&self, work: impl Future) {
        let (service, limit) = (&self.service, self.options.abandon_after);
        if timeout(limit, work).await.is_err() {
            tracing::error!(
                service,
                "abandoned a handler that is running {limit:?} after its cancellation"
            );
        }
    }

    fn enter<T>(
        &self,
        deadline: Instant,
        cancellation: Option<Cancellation>,
        trace: Option<TraceContext>,
        action: impl FnOnce() -> T,
    ) -> Result<T, HandlerError> {
        Parent { worker_id: self.id(), deadline: Some(deadline), cancellation, trace }.enter(action)
    }
}

impl Consumer for Worker {
    const END_OP: &str = "unserve";
    const OVERLAPS: bool = true;

    fn name(&self) -> &str {
        &self.service
    }

    fn register(&self, attempt: u64, send: impl FnOnce(Value) -> Option<Membership>) {
        let ServeOptions { concurrency, label, instance, .. } = &self.options;
        let mut state = self.state();
        state.attempt = attempt;
        state.inherited_jobs = state.jobs;
        state.busy = state.jobs.min(*concurrency);
        state.membership = send(json!({"op": "serve", "queue": self.service, "slots": concurrency,
            "busy": state.busy, "broadcast": self.secret, "label": label, "instance": instance}));
    }

    fn deliver(self: &Arc<Self>, attempt: u64, session: &Arc<Session>, frame: Frame) {
        let Frame { header: call @ Header { kind: CALL, .. }, content } = frame else { return };
        let mut state = self.state();
        state.jobs += 1;
        state.inherited_jobs += usize::from(attempt != state.attempt);
        drop(state);
        let (worker, session) = (Arc::clone(self), Arc::clone(session));
        let now = Instant::now();
        let deadline = now + Duration::from_millis(call.value.into());
        Job { worker, session, attempt, call, deadline, trace: None, slot: None, handled: None }
            .start(content, now);
    }
}

/// One call, from its arrival until its handler has ended. Dropping it answers the call.
struct Job {
    worker: Arc<Worker>,
    session: Arc<Session>,
    attempt: u64,
    call: Header,
    deadline: Instant,
    trace: Option<TraceContext>,
    slot: Option<OwnedSemaphorePermit>,
    /// Stays `None` if the handler is cancelled.
    handled: Option<Handled>,
}

/// The work that is left when a job gets a task.
enum Work {
    Unstarted(Running),
    Started(Running),
    Blocking(Arc<BlockingFn>, Request<Content>),
}

impl Job {
    fn start(mut self, content: Content, now: Instant) {
        let mut request = match Request::new(content, self.deadline) {
            Ok(request) => request,
            Err(error) => {
                self.handled = Some(Err(HandlerError::invalid_payload(error)));
                return;
            }
        };
        request.is_end_user = self.call.flags & END_USER != 0;
        self.trace = TraceContext::of(&request.headers);
        let worker = &self.worker;
        self.slot = Arc::clone(&worker.slots).try_acquire_owned().ok();
        // Other handlers are spared the allocation.
        let guards = matches!(worker.handler, Handler::Stream(_)).then(watch::Sender::default);
        request.guards = guards.clone();
        let work = match &worker.handler {
            Handler::Blocking(run) => Work::Blocking(Arc::clone(run), request),
            Handler::Stream(start) => {
                let sender = || PartSender::new(Arc::clone(&self.session), self.call);
                Work::Unstarted(start(request, self.is_stream().then(sender)))
            }
            Handler::Async(start) if self.slot.is_none() || worker.is_slow.load(Relaxed) => {
                Work::Unstarted(start(request))
            }
            // Many handlers finish without waiting, and need no task.
            Handler::Async(start) => {
                let mut running = start(request);
                if let Poll::Ready(handled) = self.poll_first(&mut running, now) {
                    self.handled = Some(handled);
                    return;
                }
                Work::Started(running)
            }
        };
        let cancellation = self.session.cancellation(self.call);
        tokio::spawn(async move {
            self.handled = self.run(work, cancellation).await;
            if let (None, Some(guards)) = (&self.handled, guards) {
                self.worker.wait_or_abandon(guards.closed()).await;
            }
            drop(self);
        });
    }

    async fn run(&mut self, work: Work, cancellation: oneshot::Receiver<()>) -> Option<Handled> {
        let worker = &self.worker;
        let mut is_closed = worker.is_cancelled.subscribe();
        let mut cancelled = pin!(async {
            tokio::select! {
                biased;
                _ = cancellation => {}
                _ = is_closed.wait_for(|is_closed| *is_closed) => {}
            }
        });
        let slot = async {
            if self.slot.is_none() {
                self.slot = Arc::clone(&worker.slots).acquire_owned().await.ok();
            }
        };
        unless(&mut cancelled, slot).await?;
        let mut running = match work {
            Work::Blocking(run, request) => {
                return run_blocking(worker, run, request, cancelled).await;
            }
            Work::Started(running) => running,
            Work::Unstarted(mut running) => match self.poll_first(&mut running, Instant::now()) {
                Poll::Ready(handled) => return Some(handled),
                Poll::Pending => running,
            },
        };
        unless(cancelled, poll_fn(|context| self.poll(&mut running, context))).await
    }

    fn poll(&self, running: &mut Running, context: &mut Context<'_>) -> Poll<Handled> {
        let trace = self.trace.clone();
        let poll = self.worker.enter(self.deadline, None, trace, || running.as_mut().poll(context));
        poll.unwrap_or_else(|error| Poll::Ready(Err(error)))
    }

    fn poll_first(&self, running: &mut Running, now: Instant) -> Poll<Handled> {
        let poll = self.poll(running, &mut Context::from_waker(Waker::noop()));
        self.worker.is_slow.store(now.elapsed() > INLINE_POLL_MAX, Relaxed);
        poll
    }

    fn is_stream(&self) -> bool {
        matches!(self.worker.handler, Handler::Stream(_)) && self.call.flags & PART != 0
    }

    fn answer(&self, handled: Option<Handled>) {
        let answer = |kind, content| self.session.0.answer(self.call, kind, content);
        let service = &self.worker.service;
        let answered = match handled {
            None => answer(FAILURE, Content::default()),
            Some(Ok(end)) if self.is_stream() => answer(END, end),
            Some(Ok(reply)) => answer(REPLY, reply),
            Some(Err(error)) => {
                // A call that has inherited the deadline can time out before the cancellation arrives.
                if error.code.is_none() && Instant::now() < self.deadline {
                    tracing::error!(service, error = error.message, "a handler failed");
                }
                answer(ERROR, Content::error(error))
            }
        };
        if let Err(error) = answered {
            tracing::warn!(%error, service, "cannot reply");
            let _ = answer(ERROR, Content::error(format!("reply rejected: {error}").into()));
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // First, so that the slot is free when the broker sends the next call.
        self.slot = None;
        let handled = self.handled.take();
        self.answer(handled);

        let state = &mut *self.worker.state();
        state.jobs -= 1;
        state.inherited_jobs -= usize::from(self.attempt != state.attempt);
        if state.inherited_jobs < state.busy {
            state.busy -= 1;
            if let Some(membership) = &state.membership {
                membership.give_credit(1);
            }
        }
        if let Some(sessions) = &mut state.unflushed {
            if !sessions.iter().any(|session| Arc::ptr_eq(session, &self.session)) {
                sessions.push(Arc::clone(&self.session));
            }
            self.worker.job_ended.notify_one();
        }
    }
}

async fn run_blocking(
    worker: &Arc<Worker>,
    run: Arc<BlockingFn>,
    mut request: Request<Content>,
    cancelled: impl Future<Output = ()>,
) -> Option<Handled> {
    // Dropping the sender also tells the handler that the runtime, which waits for it, is stopping.
    let (is_needed, receiver) = watch::channel(());
    request.cancellation = Some(Cancellation(receiver));
    let owner = Arc::clone(worker);
    let mut thread = spawn_blocking(move || {
        let trace = TraceContext::of(&request.headers);
        owner
            .enter(request.deadline, request.cancellation.clone(), trace, || run(request))
            .flatten()
    });
    if let Some(joined) = unless(cancelled, &mut thread).await {
        return joined.ok();
    }
    drop(is_needed);
    // This has an effect only while the function waits for a thread.
    thread.abort();
    worker.wait_or_abandon(thread).await;
    None
}
