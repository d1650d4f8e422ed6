//! Decodes pop requests and encodes their responses. A pop delivers messages to a consumer group.
//!
//! The routes are `GET /api/v1/pop`, `/api/v1/pop/queue/{queue}` and `.../partition/{partition}`.

use std::borrow::Cow;

use bytes::{BufMut, BytesMut};

use super::validate::{clamped_param, flag, group, name, path_name};
use super::{put_expiry, put_uuid, schema};
use crate::types::{
    Autopilot, Command, PartitionClaim, Pop, PopTarget, Popped, QUEUE_MODE_GROUP, Record,
    StartPosition,
};
use queen_api::openapi::{Doc, Tag};
use queen_api::query_values;
use queen_api::timestamp::{parse_timestamp, put_timestamp};
use queen_api::write_json::{put, put_member, put_number, put_text};
use queen_api::{ApiError, Request, write_json_response};
use queen_http::{ResponseStyle, Written};
use queen_types::limits;

/// Pops from all queues that match the `namespace` and `task` parameters.
pub fn pop_matching(request: &Request<'_>) -> Result<Command, ApiError> {
    command(request, None)
}

/// Pops from any partitions of one queue.
pub fn pop_queue(request: &Request<'_>) -> Result<Command, ApiError> {
    let queue = path_name(request, "queue")?;
    command(request, Some(PopTarget::Queue(queue)))
}

/// Pops from one partition.
pub fn pop_partition(request: &Request<'_>) -> Result<Command, ApiError> {
    let queue = path_name(request, "queue")?;
    let partition = path_name(request, "partition")?;
    command(request, Some(PopTarget::Partition { queue, partition }))
}

fn command(request: &Request<'_>, target: Option<PopTarget>) -> Result<Command, ApiError> {
    decode(target, request.raw_query, request.pop_default_timeout_ms).map(Command::Pop)
}

const BATCH_DEFAULT: u64 = 200;

const KEYS: [&str; 15] = [
    "batch",
    "partitions",
    "wait",
    "timeout",
    "consumerGroup",
    "namespace",
    "task",
    "autoAck",
    "commitOnDelivery",
    "subscriptionMode",
    "subscriptionFrom",
    "leaseSeconds",
    "autopilot",
    "conflation",
    // Requests a binary response. The SDKs also accept JSON.
    "frames",
];

/// Decodes the query string. If the path names no queue, `namespace` and `task` select the queues.
pub(super) fn decode(
    target: Option<PopTarget>,
    query: &[u8],
    default_timeout_ms: u64,
) -> Result<Pop, ApiError> {
    // Empty values count as absent.
    let values = query_values(query, KEYS).map_err(ApiError::bad_request)?;
    let values = values.map(|value| value.filter(|text| !text.is_empty()));
    let [
        batch,
        partitions,
        wait,
        timeout,
        consumer_group,
        namespace,
        task,
        auto_ack,
        commit_on_delivery,
        mode,
        from,
        lease,
        autopilot,
        conflate,
        _frames,
    ] = values;
    let wait_max = limits::DURABLE_WAIT_MS_MAX;
    let timeout_ms = clamped_param("timeout", timeout, 0..=wait_max)?
        .unwrap_or_else(|| default_timeout_ms.min(wait_max));
    let autopilot = flag("autopilot", autopilot)?;
    let partitions_max = u64::from(limits::POP_PARTITIONS_MAX);
    let partitions_default = if autopilot { limits::AUTOPILOT_PARTITIONS } else { 1 };
    let partitions = clamped_param("partitions", partitions, 1..=partitions_max)?;
    let group = group(consumer_group, || "consumerGroup".to_owned())?;
    let start = start_position(mode, from)?;
    let waits = flag("wait", wait)?;
    let auto_ack = flag("autoAck", auto_ack)? | flag("commitOnDelivery", commit_on_delivery)?;
    Ok(Pop {
        omits_batch: batch.is_none(),
        omits_partitions: partitions.is_none(),
        target: match target {
            Some(target) => target,
            None => discovery(namespace, task)?,
        },
        batch: clamped_param("batch", batch, 1..=limits::BATCH_ITEMS_MAX as u64)?
            .unwrap_or(BATCH_DEFAULT) as u32,
        partitions: partitions.map_or(partitions_default, |number| number as u32),
        autopilot,
        wait_ms: (waits && timeout_ms > 0).then_some(timeout_ms),
        auto_ack,
        conflation: conflation(conflate, &group, auto_ack)?,
        lease_s: lease_seconds(lease)?,
        // The default group always starts at the oldest message.
        start: if *group == *QUEUE_MODE_GROUP { Some(StartPosition::All) } else { start },
        group,
    })
}

