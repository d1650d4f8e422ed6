//! Subscribers, which receive every message of a queue, or a gap in its place.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::registration::{Consumer, Membership, Registration, secret_name};
use crate::session::{Delivery, Session};
use crate::{Client, Error, json};

const BUFFERED_MESSAGES: usize = 512;
/// Credit is sent once the buffer has room for this many more messages.
const CREDIT_STEP: usize = BUFFERED_MESSAGES / 4;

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
    subscriber: Arc<Subscriber>,
    /// `None` once it is closed.
    registration: Option<Registration>,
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
        loop {
            let item = self.subscriber.feed().pop();
            match item {
                Some(Ok(Event::Message(json))) => {
                    return Some(json::decode(&json).map(Event::Message));
                }
                Some(Ok(Event::Gap)) => return Some(Ok(Event::Gap)),
                Some(Err(error)) => return Some(Err(*error)),
                None if self.registration.is_none() => return None,
                None => self.subscriber.changed.notified().await,
            }
        }
    }

    /// Stops new deliveries. [`Subscription::next`] still returns the earlier ones.
    pub async fn close(&mut self) {
        if let Some(registration) = self.registration.take() {
            self.subscriber.feed().membership = None;
            let _ = registration.end().await;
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
        let subscriber = Arc::new(Subscriber {
            queue: queue.to_owned(),
            name: format!("subscriber.{}", secret_name()),
            label: serde_json::from_slice(&json::encode(label)?).map_err(Error::invalid)?,
            feed: Mutex::default(),
            changed: Notify::new(),
        });
        let connector = Arc::clone(&self.connector);
        let registration = Registration::start(connector, Arc::clone(&subscriber)).await?;
        Ok(Subscription { subscriber, registration: Some(registration) })
    }
}

struct Subscriber {
    queue: String,
    /// Subscribing with it again replaces the previous consumer group.
    name: String,
    label: Value,
    feed: Mutex<Feed>,
    changed: Notify,
}

impl Subscriber {
    fn feed(&self) -> MutexGuard<'_, Feed> {
        self.feed.lock().expect("not poisoned")
    }
}

impl Consumer for Subscriber {
    const END_OP: &str = "unsubscribe";
    const OVERLAPS: bool = false;

    fn queue(&self) -> &str {
        &self.queue
    }

    fn register(&self, attempt: u64, send: impl FnOnce(Value) -> Option<Membership>) {
        let Subscriber { queue, name, label, .. } = self;
        let mut feed = self.feed();
        feed.latest_attempt = attempt;
        feed.credit = BUFFERED_MESSAGES.saturating_sub(feed.items.len());
        feed.membership = send(json!({"op": "subscribe", "queue": queue, "subscriber": name,
            "label": label, "credit": feed.credit}));
    }

    fn on_registered(&self, attempt: u64) {
        self.feed().advance(attempt);
        self.changed.notify_one();
    }

    fn on_rejected(&self, error: &Error) {
        let mut feed = self.feed();
        if !feed.has_failed {
            feed.has_failed = true;
            feed.items.push_back(Err(Box::new(error.clone())));
            self.changed.notify_one();
        }
    }

    fn deliver(self: &Arc<Self>, attempt: u64, _: &Arc<Session>, delivery: Delivery<'_>) {
        match delivery {
            Delivery::Message(payload) => self.feed().push_message(attempt, payload.get()),
            Delivery::Gap => self.feed().push_gap(),
            Delivery::Call(_) => return,
        }
        self.changed.notify_one();
    }
}

type Item = Result<Event<Box<str>>, Box<Error>>;

/// Joins the deliveries of successive attempts to subscribe, with gaps between them.
#[derive(Default)]
struct Feed {
    items: VecDeque<Item>,
    latest_attempt: u64,
    /// The membership of `latest_attempt`, and the credit that it has left.
    membership: Option<Membership>,
    credit: usize,
    /// The latest attempt that is known to have succeeded.
    confirmed_attempt: u64,
    /// Whether an error has been reported since `confirmed_attempt`.
    has_failed: bool,
}

impl Feed {
    /// Records that `attempt` has succeeded.
    fn advance(&mut self, attempt: u64) {
        if attempt <= self.confirmed_attempt {
            return;
        }
        if self.confirmed_attempt > 0 {
            self.push_gap();
        }
        self.confirmed_attempt = attempt;
        self.has_failed = false;
    }

    fn push_message(&mut self, attempt: u64, json: &str) {
        // The connection's task can get here before the registration's task has seen the result.
        self.advance(attempt);
        // A gap already covers the late messages of an earlier attempt.
        if attempt == self.confirmed_attempt {
            self.items.push_back(Ok(Event::Message(json.into())));
        }
        if attempt == self.latest_attempt {
            self.credit = self.credit.saturating_sub(1);
        }
    }

    /// Gaps use no credit, so adjacent ones are merged.
    fn push_gap(&mut self) {
        if !matches!(self.items.back(), Some(Ok(Event::Gap))) {
            self.items.push_back(Ok(Event::Gap));
        }
    }

    fn pop(&mut self) -> Option<Item> {
        let item = self.items.pop_front()?;
        let free = BUFFERED_MESSAGES.saturating_sub(self.items.len() + self.credit);
        if free >= CREDIT_STEP
            && let Some(Membership { session, id }) = &self.membership
            && let Some(session) = session.upgrade()
        {
            session.0.send_control(&json!({"op": "credit", "member": id, "credit": free}));
            self.credit += free;
        }
        Some(item)
    }
}
