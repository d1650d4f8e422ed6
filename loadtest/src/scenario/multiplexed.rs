//! Request/reply as the client libraries do it (docs/request-reply.md): all callers share one
//! connection and inbox, and each exchange carries every message that is ready.

use memchr::memmem::Finder;

use super::LONG_POLL_MS;
use crate::LoadError;
use crate::load::Load;
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode};

const RESPONDER: usize = 0;
const REQUESTER: usize = 1;

const ID_KEY: &str = r#""payload":{"id":"#;

/// Runs `load.connections` callers on one connection, and one responder. One operation is a request
/// and its reply.
pub fn multiplexed(load: &Load) -> Result<Report, LoadError> {
    let callers = load.connections;
    let load = Load { connections: 1, depth: callers, queues: 2, ..load.clone() };
    load.with_queues("{}", |queues| {
        let service = &queues[0];
        let inbox = &queues[1];
        let reply = format!(r#""data":"{}""#, "x".repeat(load.payload_bytes));
        let request = format!(r#""replyTo":"{inbox}","timeoutMs":30000,{reply}"#);
        let mut workload = Multiplexed {
            sides: [
                Side::new(service, inbox, &reply, callers),
                Side::new(inbox, service, &request, callers),
            ],
            ids: Finder::new(ID_KEY),
            finished: Vec::new(),
        };
        run(&load, &mut workload)
    })
}

/// The requester or the responder.
struct Side {
    destination: String,
    pop: Vec<u8>,
    /// The encoded message for each correlation id, which is the caller's slot.
    messages: Vec<String>,
    /// The unterminated push of the next exchange.
    push: Vec<u8>,
    is_polling: bool,
}

impl Side {
    fn new(source: &str, destination: &str, fields: &str, callers: usize) -> Side {
        let mode = PopMode { wait_ms: Some(LONG_POLL_MS), auto_ack: true };
        let mut pop = Vec::new();
        wire::exchange_pop(source, callers as u32, mode, &mut pop);
        let message = |id| format!(r#"{{"ttlMs":30000,{ID_KEY}{id},{fields}}}}}"#);
        Side {
            destination: destination.to_owned(),
            pop,
            messages: (0..callers).map(message).collect(),
            push: Vec::new(),
            is_polling: false,
        }
    }

    fn add(&mut self, id: usize) {
        let push = &mut self.push;
        let queue = &self.destination;
        if push.is_empty() {
            wire::append(push, format_args!(r#"{{"queue":"{queue}","messages":["#));
        } else {
            push.push(b',');
        }
        push.extend_from_slice(self.messages[id].as_bytes());
    }
}

struct Multiplexed {
    /// Indexed by connection.
    sides: [Side; 2],
    ids: Finder<'static>,
    finished: Vec<usize>,
}

impl Workload for Multiplexed {
    type Protocol = Http;

    fn consumers(&self) -> usize {
        1
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        self.send_batch(connection, out);
    }

    fn begin(&mut self, slot: Slot, _: u64, _: &mut Vec<u8>) {
        self.sides[REQUESTER].add(slot.index);
    }

    fn on_response(&mut self, connection: usize, response: &Response<'_>, _: &mut Vec<u8>) -> Step {
        let body = &response.body;
        if response.status != 200 || wire::has_failed_sub_request(body) {
            return Step::Fatal;
        }
        self.sides[connection].is_polling = false;
        for at in self.ids.find_iter(body) {
            let rest = body[at + ID_KEY.len()..].iter();
            let digits = rest.take_while(|byte| byte.is_ascii_digit());
            let id = digits.fold(0, |id, digit| 10 * id + usize::from(digit - b'0'));
            match connection {
                RESPONDER => self.sides[RESPONDER].add(id),
                _ => self.finished.push(id),
            }
        }
        Step::Continued
    }

    fn next_finished(&mut self) -> Option<usize> {
        self.finished.pop()
    }

    fn send_batch(&mut self, connection: usize, out: &mut Vec<u8>) {
        let side = &mut self.sides[connection];
        if std::mem::replace(&mut side.is_polling, true) {
            return;
        }
        if !side.push.is_empty() {
            side.push.extend_from_slice(b"]}");
        }
        wire::exchange(b"", &side.push, &side.pop, out);
        side.push.clear();
    }
}