/// Parses `conflation`, with which a group receives only the newest message of each partition.
fn conflation(
    text: Option<Cow<'_, str>>,
    group: &str,
    auto_ack: bool,
) -> Result<Option<bool>, ApiError> {
    let conflation = text.map(|text| flag("conflation", Some(text))).transpose()?;
    if conflation == Some(true) && (auto_ack || group == QUEUE_MODE_GROUP) {
        return Err(ApiError::bad_request(
            "conflation requires a consumerGroup and cannot be combined with autoAck",
        ));
    }
    Ok(conflation)
}

/// Builds the target of a pop that selects its queues by namespace or task.
fn discovery(
    namespace: Option<Cow<'_, str>>,
    task: Option<Cow<'_, str>>,
) -> Result<PopTarget, ApiError> {
    if namespace.is_none() && task.is_none() {
        return Err(ApiError::bad_request("namespace or task is required"));
    }
    let checked = |text: Option<Cow<'_, str>>, field: &str| {
        text.map(|text| name(text, || field.to_owned())).transpose()
    };
    Ok(PopTarget::Discovery {
        namespace: checked(namespace, "namespace")?,
        task: checked(task, "task")?,
        permitted: None,
    })
}

/// `subscriptionFrom` overrides `subscriptionMode`.
fn start_position(
    mode: Option<Cow<'_, str>>,
    from: Option<Cow<'_, str>>,
) -> Result<Option<StartPosition>, ApiError> {
    let from = match from.as_deref() {
        None => None,
        Some("now") => Some(StartPosition::New),
        Some(text) => Some(StartPosition::At(parse_timestamp(text).ok_or_else(|| {
            ApiError::bad_request(
                "subscriptionFrom must be \"now\" or an ISO 8601 time such as \
                 2026-01-31T12:00:00.000Z",
            )
        })?)),
    };
    let mode = match mode.as_deref() {
        None => None,
        Some("new" | "new-only") => Some(StartPosition::New),
        Some("all" | "from_beginning") => Some(StartPosition::All),
        Some(_) => {
            return Err(ApiError::bad_request("subscriptionMode must be new, new-only or all"));
        }
    };
    Ok(from.or(mode))
}

fn lease_seconds(text: Option<Cow<'_, str>>) -> Result<Option<u32>, ApiError> {
    let Some(text) = text else {
        return Ok(None);
    };
    let max = limits::DURABLE_SECONDS_MAX;
    match text.parse() {
        Ok(seconds) if (1..=max).contains(&seconds) => Ok(Some(seconds)),
        _ => Err(ApiError::bad_request(format!(
            "leaseSeconds must be a whole number from 1 to {max}"
        ))),
    }
}

/// An empty pop is a 204, unless the response must report the group's conflation.
pub(crate) fn write_response(
    popped: &Popped,
    autopilot: Option<Autopilot>,
    requested_conflation: Option<bool>,
    style: ResponseStyle,
    out: &mut BytesMut,
) -> Written {
    let conflation = popped.conflation.or(requested_conflation).unwrap_or(false);
    let is_conflict = requested_conflation == Some(!conflation);
    if popped.claims.is_empty() && !conflation && !is_conflict {
        return write_json_response(204, style, out, |_| {});
    }
    write_json_response(200, style, out, |out| {
        if popped.claims.is_empty() {
            put(out, "{\"success\":true,\"messages\":[]");
        } else {
            put_popped(out, popped, autopilot);
        }
        if conflation {
            put(out, ",\"conflation\":true");
        }
        if is_conflict {
            put(out, ",\"conflationConflict\":true");
        }
        put(out, "}");
    })
}

