//! The `pop` command. It acknowledges the messages that the reader of standard output has taken,
//! and releases the others when the reader exits or a signal arrives.
//!
//! `consumer` sends the requests, and `lines` writes a batch and counts the lines that were read.

mod consumer;
mod lines;

use std::time::{Duration, Instant};

use self::consumer::Consumer;
use self::lines::Lines;
use super::args::PopArgs;
use super::client::Client;
use super::messages::Message;
use super::signals::Signals;
use super::{CliError, CliResult};

const BATCH_MESSAGES: usize = 1_000;
/// The time that the reader should need for a batch. Even if it slows down, that is within the
/// shortest lease, 1 s.
const BATCH_TIME: Duration = Duration::from_millis(250);
/// How often a batch that takes longer has its progress acknowledged and its lease checked.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// After a signal, the time for the reader to empty the pipe. A line that it reads later has been
/// released, and is delivered again.
const SIGNAL_GRACE: Duration = Duration::from_secs(1);

pub(super) fn run(client: &Client, args: &PopArgs, signals: &Signals) -> CliResult {
    let mut consumer = Consumer::new(client.options.clone(), args, signals);
    let mut left = args.count;
    // Batches start small, because the reader's rate is unknown.
    let mut batch = 1;
    while left > 0 {
        let messages = consumer.receive(left.min(batch))?;
        if messages.is_empty() {
            break;
        }
        let lines = messages.iter().map(|message| client.format(message));
        let lines = Lines::new(lines.collect::<CliResult<_>>()?)?;
        let read_time = deliver(&mut consumer, &messages, lines, signals)?;
        left = left.saturating_sub(messages.len());
        batch = next_batch(batch, read_time / messages.len() as u32);
    }
    if left > 0 && left == args.count {
        return Err(CliError::NotFound("no messages".to_owned()));
    }
    Ok(())
}

/// Doubles the batch, up to the number of lines that the reader takes in [`BATCH_TIME`].
fn next_batch(batch: usize, line_time: Duration) -> usize {
    let timely = BATCH_TIME.div_duration_f64(line_time) as usize;
    timely.min(batch * 2).clamp(1, BATCH_MESSAGES)
}

/// Writes the lines of `messages`, and returns the time until they were read. If that fails, it
/// releases the unread ones.
fn deliver(
    consumer: &mut Consumer<'_>,
    messages: &[Message],
    mut lines: Lines,
    signals: &Signals,
) -> CliResult<Duration> {
    let started = Instant::now();
    let mut acked = 0;
    loop {
        let mut written = lines.write_until(Instant::now() + PROGRESS_INTERVAL, signals);
        if signals.interrupted() {
            // The signal has precedence over an error.
            let _ = lines.finish_line(Instant::now() + SIGNAL_GRACE);
            written = signals.check();
        }
        let read_time = started.elapsed();
        let read = lines.count_read()?.max(acked);
        let result = consumer.complete(&messages[acked..read]).and(written.map_err(CliError::Io));
        acked = read;
        let unread = &messages[read..];
        if result.is_err() || unread.is_empty() {
            consumer.release(unread);
            return result.map(|()| read_time);
        }
        consumer.keep_leased(&unread[0]);
    }
}
