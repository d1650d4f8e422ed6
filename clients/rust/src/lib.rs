//! Request/reply and publish/subscribe on queen's ephemeral queues.
//!
//! Start with [`Client`]. docs/request-reply.md describes the guarantees and the message format.

mod channel;
mod connection;
mod consumer;
mod error;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use channel::{Channel, Outcome, Role};
use connection::Brokers;
pub use consumer::{Service, Subscription};
pub use error::Error;

/// Longer timeouts and TTLs are clamped.
const DURATION_MAX: Duration = Duration::from_secs(86_400);

/// The settings of a [`Client`].
#[derive(Clone)]
pub struct Options {
    /// A bearer token.
    pub token: Option<String>,
    /// The `x-queen-tenant` header.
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

/// A client of one broker or cluster. Clones share an inbox, and their calls are batched together.
#[derive(Clone)]
pub struct Client {
    brokers: Arc<Brokers>,
    inbox: Arc<str>,
    requester: Arc<Caller>,
    publisher: Arc<Caller>,
    publish_timeout: Duration,
}

impl Client {
    /// Creates a client that connects on demand. Must be called in a Tokio runtime.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid URL or option.
    pub fn new(urls: &[impl AsRef<str>], options: Options) -> Result<Client, Error> {
        let (max_pending, partitions) = (options.max_pending, options.partitions);
        if urls.is_empty() || max_pending == 0 || partitions == 0 {
            return Err(Error::invalid(
                "expected at least one URL, and positive max_pending and partitions",
            ));
        }
        let brokers = Arc::new(Brokers::new(urls, &options)?);
        brokers.set_token(options.token.as_deref())?;
        let inbox = unique_name("_inbox");
        let start = |role| {
            let channel = Channel::new(role, format!(r#""queue":"{inbox}""#));
            tokio::spawn(Arc::clone(&channel).run(Arc::clone(&brokers)));
            let slots = Semaphore::new(max_pending.min(Semaphore::MAX_PERMITS));
            Arc::new(Caller { channel, slots })
        };
        Ok(Client {
            requester: start(Role::Requester { partitions }),
            publisher: start(Role::Publisher),
            publish_timeout: options.publish_timeout,
            inbox: inbox.into(),
            brokers,
        })
    }

    /// Replaces the bearer token, including that of running services and subscriptions.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.brokers.set_token(Some(token))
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
        let encode = |id| {
            wire::encode(&wire::Request {
                id,
                reply_to: &self.inbox,
                timeout_ms: timeout.min(DURATION_MAX).as_millis() as u64,
                data: payload,
            })
        };
        let reply = self.requester.call(queue, encode, timeout, timeout).await?;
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
        let (encode, timeout) = (move |_| wire::encode(&payload), self.publish_timeout);
        self.publisher.call(queue, encode, timeout, ttl).await?;
        Ok(())
    }
}

fn unique_name(prefix: &str) -> String {
    format!("{prefix}.{}", uuid::Uuid::new_v4().simple())
}

struct Caller {
    channel: Arc<Channel>,
    slots: Semaphore,
}

impl Caller {
    async fn call(
        &self,
        queue: &str,
        encode: impl FnOnce(u64) -> Result<Vec<u8>, Error>,
        timeout: Duration,
        ttl: Duration,
    ) -> Outcome {
        let (channel, now) = (&*self.channel, Instant::now());
        let deadline = now + timeout.min(DURATION_MAX);
        let Ok(_slot) = timeout_at(deadline, self.slots.acquire()).await else {
            return Err(Error::Unavailable("too many pending calls".to_owned()));
        };
        let id = channel.state().next_id();
        let (payload, (sender, outcome)) = (encode(id)?, oneshot::channel());
        let _guard = CallGuard { channel, id };
        channel.update(|state| {
            state.calls.insert(id, sender);
            state.enqueue(id, queue.to_owned(), payload, now + ttl.min(DURATION_MAX));
        });
        if let Ok(Ok(outcome)) = timeout_at(deadline, outcome).await {
            return outcome;
        }
        let mut state = channel.state();
        Err(match (state.outbox.remove(&id), &state.last_error) {
            (None, _) => Error::Timeout,
            (_, Some(error @ Error::Unavailable(_))) => error.clone(),
            _ => Error::Unavailable("timed out".to_owned()),
        })
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.channel.update(|state| state.closing = true);
    }
}

/// Withdraws a call when its future is dropped.
struct CallGuard<'a> {
    channel: &'a Channel,
    id: u64,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.channel.state();
        state.calls.remove(&self.id);
        state.outbox.remove(&self.id);
    }
}
