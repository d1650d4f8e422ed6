//! Decides when to ask the application for a token. Times are those of the wall clock, because the
//! monotonic one stops while the machine is suspended.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use queen_wire::text;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::Error;

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(60);

type Fetching = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

/// A function that provides bearer tokens. See [`Options::token_source`](crate::Options).
#[derive(Clone)]
pub struct TokenSource(Arc<dyn Fn() -> Fetching + Send + Sync>);

impl TokenSource {
    /// `fetch` is called to connect, at half of a token's lifetime, and after a rejection. It has
    /// 10 s, and is called again a second after a failure.
    pub fn new<E: Display, F: Future<Output = Result<String, E>> + Send + 'static>(
        fetch: impl Fn() -> F + Send + Sync + 'static,
    ) -> TokenSource {
        TokenSource(Arc::new(move || {
            let fetching = fetch();
            Box::pin(async { fetching.await.map_err(|error| error.to_string()) })
        }))
    }

    /// Reads the token from a file at each renewal, without a byte order mark or whitespace around it.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the file is empty or cannot be read now.
    pub fn from_file(path: impl Into<PathBuf>) -> Result<TokenSource, Error> {
        let path = path.into();
        read_token(&path)?;
        Ok(TokenSource::new(move || {
            let path = path.clone();
            async { spawn_blocking(move || read_token(&path)).await.map_err(Error::invalid)? }
        }))
    }
}

fn read_token(path: &Path) -> Result<String, Error> {
    let text = std::fs::read(path).and_then(|bytes| text::decode(&bytes).map(str::to_owned));
    match text.as_deref().map(str::trim) {
        Ok("") => Err(Error::Invalid(format!("the token file {path:?} is empty"))),
        Ok(token) => Ok(token.to_owned()),
        Err(error) => Err(Error::Invalid(format!("cannot read the token file {path:?}: {error}"))),
    }
}

pub(crate) struct Renewal {
    source: TokenSource,
    fetched_at: SystemTime,
    due_at: SystemTime,
    /// The latest result of the source.
    latest: Result<String, String>,
}

impl Renewal {
    pub(crate) fn new(source: TokenSource) -> Renewal {
        let never = SystemTime::UNIX_EPOCH;
        Renewal { source, fetched_at: never, due_at: never, latest: Err(String::new()) }
    }

    pub(crate) fn is_due(&self) -> bool {
        SystemTime::now() >= self.due_at
    }

    pub(crate) async fn token(&mut self) -> Result<String, String> {
        if self.is_due() {
            let fetched = timeout(FETCH_TIMEOUT, self.source.0()).await;
            self.latest = fetched.unwrap_or_else(|_| Err("timed out".to_owned()));
            self.fetched_at = SystemTime::now();
            let half_life =
                |token| lifetime(token, self.fetched_at).unwrap_or(UNKNOWN_LIFETIME) / 2;
            self.due_at = self.fetched_at + self.latest.as_deref().map_or(RETRY_DELAY, half_life);
        }
        self.latest.clone()
    }

    pub(crate) fn on_rejected(&mut self) {
        self.due_at = self.due_at.min(self.fetched_at + RETRY_DELAY);
    }
}

/// The time between `iat` and `exp` corrects for a local clock that is wrong.
fn lifetime(token: &str, now: SystemTime) -> Option<Duration> {
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let expiry = claims["exp"].as_f64()?;
    let now = now.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs_f64();
    let starts = [now].into_iter().chain(claims["iat"].as_f64());
    let lifetimes = starts.filter_map(|start| Duration::try_from_secs_f64(expiry - start).ok());
    lifetimes.min().map(|lifetime| lifetime.min(crate::DURATION_MAX))
}
