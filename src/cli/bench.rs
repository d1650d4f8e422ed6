//! The `bench` command: measures push, pop and ack throughput and latency on temporary queues, as a
//! quick check of a deployment. `loadtest/` has the precise load generator.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use serde_json::{Value, json};
use uuid::Uuid;

use super::args::BenchArgs;
use super::client::Client;
use super::signals::Signals;
use super::{CliResult, output};

const OPERATIONS: [&str; 3] = ["push", "pop", "ack"];
/// The broker deletes the queues of a killed run after this time.
const QUEUE_EXPIRES_MS: u64 = 60_000;

pub(super) fn run(client: &Client, args: &BenchArgs) -> CliResult {
    let progress =
        output::progress("{wide_bar} {human_pos}/{human_len} messages, {eta} left", args.messages);
    let signals = Signals::catch()?;
    let unsent = AtomicU64::new(args.messages);
    let connection = || -> CliResult<_> {
        let client = Client::new(client.options.clone());
        let queue = format!("bench-{}", Uuid::new_v4());
        create_queue(&client, &queue)?;
        let started = Instant::now();
        let latencies = cycle(&client, &queue, args, &unsent, &progress, &signals);
        let elapsed = started.elapsed();
        let deleted = client.delete(&client.queue_path(&queue));
        latencies.and_then(|latencies| deleted.map(|_| (latencies, elapsed)))
    };
    let results = thread::scope(|scope| {
        let threads = Vec::from_iter((0..args.connections).map(|_| scope.spawn(connection)));
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a panic aborts"))
            .collect::<CliResult<Vec<_>>>()
    })?;
    let elapsed = results.iter().map(|(_, elapsed)| *elapsed).max().unwrap_or_default();
    let rate = (progress.position() as f64 / elapsed.as_secs_f64()) as u64;
    drop(progress);
    let rows = OPERATIONS.iter().enumerate().map(|(index, operation)| {
        let total: Histogram<u64> =
            results.iter().map(|(latencies, _)| latencies[index].clone()).sum();
        let [p50, p99] = [0.5, 0.99].map(|quantile| total.value_at_quantile(quantile));
        json!({"operation": operation, "messagesPerSecond": rate, "p50Us": p50, "p99Us": p99})
    });
    let columns = [
        ("OPERATION", "/operation"),
        ("MESSAGES/S", "/messagesPerSecond"),
        ("P50 (US)", "/p50Us"),
        ("P99 (US)", "/p99Us"),
    ];
    output::rows(&client.options, &Vec::from_iter(rows), &columns)
}

fn create_queue(client: &Client, queue: &str) -> CliResult {
    let path = if client.options.ephemeral { "ephemeral/configure" } else { "configure" };
    let body = json!({"queue": queue, "options": {"queueExpiresMs": QUEUE_EXPIRES_MS}});
    client.post(path, body).map(drop::<Value>)
}

/// Pushes, pops and acks batches. Returns one latency histogram per operation, in microseconds.
fn cycle(
    client: &Client,
    queue: &str,
    args: &BenchArgs,
    unsent: &AtomicU64,
    progress: &ProgressBar,
    signals: &Signals,
) -> CliResult<[Histogram<u64>; 3]> {
    let payload =
        serde_json::value::to_raw_value(&"x".repeat(args.payload_bytes.saturating_sub(2).into()))?;
    let batch = vec![payload; args.batch as usize];
    let mut latencies = OPERATIONS.map(|_| Histogram::new(2).expect("a valid precision"));
    let mut started = Instant::now();
    let mut record = |operation: usize| {
        latencies[operation] +=
            std::mem::replace(&mut started, Instant::now()).elapsed().as_micros() as u64
    };
    let take_batch = |left: u64| (left > 0).then(|| left.saturating_sub(args.batch));
    while !signals.interrupted() {
        let Ok(left) = unsent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take_batch) else {
            break;
        };
        let batch = &batch[..left.min(args.batch) as usize];
        client.push(queue, "Default", batch, false)?;
        record(0);
        let messages = client.pop(queue, "bench", batch.len(), Duration::ZERO)?;
        record(1);
        client.ack(queue, "bench", &messages, "completed")?;
        record(2);
        progress.inc(messages.len() as u64);
    }
    Ok(latencies)
}
