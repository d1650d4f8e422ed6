//! Opens sessions on demand, fails over between brokers, and resubmits operations.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use rand::seq::SliceRandom;
use serde_json::json;
use tokio::sync::{broadcast, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::connection::{Event, OpenError, Opened};
use crate::error::is_overloaded;
use crate::outbox::Outgoing;
use crate::session::{Call, Session};
use crate::tokens::Renewal;
use crate::transport::{Broker, Credentials, without_credentials};
use crate::waiting_lists::{ServiceKey, Waiting};
use crate::{Callback, Error, Options, connection};

/// The limit for opening a session starts short, so that the next broker is tried soon.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(32);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

type Connected = Result<Arc<Session>, Error>;

/// Provides the session for new work.
pub(crate) struct Connector {
    pub(crate) options: Options,
    /// In the order in which they are tried, each with its position in the application's list.
    brokers: Vec<(usize, Broker)>,
    renewal: Option<tokio::sync::Mutex<Renewal>>,
    /// The latest rejection of a token that has no source. A change ends [`crate::Client::run`].
    pub(crate) token_rejection: watch::Sender<Option<Error>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    token: Option<String>,
    session: Option<Arc<Session>>,
    /// Earlier sessions, which need a valid token until their calls have ended.
    retired: Vec<Weak<Session>>,
    /// The result of the attempt to connect that is in progress, if any.
    attempt: Option<broadcast::WeakSender<Connected>>,
    backoff: Backoff,
    failovers: usize,
    /// Twice the duration of the last attempt that succeeded or timed out.
    connect_timeout: Duration,
}

fn check_credential(value: &str) -> Result<(), Error> {
    if value.contains(char::is_control) {
        return Err(Error::invalid("control character in the token or tenant"));
    }
    Ok(())
}

fn renew(session: &Session, token: &str) {
    session.0.send(Outgoing::control(&json!({"op": "renew", "token": token})));
}

fn notify(callback: Option<&Callback>) {
    if callback.is_some_and(|callback| catch_unwind(AssertUnwindSafe(&**callback)).is_err()) {
        tracing::error!("a connection callback panicked");
    }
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
        let renewal = options.token_source.take().map(|source| Renewal::new(source).into());
        let state = Mutex::new(State { token, ..State::default() });
        let token_rejection = watch::Sender::new(None);
        Ok(Connector { options, brokers, renewal, token_rejection, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn credentials(&self) -> Credentials {
        Credentials { token: self.state().token.clone(), tenant: self.options.tenant.clone() }
    }

    pub(crate) fn set_token(&self, token: &str) -> Result<(), Error> {
        check_credential(token)?;
        let mut state = self.state();
        state.token = Some(token.to_owned());
        for session in state.retired.iter().filter_map(Weak::upgrade).chain(state.session.clone()) {
            renew(&session, token);
        }
        Ok(())
    }

    /// If the token source fails, the previous token may still be valid.
    async fn refresh_token(&self) -> Result<(), Error> {
        let Some(renewal) = &self.renewal else { return Ok(()) };
        let token = renewal.lock().await.token().await;
        let current = self.state().token.clone();
        match token {
            Ok(token) if current.as_ref() == Some(&token) => Ok(()),
            Ok(token) => self.set_token(&token),
            Err(error) => {
                tracing::warn!(error, "cannot get a token");
                current.map(drop).ok_or(Error::Unavailable(format!("cannot get a token: {error}")))
            }
        }
    }

    fn refresh_token_if_due(self: Arc<Self>) {
        if self.renewal.as_ref().is_some_and(|it| it.try_lock().is_ok_and(|it| it.is_due())) {
            tokio::spawn(async move { self.refresh_token().await });
        }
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
        self.refresh_token().await?;
        let mut reason = String::new();
        let mut mismatch = None;
        let mut detached = BTreeMap::new();
        let limit = self.state().connect_timeout.clamp(CONNECT_TIMEOUT_MIN, CONNECT_TIMEOUT_MAX);
        for _ in &self.brokers {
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
                    if let Some(renewal) = &self.renewal {
                        renewal.lock().await.on_rejected();
                    }
                    self.refresh_token().await?;
                    // A rejection does not apply to a token that was set in the meantime.
                    if self.state().token == credentials.token {
                        self.report_if_final(error.clone());
                        return Err(error);
                    }
                    error.to_string()
                }
                Ok(Err(OpenError::Other(Error::Unavailable(error)))) => error,
                Ok(Err(OpenError::Other(error))) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            let url = broker.url.to_string();
            reason = format!("cannot connect to {}: {error}", without_credentials(&url));
            if let Some(proxy) = &broker.proxy {
                reason += &format!(", through {proxy}");
            }
            self.state().failovers += 1;
        }
        let Some((_, (index, opened, credentials))) = detached.pop_first() else {
            return Err(mismatch.unwrap_or(Error::Unavailable(reason)));
        };
        self.state().failovers = index;
        Ok(self.install(opened, &credentials))
    }

    fn report_if_final(&self, mut rejection: Error) {
        if self.renewal.is_none()
            && let Error::Rejected { status: 401 | 403, message, .. } = &mut rejection
        {
            message.push_str("; restart with a valid token, or use QUEEN_TOKEN_FILE to renew it");
            self.token_rejection.send_replace(Some(rejection));
        }
    }

    fn install(self: &Arc<Self>, opened: Opened, used: &Credentials) -> Arc<Session> {
        let connector = Arc::downgrade(self);
        let on_event = move |event| match (connector.upgrade(), event) {
            (Some(connector), Event::Tick) => connector.refresh_token_if_due(),
            (Some(connector), Event::Retired) => connector.retire_session(),
            (None, _) => {}
        };
        let (session, task) = opened.start(Box::new(on_event));
        notify(self.options.on_connected.as_ref());
        let mut state = self.state();
        if state.token != used.token
            && let Some(token) = &state.token
        {
            renew(&session, token);
        }
        let session = Arc::clone(state.session.insert(Arc::new(session)));
        drop(state);
        tokio::spawn(task);
        session
    }

    /// Called once for the current session, when it takes no new work.
    fn retire_session(&self) {
        notify(self.options.on_disconnected.as_ref());
        let mut state = self.state();
        let session = state.session.take();
        state.retired.retain(|session| session.strong_count() > 0);
        state.retired.extend(session.as_ref().map(Arc::downgrade));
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
