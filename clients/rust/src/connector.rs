//! Opens sessions on demand, and fails over between brokers.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::session::Session;
use crate::transport::{Broker, Credentials};
use crate::{Error, Options};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const DELETE_GROUP_TIMEOUT: Duration = Duration::from_secs(6);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

type Waiter = oneshot::Sender<Result<Arc<Session>, Error>>;

/// Provides the session for new work. Its task ends when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Connector {
    shared: Arc<Shared>,
    waiters: mpsc::UnboundedSender<Waiter>,
}

struct Shared {
    brokers: Vec<Broker>,
    failovers: AtomicUsize,
    state: Mutex<State>,
}

struct State {
    credentials: Credentials,
    session: Option<Arc<Session>>,
}

fn check_credential(value: &str) -> Result<(), Error> {
    if value.contains(char::is_control) {
        return Err(Error::invalid("control character in the token or tenant"));
    }
    Ok(())
}

impl Connector {
    pub(crate) fn start(urls: &[impl AsRef<str>], options: Options) -> Result<Connector, Error> {
        let Options { token, tenant, ca_pem, .. } = options;
        token.iter().chain(&tenant).try_for_each(|value| check_credential(value))?;
        let brokers = urls.iter().map(|url| Broker::new(url.as_ref(), ca_pem.as_deref()));
        let shared = Arc::new(Shared {
            brokers: Result::from_iter(brokers)?,
            failovers: AtomicUsize::new(0),
            state: Mutex::new(State { credentials: Credentials { token, tenant }, session: None }),
        });
        let (waiters, receiver) = mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&shared).run(receiver));
        Ok(Connector { shared, waiters })
    }

    pub(crate) fn set_token(&self, token: &str) -> Result<(), Error> {
        check_credential(token)?;
        let mut state = self.shared.state();
        state.credentials.token = Some(token.to_owned());
        if let Some(session) = &state.session {
            session.renew(token);
        }
        Ok(())
    }

    fn current_session(&self) -> Option<Arc<Session>> {
        self.shared.state().session.clone().filter(|session| !session.is_retired())
    }

    /// Returns the current session, or the result of the next attempt to open one.
    pub(crate) async fn session(&self) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.current_session() {
            return Ok(session);
        }
        let (waiter, result) = oneshot::channel();
        let _ = self.waiters.send(waiter);
        result.await.unwrap_or_else(|_| Err(Error::invalid("the client's runtime has shut down")))
    }

    /// Like [`Connector::session`], but keeps trying while no broker is available.
    pub(crate) async fn session_before(&self, deadline: Instant) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.current_session() {
            return Ok(session);
        }
        let mut reason = "timed out".to_owned();
        loop {
            match timeout_at(deadline, self.session()).await {
                Ok(Err(Error::Unavailable(latest))) => reason = latest,
                Ok(result) => return result,
                Err(_) => return Err(Error::Unavailable(reason)),
            }
        }
    }

    pub(crate) async fn delete_group(&self, queue: &str, group: &str) -> io::Result<()> {
        let credentials = self.shared.state().credentials.clone();
        let deleted = self.shared.broker().delete_group(queue, group, credentials);
        timeout(DELETE_GROUP_TIMEOUT, deleted).await?
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    fn broker(&self) -> &Broker {
        &self.brokers[self.failovers.load(Relaxed) % self.brokers.len()]
    }

    async fn run(self: Arc<Self>, mut receiver: mpsc::UnboundedReceiver<Waiter>) {
        let mut backoff = Backoff::new();
        while let Some(first) = receiver.recv().await {
            backoff.wait().await;
            // Later waiters may have set another token, so a rejection does not apply to them.
            let mut waiters = vec![first];
            waiters.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
            let result = self.connect().await;
            for waiter in waiters {
                let _ = waiter.send(result.clone());
            }
            let Ok(session) = result else { continue };
            let share = async {
                while let Some(waiter) = receiver.recv().await {
                    let _ = waiter.send(Ok(Arc::clone(&session)));
                }
            };
            tokio::select! {
                biased;
                () = session.retired() => {}
                () = share => {}
            }
            self.state().session = None;
            self.failovers.fetch_add(1, Relaxed);
        }
    }

    /// Tries each broker once.
    async fn connect(&self) -> Result<Arc<Session>, Error> {
        let credentials = self.state().credentials.clone();
        let mut reason = String::new();
        for _ in &self.brokers {
            let broker = self.broker();
            let error = match timeout(CONNECT_TIMEOUT, Session::open(broker, &credentials)).await {
                Ok(Ok(session)) => return Ok(self.install(session, &credentials)),
                Ok(Err(error @ Error::Rejected { status: 400..=403, .. })) => return Err(error),
                Ok(Err(Error::Unavailable(error))) => error,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            reason = format!("cannot connect to {}: {error}", broker.url);
            self.failovers.fetch_add(1, Relaxed);
        }
        Err(Error::Unavailable(reason))
    }

    fn install(&self, session: Session, used: &Credentials) -> Arc<Session> {
        let mut state = self.state();
        if state.credentials.token != used.token
            && let Some(token) = &state.credentials.token
        {
            session.renew(token);
        }
        Arc::clone(state.session.insert(Arc::new(session)))
    }
}

/// Spaces out attempts that follow each other closely.
pub(crate) struct Backoff {
    next_attempt: Instant,
    delay: Duration,
}

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff { next_attempt: Instant::now(), delay: BACKOFF_MIN }
    }

    /// Call before each attempt.
    pub(crate) async fn wait(&mut self) {
        match Instant::now().checked_duration_since(self.next_attempt) {
            None => sleep_until(self.next_attempt).await,
            Some(idle) if idle > BACKOFF_MAX => self.delay = BACKOFF_MIN,
            Some(_) => {}
        }
        self.next_attempt = Instant::now() + self.delay.mul_f32(0.5 + fastrand::f32() / 2.0);
        self.delay = BACKOFF_MAX.min(2 * self.delay);
    }
}
