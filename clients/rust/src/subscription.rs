//! Subscribers, which receive every message of a queue, or a gap in its place.

use std::sync::{Arc, Mutex, Weak};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use crate::consumer::{CLOSE_TIMEOUT, Consumer, Settings, Sink, Slot, subscriber_name};
use crate::wire::Message;
use crate::{Client, Error, json};

const BUFFERED_MESSAGES: usize = 512;

/// An item of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<T> {
    /// The payload of a message.
    Message(T),
    /// Messages may be missing at this point. Discard any state that depends on them.
    Gap,
}

/// A subscriber with its own consumer group. Dropping it closes it in the background.
pub struct Subscription {
    consumer: Option<Consumer>,
    received: mpsc::UnboundedReceiver<Item>,
}

impl Subscription {
    /// Waits for the next event. Returns `None` once it is closed and drained. Cancel safe.
    ///
    /// # Errors
    /// An error does not end the subscription.
    /// - [`Error::Invalid`] if the message is not a `T`; it is skipped.
    /// - [`Error::Rejected`] if the broker refuses to renew the subscription. The client keeps
    ///   trying, and reports a gap when it succeeds.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Option<Result<Event<T>, Error>> {
        Some(match self.received.recv().await? {
            Item::Message { payload, .. } => json::decode(&payload).map(Event::Message),
            Item::Gap { .. } => Ok(Event::Gap),
            Item::Error(error) => Err(*error),
        })
    }

    /// Stops new deliveries. [`Subscription::next`] still returns the earlier ones.
    pub async fn close(&mut self) {
        if let Some(consumer) = self.consumer.take() {
            consumer.stop(CLOSE_TIMEOUT);
            consumer.closed().await;
        }
    }
}

impl Client {
    /// Returns once the subscriber is registered. Each later message is then delivered, in the
    /// order of its partition, or covered by an [`Event::Gap`].
    ///
    /// # Errors
    /// As for [`Client::serve`], which also waits for a broker in the same way.
    pub async fn subscribe(&self, queue: &str) -> Result<Subscription, Error> {
        self.subscribe_with_label(queue, ()).await
    }

    /// Like [`Client::subscribe`], with a label of up to 1,024 bytes for [`Client::members`].
    pub async fn subscribe_with_label(
        &self,
        queue: &str,
        label: impl Serialize,
    ) -> Result<Subscription, Error> {
        let label = serde_json::from_slice(&json::encode("", label)?).map_err(Error::invalid)?;
        let (sender, received) = mpsc::unbounded_channel();
        let feed = Feed { sender, attempt: 0, last_gap: Weak::new(), has_failed: false };
        let settings = Settings {
            queue: queue.to_owned(),
            fields: vec![("subscriber", subscriber_name()), ("label", label)],
            slots: BUFFERED_MESSAGES,
            credit_step: BUFFERED_MESSAGES / 4,
            sink: Sink::Subscription(Mutex::new(feed)),
        };
        let consumer = Consumer::start(Arc::clone(&self.connector), settings).await?;
        Ok(Subscription { consumer: Some(consumer), received })
    }
}

enum Item {
    Message { payload: Box<RawValue>, _slot: Slot },
    Gap { _unread: Arc<()> },
    Error(Box<Error>),
}

/// Joins the deliveries of a consumer's successive attempts to subscribe, with gaps between them.
pub(crate) struct Feed {
    sender: mpsc::UnboundedSender<Item>,
    /// The latest attempt that is known to have succeeded, counted from 1.
    attempt: u64,
    /// Alive while the last item is an unread gap. Gaps use no credit, so they must not pile up.
    last_gap: Weak<()>,
    /// Whether an error has been reported since `attempt`.
    has_failed: bool,
}

impl Feed {
    /// Records that `attempt` has succeeded.
    pub(crate) fn advance(&mut self, attempt: u64) {
        if attempt <= self.attempt {
            return;
        }
        if self.attempt > 0 {
            self.push_gap();
        }
        self.attempt = attempt;
        self.has_failed = false;
    }

    pub(crate) fn push_message(&mut self, attempt: u64, message: &Message<'_>, slot: Slot) {
        // The session's task can get here before the consumer's task has seen the result.
        self.advance(attempt);
        // A gap already covers the late messages of an earlier attempt.
        if attempt == self.attempt {
            self.push(Item::Message { payload: message.payload.to_owned(), _slot: slot });
        }
    }

    pub(crate) fn push_gap(&mut self) {
        if self.last_gap.strong_count() == 0 {
            let unread = Arc::new(());
            self.last_gap = Arc::downgrade(&unread);
            let _ = self.sender.send(Item::Gap { _unread: unread });
        }
    }

    pub(crate) fn push_error(&mut self, error: &Error) {
        if !self.has_failed {
            self.has_failed = true;
            self.push(Item::Error(Box::new(error.clone())));
        }
    }

    fn push(&mut self, item: Item) {
        self.last_gap = Weak::new();
        let _ = self.sender.send(item);
    }
}
