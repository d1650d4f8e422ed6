//! Turns a call into an HTTP request. The caller is not trusted.

use http_body_util::Full;
use hyper::Uri;
use hyper::body::Bytes;
use hyper::header::{self, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use queen_rpc::{HandlerError, Payload, Request};
use serde_json::Value;

type HttpRequest = hyper::Request<Full<Bytes>>;

/// Many servers reject more than 100 headers, and some ignore the excess.
const HEADERS_MAX: usize = 64;
/// Servers trim spaces, and some decoders turn `+` into one.
const SUBJECT_ESCAPES: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'+');

/// Headers that describe one connection, in either direction.
pub(super) const HOP_BY_HOP: &[&str] =
    &["connection", "keep-alive", "proxy", "te", "trailer", "transfer-encoding", "upgrade"];
/// Further headers that a caller cannot set.
const RESERVED: &[&str] = &[
    "queen",
    // The framing and encoding. With a form's content type, `_method` would override the method.
    "accept-encoding",
    "content-encoding",
    "content-length",
    "content-type",
    "expect",
    "http2-settings",
    // Frameworks let these override the host, path or method.
    "forwarded",
    "host",
    "path-info",
    "script-name",
    "x-envoy",
    "x-forwarded",
    "x-host",
    "x-http-host-override",
    "x-http-method",
    "x-invoke",
    "x-matched-path",
    "x-method-override",
    "x-middleware",
    "x-original",
    "x-rewrite-url",
    "x-scheme",
    "x-script-name",
    // Servers expect a proxy to have verified these.
    "cf-connecting-ip",
    "client-ip",
    "remote-addr",
    "remote-user",
    "true-client-ip",
    "x-client-ip",
    "x-real-ip",
    "x-remote-user",
];
/// The only headers that an end user can set. A server may trust any other, such as `X-User-Id`.
const ALLOWED_FOR_END_USERS: &[&str] =
    &["accept", "accept-language", "idempotency-key", "last-event-id", "traceparent", "tracestate"];

/// Whether `name` is in `list`, or begins with an entry and a hyphen. Any punctuation counts as a
/// hyphen, because CGI, WSGI and PHP map `a-b`, `a_b` and `a.b` to the same variable.
pub(super) fn is_listed(name: &str, list: &[&str]) -> bool {
    let normalize =
        |byte: u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    list.iter().any(|entry| {
        let start = name.bytes().map(normalize).chain(*b"-").take(entry.len() + 1);
        start.eq(entry.bytes().chain(*b"-"))
    })
}

/// The request lacks only `Queen-Timeout-Ms`, which depends on when it is sent.
pub(super) fn from_call(call: Request<Payload>, url: &Uri) -> Result<HttpRequest, HandlerError> {
    let invalid = |message: String| HandlerError::new("invalid_header", message, Value::Null);
    if call.headers.len() > HEADERS_MAX {
        return Err(invalid(format!("too many headers (limit {HEADERS_MAX})")));
    }
    let is_binary = matches!(call.payload, Payload::Bytes(_));
    let (content_type, body) = match call.payload {
        Payload::Json(json) => ("application/json", Box::<str>::from(json).into_string().into()),
        Payload::Bytes(bytes) => ("application/octet-stream", bytes),
    };
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut request = hyper::Request::post(format!("{}{query}", url.path()))
        .header(header::HOST, url.authority().map_or("", |authority| authority.as_str()))
        .header(header::CONTENT_LENGTH, body.len())
        .header(header::CONTENT_TYPE, content_type)
        .header(header::ACCEPT_ENCODING, "identity");
    if let Some(subject) = &call.subject {
        let escaped = utf8_percent_encode(subject, SUBJECT_ESCAPES).to_string();
        request = request.header("queen-subject", escaped);
    }
    if call.is_end_user && is_binary {
        // Unlike JSON, these bytes may be an HTTP request with a forged subject. A server that
        // responds without reading them would run it next.
        request = request.header(header::CONNECTION, "close");
    }
    for (name, value) in &call.headers {
        let is_allowed = !call.is_end_user
            || ALLOWED_FOR_END_USERS.iter().any(|allowed| name.eq_ignore_ascii_case(allowed));
        if !is_allowed || is_listed(name, HOP_BY_HOP) || is_listed(name, RESERVED) {
            continue;
        }
        // A conversion from a string would reject text that is not ASCII.
        let value = HeaderValue::from_bytes(value.as_bytes());
        let (Ok(key), Ok(value)) = (HeaderName::try_from(name), value) else {
            return Err(invalid(format!("the header {name:?} is not valid in HTTP")));
        };
        request = request.header(key, value);
    }
    Ok(request.body(Full::from(body))?)
}
