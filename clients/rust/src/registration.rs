//! Keeps a worker or subscriber registered across sessions.

use std::sync::{Arc, Weak};

use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

use crate::Error;
use crate::connector::{Backoff, Connector};
use crate::data::{CREDIT, Frame, Header};
use crate::outbox::Outgoing;
use crate::session::{Registered, Session};

/// A worker or subscriber. Its attempts to register are numbered from 1.
pub(crate) trait Consumer: Send + Sync + 'static {
    /// The `op` that ends a membership.
    const END_OP: &str;
    /// Whether a membership on a stopping broker lasts until the next one has begun.
    const OVERLAPS: bool;

    fn name(&self) -> &str;

    /// Passes its first frame to `send`. It holds its own lock meanwhile, so that the frame
    /// precedes any credit.
    fn register(&self, attempt: u64, send: impl FnOnce(Value) -> Option<Membership>);

    fn on_registered(&self) {}

    /// The broker has rejected an attempt after an earlier one had succeeded.
    fn on_rejected(&self, _error: &Error) {}

    fn deliver(self: &Arc<Self>, attempt: u64, session: &Arc<Session>, frame: Frame);
}

/// A member of one session. It does not keep that session open.
#[derive(Clone)]
pub(crate) struct Membership {
    pub(crate) session: Weak<Session>,
    id: u32,
}

impl Membership {
    pub(crate) fn give_credit(&self, credit: usize) {
        let (member, value) = (self.id, credit as u32);
        let header = Header { kind: CREDIT, member, value, ..Header::default() };
        if let Some(session) = self.session.upgrade() {
            session.0.send(Outgoing::data(header, Arc::default()));
        }
    }

    fn is_lost(&self) -> bool {
        self.session.upgrade().is_none_or(|session| session.0.state().is_closed)
    }
}

/// Dropping it ends the consumer's memberships in the background.
pub(crate) struct Registration {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Registration {
    /// Waits until the consumer is registered, or the broker has rejected it with a 4xx error.
    pub(crate) async fn start<C: Consumer>(
        connector: Arc<Connector>,
        consumer: Arc<C>,
    ) -> Result<Registration, Error> {
        let (stop, stopped) = oneshot::channel();
        let (started, result) = oneshot::channel();
        let mut task = Task { connector, consumer, current: None, previous: None };
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = stopped => {}
                () = task.stay_registered(started) => {}
            }
            let endings = [task.current.take(), task.previous.take()].map(end::<C>);
            for ending in endings.into_iter().flatten() {
                let _ = ending.await;
            }
        });
        result.await.map_err(Error::invalid)??;
        Ok(Registration { stop, task })
    }

    /// The task ends after the last delivery.
    pub(crate) fn end(self) -> JoinHandle<()> {
        drop(self.stop);
        self.task
    }
}

fn end<C: Consumer>(membership: Option<Membership>) -> Option<JoinHandle<()>> {
    let Membership { session, id } = membership?;
    session.upgrade()?.remove_member(C::END_OP, id)
}

struct Task<C> {
    connector: Arc<Connector>,
    consumer: Arc<C>,
    current: Option<Membership>,
    /// A worker's last membership, until the next has begun. See [`Consumer::OVERLAPS`].
    previous: Option<Membership>,
}

impl<C: Consumer> Task<C> {
    async fn stay_registered(&mut self, started: oneshot::Sender<Result<(), Error>>) {
        let mut started = Some(started);
        let mut last_error = None;
        let mut backoff = Backoff::default();
        for attempt in 1.. {
            sleep_until(backoff.next_attempt()).await;
            let error = match self.register(attempt).await {
                Ok(ended) => {
                    end::<C>(self.previous.take());
                    self.consumer.on_registered();
                    started.take().map(|started| started.send(Ok(())));
                    last_error = None;
                    let error = ended.await.ok();
                    self.previous = self.current.take_if(|_| C::OVERLAPS);
                    error
                }
                Err(error @ Error::Rejected { status: ..500, .. }) => {
                    if let Some(started) = started.take() {
                        let _ = started.send(Err(error));
                        return;
                    }
                    self.consumer.on_rejected(&error);
                    Some(error)
                }
                Err(error) => Some(error),
            };
            if let Some(error) = error
                && last_error.as_ref() != Some(&error)
            {
                tracing::warn!(%error, name = self.consumer.name(), "not registered; retrying");
                last_error = Some(error);
            }
            end::<C>(self.current.take());
        }
    }

    /// Returns a future that completes when the membership ends or has to move.
    async fn register(&mut self, attempt: u64) -> Result<oneshot::Receiver<Error>, Error> {
        let session = self.connector.session().await?;
        let (consumer, origin) = (Arc::clone(&self.consumer), Arc::clone(&session));
        let deliver = move |frame| consumer.deliver(attempt, &origin, frame);
        let (sender, ended) = oneshot::channel();
        let member = Registered { deliver: Arc::new(deliver), ended: Some(sender) };
        let mut added = None;
        self.consumer.register(attempt, |mut frame| {
            if self.previous.as_ref().is_some_and(Membership::is_lost) {
                frame["resumed"] = true.into();
            }
            let (id, _) = added.insert(session.add_member(frame, member)).as_ref().ok()?;
            self.current = Some(Membership { session: Arc::downgrade(&session), id: *id });
            self.current.clone()
        });
        let (_, result) = added.expect("the consumer has sent its frame")?;
        result.await?;
        Ok(ended)
    }
}
