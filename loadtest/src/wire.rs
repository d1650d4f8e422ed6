//! Encodes ephemeral-queue requests as the Rust SDK sends them, and extracts fields from responses.
//!
//! To keep the generator cheap, there is no JSON parser and no escaping: names and ids must be safe
//! in JSON strings and URLs. Encoders append to `out`. A *stamp* is the scheduled send time in
//! nanoseconds, carried in the payload to measure delivery latency.

use std::io::Write;

use memchr::memmem;

/// Enough for any `u64`.
const STAMP_DIGITS: usize = 20;

/// The smallest payload that fits a stamp.
pub const PAYLOAD_BYTES_MIN: usize = br#"{"n":"","pad":""}"#.len() + STAMP_DIGITS;

pub const HEADERS: &str = "accept: */*\r\ncontent-type: application/json\r\nhost: localhost\r\n";

/// A pre-encoded push whose first stamp is updated in place.
#[derive(Clone, Debug)]
pub struct PushTemplate {
    bytes: Vec<u8>,
    stamp_at: usize,
}

impl PushTemplate {
    /// Encodes `batch` messages of `payload_bytes` each (at least [`PAYLOAD_BYTES_MIN`]).
    pub fn new(queue: &str, payload_bytes: usize, batch: usize) -> PushTemplate {
        let payload = stamped_payload(payload_bytes);
        let mut bytes = Vec::new();
        push_all(queue, &vec![payload.as_bytes(); batch], &mut bytes);
        PushTemplate::from_bytes(bytes)
    }

    /// Wraps a request of any protocol that contains a [`stamped_payload`].
    pub fn from_bytes(bytes: Vec<u8>) -> PushTemplate {
        let stamp_at = memmem::find(&bytes, STAMP_KEY).expect("payload contains a stamp");
        PushTemplate { bytes, stamp_at: stamp_at + STAMP_KEY.len() }
    }

    /// Sets the stamp and returns the request.
    pub fn stamped(&mut self, stamp: u64) -> &[u8] {
        put_digits(&mut self.bytes[self.stamp_at..][..STAMP_DIGITS], stamp);
        &self.bytes
    }
}

/// Overwrites `field` with a zero-padded decimal number. Panics if it does not fit.
pub fn put_digits(field: &mut [u8], number: u64) {
    let mut rest = number;
    for digit in field.iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    assert_eq!(rest, 0, "{number} has too many digits");
}

const STAMP_KEY: &[u8] = br#""n":""#;

