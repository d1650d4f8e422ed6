//! Encodes the requests to the routes of ephemeral queues, and decodes their responses.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{AckOutcome, AckStatus, PopOptions, PushOptions, QueueMessage};
use crate::call_options::left_ms;
use crate::data::{CANCEL_REQUEST, Content, Frame, NEEDS_RECEIPT, RECEIPT};
use crate::outbox::Outgoing;
use crate::session::Session;
use crate::waiting_lists::ServiceKey;
use crate::{DURATION_MAX, Error, json};

/// The broker keeps a response until its receipt, so that of a larger one is written at once.
const LAZY_RECEIPT_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Route {
    Push,
    Pop,
    Ack,
}

/// A request, which can be sent more than once.
pub(super) struct RouteRequest {
    pub(super) route: Route,
    pub(super) queue: ServiceKey,
    content: Arc<Content>,
    /// The end of a long poll, which another attempt does not extend.
    pub(super) wait_until: Option<Instant>,
    pub(super) deadline: Instant,
    /// It counts towards the limit of requests in progress.
    pub(super) needs_slot: bool,
}

#[derive(Serialize)]
pub(super) struct Pushed<T> {
    pub(super) payload: T,
}

#[derive(Serialize)]
pub(super) struct Ack {
    pub(super) id: String,
    #[serde(flatten)]
    failure: Option<AckedFailure>,
}

#[derive(Serialize)]
struct AckedFailure {
    status: AckStatus,
    attempts: u32,
}

impl Ack {
    /// A success completes the message whichever delivery it came from. A failure must not end a
    /// later lease, so it names its delivery.
    pub(super) fn new(id: String, attempts: u32, status: AckStatus) -> Ack {
        let is_failure = status != AckStatus::Completed;
        Ack { id, failure: is_failure.then_some(AckedFailure { status, attempts }) }
    }
}

impl RouteRequest {
    fn new(route: Route, queue: &str, content: Content, timeout: Duration) -> RouteRequest {
        let (queue, deadline) =
            (ServiceKey::new(queue), Instant::now() + timeout.min(DURATION_MAX));
        let content = Arc::new(content);
        RouteRequest { route, queue, content, wait_until: None, deadline, needs_slot: true }
    }

    /// For a worker, which has its own limit.
    pub(super) fn without_slot(self) -> RouteRequest {
        RouteRequest { needs_slot: false, ..self }
    }

    pub(super) fn push(
        queue: &str,
        messages: &[Pushed<impl Serialize>],
        options: &PushOptions,
    ) -> Result<RouteRequest, Error> {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Body<'a, M> {
            queue: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            partition: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            ttl_ms: Option<u128>,
            messages: M,
        }

        let partition = options.partition.as_deref();
        // Rounds up, because a TTL of 0 has a meaning of its own.
        let ttl_ms = options.ttl.map(|ttl| ttl.as_nanos().div_ceil(1_000_000));
        let body = Content::json(json::encode(Body { queue, partition, ttl_ms, messages })?);
        let content = Content { name: "POST /api/v1/ephemeral/push".to_owned(), ..body };
        Ok(RouteRequest::new(Route::Push, queue, content, options.timeout))
    }

    pub(super) fn pop(queue: &str, options: &PopOptions) -> RouteRequest {
        let PopOptions { group, partition, batch, wait, auto_ack, timeout } = options;
        let mut name = format!("GET /api/v1/ephemeral/pop?batch={batch}&autoAck={auto_ack}");
        let (group, partition) = (group.as_deref(), partition.as_deref());
        for (field, value) in [("queue", Some(queue)), ("group", group), ("partition", partition)] {
            if let Some(value) = value {
                let _ = write!(name, "&{field}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
            }
        }
        let content = Content { name, ..Content::default() };
        let request = RouteRequest::new(Route::Pop, queue, content, wait.saturating_add(*timeout));
        let wait_until = (!wait.is_zero()).then(|| Instant::now() + DURATION_MAX.min(*wait));
        // A long poll would keep other requests waiting.
        RouteRequest { wait_until, needs_slot: wait.is_zero(), ..request }
    }

    pub(super) fn ack(
        queue: &str,
        group: Option<&str>,
        acks: &[Ack],
        timeout: Duration,
    ) -> Result<RouteRequest, Error> {
        #[derive(Serialize)]
        struct Body<'a> {
            queue: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            group: Option<&'a str>,
            acks: &'a [Ack],
        }

        let body = Content::json(json::encode(Body { queue, group, acks })?);
        let content = Content { name: "POST /api/v1/ephemeral/ack".to_owned(), ..body };
        Ok(RouteRequest::new(Route::Ack, queue, content, timeout))
    }

    /// Returns the content of the frame for one attempt.
    pub(super) fn content(&self) -> Arc<Content> {
        let Some(end) = self.wait_until else { return Arc::clone(&self.content) };
        let name = format!("{}&wait=true&timeout={}", self.content.name, left_ms(end));
        Arc::new(Content { name, ..Content::default() })
    }
}

