//! `GET /api/v1/ephemeral/pop`: leases messages, optionally waiting for them (long poll).

use core::fmt::NumBuffer;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use bytes::BytesMut;

use super::{group_name, partition_name, put_expires_at, queue_name, schema};
use crate::types::{Command, Delivered, Incarnation, Pop, Popped, Run};
use queen_api::openapi::{Doc, Tag};
use queen_api::timestamp::put_timestamp;
use queen_api::write_json::{escape, put, put_hex, put_number};
use queen_api::{Request, query_flag, query_values};
use queen_types::limits;
use queen_types::{GroupName, RequestError};

const KEYS: [&str; 10] = [
    "queue",
    "partition",
    "batch",
    "wait",
    "timeout",
    "group",
    "autoAck",
    "commitOnDelivery",
    "gaps",
    "transient",
];

/// Decodes the query string. Numbers are clamped.
pub fn decode<'a>(request: &Request<'a>) -> Result<Command<'a>, RequestError> {
    parse_query(request.raw_query, request.pop_default_timeout_ms).map(Command::Pop)
}

fn parse_query(query: &[u8], default_timeout_ms: u64) -> Result<Pop<'_>, RequestError> {
    let [
        queue,
        partition,
        batch,
        wait,
        timeout,
        group,
        auto_ack,
        commit_on_delivery,
        gaps,
        transient,
    ] = query_values(query, KEYS).map_err(RequestError::bad_request)?;
    let queue = queue.ok_or_else(|| RequestError::bad_request("queue is required"))?;
    let batch = clamped_param("batch", batch.as_deref(), 1..=limits::BATCH_ITEMS_MAX as u64)?;
    let timeout = clamped_param("timeout", timeout.as_deref(), 0..=limits::POP_WAIT_MS_MAX)?;
    let timeout_ms = timeout.unwrap_or(default_timeout_ms);
    Ok(Pop {
        queue: queue_name(queue)?,
        partition: partition_name(partition)?,
        group: group_name(group)?.unwrap_or(GroupName::QUEUE_MODE),
        batch: batch.unwrap_or(1) as u32,
        wait_ms: (flag("wait", wait.as_deref())? && timeout_ms > 0).then_some(timeout_ms),
        since: None,
        auto_ack: flag("autoAck", auto_ack.as_deref())?
            | flag("commitOnDelivery", commit_on_delivery.as_deref())?,
        gaps: flag("gaps", gaps.as_deref())?,
        transient: flag("transient", transient.as_deref())?,
    })
}

/// Parses a boolean parameter. An empty value counts as absent.
#[inline(always)]
fn flag(key: &str, text: Option<&str>) -> Result<bool, RequestError> {
    match text {
        None | Some("" | "false") => Ok(false),
        Some("true") => Ok(true),
        text => query_flag(key, text).map_err(RequestError::bad_request),
    }
}

/// Estimates the length of the response, including its head.
pub(super) fn response_bytes(popped: &Popped) -> usize {
    const HEAD_BYTES: usize = 256;
    HEAD_BYTES + popped.messages.response_bytes()
}

pub(super) fn write_body(popped: &Popped, out: &mut BytesMut) {
    put(out, "{");
    write_members(popped, out);
}

/// Appends the body without its opening brace.
#[inline(always)]
pub(super) fn write_members(popped: &Popped, out: &mut BytesMut) {
    put(out, "\"queue\":\"");
    put(out, &escape(&popped.queue));
    put(out, "\",\"messages\":[");
    for (index, runs) in popped.messages.runs().chunk_by(has_same_metadata).enumerate() {
        if index > 0 {
            put(out, ",");
        }
        put_messages(popped.incarnation, runs, out);
    }
    if popped.gap {
        put(out, "],\"gap\":true}");
    } else {
        put(out, "]}");
    }
}

