//! Request/reply through the exchange route (docs/ephemeral-queues.md).
//!
//! A requester pushes a request and polls its inbox in one call. A responder acks a batch, pushes
//! the replies and pops the next batch in one call.

use super::LONG_POLL_MS;
use crate::LoadError;
use crate::load::{Load, unique_name};
use crate::protocol::Http;
use crate::report::Report;
use crate::response::Response;
use crate::run::{Slot, Step, Workload, run};
use crate::wire::{self, PopMode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeOptions {
    /// Number of responder connections.
    pub responders: usize,
    /// Maximum requests per responder pop.
    pub batch: u32,
    /// Whether responders send acks instead of using `autoAck`.
    pub acked: bool,
}

/// Runs `load.connections` requesters. One operation is a request and its reply.
pub fn exchange(load: &Load, options: ExchangeOptions) -> Result<Report, LoadError> {
    let responders = options.responders;
    assert!(responders >= load.queues, "each queue needs a responder");
    load.with_queues("{}", |queues| {
        let run_id = unique_name();
        let mut payload = Vec::new();
        let requests = (0..load.connections).map(|index| {
            let inbox = format!("inbox-{run_id}-{index}");
            wire::inbox_payload(&inbox, load.payload_bytes, &mut payload);
            let queue = &queues[index % queues.len()];
            Request::new(queue, &payload, &inbox)
        });
        let requests = requests.collect();
        let mode = PopMode { wait_ms: Some(LONG_POLL_MS), auto_ack: !options.acked };
        let pops = queues.iter().map(|queue| {
            let mut sub_request = Vec::new();
            wire::exchange_pop(queue, options.batch, mode, &mut sub_request);
            sub_request
        });
        let mut exchanges = Exchanges {
            queues: queues.to_vec(),
            pops: pops.collect(),
            requests,
            options,
            payload_bytes: load.payload_bytes,
            payload,
            acks: Vec::new(),
            pushes: Vec::new(),
        };
        run(&load.unpipelined(), &mut exchanges)
    })
}

struct Exchanges {
    queues: Vec<String>,
    /// The encoded pop sub-request for each request queue.
    pops: Vec<Vec<u8>>,
    requests: Vec<Request>,
    options: ExchangeOptions,
    payload_bytes: usize,
    payload: Vec<u8>,
    acks: Vec<u8>,
    pushes: Vec<u8>,
}

/// The pre-encoded requests of one requester.
struct Request {
    exchange: Vec<u8>,
    /// Sent if the exchange times out before the reply arrives.
    pop: Vec<u8>,
}

impl Request {
    fn new(queue: &str, payload: &[u8], inbox: &str) -> Request {
        let mode = PopMode { wait_ms: Some(LONG_POLL_MS), auto_ack: true };
        let mut push = Vec::new();
        let mut sub_request = Vec::new();
        wire::push_body(queue, &[payload], &mut push);
        wire::exchange_pop(inbox, 1, mode, &mut sub_request);
        let mut exchange = Vec::new();
        let mut pop = Vec::new();
        wire::exchange(b"", &push, &sub_request, &mut exchange);
        wire::pop(inbox, mode, &mut pop);
        Request { exchange, pop }
    }
}

impl Exchanges {
    /// Acks and replies to the requests in `response`, and pops the next batch.
    fn respond(&mut self, connection: usize, response: &[u8], out: &mut Vec<u8>) {
        let popped = wire::popped(response);
        let queue = connection % self.queues.len();
        self.acks.clear();
        self.pushes.clear();
        for inbox in wire::string_fields(popped, wire::INBOX_KEY) {
            if !self.pushes.is_empty() {
                self.pushes.push(b',');
            }
            wire::inbox_payload(inbox, self.payload_bytes, &mut self.payload);
            wire::push_body(inbox, &[&self.payload], &mut self.pushes);
        }
        if self.options.acked && !self.pushes.is_empty() {
            wire::ack_body(&self.queues[queue], wire::ids(popped), &mut self.acks);
        }
        wire::exchange(&self.acks, &self.pushes, &self.pops[queue], out);
    }
}

impl Workload for Exchanges {
    type Protocol = Http;

    fn consumers(&self) -> usize {
        self.options.responders
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        self.respond(connection, b"", out);
    }

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.requests[slot.index].exchange);
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        // Sub-request failures appear only in the body.
        let succeeded = response.status == 200 && !wire::has_failed_sub_request(&response.body);
        let Some(slot) = connection.checked_sub(self.options.responders) else {
            if !succeeded {
                return Step::Fatal;
            }
            self.respond(connection, &response.body, out);
            return Step::Continued;
        };
        if !succeeded {
            return Step::Rejected(slot);
        }
        if wire::first_id(wire::popped(&response.body)).is_some() {
            return Step::Finished(slot);
        }
        out.extend_from_slice(&self.requests[slot].pop);
        Step::Continued
    }
}
