//! The public interface of ephemeral queues. Its operations are requests to the routes of the HTTP
//! API, which travel on a session of their own.

mod limit;
mod options;
mod pending;
mod requests;
mod route;
mod worker;

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

pub use self::options::{AckOptions, AckStatus, PopOptions, PushOptions, WorkOptions};
pub(crate) use self::requests::Requests;
use self::route::{Ack, Pushed, RouteRequest, raw_messages};
use self::worker::{QueueWorker, jobs_of};
use crate::service::Services;
use crate::{Client, Error, HandlerError, Service, json};

/// A message of an ephemeral queue.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct QueueMessage<T = Box<RawValue>> {
    /// Stays the same when the message is delivered again.
    pub id: String,
    /// The partition to which it was pushed.
    pub partition: String,
    /// The number of its deliveries to this group, including this one.
    pub attempts: u32,
    /// When the broker stored it, in the format of RFC 3339.
    pub created_at: String,
    /// When its TTL ends, in the same format.
    pub expires_at: Option<String>,
    /// The producer's payload.
    pub payload: T,
}

impl QueueMessage {
    /// Decodes the payload.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the payload is not a `T`, or a number in it would be rounded.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        json::decode(self.payload.get())
    }

    fn into_decoded<T: DeserializeOwned>(self) -> Result<QueueMessage<T>, Error> {
        let payload = self.decode()?;
        let QueueMessage { id, partition, attempts, created_at, expires_at, .. } = self;
        Ok(QueueMessage { id, partition, attempts, created_at, expires_at, payload })
    }
}

/// The effect of an ack on one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum AckOutcome {
    /// It is completed, or has failed and was dropped because of the retry limit or its TTL.
    Acked,
    /// It has returned to the queue.
    Redelivered,
    /// It is from before a restart, or before the queue moved to another broker.
    Stale,
    /// It was already acked or dropped, or it has failed and is now leased to another consumer.
    Unknown,
}

/// The operations on ephemeral queues, which [`Client::ephemeral`] returns.
///
/// An operation starts when its future is first polled. It is repeated within its timeout while no
/// broker is reachable, or the broker rejects it for a temporary reason. After an outage of a
/// broker, the next URL is used.
///
/// A client has at most 128 operations in progress, and further ones wait in order. Workers and pops
/// with a `wait` do not count.
///
/// # Errors
/// - [`Error::Unavailable`] if that has lasted until the timeout. Nothing was executed.
/// - [`Error::OutcomeUnknown`] if it was sent, and the session or the timeout ended before the
///   response. It is then not sent again.
/// - [`Error::Rejected`] with the broker's code, such as `queue_full`, or with
///   `unsupported_version` if the broker needs an upgrade.
#[derive(Clone)]
pub struct EphemeralQueues {
    requests: Arc<Requests>,
    services: Arc<Services>,
}

impl Client {
    /// Returns the operations on ephemeral queues. They use a second session, which opens at the
    /// first of them, so that a large push or pop does not delay calls.
    pub fn ephemeral(&self) -> EphemeralQueues {
        let (requests, services) = (Arc::clone(&self.requests), Arc::clone(&self.services));
        EphemeralQueues { requests, services }
    }
}

impl EphemeralQueues {
    /// Stores a message in the broker's memory.
    ///
    /// The pushes of a client to one partition are stored in the order in which they start, also
    /// across a change of the session. The exception is a push that the broker rejects for a
    /// temporary reason while it accepts a later one that was already sent.
    pub async fn push(
        &self,
        queue: &str,
        payload: impl Serialize,
        options: PushOptions,
    ) -> Result<(), Error> {
        let request = RouteRequest::push(queue, &[Pushed { payload }], &options)?;
        self.requests.send(request).await.map(drop)
    }

    /// Stores all of the payloads in one partition, or none.
    pub async fn push_many(
        &self,
        queue: &str,
        payloads: impl IntoIterator<Item: Serialize>,
        options: PushOptions,
    ) -> Result<(), Error> {
        let messages = payloads.into_iter().map(|payload| Pushed { payload });
        let request = RouteRequest::push(queue, &Vec::from_iter(messages), &options)?;
        self.requests.send(request).await.map(drop)
    }

    /// Leases up to `batch` messages, or returns none if there are none within `wait`. Their payloads
    /// are [decoded](QueueMessage::decode) separately, so that an invalid one fails no other.
    ///
    /// If its broker stops, the pop waits on the next one. It returns no messages if there is none.
    ///
    /// Dropping the future cancels the pop. Messages that were on their way return to the queue
    /// without spending an attempt, also with `auto_ack`, so it is safe in `tokio::select!`. That
    /// holds for about 10 s after the broker has sent them.
    pub async fn pop(&self, queue: &str, options: PopOptions) -> Result<Vec<QueueMessage>, Error> {
        self.requests.send(RouteRequest::pop(queue, &options)).await?.take(raw_messages)
    }

    /// Completes popped messages, or returns them to the queue. Returns an outcome for each.
    pub async fn ack<'a, T: 'a>(
        &self,
        queue: &str,
        messages: impl IntoIterator<Item = &'a QueueMessage<T>>,
        options: AckOptions,
    ) -> Result<Vec<AckOutcome>, Error> {
        let AckOptions { group, status, timeout } = options;
        let ack =
            |message: &QueueMessage<T>| Ack::new(message.id.clone(), message.attempts, status);
        let acks = Vec::from_iter(messages.into_iter().map(ack));
        let request = RouteRequest::ack(queue, group.as_deref(), &acks, timeout)?;
        self.requests.send(request).await?.into_outcomes()
    }

    /// Runs `handler` for each message of `queue`. `options` is the concurrency or [`WorkOptions`].
    ///
    /// A message is acked when its handler returns `Ok`. If the handler fails, panics or times out,
    /// or the payload is not a `T`, the message is delivered again, up to the queue's `retryLimit`.
    /// To drop one that no retry can help, return `Ok`. Jobs of one partition may overlap, and one
    /// that outlasts the queue's `leaseSeconds` can also start on another worker.
    ///
    /// A handler may run on the worker's task until it first waits, so it must not block.
    ///
    /// Returns after the first pop. Waits while no broker is reachable; drop the future to give up.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker rejects the queue's name or the credentials. Once the
    /// worker has started, failures are logged and retried.
    pub async fn work<T, E, F>(
        &self,
        queue: &str,
        handler: impl Fn(QueueMessage<T>) -> F + Send + Sync + 'static,
        options: impl Into<WorkOptions>,
    ) -> Result<Service, Error>
    where
        T: DeserializeOwned + Send + 'static,
        E: Into<HandlerError>,
        F: Future<Output = Result<(), E>> + Send,
    {
        let handler = Arc::new(handler);
        let decode = move |body: &str| jobs_of(body, &handler);
        let requests = Arc::clone(&self.requests);
        let worker = QueueWorker::new(requests, queue, Box::new(decode), options.into())?;
        worker.start(&self.services).await
    }
}
