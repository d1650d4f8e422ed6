//! Encodes durable-queue requests as the SDKs send them, and extracts fields from responses. Names
//! are not escaped.

use memchr::memmem;
use queen_loadtest::wire::{HEADERS, append, put_digits, stamped_payload, string_fields};

pub(crate) const GROUP: &str = "workers";

/// Enough for any `u64`.
const ID_DIGITS: usize = 20;

const PARTITION_DIGITS: usize = 10;

/// A pre-encoded batch push whose partitions and transaction ids are updated in place.
#[derive(Clone, Debug)]
pub(crate) struct PushTemplate {
    bytes: Vec<u8>,
    /// Byte offsets of each message's partition and transaction id.
    offsets: Vec<(usize, usize)>,
}

impl PushTemplate {
    pub(crate) fn new(queue: &str, payload_bytes: usize, batch: usize) -> PushTemplate {
        let payload = stamped_payload(payload_bytes);
        let partition = "0".repeat(PARTITION_DIGITS);
        let id = "0".repeat(ID_DIGITS);
        let item = format!(
            r#"{{"queue":"{queue}","partition":"{partition}","payload":{payload},"transactionId":"{id}"}}"#
        );
        let body = format!(r#"{{"items":[{}]}}"#, vec![item; batch].join(","));
        let bytes = post("push", &body);
        let offsets_after =
            |key: &'static [u8]| memmem::find_iter(&bytes, key).map(move |at| at + key.len());
        let offsets =
            offsets_after(br#""partition":""#).zip(offsets_after(br#""transactionId":""#));
        let offsets = offsets.collect();
        PushTemplate { bytes, offsets }
    }

    /// Returns the request with consecutive transaction ids from `first_id`. `partition` maps a
    /// message's index to its partition number.
    pub(crate) fn render(&mut self, first_id: u64, partition: impl Fn(usize) -> usize) -> &[u8] {
        for (index, &(partition_at, id_at)) in self.offsets.iter().enumerate() {
            let number = partition(index) as u64;
            put_digits(&mut self.bytes[partition_at..][..PARTITION_DIGITS], number);
            put_digits(&mut self.bytes[id_at..][..ID_DIGITS], first_id + index as u64);
        }
        &self.bytes
    }

    pub(crate) fn batch(&self) -> usize {
        self.offsets.len()
    }
}

/// Encodes a configure request. `options` is a JSON object.
pub(crate) fn configure(queue: &str, options: &str) -> Vec<u8> {
    post("configure", &format!(r#"{{"queue":"{queue}","options":{options}}}"#))
}

pub(crate) fn delete(queue: &str) -> Vec<u8> {
    format!("DELETE /api/v1/resources/queues/{queue} HTTP/1.1\r\n{HEADERS}\r\n").into_bytes()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PopOptions<'a> {
    pub(crate) queue: &'a str,
    pub(crate) group: &'a str,
    pub(crate) batch: u32,
    pub(crate) partitions: u32,
}

/// Encodes a pop, which is a long poll if `wait_ms` is set.
pub(crate) fn pop(pop_options: PopOptions<'_>, wait_ms: Option<u64>) -> Vec<u8> {
    let PopOptions { queue, group, batch, partitions } = pop_options;
    let wait = wait_ms.map(|wait_ms| format!("&wait=true&timeout={wait_ms}"));
    let wait = wait.unwrap_or_default();
    format!(
        "GET /api/v1/pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&batch={batch}\
         &partitions={partitions}{wait} HTTP/1.1\r\n{HEADERS}\r\n"
    )
    .into_bytes()
}

/// Appends a batch ack for all messages of a pop response and returns their count.
pub(crate) fn ack_all(popped: &[u8], out: &mut Vec<u8>) -> usize {
    let first = |key| string_fields(popped, key).next().unwrap_or_default();
    let lease = first(br#""leaseId":""#);
    let group = first(br#""consumerGroup":""#);
    let ids = string_fields(popped, br#""transactionId":""#);
    // Skip the response's top-level `partitionId`.
    let partitions = string_fields(popped, br#""partitionId":""#).skip(1);
    let mut body = Vec::with_capacity(popped.len());
    append(&mut body, format_args!(r#"{{"consumerGroup":"{group}","acknowledgments":["#));
    let mut count = 0;
    for (id, partition) in ids.zip(partitions) {
        let separator = if count == 0 { "" } else { "," };
        append(
            &mut body,
            format_args!(
                r#"{separator}{{"transactionId":"{id}","partitionId":"{partition}","leaseId":"{lease}","status":"completed"}}"#
            ),
        );
        count += 1;
    }
    body.extend_from_slice(b"]}");
    append(
        out,
        format_args!(
            "POST /api/v1/ack/batch HTTP/1.1\r\n{HEADERS}content-length: {}\r\n\r\n",
            body.len()
        ),
    );
    out.extend_from_slice(&body);
    count
}

pub(crate) fn count_acked(body: &[u8]) -> usize {
    memmem::find_iter(body, br#""success":true"#).count()
}

/// Returns the numeric transaction ids in a pop response.
pub(crate) fn popped_ids(body: &[u8]) -> impl Iterator<Item = u64> {
    string_fields(body, br#""transactionId":""#).filter_map(|id| id.parse().ok())
}

pub(crate) fn count_queued(body: &[u8]) -> usize {
    memmem::find_iter(body, br#""status":"queued""#).count()
}

pub(crate) fn post(path: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("POST /api/v1/{path} HTTP/1.1\r\n{HEADERS}content-length: {length}\r\n\r\n{body}")
        .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body_of(request: &[u8]) -> &str {
        let text = std::str::from_utf8(request).unwrap();
        let (describe_setup, body) = text.split_once("\r\n\r\n").unwrap();
        let length = describe_setup.split("content-length: ").nth(1);
        assert_eq!(length.unwrap().split('\r').next().unwrap(), body.len().to_string());
        body
    }

    #[test]
    fn push_sets_partition_and_id_per_message() {
        let mut push = PushTemplate::new("q", 256, 2);
        let body = body_of(push.render(41, |index| 7 + index)).to_owned();
        assert_eq!(body.matches(r#""queue":"q""#).count(), 2);
        let fields = |key: &[u8]| {
            string_fields(body.as_bytes(), key).map(str::to_owned).collect::<Vec<String>>()
        };
        assert_eq!(fields(br#""partition":""#), ["0000000007", "0000000008"]);
        assert_eq!(
            fields(br#""transactionId":""#),
            ["00000000000000000041", "00000000000000000042"]
        );
    }

    #[test]
    fn ack_covers_all_popped_messages() {
        let popped = concat!(
            r#"{"success":true,"queue":"q","partition":"00007","partitionId":"3","leaseId":"l","#,
            r#""consumerGroup":"workers","messages":["#,
            r#"{"id":"x","transactionId":"41","data":{},"partitionId":"3","partition":"00007","#,
            r#""leaseId":"l"},{"id":"y","transactionId":"42","data":{},"partitionId":"4","#,
            r#""partition":"00008","leaseId":"l"}],"partitionsClaimed":2}"#,
        );
        let mut out = Vec::new();
        assert_eq!(ack_all(popped.as_bytes(), &mut out), 2);
        let ack = |id, partition| {
            format!(
                r#"{{"transactionId":"{id}","partitionId":"{partition}","leaseId":"l","status":"completed"}}"#
            )
        };
        let acks = format!("{},{}", ack(41, 3), ack(42, 4));
        assert_eq!(
            body_of(&out),
            format!(r#"{{"consumerGroup":"workers","acknowledgments":[{acks}]}}"#)
        );
        assert_eq!(popped_ids(popped.as_bytes()).collect::<Vec<u64>>(), [41, 42]);
    }
}
