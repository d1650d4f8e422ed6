//! Request/reply, publish/subscribe and ephemeral queues for the queen message broker.
//!
//! A [`Client`] keeps one active session with a broker, over which it can both serve and call:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use queen_rpc::{Client, Error, Options};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Error> {
//!     let client = Client::new(&["http://127.0.0.1:6632"], Options::default())?;
//!
//!     // Runs up to 16 handlers at once.
//!     let add = |(a, b): (i64, i64)| async move { a.checked_add(b).ok_or("overflow") };
//!     let service = client.serve("sum", add, 16).await?;
//!
//!     let sum: i64 = client.request("sum", (2, 3), Duration::from_secs(5)).await?;
//!     assert_eq!(sum, 5);
//!     service.close().await;
//!     Ok(())
//! }
//! ```
//!
//! [`Client::ephemeral`] has the operations on queues, which use a second session.
//!
//! In the broker's repository, `docs/guides/request-reply.md` describes the guarantees, and
//! `docs/reference/sessions.md` the protocol.

mod broadcast;
mod broker_clock;
mod call_options;
mod connection;
mod connector;
mod control;
mod current_token;
mod data;
mod endpoint;
mod error;
mod heartbeat;
mod json;
mod members;
mod outbox;
mod parent;
mod payload;
mod proxy;
mod queues;
mod refusal;
mod registration;
mod serve_options;
mod service;
mod session;
#[cfg(unix)]
mod signals;
mod stream;
mod subscription;
mod tokens;
mod transport;
mod waiting_lists;
mod websocket;
mod worker;

use std::env;
use std::sync::{Arc, Once};
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

pub use broadcast::Replies;
use call_options::CallOptions;
use connector::Connector;
use data::Content;
pub use error::{Error, HandlerError};
pub use members::{Member, MemberEvent, MemberKind, MemberWatch};
use parent::{Parent, unless_cancelled};
pub use payload::{Decode, Encode, Headers, Message, Payload, Reply, Request, SlotGuard};
use queues::Requests;
pub use queues::{
    AckOptions, AckOutcome, AckStatus, EphemeralQueues, PopOptions, PushOptions, QueueMessage,
    WorkOptions,
};
pub use serve_options::ServeOptions;
use service::Services;
pub use service::{Response, Service};
use session::Call;
pub use stream::Parts;
pub use subscription::{Event, Subscription};
pub use tokens::TokenSource;

const DEFAULT_URL: &str = "http://127.0.0.1:6632";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer timeouts and TTLs are clamped.
const DURATION_MAX: Duration = Duration::from_secs(86_400);
/// The broker rounds expiry times down to 100 ms.
const TTL_MARGIN: Duration = Duration::from_millis(100);

/// Reports a change of the connection. It must not block.
pub type Callback = Arc<dyn Fn() + Send + Sync>;

/// The settings of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// A bearer token.
    pub token: Option<String>,
    /// Provides the bearer tokens instead, so that each is replaced before it expires.
    pub token_source: Option<TokenSource>,
    /// The tenant, as in the `x-queen-tenant` header.
    pub tenant: Option<String>,
    /// Identifies this client to operators, in the list of connections. At most 128 bytes.
    pub name: Option<String>,
    /// Certificates to trust for https URLs, instead of the system's.
    pub ca_pem: Option<Vec<u8>>,
    /// Tries the URLs in a random order, so that clients spread over the brokers. Default: true.
    pub shuffle_urls: bool,
    /// Time limit for the broker to accept a published message. Default: 5 s.
    pub publish_timeout: Duration,
    /// Called when a session for calls and topics has opened.
    pub on_connected: Option<Callback>,
    /// Called when that session has ended or its broker is stopping.
    pub on_disconnected: Option<Callback>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            token: None,
            token_source: None,
            tenant: None,
            name: None,
            ca_pem: None,
            shuffle_urls: true,
            publish_timeout: Duration::from_secs(5),
            on_connected: None,
            on_disconnected: None,
        }
    }
}

/// The settings of one request. A `Duration` converts into one with that timeout.
#[derive(Clone, Debug, Default)]
pub struct RequestOptions {
    /// Includes waiting to connect and send. Default: in a handler, the time that is left of its own
    /// call; elsewhere, also in a task that a handler spawns, 5 s, or 60 s for a stream.
    /// A call with its own timeout is cancelled only by dropping its future.
    pub timeout: Option<Duration>,
    /// Passed to the handler in [`Request::headers`]. A call from a handler also gets the
    /// `traceparent` and `tracestate` of that handler's call, unless it sets them.
    pub headers: Headers,
    /// Waits for a responder to start, instead of failing with `no_responders`.
    pub wait_for_responder: bool,
    /// Calls with the same key, of 1 to 255 bytes, prefer the same worker. It is a hint: a call goes
    /// to another worker if that one is busy. The handler does not see it, and its calls do not
    /// inherit it.
    pub routing_key: Option<String>,
    /// Fails with [`Error::ServiceOverloaded`] if no worker has started the call by then, or with
    /// [`Error::Unavailable`] if no broker is reachable. Waiting calls start by the earlier of
    /// this limit and their timeout, so it also gives priority.
    pub max_wait: Option<Duration>,
}

impl From<Duration> for RequestOptions {
    fn from(timeout: Duration) -> RequestOptions {
        RequestOptions { timeout: Some(timeout), ..RequestOptions::default() }
    }
}

impl RequestOptions {
    /// Sets the [routing key](#structfield.routing_key).
    #[must_use]
    pub fn routing_key(self, key: impl Into<String>) -> RequestOptions {
        RequestOptions { routing_key: Some(key.into()), ..self }
    }

