//! One connection, which follows the steps of the plan or answers calls.

use std::io::Write;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use memchr::{memchr, memrchr};

use crate::calls;
use crate::plan::{Plan, Protocol, Step};
use crate::responses::{self, check};
use crate::ring::Ring;

const INPUT_BYTES: usize = 1 << 20;

static MESSAGE_ID: LazyLock<Finder> = LazyLock::new(|| Finder::new(br#"{"id":"e:"#));
static ACKED: LazyLock<Finder> = LazyLock::new(|| Finder::new(br#""acked""#));
/// Follows the id of a stream entry whose only field is `p`.
static ENTRY_FIELDS: LazyLock<Finder> = LazyLock::new(|| Finder::new(b"*2\r\n$1\r\np\r\n"));

pub struct Output {
    socket: TcpStream,
    pub unsent: Vec<u8>,
}

impl Output {
    pub fn flush(&mut self) {
        self.socket.write_all(&self.unsent).expect("send");
        self.unsent.clear();
    }
}

pub struct Connection {
    /// The length of the incomplete response at the start of the input buffer, which the ring has.
    input_bytes: usize,
    client: Client,
}

impl Connection {
    pub fn start(
        plan: &'static Plan,
        socket: TcpStream,
        first_step: usize,
        ring: &mut Ring,
    ) -> Self {
        let output = Output { socket, unsent: Vec::new() };
        let step = &plan.steps[first_step];
        let mut client =
            Client { plan, output, step, request: &[], responses: 0, response_bytes: 0, serial: 0 };
        client.send(b"");
        let mut connection = Self { input_bytes: 0, client };
        connection.resume(vec![0; INPUT_BYTES], ring);
        connection
    }

    /// Handles the `bytes` that were added to `input`. Returns the completed operations.
    pub fn on_received(&mut self, mut input: Vec<u8>, bytes: usize, ring: &mut Ring) -> usize {
        let client = &mut self.client;
        let filled = self.input_bytes + bytes;
        let mut start = 0;
        let mut operations = 0;
        while let Some(length) = client.response_length(&input[start..filled]) {
            operations += client.handle(&input[start..start + length]);
            start += length;
        }
        input.copy_within(start..filled, 0);
        self.input_bytes = filled - start;
        client.output.flush();
        self.resume(input, ring);
        operations
    }

    fn resume(&mut self, input: Vec<u8>, ring: &mut Ring) {
        let request = std::mem::take(&mut self.client.request);
        ring.exchange(self.client.output.socket.as_raw_fd(), request, input, self.input_bytes);
    }
}

struct Client {
    plan: &'static Plan,
    output: Output,
    step: &'static Step,
    /// The prebuilt bytes to send next, if any.
    request: &'static [u8],
    /// Received for the current step.
    responses: usize,
    response_bytes: usize,
    /// Numbers the reply subjects of NATS.
    serial: u32,
}

impl Client {
    fn response_length(&self, input: &[u8]) -> Option<usize> {
        match self.plan.protocol {
            Protocol::Http => responses::http(input),
            Protocol::Resp => responses::resp(input),
            Protocol::SessionCalls => responses::websocket(input),
            Protocol::NatsCalls => responses::nats(input),
        }
    }

    fn handle(&mut self, response: &[u8]) -> usize {
        match self.plan.protocol {
            Protocol::Http | Protocol::Resp => self.advance(response),
            Protocol::SessionCalls => calls::answer_session(response, &mut self.output),
            Protocol::NatsCalls => calls::answer_nats(response, &mut self.serial, &mut self.output),
        }
    }

    fn advance(&mut self, response: &[u8]) -> usize {
        let step = self.step;
        self.responses += 1;
        self.response_bytes += response.len();
        if self.responses < step.responses {
            return 0;
        }
        check(self.response_bytes >= step.response_bytes_min, response);
        if step.is_ack {
            let acked = match self.plan.protocol {
                Protocol::Http => ACKED.find_iter(response).count(),
                _ => responses::decimal(&response[1..]),
            };
            check(acked == step.operations, response);
        }
        self.step = &self.plan.steps[step.next];
        self.responses = 0;
        self.response_bytes = 0;
        self.send(response);
        step.operations
    }

    /// Queues the request of the current step.
    fn send(&mut self, previous_response: &[u8]) {
        let request = &self.step.request;
        if !self.step.is_ack {
            self.request = request;
        } else if self.plan.protocol == Protocol::Http {
            append_ack(request, previous_response, &mut self.output.unsent);
        } else {
            append_xack(request, previous_response, &mut self.output.unsent);
        }
    }
}

/// `start` has the word `LENGTH` for its content length, and ends with the opening of `acks`.
fn append_ack(start: &[u8], popped: &[u8], output: &mut Vec<u8>) {
    let length_at = memmem::find(start, b"LENGTH").expect("a placeholder");
    let body_at = memmem::find(start, b"\r\n\r\n").expect("a head") + 4;
    let mut body = start[body_at..].to_vec();
    for id_at in MESSAGE_ID.find_iter(popped) {
        let rest_at = id_at + MESSAGE_ID.needle().len();
        let quote_at = rest_at + memchr(b'"', &popped[rest_at..]).expect("a complete id");
        body.extend_from_slice(&popped[id_at..=quote_at]);
        body.extend_from_slice(b"},");
    }
    check(body.pop() == Some(b','), popped);
    body.extend_from_slice(b"]}");
    output.extend_from_slice(&start[..length_at]);
    output.extend_from_slice(body.len().to_string().as_bytes());
    output.extend_from_slice(&start[length_at + "LENGTH".len()..body_at]);
    output.extend_from_slice(&body);
}

/// `start` is the command without the ids, which its array length includes.
fn append_xack(start: &[u8], entries: &[u8], output: &mut Vec<u8>) {
    output.extend_from_slice(start);
    for fields_at in ENTRY_FIELDS.find_iter(entries) {
        let id_at = memrchr(b'$', &entries[..fields_at]).expect("an id");
        output.extend_from_slice(&entries[id_at..fields_at]);
    }
}
