//! Blocking calls to other brokers, for background threads that have no async runtime. The server's
//! spool replay calls this to reach the leader, and waits for the response.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};

use super::frame::{self, Decoder, Frame, PeerRequest};
use super::link::CHUNK_BYTES;
use super::timing::{CONNECT_TIMEOUT, SILENCE_TIMEOUT};
use super::view::{BrokerInfo, PeerStatus, View};
use super::{Cluster, NO_LEADER, handshake};
use queen_http::EncodedResponse;
use queen_types::LogGroup;

impl Cluster {
    /// Sends one request to the leader on a new connection and returns the HTTP response. A large
    /// commit can take any time, so this waits as long as that broker leads and sends pings.
    ///
    /// # Errors
    /// No other broker leads, or it did not respond. The request may have been executed.
    pub fn call_leader(&self, log_group: LogGroup, payload: Bytes) -> io::Result<EncodedResponse> {
        let state = self.state().clone();
        let (leader, view) =
            state.remote_leader(log_group).ok_or_else(|| io::Error::other(NO_LEADER))?;
        let mut stream = handshake::dial(leader, view, CONNECT_TIMEOUT)?;
        stream.socket.set_read_timeout(Some(SILENCE_TIMEOUT))?;
        stream.socket.set_write_timeout(Some(SILENCE_TIMEOUT))?;
        let request = PeerRequest { payload, waited_ms: 0, connection: 0 };
        let still_leads =
            || self.state().remote_leader(log_group).is_some_and(|(current, _)| current == leader);
        match call(&mut stream, &Frame::Request { id: 0, request }, still_leads)? {
            Frame::Response { response, .. } => Ok(response.http),
            Frame::Rejected { .. } => Err(io::Error::other(NO_LEADER)),
            _ => Err(frame::protocol_error()),
        }
    }
}

/// Returns the view that `peer` has adopted, without the secret, and its spool reports.
pub(super) fn fetch_status(
    peer: &BrokerInfo,
    current: &View,
    timeout: Duration,
) -> io::Result<PeerStatus> {
    let mut stream = handshake::dial(peer, current, timeout)?;
    stream.socket.set_read_timeout(Some(timeout))?;
    let deadline = Instant::now() + timeout;
    match call(&mut stream, &Frame::GetView, || Instant::now() < deadline)? {
        Frame::View(json) => Ok(serde_json::from_slice(&json)?),
        _ => Err(frame::protocol_error()),
    }
}

fn call(
    stream: &mut (impl Read + Write),
    request: &Frame,
    keep_waiting: impl Fn() -> bool,
) -> io::Result<Frame> {
    send(stream, request)?;
    let mut decoder = Decoder::default();
    let mut input = BytesMut::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    while keep_waiting() {
        match decoder.next(&mut input)? {
            Some(Frame::Ping(_)) => send(stream, &Frame::Ping(Bytes::new()))?,
            Some(Frame::Stopping | Frame::GoAway) => {}
            Some(response) => return Ok(response),
            None => match stream.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => input.extend_from_slice(&chunk[..count]),
            },
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn send(stream: &mut impl Write, frame: &Frame) -> io::Result<()> {
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes);
    stream.write_all(&bytes)
}
