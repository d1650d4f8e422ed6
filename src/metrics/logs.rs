//! Logging setup: one text or JSON record per event on stderr.
//!
//! Only one thread writes to stderr, because that blocks when its reader stalls. The others queue their
//! lines, or drop them if the queue is full. `tracing-appender` does the same, but limits lines instead
//! of bytes, and prints to stdout, which is often the same pipe, if its last flush times out.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use tracing_subscriber::EnvFilter;

const QUEUED_BYTES_MAX: usize = 1 << 20;
/// How long an exiting process waits for stderr.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// A line, and a sender that is dropped once it has been written.
type Entry = (Vec<u8>, Option<mpsc::Sender<()>>);

static QUEUE: LazyLock<mpsc::Sender<Entry>> = LazyLock::new(|| {
    let (sender, receiver) = mpsc::channel();
    // Without the thread, sending fails.
    let _ = thread::Builder::new().name("log".into()).spawn(|| write_lines(receiver));
    sender
});

fn write_lines(entries: mpsc::Receiver<Entry>) {
    let mut reported = 0;
    for (line, _written) in entries {
        let is_written = io::stderr().write_all(&line).is_ok();
        DROPPED_LINES.fetch_add((!is_written).into(), Relaxed);
        let is_last = QUEUED_BYTES.fetch_sub(line.len(), Relaxed) == line.len();
        if is_written && is_last && dropped_log_lines() > reported {
            let lines = dropped_log_lines() - reported;
            reported += lines;
            tracing::warn!(lines, "dropped log lines, because standard error was not being read");
        }
    }
}

/// The logger writes each event with one call.
struct QueueWriter;

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let add = |bytes| (bytes < QUEUED_BYTES_MAX).then_some(bytes + line.len());
        if QUEUED_BYTES.try_update(Relaxed, Relaxed, add).is_err()
            || QUEUE.send((line.to_vec(), None)).is_err()
        {
            DROPPED_LINES.fetch_add(1, Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The lines that did not fit in the queue, or that stderr has refused.
pub fn dropped_log_lines() -> u64 {
    DROPPED_LINES.load(Relaxed)
}

/// Writes the queued lines and then `last_text`, even if the queue is full. Must precede the exit of the
/// process, and gives up after two seconds.
pub fn finish_logging(last_text: &str) {
    let (sender, written) = mpsc::channel();
    QUEUED_BYTES.fetch_add(last_text.len(), Relaxed);
    if QUEUE.send((last_text.into(), Some(sender))).is_err() {
        let _ = io::stderr().write_all(last_text.as_bytes());
    }
    let _ = written.recv_timeout(FLUSH_TIMEOUT);
}

/// Installs the global logger. `filter` uses `RUST_LOG` syntax, for example
/// `info,queen_net=debug`; an empty filter means `info`.
///
/// # Errors
/// The filter is invalid or a logger is already installed.
pub fn init_logging(filter: &str, as_json: bool) -> Result<(), String> {
    let filter = EnvFilter::builder()
        .parse(if filter.trim().is_empty() { "info" } else { filter })
        .map_err(|err| format!("invalid log filter {filter:?}: {err}"))?;
    // A thread inherits the CPU affinity of its parent, so this must not wait for a shard's first line.
    LazyLock::force(&QUEUE);
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| QueueWriter)
        .with_ansi(io::stderr().is_terminal())
        .with_target(false)
        // These would be reported with `eprintln!`, which can block or panic.
        .log_internal_errors(false);
    let started = if as_json {
        logs.json().flatten_event(true).try_init()
    } else {
        logs.compact().try_init()
    };
    started.map_err(|err| format!("cannot initialize logging: {err}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filter_is_an_error() {
        let err = init_logging("queen=loud", false).unwrap_err();
        assert!(err.contains("queen=loud"), "{err}");
    }
}
