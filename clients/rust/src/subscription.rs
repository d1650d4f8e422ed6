//! Subscribers, which receive every message of a queue.

use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::consumer::{CLOSE_TIMEOUT, Consumer, Settings, Slot};
use crate::{Client, Error, json};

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
        json::decode(&payload)
    }

    /// Stops receiving and removes the consumer group.
    pub async fn close(self) {
        self.consumer.stop(CLOSE_TIMEOUT);
        drop(self.received);
        self.consumer.closed().await;
    }
}

impl Client {
    /// Returns once the subscriber is registered, so it receives every later message.
    ///
    /// # Errors
    /// As for [`Client::serve`], which also waits for a broker in the same way.
    pub async fn subscribe(&self, queue: &str) -> Result<Subscription, Error> {
        let (sender, received) = mpsc::unbounded_channel();
        let settings = Settings {
            queue: queue.to_owned(),
            group: Some(format!("subscriber.{}", Uuid::new_v4().simple())),
            slots: BUFFERED_MESSAGES,
            credit_step: BUFFERED_MESSAGES / 4,
            deliver: Box::new(move |message, slot, _| {
                _ = sender.send((message.payload.to_owned(), slot))
            }),
        };
        let consumer = Consumer::start(Arc::clone(&self.connector), settings).await?;
        Ok(Subscription { consumer, received })
    }
}
