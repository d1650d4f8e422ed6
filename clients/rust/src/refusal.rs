//! The broker's error in the response to a WebSocket handshake.

use serde::Deserialize;
use tungstenite::handshake::client::Response;

use crate::Error;

/// The body of a broker's error. That of a gateway may have a `code` too.
#[derive(Deserialize)]
struct Body {
    code: String,
    error: String,
}

/// Returns the error of a response that is not from a broker.
pub(crate) fn unexpected(response: &Response) -> Error {
    Error::Unavailable(format!(
        "the WebSocket handshake failed: HTTP {}; calls, topics and queues need WebSockets, also \
         at a proxy",
        response.status()
    ))
}

/// Returns the error of a response, or `None` if that needs more of its body than `received`.
pub(crate) fn decode(response: &Response, received: &[u8]) -> Option<Error> {
    let header = |name| response.headers().get(name).and_then(|it| it.to_str().ok()).unwrap_or("");
    let status = response.status().as_u16();
    if status < 400 || !header("content-type").starts_with("application/json") {
        return Some(unexpected(response));
    }
    let (body, is_complete) = if header("transfer-encoding").eq_ignore_ascii_case("chunked") {
        join_chunks(received)
    } else {
        let length = header("content-length").parse();
        (received.to_vec(), length.is_ok_and(|length: usize| received.len() >= length))
    };
    match serde_json::from_slice(&body) {
        Ok(Body { code, error }) if matches!(status, 408 | 429 | 500..) => {
            Some(Error::Unavailable(format!("{code}: {error}")))
        }
        Ok(Body { code, error }) => Some(Error::Rejected { status, code, message: error }),
        Err(error) if error.is_eof() && !is_complete => None,
        Err(_) => Some(unexpected(response)),
    }
}

/// Returns the data of the complete chunks, and whether the last has arrived.
fn join_chunks(mut received: &[u8]) -> (Vec<u8>, bool) {
    let mut body = Vec::new();
    while let Ok(httparse::Status::Complete((start, bytes))) = httparse::parse_chunk_size(received)
        && let Some((chunk, rest)) = received[start..].split_at_checked(bytes as usize)
    {
        if chunk.is_empty() {
            return (body, true);
        }
        body.extend_from_slice(chunk);
        received = rest.strip_prefix(b"\r\n").unwrap_or_default();
    }
    (body, false)
}
