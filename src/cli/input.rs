//! Reads the payloads of `push` and `publish` from standard input, one JSON value for each line.

use std::io::{self, BufRead, BufReader, Read};
use std::time::{Duration, Instant};

use queen_api::nesting::is_deeper_than;
use queen_types::limits::NESTING_MAX;
use queen_wire::text;
use rustix::event::PollFlags;
use serde::de::IgnoredAny;

use super::json::Json;
use super::signals::{Signals, poll_once};
use super::{CliError, CliResult, args};

const BATCH_MESSAGES: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;
/// How long a batch waits for more lines. A fast writer refills the pipe within this time.
const LINGER: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Batch {
    pub payloads: Vec<Json>,
    /// The line of each payload, counted from 1.
    pub line_numbers: Vec<u64>,
}

pub(super) struct JsonLines<'a> {
    input: BufReader<Input<'a>>,
    /// The start of a line whose end has not arrived.
    line: Vec<u8>,
    line_number: u64,
    line_bytes_max: usize,
    is_ended: bool,
}

impl JsonLines<'_> {
    /// `line_bytes_max` is the broker's limit for a request body.
    pub(super) fn new(signals: &Signals, line_bytes_max: usize) -> JsonLines<'_> {
        let input = BufReader::with_capacity(BATCH_BYTES, Input(signals));
        JsonLines { input, line: Vec::new(), line_number: 0, line_bytes_max, is_ended: false }
    }

    /// Waits for a payload, and adds the following ones until the batch is full or the input
    /// pauses, even within a line. Returns `None` at the end of the input.
    pub(super) fn next_batch(&mut self) -> CliResult<Option<Batch>> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        let mut send_at = None;
        while !self.is_ended && batch.payloads.len() < BATCH_MESSAGES && bytes < BATCH_BYTES {
            if !batch.payloads.is_empty() && self.input.buffer().is_empty() {
                let send_at = send_at.get_or_insert_with(|| Instant::now() + LINGER);
                let linger = send_at.saturating_duration_since(Instant::now());
                if !poll_once(io::stdin(), PollFlags::IN, linger)? {
                    break;
                }
            }
            if let Some(payload) = self.read_once()? {
                bytes += payload.get().len();
                batch.payloads.push(payload);
                batch.line_numbers.push(self.line_number);
            }
        }
        Ok((!batch.payloads.is_empty()).then_some(batch))
    }

    /// Makes at most one `read` call. Returns a payload if a line is complete and not blank.
    fn read_once(&mut self) -> CliResult<Option<Json>> {
        let count = self.input.fill_buf()?.read_until(b'\n', &mut self.line)?;
        self.input.consume(count);
        if self.line.len() > self.line_bytes_max {
            return Err(CliError::Usage(format!(
                "line {} is too large: the limit is {} bytes; shorten it, or raise the broker's \
                 QUEEN_MAX_BODY_BYTES",
                self.line_number + 1,
                self.line_bytes_max
            )));
        }
        self.is_ended = count == 0;
        if !self.is_ended && !self.line.ends_with(b"\n") {
            return Ok(None);
        }
        self.line_number += 1;
        let payload = parse(&self.line);
        self.line.clear();
        payload
            .map_err(|problem| CliError::Usage(format!("line {} is {problem}", self.line_number)))
    }
}

/// The error completes "line 7 is".
fn parse(line: &[u8]) -> Result<Option<Json>, String> {
    let line = text::decode(line).map_err(|error| error.to_string())?;
    let value = line.trim();
    if value.is_empty() {
        return Ok(None);
    }
    // The broker would name the message's position in a request instead of its line.
    if is_deeper_than(value, NESTING_MAX) {
        return Err(format!("nested deeper than {NESTING_MAX} levels"));
    }
    serde_json::from_str(value).map(Some).map_err(|error| {
        let first = serde_json::Deserializer::from_str(value).into_iter::<IgnoredAny>().next();
        let is_malformed = matches!(first, Some(Err(error)) if !error.is_eof());
        // Unquoted text can begin with a value, as in `404 Not Found`.
        if is_malformed || !value.starts_with(['{', '[']) {
            return args::not_json(with_column(&error, line));
        }
        "not exactly one JSON value; write one value for each line, as `jq -c` does".to_owned()
    })
}

/// Replaces the parser's position, which is in bytes of the trimmed line, with a column of `line`.
fn with_column(error: &serde_json::Error, line: &str) -> String {
    let message = error.to_string();
    let (problem, _) = message.rsplit_once(" at line ").unwrap_or((&message, ""));
    let end = line.len() - line.trim_start().len() + error.column();
    let column = line.char_indices().take_while(|(start, _)| *start < end).count();
    format!("{problem} at column {column}")
}

/// Standard input, whose reads fail after a signal.
struct Input<'a>(&'a Signals);

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.wait_until_ready(io::stdin(), PollFlags::IN)?;
        Ok(rustix::io::read(io::stdin(), buffer)?)
    }
}
