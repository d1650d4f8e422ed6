//! Error responses: the only mapping from an error to its HTTP status, `code` and JSON body.

use std::borrow::Cow;

use bytes::BytesMut;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::JSON;
use super::write_json::put_json;
use queen_auth::{AuthError, OriginError, ScopeDenied};
use queen_http::{ParseError, ResponseHead, ResponseStyle, Written, insert_header, write_response};
use queen_types::{RequestError, UserLimit};

/// SDKs look for these words in the `error` of a transaction that had no effect.
pub const ROLLED_BACK: &str = "the transaction was rolled back";

/// The `reason` that tells clients that they can safely repeat a request.
const NOT_EXECUTED: &str = "not_executed";

/// Stands for `permanent` in the `reason` of a [`Failure`], whose encoding cannot get a new field.
const PERMANENT: &str = "permanent";

/// An error response, by default `{"error": message, "code": code}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    pub kind: ErrorKind,
    /// Describes the problem and, if there is one, the remedy.
    pub message: String,
    pub envelope: ErrorEnvelope,
}

/// Determines the status and `code` of an [`ApiError`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    BadRequest,
    ScopeDenied,
    NameTooLong,
    /// The tenant header is missing or malformed.
    BadTenant,
    UnsupportedMediaType,
    Operation(Box<OperationError>),
    /// A field has an invalid value, and the response names it.
    Field(Box<FieldError>),
    NoSuchRoute,
    /// The path exists, but only for the methods in `allow` (RFC 9110 section 15.5.6).
    MethodNotAllowed {
        allow: &'static str,
    },
    /// The method is not supported on any path (RFC 9110 section 15.6.2).
    MethodNotImplemented,
    /// The request is not valid HTTP.
    Http {
        status: u16,
        code: &'static str,
    },
    Auth(AuthError),
    Origin(OriginError),
    /// A storage class rejected the request.
    Rejected(Box<RequestError>),
}

/// An invalid KV, lock or timer operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationError {
    pub status: u16,
    pub code: &'static str,
    /// A stable identifier that is more specific than `code`.
    pub reason: Box<str>,
}

/// The extra fields and statuses that the SDKs need in the errors of some routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorEnvelope {
    Plain,
    /// Durable pops add `"success": false` and `"messages": []`.
    Pop,
    /// Like `Pop`, with the status 429 in place of 503. The SDKs repeat a long poll indefinitely
    /// after a 429, but end their consumer after three 503s.
    LongPoll,
    /// Transactions add `transactionId`, `"success": false`, `reason` and `"results": []`.
    Transaction,
    /// Like `Plain`, but `durable_unavailable` is 429 without `Retry-After`. The SDKs then back off
    /// for two minutes, whereas they drop an ack after three 503s.
    Ack,
    /// The fields of `Transaction` with the status of `Ack`.
    TransactionWithAck,
    /// `error` holds the code, on which SDKs branch, and `detail` holds the message.
    Kv,
    /// The same fields as `Kv`, with the error codes of the timer routes.
    Timers,
    /// Stream routes add `"success": false` and `"rows": []`.
    Stream,
}

impl ErrorEnvelope {
    /// The envelope for an error that waiting does not resolve.
    pub fn permanent(self) -> ErrorEnvelope {
        match self {
            ErrorEnvelope::LongPoll => ErrorEnvelope::Pop,
            ErrorEnvelope::Ack => ErrorEnvelope::Plain,
            ErrorEnvelope::TransactionWithAck => ErrorEnvelope::Transaction,
            other => other,
        }
    }
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Error")]
pub struct ErrorBody<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    success: Option<bool>,
    /// A message for people; on KV, lock and timer routes, a code.
    error: &'a str,
    /// A stable identifier for programs.
    code: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    /// Present with `queue_full` if the request would not fit even an empty queue. Do not retry it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    permanent: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages: Option<[(); 0]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    results: Option<[(); 0]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rows: Option<[(); 0]>,
}

