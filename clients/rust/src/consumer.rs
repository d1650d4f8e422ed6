//! Keeps a subscription open across sessions, and gives it credit for each free slot.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};
use uuid::Uuid;

use crate::Error;
use crate::connector::{Backoff, Connector};
use crate::session::{Session, Subscriber};
use crate::subscription::Feed;
use crate::wire::{DURATION_MAX, Message};

pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long closing may exceed its time limit to send the last replies.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Receives a message, its slot, and the session that it arrived on.
pub(crate) type Deliver = Box<dyn Fn(&Message<'_>, Slot, &Arc<Session>) + Send + Sync>;

pub(crate) enum Sink {
    Service(Deliver),
    Subscription(Mutex<Feed>),
}

pub(crate) struct Settings {
    pub(crate) queue: String,
    /// Further fields of the `subscribe` frame. Those that are null are left out.
    pub(crate) fields: Vec<(&'static str, Value)>,
    pub(crate) slots: usize,
    /// Credit is sent once this many slots have been freed.
    pub(crate) credit_step: usize,
    pub(crate) sink: Sink,
}

/// Returns a name for a consumer's own group. Subscribing with it again replaces that group.
pub(crate) fn subscriber_name() -> Value {
    format!("subscriber.{}", Uuid::new_v4().simple()).into()
}

/// A running consumer. Dropping it closes it in the background.
pub(crate) struct Consumer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    connector: Arc<Connector>,
    settings: Settings,
    state: Mutex<State>,
    changed: Notify,
    /// Set when closing has reached its time limit.
    is_cancelled: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    subscription: Option<(Arc<Session>, u64)>,
    used_slots: usize,
    /// The credit that `subscription` has left.
    credit: usize,
    close_deadline: Option<Instant>,
}

impl State {
    fn take_slot(&mut self, origin: &Arc<Session>, id: u64) {
        self.used_slots += 1;
        // The message may be one of the last from a previous subscription.
        if matches!(&self.subscription, Some(now) if Arc::ptr_eq(&now.0, origin) && now.1 == id) {
            self.credit = self.credit.saturating_sub(1);
        }
    }
}

/// Counts a message against its consumer's slots until dropped.
pub(crate) struct Slot(Arc<Shared>);

impl Slot {
    pub(crate) fn connector(&self) -> &Arc<Connector> {
        &self.0.connector
    }

    pub(crate) fn queue(&self) -> &str {
        &self.0.settings.queue
    }

    /// Waits until closing has reached its time limit.
    pub(crate) async fn cancelled(&self) {
        let _ = self.0.is_cancelled.subscribe().wait_for(|is_cancelled| *is_cancelled).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let state = &mut *self.0.state();
        state.used_slots -= 1;
        let free = self.0.settings.slots.saturating_sub(state.used_slots + state.credit);
        if state.close_deadline.is_some() {
            self.0.changed.notify_one();
        } else if free >= self.0.settings.credit_step
            && let Some((session, id)) = &state.subscription
        {
            session.add_credit(*id, free);
            state.credit += free;
        }
    }
}

impl Consumer {
    /// Waits until the consumer has subscribed, or the broker has rejected it with a 4xx error.
    pub(crate) async fn start(
        connector: Arc<Connector>,
        settings: Settings,
    ) -> Result<Consumer, Error> {
        let shared = Arc::new(Shared {
            connector,
            settings,
            state: Mutex::default(),
            changed: Notify::new(),
            is_cancelled: watch::Sender::new(false),
        });
        let (started, result) = oneshot::channel();
        let consumer = Consumer { task: tokio::spawn(Arc::clone(&shared).run(started)), shared };
        result.await.map_err(Error::invalid)??;
        Ok(consumer)
    }

    /// Starts closing. Only the first call sets the time limit.
    pub(crate) fn stop(&self, limit: Duration) {
        self.shared.state().close_deadline.get_or_insert(Instant::now() + limit.min(DURATION_MAX));
        self.shared.changed.notify_one();
    }

    pub(crate) async fn closed(mut self) {
        let _ = (&mut self.task).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.stop(CLOSE_TIMEOUT);
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn feed(&self) -> Option<MutexGuard<'_, Feed>> {
        match &self.settings.sink {
            Sink::Service(_) => None,
            Sink::Subscription(feed) => Some(feed.lock().expect("not poisoned")),
        }
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        while !condition(&self.state()) {
            self.changed.notified().await;
        }
    }

    async fn run(self: Arc<Self>, started: oneshot::Sender<Result<(), Error>>) {
        tokio::select! {
            biased;
            () = self.wait_until(|state| state.close_deadline.is_some()) => {}
            () = self.stay_subscribed(started) => {}
        }
        if matches!(self.settings.sink, Sink::Subscription(_)) {
            // Its messages can be read after it has closed.
            let _ = self.unsubscribe().await;
            return;
        }
        let deadline = self.state().close_deadline.unwrap_or_else(Instant::now);
        let session = self.state().subscription.as_ref().map(|(session, _)| Arc::clone(session));
        let drained = async {
            let _ = self.unsubscribe().await;
            self.wait_until(|state| state.used_slots == 0).await;
        };
        let _ = timeout_at(deadline, drained).await;
        self.is_cancelled.send_replace(true);
        let finished = async {
            self.wait_until(|state| state.used_slots == 0).await;
            if let Some(session) = session {
                // The process may exit next, so the last replies must have been sent.
                session.flush().await;
            }
        };
        let _ = timeout_at(deadline.max(Instant::now() + FLUSH_TIMEOUT), finished).await;
    }

    /// The task ends after the subscription's last message has been delivered.
    fn unsubscribe(&self) -> JoinHandle<()> {
        let subscription = self.state().subscription.take();
        tokio::spawn(async move {
            if let Some((session, id)) = subscription {
                session.unsubscribe(id).await;
            }
        })
    }

    async fn stay_subscribed(self: &Arc<Self>, started: oneshot::Sender<Result<(), Error>>) {
        let mut started = Some(started);
        let mut last_error = None;
        let mut backoff = Backoff::default();
        for attempt in 1.. {
            sleep_until(backoff.next_attempt()).await;
            let result = match self.subscribe(attempt).await {
                Ok(ended) => {
                    if let Some(mut feed) = self.feed() {
                        feed.advance(attempt);
                    }
                    started.take().map(|started| started.send(Ok(())));
                    last_error = None;
                    ended.await.unwrap_or(Ok(()))
                }
                Err(error @ Error::Rejected { status: ..500, .. }) => {
                    if let Some(started) = started.take() {
                        let _ = started.send(Err(error));
                        return;
                    }
                    if let Some(mut feed) = self.feed() {
                        feed.push_error(&error);
                    }
                    Err(error)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result
                && last_error.as_ref() != Some(&error)
            {
                tracing::warn!(%error, queue = self.settings.queue, "not subscribed; retrying");
                last_error = Some(error);
            }
            self.unsubscribe();
        }
    }

    /// Returns a future that completes when the subscription ends.
    async fn subscribe(
        self: &Arc<Self>,
        attempt: u64,
    ) -> Result<oneshot::Receiver<Result<(), Error>>, Error> {
        let session = self.connector.session().await?;
        let id = session.next_id();
        let shared = Arc::clone(self);
        let origin = Arc::clone(&session);
        let deliver = Arc::new(move |message: Option<&Message<'_>>| {
            let Some(message) = message else {
                if let Some(mut feed) = shared.feed() {
                    feed.push_gap();
                }
                return;
            };
            shared.state().take_slot(&origin, id);
            let slot = Slot(Arc::clone(&shared));
            if let Sink::Service(deliver) = &shared.settings.sink {
                deliver(message, slot, &origin);
            } else if let Some(mut feed) = shared.feed() {
                feed.push_message(attempt, message, slot);
            }
        });
        let (ended, end) = oneshot::channel();
        let Settings { queue, fields, slots, .. } = &self.settings;
        let mut frame = json!({"op": "subscribe", "queue": queue, "autoAck": true});
        for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
            frame[name] = value.clone();
        }
        // The lock keeps the credit of a slot that is freed now from preceding the frame.
        let result = {
            let mut state = self.state();
            let credit = slots.saturating_sub(state.used_slots);
            frame["credit"] = credit.into();
            let result = session.subscribe(id, frame, Subscriber { deliver, ended: Some(ended) });
            state.subscription = Some((session, id));
            state.credit = credit;
            result
        };
        result.await?;
        Ok(end)
    }
}
