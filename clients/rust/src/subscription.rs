//! Subscribers, which receive every message of a topic, or a gap in its place.

use std::collections::VecDeque;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard};

use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::data::{Content, Frame, MESSAGE};
use crate::registration::{Consumer, Membership, Registration};
use crate::session::Session;
use crate::{Client, Decode, Error, Request, json};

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

/// A subscriber of a topic. Dropping it closes it in the background.
pub struct Subscription {
    subscriber: Arc<Subscriber>,
    /// `None` once it is closed.
    pub(crate) registration: Option<Registration>,
}

impl Subscription {
    /// `frame` is a `subscribe` or `watch` frame, without its id and credit.
    pub(crate) async fn start(client: &Client, frame: Value) -> Result<Subscription, Error> {
        let subscriber =
            Arc::new(Subscriber { frame, feed: Mutex::default(), changed: Notify::new() });
        let connector = Arc::clone(&client.connector);
        let registration = Registration::start(connector, Arc::clone(&subscriber)).await?;
        Ok(Subscription { subscriber, registration: Some(registration) })
    }

    /// Waits for the next event. Returns `None` once it is closed and drained. Cancel safe.
    ///
    /// A message that has expired by then becomes an [`Event::Gap`].
    /// To get the publisher's subject, let `T` be a [`Message`](crate::Message).
    ///
    /// # Errors
    /// An error does not end the subscription.
    /// - [`Error::Invalid`] if the message is not a `T`; it is skipped.
    /// - [`Error::Rejected`] if the broker refuses to renew the subscription. The client keeps
    ///   trying, and reports a gap when it succeeds.
    pub async fn next<T: Decode>(&mut self) -> Option<Result<Event<T>, Error>> {
        loop {
            let now = Instant::now();
            let item = self.subscriber.feed().pop(now);
            match item {
                Some(Ok(Event::Message(Delivery { content, .. }))) => {
                    let received = Request::new(content, now);
                    return Some(received.and_then(T::decode).map(Event::Message));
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
    /// There are no wildcards. The client logs a warning for its first name such as `orders.*`.
    ///
    /// # Errors
    /// As for [`Client::serve`], which also waits for a broker in the same way.
    pub async fn subscribe(&self, topic: &str) -> Result<Subscription, Error> {
        self.subscribe_with_label(topic, ()).await
    }

    /// Like [`Client::subscribe`], with a label of up to 1,024 bytes for [`Client::members`].
    pub async fn subscribe_with_label(
        &self,
        topic: &str,
        label: impl Serialize,
    ) -> Result<Subscription, Error> {
        self.warn_about_wildcard(topic);
        let label: Value = serde_json::from_slice(&json::encode(label)?).map_err(Error::invalid)?;
        Subscription::start(self, json!({"op": "subscribe", "queue": topic, "label": label})).await
    }

    /// Like [`Client::subscribe`], but leaves the ephemeral queue of that name as it would be without
    /// the subscription: pushes stay for its consumers, and it is deleted when it is unused.
    pub async fn observe(&self, queue: &str) -> Result<Subscription, Error> {
        self.warn_about_wildcard(queue);
        Subscription::start(self, json!({"op": "subscribe", "queue": queue, "observe": true})).await
    }
}

struct Subscriber {
    frame: Value,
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

    fn name(&self) -> &str {
        self.frame["queue"].as_str().unwrap_or_default()
    }

    fn register(&self, attempt: u64, send: impl FnOnce(Value) -> Option<Membership>) {
        let mut frame = self.frame.clone();
        let mut feed = self.feed();
        feed.attempt = attempt;
        feed.credit = BUFFERED_MESSAGES.saturating_sub(feed.items.len());
        frame["credit"] = feed.credit.into();
        feed.membership = send(frame);
    }

    fn on_registered(&self) {
        self.feed().confirm();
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

    fn deliver(self: &Arc<Self>, attempt: u64, session: &Arc<Session>, frame: Frame) {
        let expires_at =
            frame.header.expiry_ms().and_then(|ms| session.0.state().clock.to_local(ms));
        let mut feed = self.feed();
        // The latest attempt can receive the same messages, and its gap covers the others.
        if attempt != feed.attempt {
            return;
        }
        // The connection's task can get here before the registration's task has seen the result.
        feed.confirm();
        if frame.header.kind == MESSAGE {
            feed.credit = feed.credit.saturating_sub(1);
            feed.items
                .push_back(Ok(Event::Message(Delivery { content: frame.content, expires_at })));
        } else {
            feed.push_gap();
        }
        self.changed.notify_one();
    }
}

struct Delivery {
    content: Content,
    expires_at: Option<Instant>,
}

type Item = Result<Event<Delivery>, Box<Error>>;

/// Whether an item is a gap, or a message that has expired.
fn is_missing(item: &Item, now: Instant) -> bool {
    match item {
        Ok(Event::Message(Delivery { expires_at, .. })) => expires_at.is_some_and(|at| at < now),
        Ok(Event::Gap) => true,
        Err(_) => false,
    }
}

/// Joins the deliveries of successive attempts to subscribe, with gaps between them.
#[derive(Default)]
struct Feed {
    items: VecDeque<Item>,
    /// The latest attempt, its membership, and the credit that it has left.
    attempt: u64,
    membership: Option<Membership>,
    credit: usize,
    /// The latest attempt that is known to have succeeded.
    confirmed_attempt: u64,
    /// Whether an error has been reported since `confirmed_attempt`.
    has_failed: bool,
}

impl Feed {
    /// Records that the latest attempt has succeeded.
    fn confirm(&mut self) {
        let previous = mem::replace(&mut self.confirmed_attempt, self.attempt);
        if previous != 0 && previous != self.attempt {
            self.push_gap();
        }
        self.has_failed = false;
    }

    /// Gaps use no credit, so adjacent ones are merged.
    fn push_gap(&mut self) {
        if !matches!(self.items.back(), Some(Ok(Event::Gap))) {
            self.items.push_back(Ok(Event::Gap));
        }
    }

    fn pop(&mut self, now: Instant) -> Option<Item> {
        let mut item = self.items.pop_front()?;
        if is_missing(&item, now) {
            while self.items.pop_front_if(|next| is_missing(next, now)).is_some() {}
            item = Ok(Event::Gap);
        }
        let free = BUFFERED_MESSAGES.saturating_sub(self.items.len() + self.credit);
        if free >= CREDIT_STEP
            && let Some(membership) = &self.membership
        {
            membership.give_credit(free);
            self.credit += free;
        }
        Some(item)
    }
}
