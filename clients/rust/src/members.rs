//! Lists the subscribers and workers of a queue.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::control::Response;
use crate::session::{OPERATION_TIMEOUT, Session};
use crate::{Client, Error};

/// The broker's limit.
const PAGE_MEMBERS: usize = 1000;
/// Time limit for finding a broker that accepts the request for a page.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// A subscription or service that a session has on a queue.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Chosen by the broker. It changes when the member reconnects.
    pub id: String,
    /// How it consumes the queue.
    pub kind: MemberKind,
    /// The label that it chose, or `null`.
    #[serde(default)]
    pub label: Value,
}

/// How a [`Member`] consumes its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum MemberKind {
    /// Receives every message.
    Subscriber,
    /// Shares the calls with the other workers.
    Worker,
    /// Replies to [`Client::request_many`].
    BroadcastWorker,
}

impl Client {
    /// Returns all members of `queue`. A queue that does not exist has none.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no broker is reachable for 5 s. Every error is safe to retry.
    pub async fn members(&self, queue: &str) -> Result<Vec<Member>, Error> {
        let mut members = Vec::new();
        let mut frame = json!({"op": "members", "queue": queue, "limit": PAGE_MEMBERS});
        loop {
            let attempt = |session: Arc<Session>| {
                session.execute(frame.to_string(), Instant::now() + OPERATION_TIMEOUT)
            };
            let result = self.connector.retry(Instant::now() + RETRY_TIMEOUT, attempt).await;
            let Response { members: Some(page), next } = result? else {
                return Err(Error::invalid("malformed result of `members`"));
            };
            members.append(&mut serde_json::from_str(page.get()).map_err(Error::invalid)?);
            match next {
                Some(cursor) => frame["after"] = cursor.into(),
                None => return Ok(members),
            }
        }
    }
}
