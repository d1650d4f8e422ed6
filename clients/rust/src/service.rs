//! Responders, which run a handler for each request.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use serde_json::Value;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use crate::consumer::{CLOSE_TIMEOUT, Consumer, Settings, Sink, Slot, subscriber_name};
use crate::session::Session;
use crate::wire::{self, Envelope, Message, OutgoingReply};
use crate::{Client, Decode, Encode, Error, HandlerError, Headers, Reply, Request};

/// A handler that computes for longer than this starts as a task, so that it can use other threads.
const INLINE_POLL_MAX: Duration = Duration::from_micros(200);
/// The broker's limit for one subscription.
const CREDIT_MAX: usize = 1_000_000;

thread_local! {
    /// The service whose handler this thread is polling.
    static POLLED_SERVICE: Cell<Option<Uuid>> = const { Cell::new(None) };
}

/// The body of a reply, or the reason why there is none.
type Handled = Result<Vec<u8>, HandlerError>;

/// The settings of a service. A `usize` converts into one with that concurrency.
#[derive(Clone, Debug)]
pub struct ServeOptions {
    /// The number of handlers that may run at once.
    pub concurrency: usize,
    /// Receives every request on the queue instead of a share, as [`Client::request_many`] needs.
    pub broadcast: bool,
    /// Shown by [`Client::members`]. At most 1,024 bytes.
    pub label: Value,
}

impl From<usize> for ServeOptions {
    fn from(concurrency: usize) -> ServeOptions {
        ServeOptions { concurrency, broadcast: false, label: Value::Null }
    }
}

/// A running responder. Dropping it closes it in the background.
#[must_use = "the service stops when it is dropped"]
pub struct Service {
    id: Uuid,
    consumer: Consumer,
}

impl Service {
    /// Like [`Service::close_within`], with a limit of 30 s.
    pub async fn close(self) {
        self.close_within(CLOSE_TIMEOUT).await;
    }

    /// Stops taking requests and finishes those in progress. Cancels the handlers that are still
    /// running after `limit`, and then takes up to a second to tell their callers.
    ///
    /// In one of the service's own handlers it returns at once, and closes in the background.
    pub async fn close_within(self, limit: Duration) {
        self.consumer.stop(limit);
        if POLLED_SERVICE.get() != Some(self.id) {
            self.consumer.closed().await;
        }
    }
}

impl Client {
    /// Replies to the requests on `queue`. `options` is the concurrency or [`ServeOptions`].
    ///
    /// A handler takes the payload or a [`Request`], and returns a payload or a [`Reply`]. Its
    /// future is dropped at the caller's deadline. It may run on the connection's task until it
    /// first waits, so it must not block.
    ///
    /// Waits while no broker is reachable; drop the future to give up.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker rejects the queue's name or the credentials. Once the
    /// service has started, failures are logged and retried.
    pub async fn serve<T, R, E, F>(
        &self,
        queue: &str,
        handler: impl Fn(T) -> F + Send + Sync + 'static,
        options: impl Into<ServeOptions>,
    ) -> Result<Service, Error>
    where
        T: Decode + Send,
        R: Encode,
        E: Into<HandlerError>,
        F: Future<Output = Result<R, E>> + Send,
    {
        let ServeOptions { concurrency, broadcast, label } = options.into();
        if concurrency == 0 {
            return Err(Error::invalid("concurrency must be at least 1"));
        }
        let id = Uuid::new_v4();
        let handler = Arc::new(handler);
        // Whether the first poll of the latest call exceeded `INLINE_POLL_MAX`.
        let is_slow = Arc::new(AtomicBool::new(false));
        let deliver = move |message: &Message<'_>, slot: Slot, session: &Arc<Session>| {
            let now = Instant::now();
            let request = wire::parse::<Envelope<'_>>(Some(message.payload)).ok();
            // The caller counts only the replies of broadcast workers.
            if !broadcast && request.as_ref().is_some_and(|request| request.broadcast) {
                return;
            }
            let Some((reply, content)) = request.and_then(|mut request| {
                Some((request.start_reply(message, now)?, request.content()))
            }) else {
                return tracing::warn!("skipped a message that is not a request");
            };
            let handler = Arc::clone(&handler);
            let deadline = reply.deadline;
            let call = Box::pin(async move {
                let Reply { payload, headers } = content?;
                let argument = T::decode(Request { payload, headers, deadline })?;
                let result = handler(argument).await.map_err(Into::<HandlerError>::into)?;
                Ok::<_, HandlerError>(result.encode(&Headers::new())?)
            });
            Job { service: id, call, reply, slot }.start(now, session, &is_slow);
        };
        let mut fields = vec![("label", label)];
        if broadcast {
            fields.extend([("subscriber", subscriber_name()), ("responder", true.into())]);
        }
        let settings = Settings {
            queue: queue.to_owned(),
            fields,
            slots: concurrency.min(CREDIT_MAX),
            credit_step: 1,
            sink: Sink::Service(Box::new(deliver)),
        };
        Ok(Service { id, consumer: Consumer::start(Arc::clone(&self.connector), settings).await? })
    }
}

