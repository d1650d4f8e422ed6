//! Opens sessions on demand, fails over between brokers, and resubmits operations.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use queen_wire::UNSUPPORTED_VERSION;
use rand::seq::SliceRandom;
use tokio::sync::{broadcast, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::connection::{Event, OnEvent, OpenError, Opened};
use crate::current_token::{CurrentToken, check_credential};
use crate::error::is_overloaded;
use crate::session::{Call, Session};
use crate::transport::{Broker, Credentials};
use crate::waiting_lists::{ServiceKey, Waiting};
use crate::{Callback, Error, Options, connection};

/// The limit for opening a session starts short, so that the next broker is tried soon.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(32);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// While all brokers fail some requests, the others must not wait for one session after another.
const FAILOVER_INTERVAL: Duration = Duration::from_secs(1);

type Connected = Result<Arc<Session>, Error>;

/// Provides the session for new work.
pub(crate) struct Connector {
    pub(crate) options: Options,
    /// In the order in which they are tried, each with its position in the application's list.
    brokers: Arc<[(usize, Broker)]>,
    pub(crate) token: Arc<CurrentToken>,
    /// Set if the sessions are for requests. Receives their events after the connector.
    on_request_event: Option<OnEvent>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    session: Option<Arc<Session>>,
    /// The result of the attempt to connect that is in progress, if any.
    attempt: Option<broadcast::WeakSender<Connected>>,
    backoff: Backoff,
    failovers: usize,
    /// Until then, [`Connector::fail_over`] has no effect.
    next_failover: Option<Instant>,
    /// Twice the duration of the last attempt that succeeded or timed out.
    connect_timeout: Duration,
}

fn notify(callback: Option<&Callback>) {
    if callback.is_some_and(|callback| catch_unwind(AssertUnwindSafe(&**callback)).is_err()) {
        tracing::error!("a connection callback panicked");
    }
}

fn too_old_for_requests(broker: &Broker) -> Error {
    let message =
        broker.describe_failure("it is too old for queues over sessions; upgrade the broker");
    Error::Rejected { status: 400, code: UNSUPPORTED_VERSION.to_owned(), message }
}

impl Connector {
    pub(crate) fn new(urls: &[impl AsRef<str>], mut options: Options) -> Result<Connector, Error> {
        let token = options.token.take();
        token.iter().chain(&options.tenant).try_for_each(|value| check_credential(value))?;
        let brokers = urls.iter().map(|url| Broker::new(url.as_ref(), options.ca_pem.as_deref()));
        let brokers: Vec<Broker> = Result::from_iter(brokers)?;
        let mut brokers = Vec::from_iter(brokers.into_iter().enumerate());
        if options.shuffle_urls {
            brokers.shuffle(&mut rand::rng());
        }
        let token = Arc::new(CurrentToken::new(token, options.token_source.take()));
        let (brokers, state) = (brokers.into(), Mutex::default());
        Ok(Connector { options, brokers, token, on_request_event: None, state })
    }

    /// Returns a connector with the same brokers and token, and with sessions for requests, which
    /// the application's callbacks do not describe.
    pub(crate) fn for_requests(&self, on_event: OnEvent) -> Connector {
        Connector {
            options: Options { on_connected: None, on_disconnected: None, ..self.options.clone() },
            brokers: Arc::clone(&self.brokers),
            token: Arc::clone(&self.token),
            on_request_event: Some(on_event),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn credentials(&self) -> Credentials {
        Credentials { token: self.token.get(), tenant: self.options.tenant.clone() }
    }

    /// Like [`Connector::retry`], but also gives up at the call's wait limit.
    pub(crate) async fn retry_call<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        call: &Call,
        attempt: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, Error> {
        let start_by = call.options.start_by.filter(|start_by| *start_by < call.deadline);
        match self.retry(Some(call), start_by.unwrap_or(call.deadline), attempt).await {
            Err(Error::Unavailable(_)) if start_by.is_some() && self.state().session.is_some() => {
                Err(Error::ServiceOverloaded)
            }
            outcome => outcome,
        }
    }

    /// Repeats an operation until it is executed, fails permanently or reaches its deadline.
    /// After `overloaded`, a `call` waits in the list of its service.
    pub(crate) async fn retry<T, F: Future<Output = Result<T, Error>>>(
        self: &Arc<Self>,
        call: Option<&Call>,
        deadline: Instant,
        attempt: impl Fn(Arc<Session>) -> F,
    ) -> Result<T, Error> {
        let mut backoff = Backoff::default();
        let mut backoffs = 0;
        let mut reason = None;
        loop {
            let current = self.state().session.clone();
            let session = match current {
                Some(session) => session,
                None => match timeout_at(deadline, self.session()).await {
                    Ok(Err(Error::Unavailable(latest))) => {
                        reason = Some(latest);
                        continue;
                    }
                    Ok(connected) => connected?,
                    Err(_) => break,
                },
            };
            match attempt(session).await {
                Err(Error::Unavailable(latest)) => reason = Some(latest),
                outcome => return outcome,
            }
            let rejected = call.filter(|_| reason.as_deref().is_some_and(is_overloaded));
            match rejected.and_then(|call| self.add_waiting(call, deadline, backoffs)) {
                Some(released) => _ = timeout_at(deadline, released).await,
                None => sleep_until(backoff.next_attempt().min(deadline)).await,
            }
            backoffs += 1;
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(Error::Unavailable(reason.unwrap_or_else(|| "cannot connect in time".to_owned())))
    }

    fn add_waiting(
        &self,
        call: &Call,
        deadline: Instant,
        backoffs: u32,
    ) -> Option<oneshot::Receiver<()>> {
        let session = self.state().session.clone()?;
        let service = ServiceKey::new(&call.content.name);
        let due_at = deadline - (deadline - Instant::now()) / 2;
        session.add_waiting(&Waiting { service, due_at, backoffs })
    }

    /// Returns the current session, or the result of the next attempt to open one.
    pub(crate) async fn session(self: &Arc<Self>) -> Connected {
        let mut result = {
            let mut state = self.state();
            if let Some(session) = &state.session {
                return Ok(Arc::clone(session));
            }
            if let Some(attempt) = state.attempt.as_ref().and_then(|attempt| attempt.upgrade()) {
                attempt.subscribe()
            } else {
                let (attempt, result) = broadcast::channel(1);
                state.attempt = Some(attempt.downgrade());
                let connect = Arc::clone(self).connect(state.backoff.next_attempt());
                // In a task, so that it outlasts callers with short timeouts.
                tokio::spawn(async move { _ = attempt.send(connect.await) });
                result
            }
        };
        result.recv().await.unwrap_or_else(|_| Err(Error::Unavailable("not connected".to_owned())))
    }

    /// Tries each broker once. A detached one is used only if no other is available. It is then the
    /// first in the list, so that clients with the same list meet there.
    async fn connect(self: Arc<Self>, start: Instant) -> Connected {
        sleep_until(start).await;
        self.token.refresh().await?;
        let mut reason = String::new();
        let mut mismatch = None;
        let mut detached = BTreeMap::new();
        let limit = self.state().connect_timeout.clamp(CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX);
        for _ in self.brokers.iter() {
            let index = self.state().failovers % self.brokers.len();
            let (position, broker) = &self.brokers[index];
            let credentials = self.credentials();
            let opened = connection::open(broker, &credentials, self.options.name.as_deref());
            let started = Instant::now();
            let opened = timeout(limit, opened).await;
            if !matches!(opened, Ok(Err(_))) {
                self.state().connect_timeout = 2 * started.elapsed();
            }
            let error = match opened {
                Ok(Ok(opened)) if self.on_request_event.is_some() && !opened.supports_requests => {
                    mismatch.insert(too_old_for_requests(broker)).to_string()
                }
                Ok(Ok(opened)) if opened.is_detached => {
                    detached.insert(*position, (index, opened, credentials));
                    "it is not a member of its cluster".to_owned()
                }
                Ok(Ok(opened)) => return Ok(self.install(opened, &credentials)),
                Ok(Err(OpenError::Mismatch(error))) => mismatch.insert(error).to_string(),
                Ok(Err(OpenError::Other(error))) if error.code() == "user_limit_exceeded" => {
                    return Err(error);
                }
                Ok(Err(OpenError::Other(error @ Error::Rejected { status: 400..=403, .. }))) => {
                    self.token.refresh_after_rejection().await?;
                    // A rejection does not apply to a token that was set in the meantime.
                    if self.token.get() == credentials.token {
                        self.token.report_if_final(error.clone());
                        return Err(error);
                    }
                    error.to_string()
                }
                Ok(Err(OpenError::Other(Error::Unavailable(error)))) => error,
                Ok(Err(OpenError::Other(error))) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            reason = broker.describe_failure(&error);
            self.state().failovers += 1;
        }
        let Some((_, (index, opened, credentials))) = detached.pop_first() else {
            return Err(mismatch.unwrap_or(Error::Unavailable(reason)));
        };
        self.state().failovers = index;
        Ok(self.install(opened, &credentials))
    }

    fn install(self: &Arc<Self>, opened: Opened, used: &Credentials) -> Arc<Session> {
        let connector = Arc::downgrade(self);
        let (session, task) = opened.start(Box::new(move |event| {
            if let Some(connector) = connector.upgrade() {
                connector.handle_event(event);
            }
        }));
        notify(self.options.on_connected.as_ref());
        let session = Arc::new(session);
        self.token.add_session(&session, used.token.as_deref());
        self.state().session = Some(Arc::clone(&session));
        tokio::spawn(task);
        session
    }

    fn handle_event(&self, event: Event<'_>) {
        match event {
            Event::Tick => self.token.refresh_if_due(),
            Event::Retired => self.retire_session(),
            Event::Response(..) | Event::Closed { .. } => {}
        }
        if let Some(on_event) = &self.on_request_event {
            on_event(event);
        }
    }

    /// Retires a session whose broker has an outage, if there is another to try. Returns whether it
    /// did, which no [`Event::Retired`] reports.
    pub(crate) fn fail_over(&self, session: &Session) -> bool {
        let (now, mut state) = (Instant::now(), self.state());
        if self.brokers.len() == 1 || state.next_failover > Some(now) || !session.0.retire() {
            return false;
        }
        state.next_failover = Some(now + FAILOVER_INTERVAL);
        drop(state);
        self.retire_session();
        true
    }

    /// Called once for the current session, when it takes no new work.
    fn retire_session(&self) {
        notify(self.options.on_disconnected.as_ref());
        let mut state = self.state();
        state.session = None;
        state.failovers += 1;
    }
}

/// Spaces out attempts that follow each other closely.
#[derive(Default)]
pub(crate) struct Backoff {
    earliest: Option<Instant>,
    delay: Duration,
}

impl Backoff {
    /// Returns when to make the next attempt.
    pub(crate) fn next_attempt(&mut self) -> Instant {
        let now = Instant::now();
        let recent = self.earliest.filter(|earliest| now < *earliest + BACKOFF_MAX);
        let start = recent.map_or(now, |earliest| earliest.max(now));
        self.delay = recent.map_or(BACKOFF_MIN, |_| BACKOFF_MAX.min(2 * self.delay));
        self.earliest = Some(start + self.delay.mul_f32(rand::random_range(0.5..1.0)));
        start
    }
}