impl ApiError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> ApiError {
        ApiError { kind, message: message.into(), envelope: ErrorEnvelope::Plain }
    }

    /// Creates a 400 `bad_request` error.
    pub fn bad_request(message: impl Into<String>) -> ApiError {
        ApiError::new(ErrorKind::BadRequest, message)
    }

    /// Sets the format of the body. If a transaction is known to have had no effect, also appends
    /// `ROLLED_BACK` to the message.
    pub fn with_envelope(mut self, envelope: ErrorEnvelope) -> ApiError {
        if matches!(envelope, ErrorEnvelope::Transaction | ErrorEnvelope::TransactionWithAck)
            && matches!(self.kind, ErrorKind::Rejected(_))
            && self.kind.status_and_code().1 != "outcome_unknown"
        {
            self.message = format!("{}; {ROLLED_BACK}", self.message);
        }
        ApiError { envelope, ..self }
    }

    pub fn status(&self) -> u16 {
        match (self.kind.status_and_code().0, self.envelope) {
            (503, ErrorEnvelope::LongPoll) => 429,
            (503, _) if self.is_postponed_ack() => 429,
            (status, _) => status,
        }
    }

    fn is_postponed_ack(&self) -> bool {
        matches!(self.envelope, ErrorEnvelope::Ack | ErrorEnvelope::TransactionWithAck)
            && self.kind.status_and_code().1 == "durable_unavailable"
    }

    /// Appends the complete HTTP response to `out`.
    pub fn write(&self, style: ResponseStyle, out: &mut BytesMut) -> Written {
        let mut head = ResponseHead::new(self.status(), JSON, style);
        head.retry_after_s = self.kind.retry_after_s().filter(|_| !self.is_postponed_ack());
        match self.kind {
            ErrorKind::MethodNotAllowed { allow } => head.allow = Some(allow),
            ErrorKind::Auth(err) => head.challenge = Some(challenge(err)),
            ErrorKind::Origin(_) => head.style.cors = false,
            _ => {}
        }
        let start = out.len();
        let written = write_response(out, &head, |out| put_json(out, &self.body()));
        // RFC 6455 section 4.4.
        if self.kind.status_and_code().1 == ParseError::NOT_A_WEBSOCKET.code {
            insert_header(out, start, "sec-websocket-version: 13");
        }
        written
    }

    /// Appends only the body, for embedding in another response. A `retryAfter` field replaces the
    /// `Retry-After` header.
    pub fn write_embedded(&self, out: &mut BytesMut) {
        put_json(out, &ErrorBody { retry_after: self.kind.retry_after_s(), ..self.body() });
    }

    fn body(&self) -> ErrorBody<'_> {
        let (_, code) = self.kind.status_and_code();
        let mut body = ErrorBody { error: &self.message, code, ..ErrorBody::default() };
        let reason = match &self.kind {
            ErrorKind::Operation(err) => &err.reason,
            ErrorKind::Rejected(err)
                if matches!(**err, RequestError::TimerEncryptedTwice { .. }) =>
            {
                "timers_encrypted_conflict"
            }
            _ => code,
        };
        if let ErrorKind::Rejected(err) = &self.kind {
            match &**err {
                RequestError::BadRequest { reason, field, .. } => {
                    body.reason = *reason;
                    body.field = field.as_deref();
                }
                RequestError::OwnerUnreachable => body.reason = Some(NOT_EXECUTED),
                RequestError::PushTooLarge { .. } => body.permanent = true,
                _ => {}
            }
        }
        if let ErrorKind::Field(err) = &self.kind {
            body.field = Some(&err.field);
        }
        match self.envelope {
            ErrorEnvelope::Plain | ErrorEnvelope::Ack => body,
            ErrorEnvelope::Kv | ErrorEnvelope::Timers => ErrorBody {
                error: match (self.envelope, code) {
                    (ErrorEnvelope::Kv, "durable_unavailable" | "outcome_unknown") => {
                        "kv_unavailable"
                    }
                    (ErrorEnvelope::Kv, "durable_failed") => "kv_error",
                    (_, "durable_unavailable" | "outcome_unknown") => "timers_unavailable",
                    _ => code,
                },
                reason: Some(reason),
                detail: Some(&self.message),
                ..body
            },
            ErrorEnvelope::Stream => ErrorBody { success: Some(false), rows: Some([]), ..body },
            ErrorEnvelope::Pop | ErrorEnvelope::LongPoll => {
                ErrorBody { success: Some(false), messages: Some([]), ..body }
            }
            ErrorEnvelope::Transaction | ErrorEnvelope::TransactionWithAck => ErrorBody {
                transaction_id: Some(Uuid::now_v7().to_string()),
                success: Some(false),
                reason: Some(code),
                results: Some([]),
                ..body
            },
        }
    }
}

