//! Keeps a subscription open across sessions, and gives it credit for each free slot.

use std::sync::{Arc, Mutex, MutexGuard};

use serde_json::{json, value::RawValue};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use crate::Error;
use crate::connector::{Backoff, Connector};
use crate::session::{Session, Subscriber};

/// Receives a message's payload, its slot, and the session that it arrived on.
pub(crate) type Deliver = Box<dyn Fn(&RawValue, Slot, &Arc<Session>) + Send + Sync>;

pub(crate) struct Settings {
    pub(crate) queue: String,
    /// A group of the consumer's own, which is removed when it closes.
    pub(crate) group: Option<String>,
    pub(crate) slots: usize,
    /// Credit is sent once this many slots have been freed.
    pub(crate) credit_step: usize,
    pub(crate) deliver: Deliver,
}

/// A running consumer. Dropping it closes it in the background.
pub(crate) struct Consumer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    connector: Connector,
    settings: Settings,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    subscription: Option<(Arc<Session>, u64)>,
    used_slots: usize,
    /// The credit that `subscription` has left.
    credit: usize,
    is_closing: bool,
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
    pub(crate) fn connector(&self) -> &Connector {
        &self.0.connector
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let state = &mut *self.0.state();
        state.used_slots -= 1;
        let free = self.0.settings.slots.saturating_sub(state.used_slots + state.credit);
        if state.is_closing {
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
    /// Fails if the first attempt to subscribe does.
    pub(crate) async fn start(connector: Connector, settings: Settings) -> Result<Consumer, Error> {
        let state = Mutex::default();
        let shared = Arc::new(Shared { connector, settings, state, changed: Notify::new() });
        let (started, result) = oneshot::channel();
        let consumer = Consumer { task: tokio::spawn(Arc::clone(&shared).run(started)), shared };
        result.await.map_err(Error::invalid)??;
        Ok(consumer)
    }

    pub(crate) fn stop(&self) {
        self.shared.state().is_closing = true;
        self.shared.changed.notify_one();
    }

    /// Stops the consumer, and waits until all slots are free.
    pub(crate) async fn close(mut self) {
        self.stop();
        let _ = (&mut self.task).await;
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        while !condition(&self.state()) {
            self.changed.notified().await;
        }
    }

    async fn run(self: Arc<Self>, started: oneshot::Sender<Result<(), Error>>) {
        tokio::select! {
            biased;
            () = self.wait_until(|state| state.is_closing) => {}
            () = self.stay_subscribed(started) => {}
        }
        let subscription = self.state().subscription.take();
        if let Some((session, id)) = &subscription {
            session.unsubscribe(*id).await;
        }
        self.wait_until(|state| state.used_slots == 0).await;
        if let Some(group) = &self.settings.group {
            if let Err(error) = self.connector.delete_group(&self.settings.queue, group).await {
                tracing::warn!(%error, group, "cannot remove the group");
            }
        } else if let Some((session, _)) = subscription {
            // The process may exit next, so the last replies must have been sent.
            session.flush().await;
        }
    }

    async fn stay_subscribed(self: &Arc<Self>, started: oneshot::Sender<Result<(), Error>>) {
        let mut started = Some(started);
        let mut last_error = None;
        let mut backoff = Backoff::new();
        loop {
            backoff.wait().await;
            let attempt = async {
                let ended = self.subscribe().await?;
                started.take().map(|started| started.send(Ok(())));
                last_error = None;
                ended.await.unwrap_or(Ok(()))
            };
            if let Err(error) = attempt.await {
                if let Some(started) = started {
                    let _ = started.send(Err(error));
                    return;
                }
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(%error, queue = self.settings.queue, "not subscribed; retrying");
                }
                last_error = Some(error);
            }
            if let Some((session, id)) = self.state().subscription.take() {
                tokio::spawn(async move { session.unsubscribe(id).await });
            }
        }
    }

    /// Returns a future that completes when the subscription ends.
    async fn subscribe(self: &Arc<Self>) -> Result<oneshot::Receiver<Result<(), Error>>, Error> {
        let session = self.connector.session().await?;
        let id = session.next_id();
        let shared = Arc::clone(self);
        let origin = Arc::clone(&session);
        let deliver = Arc::new(move |payload: &RawValue| {
            shared.state().take_slot(&origin, id);
            (shared.settings.deliver)(payload, Slot(Arc::clone(&shared)), &origin);
        });
        let (ended, end) = oneshot::channel();
        let Settings { queue, group, slots, .. } = &self.settings;
        // The lock keeps the credit of a slot that is freed now from preceding the frame.
        let result = {
            let mut state = self.state();
            let credit = slots.saturating_sub(state.used_slots);
            let frame = json!({"op": "subscribe", "queue": queue, "group": group,
                "autoAck": true, "credit": credit});
            let result = session.subscribe(id, frame, Subscriber { deliver, ended: Some(ended) });
            state.subscription = Some((session, id));
            state.credit = credit;
            result
        };
        result.await?;
        Ok(end)
    }
}
