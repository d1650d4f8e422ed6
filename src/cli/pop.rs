//! The `pop` command. It acknowledges the messages that it has written to standard output, and
//! releases the others when the reader exits or a signal arrives.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::args::PopArgs;
use super::client::Client;
use super::messages::{BATCH_MESSAGES, Message};
use super::signals::Signals;
use super::{CliError, CliResult};

/// The longest long poll. A signal is noticed only between requests.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// `PIPE_BUF`: a pipe that is ready accepts this much without blocking.
const WRITE_BYTES_MAX: usize = 4_096;

pub(super) fn run(client: &Client, args: &PopArgs, signals: &Signals) -> CliResult {
    let mut left = args.count;
    // Batches start small and double. One large batch would fill the pipe's buffer before a reader
    // such as `head` has exited, and all of it would count as written.
    let mut batch = 1;
    while left > 0 {
        let messages = receive(client, args, left.min(batch), signals)?;
        if messages.is_empty() {
            break;
        }
        deliver(client, args, &messages, signals)?;
        left = left.saturating_sub(messages.len());
        batch = BATCH_MESSAGES.min(batch * 2);
    }
    if left > 0 && left == args.count {
        return Err(CliError::NotFound("no messages".to_owned()));
    }
    Ok(())
}

/// Pops one batch, which is empty if no message arrives within `--wait`.
fn receive(
    client: &Client,
    args: &PopArgs,
    batch: usize,
    signals: &Signals,
) -> CliResult<Vec<Message>> {
    let started = Instant::now();
    loop {
        signals.check()?;
        check_output_open()?;
        let wait = args.wait.saturating_sub(started.elapsed());
        let messages = client.pop(&args.queue, &args.group, batch, wait.min(POLL_TIMEOUT))?;
        if !messages.is_empty() || started.elapsed() >= args.wait {
            return Ok(messages);
        }
    }
}

/// Writes messages until that fails, acknowledges those, and releases the rest.
fn deliver(client: &Client, args: &PopArgs, messages: &[Message], signals: &Signals) -> CliResult {
    let mut count = 0;
    let written = messages.iter().try_for_each(|message| {
        write_line(client.format(message)?, signals)?;
        count += 1;
        CliResult::Ok(())
    });
    let (completed, unwritten) = messages.split_at(count);
    let mut acked = Ok(());
    if !completed.is_empty() {
        acked = client.ack(&args.queue, &args.group, completed, "completed");
    }
    if !unwritten.is_empty() {
        // If this fails, the messages are delivered again when their lease expires.
        let _ = client.ack(&args.queue, &args.group, unwritten, "retry");
    }
    acked.and(written)
}

fn write_line(mut line: String, signals: &Signals) -> io::Result<()> {
    signals.check()?;
    line.push('\n');
    let mut stdout = io::stdout();
    for chunk in line.as_bytes().chunks(WRITE_BYTES_MAX) {
        signals.wait_until_ready(&stdout, PollFlags::OUT)?;
        stdout.write_all(chunk)?;
        stdout.flush()?;
    }
    Ok(())
}

/// Fails if the reader has exited, so that no message is leased in vain.
fn check_output_open() -> io::Result<()> {
    let stdout = io::stdout();
    // Without requested events, `poll` reports only an error or a hangup.
    let mut files = [PollFd::new(&stdout, PollFlags::empty())];
    match poll(&mut files, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })) {
        Ok(1) => Err(io::ErrorKind::BrokenPipe.into()),
        _ => Ok(()),
    }
}