/// An error in the form that clients see, which brokers can send to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub status: u16,
    pub code: Cow<'static, str>,
    pub message: String,
    reason: Option<Box<str>>,
    retry_after_s: Option<u64>,
}

impl Failure {
    /// Whether the request was not executed, for a reason that passes without action from the
    /// client or the operator.
    pub fn is_temporary(&self) -> bool {
        matches!(&*self.code, "owner_moved" | "overloaded")
            || self.reason.as_deref() == Some(NOT_EXECUTED)
    }

    /// See [`ApiError::write`].
    pub fn write(&self, style: ResponseStyle, out: &mut BytesMut) -> Written {
        let mut head = ResponseHead::new(self.status, JSON, style);
        head.retry_after_s = self.retry_after_s;
        write_response(out, &head, |out| put_json(out, &self.body()))
    }

    /// See [`ApiError::write_embedded`].
    pub fn write_embedded(&self, out: &mut BytesMut) {
        put_json(out, &ErrorBody { retry_after: self.retry_after_s, ..self.body() });
    }

    fn body(&self) -> ErrorBody<'_> {
        let body = ErrorBody { error: &self.message, code: &self.code, ..ErrorBody::default() };
        match self.reason.as_deref() {
            Some(PERMANENT) => ErrorBody { permanent: true, ..body },
            reason => ErrorBody { reason, ..body },
        }
    }
}

impl<E: Into<ApiError>> From<E> for Failure {
    #[cold]
    fn from(err: E) -> Failure {
        let err: ApiError = err.into();
        let (status, code) = err.kind.status_and_code();
        let body = err.body();
        let reason = body.reason.or(body.permanent.then_some(PERMANENT)).map(Box::from);
        let retry_after_s = err.kind.retry_after_s();
        Failure { status, code: code.into(), message: err.message, reason, retry_after_s }
    }
}

impl From<RequestError> for ApiError {
    #[cold]
    fn from(err: RequestError) -> ApiError {
        let message = err.to_string();
        ApiError::new(ErrorKind::Rejected(Box::new(err)), message)
    }
}

impl From<AuthError> for ApiError {
    #[cold]
    fn from(err: AuthError) -> ApiError {
        ApiError::new(ErrorKind::Auth(err), err.to_string())
    }
}

impl From<ScopeDenied> for ApiError {
    #[cold]
    fn from(err: ScopeDenied) -> ApiError {
        ApiError::new(ErrorKind::ScopeDenied, err.to_string())
    }
}

impl From<&ParseError> for ApiError {
    fn from(err: &ParseError) -> ApiError {
        ApiError::new(ErrorKind::Http { status: err.status, code: err.code }, err.text)
    }
}