/// Writes a non-empty response, except for its closing brace. The top-level partition fields
/// describe the first claim (the messages from one partition).
fn put_popped(out: &mut BytesMut, popped: &Popped, autopilot: Option<Autopilot>) {
    let first = &popped.claims[0];
    put(out, "{\"success\":true,\"queue\":");
    put_text(out, popped.queue.as_deref().unwrap_or_default());
    put(out, ",\"partition\":");
    put_text(out, &first.partition);
    put(out, ",\"partitionId\":\"");
    put_number(out, first.partition_id);
    put(out, "\"");
    put_lease(out, popped);
    put(out, ",\"messages\":[");
    put_messages(out, popped);
    put(out, "]");
    put_member(out, "partitionsClaimed", popped.claims.len() as u64);
    if let Some(Autopilot { partitions, batch }) = autopilot {
        put(out, ",\"autopilot\":{\"partitions\":");
        put_number(out, partitions);
        put_member(out, "batch", u64::from(batch));
        put(out, "}");
    }
}

/// Writes the elements of `messages`.
pub(super) fn put_messages(out: &mut BytesMut, popped: &Popped) {
    let mut is_first = true;
    for claim in &popped.claims {
        put_claim(out, popped, claim, &mut is_first);
    }
}

fn put_lease(out: &mut BytesMut, popped: &Popped) {
    put(out, ",\"leaseId\":");
    match &popped.lease_id {
        Some(lease_id) => put_uuid(out, lease_id),
        None => put(out, "\"\""),
    }
    put(out, ",\"consumerGroup\":");
    put_text(out, &popped.group);
}

fn put_claim(out: &mut BytesMut, popped: &Popped, claim: &PartitionClaim, is_first: &mut bool) {
    // These fields are the same for all messages of a claim, so encode them once.
    let mut suffix = BytesMut::new();
    put(&mut suffix, ",\"partitionId\":\"");
    put_number(&mut suffix, claim.partition_id);
    put(&mut suffix, "\",\"partition\":");
    put_text(&mut suffix, &claim.partition);
    if popped.queue.is_none() {
        put(&mut suffix, ",\"queue\":");
        put_text(&mut suffix, &claim.queue);
    }
    put_lease(&mut suffix, popped);
    let shared_bytes = suffix.len();
    let mut encoded_attempt = 0;
    for slice in &claim.slices {
        for (offset, record) in slice.records() {
            let attempt = claim.attempt_at(offset);
            if attempt != encoded_attempt {
                encoded_attempt = attempt;
                suffix.truncate(shared_bytes);
                put_member(&mut suffix, "deliveryAttempt", u64::from(attempt));
                if claim.expired_leases > 0 {
                    put_member(&mut suffix, "expiredLeases", u64::from(claim.expired_leases));
                }
                put(&mut suffix, "}");
            }
            put(out, if *is_first { "{" } else { ",{" });
            *is_first = false;
            put_record(out, &record, offset);
            put_expiry(out, claim.ttl.deadline_us(record.created_us, record.ttl_ms()));
            out.put_slice(&suffix);
        }
    }
}