/// Appends messages that have the same metadata.
#[inline(always)]
fn put_messages(incarnation: Incarnation, runs: &[Delivered<Run>], out: &mut BytesMut) {
    let (start, first) = (out.len(), &runs[0]);
    let partition = escape(&first.partition);
    // The id is `e:<incarnation>:<partition>:<sequence>`; see `MessageId`.
    put(out, "{\"id\":\"e:");
    put_hex(out, incarnation.0);
    put(out, ":");
    put(out, &partition);
    put(out, ":");
    let digits_start = out.len() - start;
    put_number(out, first.sequence);
    let digits = digits_start..out.len() - start;
    put_metadata(first, &partition, out);
    let has_others = runs.len() > 1 || first.payload.count() > 1;
    let mut envelope = has_others.then(|| Envelope::new(&out[start..], digits, first.sequence));
    let mut is_first = true;
    for run in runs {
        for (payload, sequence) in run.payload.iter().zip(run.sequence..) {
            if !std::mem::take(&mut is_first)
                && let Some(envelope) = &mut envelope
            {
                out.extend_from_slice(envelope.of(sequence));
            }
            out.extend_from_slice(payload);
        }
    }
    put(out, "}");
}

/// The text between two payloads. Copying it is much cheaper than formatting it again.
struct Envelope {
    text: Vec<u8>,
    /// The place of `sequence` in `text`.
    digits: Range<usize>,
    sequence: u64,
}

impl Envelope {
    /// `start` is the text of a message up to its payload.
    fn new(start: &[u8], digits: Range<usize>, sequence: u64) -> Envelope {
        const END: &[u8] = b"},";
        let digits = END.len() + digits.start..END.len() + digits.end;
        Envelope { text: [END, start].concat(), digits, sequence }
    }

    #[inline]
    fn of(&mut self, sequence: u64) -> &[u8] {
        let is_next = sequence == std::mem::replace(&mut self.sequence, sequence) + 1;
        match &mut self.text[self.digits.end - 1] {
            digit @ ..b'9' if is_next => *digit += 1,
            _ => self.write_digits(),
        }
        &self.text
    }

    fn write_digits(&mut self) {
        let mut buffer = NumBuffer::new();
        let digits = self.sequence.format_into(&mut buffer).as_bytes();
        if digits.len() != self.digits.len() {
            self.text.splice(self.digits.clone(), digits.iter().copied());
            self.digits.end = self.digits.start + digits.len();
        }
        self.text[self.digits.clone()].copy_from_slice(digits);
    }
}

/// Whether two messages have the same JSON, apart from their sequence numbers and payloads.
fn has_same_metadata(left: &Delivered<Run>, right: &Delivered<Run>) -> bool {
    let key = |message: &Delivered<Run>| {
        (message.pushed.time().to_unix_us() / 1_000, message.expires_at, message.attempts)
    };
    key(left) == key(right) && Arc::ptr_eq(&left.partition, &right.partition)
}

/// Appends everything between a message's sequence number and its payload.
fn put_metadata(message: &Delivered<Run>, escaped_partition: &str, out: &mut BytesMut) {
    put(out, "\",\"partition\":\"");
    put(out, escaped_partition);
    put(out, "\",\"createdAt\":");
    put_timestamp(out, message.pushed.time().to_unix_us());
    put_expires_at(out, message.expires_at);
    put(out, ",\"attempts\":");
    put_number(out, u64::from(message.attempts));
    put(out, ",\"payload\":");
}

/// Parses and clamps a decimal integer of any size. An empty value counts as absent.
pub fn clamped_param(
    key: &str,
    text: Option<&str>,
    range: RangeInclusive<u64>,
) -> Result<Option<u64>, RequestError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(RequestError::bad_request(format!("{key} must be a whole number")));
    }
    let number = if text.starts_with('-') { 0 } else { digits.parse().unwrap_or(u64::MAX) };
    Ok(Some(number.clamp(*range.start(), *range.end())))
}