fn status_and_code_of(err: &RequestError) -> (u16, &'static str) {
    match *err {
        RequestError::BadRequest { .. } => (400, "ephemeral_bad_request"),
        RequestError::QueueFull { .. } | RequestError::PushTooLarge { .. } => (429, "queue_full"),
        RequestError::QuotaExceeded { .. } => (403, "ephemeral_quota_exceeded"),
        RequestError::PartitionsHeld { ref limit, .. } => status_and_code_of(limit),
        RequestError::FeatureGated { .. } => (403, "feature_gated"),
        RequestError::RateLimited { .. } | RequestError::StateRateLimited { .. } => {
            (429, "rate_limited")
        }
        RequestError::UserLimitExceeded { limit, .. } => {
            (if limit == UserLimit::MessageBytes { 413 } else { 429 }, "user_limit_exceeded")
        }
        RequestError::UserShareExceeded { .. } => (429, "user_limit_exceeded"),
        RequestError::StateQuotaExceeded { code, .. }
        | RequestError::StatePaused { code, in_transaction: true } => (403, code),
        RequestError::StatePaused { code, .. } => (503, code),
        RequestError::TimerEncryptedTwice { .. } => (400, "timers_bad_request"),
        RequestError::TooManyLockHolders => (400, "locks_bad_request"),
        RequestError::DeadLettersTooLarge | RequestError::TooManyQueues => (400, "bad_request"),
        RequestError::TooManyGroups { .. } => (403, "group_quota_exceeded"),
        RequestError::ScopeDenied { .. } => (403, "scope_denied"),
        RequestError::Unavailable { .. } | RequestError::CatalogUnavailable { .. } => {
            (503, "ephemeral_unavailable")
        }
        RequestError::StoreFailed { removal: true, .. } => (500, "ephemeral_delete_failed"),
        RequestError::StoreFailed { .. } => (500, "ephemeral_configure_failed"),
        RequestError::DurableUnavailable { outcome_unknown: true, .. } => (503, "outcome_unknown"),
        RequestError::DurableUnavailable { .. } | RequestError::NotLeader => {
            (503, "durable_unavailable")
        }
        RequestError::DurableFailed { .. } => (500, "durable_failed"),
        RequestError::UnreadablePayload { cause, .. } => (500, cause.code()),
        RequestError::Overloaded { .. } => (429, "overloaded"),
        RequestError::OwnerMoved => (503, "owner_moved"),
        RequestError::NoResponders { .. } => (503, "no_responders"),
        RequestError::CallDropped { .. } => (503, "call_dropped"),
        RequestError::ServiceOverloaded { .. } => (429, "service_overloaded"),
        RequestError::RecipientsUnknown => (503, "recipients_unknown"),
        RequestError::WorkerLost => (502, "worker_lost"),
        RequestError::CallTimeout { .. } => (504, "timeout"),
        RequestError::ReplyDropped { .. } => (502, "reply_dropped"),
        RequestError::UnexpectedPart => (502, "invalid_reply"),
        RequestError::StoppedDuringCall
        | RequestError::StreamInterrupted
        | RequestError::PublishUnconfirmed => (503, "outcome_unknown"),
        RequestError::ForwardFailed { .. } | RequestError::OwnerUnreachable => {
            (503, "ephemeral_forward_failed")
        }
        RequestError::Paused => (503, "ephemeral_disabled"),
        RequestError::PopsPaused => (503, "pop_maintenance"),
        RequestError::PolicyNotFound => (404, "policy_not_found"),
        RequestError::PolicyConflict { .. } => (409, "policy_conflict"),
        RequestError::TooManyPolicies => (403, "policy_quota_exceeded"),
        RequestError::QueueNotFound { .. } => (404, "ephemeral_queue_not_found"),
    }
}

impl ErrorKind {
    fn status_and_code(&self) -> (u16, &'static str) {
        match self {
            ErrorKind::BadRequest => (400, "bad_request"),
            ErrorKind::NameTooLong => (400, "name_too_long"),
            ErrorKind::BadTenant => (400, "bad_tenant"),
            ErrorKind::UnsupportedMediaType => (415, "unsupported_media_type"),
            ErrorKind::Operation(err) => (err.status, err.code),
            ErrorKind::Field(err) => (400, err.code),
            ErrorKind::NoSuchRoute => (404, "no_such_route"),
            ErrorKind::MethodNotAllowed { .. } => (405, "method_not_allowed"),
            ErrorKind::MethodNotImplemented => (501, "method_not_implemented"),
            ErrorKind::Http { status, code } => (*status, code),
            ErrorKind::Origin(OriginError::CrossSite) => (403, "origin_not_allowed"),
            ErrorKind::Origin(OriginError::UnknownHost) => (403, "host_not_allowed"),
            ErrorKind::Auth(err) if err.is_forbidden() => (403, "forbidden"),
            ErrorKind::ScopeDenied => (403, "scope_denied"),
            ErrorKind::Auth(_) => (401, "unauthorized"),
            ErrorKind::Rejected(err) => status_and_code_of(err),
        }
    }

