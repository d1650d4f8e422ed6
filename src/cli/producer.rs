//! Sends the messages of `push`, `publish` and `bench`, in requests that fit the broker's limits.

use std::slice;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::client::{Client, Failure};
use super::input::{Batch, JsonLines};
use super::json::{Json, elements};
use super::signals::Signals;
use super::{CliError, CliResult, output};

/// The maximum of `QUEEN_MAX_BODY_BYTES`. It applies if the broker does not report its setting.
const BODY_BYTES_MAX: usize = 1 << 30;
/// At least the bytes of a request with one message, besides its target and its payload.
const SYNTAX_BYTES: usize = 32;

/// Where a message goes within its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination<'a> {
    Partition(&'a str),
    /// The current subscribers of a topic. The message is not stored.
    Subscribers,
}

pub(super) struct Producer<'a> {
    client: &'a Client,
    queue: &'a str,
    destination: Destination<'a>,
    /// The JSON members that name the queue and the destination.
    target: String,
}

impl<'a> Producer<'a> {
    pub(super) fn new(client: &'a Client, queue: &'a str, destination: Destination<'a>) -> Self {
        let target = match destination {
            Destination::Partition(name) => {
                format!(r#""queue":{},"partition":{},"#, json!(queue), json!(name))
            }
            Destination::Subscribers => format!(r#""queue":{},"publish":true,"#, json!(queue)),
        };
        Producer { client, queue, destination, target }
    }

    /// Sends one request. Returns the number of messages that the broker has only spooled.
    pub(super) fn send(&self, payloads: &[Json]) -> Result<usize, Failure> {
        let target = &self.target;
        let items = |prefix: &str| {
            let items =
                payloads.iter().map(|payload| format!(r#"{{{prefix}"payload":{payload}}}"#));
            Vec::from_iter(items).join(",")
        };
        let (path, body) =
            if self.client.options.ephemeral || self.destination == Destination::Subscribers {
                ("ephemeral/push", format!(r#"{{{target}"messages":[{}]}}"#, items("")))
            } else {
                ("push", format!(r#"{{"items":[{}]}}"#, items(target)))
            };
        let response: Value = self.client.try_call("POST", path, body)?;
        Ok(elements(&response).iter().filter(|result| result["status"] == "buffered").count())
    }

    /// An error is left for the first push to report.
    fn body_bytes_max(&self) -> usize {
        let health: Value = self.client.get("/health").unwrap_or_default();
        health["maxBodyBytes"].as_u64().map_or(BODY_BYTES_MAX, |bytes| bytes as usize)
    }
}

/// Sends `payload` or, without one, the lines of standard input, and prints their number.
pub(super) fn send_input(
    producer: &Producer<'_>,
    payload: Option<&Json>,
    signals: &Signals,
) -> CliResult {
    let progress = output::progress("{spinner} {human_pos} messages, {per_sec}", 0);
    let mut transfer = Transfer { producer, signals, progress, spooled: 0 };
    let result = match payload {
        Some(payload) => transfer.send(slice::from_ref(payload)).map_err(|failure| failure.error),
        None => transfer.send_lines(),
    };
    // After an error, the count shows where to resume.
    let (sent, spooled) = (transfer.progress.position(), transfer.spooled);
    drop(transfer);
    if spooled > 0 {
        let messages = output::count(spooled, "message");
        output::warn(format!(
            "warning: the broker spooled {messages}, which consumers cannot see yet; see `queen status`"
        ));
    }
    let Producer { client, queue, destination, .. } = producer;
    let verb = if *destination == Destination::Subscribers { "Published" } else { "Pushed" };
    let sentence = format!("{verb} {} to {queue}.", output::count(sent, "message"));
    result.and(output::result(&client.options, &json!({verb.to_lowercase(): sent}), &sentence))
}

/// Counts the messages that one command has sent.
struct Transfer<'a> {
    producer: &'a Producer<'a>,
    signals: &'a Signals,
    progress: ProgressBar,
    spooled: u64,
}

impl Transfer<'_> {
    fn send(&mut self, payloads: &[Json]) -> Result<(), Failure> {
        self.signals.check()?;
        self.spooled += self.producer.send(payloads)? as u64;
        self.progress.inc(payloads.len() as u64);
        Ok(())
    }

    /// Repeats messages only after a rejection that had no effect, so none arrives twice.
    fn send_lines(&mut self) -> CliResult {
        let body_bytes_max = self.producer.body_bytes_max();
        let mut size = RequestSize::new(body_bytes_max, self.producer.target.len() + SYNTAX_BYTES);
        let mut lines = JsonLines::new(self.signals, body_bytes_max);
        while let Some(Batch { payloads, line_numbers }) = lines.next_batch()? {
            let mut sent = 0;
            while sent < payloads.len() {
                let request = size.first_request(&payloads[sent..]);
                match self.send(request) {
                    Ok(()) => sent += request.len(),
                    Err(Failure { error, is_too_large: false }) => return Err(error),
                    Err(_) if request.len() > 1 => size.shrink_below(request),
                    Err(Failure { error, .. }) => return Err(at_line(line_numbers[sent], error)),
                }
            }
        }
        Ok(())
    }
}

fn at_line(number: u64, mut error: CliError) -> CliError {
    if let CliError::Usage(text) | CliError::Overloaded(text) = &mut error {
        *text = format!("line {number} is too large: {text}");
    }
    error
}

/// Decides how many messages go into a request.
///
/// The broker rejects a request that would not fit its empty queue, either for its number of
/// messages or for its bytes. A later request must stay within half of one of the two, which finds
/// the limit in a few attempts, and does not let one large message shrink all further requests.
struct RequestSize {
    body_bytes_max: usize,
    /// The most that a message adds to the body, besides its payload.
    overhead_bytes: usize,
    messages: usize,
    bytes: usize,
}

impl RequestSize {
    fn new(body_bytes_max: usize, overhead_bytes: usize) -> RequestSize {
        RequestSize { body_bytes_max, overhead_bytes, messages: usize::MAX, bytes: usize::MAX }
    }

    fn bytes_of(&self, payload: &Json) -> usize {
        payload.get().len() + self.overhead_bytes
    }

    /// Returns the leading payloads that fit, and at least one.
    fn first_request<'a>(&self, payloads: &'a [Json]) -> &'a [Json] {
        let mut bytes = 0;
        let fitting = payloads.iter().enumerate().take_while(|&(index, payload)| {
            bytes += self.bytes_of(payload);
            bytes <= self.body_bytes_max && (index < self.messages || bytes <= self.bytes)
        });
        &payloads[..fitting.count().max(1)]
    }

    fn shrink_below(&mut self, rejected: &[Json]) {
        let bytes: usize = rejected.iter().map(|payload| self.bytes_of(payload)).sum();
        self.messages = self.messages.min(rejected.len() / 2);
        self.bytes = self.bytes.min(bytes / 2);
    }
}
