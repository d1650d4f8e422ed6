//! The plan on standard input. `Plan.encode` in `replay.py` writes it.

use std::io::{Read, stdin};
use std::net::TcpStream;
use std::os::fd::{FromRawFd, RawFd};

#[derive(Clone, Copy, PartialEq)]
pub enum Protocol {
    Http,
    Resp,
    SessionCalls,
    NatsCalls,
}

/// One write, and the responses that a connection awaits before its next step.
pub struct Step {
    pub responses: usize,
    /// The index of the next step.
    pub next: usize,
    /// Counted when the step completes.
    pub operations: usize,
    /// Shorter responses fail the run, so that an empty pop is not counted.
    pub response_bytes_min: usize,
    /// The request is the start of an ack, and needs the ids from the previous response.
    pub is_ack: bool,
    pub request: Vec<u8>,
}

pub struct Plan {
    pub protocol: Protocol,
    pub steps: Vec<Step>,
}

impl Plan {
    /// Also returns the inherited sockets, each with the index of its first step.
    pub fn read() -> (Self, Vec<(TcpStream, usize)>) {
        let protocols =
            [Protocol::Http, Protocol::Resp, Protocol::SessionCalls, Protocol::NatsCalls];
        let protocol = protocols[read_number()];
        let steps = (0..read_number()).map(|_| read_step()).collect();
        let sockets = (0..read_number()).map(|_| (read_socket(), read_number())).collect();
        (Self { protocol, steps }, sockets)
    }
}

fn read_step() -> Step {
    Step {
        responses: read_number(),
        next: read_number(),
        operations: read_number(),
        response_bytes_min: read_number(),
        is_ack: read_number() != 0,
        request: read_bytes(read_number()),
    }
}

#[expect(unsafe_code, reason = "the caller has connected the sockets to the shards that it wants")]
fn read_socket() -> TcpStream {
    // SAFETY: the plan lists each inherited descriptor once, and nothing else here uses them.
    unsafe { TcpStream::from_raw_fd(read_number() as RawFd) }
}

fn read_number() -> usize {
    u32::from_le_bytes(read_bytes(4).try_into().expect("four bytes")) as usize
}

fn read_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    stdin().read_exact(&mut bytes).expect("read the plan");
    bytes
}
