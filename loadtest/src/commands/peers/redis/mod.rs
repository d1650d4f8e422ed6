//! Redis workloads: lists as plain queues, streams where acks are needed. Independent commands are
//! always pipelined.

mod delivery;
mod pop;
mod push;
mod request_reply;
mod resp;

use std::net::SocketAddr;

pub(crate) use delivery::delivery;
pub(crate) use pop::{AckMode, pop};
pub(crate) use push::{Storage, push};
pub(crate) use request_reply::{Responders, request_reply};

use queen_loadtest::protocol::Protocol;
use queen_loadtest::{LoadError, control};
use resp::{Reply, Resp};

/// Sends a command on a new connection and passes a successful reply to `inspect`.
fn request<T>(
    address: SocketAddr,
    args: &[&[u8]],
    inspect: impl Fn(Reply<'_>) -> T,
) -> Result<T, LoadError> {
    let mut text = Vec::new();
    resp::command(args, &mut text);
    control::request_until::<Resp, T>(address, &text, |reply| {
        Some(match reply {
            Reply::Error(_) => Err(Resp::to_error(reply).into()),
            _ => Ok(inspect(*reply)),
        })
    })
}

/// Deletes all keys synchronously, so that freeing them does not overlap the next measurement.
fn clear(address: SocketAddr) -> Result<(), LoadError> {
    request(address, &[b"FLUSHALL", b"SYNC"], |_| ())
}

pub(crate) fn blocked_clients(address: SocketAddr) -> Result<usize, LoadError> {
    let text = |reply: Reply<'_>| reply.bulk().map(<[u8]>::to_vec);
    let info = request(address, &[b"INFO", b"clients"], text)?.unwrap_or_default();
    let info = String::from_utf8_lossy(&info);
    let count = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
    count
        .and_then(|count| count.trim().parse().ok())
        .ok_or_else(|| LoadError::other("no blocked_clients in the Redis INFO output"))
}

/// Appends a `BLPOP` without a timeout.
pub(crate) fn blocking_pop(key: &str, out: &mut Vec<u8>) {
    resp::command(&[b"BLPOP", key.as_bytes(), b"0"], out);
}
