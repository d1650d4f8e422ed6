//! Request/reply and publish/subscribe on queen's ephemeral queues.
//!
//! Start with [`Client`]. docs/request-reply.md describes the guarantees and the message format.

mod connector;
mod consumer;
mod error;
mod outbox;
mod service;
mod session;
mod subscription;
mod transport;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use connector::Connector;
pub use error::Error;
pub use service::Service;
use session::Outcome;
pub use subscription::Subscription;
use wire::{Call, CallKind, DURATION_MAX};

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
        }
    }
}

/// A client of one broker or cluster. Clones share one session.
#[derive(Clone)]
pub struct Client {
    connector: Connector,
    request_slots: Arc<Semaphore>,
    publish_slots: Arc<Semaphore>,
    partitions: u32,
    publish_timeout: Duration,
}

impl Client {
    /// Creates a client that connects on demand. Must be called in a Tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid URL or option.
    pub fn new(urls: &[impl AsRef<str>], options: Options) -> Result<Client, Error> {
        let Options { max_pending, partitions, publish_timeout, .. } = options;
        if urls.is_empty() || max_pending == 0 || partitions == 0 {
            return Err(Error::invalid(
                "expected at least one URL, and positive max_pending and partitions",
            ));
        }
        let slots = || Arc::new(Semaphore::new(max_pending.min(Semaphore::MAX_PERMITS)));
        Ok(Client {
            connector: Connector::start(urls, options)?,
            request_slots: slots(),
            publish_slots: slots(),
            partitions,
            publish_timeout: publish_timeout.min(DURATION_MAX),
        })
    }

    /// Replaces the bearer token, including that of running services and subscriptions.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.connector.set_token(token)
    }

    /// Sends a request at most once and returns the reply. Drop the future to abandon it.
    ///
    /// # Errors
    /// The [`Error`] variant tells whether the handler may have run.
    pub async fn request<R: DeserializeOwned>(
        &self,
        queue: &str,
        payload: impl Serialize,
        timeout: Duration,
    ) -> Result<R, Error> {
        let timeout = timeout.min(DURATION_MAX);
        let deadline = Instant::now() + timeout;
        let partition = (self.partitions > 1).then(|| fastrand::u32(..self.partitions));
        let kind = CallKind::Request { timeout, partition };
        let call = Call { queue, data: wire::encode(payload)?, expires_at: deadline, kind };
        let reply = self.call(&call, &self.request_slots, deadline).await?;
        wire::decode(reply.as_deref())
    }

    /// Sends a message to all subscribers, and returns when the broker has accepted it.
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
        let expires_at = now + ttl.min(DURATION_MAX);
        let call =
            Call { queue, data: wire::encode(payload)?, expires_at, kind: CallKind::Publish };
        self.call(&call, &self.publish_slots, now + self.publish_timeout).await?;
        Ok(())
    }

    async fn call(&self, call: &Call<'_>, slots: &Semaphore, deadline: Instant) -> Outcome {
        let Ok(_slot) = timeout_at(deadline, slots.acquire()).await else {
            return Err(Error::Unavailable("too many pending calls".to_owned()));
        };
        loop {
            let session = self.connector.session_before(deadline).await?;
            match session.call(call, deadline).await {
                // The session ended before the frame was written.
                Err(Error::Unavailable(_)) if Instant::now() < deadline => {}
                outcome => return outcome,
            }
        }
    }
}
