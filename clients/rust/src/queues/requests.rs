//! Connects the [`Pending`] requests of a client to their callers, to sessions and to a timer.
//!
//! A caller appends its frame to the session's outbox, and the session's task passes it the response.
//! A further task runs while there are requests. It opens sessions, sends the backlogs and enforces
//! the deadlines, so that a future which is not being polled delays no other.

use std::future::pending;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use super::pending::{Outcome, Pending};
use super::route::RouteRequest;
use crate::connection::Event;
use crate::connector::Connector;

pub(crate) struct Requests {
    state: Mutex<State>,
    /// Wakes the task.
    has_changed: Arc<Notify>,
}

struct State {
    pending: Pending,
    has_task: bool,
}

/// Cancels a request when it is dropped before the outcome.
struct CancelGuard<'a> {
    requests: &'a Requests,
    id: Option<u32>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.requests.update(|pending| pending.cancel(id));
        }
    }
}

impl Requests {
    /// Shares the brokers and the token of `connector`, but not its sessions.
    pub(crate) fn new(connector: &Connector) -> Arc<Requests> {
        Arc::new_cyclic(|requests: &Weak<Requests>| {
            let requests = Weak::clone(requests);
            let connector = connector.for_requests(Box::new(move |event| {
                if let Some(requests) = requests.upgrade() {
                    requests.handle_event(event);
                }
            }));
            let state = State { pending: Pending::new(Arc::new(connector)), has_task: false };
            Requests { state: Mutex::new(state), has_changed: Arc::default() }
        })
    }

    /// This lock is taken before those of the connector and of a session.
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn update(&self, change: impl FnOnce(&mut Pending)) {
        let pending = &mut self.state().pending;
        let next_expiry = pending.next_expiry();
        change(pending);
        pending.fill_slots();
        if pending.has_backlog() || pending.next_expiry() != next_expiry {
            self.has_changed.notify_one();
        }
    }

    fn handle_event(&self, event: Event<'_>) {
        match event {
            Event::Response(frame, origin) => self.update(|it| it.on_response(frame, origin)),
            Event::Retired => self.update(Pending::on_session_retired),
            Event::Closed { reason } => self.update(|pending| pending.on_session_closed(reason)),
            Event::Tick => {}
        }
    }

    pub(super) async fn send(self: &Arc<Self>, request: RouteRequest) -> Outcome {
        let (sender, outcome) = oneshot::channel();
        let mut guard = CancelGuard { requests: self, id: Some(self.add(request, sender)) };
        let outcome = outcome.await.expect("every pending request gets an outcome");
        guard.id = None;
        outcome
    }

    fn add(self: &Arc<Self>, request: RouteRequest, caller: oneshot::Sender<Outcome>) -> u32 {
        let mut state = self.state();
        let next_expiry = state.pending.next_expiry();
        let id = state.pending.add(request, caller);
        if state.pending.has_backlog() || state.pending.next_expiry() != next_expiry {
            self.has_changed.notify_one();
        }
        let had_task = mem::replace(&mut state.has_task, true);
        drop(state);
        if !had_task {
            tokio::spawn(Task(Arc::downgrade(self)).run(Arc::clone(&self.has_changed)));
        }
        id
    }

    /// Waits until the broker has received all earlier frames, or the connection has failed.
    pub(super) async fn flush(&self) {
        let session = self.state().pending.session();
        if let Some(session) = session {
            session.flush().await;
        }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.has_changed.notify_one();
    }
}

/// It does not keep the requests alive, so that dropping the client closes the session.
struct Task(Weak<Requests>);

impl Task {
    async fn run(mut self, has_changed: Arc<Notify>) {
        while let Some((wake_at, connector)) = self.advance() {
            let connect = async {
                match connector {
                    Some(connector) => connector.session().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                result = connect => {
                    if let Some(requests) = self.0.upgrade() {
                        requests.state().pending.on_connected(result);
                    }
                }
                () = has_changed.notified() => {}
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Returns when to advance again, and the connector if a session is needed.
    fn advance(&mut self) -> Option<(Instant, Option<Arc<Connector>>)> {
        let requests = self.0.upgrade()?;
        let mut state = requests.state();
        let Some(wake_at) = state.pending.advance(Instant::now()) else {
            state.has_task = false;
            self.0 = Weak::new();
            return None;
        };
        Some((wake_at, state.pending.connector_if_needed()))
    }
}

impl Drop for Task {
    /// The client can outlive this runtime, and callers on another would wait forever.
    fn drop(&mut self) {
        if let Some(requests) = self.0.upgrade() {
            let mut state = requests.state();
            state.has_task = false;
            state.pending.abandon_all("the client's runtime has shut down");
        }
    }
}
