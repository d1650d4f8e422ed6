//! Delivery latency from `RPUSH` to a consumer blocked in `BLPOP`.

use super::resp::{Reply, Resp, arg, begin};
use super::{blocking_pop, clear};
use queen_loadtest::LoadError;
use queen_loadtest::load::{Load, unique_name};
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::wire::{self, PushTemplate};

/// Pushes round-robin to `load.queues` lists with one consumer each. One operation is one delivered
/// message.
pub(crate) fn delivery(load: &Load) -> Result<Report, LoadError> {
    clear(load.address)?;
    let run_id = unique_name();
    let mut workload = Delivery { pops: Vec::new(), pushes: Vec::new(), next_list: 0 };
    for index in 0..load.queues {
        let list = format!("load-{run_id}-{index}");
        let mut pop = Vec::new();
        let mut push = Vec::new();
        blocking_pop(&list, &mut pop);
        begin(3, &mut push);
        arg(b"RPUSH", &mut push);
        arg(list.as_bytes(), &mut push);
        arg(wire::stamped_payload(load.payload_bytes).as_bytes(), &mut push);
        workload.pops.push(pop);
        workload.pushes.push(PushTemplate::from_bytes(push));
    }
    run(&load.unpipelined(), &mut workload)
}

struct Delivery {
    pops: Vec<Vec<u8>>,
    pushes: Vec<PushTemplate>,
    next_list: usize,
}

impl Workload for Delivery {
    type Protocol = Resp;

    fn consumers(&self) -> usize {
        self.pops.len()
    }

    fn start_consumer(&mut self, connection: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pops[connection]);
    }

    fn begin(&mut self, _: Slot, due_ns: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.pushes[self.next_list].stamped(due_ns));
        self.next_list = (self.next_list + 1) % self.pushes.len();
    }

    fn on_response(&mut self, connection: usize, reply: &Reply<'_>, out: &mut Vec<u8>) -> Step {
        if let Some(slot) = connection.checked_sub(self.pops.len()) {
            return match reply {
                Reply::Integer(_) => Step::Published(slot),
                _ => Step::Rejected(slot),
            };
        }
        let value = reply.items().and_then(|mut items| items.nth(1));
        let stamp = value.and_then(Reply::bulk).and_then(wire::first_stamp);
        let Some(due_ns) = stamp else {
            return Step::Fatal;
        };
        out.extend_from_slice(&self.pops[connection]);
        Step::Delivered { due_ns }
    }
}
