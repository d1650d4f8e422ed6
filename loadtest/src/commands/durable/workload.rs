//! Workloads for durable queues: push, pop with ack, and delivery to long polls.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use queen_loadtest::LoadError;
use queen_loadtest::load::Load;
use queen_loadtest::protocol::Http;
use queen_loadtest::report::{Report, median};
use queen_loadtest::response::Response;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::schedule::nanoseconds;

use super::wire::{self, GROUP, PopOptions, PushTemplate};

/// The run aborts after this many consecutive empty pops.
const EMPTY_MAX: u32 = 10_000;

const LONG_POLL_MS: u64 = 30_000;

/// When a producer advances to the next partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spread {
    PerRequest,
    PerMessage,
    /// Each message creates a partition, numbered above the existing ones.
    AlwaysNew,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PushOptions<'a> {
    pub(crate) queue: &'a str,
    /// Messages per request.
    pub(crate) batch: usize,
    /// Number of partitions, used round-robin.
    pub(crate) partitions: usize,
    pub(crate) spread: Spread,
}

/// One operation is one push request.
pub(crate) fn push(load: &Load, push_options: PushOptions<'_>) -> Result<Report, LoadError> {
    let mut pushes = Pushes {
        template: PushTemplate::new(push_options.queue, load.payload_bytes, push_options.batch),
        partitions: push_options.partitions,
        spread: push_options.spread,
        sent: 0,
    };
    run(load, &mut pushes)?.ensure_success()
}

/// Reserves `count` transaction ids that are unique in this process, and returns the first.
fn reserve_ids(count: usize) -> u64 {
    static USED: AtomicU64 = AtomicU64::new(0);
    USED.fetch_add(count as u64, Ordering::Relaxed)
}

struct Pushes {
    template: PushTemplate,
    partitions: usize,
    spread: Spread,
    sent: usize,
}

impl Workload for Pushes {
    type Protocol = Http;

    fn begin(&mut self, _: Slot, _: u64, out: &mut Vec<u8>) {
        let sent = self.sent;
        let partitions = self.partitions;
        let batch = self.template.batch();
        self.sent += 1;
        let first_id = reserve_ids(batch);
        let template = match self.spread {
            Spread::PerRequest => self.template.render(first_id, |_| sent % partitions),
            Spread::AlwaysNew => {
                self.template.render(first_id, |index| partitions + first_id as usize + index)
            }
            Spread::PerMessage => {
                let first = sent * batch;
                self.template.render(first_id, |index| (first + index) % partitions)
            }
        };
        out.extend_from_slice(template);
    }