    /// Sets the [wait limit](#structfield.max_wait).
    #[must_use]
    pub fn max_wait(self, limit: Duration) -> RequestOptions {
        RequestOptions { max_wait: Some(limit), ..self }
    }

    fn into_call(
        mut self,
        service: &str,
        payload: impl Encode,
        default_timeout: Duration,
    ) -> Result<Call, Error> {
        let deadline = match self.timeout {
            Some(timeout) => Instant::now() + timeout.min(DURATION_MAX),
            None => Parent::deadline().unwrap_or_else(|| Instant::now() + default_timeout),
        };
        Parent::add_trace_context(&mut self.headers);
        let content = Content { name: service.to_owned(), ..payload.encode(&self.headers)? };
        let flags = if self.wait_for_responder { data::WAIT } else { 0 };
        Ok(Call {
            kind: data::CALL,
            flags,
            is_nested: Parent::deadline().is_some(),
            options: CallOptions::new(self.routing_key, self.max_wait)?,
            content: content.into(),
            deadline,
            expires_at: deadline,
            cancellation: Parent::cancellation().filter(|_| self.timeout.is_none()),
        })
    }
}

/// A client of one broker or cluster. Clones share its sessions.
#[derive(Clone)]
pub struct Client {
    connector: Arc<Connector>,
    requests: Arc<Requests>,
    services: Arc<Services>,
    wildcard_warning: Arc<Once>,
}

impl Client {
    /// Creates a client of `QUEEN_URL`, which is one URL or a comma-separated list, or else of
    /// `http://127.0.0.1:6632`. Unless `options` set them, the tenant is `QUEEN_TENANT`, and the token
    /// is in the file `QUEEN_TOKEN_FILE`, or else in `QUEEN_TOKEN`.
    ///
    /// # Errors
    /// As for [`Client::new`] and [`TokenSource::from_file`].
    pub fn from_env(mut options: Options) -> Result<Client, Error> {
        let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
        let trimmed = |name| variable(name).map(|value| queen_wire::text::trim(&value).to_owned());
        if options.token.is_none() && options.token_source.is_none() {
            match variable("QUEEN_TOKEN_FILE") {
                Some(path) => options.token_source = Some(TokenSource::from_file(path)?),
                None => options.token = trimmed("QUEEN_TOKEN"),
            }
        }
        options.tenant = options.tenant.or_else(|| trimmed("QUEEN_TENANT"));
        let urls = trimmed("QUEEN_URL").unwrap_or_else(|| DEFAULT_URL.to_owned());
        let urls = urls.split(',').map(str::trim).filter(|url| !url.is_empty());
        Client::new(&Vec::from_iter(urls), options)
    }

    /// Creates a client that connects on demand. It takes no credentials from the environment.
    ///
    /// A URL is `http://`, `https://`, or that of a Unix socket: `unix:///run/queen/queen.sock`.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid URL, option or proxy variable.
    pub fn new(urls: &[impl AsRef<str>], options: Options) -> Result<Client, Error> {
        if urls.is_empty() {
            return Err(Error::invalid("expected at least one URL"));
        }
        let connector = Connector::new(urls, options)?;
        Ok(Client {
            requests: Requests::new(&connector),
            connector: Arc::new(connector),
            services: Arc::default(),
            wildcard_warning: Arc::new(Once::new()),
        })
    }

    /// Replaces the bearer token, including that of running services and subscriptions.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.connector.token.set(token)
    }

    /// Calls one worker at most once and returns its reply. Dropping the future withdraws the call,
    /// or cancels its handler.
    ///
    /// `options` is a timeout or [`RequestOptions`]. To get the reply's headers, let `R` be a
    /// [`Reply`].
    ///
    /// # Errors
    /// The [`Error`] variant tells whether the handler may have run.
    pub async fn request<R: Decode>(
        &self,
        service: &str,
        payload: impl Encode,
        options: impl Into<RequestOptions>,
    ) -> Result<R, Error> {
        let call = options.into().into_call(service, payload, REQUEST_TIMEOUT)?;
        R::decode(Request::new(self.execute(&call).await?, call.deadline)?)
    }

    /// Sends a message to all subscribers, and returns when the broker has accepted it.
    ///
    /// Slow or absent subscribers do not make it fail. One that misses it gets an [`Event::Gap`].
    ///
    /// # Errors
    /// The [`Error`] variant tells whether the message may have been stored.
    pub async fn publish(
        &self,
        topic: &str,
        payload: impl Serialize,
        ttl: Duration,
    ) -> Result<(), Error> {
        self.warn_about_wildcard(topic);
        let now = Instant::now();
        let content = Content { name: topic.to_owned(), ..Content::json(json::encode(payload)?) };
        let call = Call {
            kind: data::PUBLISH,
            flags: data::TTL,
            is_nested: false,
            options: CallOptions::default(),
            content: content.into(),
            deadline: now + self.connector.options.publish_timeout.min(DURATION_MAX),
            expires_at: now + ttl.min(DURATION_MAX) + TTL_MARGIN,
            cancellation: None,
        };
        self.execute(&call).await.map(drop)
    }

    fn warn_about_wildcard(&self, topic: &str) {
        if let Some(warning) = queen_wire::text::wildcard_warning(topic) {
            self.wildcard_warning.call_once(|| tracing::warn!("{warning}"));
        }
    }

    async fn execute(&self, call: &Call) -> Result<Content, Error> {
        let attempts = self.connector.retry_call(call, |session| session.call(call));
        unless_cancelled(call.cancellation.clone(), attempts).await
    }
}
