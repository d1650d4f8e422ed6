//! One-off blocking requests for setting up and cleaning up a run.

use std::net::SocketAddr;

use crate::client::BlockingClient;
use crate::protocol::Protocol;
use crate::{LoadError, wire};

/// Sends an HTTP request on a new connection and returns the response body. A status of 400 or
/// above is [`LoadError::Rejected`].
pub fn request(address: SocketAddr, request: &[u8]) -> Result<Vec<u8>, LoadError> {
    connect_and_send(address, request)?.body(<[u8]>::to_vec)
}

/// Sends a request on a new connection and passes responses to `inspect` until it returns `Some`.
pub fn request_until<P: Protocol, T>(
    address: SocketAddr,
    request: &[u8],
    mut inspect: impl FnMut(&P::Response<'_>) -> Option<Result<T, LoadError>>,
) -> Result<T, LoadError> {
    let mut client = connect_and_send(address, request)?;
    loop {
        if let Some(outcome) = client.next_response::<P, _>(&mut inspect)? {
            return outcome;
        }
    }
}

fn connect_and_send(address: SocketAddr, request: &[u8]) -> Result<BlockingClient, LoadError> {
    let mut client = BlockingClient::open(address)?;
    client.requests.extend_from_slice(request);
    client.send()?;
    Ok(client)
}

/// Declares an ephemeral queue. `options` is a JSON object.
pub fn configure(address: SocketAddr, queue: &str, options: &str) -> Result<(), LoadError> {
    let mut bytes = Vec::new();
    wire::configure(queue, options, &mut bytes);
    request(address, &bytes).map(drop)
}

/// Returns whether `/health` reports `healthy`.
pub fn is_healthy(address: SocketAddr) -> Result<bool, LoadError> {
    let mut bytes = Vec::new();
    wire::health(&mut bytes);
    Ok(wire::is_healthy(&request(address, &bytes)?))
}

/// Deletes an ephemeral queue.
pub fn delete(address: SocketAddr, queue: &str) -> Result<(), LoadError> {
    let mut bytes = Vec::new();
    wire::delete(queue, &mut bytes);
    request(address, &bytes).map(drop)
}