    fn retry_after_s(&self) -> Option<u64> {
        match self {
            ErrorKind::Rejected(err) => match **err {
                RequestError::RateLimited { retry_after_s } => Some(retry_after_s.max(1)),
                RequestError::UserLimitExceeded { limit, .. } => {
                    (limit != UserLimit::MessageBytes).then_some(1)
                }
                RequestError::UserShareExceeded { .. } => Some(1),
                // Retrying cannot help, and the protocol does not require the header. Ephemeral pushes
                // keep it, because without it the published SDKs retry for about two minutes instead
                // of ten seconds.
                RequestError::PushTooLarge { option, .. } => (option != "maxSize").then_some(1),
                RequestError::QueueFull { .. }
                | RequestError::DurableUnavailable { .. }
                | RequestError::Overloaded { .. }
                | RequestError::ServiceOverloaded { .. }
                | RequestError::Paused
                | RequestError::NotLeader
                | RequestError::StateRateLimited { .. }
                | RequestError::StatePaused { in_transaction: false, .. }
                | RequestError::PopsPaused => Some(1),
                _ => None,
            },
            ErrorKind::Http { status: 429, .. } => Some(1),
            _ => None,
        }
    }
}

/// Returns the `WWW-Authenticate` value (RFC 6750 section 3). A malformed header gets 401 rather
/// than the RFC's 400, like any other request without a token.
fn challenge(err: AuthError) -> &'static str {
    match err {
        AuthError::Missing => r#"Bearer realm="queen""#,
        AuthError::MalformedHeader => r#"Bearer realm="queen", error="invalid_request""#,
        _ if err.is_forbidden() => r#"Bearer realm="queen", error="insufficient_scope""#,
        _ => r#"Bearer realm="queen", error="invalid_token""#,
    }
}

/// An invalid field. It converts to a 400 response of either storage class.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// Such as `ttl_negative`. Ephemeral routes return it as `reason`.
    pub code: &'static str,
    /// The JSON path, such as `items[1].ttlMs`.
    pub field: String,
    /// Follows the path in the message, as in "must not be negative".
    pub problem: String,
}

impl FieldError {
    pub fn new(code: &'static str, field: impl Into<String>, problem: impl Into<String>) -> Self {
        FieldError { code, field: field.into(), problem: problem.into() }
    }

    /// Prepends the path of the enclosing object.
    pub fn within(mut self, object: impl std::fmt::Display) -> FieldError {
        self.field = format!("{object}.{}", self.field);
        self
    }

    fn message(&self) -> String {
        format!("{} {}", self.field, self.problem)
    }
}

impl From<FieldError> for ApiError {
    fn from(err: FieldError) -> ApiError {
        let message = err.message();
        ApiError::new(ErrorKind::Field(Box::new(err)), message)
    }
}

