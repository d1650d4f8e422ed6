//! Writes a batch to standard output, and counts the lines that have left the pipe.
//!
//! A reader such as `head` takes the whole content of a pipe, and discards the lines that it does
//! not need. So a line is written to a pipe only once that is empty.

use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::event::PollFlags;
use rustix::fs::{FileType, fstat};
use rustix::io::{Errno, ioctl_fionread};

use crate::signals::{Signals, poll_once};

/// `PIPE_BUF`: a pipe that is ready accepts this much without blocking, and in one piece.
const WRITE_BYTES_MAX: usize = 4_096;
/// No event reports that a pipe is empty, so it is checked at intervals between these two. Until
/// the shorter one has passed, it is checked without sleeping, which a fast reader would wait for.
const CHECK_INTERVAL_MIN: Duration = Duration::from_micros(50);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(20);

pub(super) struct Lines {
    text: Vec<u8>,
    /// The offset in `text` after each line.
    ends: Vec<usize>,
    written_bytes: usize,
    /// Any other output counts as read once it is written.
    is_pipe: bool,
}

impl Lines {
    pub(super) fn new(lines: Vec<String>) -> io::Result<Lines> {
        let mut text = Vec::new();
        let mut ends = Vec::with_capacity(lines.len());
        for line in lines {
            text.extend_from_slice(line.as_bytes());
            text.push(b'\n');
            ends.push(text.len());
        }
        let is_pipe = FileType::from_raw_mode(fstat(io::stdout())?.st_mode) == FileType::Fifo;
        Ok(Lines { text, ends, written_bytes: 0, is_pipe })
    }

    /// Returns when all lines have been written and read, or at `deadline`. Fails if the reader
    /// exits first, or a signal has arrived.
    pub(super) fn write_until(&mut self, deadline: Instant, signals: &Signals) -> io::Result<()> {
        self.write_while(deadline, || signals.check())
    }

    /// Like [`Self::write_until`], but only completes a line that has been written in part.
    pub(super) fn finish_line(&mut self, deadline: Instant) -> io::Result<()> {
        let mut boundaries = [0].iter().chain(&self.ends);
        let end = boundaries.find(|&&end| end >= self.written_bytes);
        self.text.truncate(*end.expect("the text ends with a line"));
        self.write_while(deadline, || Ok(()))
    }

    fn write_while(
        &mut self,
        deadline: Instant,
        check: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        check()?;
        while self.written_bytes < self.text.len() {
            if self.is_pipe && self.is_between_lines() && !self.wait_for_reader(deadline)? {
                return Ok(());
            }
            let timeout = deadline.saturating_duration_since(Instant::now());
            if timeout.is_zero() || !poll_once(io::stdout(), PollFlags::OUT, timeout)? {
                return Ok(());
            }
            check()?;
            match rustix::io::write(io::stdout(), self.next_chunk()) {
                Ok(count) => self.written_bytes += count,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.wait_for_reader(deadline).map(drop)
    }

    fn is_between_lines(&self) -> bool {
        self.written_bytes == 0 || self.ends.binary_search(&self.written_bytes).is_ok()
    }

    /// A chunk ends with a line if possible, so that several commands can write to one output.
    fn next_chunk(&self) -> &[u8] {
        let rest = &self.text[self.written_bytes..];
        let chunk = &rest[..rest.len().min(WRITE_BYTES_MAX)];
        let is_newline = |&byte: &u8| byte == b'\n';
        let last = if self.is_pipe {
            chunk.iter().position(is_newline)
        } else {
            chunk.iter().rposition(is_newline)
        };
        last.map_or(chunk, |last| &chunk[..=last])
    }

    /// Returns true when the pipe is empty, or false at `deadline`. Fails if the reader exits first.
    fn wait_for_reader(&self, deadline: Instant) -> io::Result<bool> {
        let started = Instant::now();
        while self.unread_bytes()? > 0 {
            let now = Instant::now();
            if now >= deadline {
                return Ok(false);
            }
            let waited = now - started;
            if waited < CHECK_INTERVAL_MIN {
                thread::yield_now();
            } else {
                check_open((waited / 8).clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX))?;
            }
        }
        Ok(true)
    }

    /// The number of whole lines that have been read. The output of another writer in the same
    /// pipe can make it too low, but never too high.
    pub(super) fn count_read(&self) -> io::Result<usize> {
        let read_bytes = self.written_bytes.saturating_sub(self.unread_bytes()?);
        Ok(self.ends.partition_point(|&end| end <= read_bytes))
    }

    /// This also works after the reader has closed the pipe.
    fn unread_bytes(&self) -> io::Result<usize> {
        Ok(if self.is_pipe { ioctl_fionread(io::stdout())? as usize } else { 0 })
    }
}

/// Waits for `duration`, and fails as soon as the reader has exited.
pub(super) fn check_open(duration: Duration) -> io::Result<()> {
    // Without requested events, `poll` reports only an error or a hangup.
    if poll_once(io::stdout(), PollFlags::empty(), duration)? {
        return Err(io::ErrorKind::BrokenPipe.into());
    }
    Ok(())
}
