//! Request/reply with plain push and pop. A requester names an implicitly created inbox queue in
//! its request and long-polls it; a responder pops the request and pushes the reply there.

use super::LONG_POLL_MS;
use crate::LoadError;
use crate::load::{Load, unique_name};
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboxOptions {
    /// Number of responder connections.
    pub responders: usize,
    /// Requests sent before a requester switches to a new inbox.
    pub requests_per_inbox: u64,
    /// Pipeline each push with the following pop.
    pub pipelined: bool,
}

/// Runs `load.connections` requesters. One operation is a request and its reply.
pub fn inboxes(load: &Load, inboxes: InboxOptions) -> Result<Report, LoadError> {
    assert!(inboxes.responders >= load.queues, "each queue needs a responder");
    assert!(inboxes.requests_per_inbox > 0, "requests_per_inbox must be positive");
    load.with_queues("{}", |queues| {
        let mut polls = Vec::new();
        for queue in queues {
            let mut poll = Vec::new();
            wire::pop(queue, LONG_POLL, &mut poll);
            polls.push(poll);
        }
        let run_id = unique_name();
        let requesters = (0..load.connections)
            .map(|index| Requester {
                name: format!("inbox-{run_id}-{index}"),
                requests: 0,
                inbox: String::new(),
                parked: false,
            })
            .collect();
        let mut workload = RequestReply {
            queues: queues.to_vec(),
            polls,
            responders: vec![false; inboxes.responders],
            requesters,
            requests_per_inbox: inboxes.requests_per_inbox,
            pipelined: inboxes.pipelined,
            payload_bytes: load.payload_bytes,
            payload: Vec::new(),
        };
        run(&load.unpipelined(), &mut workload)
    })
}

const LONG_POLL: PopMode = PopMode { wait_ms: Some(LONG_POLL_MS), auto_ack: true };

struct RequestReply {
    queues: Vec<String>,
    /// The encoded long poll for each request queue.
    polls: Vec<Vec<u8>>,
    /// Per responder: true while pushing a reply, false while polling.
    responders: Vec<bool>,
    requesters: Vec<Requester>,
    requests_per_inbox: u64,
    pipelined: bool,
    payload_bytes: usize,
    payload: Vec<u8>,
}

struct Requester {
    name: String,
    requests: u64,
    inbox: String,
    /// True while polling the inbox, false while the push is in flight.
    parked: bool,
}

impl RequestReply {
    fn on_responder_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        let poll = connection % self.polls.len();
        let expected = if self.responders[connection] { 201 } else { 200 };
        if response.status != expected {
            return Step::Fatal;
        }
        let was_replying = std::mem::take(&mut self.responders[connection]);
        if was_replying && self.pipelined {
            return Step::Continued;
        }
        match wire::string_field(&response.body, wire::INBOX_KEY) {
            Some(inbox) if !was_replying => {
                self.responders[connection] = true;
                wire::inbox_payload(inbox, self.payload_bytes, &mut self.payload);
                wire::push(inbox, &self.payload, out);
                if self.pipelined {
                    out.extend_from_slice(&self.polls[poll]);
                }
            }
            _ => out.extend_from_slice(&self.polls[poll]),
        }
        Step::Continued
    }
}

impl Workload for RequestReply {
    type Protocol = Http;

    fn consumers(&self) -> usize {
        self.responders.len()
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.polls[connection % self.polls.len()]);
    }

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        let requester = &mut self.requesters[slot.index];
        if requester.requests.is_multiple_of(self.requests_per_inbox) {
            let number = requester.requests / self.requests_per_inbox;
            requester.inbox = format!("{}-{number}", requester.name);
        }
        requester.requests += 1;
        requester.parked = false;
        let inbox = std::mem::take(&mut requester.inbox);
        wire::inbox_payload(&inbox, self.payload_bytes, &mut self.payload);
        self.requesters[slot.index].inbox = inbox;
        let queue = &self.queues[slot.index % self.queues.len()];
        wire::push(queue, &self.payload, out);
        if self.pipelined {
            wire::pop(&self.requesters[slot.index].inbox, LONG_POLL, out);
        }
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        let Some(slot) = connection.checked_sub(self.responders.len()) else {
            return self.on_responder_response(connection, response, out);
        };
        let requester = &mut self.requesters[slot];
        match (requester.parked, response.status) {
            (false, 201) if self.pipelined => {
                requester.parked = true;
                return Step::Continued;
            }
            (false, 201) => {}
            (true, 200) if wire::first_id(&response.body).is_some() => return Step::Finished(slot),
            // The long poll timed out; poll again.
            (true, 200) => {}
            _ => return Step::Rejected(slot),
        }
        requester.parked = true;
        wire::pop(&requester.inbox, LONG_POLL, out);
        Step::Continued
    }
}