/// A response that has failed.
pub(super) struct Failure {
    /// [`Error::Unavailable`] if nothing was executed and a later attempt can succeed.
    pub(super) error: Error,
    /// Another broker may not have the problem.
    pub(super) is_outage: bool,
}

pub(super) fn failure_of(response: &Frame) -> Option<Failure> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Body {
        code: String,
        error: String,
        reason: Option<String>,
    }

    let status = response.header.value as u16;
    if status < 300 {
        return None;
    }
    let Body { code, error, reason } =
        serde_json::from_slice(&response.content.payload).unwrap_or_default();
    let is_outage =
        matches!(&*code, "ephemeral_unavailable" | "ephemeral_forward_failed" | "outcome_unknown");
    let error = match &*code {
        "ephemeral_forward_failed" if reason.as_deref() != Some("not_executed") => {
            Error::OutcomeUnknown(error)
        }
        // The session's token has expired. The next session has a new one, or is refused.
        "unauthorized" => Error::Unavailable(format!("{code}: {error}")),
        _ => Error::of_broker(status, code, error),
    };
    Some(Failure { error, is_outage })
}

/// The body of a pop's response.
#[derive(Deserialize)]
pub(super) struct Popped<T> {
    pub(super) messages: Vec<QueueMessage<T>>,
}

pub(super) fn raw_messages(body: &str) -> Result<Vec<QueueMessage>, Error> {
    serde_json::from_str(body).map(|Popped { messages }| messages).map_err(Error::invalid)
}

/// A successful response. Unless the application takes its messages, they return to the queue.
pub(super) struct RouteResponse {
    id: u32,
    body: Vec<u8>,
    /// The session that awaits `receipt` or `cancel-request`.
    unconfirmed: Option<Arc<Session>>,
}

impl RouteResponse {
    pub(super) fn new(Frame { header, content }: Frame, session: Arc<Session>) -> RouteResponse {
        let unconfirmed = (header.flags & NEEDS_RECEIPT != 0).then_some(session);
        RouteResponse { id: header.id, body: content.payload, unconfirmed }
    }

    /// Stands for the response to a pop that has found no messages.
    pub(super) fn without_messages() -> RouteResponse {
        RouteResponse { id: 0, body: r#"{"messages":[]}"#.into(), unconfirmed: None }
    }

    /// Decodes the body of a pop, and confirms that the application has its messages.
    pub(super) fn take<T>(
        mut self,
        decode: impl FnOnce(&str) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let messages = decode(str::from_utf8(&self.body).map_err(Error::invalid)?)?;
        match self.unconfirmed.take() {
            Some(session) if self.body.len() > LAZY_RECEIPT_BYTES_MAX => {
                session.0.send(Outgoing::empty(RECEIPT, self.id));
            }
            Some(session) => session.0.state().outbox.receipts.push(self.id),
            None => {}
        }
        Ok(messages)
    }

    pub(super) fn into_outcomes(self) -> Result<Vec<AckOutcome>, Error> {
        #[derive(Deserialize)]
        struct Body {
            results: Vec<AckResult>,
        }
        #[derive(Deserialize)]
        struct AckResult {
            outcome: AckOutcome,
        }

        let Body { results } = serde_json::from_slice(&self.body).map_err(Error::invalid)?;
        Ok(results.into_iter().map(|result| result.outcome).collect())
    }
}

impl Drop for RouteResponse {
    fn drop(&mut self) {
        if let Some(session) = &self.unconfirmed {
            session.0.send(Outgoing::empty(CANCEL_REQUEST, self.id));
        }
    }
}
