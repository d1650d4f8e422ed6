//! Batch push throughput of Redis, without consumers.

use super::clear;
use super::resp::{Reply, Resp, arg, begin, command};
use queen_loadtest::LoadError;
use queen_loadtest::load::Load;
use queen_loadtest::report::Report;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::wire;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    /// One `RPUSH` per batch.
    List,
    /// One pipelined `XADD` per message.
    Stream,
}

pub(super) const KEY: &[u8] = b"load-messages";

/// Name of the payload field in a stream entry.
const FIELD: &[u8] = b"d";

/// Clears the server, then pushes. One operation is a batch of `batch` messages.
pub(crate) fn push(load: &Load, batch: usize, storage: Storage) -> Result<Report, LoadError> {
    clear(load.address)?;
    fill(load, batch, storage)
}

pub(super) fn fill(load: &Load, batch: usize, storage: Storage) -> Result<Report, LoadError> {
    assert!(batch > 0, "batch must be positive");
    let payload = wire::stamped_payload(load.payload_bytes);
    let mut request = Vec::new();
    match storage {
        Storage::List => {
            begin(2 + batch, &mut request);
            arg(b"RPUSH", &mut request);
            arg(KEY, &mut request);
            for _ in 0..batch {
                arg(payload.as_bytes(), &mut request);
            }
        }
        Storage::Stream => {
            for _ in 0..batch {
                command(&[b"XADD", KEY, b"*", FIELD, payload.as_bytes()], &mut request);
            }
        }
    }
    let replies_per_batch = match storage {
        Storage::List => 1,
        Storage::Stream => batch,
    };
    let mut workload = Push { request, replies_per_batch, remaining: vec![0; load.connections] };
    run(&load.unpipelined(), &mut workload)
}

struct Push {
    request: Vec<u8>,
    replies_per_batch: usize,
    /// Replies still expected on each connection.
    remaining: Vec<usize>,
}

impl Workload for Push {
    type Protocol = Resp;

    fn begin(&mut self, slot: Slot, _: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.request);
        self.remaining[slot.connection] = self.replies_per_batch;
    }

    fn on_response(&mut self, connection: usize, reply: &Reply<'_>, _: &mut Vec<u8>) -> Step {
        // A failed write invalidates the measurement.
        if !matches!(reply, Reply::Integer(_) | Reply::Bulk(_)) {
            return Step::Fatal;
        }
        self.remaining[connection] -= 1;
        if self.remaining[connection] == 0 { Step::Finished(connection) } else { Step::Continued }
    }
}
