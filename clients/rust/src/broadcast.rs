//! Scatter-gather: one call, and an outcome from each broadcast worker.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::data::{BROADCAST, END, FAILURE, Frame, RECIPIENTS};
use crate::parent::unless_cancelled;
use crate::session::{Call, CancelGuard, Session, Waiter};
use crate::{Client, Decode, Encode, Error, REQUEST_TIMEOUT, Request, RequestOptions};

/// The replies to [`Client::request_many`]. Drop it to cancel the call.
pub struct Replies {
    /// `None` once the call has ended.
    call: Option<Accepted>,
    recipients: usize,
    received: usize,
    deadline: Instant,
}

/// A broadcast or stream that the broker has not rejected as a whole.
pub(crate) struct Accepted {
    first: Option<Frame>,
    frames: mpsc::UnboundedReceiver<Result<Frame, Error>>,
    pub(crate) guard: CancelGuard,
}

impl Accepted {
    pub(crate) async fn start(client: &Client, call: &Call) -> Result<Accepted, Error> {
        let attempts =
            client.connector.retry_call(call, |session| Accepted::attempt(session, call));
        unless_cancelled(call.cancellation.clone(), attempts).await
    }

    async fn attempt(session: Arc<Session>, call: &Call) -> Result<Accepted, Error> {
        let (sender, frames) = mpsc::unbounded_channel();
        let guard = session.submit_call(call, Waiter::Parts(sender))?;
        let mut call = Accepted { first: None, frames, guard };
        let first = call.next().await?;
        if first.ends_call() && first.header.kind == FAILURE {
            return first.into_outcome().map(|_| call);
        }
        call.first = Some(first);
        Ok(call)
    }

    async fn next(&mut self) -> Result<Frame, Error> {
        poll_fn(|context| self.poll_next(context)).await
    }

    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Frame, Error>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Ok(first));
        }
        let frame = self.frames.poll_recv(context);
        frame.map(|frame| frame.expect("every call gets a last frame or an error"))
    }
}

impl Replies {
    /// Waits for the next reply, and returns `None` after the last. Cancel safe.
    ///
    /// # Errors
    /// [`Error::MissingReplies`] and [`Error::OutcomeUnknown`] end the call. Any other error, such
    /// as [`Error::Handler`] or [`Error::WorkerLost`], takes the place of one worker's reply.
    pub async fn next<R: Decode>(&mut self) -> Option<Result<R, Error>> {
        let end = loop {
            let frame = match self.call.as_mut()?.next().await {
                Ok(frame) => frame,
                Err(error) => break Some(error),
            };
            if frame.header.kind == RECIPIENTS {
                self.recipients = frame.header.value as usize;
            } else if frame.header.kind == END {
                break None;
            } else if frame.ends_call() {
                break frame.into_outcome().err();
            } else {
                self.received += 1;
                let reply = frame.into_outcome();
                return Some(
                    reply.and_then(|reply| R::decode(Request::new(reply, self.deadline)?)),
                );
            }
        };
        self.call = None;
        Some(Err(match end? {
            // The number of recipients can still be unknown.
            Error::Timeout => Error::MissingReplies {
                missing: self.recipients.saturating_sub(self.received).max(1),
            },
            error @ Error::OutcomeUnknown(_) => error,
            // Some handlers may have run, whatever the broker's code says.
            error => Error::OutcomeUnknown(error.to_string()),
        }))
    }
}

impl Client {
    /// Calls every [broadcast worker](crate::ServeOptions::broadcast) of `service`, and returns when
    /// the broker has accepted the call. `options` is a timeout or [`RequestOptions`].
    ///
    /// # Errors
    /// As for [`Client::request`]. Without such workers, the code is `no_responders`.
    pub async fn request_many(
        &self,
        service: &str,
        payload: impl Encode,
        options: impl Into<RequestOptions>,
    ) -> Result<Replies, Error> {
        let options = options.into();
        if options.wait_for_responder {
            return Err(Error::invalid("request_many does not support wait_for_responder"));
        }
        if options.routing_key.is_some() || options.max_wait.is_some() {
            return Err(Error::invalid("request_many does not support routing_key or max_wait"));
        }
        let call =
            Call { flags: BROADCAST, ..options.into_call(service, payload, REQUEST_TIMEOUT)? };
        let deadline = call.deadline;
        let accepted = Accepted::start(self, &call).await?;
        Ok(Replies { call: Some(accepted), recipients: 0, received: 0, deadline })
    }
}