pub const DOC: Doc = Doc::new(Tag::Ephemeral, "Pop ephemeral messages")
    .bounds(
        "At most 10,000 messages, within `QUEEN_RESPONSE_BUFFER_BYTES`, and a wait of 300 s. \
         Its partition, group and leases count as overhead, and so does its wait with tenancy.",
    )
    .query::<schema::EphemeralPop>()
    .returns::<schema::EphemeralPopped>();

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::bad_request_text;

    #[test]
    fn envelope_has_each_sequence_number() {
        let mut envelope = Envelope::new(b"<7>", 1..2, 7);
        for sequence in (8..1_200).chain([5, 99_999, 100_000, 3, 4, 6]) {
            assert_eq!(envelope.of(sequence), format!("}},<{sequence}>").as_bytes());
        }
    }

    #[test]
    fn integers_are_clamped() {
        for (text, expected) in [
            ("5", Some(5)),
            ("005", Some(5)),
            ("+5", Some(5)),
            ("0", Some(1)),
            ("-5", Some(1)),
            ("-99999999999999999999999999", Some(1)),
            ("11", Some(10)),
            ("99999999999999999999999999", Some(10)),
            ("", None),
            ("-", None),
            (" 5", None),
            ("5.0", None),
            ("1e1", None),
            ("five", None),
        ] {
            assert_eq!(
                clamped_param("batch", Some(text), 1..=10).ok().flatten(),
                expected,
                "{text}"
            );
        }
    }

    fn pop(query: &str) -> Result<Pop<'_>, RequestError> {
        parse_query(query.as_bytes(), 30_000)
    }

    #[test]
    fn parameters_have_defaults() {
        let pop = pop("queue=inbox").unwrap();
        assert_eq!(pop.queue.as_str(), "inbox");
        assert_eq!(pop.partition, None);
        assert_eq!(pop.group.as_str(), "__QUEUE_MODE__");
        assert_eq!((pop.batch, pop.wait_ms, pop.auto_ack), (1, None, false));
    }

    #[test]
    fn decodes_all_parameters() {
        for query in [
            "queue=a%20b&partition=p%2F1&batch=10&wait=true&timeout=2000&group=g%26h&autoAck=true",
            "autoAck=1&group=g%26h&timeout=2000&wait=1&batch=10&partition=p/1&queue=a+b",
            "queue=a+b&partition=p/1&batch=10&wait=true&timeout=2000&group=g%26h&commitOnDelivery=true",
        ] {
            let pop = pop(query).unwrap();
            assert_eq!(pop.queue.as_str(), "a b");
            assert_eq!(pop.partition.unwrap().as_str(), "p/1");
            assert_eq!(pop.group.as_str(), "g&h");
            assert_eq!((pop.batch, pop.wait_ms, pop.auto_ack), (10, Some(2_000), true));
        }
    }

    #[test]
    fn pop_values_are_clamped() {
        let batch = |value: &str| pop(&format!("queue=q&batch={value}")).map(|pop| pop.batch);
        assert_eq!(batch("0"), Ok(1));
        assert_eq!(batch("-7"), Ok(1));
        assert_eq!(batch("10001"), Ok(10_000));
        assert_eq!(batch("99999999999999999999999"), Ok(10_000));
        assert!(batch("many").is_err());
        assert_eq!(batch(""), Ok(1));
        let wait = |value: &str| pop(&format!("queue=q&wait=true{value}")).map(|pop| pop.wait_ms);
        assert_eq!(wait(""), Ok(Some(30_000)));
        assert!(wait("&timeout=soon").is_err());
        assert_eq!(wait("&timeout=300001"), Ok(Some(300_000)));
        assert_eq!(wait("&timeout=99999999999999999999999"), Ok(Some(300_000)));
        assert_eq!(wait("&timeout=0"), Ok(None));
        assert_eq!(wait("&timeout=-1"), Ok(None));
        for value in ["false", "FALSE", "no", "", "0"] {
            let query = format!("queue=q&wait={value}&autoAck={value}&commitOnDelivery={value}");
            let pop = pop(&query).unwrap();
            assert_eq!((pop.wait_ms, pop.auto_ack), (None, false), "{value}");
        }
        let empty = pop("queue=q&partition=&group=").unwrap();
        assert_eq!(empty.partition, None);
        assert_eq!(empty.group.as_str(), "__QUEUE_MODE__");
    }

    #[test]
    fn malformed_pops() {
        for (query, part) in [
            ("", "queue is required"),
            ("queue=", "queue must not be empty"),
            ("queue=a%01", "queue must not contain control"),
            ("queue=q&partition=%0a", "partition must not"),
            ("queue=q&group=%0a", "group must not"),
            ("queue=q&batch=%zz", "the query is malformed"),
            ("queue=%ff", "the query is malformed"),
            ("queue=q&queue=q", "the query has queue more than once"),
            ("queue=q&timeout=1&timeout=2", "the query has timeout more than once"),
        ] {
            let text = bad_request_text(pop(query).map(|pop| panic!("{pop:?}")).unwrap_err());
            assert!(text.contains(part), "{query}: {text}");
        }
    }
}