type Call = Pin<Box<dyn Future<Output = Handled> + Send>>;

/// One request, from its delivery until its reply is queued.
struct Job {
    service: Uuid,
    call: Call,
    reply: OutgoingReply,
    slot: Slot,
}

impl Job {
    fn start(mut self, now: Instant, session: &Arc<Session>, is_slow: &Arc<AtomicBool>) {
        // Many handlers finish without waiting, and need no task or timer.
        let is_inline = !is_slow.load(Relaxed);
        if is_inline && let Poll::Ready(handled) = self.poll_first(now, is_slow) {
            return self.finish(handled, session);
        }
        let session = Arc::clone(session);
        let is_slow = (!is_inline).then(|| Arc::clone(is_slow));
        tokio::spawn(async move {
            if let Some(is_slow) = is_slow
                && let Poll::Ready(handled) = self.poll_first(Instant::now(), &is_slow)
            {
                return self.finish(handled, &session);
            }
            let Job { service, call, reply, slot } = &mut self;
            let handled = tokio::select! {
                biased;
                handled = poll_fn(|context| poll_call(*service, call, context)) => handled,
                () = slot.cancelled() => Err("the service was closed".into()),
                () = sleep_until(reply.deadline) => {
                    let queue = slot.queue();
                    return tracing::warn!(queue, "cancelled a handler at the caller's deadline");
                }
            };
            self.finish(handled, &session);
        });
    }

    fn poll_first(&mut self, now: Instant, is_slow: &AtomicBool) -> Poll<Handled> {
        let poll = poll_call(self.service, &mut self.call, &mut Context::from_waker(Waker::noop()));
        is_slow.store(now.elapsed() > INLINE_POLL_MAX, Relaxed);
        poll
    }

    fn finish(self, handled: Handled, session: &Arc<Session>) {
        let Job { mut reply, slot, .. } = self;
        match handled {
            Ok(body) => reply.body = body,
            Err(error) => {
                if error.code.is_none() {
                    tracing::error!(
                        queue = slot.queue(),
                        error = error.message,
                        "a handler failed"
                    );
                }
                reply.set_error(error);
            }
        }
        if let Err(reply) = session.try_reply(reply) {
            let sent = Arc::clone(slot.connector()).reply(reply, Arc::clone(session));
            tokio::spawn(async move {
                sent.await;
                drop(slot);
            });
        }
    }
}

/// Turns a panic into an error. The panic hook has already printed its location.
fn poll_call(service: Uuid, call: &mut Call, context: &mut Context<'_>) -> Poll<Handled> {
    POLLED_SERVICE.set(Some(service));
    let poll = catch_unwind(AssertUnwindSafe(|| call.as_mut().poll(context)));
    POLLED_SERVICE.set(None);
    poll.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        Poll::Ready(Err(format!("the handler panicked: {text}").into()))
    })
}
