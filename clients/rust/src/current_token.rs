//! The token of a client, which all of its sessions share.

use std::sync::{Arc, Mutex, MutexGuard, Weak};

use serde_json::json;
use tokio::sync::watch;

use crate::outbox::Outgoing;
use crate::session::Session;
use crate::tokens::Renewal;
use crate::{Error, TokenSource};

pub(crate) struct CurrentToken {
    renewal: Option<tokio::sync::Mutex<Renewal>>,
    /// The latest rejection of a token that has no source. A change ends [`crate::Client::run`].
    pub(crate) rejection: watch::Sender<Option<Error>>,
    state: Mutex<State>,
}

struct State {
    token: Option<String>,
    /// Includes the retired sessions, which need a valid token until their calls have ended.
    sessions: Vec<Weak<Session>>,
}

pub(crate) fn check_credential(value: &str) -> Result<(), Error> {
    if value.contains(char::is_control) {
        return Err(Error::invalid("control character in the token or tenant"));
    }
    Ok(())
}

fn renew(session: &Session, token: &str) {
    session.0.send(Outgoing::control(&json!({"op": "renew", "token": token})));
}

impl CurrentToken {
    pub(crate) fn new(token: Option<String>, source: Option<TokenSource>) -> CurrentToken {
        CurrentToken {
            renewal: source.map(|source| Renewal::new(source).into()),
            rejection: watch::Sender::new(None),
            state: Mutex::new(State { token, sessions: Vec::new() }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("not poisoned")
    }

    pub(crate) fn get(&self) -> Option<String> {
        self.state().token.clone()
    }

    pub(crate) fn set(&self, token: &str) -> Result<(), Error> {
        check_credential(token)?;
        let mut state = self.state();
        state.token = Some(token.to_owned());
        for session in state.sessions.iter().filter_map(Weak::upgrade) {
            renew(&session, token);
        }
        Ok(())
    }

    /// Keeps the token of a session current. It has connected with `used`.
    pub(crate) fn add_session(&self, session: &Arc<Session>, used: Option<&str>) {
        let mut state = self.state();
        if let Some(token) = state.token.as_deref().filter(|token| Some(*token) != used) {
            renew(session, token);
        }
        state.sessions.retain(|session| session.strong_count() > 0);
        state.sessions.push(Arc::downgrade(session));
    }

    /// If the token source fails, the previous token may still be valid.
    pub(crate) async fn refresh(&self) -> Result<(), Error> {
        let Some(renewal) = &self.renewal else { return Ok(()) };
        let token = renewal.lock().await.token().await;
        let current = self.get();
        match token {
            Ok(token) if current.as_ref() == Some(&token) => Ok(()),
            Ok(token) => self.set(&token),
            Err(error) => {
                tracing::warn!(error, "cannot get a token");
                current.map(drop).ok_or(Error::Unavailable(format!("cannot get a token: {error}")))
            }
        }
    }

    pub(crate) fn refresh_if_due(self: &Arc<Self>) {
        if self.renewal.as_ref().is_some_and(|it| it.try_lock().is_ok_and(|it| it.is_due())) {
            let token = Arc::clone(self);
            tokio::spawn(async move { token.refresh().await });
        }
    }

    pub(crate) async fn refresh_after_rejection(&self) -> Result<(), Error> {
        if let Some(renewal) = &self.renewal {
            renewal.lock().await.on_rejected();
        }
        self.refresh().await
    }

    pub(crate) fn report_if_final(&self, mut rejection: Error) {
        if self.renewal.is_none()
            && let Error::Rejected { status: 401 | 403, message, .. } = &mut rejection
        {
            message.push_str("; restart with a valid token, or use QUEEN_TOKEN_FILE to renew it");
            self.rejection.send_replace(Some(rejection));
        }
    }
}
