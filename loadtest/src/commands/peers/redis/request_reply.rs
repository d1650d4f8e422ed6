//! Request/reply on Redis lists. A requester pushes to a shared list and blocks on its own inbox
//! list, which it names in the request.

use super::resp::{Reply, Resp, command};
use super::{blocking_pop, clear};
use queen_loadtest::LoadError;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::wire;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Responders {
    pub(crate) connections: usize,
    /// Maximum requests per pop. Uses `BLPOP` for 1 and `BLMPOP` otherwise.
    pub(crate) batch: u32,
}

/// Runs `load.connections` requesters. One operation is a request and its reply.
pub(crate) fn request_reply(load: &Load, responders: Responders) -> Result<Report, LoadError> {
    clear(load.address)?;
    let run_id = unique_name();
    let list = format!("load-{run_id}");
    let mut pop = Vec::new();
    match responders.batch {
        1 => blocking_pop(&list, &mut pop),
        batch => {
            let list = list.as_bytes();
            let batch = batch.to_string();
            let args: [&[u8]; 7] =
                [b"BLMPOP", b"0", b"1", list, b"LEFT", b"COUNT", batch.as_bytes()];
            command(&args, &mut pop);
        }
    }
    let mut payload = Vec::new();
    let requests = (0..load.connections).map(|index| {
        let inbox = format!("inbox-{run_id}-{index}");
        wire::inbox_payload(&inbox, load.payload_bytes, &mut payload);
        let mut request = Vec::new();
        command(&[b"RPUSH", list.as_bytes(), &payload], &mut request);
        blocking_pop(&inbox, &mut request);
        request
    });
    let mut workload = RequestReply {
        requests: requests.collect(),
        pop,
        responders,
        payload_bytes: load.payload_bytes,
        payload: Vec::new(),
    };
    run(&load.unpipelined(), &mut workload)
}

struct RequestReply {
    /// The encoded `RPUSH` and `BLPOP` of each requester.
    requests: Vec<Vec<u8>>,
    /// The responders' encoded blocking pop.
    pop: Vec<u8>,
    responders: Responders,
    payload_bytes: usize,
    payload: Vec<u8>,
}

impl RequestReply {
    /// Replies to the popped requests and pops again.
    fn respond(&mut self, reply: Reply<'_>, out: &mut Vec<u8>) -> Step {
        let popped = match reply {
            // The result of an earlier `RPUSH`.
            Reply::Integer(_) => return Step::Continued,
            Reply::Array(mut items) => items.nth(1),
            _ => None,
        };
        let replied = match popped {
            Some(Reply::Bulk(request)) => self.push_replies([request], out),
            Some(Reply::Array(requests)) => {
                self.push_replies(requests.filter_map(Reply::bulk), out)
            }
            _ => None,
        };
        if replied.is_none() {
            return Step::Fatal;
        }
        out.extend_from_slice(&self.pop);
        Step::Continued
    }

    /// Returns `None` if a request names no inbox.
    fn push_replies<'a>(
        &mut self,
        requests: impl IntoIterator<Item = &'a [u8]>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        for request in requests {
            let inbox = wire::string_field(request, wire::INBOX_KEY)?;
            wire::inbox_payload(inbox, self.payload_bytes, &mut self.payload);
            command(&[b"RPUSH", inbox.as_bytes(), &self.payload], out);
        }
        Some(())
    }
}

impl Workload for RequestReply {
    type Protocol = Resp;

    fn consumers(&self) -> usize {
        self.responders.connections
    }

    fn start_consumer(&mut self, _: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pop);
    }

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.requests[slot.index]);
    }

    fn on_response(&mut self, connection: usize, reply: &Reply<'_>, out: &mut Vec<u8>) -> Step {
        let Some(slot) = connection.checked_sub(self.responders.connections) else {
            return self.respond(*reply, out);
        };
        match reply {
            Reply::Integer(_) => Step::Continued,
            Reply::Array(_) => Step::Finished(slot),
            _ => Step::Rejected(slot),
        }
    }
}
