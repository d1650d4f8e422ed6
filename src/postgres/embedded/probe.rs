//! Readiness probe, like `pg_isready`. It implements the startup handshake directly (PostgreSQL
//! manual, "Frontend/Backend Protocol") so that every read and write has a timeout.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};

/// Applies to each socket operation.
const TIMEOUT_MS: u64 = 1_000;
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// Version 3.0 of the protocol.
const PROTOCOL: u32 = 196_608;

// SQLSTATE codes.
const CANNOT_CONNECT_NOW: &str = "57P03";
const TOO_MANY_CONNECTIONS: &str = "53300";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The server is serving clients, although its connection slots may be full.
    Ready,
    /// The server is starting, recovering or shutting down.
    NotReady,
    /// A permanent error, as SQLSTATE and message.
    Rejected(String),
    /// Nothing is listening, the server hangs, or its response is incomplete.
    NoResponse,
}

pub(super) fn probe(socket: &Path, user: &str, database: &str) -> ProbeResult {
    match handshake(socket, user, database) {
        Ok(response) => parse_response(&response),
        Err(_) => ProbeResult::NoResponse,
    }
}

fn handshake(path: &Path, user: &str, database: &str) -> io::Result<Vec<u8>> {
    let limit = Duration::from_millis(TIMEOUT_MS);
    let mut socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // A plain connect would block if the accept backlog is full.
    socket.connect_timeout(&SockAddr::unix(path)?, limit)?;
    socket.set_read_timeout(Some(limit))?;
    socket.set_write_timeout(Some(limit))?;
    socket.write_all(&startup_message(user, database))?;
    let mut response = Vec::new();
    let mut chunk = [0; 4096];
    // `ReadyForQuery` comes after several other messages.
    while parse_response(&response) == ProbeResult::NoResponse
        && response.len() < RESPONSE_BYTES_MAX
    {
        match socket.read(&mut chunk)? {
            0 => break,
            count => response.extend_from_slice(&chunk[..count]),
        }
    }
    // Best-effort `Terminate`, so that the server does not log an unexpected disconnect.
    let _ = socket.write_all(&[b'X', 0, 0, 0, 4]);
    Ok(response)
}

fn startup_message(user: &str, database: &str) -> Vec<u8> {
    let mut body = PROTOCOL.to_be_bytes().to_vec();
    for word in ["user", user, "database", database] {
        body.extend_from_slice(word.as_bytes());
        body.push(0);
    }
    body.push(0);
    let bytes = u32::try_from(body.len() + 4).expect("a startup message is short");
    [bytes.to_be_bytes().as_slice(), &body].concat()
}

/// Interprets the messages received so far. Each has a type byte, a four-byte length that includes
/// itself, and a body.
fn parse_response(mut messages: &[u8]) -> ProbeResult {
    while let Some((head, rest)) = messages.split_first_chunk::<5>() {
        let [tag, length @ ..] = *head;
        let length = u32::from_be_bytes(length) as usize;
        let Some((body, next)) =
            length.checked_sub(4).and_then(|length| rest.split_at_checked(length))
        else {
            break;
        };
        match tag {
            b'Z' => return ProbeResult::Ready,
            b'E' => return parse_error(body),
            _ => messages = next,
        }
    }
    ProbeResult::NoResponse
}

/// Parses an `ErrorResponse`, whose fields are a type byte and a NUL-terminated string.
fn parse_error(body: &[u8]) -> ProbeResult {
    let field = |tag: u8| {
        let fields = body.split(|byte| *byte == 0);
        let text = fields.filter_map(|field| field.split_first());
        let mut text = text.filter(|(first, _)| **first == tag);
        text.next().map(|(_, text)| String::from_utf8_lossy(text).into_owned()).unwrap_or_default()
    };
    let code = field(b'C');
    match code.as_str() {
        CANNOT_CONNECT_NOW => ProbeResult::NotReady,
        TOO_MANY_CONNECTIONS => ProbeResult::Ready,
        _ => ProbeResult::Rejected(format!("{code} {}", field(b'M'))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        let bytes = u32::try_from(body.len() + 4).unwrap();
        [&[tag], bytes.to_be_bytes().as_slice(), body].concat()
    }

    #[test]
    fn ready_needs_complete_handshake() {
        let mut greeting = message(b'R', &[0; 4]);
        greeting.extend(message(b'S', b"server_version\x0015\0"));
        greeting.extend(message(b'Z', b"I"));
        for end in 0..greeting.len() {
            assert_eq!(parse_response(&greeting[..end]), ProbeResult::NoResponse, "{end}");
        }
        assert_eq!(parse_response(&greeting), ProbeResult::Ready);
    }

    #[test]
    fn classifies_errors_by_sqlstate() {
        let error = |code: &str| {
            let body = format!("SFATAL\0C{code}\0Mno entry\0\0");
            parse_response(&message(b'E', body.as_bytes()))
        };
        assert_eq!(error("57P03"), ProbeResult::NotReady);
        assert_eq!(error("53300"), ProbeResult::Ready);
        assert_eq!(error("28000"), ProbeResult::Rejected("28000 no entry".to_owned()));
    }

    #[test]
    fn ignores_invalid_lengths() {
        assert_eq!(parse_response(b"Z\0\0\0\0"), ProbeResult::NoResponse);
        assert_eq!(parse_response(b"Z\xff\xff\xff\xff"), ProbeResult::NoResponse);
    }

    #[test]
    fn missing_or_hung_server_times_out() {
        let path = std::env::temp_dir().join(format!("probe-{}", uuid::Uuid::new_v4()));
        assert_eq!(probe(&path, "queen", "postgres"), ProbeResult::NoResponse);
        let address = SockAddr::unix(&path).unwrap();
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&address).unwrap();
        listener.listen(1).unwrap();
        assert_eq!(probe(&path, "queen", "postgres"), ProbeResult::NoResponse);
        // Fill the accept backlog.
        let mut backlog = Vec::new();
        loop {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
            socket.set_nonblocking(true).unwrap();
            if socket.connect(&address).is_err() {
                break;
            }
            backlog.push(socket);
            assert!(backlog.len() < 100);
        }
        assert_eq!(probe(&path, "queen", "postgres"), ProbeResult::NoResponse);
        drop((backlog, listener));
        std::fs::remove_file(&path).unwrap();
    }
}
