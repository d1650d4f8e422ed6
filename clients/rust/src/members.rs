//! Lists and watches the subscribers and workers of a service or topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json, value::RawValue};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use crate::connector::Backoff;
use crate::session::Session;
use crate::{Client, Error, Event, Payload, Subscription, json};

/// The broker's limit.
const PAGE_MEMBERS: usize = 1000;
/// Time limit for finding a broker that accepts the request for a page.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// A subscriber of a topic, or a worker of a service.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Member {
    /// Chosen by the broker. It changes when the member reconnects.
    pub id: String,
    /// Whether it is a subscriber or a worker.
    pub kind: MemberKind,
    /// The label that it chose. It is `null` if it is absent or cannot be decoded intact.
    #[serde(default, deserialize_with = "decode_label")]
    pub label: Value,
    /// The subject of its token. Unlike the label, the broker has verified it.
    pub subject: Option<String>,
}

fn decode_label<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
    let label = Box::<RawValue>::deserialize(deserializer)?;
    Ok(json::decode(label.get()).unwrap_or_default())
}

/// The role of a [`Member`].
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

/// An item of a [`MemberWatch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberEvent {
    /// All members. This is the first event, and recurs wherever changes may have been missed.
    List(Vec<Member>),
    /// A member that was not in the list.
    Joined(Member),
    /// A member that was in the list.
    Left(Member),
}

#[derive(Deserialize)]
struct Page {
    members: Vec<Member>,
    next: Option<String>,
}

/// The payload of a message for a watcher.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Change {
    Joined(Member),
    Left(String),
}

/// Follows the members of a service or topic, without being one. Dropping it closes it in the
/// background.
pub struct MemberWatch {
    client: Client,
    name: String,
    changes: Subscription,
    members: BTreeMap<String, Member>,
    /// Set if the next event is a list. As a task, it survives the cancellation of `next`.
    listing: Option<JoinHandle<Result<Vec<Member>, Error>>>,
    backoff: Backoff,
}

impl MemberWatch {
    /// Waits for the next event. Returns `None` once it is closed. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the broker refuses to renew the watch or to list the members. That
    /// does not end the watch.
    pub async fn next(&mut self) -> Option<Result<MemberEvent, Error>> {
        while self.changes.registration.is_some() {
            match self.advance().await {
                Ok(Some(event)) => return Some(Ok(event)),
                Ok(None) => {}
                Err(error) => {
                    self.start_listing();
                    if matches!(error, Error::Rejected { .. }) {
                        return Some(Err(error));
                    }
                }
            }
        }
        None
    }

    /// The members as of the last event.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.members.values()
    }

    /// Stops watching.
    pub async fn close(&mut self) {
        self.changes.close().await;
    }

    fn start_listing(&mut self) {
        let (client, name) = (self.client.clone(), self.name.clone());
        let start = self.backoff.next_attempt();
        self.listing = Some(tokio::spawn(async move {
            sleep_until(start).await;
            client.members(&name).await
        }));
    }

    /// Applies the list or the next change, which the list may already include.
    async fn advance(&mut self) -> Result<Option<MemberEvent>, Error> {
        if let Some(listing) = &mut self.listing {
            let list = listing.await.map_err(Error::invalid)??;
            self.listing = None;
            self.members = list.iter().map(|member| (member.id.clone(), member.clone())).collect();
            return Ok(Some(MemberEvent::List(list)));
        }
        let Some(Event::Message(Payload::Json(change))) = self.changes.next().await.transpose()?
        else {
            self.start_listing();
            return Ok(None);
        };
        Ok(match serde_json::from_str(change.get()).map_err(Error::invalid)? {
            Change::Joined(member) => {
                let is_new = self.members.insert(member.id.clone(), member.clone()).is_none();
                is_new.then_some(MemberEvent::Joined(member))
            }
            Change::Left(id) => self.members.remove(&id).map(MemberEvent::Left),
        })
    }
}

impl Client {
    /// Returns a watch that yields the list of `name`'s members, and then each join and leave.
    ///
    /// # Errors
    /// As for [`Client::serve`], which also waits for a broker in the same way.
    pub async fn watch_members(&self, name: &str) -> Result<MemberWatch, Error> {
        let mut watch = MemberWatch {
            client: self.clone(),
            name: name.to_owned(),
            changes: Subscription::start(self, json!({"op": "watch", "queue": name})).await?,
            members: BTreeMap::new(),
            listing: None,
            backoff: Backoff::default(),
        };
        watch.start_listing();
        Ok(watch)
    }

    /// Returns all members of a service or topic. An unused name has none.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no broker is reachable for 5 s. Every error is safe to retry.
    pub async fn members(&self, name: &str) -> Result<Vec<Member>, Error> {
        let mut members = Vec::new();
        let mut frame = json!({"op": "members", "queue": name, "limit": PAGE_MEMBERS});
        loop {
            let attempt = |session: Arc<Session>| session.execute(frame.clone());
            let page = self.connector.retry(None, Instant::now() + RETRY_TIMEOUT, attempt).await?;
            let page: Page = serde_json::from_slice(&page.payload).map_err(Error::invalid)?;
            members.extend(page.members);
            match page.next {
                Some(cursor) => frame["after"] = cursor.into(),
                None => return Ok(members),
            }
        }
    }
}