    fn on_response(&mut self, slot: usize, response: &Response<'_>, _: &mut Vec<u8>) -> Step {
        if response.status == 201 && wire::count_queued(&response.body) == self.template.batch() {
            Step::Finished(slot)
        } else {
            Step::Rejected(slot)
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Consumed {
    messages: u64,
    pub(crate) elapsed: Duration,
}

impl Consumed {
    pub(crate) fn add(&mut self, more: Consumed) {
        self.messages += more.messages;
        self.elapsed += more.elapsed;
    }

    pub(crate) fn per_s(self) -> f64 {
        self.messages as f64 / self.elapsed.as_secs_f64()
    }
}

/// One operation is a pop and the ack of its messages.
pub(crate) fn consume(load: &Load, pop_options: PopOptions<'_>) -> Result<Consumed, LoadError> {
    let mut pops = Pops {
        pop: wire::pop(pop_options, None),
        pending_acks: vec![None; load.connections],
        empty_pops: 0,
        consumed: 0,
    };
    assert!(load.warmup.is_zero(), "the message count would include the warm-up");
    let report = run(load, &mut pops)?.ensure_success()?;
    Ok(Consumed { messages: pops.consumed, elapsed: report.elapsed })
}

struct Pops {
    pop: Vec<u8>,
    /// Per connection: the size of the ack in flight, or `None` while popping.
    pending_acks: Vec<Option<usize>>,
    empty_pops: u32,
    consumed: u64,
}

impl Workload for Pops {
    type Protocol = Http;

    fn begin(&mut self, _: Slot, _: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pop);
    }

    fn on_response(&mut self, slot: usize, response: &Response<'_>, out: &mut Vec<u8>) -> Step {
        match (self.pending_acks[slot].take(), response.status) {
            (Some(pending_acks), 200) if wire::count_acked(&response.body) == pending_acks => {
                self.consumed += pending_acks as u64;
                Step::Finished(slot)
            }
            (None, 200) => {
                self.empty_pops = 0;
                self.pending_acks[slot] = Some(wire::ack_all(&response.body, out));
                Step::Continued
            }
            (None, 204) if self.empty_pops < EMPTY_MAX => {
                self.empty_pops += 1;
                out.extend_from_slice(&self.pop);
                Step::Continued
            }
            _ => Step::Fatal,
        }
    }
}

/// Number of consumers and partitions: enough that one consumer is always polling while others ack.
pub(crate) const CONSUMERS: usize = 8;

/// Pushes single messages to long-polling consumers. Returns the median time from sending a push to
/// its delivery, in microseconds.
pub(crate) fn delivery(load: &Load, queue: &str) -> Result<f64, LoadError> {
    let pop_options = PopOptions { queue, group: GROUP, batch: 1, partitions: 1 };
    let mut deliveries = Deliveries {
        push: PushTemplate::new(queue, load.payload_bytes, 1),
        pop: wire::pop(pop_options, Some(LONG_POLL_MS)),
        ack_pending: [false; CONSUMERS],
        sent: HashMap::new(),
        warmup_ns: nanoseconds(load.warmup),
        times_us: Vec::new(),
    };
    run(load, &mut deliveries)?.ensure_success()?;
    if deliveries.times_us.is_empty() {
        return Err(LoadError::other("no message was delivered"));
    }
    Ok(median(deliveries.times_us))
}

struct Deliveries {
    push: PushTemplate,
    pop: Vec<u8>,
    ack_pending: [bool; CONSUMERS],
    /// Scheduled and actual send time by transaction id.
    sent: HashMap<u64, (u64, Instant)>,
    warmup_ns: u64,
    times_us: Vec<f64>,
}

impl Deliveries {
    fn on_consumer_response(
        &mut self,
        consumer: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        match (std::mem::take(&mut self.ack_pending[consumer]), response.status) {
            (true, 200) if wire::count_acked(&response.body) == 1 => {
                out.extend_from_slice(&self.pop);
                Step::Continued
            }
            (false, 204) => {
                out.extend_from_slice(&self.pop);
                Step::Continued
            }
            (false, 200) => {
                let id = wire::popped_ids(&response.body).next();
                let Some((due_ns, sent_at)) = id.and_then(|id| self.sent.remove(&id)) else {
                    return Step::Fatal;
                };
                if due_ns >= self.warmup_ns {
                    self.times_us.push(sent_at.elapsed().as_secs_f64() * 1e6);
                }
                self.ack_pending[consumer] = true;
                wire::ack_all(&response.body, out);
                Step::Delivered { due_ns }
            }
            _ => Step::Fatal,
        }
    }
}

impl Workload for Deliveries {
    type Protocol = Http;

    fn consumers(&self) -> usize {
        CONSUMERS
    }

    fn start_consumer(&mut self, _: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pop);
    }

    fn begin(&mut self, _: Slot, due_ns: u64, out: &mut Vec<u8>) {
        let id = reserve_ids(1);
        out.extend_from_slice(self.push.render(id, |_| id as usize % CONSUMERS));
        self.sent.insert(id, (due_ns, Instant::now()));
    }

    fn on_response(
        &mut self,
        connection: usize,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Step {
        match connection.checked_sub(CONSUMERS) {
            None => self.on_consumer_response(connection, response, out),
            Some(slot) if response.status == 201 => Step::Published(slot),
            Some(slot) => Step::Rejected(slot),
        }
    }
}
