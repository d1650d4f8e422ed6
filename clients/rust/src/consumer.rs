//! Services and subscriptions.

use std::fmt::Display;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{json, value::RawValue};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::channel::{BATCH_MESSAGES, Channel, Deliver, Permit, Role};
use crate::wire::{self, Envelope, Reply};
use crate::{Client, DURATION_MAX, Error, unique_name};

const DEFAULT_REPLY_TTL_MS: u64 = 30_000;

/// A running responder. Dropping it closes it in the background.
#[must_use = "the service stops when it is dropped"]
pub struct Service {
    channel: Arc<Channel>,
    task: JoinHandle<()>,
}

impl Service {
    /// Stops taking requests and finishes those in progress.
    pub async fn close(mut self) {
        self.channel.update(|state| state.closing = true);
        let _ = (&mut self.task).await;
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.channel.update(|state| state.closing = true);
    }
}

/// A subscriber with its own consumer group. Dropping it closes it in the background.
pub struct Subscription {
    consumer: Service,
    received: mpsc::UnboundedReceiver<(Option<Box<RawValue>>, Permit)>,
}

impl Subscription {
    /// Waits for the next message. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the message is not a `T`; it is skipped.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let (payload, _) = self.received.recv().await.expect("self owns the sender");
        wire::decode(payload.as_deref())
    }

    /// Stops receiving and removes the consumer group.
    pub async fn close(self) {
        drop(self.received);
        self.consumer.close().await;
    }
}

impl Client {
    /// Replies to the requests on `queue`, running up to `concurrency` handlers as separate tasks.
    /// The text of a handler's error is returned to the caller.
    ///
    /// # Errors
    /// Fails if the first pop does. Later failures are logged and retried.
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
        let handler = Arc::new(handler);
        let deliver = move |request: Envelope<'_>, permit: Permit| {
            let (Some(id), Some(inbox)) = (request.id, request.reply_to) else {
                return tracing::warn!("skipped a message that is not a request");
            };
            let ttl = Duration::from_millis(request.timeout_ms.unwrap_or(DEFAULT_REPLY_TTL_MS));
            let expires_at = Instant::now() + ttl.min(DURATION_MAX);
            let (id, data) = (id.to_owned(), request.data.map(RawValue::to_owned));
            let handler = Arc::clone(&handler);
            tokio::spawn(async move {
                let reply = pin!(async {
                    let result = handler(wire::decode(data.as_deref())?).await;
                    let data = result.map_err(Error::invalid)?;
                    wire::encode(&Reply { id: &id, data })
                });
                let reply = catch_panic(reply).await;
                let reply =
                    reply.unwrap_or_else(|error| wire::error_reply(&id, &error.to_string()));
                // Dropping the permit wakes the channel.
                let mut state = permit.0.state();
                let id = state.next_id();
                state.enqueue(id, inbox, reply, expires_at);
            });
        };
        self.consume(queue, None, concurrency, Box::new(deliver)).await
    }

    /// Returns once the subscriber is registered, so it receives every later message.
    ///
    /// # Errors
    /// Fails if the first pop does. Later failures are logged and retried.
    pub async fn subscribe(&self, queue: &str) -> Result<Subscription, Error> {
        let (sender, received) = mpsc::unbounded_channel();
        let deliver: Deliver = Box::new(move |message, permit| {
            let _ = sender.send((message.data.map(RawValue::to_owned), permit));
        });
        let group = Some(unique_name("subscriber"));
        let consumer = self.consume(queue, group, BATCH_MESSAGES, deliver).await?;
        Ok(Subscription { consumer, received })
    }

    async fn consume(
        &self,
        queue: &str,
        group: Option<String>,
        capacity: usize,
        deliver: Deliver,
    ) -> Result<Service, Error> {
        if capacity == 0 {
            return Err(Error::invalid("concurrency must be at least 1"));
        }
        let source = format!(r#""queue":{},"group":{}"#, json!(queue), json!(group));
        let role = Role::Consumer { capacity, has_envelopes: group.is_none(), deliver };
        let channel = Channel::new(role, source);
        let (starting, started) = oneshot::channel();
        channel.state().starting = Some(starting);
        let brokers = Arc::clone(&self.brokers);
        let running = Arc::clone(&channel).run(Arc::clone(&brokers));
        let queue = utf8_percent_encode(queue, NON_ALPHANUMERIC).to_string();
        let task = tokio::spawn(async move {
            running.await;
            let Some(group) = group else { return };
            let path = format!("queues/{queue}/groups/{group}");
            let deleted = async {
                let mut connection = brokers.connect().await?;
                connection.request("DELETE", &path, b"").await.map(drop)
            };
            match deleted.await {
                Ok(()) | Err(Error::Rejected { status: 404, .. }) => {}
                Err(error) => tracing::warn!(%error, group, "cannot remove the group"),
            }
        });
        let service = Service { channel, task };
        started.await.expect("the service owns the sender")?;
        Ok(service)
    }
}

async fn catch_panic<T>(
    mut reply: Pin<&mut impl Future<Output = Result<T, Error>>>,
) -> Result<T, Error> {
    poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| reply.as_mut().poll(context)))
            .unwrap_or_else(|_| Poll::Ready(Err(Error::invalid("the handler panicked"))))
    })
    .await
}