/// Writes the fields that differ from message to message.
fn put_record(out: &mut BytesMut, record: &Record, offset: i64) {
    put(out, "\"id\":");
    put_uuid(out, &record.message_id);
    put(out, ",\"transactionId\":");
    put_utf8_lossy(out, &record.transaction_id);
    put(out, ",\"traceId\":");
    match &record.trace_id {
        Some(trace_id) => put_uuid(out, trace_id),
        None => put(out, "null"),
    }
    put(out, ",\"data\":");
    assert!(!record.encrypted, "records must be decrypted before delivery");
    out.put_slice(&record.payload);
    put(out, ",\"producerSub\":");
    match &record.producer {
        Some(producer) => put_utf8_lossy(out, producer),
        None => put(out, "null"),
    }
    put(out, ",\"createdAt\":");
    put_timestamp(out, record.created_us);
    put(out, ",\"offset\":");
    put_number(out, offset);
}

fn put_utf8_lossy(out: &mut BytesMut, text: &[u8]) {
    put_text(out, &String::from_utf8_lossy(text));
}

const BOUNDS: &str = "At most 10,000 messages, 256 partitions and `QUEEN_POP_MAX_BYTES`, charged to \
    `QUEEN_RESPONSE_BUFFER_BYTES`; up to 131,072 long polls per log group wait for up to 60 s. A group's \
    first pop after a restart may make one pass over the partitions of each queue that it reads.";

pub const MATCHING: Doc = Doc::new(Tag::Durable, "Pop by namespace or task")
    .bounds(
        "As a pop from a queue. Reads the matching queues in pages of 1,024, examines 64 per step and \
        keeps at most 9,216 names. After 60 s beyond its timeout it gets 429, and a retry continues.",
    )
    .query::<schema::DiscoveryParams>()
    .query::<schema::PopParams>()
    .returns::<schema::PopResponse>()
    .or_status(204, "No message is available");
pub const QUEUE: Doc = Doc::new(Tag::Durable, "Pop from a queue")
    .bounds(BOUNDS)
    .query::<schema::PopParams>()
    .returns::<schema::PopResponse>()
    .or_status(204, "No message is available");
