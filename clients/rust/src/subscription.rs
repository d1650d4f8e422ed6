//! Subscribers, which receive every message of a queue.

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::consumer::{Consumer, Settings, Slot};
use crate::{Client, Error, wire};

const BUFFERED_MESSAGES: usize = 512;

/// A subscriber with its own consumer group. Dropping it closes it in the background.
pub struct Subscription {
    consumer: Consumer,
    received: mpsc::UnboundedReceiver<(Box<RawValue>, Slot)>,
}

impl Subscription {
    /// Waits for the next message. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the message is not a `T`; it is skipped.
    pub async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Error> {
        let (payload, _) = self.received.recv().await.expect("the consumer owns the sender");
        wire::decode(Some(&payload))
    }

    /// Stops receiving and removes the consumer group.
    pub async fn close(self) {
        self.consumer.stop();
        drop(self.received);
        self.consumer.close().await;
    }
}

impl Client {
    /// Returns once the subscriber is registered, so it receives every later message.
    ///
    /// # Errors
    /// Fails if the first attempt to subscribe does. Later failures are logged and retried.
    pub async fn subscribe(&self, queue: &str) -> Result<Subscription, Error> {
        let (sender, received) = mpsc::unbounded_channel();
        let settings = Settings {
            queue: queue.to_owned(),
            group: Some(format!("subscriber.{}", Uuid::new_v4().simple())),
            slots: BUFFERED_MESSAGES,
            credit_step: BUFFERED_MESSAGES / 4,
            deliver: Box::new(move |payload, slot, _| _ = sender.send((payload.to_owned(), slot))),
        };
        let consumer = Consumer::start(self.connector.clone(), settings).await?;
        Ok(Subscription { consumer, received })
    }
}