/// Returns a JSON payload of exactly `payload_bytes` with a zero stamp.
pub fn stamped_payload(payload_bytes: usize) -> String {
    assert!(payload_bytes >= PAYLOAD_BYTES_MIN, "payload is too small for a stamp");
    let pad = "x".repeat(payload_bytes - PAYLOAD_BYTES_MIN);
    let stamp = "0".repeat(STAMP_DIGITS);
    let payload = format!(r#"{{"n":"{stamp}","pad":"{pad}"}}"#);
    assert_eq!(payload.len(), payload_bytes);
    payload
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PopMode {
    /// Long-poll timeout; `None` returns immediately.
    pub wait_ms: Option<u64>,
    /// Acknowledge on delivery instead of leasing.
    pub auto_ack: bool,
}

pub fn push(queue: &str, payload: &[u8], out: &mut Vec<u8>) {
    push_all(queue, &[payload], out);
}

pub fn push_all(queue: &str, payloads: &[&[u8]], out: &mut Vec<u8>) {
    let mut body = Vec::new();
    push_body(queue, payloads, &mut body);
    post("push", body.len(), out);
    out.extend_from_slice(&body);
}

pub fn push_body(queue: &str, payloads: &[&[u8]], out: &mut Vec<u8>) {
    append(out, format_args!(r#"{{"queue":"{queue}","messages":["#));
    for (index, payload) in payloads.iter().enumerate() {
        let separator = if index == 0 { "" } else { "," };
        append(out, format_args!(r#"{separator}{{"payload":"#));
        out.extend_from_slice(payload);
        out.push(b'}');
    }
    out.extend_from_slice(b"]}");
}

pub fn pop(queue: &str, mode: PopMode, out: &mut Vec<u8>) {
    pop_batch(queue, 1, mode, out);
}

pub fn pop_batch(queue: &str, batch: u32, mode: PopMode, out: &mut Vec<u8>) {
    append(out, format_args!("GET /api/v1/ephemeral/pop?queue={queue}&batch={batch}"));
    if let Some(wait_ms) = mode.wait_ms {
        append(out, format_args!("&wait=true&timeout={wait_ms}"));
    }
    if mode.auto_ack {
        append(out, format_args!("&autoAck=true"));
    }
    append(out, format_args!(" HTTP/1.1\r\n{HEADERS}\r\n"));
}

/// Appends the `"pop":{...}` field of an exchange.
pub fn exchange_pop(queue: &str, batch: u32, mode: PopMode, out: &mut Vec<u8>) {
    append(out, format_args!(r#""pop":{{"queue":"{queue}","batch":{batch}"#));
    if let Some(wait_ms) = mode.wait_ms {
        append(out, format_args!(r#","wait":true,"timeout":{wait_ms}"#));
    }
    if mode.auto_ack {
        append(out, format_args!(r#","autoAck":true"#));
    }
    out.push(b'}');
}

/// Appends an exchange request. `acks` and `pushes` are comma-separated, possibly empty lists of
/// [`ack_body`] and [`push_body`] output; `pop` comes from [`exchange_pop`].
pub fn exchange(acks: &[u8], pushes: &[u8], pop: &[u8], out: &mut Vec<u8>) {
    fn section<'a>(key: &'a [u8], bodies: &'a [u8]) -> [&'a [u8]; 3] {
        match bodies {
            b"" => [b""; 3],
            _ => [key, bodies, b"],"],
        }
    }
    let sections = [section(br#""acks":["#, acks), section(br#""pushes":["#, pushes)];
    let lengths = sections.iter().flatten().map(|part| part.len());
    post("exchange", 2 + pop.len() + lengths.sum::<usize>(), out);
    out.push(b'{');
    for part in sections.iter().flatten() {
        out.extend_from_slice(part);
    }
    out.extend_from_slice(pop);
    out.push(b'}');
}

pub fn ack(queue: &str, id: &str, out: &mut Vec<u8>) {
    ack_all(queue, [id], out);
}

pub fn ack_all(queue: &str, ids: impl IntoIterator<Item = impl AsRef<str>>, out: &mut Vec<u8>) {
    let mut body = Vec::new();
    ack_body(queue, ids, &mut body);
    post("ack", body.len(), out);
    out.extend_from_slice(&body);
}

pub fn ack_body(queue: &str, ids: impl IntoIterator<Item = impl AsRef<str>>, out: &mut Vec<u8>) {
    append(out, format_args!(r#"{{"queue":"{queue}","acks":["#));
    for (index, id) in ids.into_iter().enumerate() {
        let separator = if index == 0 { "" } else { "," };
        append(out, format_args!(r#"{separator}{{"id":"{}"}}"#, id.as_ref()));
    }
    out.extend_from_slice(b"]}");
}

/// Overwrites `out` with a payload that names the reply `inbox`, padded to `payload_bytes`.
pub fn inbox_payload(inbox: &str, payload_bytes: usize, out: &mut Vec<u8>) {
    out.clear();
    out.push(b'{');
    out.extend_from_slice(INBOX_KEY);
    append(out, format_args!(r#"{inbox}","pad":""#));
    let filled = out.len() + 2;
    out.resize(out.len() + payload_bytes.saturating_sub(filled), b'x');
    out.extend_from_slice(br#""}"#);
}

pub const INBOX_KEY: &[u8] = br#""inbox":""#;

/// Appends a configure request. `options` is a JSON object.
pub fn configure(queue: &str, options: &str, out: &mut Vec<u8>) {
    let body = format!(r#"{{"queue":"{queue}","options":{options}}}"#);
    post("configure", body.len(), out);
    out.extend_from_slice(body.as_bytes());
}

pub fn delete(queue: &str, out: &mut Vec<u8>) {
    append(out, format_args!("DELETE /api/v1/ephemeral/queue/{queue} HTTP/1.1\r\n{HEADERS}\r\n"));
}

pub fn health(out: &mut Vec<u8>) {
    append(out, format_args!("GET /health HTTP/1.1\r\n{HEADERS}\r\n"));
}

pub fn metrics(out: &mut Vec<u8>) {
    append(out, format_args!("GET /metrics/prometheus HTTP/1.1\r\n{HEADERS}\r\n"));
}

fn post(verb: &str, length: usize, out: &mut Vec<u8>) {
    append(
        out,
        format_args!(
            "POST /api/v1/ephemeral/{verb} HTTP/1.1\r\n{HEADERS}content-length: {length}\r\n\r\n"
        ),
    );
}

pub fn append(out: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    out.write_fmt(text).expect("writing to memory does not fail");
}

pub fn first_id(body: &[u8]) -> Option<&str> {
    ids(body).next()
}

pub fn first_stamp(body: &[u8]) -> Option<u64> {
    string_field(body, STAMP_KEY)?.parse().ok()
}

pub fn is_healthy(body: &[u8]) -> bool {
    string_field(body, br#""status":""#) == Some("healthy")
}

/// Returns the message ids in a pop response.
pub fn ids(body: &[u8]) -> impl Iterator<Item = &str> {
    string_fields(body, br#""id":""#)
}

/// Returns the trailing `pop` section of an exchange response, or all of a plain pop response.
pub fn popped(body: &[u8]) -> &[u8] {
    &body[memmem::find(body, br#""pop":{"#).unwrap_or(0)..]
}

pub fn count_acked(body: &[u8]) -> usize {
    memmem::find_iter(body, br#""outcome":"acked""#).count()
}

/// Returns whether an exchange response contains a status other than 20x.
pub fn has_failed_sub_request(body: &[u8]) -> bool {
    let key = br#""status":"#;
    memmem::find_iter(body, key).any(|at| !body[at + key.len()..].starts_with(b"20"))
}

/// Returns whether the first ack succeeded.
pub fn is_acked(body: &[u8]) -> bool {
    string_field(body, br#""outcome":""#) == Some("acked")
}

/// Returns the string after each occurrence of `key`, which must include the opening quote. Escapes
/// are not supported.
pub fn string_fields<'a>(body: &'a [u8], key: &[u8]) -> impl Iterator<Item = &'a str> {
    let mut rest = body;
    std::iter::from_fn(move || {
        rest = &rest[memmem::find(rest, key)? + key.len()..];
        let text = &rest[..memchr::memchr(b'"', rest)?];
        std::str::from_utf8(text).ok()
    })
}

pub fn string_field<'a>(body: &'a [u8], key: &[u8]) -> Option<&'a str> {
    string_fields(body, key).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body_of(request: &[u8]) -> &str {
        let end = memmem::find(request, b"\r\n\r\n").unwrap() + 4;
        let head = std::str::from_utf8(&request[..end]).unwrap();
        let length = head
            .split("content-length: ")
            .nth(1)
            .map_or(0, |rest| rest.split('\r').next().unwrap().parse().unwrap());
        assert_eq!(request.len() - end, length);
        std::str::from_utf8(&request[end..]).unwrap()
    }

    #[test]
    fn stamp_round_trips() {
        for payload_bytes in [PAYLOAD_BYTES_MIN, 256, 100_000] {
            let mut text = PushTemplate::new("q", payload_bytes, 1);
            for stamp in [0, 7, 1_234_567_890, u64::MAX] {
                let body = body_of(text.stamped(stamp));
                let payload = body.strip_prefix(r#"{"queue":"q","messages":[{"payload":"#).unwrap();
                let payload = payload.strip_suffix("}]}").unwrap();
                assert_eq!(payload.len(), payload_bytes);
                let response = format!(
                    r#"{{"messages":[{{"id":"e:1:Default:4","attempts":1,"payload":{payload}}}]}}"#
                );
                assert_eq!(first_stamp(response.as_bytes()), Some(stamp));
                assert_eq!(first_id(response.as_bytes()), Some("e:1:Default:4"));
            }
        }
        assert_eq!(first_id(br#"{"queue":"q","messages":[]}"#), None);
    }

    #[test]
    fn requests_are_framed() {
        let mut out = Vec::new();
        ack("q", "e:1:Default:4", &mut out);
        assert_eq!(body_of(&out), r#"{"queue":"q","acks":[{"id":"e:1:Default:4"}]}"#);
        out.clear();
        push_all("q", &[b"1", b"[]"], &mut out);
        assert_eq!(body_of(&out), r#"{"queue":"q","messages":[{"payload":1},{"payload":[]}]}"#);
        out.clear();
        let mode = PopMode { wait_ms: Some(5), auto_ack: true };
        let mut acks = Vec::new();
        let mut pushes = Vec::new();
        let mut section = Vec::new();
        ack_body("q", ["a", "b"], &mut acks);
        push_body("r", &[b"1"], &mut pushes);
        exchange_pop("q", 7, mode, &mut section);
        exchange(&acks, &pushes, &section, &mut out);
        let settled = r#""acks":[{"queue":"q","acks":[{"id":"a"},{"id":"b"}]}]"#;
        let pushed = r#""pushes":[{"queue":"r","messages":[{"payload":1}]}]"#;
        let popped = r#""pop":{"queue":"q","batch":7,"wait":true,"timeout":5,"autoAck":true}"#;
        assert_eq!(body_of(&out), format!("{{{settled},{pushed},{popped}}}"));
        out.clear();
        exchange(b"", b"", &section, &mut out);
        assert_eq!(body_of(&out), format!("{{{popped}}}"));
        out.clear();
        configure("q", r#"{"maxLength":5}"#, &mut out);
        assert_eq!(body_of(&out), r#"{"queue":"q","options":{"maxLength":5}}"#);
        out.clear();
        pop("q", mode, &mut out);
        assert_eq!(body_of(&out), "");
        let target = b"GET /api/v1/ephemeral/pop?queue=q&batch=1&wait=true&timeout=5&autoAck=true ";
        assert!(out.starts_with(target));
    }

    #[test]
    fn extracts_exchange_sections() {
        let body = concat!(
            r#"{"acks":[{"status":200,"results":[{"id":"a","outcome":"acked"},"#,
            r#"{"id":"b","outcome":"unknown"}]}],"pushes":[{"status":201,"pushed":1}],"#,
            r#""pop":{"status":200,"queue":"q","messages":["#,
            r#"{"id":"c","payload":{"inbox":"i","pad":"x"}},"#,
            r#"{"id":"d","payload":{"inbox":"j","pad":"x"}}]}}"#,
        );
        let body = body.as_bytes();
        assert_eq!(count_acked(body), 1);
        assert!(!has_failed_sub_request(body));
        assert_eq!(ids(popped(body)).collect::<Vec<&str>>(), ["c", "d"]);
        let inboxes: Vec<&str> = string_fields(popped(body), INBOX_KEY).collect();
        assert_eq!(inboxes, ["i", "j"]);
        assert!(has_failed_sub_request(br#"{"pushes":[{"status":429,"code":"x"}]}"#));
        let mut payload = b"before".to_vec();
        inbox_payload("i", 40, &mut payload);
        assert_eq!(payload.len(), 40);
        assert!(payload.starts_with(br#"{"inbox":"i","pad":"x"#));
    }
}