impl From<FieldError> for RequestError {
    fn from(err: FieldError) -> RequestError {
        RequestError::BadRequest {
            text: err.message(),
            reason: Some(err.code),
            field: Some(err.field),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    fn response(err: &RequestError) -> (String, Value) {
        let mut out = BytesMut::new();
        ApiError::from(err.clone()).write(ResponseStyle::CLOSING, &mut out);
        split(&out)
    }

    fn split(out: &[u8]) -> (String, Value) {
        let text = std::str::from_utf8(out).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        (head.to_owned(), serde_json::from_str(body).unwrap())
    }

    /// Checks the status, code and `Retry-After`, and that the body has no extra fields.
    fn assert_response(err: RequestError, status: u16, code: &str, retry_after: Option<&str>) {
        let (head, body) = response(&err);
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
        assert_eq!(body["code"], code);
        assert!(!body["error"].as_str().unwrap().is_empty());
        assert_eq!(body.as_object().unwrap().len(), 2);
        let line = head.lines().find_map(|line| line.strip_prefix("retry-after: "));
        assert_eq!(line, retry_after);
    }

    #[test]
    fn client_errors_map_to_status_and_code() {
        let queue: Arc<str> = Arc::from("in\"box");
        let text = "x";
        let full = RequestError::QueueFull {
            queue: Arc::clone(&queue),
            option: "maxLength",
            limit: 2,
            backlog: None,
            is_topic: false,
        };
        let bad = RequestError::bad_request("x");
        assert_response(bad, 400, "ephemeral_bad_request", None);
        assert_response(full, 429, "queue_full", Some("1"));
        let quota = RequestError::QuotaExceeded { text };
        assert_response(quota, 403, "ephemeral_quota_exceeded", None);
        let gated = RequestError::FeatureGated { text };
        assert_response(gated, 403, "feature_gated", None);
        for (retry_after_s, shown) in [(7, "7"), (0, "1")] {
            let limited = RequestError::RateLimited { retry_after_s };
            assert_response(limited, 429, "rate_limited", Some(shown));
        }
        let missing = RequestError::QueueNotFound { queue };
        assert_response(missing, 404, "ephemeral_queue_not_found", None);
    }

    #[test]
    fn broker_errors_map_to_status_and_code() {
        let text = "x";
        let unavailable = RequestError::Unavailable { text };
        assert_response(unavailable, 503, "ephemeral_unavailable", None);
        let overloaded = RequestError::Overloaded { text };
        assert_response(overloaded, 429, "overloaded", Some("1"));
        assert_response(RequestError::Paused, 503, "ephemeral_disabled", Some("1"));
        let reason = || "x".to_owned();
        let unavailable = RequestError::CatalogUnavailable { reason: reason() };
        assert_response(unavailable, 503, "ephemeral_unavailable", None);
        for (removal, code) in
            [(false, "ephemeral_configure_failed"), (true, "ephemeral_delete_failed")]
        {
            let reason = reason();
            assert_response(RequestError::StoreFailed { removal, reason }, 500, code, None);
        }
    }

    #[test]
    fn oversized_push_says_not_to_retry() {
        let err = RequestError::PushTooLarge {
            queue: Arc::from("q"),
            option: "maxBytes",
            limit: 10,
            requested: 11,
        };
        let (head, body) = response(&err);
        assert!(head.starts_with("HTTP/1.1 429 ") && head.contains("retry-after: 1"), "{head}");
        assert!(body["code"] == "queue_full" && body["permanent"] == true, "{body}");
        // The failure of a call has the same fields.
        assert_eq!(serde_json::to_value(Failure::from(err).body()).unwrap(), body);
        let text = body["error"].as_str().unwrap();
        assert!(text.contains("can never fit and must not be retried"));
        assert!(text.contains("maxBytes 11") && text.contains("10"));
    }

    #[test]
    fn transaction_is_rolled_back_unless_outcome_is_unknown() {
        for outcome_unknown in [false, true] {
            let err = ApiError::from(RequestError::DurableUnavailable {
                reason: "x".to_owned(),
                outcome_unknown,
            });
            let message = err.with_envelope(ErrorEnvelope::Transaction).message;
            assert_eq!(message.contains("rolled back"), !outcome_unknown);
        }
    }

    #[test]
    fn includes_reason_and_field() {
        let (_, body) = response(&RequestError::BadRequest {
            text: "no".to_owned(),
            reason: Some("ttl_negative"),
            field: Some("options.ttlSeconds".to_owned()),
        });
        assert_eq!(
            body,
            json!({
                "error": "no",
                "code": "ephemeral_bad_request",
                "reason": "ttl_negative",
                "field": "options.ttlSeconds",
            })
        );
    }

    #[test]
    fn routing_and_http_errors() {
        let mut out = BytesMut::new();
        ApiError::from(&ParseError::BODY_TOO_LARGE).write(ResponseStyle::CLOSING, &mut out);
        let (head, body) = split(&out);
        assert!(head.starts_with("HTTP/1.1 413 "));
        assert_eq!(body["code"], ParseError::BODY_TOO_LARGE.code);
        for (kind, status, code) in [
            (ErrorKind::MethodNotImplemented, 501, "method_not_implemented"),
            (ErrorKind::NoSuchRoute, 404, "no_such_route"),
            (ErrorKind::MethodNotAllowed { allow: "GET" }, 405, "method_not_allowed"),
            (ErrorKind::BadRequest, 400, "bad_request"),
        ] {
            out.clear();
            ApiError::new(kind, "x").write(ResponseStyle::CLOSING, &mut out);
            let (head, body) = split(&out);
            assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
            assert_eq!(head.contains("\r\nallow: GET"), status == 405, "{head}");
            assert_eq!(body["code"], code);
        }
    }
}
