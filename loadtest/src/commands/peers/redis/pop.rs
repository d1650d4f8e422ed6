//! Batch pop throughput of Redis on a prefilled list or stream.

use super::push::{KEY, Storage, fill};
use super::resp::{Reply, Resp, arg, begin, command};
use super::{clear, request};
use queen_loadtest::LoadError;
use queen_loadtest::load::{FILL_BATCH, Load};
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};

/// Name of both the consumer group and its only consumer.
const GROUP: &[u8] = b"load";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckMode {
    /// `LPOP` with a count, which needs no ack.
    Pop,
    /// `XREADGROUP`, with the `XACK` pipelined before the next read.
    ReadAndAck,
}

/// Prefills the key and drains it. One operation pops `batch` messages and acks the previous batch.
pub(crate) fn pop(load: &Load, batch: u32, ack_mode: AckMode) -> Result<Report, LoadError> {
    let prefill = load.for_prefill(batch)?;
    clear(load.address)?;
    let storage = match ack_mode {
        AckMode::Pop => Storage::List,
        AckMode::ReadAndAck => Storage::Stream,
    };
    fill(&prefill, FILL_BATCH as usize, storage)?.ensure_success()?;
    let count = batch.to_string();
    let mut pop_command = Vec::new();
    match ack_mode {
        AckMode::Pop => command(&[b"LPOP", KEY, count.as_bytes()], &mut pop_command),
        AckMode::ReadAndAck => {
            request(load.address, &[b"XGROUP", b"CREATE", KEY, GROUP, b"0"], |_| ())?;
            let args: [&[u8]; 9] = [
                b"XREADGROUP",
                b"GROUP",
                GROUP,
                GROUP,
                b"COUNT",
                count.as_bytes(),
                b"STREAMS",
                KEY,
                b">",
            ];
            command(&args, &mut pop_command);
        }
    }
    let mut workload = BatchPop {
        pop_command,
        batch: batch as usize,
        ack_mode,
        acks: vec![Vec::new(); load.connections],
    };
    run(&load.for_consuming(), &mut workload)
}

struct BatchPop {
    pop_command: Vec<u8>,
    batch: usize,
    ack_mode: AckMode,
    /// The encoded `XACK` to send with each connection's next read.
    acks: Vec<Vec<u8>>,
}

impl BatchPop {
    /// Encodes the `XACK` for an `XREADGROUP` reply and returns the number of entries.
    fn prepare_ack(&mut self, connection: usize, reply: Reply<'_>) -> Option<usize> {
        let stream = reply.items()?.next()?;
        let entries = stream.items()?.nth(1)?.items()?;
        let count = entries.len();
        let ack = &mut self.acks[connection];
        begin(3 + count, ack);
        arg(b"XACK", ack);
        arg(KEY, ack);
        arg(GROUP, ack);
        for entry in entries {
            arg(entry.items()?.next()?.bulk()?, ack);
        }
        Some(count)
    }
}

impl Workload for BatchPop {
    type Protocol = Resp;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        out.append(&mut self.acks[slot.connection]);
        out.extend_from_slice(&self.pop_command);
    }

    fn on_response(&mut self, connection: usize, reply: &Reply<'_>, _: &mut Vec<u8>) -> Step {
        let popped = match (self.ack_mode, *reply) {
            (AckMode::ReadAndAck, Reply::Integer(acked)) => {
                let all = usize::try_from(acked).is_ok_and(|acked| acked == self.batch);
                return if all { Step::Continued } else { Step::Fatal };
            }
            (AckMode::ReadAndAck, reply) => self.prepare_ack(connection, reply),
            (AckMode::Pop, reply) => reply.items().map(|items| items.len()),
        };
        if popped == Some(self.batch) {
            Step::Finished(connection)
        } else {
            Step::Rejected(connection)
        }
    }
}
