//! Scatter-gather: one request, and a reply from each broadcast worker.

use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::session::{Inbox, Session};
use crate::wire::{DURATION_MAX, Push, PushKind, Response};
use crate::{Client, Decode, Encode, Error, Reply, Request, RequestOptions, too_many_calls};

/// The replies to [`Client::request_many`]. Drop it to abandon the call.
pub struct Replies {
    /// `None` once the call has ended.
    call: Option<(Inbox, OwnedSemaphorePermit)>,
    missing: usize,
    deadline: Instant,
}

impl Replies {
    /// Waits for the next reply, and returns `None` after the last. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Handler`] and [`Error::Invalid`] take the place of one worker's reply.
    /// [`Error::MissingReplies`] and [`Error::OutcomeUnknown`] end the call.
    pub async fn next<R: Decode>(&mut self) -> Option<Result<R, Error>> {
        let deadline = self.deadline;
        let (inbox, _) = self.call.as_mut()?;
        let (reply, missing) = match timeout_at(deadline, inbox.replies.recv()).await {
            Ok(Some(reply)) => (reply, self.missing - 1),
            Ok(None) => (Err(Error::OutcomeUnknown("the session has ended".to_owned())), 0),
            Err(_) => (Err(Error::MissingReplies { missing: self.missing }), 0),
        };
        self.missing = missing;
        if missing == 0 {
            self.call = None;
        }
        Some(reply.and_then(|Reply { payload, headers }| {
            R::decode(Request { payload, headers, deadline })
        }))
    }
}

impl Client {
    /// Sends a request to every [broadcast worker](crate::ServeOptions::broadcast) of `queue`, and
    /// returns when the broker has accepted it. `options` is a timeout or [`RequestOptions`].
    ///
    /// # Errors
    /// As for [`Client::request`]. Without such workers, the code is `no_responders`.
    pub async fn request_many(
        &self,
        queue: &str,
        payload: impl Encode,
        options: impl Into<RequestOptions>,
    ) -> Result<Replies, Error> {
        let RequestOptions { timeout, headers, wait_for_responder } = options.into();
        if wait_for_responder {
            return Err(Error::invalid("request_many does not support wait_for_responder"));
        }
        let timeout = timeout.min(DURATION_MAX);
        let deadline = Instant::now() + timeout;
        let body = &payload.encode(&headers)?;
        let slot = timeout_at(deadline, Arc::clone(&self.request_slots).acquire_owned()).await;
        let slot = slot.map_err(too_many_calls)?.expect("the semaphore is never closed");
        let attempt = |session: Arc<Session>| async move {
            let inbox = Inbox::open(&session);
            let kind = PushKind::Broadcast { timeout, call_id: inbox.call_id };
            match session.push(&Push { queue, body, expires_at: deadline, kind }, deadline).await? {
                Response::Responders(count @ 1..) => Ok((inbox, count)),
                _ => Err(Error::OutcomeUnknown("the broker counted no responders".to_owned())),
            }
        };
        let (inbox, missing) = self.connector.retry(deadline, None, attempt).await?;
        Ok(Replies { call: Some((inbox, slot)), missing, deadline })
    }
}