pub const PARTITION: Doc = Doc::new(Tag::Durable, "Pop from a partition")
    .bounds(BOUNDS)
    .query::<schema::PopParams>()
    .returns::<schema::PopResponse>()
    .or_status(204, "No message is available");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::api::testing::assert_rejected;
    use queen_api::ErrorKind;

    fn pop(query: &str) -> Result<Pop, ApiError> {
        decode(Some(PopTarget::Queue("q".into())), query.as_bytes(), 30_000)
    }

    #[test]
    fn applies_defaults() {
        for query in [
            "",
            "batch=&partitions=&wait=&timeout=&consumerGroup=&namespace=&task=&autoAck=\
             &subscriptionMode=&subscriptionFrom=&leaseSeconds=&autopilot=",
            "wait=false&timeout=30000&frames=true",
            "autopilot=off&autoAck=false",
        ] {
            let pop = pop(query).unwrap();
            assert_eq!(pop.target, PopTarget::Queue("q".into()));
            assert_eq!((pop.batch, pop.partitions), (200, 1), "{query}");
            assert_eq!((pop.wait_ms, pop.auto_ack, pop.lease_s), (None, false, None));
            assert_eq!(&*pop.group, "__QUEUE_MODE__");
            assert_eq!(pop.start, Some(StartPosition::All));
        }
    }

    #[test]
    fn decodes_all_parameters() {
        let pop =
            pop("batch=10&partitions=4&wait=true&timeout=2000&consumerGroup=a%20b%2F&autoAck=true\
             &subscriptionMode=new&leaseSeconds=7&autopilot=true");
        let pop = pop.unwrap();
        assert_eq!((pop.batch, pop.partitions), (10, 4));
        assert_eq!((pop.wait_ms, pop.lease_s), (Some(2_000), Some(7)));
        assert_eq!((&*pop.group, pop.auto_ack), ("a b/", true));
        assert_eq!(pop.start, Some(StartPosition::New));
    }

    #[test]
    fn clamps_large_values() {
        let sizes = |query: &str| pop(query).map(|pop| (pop.batch, pop.partitions));
        assert_eq!(sizes("batch=10001&partitions=257"), Ok((10_000, 256)));
        assert_eq!(sizes("batch=99999999999999999999999"), Ok((10_000, 1)));
        assert_eq!(sizes("autopilot=true"), Ok((200, 64)));
        assert_eq!(sizes("autopilot=true&batch=10"), Ok((10, 64)));
        assert_eq!(sizes("autopilot=true&partitions=1"), Ok((200, 1)));
        let wait = |query: &str| pop(query).map(|pop| pop.wait_ms);
        assert_eq!(wait("wait=TRUE"), Ok(Some(30_000)));
        assert_eq!(wait("wait=1&timeout=300000"), Ok(Some(60_000)));
        assert_eq!(wait("wait=true&timeout=0"), Ok(None));
        let long = decode(Some(PopTarget::Queue("q".into())), b"wait=true", 300_000);
        assert_eq!(long.unwrap().wait_ms, Some(60_000));
    }

    #[test]
    fn decodes_start_position() {
        let start = |query: &str| pop(&format!("consumerGroup=g&{query}")).map(|pop| pop.start);
        assert_eq!(start(""), Ok(None));
        for (word, expected) in [
            ("new", StartPosition::New),
            ("new-only", StartPosition::New),
            ("all", StartPosition::All),
            ("from_beginning", StartPosition::All),
        ] {
            assert_eq!(start(&format!("subscriptionMode={word}")), Ok(Some(expected)));
        }
        assert_eq!(start("subscriptionFrom=now"), Ok(Some(StartPosition::New)));
        let time = "subscriptionMode=new&subscriptionFrom=1970-01-01T01:00:00%2B01:00";
        assert_eq!(start(time), Ok(Some(StartPosition::At(0))));
        let now = "subscriptionMode=all&subscriptionFrom=now";
        assert_eq!(start(now), Ok(Some(StartPosition::New)));
        assert_eq!(pop("subscriptionFrom=now").unwrap().start, Some(StartPosition::All));
    }

    #[test]
    fn discovery_requires_namespace_or_task() {
        let discover = |query: &str| decode(None, query.as_bytes(), 30_000).map(|pop| pop.target);
        let both = discover("namespace=a&task=b%2Fc").unwrap();
        assert_eq!(
            both,
            PopTarget::Discovery {
                namespace: Some("a".into()),
                task: Some("b/c".into()),
                permitted: None
            }
        );
        let task = discover("namespace=&task=b").unwrap();
        assert_eq!(
            task,
            PopTarget::Discovery { namespace: None, task: Some("b".into()), permitted: None }
        );
        for query in ["", "namespace=&task="] {
            let err = discover(query).unwrap_err();
            assert_eq!(err.message, "namespace or task is required");
        }
    }

    #[test]
    fn rejects_malformed_pops() {
        for (query, expected) in [
            ("batch=0", "batch must be a whole number of at least 1"),
            ("batch=-1", "batch must be"),
            ("batch=1.5", "batch must be"),
            ("batch=many", "batch must be"),
            ("batch=%zz", "the query is malformed"),
            ("batch=1&batch=1", "batch more than once"),
            ("partitions=0", "partitions must be"),
            ("timeout=-5", "timeout must be"),
            ("timeout=soon", "timeout must be"),
            ("wait=maybe", "wait must be true or false"),
            ("autoAck=2", "autoAck must be"),
            ("autopilot=2", "autopilot must be"),
            ("leaseSeconds=0", "leaseSeconds must be"),
            ("leaseSeconds=-1", "leaseSeconds must be"),
            ("leaseSeconds=315360001", "leaseSeconds must be"),
            ("consumerGroup=%0a", "consumerGroup must not"),
            ("consumerGroup=g&subscriptionFrom=yesterday", "subscriptionFrom must be"),
            ("subscriptionFrom=yesterday", "subscriptionFrom must be"),
        ] {
            assert_rejected(pop(query), expected);
        }
        let err = pop(&format!("consumerGroup={}", "x".repeat(513))).unwrap_err();
        assert_eq!(err.kind, ErrorKind::NameTooLong);
    }
}
