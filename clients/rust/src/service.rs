//! Responders, which run a handler for each request.

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::value::RawValue;
use tokio::time::Instant;

use crate::consumer::{Consumer, Settings, Slot};
use crate::session::Session;
use crate::wire::{self, IncomingRequest, Reply};
use crate::{Client, Error};

/// A handler that computes for longer than this starts as a task, so that it can use other threads.
const INLINE_POLL_MAX: Duration = Duration::from_micros(200);
/// How long a reply waits for a new session, which also delays closing.
const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(5);
/// The broker's limit for one subscription.
const CREDIT_MAX: usize = 1_000_000;

/// A running responder. Dropping it closes it in the background.
#[must_use = "the service stops when it is dropped"]
pub struct Service(Consumer);

impl Service {
    /// Stops taking requests and finishes those in progress.
    pub async fn close(self) {
        self.0.close().await;
    }
}

impl Client {
    /// Replies to the requests on `queue`, running up to `concurrency` handlers at once.
    /// The text of a handler's error is returned to the caller.
    ///
    /// A handler may run on the connection's task until it first waits, so it must not block.
    ///
    /// # Errors
    /// Fails if the first attempt to subscribe does. Later failures are logged and retried.
    pub async fn serve<T, R, E, F>(
        &self,
        queue: &str,
        handler: impl Fn(T) -> F + Send + Sync + 'static,
        concurrency: usize,
    ) -> Result<Service, Error>
    where
        T: DeserializeOwned + Send,
        R: Serialize,
        E: Display,
        F: Future<Output = Result<R, E>> + Send,
    {
        if concurrency == 0 {
            return Err(Error::invalid("concurrency must be at least 1"));
        }
        let worker = Arc::new(Worker { handler, is_slow: AtomicBool::new(false) });
        let deliver = move |payload: &RawValue, slot: Slot, session: &Arc<Session>| {
            let Ok(request) = wire::decode::<IncomingRequest>(Some(payload)) else {
                return tracing::warn!("skipped a message that is not a request");
            };
            let is_slow = worker.is_slow.load(Relaxed);
            let worker = Arc::clone(&worker);
            let session = Arc::clone(session);
            let mut task = Box::pin(async move {
                let started_at = Instant::now();
                let result = worker.run(started_at, async {
                    let result = (worker.handler)(wire::decode(request.data.as_deref())?).await;
                    wire::encode(result.map_err(Error::invalid)?)
                });
                let result = result.await;
                let expires_at = started_at + request.reply_ttl();
                let reply = Reply { id: &request.id, queue: &request.reply_to, expires_at, result };
                send_reply(&reply, session, slot).await;
            });
            // Many handlers finish without waiting, and need no task.
            if is_slow || task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                tokio::spawn(task);
            }
        };
        let settings = Settings {
            queue: queue.to_owned(),
            group: None,
            slots: concurrency.min(CREDIT_MAX),
            credit_step: 1,
            deliver: Box::new(deliver),
        };
        Consumer::start(self.connector.clone(), settings).await.map(Service)
    }
}

struct Worker<H> {
    handler: H,
    /// Whether the first poll of the latest call exceeded [`INLINE_POLL_MAX`].
    is_slow: AtomicBool,
}

impl<H> Worker<H> {
    /// Runs one call of the handler, and turns its failure or panic into the text of a reply.
    async fn run(
        &self,
        started_at: Instant,
        call: impl Future<Output = Result<Vec<u8>, Error>>,
    ) -> Result<Vec<u8>, String> {
        let mut call = pin!(call);
        let mut started_at = Some(started_at);
        poll_fn(|context| {
            let poll = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(context)));
            if let Some(started_at) = started_at.take() {
                self.is_slow.store(started_at.elapsed() > INLINE_POLL_MAX, Relaxed);
            }
            match poll {
                Ok(poll) => poll.map_err(|error| error.to_string()),
                Err(_) => Poll::Ready(Err("the handler panicked".to_owned())),
            }
        })
        .await
    }
}

/// Uses the session of the request or, if its connection has ended, the next one.
async fn send_reply(reply: &Reply<'_>, mut session: Arc<Session>, slot: Slot) {
    while !session.reply(reply) {
        let deadline = reply.expires_at.min(Instant::now() + RECONNECT_WAIT_MAX);
        match Box::pin(slot.connector().session_before(deadline)).await {
            Ok(next) => session = next,
            Err(error) => return tracing::warn!(%error, queue = reply.queue, "cannot reply"),
        }
    }
}
