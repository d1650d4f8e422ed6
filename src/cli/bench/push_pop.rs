//! The `push-pop` workload, which runs on one blocking HTTP connection per thread.

use std::time::Instant;

use super::TIMEOUT;
use super::measurements::Failure;
use super::worker::{Worker, sleep_towards};
use crate::client::Client;
use crate::producer::{Destination, Producer};
use crate::{CliError, CliResult};

const GROUP: &str = "bench";

pub(super) fn run(client: &Client, worker: &mut Worker<'_>, queues: &[String]) {
    worker.run.ready.wait();
    worker.start();
    for queue in queues.iter().cycle() {
        let Some(due) = worker.next_due() else {
            break;
        };
        if let Err(error) = transfer_batch(client, worker, queue, due) {
            // The content of the queue is now unknown, so later batches cannot be checked.
            worker.measurements.record_error(Failure::new("failed", error), 1);
            break;
        }
    }
    worker.stop();
}

/// Pushes a batch, pops it, compares the payloads and acks them.
fn transfer_batch(
    client: &Client,
    worker: &mut Worker<'_>,
    queue: &str,
    due: Instant,
) -> CliResult {
    let args = worker.run.args;
    let sequences = (worker.measurements.messages..).take(args.messages_per_operation());
    let batch = Vec::from_iter(sequences.map(|sequence| args.payload(sequence)));
    while worker.is_early(due) {
        sleep_towards(due);
    }
    let started = if args.rate.is_some() { due } else { Instant::now() };
    let producer = Producer::new(client, queue, Destination::Partition("Default"));
    producer.send(&batch).map_err(|failure| failure.error)?;
    worker.measurements.latencies_us[0] += started.elapsed().as_micros() as u64;
    let mut expected = &batch[..];
    while !expected.is_empty() {
        let started = Instant::now();
        let messages = client.pop(queue, GROUP, expected.len(), TIMEOUT)?;
        worker.measurements.latencies_us[1] += started.elapsed().as_micros() as u64;
        let popped = messages.iter().map(|message| {
            message.get("data").or(message.get("payload")).map(|payload| payload.get())
        });
        let pushed = expected.iter().take(messages.len()).map(|payload| Some(payload.get()));
        if messages.is_empty() || !popped.eq(pushed) {
            return Err(CliError::Failed("a pop did not return the pushed messages".to_owned()));
        }
        let started = Instant::now();
        client.ack(queue, GROUP, &messages, "completed")?;
        worker.measurements.latencies_us[2] += started.elapsed().as_micros() as u64;
        expected = &expected[messages.len()..];
    }
    worker.measurements.messages += batch.len() as u64;
    Ok(())
}
