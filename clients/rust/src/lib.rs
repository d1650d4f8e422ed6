//! Request/reply and publish/subscribe on queen's ephemeral queues.
//!
//! Start with [`Client`]. docs/request-reply.md describes the guarantees and the message format.

mod broadcast;
mod connector;
mod consumer;
mod error;
mod json;
mod members;
mod outbox;
mod payload;
mod service;
mod session;
mod subscription;
mod transport;
#[expect(unreachable_pub, reason = "the broker compiles this file too, and exports its items")]
mod trust;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::{Instant, error::Elapsed, timeout_at};

pub use broadcast::Replies;
use connector::Connector;
pub use error::{Error, HandlerError};
pub use members::{Member, MemberKind};
pub use payload::{Decode, Encode, Headers, Payload, Reply, Request};
pub use service::{ServeOptions, Service};
use session::Outcome;
pub use subscription::{Event, Subscription};
use wire::{DURATION_MAX, Push, PushKind, Response};

/// Reports a change of the connection. It must not block.
pub type Callback = Arc<dyn Fn() + Send + Sync>;

/// The settings of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// A bearer token.
    pub token: Option<String>,
    /// The tenant, as in the `x-queen-tenant` header.
    pub tenant: Option<String>,
    /// Certificates to trust for https URLs, instead of the system's.
    pub ca_pem: Option<Vec<u8>>,
    /// Requests in progress, and likewise publishes; further ones wait. Default: 1024.
    pub max_pending: usize,
    /// Spreads requests over this many partitions of their queue. Default: 1.
    pub partitions: u32,
    /// Time limit for the broker to accept a published message. Default: 5 s.
    pub publish_timeout: Duration,
    /// Called when a session has opened.
    pub on_connected: Option<Callback>,
    /// Called when the session has ended or its broker is stopping.
    pub on_disconnected: Option<Callback>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            token: None,
            tenant: None,
            ca_pem: None,
            max_pending: 1024,
            partitions: 1,
            publish_timeout: Duration::from_secs(5),
            on_connected: None,
            on_disconnected: None,
        }
    }
}

/// The settings of one request. A `Duration` converts into one with that timeout.
#[derive(Clone, Debug)]
pub struct RequestOptions {
    /// Includes waiting to connect and send. Default: 5 s.
    pub timeout: Duration,
    /// Passed to the handler in [`Request::headers`].
    pub headers: Headers,
    /// Waits for a responder to start, instead of failing with `no_responders`.
    pub wait_for_responder: bool,
}

impl From<Duration> for RequestOptions {
    fn from(timeout: Duration) -> RequestOptions {
        RequestOptions { timeout, headers: Headers::new(), wait_for_responder: false }
    }
}

impl Default for RequestOptions {
    fn default() -> RequestOptions {
        Duration::from_secs(5).into()
    }
}

/// A client of one broker or cluster. Clones share one session.
#[derive(Clone)]
pub struct Client {
    connector: Arc<Connector>,
    request_slots: Arc<Semaphore>,
    publish_slots: Arc<Semaphore>,
}

impl Client {
    /// Creates a client that connects on demand.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid URL or option.
    pub fn new(urls: &[impl AsRef<str>], options: Options) -> Result<Client, Error> {
        let Options { max_pending, partitions, .. } = options;
        if urls.is_empty() || max_pending == 0 || partitions == 0 {
            return Err(Error::invalid(
                "expected at least one URL, and positive max_pending and partitions",
            ));
        }
        let slots = || Arc::new(Semaphore::new(max_pending.min(Semaphore::MAX_PERMITS)));
        let connector = Arc::new(Connector::new(urls, options)?);
        Ok(Client { connector, request_slots: slots(), publish_slots: slots() })
    }

    /// Replaces the bearer token, including that of running services and subscriptions.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.connector.set_token(token)
    }

    /// Calls one responder at most once and returns its reply. Drop the future to abandon it.
    ///
    /// `options` is a timeout or [`RequestOptions`]. To get the reply's headers, let `R` be a
    /// [`Reply`].
    ///
    /// # Errors
    /// The [`Error`] variant tells whether the handler may have run.
    pub async fn request<R: Decode>(
        &self,
        queue: &str,
        payload: impl Encode,
        options: impl Into<RequestOptions>,
    ) -> Result<R, Error> {
        let RequestOptions { timeout, headers, wait_for_responder } = options.into();
        let timeout = timeout.min(DURATION_MAX);
        let deadline = Instant::now() + timeout;
        let partitions = self.connector.options.partitions;
        let partition = (partitions > 1).then(|| fastrand::u32(..partitions));
        let kind = PushKind::Request { timeout, partition, wait_for_responder };
        let body = payload.encode(&headers)?;
        let push = Push { queue, body: &body, expires_at: deadline, kind };
        let reply = self.call(&push, &self.request_slots, deadline).await?;
        let Response::Reply(Reply { payload, headers }) = reply else {
            return Err(Error::OutcomeUnknown("no reply".into()));
        };
        R::decode(Request { payload, headers, deadline })
    }

    /// Sends a message to all subscribers, and returns when the broker has accepted it.
    ///
    /// Slow or absent subscribers do not make it fail. One that misses it gets an [`Event::Gap`].
    ///
    /// # Errors
    /// The [`Error`] variant tells whether the message may have been stored.
    pub async fn publish(
        &self,
        queue: &str,
        payload: impl Serialize,
        ttl: Duration,
    ) -> Result<(), Error> {
        let now = Instant::now();
        let body = json::encode("", payload)?;
        let expires_at = now + ttl.min(DURATION_MAX);
        let push = Push { queue, body: &body, expires_at, kind: PushKind::Publish };
        let deadline = now + self.connector.options.publish_timeout.min(DURATION_MAX);
        self.call(&push, &self.publish_slots, deadline).await?;
        Ok(())
    }

    async fn call(&self, push: &Push<'_>, slots: &Semaphore, deadline: Instant) -> Outcome {
        let _slot = timeout_at(deadline, slots.acquire()).await.map_err(too_many_calls)?;
        self.connector.push(push, deadline, None).await
    }
}

fn too_many_calls(_: Elapsed) -> Error {
    Error::Unavailable("too many pending calls".to_owned())
}
